"""The ten scripts of ``script_costs.py``. It runs the one that its argument names, and uses only the API of 0.6.0."""

import json
import os
import sys
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import joblib
import numpy as np

from rpcnet.ext.futures import ClusterExecutor

table: Any = None
weights = [1, 2]


@dataclass
class Order:
    """An item without globals."""

    number: int
    name: str


class Lookup:
    """An item with a large global."""

    def run(self) -> int:
        return len(table)


class Sum:
    """An item with a small global."""

    def run(self) -> int:
        return sum(weights)


def load_rows() -> None:
    global table  # noqa: PLW0603 - as scripts do
    table = {number: (number, "a") for number in range(2_000_000)}


def keep(value: object) -> None:
    global table  # noqa: PLW0603 - as above
    table = value


def size() -> int:
    return len(table)


def simulate(number: int) -> int:
    keep(np.full(1_000_000, number).cumsum())
    return size()


def peak_bytes() -> int:
    return int(Path("/proc/self/status").read_text().split("VmHWM:")[1].split()[0]) * 1024


def cpu_seconds(process: Path = Path("/proc/self")) -> float:
    """Return the CPU time of a process and of its living descendants."""
    user, system = (process / "stat").read_text().rpartition(")")[2].split()[11:13]
    seconds = (int(user) + int(system)) / os.sysconf("SC_CLK_TCK")
    for other in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):  # it has ended
            if (other / "stat").read_text().rpartition(")")[2].split()[1] == process.resolve().name:
                seconds += cpu_seconds(other)
    return seconds


def measure(function: Callable[..., Any], items: Iterable[Any], form: str = "map", **options: Any) -> list[Any]:
    """Run the tasks on one worker, and note what they have cost both processes."""
    with ClusterExecutor(1, **options) as pool:
        begun = cpu_seconds()
        if form == "submit":
            results = [future.result() for future in [pool.submit(function, item) for item in items]]
        elif form == "joblib":
            results = joblib.Parallel(-1, pool.joblib_backend())(map(joblib.delayed(function), items))
        else:
            results = list(pool.map(function, items))
        costs["seconds"] = cpu_seconds() - begun
        costs["bytes"] = peak_bytes() + pool.submit(peak_bytes).result()
    return results


def words() -> dict[str, int]:
    return {f"word{number}": number for number in range(100_000)}


def is_correct(name: str) -> bool:
    match name:
        case "table":
            return measure(lambda key: table[key][0], range(2000), initializer=load_rows) == [*range(2000)]
        case "initargs":
            options = {"initializer": keep, "initargs": [np.ones((5000, 2500))]}
            return measure(lambda row: np.median(table[row]), range(5000), **options) == [1] * 5000
        case "dict":
            keep(words())
            return measure(lambda key: table[f"word{key}"] + size(), range(60)) == [*range(100_000, 100_060)]
        case "submit":
            keep(words())
            return measure(lambda key: table[f"word{key}"], range(30), "submit") == [*range(30)]
        case "array":
            keep(np.ones((500, 10_000)))
            return measure(lambda row: np.median(table[row]), range(500)) == [1] * 500
        case "assigned":
            return measure(simulate, range(150)) == [1_000_000] * 150
        case "classes":
            keep(words())
            return measure(lambda job: job.run(), [Lookup(), Sum(), Sum(), Sum()] * 50) == [100_000, 3, 3, 3] * 50
        case "objects":
            batches = ([Order(number, str(number)) for number in range(5000)] for _ in range(60))
            return measure(lambda orders: orders[-1], batches) == [Order(4999, "4999")] * 60
        case "arrays":
            results = measure(np.negative, (np.full(1_000_000, number) for number in range(30)), "joblib")
            return [-result[-1] for result in results] == [*range(30)]
        case "results":
            results = measure(lambda count: [{"id": row, "name": str(row)} for row in range(count)], [20_000] * 50)
            return [rows[-1]["id"] for rows in results] == [19_999] * 50
    raise ValueError(name)


costs: dict[str, float] = {}
if not is_correct(sys.argv[1]):
    sys.exit("the results are wrong")
print(json.dumps(costs), flush=True)
