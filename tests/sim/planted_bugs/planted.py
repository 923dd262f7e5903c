"""Search for the planted bugs, record the seeds that reveal them, or print their reports. See README.md."""

from __future__ import annotations

import argparse
import gc
import io
import json
import logging
import os
import sys
import traceback
from contextlib import redirect_stdout
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[3]))  # for the examples

from _catalogue import BUGGY, CORRECT
from _searches import (
    FOUND_SEEDS,
    finding,
    found_seeds,
    run_seed,
    search_seeds,
    search_with_hypothesis,
    search_with_overlap,
)


def show(text: str) -> None:
    print(text, file=sys.__stdout__, flush=True)


def save_seed(name: str, seed: int | None) -> None:
    seeds = found_seeds()
    seeds[name] = seed
    FOUND_SEEDS.write_text(json.dumps(seeds, indent=2, sort_keys=True) + "\n", encoding="utf-8")


def replay(name: str) -> None:
    """Print the report of a bug."""
    seed = found_seeds().get(name)
    error = None if seed is None else finding(BUGGY[name], seed)
    show(f"=== {name}")
    show("no recorded seed reveals it" if error is None else "".join(traceback.format_exception(error, limit=0)))


def record(name: str) -> None:
    """Search for a seed if the bug is new, or if its recorded seed no longer reveals it."""
    seeds = found_seeds()
    if name not in seeds or (seeds[name] is not None and finding(BUGGY[name], seeds[name]) is None):
        measure_overlap(name)


def measure(name: str) -> None:
    """Print how long ``random_schedule`` needs for a bug without ``overlap``."""
    show(f"{name}: {search_seeds(BUGGY[name])}")


def measure_overlap(name: str) -> None:
    """Print the first seed that reveals a bug with ``overlap=True``, and record that seed."""
    seed = search_with_overlap(BUGGY[name])
    save_seed(name, seed)
    show(f"{name}: **missed**" if seed is None else f"{name}: seed {seed}")


def measure_hypothesis(name: str) -> None:
    """Print how long ``fault_schedules`` needs for a bug."""
    show(f"{name}: {search_with_hypothesis(BUGGY[name])}")


def main() -> None:
    functions = (replay, record, measure, measure_overlap, measure_hypothesis)
    commands = {function.__name__.replace("_", "-"): function for function in functions}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("command", choices=commands)
    parser.add_argument("prefixes", nargs="*", default=[""], help="the beginnings of names of bugs; by default all")
    options = parser.parse_args()
    names = [name for name in BUGGY if name.startswith(tuple(options.prefixes))]
    if not names:
        parser.error(f"there is no such bug; choose from {', '.join(BUGGY)}")

    os.environ["RPCNET_ENGINE"] = "native"
    # Reports show what the programs log. The terminal does not.
    logging.basicConfig(level=logging.INFO, handlers=[logging.NullHandler()])
    logging.getLogger("rpcnet").setLevel(logging.WARNING)
    run_seed(CORRECT["late_fill"], 0)  # The first run imports most of rpcnet, which is no part of a search.
    gc.freeze()
    gc.set_threshold(20_000)  # as in the tests
    for name in names:
        with redirect_stdout(io.StringIO()):  # The cache prints its addresses in every run.
            commands[options.command](name)


if __name__ == "__main__":
    main()
