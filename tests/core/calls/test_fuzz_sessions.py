"""Either end of a connection against a peer that knows the protocol but ignores its rules."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Iterator
from random import Random

import pytest
import trio
import trio.testing
from _session_programs import against_a_client, against_a_server
from hypothesis import given, settings
from hypothesis import strategies as st

from rpcnet._util.trio_internals import seeded_scheduler


@pytest.fixture(autouse=True, scope="module")
def _quiet() -> Iterator[None]:
    """Suppress the log line for each connection that a program loses."""
    logger = logging.getLogger("rpcnet.rpc")
    before = logger.level
    logger.setLevel(logging.CRITICAL)
    yield
    logger.setLevel(before)


def play(program: Callable[[bytes], Awaitable[None]], steps: bytes) -> None:
    with seeded_scheduler(0):
        trio.run(program, steps, clock=trio.testing.MockClock(autojump_threshold=0))


programs = st.binary(min_size=20, max_size=500)


@given(programs)
@settings(max_examples=80)
def test_no_client_input_breaks_a_server(steps: bytes) -> None:
    play(against_a_server, steps)


@pytest.mark.medium
@given(programs)
@settings(max_examples=80)
def test_no_server_input_breaks_a_client(steps: bytes) -> None:
    play(against_a_client, steps)


@pytest.mark.slow
@pytest.mark.parametrize("program", [against_a_server, against_a_client])
def test_long_random_sessions_are_survived(program: Callable[[bytes], Awaitable[None]]) -> None:
    for seed in range(40):
        play(program, Random(seed).randbytes(900))
