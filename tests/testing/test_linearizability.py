"""``History`` gives the verdict of a brute-force search, records in every kind of program, and explains a failure."""

from __future__ import annotations

import asyncio
import itertools
import math
import time
from contextlib import ExitStack, suppress
from random import Random

import pytest
import trio

import rpcnet
from rpcnet.testing import CheckInconclusive, History, NotLinearizable, SimulatedCluster, run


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


def is_linearizable(history: History, model=register) -> bool:
    try:
        history.check(model)
    except NotLinearizable:
        return False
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


@pytest.mark.medium
@pytest.mark.parametrize("model", [register, queue])
@pytest.mark.parametrize("max_subsets", [0, 32])
def test_the_verdict_is_that_of_a_brute_force_search(model, max_subsets: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("rpcnet.testing._linearizing._MAX_SUBSETS", max_subsets)  # 0 leaves Lowe's memoization alone.
    verdicts = []
    for seed in range(300):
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
