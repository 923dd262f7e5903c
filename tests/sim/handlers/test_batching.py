"""``@rpcnet.batched``: calls that wait are served together, and never affect each other."""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Sequence
from contextlib import asynccontextmanager
from random import Random

import numpy as np
import pytest
import trio
from numpy.typing import NDArray

import rpcnet
from rpcnet._simulator.net.memory_threads import run_plain
from rpcnet._util.concurrency.threads import set_thread_runner
from rpcnet._util.context import inherited_deadline
from rpcnet.testing import run

pytestmark = pytest.mark.traced

COST = 1.0
"""Seconds that a batch takes."""


class Refused(rpcnet.ApplicationError):
    number: int


@rpcnet.service
class Doubler:
    @rpcnet.rpc(raises=[Refused])
    async def double(self, number: int, factor: int = 2) -> int:
        raise NotImplementedError


def doubler(max_size=4, max_wait=0.0, answer=None):
    class InTrio(Doubler):
        def __init__(self):
            self.batches, self.deadlines, self.cancelled = [], [], 0

        @rpcnet.batched(max_size=max_size, max_wait=max_wait)
        async def double(self, number: list[int], factor: Sequence[int] = (2,)) -> list[int | Exception]:
            self.batches.append(number)
            self.deadlines.append(trio.current_effective_deadline() - trio.current_time())
            try:
                await trio.sleep(COST)
            except trio.Cancelled:
                self.cancelled += 1
                raise
            return answer(number) if answer else [one * by for one, by in zip(number, factor, strict=True)]

    return InTrio()


class InThread(Doubler):
    def __init__(self):
        self.batches = []

    @rpcnet.rpc
    @rpcnet.batched(max_size=4)
    def double(self, number: list[int], factor: Sequence[int] = (2,)) -> list[int]:
        self.batches.append(number)
        return np.array(number) * factor


class InAsyncio(Doubler):
    def __init__(self):
        self.batches = []

    @rpcnet.rpc(asyncio=True)
    @rpcnet.batched(max_size=4)
    async def double(self, number: list[int], factor: Sequence[int] = (2,)) -> list[int]:
        self.batches.append(number)
        await asyncio.sleep(COST)
        return [one * by for one, by in zip(number, factor, strict=True)]


async def slow_thread(function, *args, limiter=None):
    return await run_plain(function, *args, seconds=COST, limiter=limiter)


@asynccontextmanager
async def serving(cluster, service, middleware=(), **settings):
    set_thread_runner(slow_thread)
    config, once = rpcnet.RpcConfig(**settings), rpcnet.RetryPolicy(max_attempts=1)
    async with (
        rpcnet.Server([service], config=config, security=cluster.security, middleware=middleware) as server,
        rpcnet.connect(server.address, security=cluster.security, retry=once) as connection,
    ):
        yield server, connection.stub(type(service))


async def outcomes(stub, numbers, *, timeouts=None, cancel_after=None):
    """Start calls 10 ms apart; return the result or the error of each, or None if it timed out or was cancelled."""
    found = dict.fromkeys(numbers)

    async def call(number):
        with trio.move_on_after((timeouts or {}).get(number, math.inf)) as scope:
            if number in (cancel_after or {}):
                nursery.start_soon(cancel, scope, cancel_after[number])
            try:
                found[number] = await stub.double(number)
            except rpcnet.DeadlineExceeded:
                pass
            except rpcnet.StatusError as error:
                found[number] = error

    async def cancel(scope, seconds):
        await trio.sleep(seconds)
        scope.cancel()

    async with trio.open_nursery() as nursery:
        for number in numbers:
            nursery.start_soon(call, number)
            await trio.sleep(0.01)
    return list(found.values())


@pytest.mark.medium
@pytest.mark.parametrize("make", [doubler, InThread, InAsyncio])
def test_a_batch_is_whatever_waits_when_the_handler_becomes_free(make):
    async def scenario(cluster):
        service = make()
        async with serving(cluster, service, max_threads=1) as (server, stub):
            assert await outcomes(stub, range(7)) == [0, 2, 4, 6, 8, 10, 12]
            assert service.batches == [[0], [1, 2, 3, 4], [5, 6]]
            counted = server.statistics().batches["Doubler.double"]
            assert (counted.batches, counted.calls, counted.sizes[:4], counted.waiting) == (3, 7, (1, 1, 1, 0), 0)
            assert counted.wait_seconds == pytest.approx(8 * COST, abs=0.3)
            begun = trio.current_time()
            assert await stub.double(5, factor=3) == 15
            assert trio.current_time() - begun < COST + 0.01

    run(scenario)


def test_max_wait_collects_calls_until_it_is_over_or_the_batch_is_full():
    async def scenario(cluster):
        service = doubler(max_wait=5)
        async with serving(cluster, service) as (_, stub):
            for numbers, timeouts, wait in [([0, 1], {}, 5), ([0, 1, 2, 3], {}, 0), ([0, 1], {1: 4}, 2)]:
                begun = trio.current_time()
                assert await outcomes(stub, numbers, timeouts=timeouts) == [2 * number for number in numbers]
                assert service.batches.pop() == numbers
                assert trio.current_time() - begun == pytest.approx(wait + COST, abs=0.1)
            assert await outcomes(stub, [0, 1], cancel_after={0: 1}) == [None, 2]
            assert service.batches == [[1]]

    run(scenario)


@pytest.mark.medium
@pytest.mark.parametrize("how", ["timeouts", "cancel_after"])
def test_a_call_that_ends_while_it_waits_enters_no_batch(how):
    async def scenario(cluster):
        service = doubler(max_size=2)
        async with serving(cluster, service) as (_, stub):
            assert await outcomes(stub, range(5), **{how: {1: 0.5, 3: 0.5}}) == [0, None, 4, None, 8]
            assert service.batches == [[0], [2, 4]]

    run(scenario)


@pytest.mark.medium
@pytest.mark.parametrize("how", ["timeouts", "cancel_after"])
def test_a_batch_runs_as_long_as_one_of_its_calls_waits_for_it(how):
    async def scenario(cluster):
        service = doubler()
        async with serving(cluster, service) as (_, stub):
            assert await outcomes(stub, range(4), **{how: {1: 1.5, 3: 1.6}}) == [0, None, 4, None]
            assert (service.batches[1:], service.cancelled) == ([[1, 2, 3]], 0)
            assert await outcomes(stub, range(3), **{how: {1: 1.5, 2: 1.6}}) == [0, None, None]
            assert await stub.double(1) == 2
            assert service.cancelled == 1

    run(scenario)


def test_a_batch_has_the_latest_deadline_of_its_calls_and_the_context_of_none():
    def answer(numbers):
        with pytest.raises(RuntimeError):
            rpcnet.current_call()
        inherited.append(inherited_deadline() - trio.current_time())
        return numbers

    inherited = []

    async def scenario(cluster):
        service = doubler(answer=answer)
        async with serving(cluster, service) as (_, stub):
            assert await outcomes(stub, range(3), timeouts={0: 3, 1: 5, 2: 9}) == [0, 1, 2]
            assert service.deadlines == pytest.approx([3, 9 - COST], abs=0.1)
            assert inherited == pytest.approx([3 - COST, 9 - 2 * COST], abs=0.1)

    run(scenario)


@pytest.mark.medium
def test_an_exception_in_the_results_fails_only_its_call(caplog):
    async def scenario(cluster):
        errors = {2: Refused(2), 3: KeyError("secret")}
        service = doubler(answer=lambda numbers: [errors.get(one, one) if one < 4 else "text" for one in numbers])
        async with serving(cluster, service) as (_, stub):
            _, one, refused, failed, wrong = await outcomes(stub, range(5))
            assert (one, type(refused), refused.number) == (1, Refused, 2)
            assert (type(failed), type(wrong)) == (rpcnet.Internal, rpcnet.Internal)
            assert "secret" not in str(failed)

    run(scenario)
    assert [record.levelno for record in caplog.records if record.exc_info] == [logging.ERROR] * 2
    caplog.clear()


def exit_(_):
    raise SystemExit


@pytest.mark.medium
@pytest.mark.parametrize(
    ("answer", "message"),
    [
        (lambda _: [0], "Doubler.double returned 1 results for a batch of 2"),
        (lambda _: "ab", "Doubler.double returned str for a batch; it must return a list or an array"),
        (lambda _: 1 / 0, "Doubler.double failed with ZeroDivisionError"),
        (exit_, "Doubler.double failed with SystemExit"),
    ],
)
def test_a_wrong_result_fails_the_batch_and_no_other(answer, message, caplog):
    async def scenario(cluster):
        service = doubler(answer=lambda numbers: answer(numbers) if len(numbers) == 2 else numbers)
        async with serving(cluster, service) as (_, stub):
            first, *errors = await outcomes(stub, range(3))
            assert (first, [error.message for error in errors]) == (0, [message] * 2)
            assert await stub.double(7) == 7

    run(scenario)
    assert "Doubler.double" in caplog.text
    caplog.clear()


def test_middleware_and_constraints_apply_to_each_call():
    seen = []

    async def note(call, proceed):
        seen.append(await proceed())
        return seen[-1] + 1

    async def scenario(cluster):
        async with serving(cluster, doubler(), [note]) as (_, stub):
            assert await outcomes(stub, [0, 1, 2]) == [1, 3, 5]

    run(scenario)
    assert sorted(seen) == [0, 2, 4]


@pytest.mark.parametrize(
    "settings",
    [{"method_limits": {"Doubler": 3}}, {"method_limits": {"Doubler.double": 3}}, {"max_running_handlers": 3}],
)
def test_a_limit_that_would_cap_the_size_of_batches_is_rejected(settings):
    with pytest.raises(rpcnet.ConfigError, match=r"= 3 counts calls, so Doubler\.double could never have a batch of"):
        rpcnet.Server([doubler()], config=rpcnet.RpcConfig(**settings))


@pytest.mark.medium
def test_a_server_that_drains_answers_the_calls_that_wait_for_a_batch():
    async def scenario(cluster):
        async def drain_soon():
            await trio.sleep(0.5)
            await server.drain()

        async with serving(cluster, doubler()) as (server, stub), trio.open_nursery() as nursery:
            nursery.start_soon(drain_soon)
            assert await outcomes(stub, range(20)) == list(range(0, 40, 2))

    run(scenario)


@pytest.mark.medium
def test_a_node_that_stops_hands_back_the_calls_of_later_batches():
    async def scenario(cluster):
        async def stop_soon():
            await trio.sleep(0.5)
            await cluster.stop(leaving)

        first, second = doubler(), doubler()
        (leaving,) = await cluster.start(1, services=lambda _: [first])
        await cluster.start(1, services=lambda _: [second])
        (caller,) = await cluster.start(1)
        await cluster.converged()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(stop_soon)
            assert await outcomes(caller.node.stub(Doubler), range(60)) == list(range(0, 120, 2))
        assert len(first.batches) == 3
        assert sorted(one for batch in first.batches + second.batches for one in batch) == list(range(60))

    run(scenario)


@rpcnet.service
class Embedder:
    def __init__(self):
        self.output = np.zeros((8, 50_000), np.float32)

    @rpcnet.rpc
    @rpcnet.batched(max_size=8)
    async def double(self, number: list[int]) -> NDArray[np.float32]:
        self.output[: len(number)] = np.array(number)[:, None]
        await trio.sleep(COST)
        return self.output[: len(number)]


class EmbedderOfRows(Embedder):
    @rpcnet.batched(max_size=8)
    async def double(self, number: list[int]) -> list[NDArray[np.float32]]:
        self.output[: len(number)] = np.array(number)[:, None]
        await trio.sleep(COST)
        return list(self.output[: len(number)])


@pytest.mark.slow
@pytest.mark.parametrize("make", [Embedder, EmbedderOfRows])
def test_a_handler_may_reuse_its_array_while_results_of_the_last_batch_are_not_sent_yet(make):
    async def audit(_call, proceed):
        result = await proceed()
        await trio.sleep(COST / 2)
        return result

    async def scenario(cluster):
        async with serving(cluster, make(), [audit]) as (_, stub):
            assert [set(row.tolist()) for row in await outcomes(stub, range(12))] == [{one} for one in range(12)]

    run(scenario)


def test_each_caller_gets_its_row_of_a_matrix_as_a_list():
    @rpcnet.service
    class Pairs:
        @rpcnet.rpc
        @rpcnet.batched(max_size=4)
        async def double(self, number: list[int]) -> list[list[float]]:
            return np.outer(number, [1.0, 2.0])

    async def scenario(cluster):
        async with serving(cluster, Pairs()) as (_, stub):
            assert await outcomes(stub, range(6)) == [[one, 2 * one] for one in range(6)]

    run(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("make", [doubler, InThread])
def test_at_three_times_its_capacity_a_batched_method_answers_in_time_and_refuses_the_rest_early(make):
    capacity, timeout, answered, refused = 4 / COST, 10 * COST, [], []

    async def call(stub):
        begun = trio.current_time()
        with trio.move_on_after(timeout):
            try:
                answered.append(await stub.double(1))
            except rpcnet.ResourceExhausted:
                refused.append(trio.current_time() - begun)
            except rpcnet.DeadlineExceeded:
                pass

    async def scenario(cluster):
        rng, begun = Random(0), trio.current_time()
        async with serving(cluster, make()) as (_, stub), trio.open_nursery() as nursery:
            for _ in range(1500):
                nursery.start_soon(call, stub)
                await trio.sleep(rng.expovariate(3 * capacity))
        assert len(answered) >= 0.85 * capacity * (trio.current_time() - begun)
        assert sum(seconds < timeout / 4 for seconds in refused) > 0.85 * (1500 - len(answered))

    run(scenario)


@pytest.mark.medium
@pytest.mark.parametrize("make", [doubler, InThread])
def test_a_call_that_enters_no_batch_within_the_queue_timeout_never_runs(make):
    async def scenario(cluster):
        service = make()
        async with serving(cluster, service, queue_timeout=1.5 * COST) as (server, stub):
            *served, refused = await outcomes(stub, range(6))
            assert (served, service.batches) == ([0, 2, 4, 6, 8], [[0], [1, 2, 3, 4]])
            assert (type(refused), refused.never_ran) == (rpcnet.ResourceExhausted, True)
            assert "queue_timeout" in refused.message
            assert (server.statistics().shed_calls, server.statistics().waiting_calls["Doubler"]) == (1, 0)

    run(scenario)


def test_a_batch_does_not_wait_for_more_calls_beyond_the_queue_timeout():
    async def scenario(cluster):
        async with serving(cluster, doubler(max_wait=60), queue_timeout=2) as (_, stub):
            assert await outcomes(stub, range(2)) == [0, 2]

    run(scenario)


def raising(error, kind):
    """Return a service whose handler raises an error for a batch with the number 2, possibly through a block."""

    def check(numbers):
        if 2 in numbers:
            raise KeyError(2) if kind == "translated" else error
        return numbers

    class InBlock(Doubler):
        @rpcnet.rpc
        @rpcnet.batched()
        def double(self, number: list[int], factor: Sequence[int] = (2,)) -> list[int]:
            return check(number)

        @rpcnet.around_calls
        def translate(self):
            try:
                yield
            except KeyError:
                raise error from None

    return doubler(answer=check) if kind == "async" else InBlock()


@pytest.mark.parametrize("kind", ["async", "plain", "translated"])
@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (rpcnet.NotFound("secret"), rpcnet.Internal),
        (Refused(2), rpcnet.Internal),
        (ExceptionGroup("", [rpcnet.PermissionDenied("secret")]), rpcnet.Internal),
        (rpcnet.ResourceExhausted("secret"), rpcnet.ResourceExhausted),
    ],
    ids=repr,
)
def test_an_error_that_a_batch_raises_tells_no_caller_about_another_input(error, expected, kind, caplog):
    async def scenario(cluster):
        async with serving(cluster, raising(error, kind)) as (_, stub):
            _, *shared = await outcomes(stub, range(3))
            assert [type(answer) for answer in shared] == [expected] * 2
            assert "secret" not in str(shared)
            [alone] = await outcomes(stub, [2])
            assert type(alone) is type(getattr(error, "exceptions", [error])[0])

    run(scenario)
    assert ("return it in the list" in caplog.text) == (expected is rpcnet.Internal)
    caplog.clear()


@pytest.mark.parametrize("kind", ["hook", "middleware"])
@pytest.mark.parametrize(
    ("status", "expected"), [(rpcnet.NotFound, rpcnet.Internal), (rpcnet.Unavailable, rpcnet.Unavailable)]
)
def test_middleware_that_translates_the_error_of_a_batch_leaks_no_input(kind, status, expected, caplog):
    @rpcnet.hook
    def hook(call):
        try:
            yield
        except KeyError as error:
            raise status(str(error)) from None

    async def middleware(call, proceed):
        try:
            return await proceed()
        except KeyError as error:
            raise status(str(error)) from None

    async def scenario(cluster):
        service = raising(KeyError("secret"), "async")
        async with serving(cluster, service, [hook if kind == "hook" else middleware]) as (_, stub):
            _, *shared = await outcomes(stub, range(3))
            assert [type(answer) for answer in shared] == [expected] * 2
            assert "secret" not in str(shared)
            [alone] = await outcomes(stub, [2])
            assert type(alone) is status
            assert "secret" in alone.message

    run(scenario)
    caplog.clear()


@pytest.mark.parametrize(("loads", "expected"), [("model", rpcnet.NotFound), ("user", rpcnet.Internal)])
def test_a_failed_load_reaches_the_callers_of_a_batch_only_if_it_is_about_their_key(loads, expected, caplog):
    @rpcnet.service
    class Models:
        @rpcnet.loaded()
        async def weights(self, name: str):
            raise rpcnet.NotFound(f"there is no {name}")

        @rpcnet.rpc(key="model")
        @rpcnet.batched(max_size=2, max_wait=60)
        async def predict(self, model: list[str], user: list[str]) -> list[int]:
            async with self.weights(model[0] if loads == "model" else user[0]):
                return [0, 0]

    async def call(stub, user):
        with pytest.raises(expected):
            await stub.predict("tiny", user)

    async def scenario(cluster):
        async with serving(cluster, Models()) as (_, stub), trio.open_nursery() as nursery:
            nursery.start_soon(call, stub, "ada")
            nursery.start_soon(call, stub, "bob")

    run(scenario)
    caplog.clear()
