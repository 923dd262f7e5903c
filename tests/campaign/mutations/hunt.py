"""Run one workload until a check finds a violation, and print the check as JSON.

It runs inside a copy of the project with a bug in it, and imports everything from the working directory.
"""

from __future__ import annotations

import json
import sys

from campaign import quorum
from campaign.plans import draw
from campaign.player import play

__all__ = ["main"]


def _first_violation(seed: int, workload: str, size: str) -> tuple[str, str] | None:
    """Return the check that fails in one run, and its text."""
    if workload != "quorum":
        report = play(draw(seed, workload, "short" if size == "short" else "full"))
        return next(((each.checker, each.text) for each in report.violations), None)
    try:
        quorum.play(seed)
    except quorum.Violation as violation:
        return violation.args
    return None


def main(workload: str, size: str, seeds: int) -> None:
    """Run seeds until there is a violation."""
    for seed in range(seeds):
        if found := _first_violation(seed, workload, size):
            print(json.dumps({"seeds": seed + 1, "checker": found[0], "text": found[1]}))
            return
    print(json.dumps({"seeds": seeds, "checker": None, "text": "no violation was found"}))


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2], int(sys.argv[3]))
