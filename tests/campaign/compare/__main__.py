"""Play random histories on a release and on this checkout, and fail if the checkout is worse for any caller."""

from __future__ import annotations

import argparse
import sys
from collections import Counter
from pathlib import Path
from statistics import fmean
from typing import get_args

import pytest

from campaign.compare.histories import Kind, draw, kind_of
from campaign.compare.verdict import Comparison, compare
from campaign.compare.versions import CACHE, RELEASES, ROOT, started


def _version(name: str) -> str | Path:
    return Path(name) if Path(name, "rpcnet").is_dir() else name


def _options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m campaign.compare", description=__doc__)
    add = parser.add_argument
    add("--release", default=RELEASES[-1], help="a commit; by default the last release")
    add("--candidate", type=_version, default=ROOT, help="a commit or a checkout; by default this checkout")
    add("--seeds", type=int, default=300, help="the number of seeds")
    add("--first", type=int, default=0, help="the first seed")
    add("--seed", type=int, nargs="+", help="play only these, with an account of the history and all figures")
    add("--jobs", action="store_true", help="with --seed, also list each job of the first run")
    add("--kinds", nargs="+", choices=get_args(Kind), default=get_args(Kind), help="skip the seeds of other kinds")
    add("--calibrate", action="store_true", help="compare the release with itself, under other simulation seeds")
    add("--cache", type=Path, default=CACHE, help="the directory for the packages and outcomes of commits")
    return parser.parse_args()


def _account(comparison: Comparison, *, with_jobs: bool) -> None:
    print(comparison.history)
    old, new = comparison.released, comparison.candidate
    if any(each.crash for each in old + new):
        return
    print(f"release -> candidate, in {len(new)} runs:", *comparison.figures(), sep="\n  ")
    for name, runs in (("release", old), ("candidate", new)):
        errors = Counter(record.error for each in runs for record in each.records if record.error)
        print(f"errors of the {name} in all runs, with those of invalid inputs: {dict(errors)}")
    for change in comparison.changes:
        print(f"intended: {change.reason}")
    for job in comparison.history.jobs if with_jobs else ():
        sides = [
            f"{each.error or 'ok'} at {each.answered:.3f} s, ran on {each.places}"
            for each in (old[0].records[job.number], new[0].records[job.number])
        ]
        print(f"job {job.number}, {'good' if job.is_valid else 'invalid'}, {job.seconds:.3g} s: {' -> '.join(sides)}")


def main() -> int:
    options = _options()
    seeds = range(options.first, options.first + options.seeds)
    worse, played, cpu_seconds = [], Counter[str](), []
    with (
        started(options.release, options.cache) as release,
        started(options.release if options.calibrate else options.candidate, options.cache) as candidate,
    ):
        candidate.first_run = 500 if options.calibrate else 0
        for seed in options.seed or [seed for seed in seeds if kind_of(seed) in options.kinds]:
            if kind_of(seed) == "slow-link" and not (release.has_slow_links and candidate.has_slow_links):
                played["skipped, because a simulator has no slow links"] += 1
                continue
            comparison = compare(draw(seed), release, candidate)
            played[kind_of(seed)] += 1
            cpu_seconds += [each.cpu_seconds for each in comparison.candidate]
            if options.seed:
                _account(comparison, with_jobs=options.jobs)
            if comparison.explained:
                print(f"seed {seed} differs as intended:", *comparison.explained.values(), sep="\n  ", flush=True)
            if comparison.differences:
                worse.append(seed)
                print(f"seed {seed} ({kind_of(seed)}) is worse:", *comparison.differences, sep="\n  ", flush=True)
            if played.total() % 50 == 0:
                print(f"up to seed {seed}: {len(worse)} worse", flush=True)
    print(f"{dict(played)} in {len(cpu_seconds)} runs of {fmean(cpu_seconds or [0]):.2f} s of CPU time on each side")
    print("worse:", *worse or ["none"])
    return int(bool(worse))


if __name__ == "__main__":
    try:
        sys.exit(main())
    except pytest.skip.Exception as missing:  # from unpack_release
        sys.exit(str(missing))
