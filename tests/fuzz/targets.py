"""The targets: every decoder of the suite's fuzz tests, both ends of a connection, and the native engine and codec.

A target takes any bytes. Any exception is a failure.
"""

from __future__ import annotations

import functools
import logging
import sys
from collections.abc import Awaitable, Callable, Mapping
from importlib.util import find_spec
from pathlib import Path
from random import Random

import attrs
import trio
import trio.testing

sys.path[:0] = [str(Path(__file__).resolve().parent.parent / folder) for folder in ("core", "net")]

from _decoders import DECODERS
from _relay_fuzz import RELAY_DECODERS
from _session_programs import against_a_client, against_a_server

__all__ = ["TARGETS", "Target"]

logging.getLogger("rpcnet").setLevel(logging.CRITICAL)  # otherwise every lost connection logs a line


@attrs.frozen(eq=False)
class Target:
    """One function to fuzz."""

    run: Callable[[bytes], None]
    """Takes bytes; any exception is a failure."""
    seeds: tuple[bytes, ...]
    """The initial corpus."""
    max_bytes: int
    """The longest input."""
    weight: int = 1
    """Its share of the time."""


def _play(program: Callable[[bytes], Awaitable[None]], steps: bytes) -> None:
    trio.run(program, steps, clock=trio.testing.MockClock(autojump_threshold=0))


_PROGRAMS = tuple(Random(seed).randbytes(200) for seed in range(50))


def _native_calls(program: bytes) -> None:
    from _native_calls import survive  # noqa: PLC0415 - needs an optional package

    survive(program)


def _native_targets() -> dict[str, Target]:
    from _codec_pairs import agree_on, fuzz_seeds  # noqa: PLC0415 - as above

    return {
        "native-engine": Target(_native_calls, _PROGRAMS, max_bytes=600, weight=5),
        # The Python codec reads the same bytes, and so guides the fuzzer, which cannot see into the native one.
        "native-codec": Target(agree_on, fuzz_seeds(), max_bytes=2048, weight=5),
    }


TARGETS: Mapping[str, Target] = {
    **{
        name.replace(" ", "-"): Target(decoder.survive, decoder.seeds, max_bytes=2048)
        for name, decoder in {**DECODERS, **RELAY_DECODERS}.items()
    },
    "server-session": Target(functools.partial(_play, against_a_server), _PROGRAMS, max_bytes=600, weight=5),
    "client-session": Target(functools.partial(_play, against_a_client), _PROGRAMS, max_bytes=600, weight=5),
    **(_native_targets() if find_spec("rpcnet._net.quic._native") else {}),
}
"""All targets, by name."""
