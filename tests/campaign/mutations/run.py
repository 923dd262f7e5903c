"""Insert each deliberate bug into a copy of the project and run the campaign against it; each must be detected.

``make mutations ARGS="[NAME or WORKLOAD ...]"`` prints which check detected which bug, and after how many runs. The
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

from .hunt import Outcome
from .table import MUTATIONS, SUITES, Mutation, NotFound, apply

__all__ = ["hunt", "main"]

_ROOT = Path(__file__).resolve().parents[3]
_COPIED = ("rpcnet", "tests", "examples", "benchmarks")
_SECONDS = 1800


def _search(root: Path, mutation: Mutation, cases: Sequence[str]) -> Outcome:
    ended = subprocess.run(
        [sys.executable, "-m", "campaign.mutations.hunt", mutation.workload, mutation.size, *cases],
        cwd=root,
        env={**os.environ, "PYTHONPATH": f"{root}{os.pathsep}{root / 'tests'}", "PYTHONHASHSEED": "0"},
        check=True,
        capture_output=True,
        text=True,
        timeout=_SECONDS,
    )
    return Outcome(*json.loads(ended.stdout.splitlines()[-1]))


def hunt(mutation: Mutation) -> Outcome:
    """Insert a bug into a copy, and look for a seed or test that fails with it and passes without it."""
    cases = SUITES.get(mutation.workload) or [str(seed) for seed in range(mutation.seeds)]
    with tempfile.TemporaryDirectory(prefix="rpcnet-mutation-") as folder:
        root = Path(folder)
        shutil.copy(_ROOT / "pyproject.toml", root)
        (root / ".git").symlink_to(_ROOT / ".git")  # the farms unpack a release
        for name in _COPIED:
            shutil.copytree(_ROOT / name, root / name)
        try:
            apply(mutation, root)
            found = _search(root, mutation, cases)
            shutil.copy2(_ROOT / mutation.file, root / mutation.file)
            if found.case is not None and (control := _search(root, mutation, [found.case])).case is not None:
                return Outcome(found.runs, text=f"case {found.case} fails without the bug too: {control.text}")
        except NotFound as error:
            return Outcome(0, text=str(error))
        except subprocess.TimeoutExpired:
            return Outcome(0, text=f"not done after {_SECONDS} s")
        except subprocess.CalledProcessError as error:
            return Outcome(0, text=f"the program failed: {error.stderr.strip()[-300:]}")
    return found


def main(names: Sequence[str]) -> int:
    """Test all bugs, or those with these names or workloads, and print a table."""
    chosen = [each for each in MUTATIONS if not names or each.name in names or each.workload in names]
    print(f"{'mutation':40} {'workload':12} {'runs':>4}  detected by")
    missed = 0
    with ThreadPoolExecutor(os.cpu_count()) as pool:
        for mutation, found in zip(chosen, pool.map(hunt, chosen), strict=True):
            print(f"{mutation.name:40} {mutation.workload:12} {found.runs:>4}  {found.checker or 'NOBODY'}", flush=True)
            if found.checker is None:
                missed += 1
                print(f"    {found.text}", flush=True)
    print(f"\n{missed} of {len(chosen)} were not detected" if missed else f"\nall {len(chosen)} were detected")
    return 1 if missed or not chosen else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
