"""Play fixed farms or random histories on a release and on this checkout, and fail if the checkout is worse."""

from __future__ import annotations

import argparse
import sys
from collections import Counter
from pathlib import Path
from typing import get_args

import pytest

from campaign.compare.fixed_farms import FARMS
from campaign.compare.histories import Kind, draw, kind_of
from campaign.compare.verdict import RUNS_OF_A_FARM, Comparison, Totals, check_farm, check_guarantees, compare
from campaign.compare.versions import CACHE, RELEASES, ROOT, Version, started

FRESH_SEEDS = 1000 * int(RELEASES[-1][:4], 16)
"""The first of a block that changes with each release, so that no rule has been fitted to it."""
WORST = 5


def _version(name: str) -> str | Path:
    return Path(name) if Path(name, "rpcnet").is_dir() else name


def _options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m campaign.compare", description=__doc__)
    add = parser.add_argument
    add("--release", default=RELEASES[-1], help="a commit; by default the last release")
    add("--candidate", type=_version, default=ROOT, help="a commit or a checkout; by default this checkout")
    add("--farms", action="store_true", help="play the fixed farms instead of random histories")
    add("--seeds", type=int, default=300, help="the number of seeds")
    add("--first", type=int, default=FRESH_SEEDS, help="the first seed; by default another for each release")
    add("--seed", type=int, nargs="+", help="play only these, with an account of the history and of each job")
    add("--kinds", nargs="+", choices=get_args(Kind), default=get_args(Kind), help="skip the seeds of other kinds")
    add("--calibrate", action="store_true", help="compare the release with itself, under other simulation seeds")
    add("--cache", type=Path, default=CACHE, help="the directory for the packages and outcomes of commits")
    return parser.parse_args()


def _account(comparison: Comparison) -> None:
    print(comparison.history)
    for job in comparison.history.jobs:
        sides = [
            f"{each.error or 'ok'} at {each.answered:.3f} s, ran on {each.places}"
            for each in (comparison.released[0].records[job.number], comparison.candidate[0].records[job.number])
        ]
        print(f"job {job.number}, {'good' if job.is_valid else 'invalid'}, {job.seconds:.3g} s: {' -> '.join(sides)}")


def _play_farms(release: Version, candidate: Version) -> bool:
    passes = True
    for name, farm in FARMS.items():
        comparison = compare(farm, release, candidate, RUNS_OF_A_FARM)
        violations = check_farm(comparison)
        print(f"{name}: {'FAILED' if violations else comparison}", *violations, sep="\n  ", flush=True)
        passes &= not violations
    return passes


def _play_seeds(seeds: list[int], release: Version, candidate: Version, *, with_accounts: bool) -> bool:
    correct: list[Comparison] = []
    for played, seed in enumerate(seeds, 1):
        comparison = compare(draw(seed), release, candidate)
        if violations := check_guarantees(comparison):
            print(f"FAILED: {comparison.history}", *violations, sep="\n  ", flush=True)
        else:
            correct.append(comparison)
            if with_accounts:
                _account(comparison)
        if played % 50 == 0:
            print(f"played {played} of {len(seeds)} histories", flush=True)
    print(f"{dict(Counter(map(kind_of, seeds)))}; the worst, which fail nothing by themselves:")
    for each in sorted(correct, key=_harm, reverse=True)[:WORST]:
        print(f"  seed {each.history.seed} ({each.history.kind}): {each}")
    totals = Totals.of(correct)
    print(f"lost calls: {totals.lost_before:g} -> {totals.lost_after:g}; ratio of the times: {totals.slowdown:.3f}")
    return len(correct) == len(seeds) and (with_accounts or totals.are_acceptable)


def _harm(comparison: Comparison) -> float:
    return max(comparison.slowdown, (comparison.after.lost + 1) / (comparison.before.lost + 1))


def main() -> int:
    options = _options()
    seeds = [seed for seed in range(options.first, options.first + options.seeds) if kind_of(seed) in options.kinds]
    with (
        started(options.release, options.cache) as release,
        started(options.release if options.calibrate else options.candidate, options.cache) as candidate,
    ):
        candidate.first_run = 500 if options.calibrate else 0
        if options.farms:
            passes = _play_farms(release, candidate)
        else:
            passes = _play_seeds(options.seed or seeds, release, candidate, with_accounts=bool(options.seed))
    print("passed" if passes else "FAILED")
    return int(not passes)


if __name__ == "__main__":
    try:
        sys.exit(main())
    except pytest.skip.Exception as missing:  # from unpack_release
        sys.exit(str(missing))
