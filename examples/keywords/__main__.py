"""Find the keywords of the texts in data/raw, on all cores of this machine or on other machines."""

from __future__ import annotations

import argparse
import json
from collections.abc import Callable, Iterable
from concurrent.futures import Executor
from pathlib import Path

from tqdm import tqdm

from rpcnet.ext.futures import ClusterExecutor

from .stages import COUNTS, DATA, KEYWORDS, RAW, SETTINGS, choose_keywords, count_words


def run_stage(pool: Executor, stage: Callable[[Path, Path], None], sources: Iterable[Path], directory: Path) -> None:
    """Call ``stage(source, target)`` for each source whose output is missing in ``directory``.

    The executor copies the files that the workers write, so they are on this machine when the last result arrives.
    """
    targets = {source: directory / f"{source.stem}.json" for source in sorted(sources)}
    missing = {source: target for source, target in targets.items() if not target.exists()}
    list(tqdm(pool.map(stage, missing, missing.values()), desc=directory.name, total=len(missing), disable=None))
    print(f"{directory.name}: {len(missing)} computed, {len(targets) - len(missing)} skipped")


def main() -> None:
    """Run both stages, and print the result."""
    parser = argparse.ArgumentParser(prog="python -m examples.keywords", description=__doc__)
    parser.add_argument("--hosts", nargs="+", metavar="HOST", help="machines for ssh; by default, workers run here")
    hosts = parser.parse_args().hosts
    with ClusterExecutor(hosts=hosts, mirror=[DATA, SETTINGS], exclude=["*.tmp"], idempotent=True) as pool:
        run_stage(pool, count_words, RAW.glob("*.txt"), COUNTS)
        run_stage(pool, choose_keywords, COUNTS.glob("*.json"), KEYWORDS)
    for path in sorted(KEYWORDS.glob("*.json")):
        print(f"{path.stem}: {', '.join(json.loads(path.read_bytes()))}")


if __name__ == "__main__":
    main()
