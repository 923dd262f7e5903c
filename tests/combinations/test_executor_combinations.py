"""The rules of ``ClusterExecutor`` hold for every pair of its features, and for a random sample.

It runs functions instead of services, so it has a table of its own.
"""

import asyncio
import multiprocessing
import os
import random
import sys
import time
import types
from collections import Counter
from concurrent.futures import CancelledError
from contextlib import ExitStack
from functools import partial
from typing import NamedTuple

import cloudpickle
import joblib
import numpy as np
import pytest

from rpcnet.ext.futures import ClusterExecutor, WorkerLost

from .choosing import covering_all_pairs, sample

pytestmark = [
    pytest.mark.skipif(sys.platform == "win32", reason="Windows has no worker processes"),
    pytest.mark.slow,
    pytest.mark.untraced,
]
SEED = int(os.environ.get("COMBINATIONS_SEED", "0"))
LIMIT = 200
COUNT, CHUNK, FAILING = 14, 3, 4
"""More items than four chunks hold, which is what two workers get. The one that fails is in the middle of a chunk."""
MAX_TASKS = 12
LONG = 20_000


class Setup(NamedTuple):
    idempotent: bool
    recycles: bool
    initializes: bool
    has_hosts: bool
    keeps_globals: bool
    has_timeout: bool
    has_env: bool


class Case(NamedTuple):
    idempotent: bool
    recycles: bool
    initializes: bool
    has_hosts: bool
    keeps_globals: bool
    has_timeout: bool
    has_env: bool
    form: str
    pacing: str
    value: str
    ending: str

    @property
    def setup(self):
        return Setup(*self[:-4])

    def __str__(self):
        return "-".join([*self[-4:], *(name for name, is_on in self.setup._asdict().items() if is_on)])


_ROWS = ("0000000", "0001111", "0110011", "1010101", "1101010", "1111100")
SETUPS = [Setup(*map(bool, map(int, digits))) for digits in _ROWS]
"""An executor takes seconds to start, and these six have all pairs of its options."""
DIMENSIONS = dict.fromkeys(Setup._fields, (False, True)) | {
    "form": ["submit", "map", "joblib", "asyncio"],
    "pacing": ["default", "chunks", "buffer"],
    "value": ["small", "long_item", "long_shared", "long_bytes", "hashed"],
    "ending": ["results", "error", "crash", "cancel"],
}


def exists(values):
    if values.get("form") in ("submit", "asyncio") and values.get("pacing", "default") != "default":
        return False
    return any(all(values.get(name, is_on) == is_on for name, is_on in each._asdict().items()) for each in SETUPS)


# --- in the workers


def state_of_worker():
    return vars(sys.modules.setdefault("state", types.ModuleType("state")))


def initialize(unit):
    state_of_worker()["unit"] = unit


class Place:
    """Its method reads a global set of its instances, which are also in each other's sets."""

    def __init__(self, name):
        self.name = name
        self.near = set()

    def __hash__(self):
        return hash(self.name)

    def __eq__(self, other):
        return self.name == other.name

    def is_connected(self):
        return self in PLACES and all(self in other.near for other in PLACES - {self})


PLACES = {Place(str(number)) for number in range(COUNT)}
for place in PLACES:
    place.near = PLACES - {place}


DICE = [random.Random(1)]


def work(directory, ending, shared, item):
    """Note the run, change both arrays, and return what they had."""
    own, text = item
    number = int(own[0])
    with (directory / "runs").open("a") as runs:
        runs.write(f"{number} {os.getpid()}\n")
    while ending == "cancel" and not (directory / "go").exists():
        time.sleep(0.01)
    if (ending, number) == ("error", FAILING):
        raise KeyError(number)
    if (ending, number) == ("crash", FAILING) and not (directory / "crashed").exists():
        (directory / "crashed").touch()
        os._exit(1)
    if not isinstance(text, bytes) and not text.is_connected():
        raise LookupError(text.name)
    own += 100
    shared += 1
    return (
        own,
        shared.sum(),
        text,
        state_of_worker().get("unit"),
        os.environ.get("DEVICE") == os.environ["RPCNET_WORKER_INDEX"],
        DICE[0].random(),
    )


# --- in the script. Each form returns the outcomes in order; that of an iterator ends with its first exception.


def until_exception(start):
    outcomes = []
    try:
        for result in start():
            outcomes.append(result)  # noqa: PERF402 - these must survive an exception
    except Exception as error:  # noqa: BLE001 - it is the outcome
        outcomes.append(error)
    return outcomes


def by_submit(pool, case, function, items):
    futures = [pool.submit(function, item) for item in items]
    if case.ending == "cancel":
        return [CancelledError() for future in futures if future.cancel()]
    return [future.exception(LIMIT) or future.result() for future in futures]


def by_asyncio(pool, case, function, items):
    async def main():
        futures = [asyncio.get_running_loop().run_in_executor(pool, function, item) for item in items]
        async with asyncio.timeout(0.05 if case.ending == "cancel" else LIMIT):
            return await asyncio.gather(*futures, return_exceptions=True)

    with asyncio.Runner(loop_factory=asyncio.SelectorEventLoop) as runner:
        return until_exception(partial(runner.run, main()))


def by_map(pool, case, function, items):
    options = {"default": {}, "chunks": {"chunksize": CHUNK}, "buffer": {"buffersize": 5}}[case.pacing]
    timeout = 0.05 if case.ending == "cancel" else LIMIT
    return until_exception(partial(pool.map, function, items, timeout=timeout, **options))


def by_joblib(pool, case, function, items):
    """joblib collects items before they are pickled, and those of a batch share objects. So each job gets copies."""
    options = {"default": {}, "chunks": {"batch_size": CHUNK}, "buffer": {"pre_dispatch": 2}}[case.pacing]
    timeout = 0.05 if case.ending == "cancel" else LIMIT
    parallel = joblib.Parallel(-1, pool.joblib_backend(), return_as="generator", timeout=timeout, **options)
    directory, ending, shared = function.args
    jobs = (joblib.delayed(work)(directory, ending, shared.copy(), (own.copy(), text)) for own, text in items)
    return until_exception(partial(parallel, jobs))


FORMS = {"submit": by_submit, "asyncio": by_asyncio, "map": by_map, "joblib": by_joblib}


def text_of(case, number):
    if case.value == "hashed":
        return Place(str(number))
    return b"%8d" % number * (LONG if case.value == "long_bytes" else 1)


def refilled_items(case):
    own = np.zeros(LONG if case.value == "long_item" else 2)
    for number in range(COUNT):
        own[:] = number
        yield own, text_of(case, number)


# --- the rules


def check_results(case, outcomes, shared):
    drawn = [outcome[-1] for outcome in outcomes if not isinstance(outcome, Exception)]
    assert len(set(drawn)) == len(drawn), "two tasks have drawn the same number"
    for number, outcome in enumerate(outcomes):
        if not isinstance(outcome, Exception):
            own, total, *others, _ = outcome
            assert total / len(shared) in (range(1, COUNT + 1) if case.keeps_globals else [1])
            assert set(own) == {number + 100}, "an item has changed after it was taken"
            assert others == [text_of(case, number), "kg" if case.initializes else None, case.has_env]


def check_failures(case, outcomes):
    failures = {number: type(each) for number, each in enumerate(outcomes) if isinstance(each, Exception)}
    expected = {"error": KeyError, "crash": None if case.idempotent else WorkerLost}.get(case.ending)
    if case.ending == "cancel":
        expected = {"submit": CancelledError, "joblib": multiprocessing.TimeoutError}.get(case.form, TimeoutError)
        assert set(failures.values()) == {expected}
    elif expected is None:
        assert (failures, len(outcomes)) == ({}, COUNT)
    elif case.form in ("submit", "asyncio"):
        assert (failures, len(outcomes)) == ({FAILING: expected}, COUNT)
    else:  # joblib does not wait for earlier jobs
        is_exact = case.form == "map"
        assert failures in [{number: expected} for number in range(FAILING if is_exact else 0, FAILING + 1)]


def check_runs(case, runs):
    counts = Counter(number for number, _ in runs)
    if case.idempotent and case.ending == "crash":
        assert counts[FAILING] == max(counts.values()) == 2
    else:
        assert set(counts.values()) <= {1}, "a task has run twice"
    if case.ending == "cancel":
        assert COUNT - 1 not in counts, "a cancelled task has run"
    if case.recycles and case.form != "joblib" and case.pacing != "chunks":
        assert max(Counter(pid for _, pid in runs).values(), default=0) <= MAX_TASKS


@pytest.fixture(scope="module")
def pool_for():
    """Keep the latest executor, which must survive all its cases. Functions travel as those of a script."""
    pools = {}

    def pool_for(setup):
        if setup not in pools:
            stack.close()
            pools.clear()
            pools[setup] = stack.enter_context(
                ClusterExecutor(
                    1 if setup.has_hosts else 2,
                    hosts=["localhost"] * 2 if setup.has_hosts else None,
                    initializer=initialize if setup.initializes else None,
                    initargs=("kg",),
                    max_tasks_per_child=MAX_TASKS if setup.recycles else None,
                    idempotent=setup.idempotent,
                    keep_globals=setup.keeps_globals,
                    task_timeout=LIMIT if setup.has_timeout else None,
                    env={"DEVICE": ["0", "1"]} if setup.has_env else None,
                )
            )
        return pools[setup]

    cloudpickle.register_pickle_by_value(sys.modules[__name__])
    with ExitStack() as stack:
        yield pool_for
    cloudpickle.unregister_pickle_by_value(sys.modules[__name__])


def parameters():
    always = [Case(*setup, "map", "chunks", "long_item", "crash") for setup in (SETUPS[0], SETUPS[-1])]
    pairs = covering_all_pairs(DIMENSIONS, always, make=Case, exists=exists)
    for case in sorted({*pairs, *sample(DIMENSIONS, SEED, 40, make=Case, exists=exists)}):
        yield pytest.param(case, id=str(case), marks=[] if case in pairs else [pytest.mark.release])


@pytest.mark.parametrize("case", list(parameters()))
def test_the_rules_hold(pool_for, case, tmp_path):
    pool, shared = pool_for(case.setup), np.zeros(LONG if case.value == "long_shared" else 2)
    (tmp_path / "runs").touch()
    try:
        outcomes = FORMS[case.form](pool, case, partial(work, tmp_path, case.ending, shared), refilled_items(case))
    finally:
        (tmp_path / "go").touch()
    assert pool.submit(abs, -1).result(LIMIT) == 1
    end = time.monotonic() + LIMIT
    while pool._dispatcher._calls or pool._dispatcher._queue:
        assert time.monotonic() < end, "a task never ends"
        time.sleep(0.01)
    check_results(case, outcomes, shared)
    check_failures(case, outcomes)
    check_runs(case, [tuple(map(int, line.split())) for line in (tmp_path / "runs").read_text().splitlines()])
