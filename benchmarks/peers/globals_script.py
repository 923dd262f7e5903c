"""The six scripts of ``script_globals.py``, on the candidate that the argument names.

Each line of its input names a script to run, and the number of its tasks, or null for all.
"""

import functools
import json
import multiprocessing
import sys
import time
from concurrent.futures import Executor, ProcessPoolExecutor
from contextlib import nullcontext

import numpy as np
from sklearn.ensemble import RandomForestRegressor

from rpcnet.ext.futures import ClusterExecutor

words = {f"word{number}": number for number in range(200_000)}
table = np.random.default_rng(0).random((5000, 1000))
samples = table[:600, :10].copy()
forest = RandomForestRegressor(random_state=0).fit(samples, samples.sum(axis=1))
model = None
version = 0
"""Every task uses it. After a change, the workers have neither its function nor a cache."""


def compute(seconds: float) -> int:
    until = time.thread_time() + seconds
    while time.thread_time() < until:
        sum(range(500))
    return version * 0


def look_up(number: int) -> float:
    return words[f"word{number}"] + compute(0.001)


def look_up_slowly(number: int) -> float:
    return words[f"word{number}"] + compute(0.02)


def predict(number: int) -> float:
    return float(forest.predict(samples[number : number + 1])[0]) + version * 0


def median(number: int) -> float:
    return float(np.median(table[number])) + version * 0


def with_lazy_model(number: int) -> float:
    global model  # noqa: PLW0603 - as scripts do
    if model is None:
        model = 1 + compute(0.5)
    return number + model + compute(0.002)


@functools.lru_cache
def cached_model() -> int:
    return 1 + compute(0.5)


def with_cached_model(number: int) -> float:
    return number + cached_model() + compute(0.002)


def warm_up(_: int) -> object:
    time.sleep(0.1)
    return RandomForestRegressor.__name__, np.median([0])  # forked workers have imported these


SCRIPTS = {
    "dict": (look_up, range(1000)),
    "submit": (look_up_slowly, range(150)),
    "forest": (predict, forest.predict(samples)),
    "array": (median, np.median(table, axis=1)),
    "lazy": (with_lazy_model, range(1, 201)),
    "cached": (with_cached_model, range(1, 201)),
}
OPTIONS = {"default": {}, "kept": {"keep_globals": True}, "host": {"keep_globals": True, "hosts": ["localhost"]}}


def run(pool: Executor, name: str, count: int) -> list[float]:
    function = SCRIPTS[name][0]
    if name == "submit":
        return [each.result() for each in [pool.submit(function, number) for number in range(count)]]
    options = {"chunksize": max(1, count // 20)} if candidate == "chunks" else {}
    return list(pool.map(function, range(count), **options))


candidate = sys.argv[1]
with ClusterExecutor(2, **OPTIONS[candidate]) if candidate in OPTIONS else nullcontext() as executor:
    for name, tasks in map(json.loads, sys.stdin):
        version, expected = version + 1, SCRIPTS[name][1][:tasks]
        with nullcontext(executor) if executor else ProcessPoolExecutor(2, multiprocessing.get_context("fork")) as pool:
            list(pool.map(warm_up, range(2)))
            if candidate == "host" and name not in ("lazy", "cached"):
                run(pool, name, 8)  # this brings the data there
            began = time.perf_counter()
            results = run(pool, name, len(expected))
            elapsed = time.perf_counter() - began
        print(json.dumps([elapsed, np.allclose(results, expected)]), flush=True)
