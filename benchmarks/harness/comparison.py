"""The command line and the report of the benchmarks that compare checkouts, such as ``application.py``."""

from __future__ import annotations

import argparse
import math
import signal
import sys
from collections.abc import Iterable, Sequence
from pathlib import Path

from harness.measure import Moment, machine, versions
from harness.ordinary_report import conditions
from rpcnet._net.quic.engines import engine_name


def positive_count(word: str) -> int:
    if int(word) < 1:
        raise argparse.ArgumentTypeError("must be at least 1")
    return int(word)


def _seconds(word: str) -> float:
    if not 0 < float(word) < math.inf:
        raise argparse.ArgumentTypeError("must be positive")
    return float(word)


def checkout_path(word: str) -> Path:
    """Return the directory that ``--against`` names."""
    # Python would silently import the installed package instead.
    if not Path(word, "rpcnet", "__init__.py").exists():
        raise argparse.ArgumentTypeError(f"{word} is not a checkout of rpcnet")
    if engine_name() == "native" and not any(Path(word).glob("rpcnet/_net/quic/_native*.so")):
        raise argparse.ArgumentTypeError(f"{word} does not have the native engine: run `make engine` there")
    return Path(word).resolve()


def make_parser(description: str | None, *, seconds: float) -> argparse.ArgumentParser:
    """Return a parser with the options ``--rounds``, ``--seconds`` and ``--against``."""
    parser = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=positive_count, default=3, help="the turns of each case")
    parser.add_argument("--seconds", type=_seconds, default=seconds, help="the length of a turn")
    parser.add_argument(
        "--against", type=checkout_path, metavar="CHECKOUT", help="also run the rpcnet in this directory"
    )
    return parser


def exit_on_sigterm() -> None:
    """Let SIGTERM unwind the program, so that its processes end with it."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))


def progress(message: str) -> None:
    print(message, file=sys.stderr, flush=True)


def markdown_table(heads: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    return "\n".join(f"| {' | '.join(row)} |" for row in (heads, ["---"] * len(heads), *rows))


def conditions_since(began: Moment, options: argparse.Namespace, packages: Sequence[str] = ()) -> str:
    """Return a paragraph that says how and where the figures were measured."""
    session = {"machine": machine(), "versions": versions(packages), "engine": engine_name()}
    return conditions({**session, "rounds": options.rounds, "seconds": options.seconds, **began.conditions_since()})
