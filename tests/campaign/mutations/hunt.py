"""Run one workload until a check finds a violation, and print the check as JSON.

It runs inside a copy of the project with a bug in it, and imports everything from the working directory.
"""

from __future__ import annotations

import json
import sys

from campaign.plans import draw
from campaign.player import play

__all__ = ["main"]


def main(workload: str, size: str, seeds: int) -> None:
    """Run seeds until there is a violation."""
    for seed in range(seeds):
        report = play(draw(seed, workload, "short" if size == "short" else "full"))
        if report.violations:
            first = report.violations[0]
            print(json.dumps({"seeds": seed + 1, "checker": first.checker, "text": first.text}))
            return
    print(json.dumps({"seeds": seeds, "checker": None, "text": "no violation was found"}))


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2], int(sys.argv[3]))
