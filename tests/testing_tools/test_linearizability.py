"""``History`` gives the verdict of a brute-force search, records in every kind of program, and explains a failure."""

from __future__ import annotations

import array
import asyncio
import dataclasses
import enum
import functools
import io
import itertools
import logging
import math
import sqlite3
import sys
import threading
import time
import tracemalloc
from collections import OrderedDict, deque
from contextlib import ExitStack, closing, suppress
from fractions import Fraction
from queue import SimpleQueue
from random import Random
from unittest.mock import Mock
from uuid import UUID

import numpy as np
import pydantic
import pytest
import trio

import rpcnet
from rpcnet.testing import CheckInconclusive, History, NotLinearizable, SimulatedCluster, _model_states, run


def register(state, name, *arguments):
    if name == "read":
        return state, state
    if name == "write":
        return arguments[0], None
    expected, new = arguments
    return (new, True) if state == expected else (state, False)


def queue(state, name, *arguments):
    state = state or ()
    if name == "push":
        return (*state, *arguments), None
    return state[1:], state[0] if state else None


def completed(history: History, *operation, result=None, key=None) -> None:
    with history.record(*operation, key=key) as recording:
        recording.result = result


def failed(history: History, *operation, error: Exception | None = None, key=None) -> None:
    with suppress(Exception), history.record(*operation, key=key):
        raise error or rpcnet.DeadlineExceeded()


def is_linearizable(history: History, model=register, initial=None) -> bool:
    try:
        history.check(model, initial=initial)
    except NotLinearizable:
        return False
    except CheckInconclusive as error:
        if "has a result" not in str(error):  # By chance, a random history may have no result for some name.
            raise
    return True


# --- the search


def random_operation(rng: Random, model) -> tuple[tuple, object]:
    """Return an operation, and a result that may be wrong."""
    value, other = rng.choice([1, 2]), rng.choice([None, 1, 2])
    if model is queue:
        return rng.choice([(("push", value), None), (("pop",), other)])
    return rng.choice([(("write", value), None), (("read",), other), (("swap", other, value), rng.random() < 0.5)])


def by_brute_force(operations: list[dict], model) -> bool:
    """Try every order of all completed operations with every subset of the others."""
    known = [operation for operation in operations if operation["end"] < math.inf]
    unknown = [operation for operation in operations if operation["end"] == math.inf]

    def is_valid(order) -> bool:
        state = None
        for operation in order:
            state, result = model(state, *operation["call"])
            if operation["end"] < math.inf and result != operation["result"]:
                return False
        return all(first["start"] < second["end"] for first, second in itertools.combinations(order, 2))

    subsets = (subset for size in range(len(unknown) + 1) for subset in itertools.combinations(unknown, size))
    return any(is_valid(order) for subset in subsets for order in itertools.permutations([*known, *subset]))


def random_history(seed: int, model) -> tuple[History, list[dict]]:
    """Return a history of up to six overlapping operations, and the same operations for ``by_brute_force``."""
    rng = Random(seed)
    history = History()
    operations, running = [], []
    with suppress(TimeoutError), ExitStack() as blocks:
        for position in range(12):
            if running and (len(operations) == 6 or rng.random() < 0.5):
                operation, recording = running.pop(rng.randrange(len(running)))
                if rng.random() < 0.7:
                    recording.result = operation["result"]
                    operation["end"] = position
            elif len(operations) < 6:
                call, result = random_operation(rng, model)
                operations.append({"call": call, "result": result, "start": position, "end": math.inf})
                running.append((operations[-1], blocks.enter_context(history.record(*call))))
        raise TimeoutError  # The operations without a result have an unknown outcome.
    return history, operations


@pytest.mark.medium
@pytest.mark.parametrize("model", [register, queue])
@pytest.mark.parametrize("max_subsets", [0, 32])
def test_the_verdict_is_that_of_a_brute_force_search(model, max_subsets: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("rpcnet.testing._linearizing._MAX_SUBSETS", max_subsets)  # 0 leaves Lowe's memoization alone.
    verdicts = []
    for seed in range(300):
        history, operations = random_history(seed, model)
        verdicts.append(is_linearizable(history, model))
        assert verdicts[-1] == by_brute_force(operations, model), seed
    assert 50 < sum(verdicts) < 250


def test_an_unknown_outcome_takes_effect_once_at_any_later_time_or_never() -> None:
    history = History()
    failed(history, "write", 1)
    completed(history, "write", 2)
    completed(history, "read", result=2)
    assert is_linearizable(history)
    completed(history, "read", result=1)
    assert is_linearizable(history)
    completed(history, "write", 3)
    completed(history, "read", result=1)
    assert not is_linearizable(history)


def test_an_operation_that_never_ran_has_no_effect() -> None:
    history = History()
    failed(history, "write", 1, error=rpcnet.Unavailable(never_ran=True))
    completed(history, "read", result=1)
    with pytest.raises(NotLinearizable, match=r"(?s)would be valid if these operations had run.*write\(1\)"):
        history.check(register)


def test_a_discarded_operation_has_no_effect() -> None:
    history = History()
    with history.record("write", 1) as operation:
        operation.discard()
    history.check(register)
    completed(history, "read", result=1)
    assert not is_linearizable(history)


def test_a_result_counts_although_the_block_fails_afterwards() -> None:
    history = History()
    with suppress(rpcnet.Unavailable), history.record("write", 1) as operation:
        operation.result = None
        raise rpcnet.Unavailable(never_ran=True)
    completed(history, "read", result=None)
    assert not is_linearizable(history)


def test_each_key_has_its_own_state() -> None:
    history = History()
    completed(history, "write", 1, key="a")
    completed(history, "read", result=0, key="b")
    history.check(register, initial=0)
    completed(history, "read", result=1, key="b")
    with pytest.raises(NotLinearizable, match="the history of key 'b'"):
        history.check(register, initial=0)


def test_many_unknown_outcomes_need_few_steps() -> None:
    history = History()
    for value in range(30):
        failed(history, "write", value)
        completed(history, "write", -value)
    completed(history, "read", result=7)
    history.check(register, max_steps=20_000)
    completed(history, "read", result=-3)
    with pytest.raises(NotLinearizable):
        history.check(register, max_steps=20_000)


def test_the_limit_on_steps_is_an_error_that_hides_no_failure_of_another_key() -> None:
    history = History()
    for value in range(12):
        failed(history, "push", value, key="hard")
    completed(history, "pop", result="never pushed", key="hard")
    with pytest.raises(CheckInconclusive, match=r"key 'hard' after max_steps=500: .* 1 completed .* 12 with"):
        history.check(queue, max_steps=500)
    completed(history, "pop", result=1, key="easy")
    with pytest.raises(NotLinearizable, match="key 'easy'"):
        history.check(queue, max_steps=500)


def test_invalid_use_is_refused() -> None:
    history = History()
    with pytest.raises(RuntimeError, match=r"write\(1\) has ended without a result"), history.record("write", 1):
        pass
    with history.record("read") as operation:
        assert not hasattr(operation, "result")
        operation.result = None
        assert operation.result is None
        with pytest.raises(RuntimeError, match="has already ended"):
            operation.result = 1
        with pytest.raises(AttributeError):
            operation.value = 1
    for call, message in [
        (lambda: completed(history, 1), "record: name"),
        (lambda: completed(history, "read", key=[]), "record: key .* must be hashable"),
        (lambda: history.check(None), "must be a function"),
        (lambda: history.check(register, initial={}), "initial .* must be hashable"),
        (lambda: history.check(register, max_steps=0), "max_steps"),
        (lambda: history.check(lambda *_: None), r"returned None for read: must be \(state, result\)"),
        (lambda: history.check(lambda *_: ([], None)), "the state of the model .* must be hashable"),
    ]:
        with pytest.raises(rpcnet.ConfigError, match=message):
            call()


def lines_run_by_check(history: History) -> int:
    """Return how many lines of Python a check executes, which unlike its time is the same on every machine."""
    lines = itertools.count()

    def trace(*_):
        next(lines)
        return trace

    usual_trace = sys.gettrace()
    sys.settrace(trace)
    try:
        history.check(register)
    finally:
        sys.settrace(usual_trace)
    return next(lines)


def with_a_slow_read(size: int) -> History:
    history = History()
    with history.record("read") as read:
        for value in range(size):
            completed(history, "write", value)
        read.result = size - 1
    return history


def with_equal_unknown_outcomes(size: int) -> History:
    history = History()
    completed(history, "read")
    for value in range(size):
        failed(history, "read")
        completed(history, "write", value)
    return history


@pytest.mark.medium
@pytest.mark.parametrize("make_history", [with_a_slow_read, with_equal_unknown_outcomes])
def test_the_work_is_linear_although_operations_stay_open(make_history) -> None:
    assert lines_run_by_check(make_history(400)) < 4.5 * lines_run_by_check(make_history(100))


# --- models that change their state in place


class Missing:
    """The class of a sentinel, which looks like a fake before its first change."""


MISSING = Missing()


class FakeRegister:
    value = MISSING

    def __init__(self) -> None:
        self.lock = threading.Lock()  # This cannot be copied.

    def perform(self, *call):
        with self.lock:
            self.value, result = register(None if self.value is MISSING else self.value, *call)
        return result


@dataclasses.dataclass(unsafe_hash=True)
class RegisterWithEquality:
    value: int | None = None

    def perform(self, *call):
        self.value, result = register(self.value, *call)
        return result


class RegisterWithSlot:
    __slots__ = ("__value",)

    def perform(self, *call):
        self.__value, result = register(getattr(self, "_RegisterWithSlot__value", None), *call)
        return result


class RegisterInSet:
    def __init__(self) -> None:
        self.values = {None}

    def perform(self, *call):
        value, result = register(self.values.pop(), *call)
        self.values.add(value)
        return result


class FakeQueue:
    def __init__(self, container) -> None:
        self.queues = {"jobs": container()}

    def perform(self, name, *arguments):
        jobs = self.queues["jobs"]
        if name == "push":
            return jobs.extend(arguments)
        first = next(iter(jobs), None)
        if jobs:
            del jobs[0]
        return first


class QueueInDict(OrderedDict):
    __hash__ = object.__hash__

    def perform(self, name, *arguments):
        if name == "push":
            return self.update({max(self, default=0) + 1: arguments[0]})
        return self.popitem(last=False)[1] if self else None


@dataclasses.dataclass(frozen=True)
class Job:
    value: int


@dataclasses.dataclass(frozen=True, eq=False)
class FrozenQueue:
    jobs: list[Job] = dataclasses.field(default_factory=list)

    def perform(self, name, *arguments):
        if name == "push":
            return self.jobs.append(Job(*arguments))
        return self.jobs.pop(0).value if self.jobs else None


def in_place(fake, *call):
    return fake, fake.perform(*call)


@pytest.mark.medium
@pytest.mark.parametrize(
    ("pure_model", "make_fake"),
    [
        *[(register, fake) for fake in (FakeRegister, RegisterWithEquality, RegisterWithSlot, RegisterInSet)],
        *[(queue, functools.partial(FakeQueue, container)) for container in (list, deque, bytearray)],
        (queue, QueueInDict),
        (queue, FrozenQueue),
    ],
)
def test_a_model_that_changes_its_state_gets_the_verdict_of_a_brute_force_search(pure_model, make_fake) -> None:
    def inside_a_tuple(state, *call):
        return state, state[0].perform(*call)

    fake = make_fake()  # Each check must leave the fake as it was.
    verdicts = []
    for seed in range(100):
        history, operations = random_history(seed, pure_model)
        verdicts.append(by_brute_force(operations, pure_model))
        assert is_linearizable(history, in_place, fake) == verdicts[-1], seed
        assert is_linearizable(history, inside_a_tuple, (fake,)) == verdicts[-1], seed
    assert 15 < sum(verdicts) < 85


def test_keys_do_not_share_a_state_that_changes_in_place() -> None:
    history = History()
    completed(history, "write", 1, key="a")
    completed(history, "read", result=None, key="b")
    assert is_linearizable(history, in_place, FakeRegister())
    completed(history, "read", result=1, key="b")
    assert not is_linearizable(history, in_place, FakeRegister())


def test_an_argument_that_becomes_a_part_of_the_state_is_the_same_in_every_order() -> None:
    def model(fake, name, *arguments):
        if name == "set":
            fake.value = arguments[0]
        elif name == "append" and fake.value is not MISSING:
            fake.value.append(arguments[0])
        return fake, fake.value if name == "get" else None

    history = History()
    with history.record("set", []) as first, history.record("append", 1) as second:
        first.result = second.result = None
    completed(history, "get", result=[])
    assert is_linearizable(history, model, FakeRegister())


def test_equal_contents_of_a_changed_state_are_searched_only_once() -> None:
    history = History()
    with ExitStack() as blocks:
        for write in [blocks.enter_context(history.record("write", value)) for value in range(6)]:
            write.result = None
    completed(history, "read", result="never written")
    with pytest.raises(NotLinearizable):
        history.check(in_place, initial=FakeRegister(), max_steps=600)  # There are 720 orders.


@pytest.mark.parametrize("make_value", [Job, lambda number: UUID(int=number), Fraction])
def test_frozen_objects_in_a_state_are_not_read_at_every_step(make_value, monkeypatch: pytest.MonkeyPatch) -> None:
    read = Mock(wraps=_model_states._read)
    monkeypatch.setattr(_model_states, "_read", read)
    history = History()
    for value in range(50):
        completed(history, "push", make_value(value))
    history.check(queue)
    assert read.call_count < 4 * 50


def test_the_error_shows_each_state_as_it_was() -> None:
    history = History()
    completed(history, "write", 1)
    completed(history, "write", 2)
    completed(history, "read", result=1)
    with pytest.raises(NotLinearizable, match=r"write\(1\).*\(value=1\)\n.*write\(2\).*\(value=2\)\n"):
        history.check(in_place, initial=RegisterWithEquality())


def test_a_state_with_a_database_and_a_logger_works_for_one_client(caplog: pytest.LogCaptureFixture) -> None:
    class Table:
        def __init__(self, database: sqlite3.Connection) -> None:
            self.database = database
            self.log = logging.getLogger("table")
            self.n_calls = 0

        def perform(self, _name):
            self.n_calls += 1
            self.log.warning("inserts")
            return self.database.execute("INSERT INTO numbers VALUES (0)").lastrowid

    history = History()
    for number in (1, 2, 3):
        completed(history, "insert", result=number)
    with closing(sqlite3.connect(":memory:")) as database:
        database.execute("CREATE TABLE numbers (number)")
        history.check(in_place, initial=Table(database))
    assert caplog.messages == ["inserts"] * 3


class HiddenCounter:
    """A counter whose value is in an object that no attribute shows."""

    def __init__(self, make, add) -> None:
        self.data = make()
        self.add = add
        self.lock = threading.Lock()

    def perform(self, _name):
        with self.lock:
            return self.add(self.data)


HIDDEN_COUNTERS = {
    "ndarray": (lambda: np.zeros(1, int), lambda data: int(np.add(data, 1, out=data)[0])),
    "array": (lambda: array.array("b"), lambda data: data.append(0) or len(data)),
    "BytesIO": (io.BytesIO, lambda data: data.write(b"x") and data.tell()),
    "SimpleQueue": (SimpleQueue, lambda data: data.put(0) or data.qsize()),
    "range_iterator": (lambda: iter(range(1, 9)), next),
}


@pytest.mark.parametrize("kind", HIDDEN_COUNTERS)
def test_a_change_that_cannot_be_undone_is_refused_as_soon_as_it_matters(kind: str) -> None:
    one_client = History()
    two_keys = History()
    for number in (1, 2):
        completed(one_client, "add", result=number)
        completed(two_keys, "add", result=1, key=number)
    two_clients = History()
    with two_clients.record("add") as first, two_clients.record("add") as second:
        first.result = 2
        second.result = 1
    one_client.check(in_place, initial=HiddenCounter(*HIDDEN_COUNTERS[kind]))
    for history in (two_keys, two_clients):
        with pytest.raises(rpcnet.ConfigError, match=f"class {kind}, whose changes the check cannot undo"):
            history.check(in_place, initial=HiddenCounter(*HIDDEN_COUNTERS[kind]))


def test_an_array_that_the_model_only_reads_does_not_prevent_a_verdict() -> None:
    fake = FakeRegister()
    fake.table = np.arange(3)
    fake.lock = threading.RLock()
    for seed in range(20):
        history, operations = random_history(seed, register)
        assert is_linearizable(history, in_place, fake) == by_brute_force(operations, register), seed


class FrozenModel(pydantic.BaseModel, frozen=True):
    value: int


Priority = enum.IntEnum("Priority", {f"P{number}": number for number in range(100)})


@pytest.mark.parametrize("make_value", [lambda number: FrozenModel(value=number), Priority], ids=["model", "enum"])
def test_frozen_models_and_enums_need_about_the_memory_of_frozen_dataclasses(make_value) -> None:
    def peak(make) -> int:
        history = History()
        for number in range(100):
            completed(history, "push", make(number))
        tracemalloc.start()
        try:
            history.check(queue)
            return tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()

    assert peak(make_value) < 3 * peak(Job)


def test_an_exception_of_the_model_names_the_operation_and_the_state() -> None:
    def strict_queue(state, name, *arguments):
        return ((*state, *arguments), None) if name == "push" else (state[1:], state[0])

    history = History()
    with history.record("pop") as pop:
        completed(history, "push", 1)
        pop.result = 1
    with pytest.raises(IndexError, match=r"for pop\(\) in the state \(\)\. .* orders that have not happened"):
        history.check(strict_queue, initial=())


# --- answers that the check cannot see


class NoSuchKey(rpcnet.ApplicationError):
    pass


class NoQuorum(rpcnet.ApplicationError):
    status = rpcnet.Status.UNAVAILABLE


def after_a_write_and_a_read() -> History:
    history = History()
    completed(history, "write", 1)
    completed(history, "read", result=1)
    return history


@pytest.mark.parametrize(
    ("error", "name"),
    [
        (rpcnet.NotFound(), "NotFound"),
        (rpcnet.AlreadyExists(), "AlreadyExists"),
        (NoSuchKey(), "NoSuchKey"),
        (rpcnet.Internal("KeyError"), "Internal"),
        (ExceptionGroup("of a nursery", [rpcnet.NotFound()]), "NotFound"),
    ],
)
def test_an_answer_that_has_left_a_block_leaves_the_check_without_a_verdict(error: Exception, name: str) -> None:
    history = after_a_write_and_a_read()
    failed(history, "read", error=error)
    with pytest.raises(CheckInconclusive, match=f"{name} has left the block of 'read'"):
        history.check(register)


@pytest.mark.parametrize(
    "error",
    [rpcnet.Unavailable(), rpcnet.FailedPrecondition(), rpcnet.Aborted(), TimeoutError(), NoQuorum()],
    ids=repr,
)
def test_an_error_that_a_fault_may_cause_is_an_unknown_outcome(error: Exception) -> None:
    history = after_a_write_and_a_read()
    for _ in range(10):
        failed(history, "read", error=error, key="without any result")
    history.check(register)


def test_an_application_error_that_every_kind_of_operation_gets_is_not_taken_for_an_answer() -> None:
    class NotLeader(rpcnet.ApplicationError):
        pass

    history = after_a_write_and_a_read()
    failed(history, "read", error=NotLeader())
    failed(history, "write", 2, error=NotLeader())
    history.check(register)


def test_an_answer_that_is_recorded_and_raised_again_is_checked() -> None:
    history = History()
    with suppress(rpcnet.NotFound), history.record("read") as operation:
        operation.result = None
        raise rpcnet.NotFound
    history.check(register)


@pytest.mark.parametrize("error", [KeyError(), rpcnet.Unimplemented(never_ran=True)], ids=repr)
def test_five_operations_of_a_name_without_any_result_leave_no_verdict(error: Exception) -> None:
    history = History()
    completed(history, "write", 1)
    for key in range(4):
        failed(history, "read", error=error, key=key)
    with history.record("read") as refused:
        refused.discard()
    history.check(register)
    failed(history, "read", error=error)
    with pytest.raises(CheckInconclusive, match="no operation 'read' has a result"):
        history.check(register)


def test_a_lost_answer_does_not_hide_a_violation() -> None:
    history = after_a_write_and_a_read()
    failed(history, "read", error=rpcnet.NotFound())
    completed(history, "read", result=2)
    assert not is_linearizable(history)


# --- in simulations


async def write_in_trio(history: History) -> None:
    with history.record("write", 1) as operation:
        operation.result = await trio.sleep(1)


async def write_in_asyncio(history: History) -> None:
    with history.record("write", 1) as operation:
        operation.result = await asyncio.sleep(1)


async def write_in_a_thread(history: History) -> None:
    def write() -> None:
        with history.record("write", 1) as operation:
            time.sleep(1)
            operation.result = None

    async with trio.open_nursery() as nursery:
        nursery.start_soon(trio.to_thread.run_sync, write)


WRITERS = [write_in_trio, write_in_asyncio, write_in_a_thread]


@pytest.mark.parametrize("writer", WRITERS)
def test_every_kind_of_program_records_its_name_and_the_true_time(writer) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        history = History()
        await trio.sleep(5)
        await cluster.spawn(writer, history, name="writer", asyncio=writer is write_in_asyncio)
        await trio.sleep(2)
        completed(history, "read", result=None)
        with pytest.raises(NotLinearizable, match=r"5\.0\d+ to 6\.0\d+ +writer: write\(1\) returned None"):
            history.check(register)

    run(scenario)


@pytest.mark.parametrize("writer", WRITERS)
@pytest.mark.parametrize("end", ["crash", "stop"])
def test_the_operation_of_a_crashed_or_cancelled_caller_has_an_unknown_outcome(writer, end: str) -> None:
    histories = []

    async def scenario(cluster: SimulatedCluster) -> None:
        histories.append(history := History())
        host = await cluster.spawn(writer, history, asyncio=writer is write_in_asyncio)
        await trio.sleep(0.5)
        completed(history, "read", result=None)
        await getattr(cluster, end)(host)
        await trio.sleep(5)
        has_returned = (writer, end) == (write_in_a_thread, "stop")  # A thread cannot be cancelled.
        completed(history, "read", result=1 if has_returned else None)
        completed(history, "read", result=1)
        history.check(register)

    run(scenario)
    histories[-1].check(register)  # The dead process has unwound by now.


@pytest.mark.medium
@pytest.mark.parametrize("evidence", ["__notes__", "_earlier_attempt_may_have_run"])
def test_never_ran_of_a_retry_does_not_undo_the_first_attempt(evidence: str) -> None:
    @rpcnet.service
    class Store:
        @rpcnet.rpc(idempotent=True)
        async def write(self) -> None:
            await trio.sleep_forever()

    async def write(history: History, stub) -> None:
        with pytest.raises(rpcnet.Unavailable) as caught, history.record("write", 1):  # noqa: PT012
            try:
                await stub.write()
            except rpcnet.Unavailable as error:
                # Either sign must suffice: some errors have no note, and only a simulation marks errors.
                for name in {"__notes__", "_earlier_attempt_may_have_run"} - {evidence}:
                    delattr(error, name)
                raise
        assert caught.value.never_ran

    async def scenario(cluster: SimulatedCluster) -> None:
        a, b = await cluster.start(2, services=lambda _: [Store()])
        history = History()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(write, history, a.node.stub(Store, node=b.name))
            await trio.sleep(1)
            await cluster.kill(b)
        completed(history, "read", result=1)
        history.check(register)

    run(scenario)


def test_operations_at_one_instant_are_ordered() -> None:
    async def scenario(_: SimulatedCluster) -> None:
        history = History()
        with history.record("write", 1) as write:
            completed(history, "read", result=None)
            write.result = None
        history.check(register)
        completed(history, "read", result=None)
        assert not is_linearizable(history)

    run(scenario)


def test_the_error_explains_a_stale_read_on_a_host_whose_clock_is_behind() -> None:
    async def read_late(history: History) -> None:
        await trio.sleep(0.5)  # This takes five true seconds.
        completed(history, "read", result=None)

    async def scenario(cluster: SimulatedCluster) -> None:
        history = History()
        reader = await cluster.spawn(trio.sleep_forever, name="reader")
        cluster.set_clock_skew(reader, offset=-100, drift=-0.9)
        failed(history, "write", 2)
        await cluster.spawn(write_in_trio, history, name="writer")
        await cluster.run_on(reader, read_late, history)
        history.check(register)

    with pytest.raises(NotLinearizable) as caught:
        run(scenario)
    assert str(caught.value).splitlines() == [
        "the history is not linearizable: read() returned None, but the model returns 1",
        "The longest valid order has 1 of the 2 completed operations:",
        "    0.0000 to 1.0000   writer: write(1) returned None; state 1",
        "In the state 1, none of these can follow:",
        "    5.0000 to 5.0000   reader: read() returned None; the model returns 1",
        "No operation with an unknown outcome helps. The latest of 1:",
        "    0.0000 to ?        scenario: write(2) has an unknown outcome",
    ]
