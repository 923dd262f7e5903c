"""Measure how soon four models settle in four worker processes that have room for one each.

Run it with ``python benchmarks/models/several_models.py``. Keys are hashed, so the names decide how many models start
in the same process. The benchmark finds names for each possible distribution. Loads and calls wait instead of
computing, as for an accelerator, so the result hardly depends on the number of processors.
"""

from __future__ import annotations

import argparse
import itertools
import os
import platform
import secrets
import time
from collections.abc import Iterator, Sequence

import trio

import rpcnet

WORKERS = 4
LOAD_SECONDS, CALL_SECONDS = 0.2, 0.05
QUIET_SECONDS = 2.5
"""Loading has stopped after so long without a load; busy models that share a process alternate every 1.2 seconds."""
ROWS = (
    ((1, 2, 1, 0), (32, 2, 2, 2)),  # first, while the pool has not yet restricted spill-over
    ((1, 1, 1, 1), (1, 1, 1, 1)),
    ((2, 1, 1, 0), (1, 1, 1, 1)),
    ((2, 2, 0, 0), (1, 1, 1, 1)),
    ((3, 1, 0, 0), (1, 1, 1, 1)),
    ((4, 0, 0, 0), (1, 1, 1, 1)),
)
"""How many names hash to each process, and the concurrent callers of each model."""


@rpcnet.service
class Models:
    """Has room for one model."""

    @rpcnet.loaded(max_items=1)
    async def model(self, name: str) -> tuple[str, float]:
        await trio.sleep(LOAD_SECONDS)
        return name, time.monotonic()

    @rpcnet.rpc(key="model", spill_over=8)
    async def predict(self, model: str) -> tuple[str, float]:
        """Return the name of the model that was used, and when it was loaded."""
        async with self.model(model) as loaded:
            await trio.sleep(CALL_SECONDS)
            return loaded

    @rpcnet.rpc(key="model", spill_over=8)
    async def owner(self, model: str) -> int:
        return os.getpid()


async def choose_names(models: Models, unused: Iterator[str], wanted: dict[int, int]) -> list[str]:
    """Return new names, given how many each process is to own."""
    names = []
    for pid, count in wanted.items():
        for _ in range(count):
            while await models.owner(name := next(unused)) != pid:
                pass
            names.append(name)
    return names


async def settle(models: Models, names: list[str], callers: Sequence[int], patience: float) -> tuple[int, float | None]:
    """Call the models until loading stops; return the number of loads, and the seconds until the last one."""
    loads: set[tuple[str, float]] = set()
    begun = last_load = time.monotonic()

    async def call(name: str) -> None:
        nonlocal last_load
        while time.monotonic() < last_load + QUIET_SECONDS and last_load < begun + patience:
            used, loaded_at = await models.predict(name)
            assert used == name
            loads.add((name, loaded_at))
            last_load = max(last_load, loaded_at)

    async with trio.open_nursery() as nursery:
        for name, count in zip(names, callers, strict=True):
            for _ in range(count):
                nursery.start_soon(call, name)
    return len(loads), last_load - begun if last_load < begun + patience else None


async def measure(patience: float) -> bool:
    """Print the rows, each of which starts with the idle models of the one before; return whether all have settled."""
    unused, has_settled = (f"model-{number}" for number in itertools.count()), True
    async with rpcnet.Node(
        bind="127.0.0.1:0", services=[rpcnet.ProcessPool("several_models:Models", workers=WORKERS)]
    ) as node:
        while any(process.state != "ready" for process in node.statistics().processes):  # noqa: ASYNC110 - no event
            await trio.sleep(0.05)
        models, pids = node.stub(Models), [process.pid or 0 for process in node.statistics().processes]
        for distribution, callers in ROWS:
            names = await choose_names(models, unused, dict(zip(pids, distribution, strict=True)))
            loads, seconds = await settle(models, names, callers, patience)
            has_settled &= seconds is not None
            last = f"not within {patience:g} s" if seconds is None else f"{seconds:.1f} s"
            print(f"| {str(distribution)[1:-1]} | {str(callers)[1:-1]} | {loads} | {last} |", flush=True)
    return has_settled


def main() -> None:
    """Measure and print; fail if loading does not stop."""
    parser = argparse.ArgumentParser(description="How soon four models settle in four worker processes.")
    parser.add_argument("--patience", type=float, default=20.0, help="seconds after which a row is given up")
    chosen = parser.parse_args()
    os.environ["RPCNET_SECRET"] = secrets.token_urlsafe(32)
    print(f"{platform.platform()}, {os.cpu_count()} processors, Python {platform.python_version()}\n")
    print("| names per process | callers per model | loads | loading stops after |\n| --- | --- | --- | --- |")
    raise SystemExit(0 if trio.run(measure, chosen.patience) else 1)


if __name__ == "__main__":
    main()
