"""Insert each deliberate bug into a copy of the project and run the campaign against it; each must be detected.

``make mutations ARGS="[NAME ...]"`` prints which check detected which bug, and after how many seeds. The
exit code is 1 if one was not detected, or cannot be inserted because its text has changed.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import attrs

from .table import MUTATIONS, Mutation, NotFound, apply

__all__ = ["Finding", "hunt", "main"]

_ROOT = Path(__file__).resolve().parents[3]
_COPIED = ("rpcnet", "tests/campaign", "examples")
_SECONDS = 1800


@attrs.frozen
class Finding:
    """The result for one bug."""

    mutation: Mutation
    """The bug."""
    checker: str | None
    """The check that detected it; None if none did."""
    seeds: int
    """The number of runs."""
    text: str
    """The violation, in one line."""


def hunt(mutation: Mutation) -> Finding:
    """Insert a bug into a copy, and run the campaign until it is detected."""
    with tempfile.TemporaryDirectory(prefix="rpcnet-mutation-") as folder:
        root = Path(folder)
        for name in _COPIED:
            shutil.copytree(_ROOT / name, root / name, ignore=shutil.ignore_patterns("__pycache__"))
        try:
            apply(mutation, root)
        except NotFound as error:
            return Finding(mutation, None, 0, str(error))
        command = [sys.executable, "-m", "campaign.mutations.hunt", mutation.workload, mutation.size]
        try:
            ended = subprocess.run(
                [*command, str(mutation.seeds)],
                cwd=root,
                env={**os.environ, "PYTHONPATH": f"{root}{os.pathsep}{root / 'tests'}", "PYTHONHASHSEED": "0"},
                check=False,
                capture_output=True,
                text=True,
                timeout=_SECONDS,
            )
        except subprocess.TimeoutExpired:
            return Finding(mutation, None, 0, f"not done after {_SECONDS} s")
    if ended.returncode:
        return Finding(mutation, None, 0, f"the program failed: {ended.stderr.strip().splitlines()[-1]}")
    found = json.loads(ended.stdout.splitlines()[-1])
    return Finding(mutation, found["checker"], found["seeds"], " ".join(found["text"].split()))


def _line(finding: Finding) -> str:
    noticed = finding.checker or "NOBODY"
    return f"{finding.mutation.name:45} {finding.mutation.workload:12} {noticed:20} {finding.seeds:>5}"


def main(names: Sequence[str]) -> int:
    """Test all bugs, or the named ones, and print a table."""
    chosen = [mutation for mutation in MUTATIONS if not names or mutation.name in names]
    print(f"{'mutation':45} {'workload':12} {'detected by':20} {'seeds':>5}")
    missed = 0
    with ThreadPoolExecutor(os.cpu_count()) as pool:
        for finding in pool.map(hunt, chosen):
            print(_line(finding), flush=True)
            if finding.checker is None:
                missed += 1
                print(f"    {finding.text}")
    print(f"\n{missed} of {len(chosen)} were not detected" if missed else f"\nall {len(chosen)} were detected")
    return 1 if missed or not chosen else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
