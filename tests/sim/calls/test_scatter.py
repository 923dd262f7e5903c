"""``rpcnet.scatter``: results of many calls, in order or as they complete, with back-pressure."""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from functools import partial
from typing import Any, Protocol, cast

import attrs
import pytest
import trio
from _workshop import WIRE, Diary, Shop, Workshop
from _workshop import simulate as simulate_cold

import rpcnet
from rpcnet._clients.remote_methods import remote_method

pytestmark = pytest.mark.traced

LATER = 1e9
Scenario = Callable[[Shop], Awaitable[None]]


def simulate(scenario: Scenario, *, workers: int = 2) -> None:
    """Run a scenario after everybody was called once: small calls need no task of their own then."""

    async def connected(shop: Shop) -> None:
        await shop.node.client.call_all_workers(Workshop.weigh, b"")
        await scenario(shop)

    simulate_cold(connected, workers=workers)


def workshop(shop: Shop, **where: Any) -> Workshop:
    return shop.node.stub(Workshop, **where)


async def slowly(numbers: range, seconds: float) -> AsyncIterator[int]:
    for number in numbers:
        await trio.sleep(seconds)
        yield number


# --- order, and how many at once


@pytest.mark.slow
def test_calls_are_distributed_from_the_first_item_even_without_connections() -> None:
    async def scenario(shop: Shop) -> None:
        client = rpcnet.ClusterClient(shop.node, balancing=rpcnet.RoundRobin())
        async with rpcnet.scatter(client.stub(Workshop).once, ["turn"] * 40, concurrency=1) as results:
            assert Counter([result async for result in results]) == {"n1": 20, "n2": 20}

    simulate_cold(scenario, workers=2)


@pytest.mark.slow
def test_results_are_returned_in_the_order_of_the_items() -> None:
    async def scenario(shop: Shop) -> None:
        async with rpcnet.scatter(workshop(shop).double, range(1000), concurrency=100) as results:
            assert [(results.item, result) async for result in results] == [(n, 2 * n) for n in range(1000)]
        assert 50 < shop.diary.most_running <= 100

    simulate(scenario)


@pytest.mark.slow
def test_results_can_be_returned_as_they_complete() -> None:
    async def scenario(shop: Shop) -> None:
        seconds = [3.0, 1.0, 2.0, 0.5]
        async with rpcnet.scatter(workshop(shop).nap, seconds, ordered=False) as results:
            assert [result async for result in results] == sorted(seconds)
        async with rpcnet.scatter(workshop(shop).nap, seconds) as results:
            assert [result async for result in results] == seconds

    simulate(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("ordered", [True, False])
def test_a_slow_reader_delays_new_calls(ordered: bool) -> None:
    async def scenario(shop: Shop) -> None:
        taken: list[int] = []

        def items() -> Iterator[int]:
            for number in range(1000):
                taken.append(number)
                yield number

        async with rpcnet.scatter(workshop(shop).double, items(), concurrency=8, ordered=ordered) as results:
            for read in range(20):
                await trio.sleep(1)
                assert len(taken) == sum(shop.diary.begun.values()) == read + 8
                await anext(results)
        assert not shop.diary.cancelled

    simulate(scenario)


@pytest.mark.slow
def test_items_may_arrive_slowly_and_are_taken_one_by_one() -> None:
    async def scenario(shop: Shop) -> None:
        begun = trio.current_time()
        async with rpcnet.scatter(workshop(shop).double, slowly(range(5), 1.0)) as results:
            assert await anext(results) == 0
            assert begun + 1 <= trio.current_time() <= begun + 1 + WIRE
            assert [result async for result in results] == [2, 4, 6, 8]
        async with rpcnet.scatter(workshop(shop).double, range(0)) as results:
            assert [result async for result in results] == []

    simulate(scenario)


@pytest.mark.slow
def test_cancelling_a_read_loses_no_result() -> None:
    async def scenario(shop: Shop) -> None:
        got: list[int] = []
        async with rpcnet.scatter(workshop(shop).double, slowly(range(30), 0.01), concurrency=3) as results:
            while len(got) < 30:
                with trio.move_on_after(0.007):
                    got.append(await anext(results))
            assert await anext(results, None) is None
        assert got == [2 * n for n in range(30)]

    simulate(scenario)


# --- errors


@pytest.mark.slow
@pytest.mark.parametrize(("ordered", "play"), [(True, simulate), (False, simulate_cold)], ids=["ordered", "cold"])
def test_the_first_error_cancels_the_other_calls_and_is_raised_by_the_reader(
    ordered: bool, play: Callable[[Scenario], None]
) -> None:
    async def scenario(shop: Shop) -> None:
        numbers = [50, 60, 70, -1, 80]
        async with rpcnet.scatter(workshop(shop).again_unless_negative, numbers, ordered=ordered) as results:
            await trio.sleep(2)  # the block itself is not cancelled
            assert shop.diary.cancelled == {"50": 1, "60": 1, "70": 1, "80": 1}
            with pytest.raises(rpcnet.OutOfRange, match="-1 is negative"):
                await anext(results)
            assert [result async for result in results] == []

    play(scenario)


def test_nothing_is_taken_or_called_after_an_item_that_cannot_be_sent() -> None:
    async def scenario(shop: Shop) -> None:
        async def one_by_one(keys: Iterator[Any]) -> AsyncIterator[Any]:
            for key in keys:
                yield key

        for items_of in (iter, one_by_one):
            keys = iter(["before", 7, "after"])
            async with rpcnet.scatter(workshop(shop).once, items_of(keys)) as results:
                with pytest.raises(rpcnet.InvalidArgument):
                    await anext(results)
            await trio.sleep(1)
            assert (shop.diary.begun["after"], list(keys)) == (0, ["after"])

    simulate(scenario)


@pytest.mark.medium
def test_errors_can_be_returned_in_place_of_results() -> None:
    async def scenario(shop: Shop) -> None:
        items: list[Any] = [1, -2, "three", 4]
        async with rpcnet.scatter(workshop(shop).double, items, return_errors=True) as results:
            got = [result async for result in results]
        assert [type(result) for result in got] == [int, rpcnet.OutOfRange, rpcnet.InvalidArgument, int]
        async with rpcnet.scatter(workshop(shop, where="role=nobody").double, [1], return_errors=True) as results:
            assert [type(result) async for result in results] == [rpcnet.NoWorkers]

    simulate(scenario)


@pytest.mark.slow
def test_an_error_of_the_item_iterator_is_raised_even_if_errors_are_returned() -> None:
    async def items() -> AsyncIterator[int]:
        yield 1
        await trio.sleep(1)
        raise KeyError("no more")

    async def scenario(shop: Shop) -> None:
        async with rpcnet.scatter(workshop(shop).double, items(), return_errors=True) as results:
            assert await anext(results) == 2
            with pytest.raises(KeyError, match="no more"):
                await anext(results)

    simulate(scenario)


@pytest.mark.medium
def test_an_error_in_the_block_is_raised_unchanged() -> None:
    async def scenario(shop: Shop) -> None:
        async def fail() -> None:
            async with rpcnet.scatter(workshop(shop).nap, [60.0] * 5):
                await trio.sleep(1)
                raise KeyError("mine")

        with pytest.raises(KeyError, match="mine"):
            await fail()
        await trio.sleep(WIRE)
        assert shop.diary.cancelled == {"nap": 5}

    simulate(scenario)


@attrs.frozen
class Weight:
    """What the scales say; a client of theirs is more particular than they are."""

    grams: int


@attrs.frozen
class LightWeight:
    """A weight, as somebody sees it who cannot carry much."""

    grams: int = attrs.field(validator=attrs.validators.le(1000))


@rpcnet.service(name="scales")
class Scales:
    """Scales."""

    @rpcnet.rpc
    async def weigh(self, grams: int) -> Weight:
        """Return a weight."""
        return Weight(grams)


@rpcnet.service(name="scales")
class LightScales(Protocol):
    """The scales, as somebody sees them who cannot carry much."""

    @rpcnet.rpc
    async def weigh(self, grams: int) -> LightWeight:
        """Return a weight."""


@pytest.mark.medium
def test_an_undecodable_result_is_treated_like_any_other_error() -> None:
    async def scenario(shop: Shop) -> None:
        async with (
            rpcnet.Server([Scales()], security=shop.cluster.security) as server,
            rpcnet.connect(server.address, security=shop.cluster.security) as connection,
        ):
            weigh = connection.stub(LightScales).weigh
            assert await weigh(7) == LightWeight(7)
            async with rpcnet.scatter(weigh, [1, 5000, 3]) as weights:
                assert await anext(weights) == LightWeight(1)
                with pytest.raises(rpcnet.Internal):
                    await anext(weights)
                assert await anext(weights, None) is None
            async with rpcnet.scatter(weigh, [1, 5000, 3], return_errors=True) as found:
                assert [type(weight) async for weight in found] == [LightWeight, rpcnet.Internal, LightWeight]
            for ordered in (True, False):
                async with rpcnet.scatter(weigh, [1, 5000, 3], ordered=ordered) as late:
                    await trio.sleep(1)  # all calls have ended
                    assert await anext(late) == LightWeight(1)
                    with pytest.raises(rpcnet.Internal):
                        await anext(late)
                    assert await anext(late, None) is None

    simulate(scenario, workers=1)


# --- cancellation and deadlines


@pytest.mark.slow
def test_leaving_the_block_early_cancels_running_calls_and_closes_the_iterator() -> None:
    async def scenario(shop: Shop) -> None:
        is_closed = False

        async def items() -> AsyncIterator[float]:
            nonlocal is_closed
            try:
                yield 0.0
                while True:
                    yield 60.0
            finally:
                is_closed = True

        async with rpcnet.scatter(workshop(shop).nap, items(), concurrency=10) as results:
            async for result in results:
                assert result == 0
                break
            await trio.sleep(1)
        assert is_closed
        await trio.sleep(WIRE)
        assert shop.diary.cancelled == {"nap": 10}

    simulate(scenario)


@pytest.mark.slow
def test_a_deadline_around_the_block_applies_to_every_call_and_one_around_a_read_does_not() -> None:
    async def scenario(shop: Shop) -> None:
        begun = trio.current_time()
        with trio.move_on_after(5) as scope:
            async with rpcnet.scatter(workshop(shop).nap, [2.0] * 10, concurrency=2) as results:
                while True:
                    with trio.move_on_after(0.3):
                        await anext(results)
        assert scope.cancelled_caught
        await trio.sleep(WIRE)
        assert shop.diary.ended == {"nap": 4}
        assert shop.diary.cancelled == {"nap": 2}
        assert shop.diary.deadlines == [pytest.approx(begun + 5, abs=WIRE)] * 6

    simulate(scenario)


@pytest.mark.medium
def test_a_deadline_that_is_moved_applies_to_the_calls_that_follow() -> None:
    @rpcnet.service
    class Clock:
        @rpcnet.rpc
        async def left(self, _: int) -> int:
            return round(rpcnet.current_call().deadline - trio.current_time())

    async def scenario(shop: Shop) -> None:
        async with (
            rpcnet.Server([Clock()], security=shop.cluster.security) as server,
            rpcnet.connect(server.address, security=shop.cluster.security) as connection,
        ):
            await connection.stub(Clock).left(0)
            with trio.fail_after(100) as scope:
                async with rpcnet.scatter(connection.stub(Clock).left, range(4), concurrency=2) as results:
                    await trio.sleep(1)
                    scope.deadline += 101
                    assert [left async for left in results] == [100, 100, 200, 200]

    simulate(scenario, workers=1)


@pytest.mark.slow
def test_cancelling_at_any_moment_leaves_nothing_behind() -> None:
    async def scenario(shop: Shop) -> None:
        shop.cluster.set_latency(None, None, 0.004, 0.006)
        got = 0
        for step in range(50):
            with trio.move_on_after(step * 0.004):
                async with rpcnet.scatter(workshop(shop).double, slowly(range(12), 0.001), concurrency=5) as results:
                    async for _ in results:
                        got += 1
            await trio.sleep(WIRE)
            assert shop.diary.running == 0
            assert all(shop.node.workers.active_calls(handle.node.id) == 0 for handle in shop.cluster.running)
        assert got > 100

    simulate(scenario)


# --- nodes that die, and networks that lose


@pytest.mark.slow
@pytest.mark.parametrize("verb", ["kill", "crash", "stop"])
def test_calls_to_a_dead_node_are_retried_elsewhere_and_no_result_is_missing(verb: str) -> None:
    async def scenario(shop: Shop) -> None:
        shop.cluster.set_loss(None, None, 0.05)
        got = []
        async with rpcnet.scatter(workshop(shop).double, range(600), concurrency=40) as results:
            async for result in results:
                got.append(result)
                if len(got) == 200:
                    await getattr(shop.cluster, verb)(shop.cluster.nodes[2])
        assert got == [2 * n for n in range(600)]

    simulate(scenario)


@pytest.mark.slow
def test_a_non_idempotent_call_fails_with_its_node() -> None:
    async def scenario(shop: Shop) -> None:
        async with rpcnet.scatter(workshop(shop).nap, [600.0] * 10) as results:
            await trio.sleep(1)
            await shop.cluster.kill(shop.cluster.nodes[2])
            with pytest.raises(rpcnet.Unavailable):
                await anext(results)
        assert sum(shop.diary.begun.values()) == 10

    simulate(scenario)


@pytest.mark.medium
def test_a_call_started_while_its_connection_closes_ends_once_and_is_retried() -> None:
    async def scenario(shop: Shop) -> None:
        client, ended = shop.node.client, list[object]()
        remote = remote_method(workshop(shop).double)
        for node in client.registry.nodes():
            session = shop.node._running.endpoint.session(node.address, node.name)
            if session is not None:
                session.close(0x100, "closed by the test")
        body = remote.target.codec.encode_arguments((3,), {})
        attempt = remote.caller.start_attempt(remote.target, body, LATER, ended.append)
        assert (attempt.is_in_flight, type(attempt.error), ended) == (False, rpcnet.Unavailable, [])
        assert sum(calls.failed for calls in client.statistics().per_node.values()) == 1
        for node in client.registry.nodes():
            shop.node._running.endpoint.cut(node.name, 1 << 63, "cut by the test")
        async with rpcnet.scatter(workshop(shop).double, range(5)) as results:
            assert [result async for result in results] == [0, 2, 4, 6, 8]

    simulate(scenario)


# --- whatever else a call may need


@pytest.mark.slow
def test_calls_larger_than_a_packet_work_too() -> None:
    async def scenario(shop: Shop) -> None:
        seen = []

        async def watch(call: rpcnet.ClientCall, proceed: rpcnet.Proceed) -> Any:
            seen.append(call.method)
            return await proceed()

        pages = [b"x" * (number * 30_000) for number in range(6)]
        watching = rpcnet.ClusterClient(shop.node, middleware=[watch]).stub(Workshop)
        for stub in (workshop(shop), watching, workshop(shop, metadata={"tenant": "a"})):
            async with rpcnet.scatter(stub.weigh, pages) as weights:
                assert [weight async for weight in weights] == [len(page) for page in pages]
        assert seen == ["Workshop.weigh"] * 6

    simulate(scenario)


@pytest.mark.slow
def test_other_arguments_can_be_fixed() -> None:
    async def scenario(shop: Shop) -> None:
        stub = workshop(shop)
        async with rpcnet.scatter(partial(stub.once, seconds=0.5), ["a", "b"]) as results:
            assert {result async for result in results} == {"n1", "n2"}
        async with rpcnet.scatter(partial(stub.once, "c"), [1.5, 1.0]) as results:
            assert {results.item async for _ in results} == {1.5, 1.0}
        assert shop.diary.begun == {"a": 1, "b": 1, "c": 2}
        async with rpcnet.scatter(partial(stub.once, minutes=1), ["a"]) as results:
            with pytest.raises(rpcnet.InvalidArgument, match=r"Workshop\.once: has no parameter 'minutes'"):
                await anext(results)

    simulate(scenario)


async def pass_on(call: rpcnet.ClientCall, proceed: Callable[[], Awaitable[object]]) -> object:
    """Watch the attempts of a call, as middleware may."""
    call.watch_attempts(lambda _: None)
    return await proceed()


@pytest.mark.slow
@pytest.mark.parametrize("is_warm", [True, False])
@pytest.mark.parametrize(
    "options",
    [{}, {"middleware": [pass_on]}, {"hedge": rpcnet.HedgePolicy(delay=0.2)}],
    ids=["plain", "middleware", "hedge"],
)
def test_the_worker_of_each_result_is_known(is_warm: bool, options: dict[str, Any]) -> None:
    async def scenario(shop: Shop) -> None:
        stub = rpcnet.ClusterClient(shop.node, **options).stub(Workshop)
        async with rpcnet.scatter(partial(stub.again, seconds=0.5), ["a"] * 6) as results:
            with pytest.raises(RuntimeError, match="no result has been read yet"):
                print(results.worker)
            found = [(results.worker, result) async for result in results]
        assert len(found) == 6
        assert {worker for worker, _ in found} == {"n1", "n2"}
        assert all(worker == result for worker, result in found)
        async with rpcnet.scatter(stub.double, [-1], return_errors=True) as errors:
            assert isinstance(await anext(errors), rpcnet.OutOfRange)
            assert errors.worker == ""

    (simulate if is_warm else simulate_cold)(scenario, workers=2)


@pytest.mark.slow
def test_scatter_works_on_a_connection_without_a_cluster() -> None:
    async def scenario(shop: Shop) -> None:
        async with (
            rpcnet.Server([Workshop("server", Diary())], security=shop.cluster.security) as server,
            rpcnet.connect(server.address, security=shop.cluster.security) as connection,
        ):
            method = connection.stub(Workshop).double
            async with rpcnet.scatter(method, range(100)) as results:
                assert [result async for result in results] == [2 * n for n in range(100)]
            with pytest.raises(rpcnet.ConfigError, match=r"where = 'gpu': Workshop\.double is called through a conn"):
                rpcnet.scatter(method, range(100), where="gpu")

    simulate(scenario, workers=1)


# --- mistakes


def test_unsupported_methods_and_arguments_are_rejected_immediately() -> None:
    async def scenario(shop: Shop) -> None:
        stub: Any = workshop(shop)
        options: dict[str, Any]
        for method, options, message in (
            (
                cast("Any", Workshop.double),
                {},
                r"Workshop\.double does not say which nodes to call: pass the method of a stub",
            ),
            (stub.open, {}, r"Workshop\.open is server streaming: this requires a method without streams"),
            (stub.add_up, {}, r"Workshop\.add_up is client streaming: this requires a method without streams"),
            (stub.double, {"concurrency": 0}, r"concurrency = 0: must be a whole number from 1"),
            (stub.double, {"where": "role="}, r"role=.*column"),
        ):
            with pytest.raises(rpcnet.ConfigError, match=message):
                rpcnet.scatter(method, [1], **options)

    simulate(scenario, workers=1)


@pytest.mark.medium
def test_results_can_be_read_by_one_task_at_a_time_and_entered_once() -> None:
    async def scenario(shop: Shop) -> None:
        block = rpcnet.scatter(workshop(shop).nap, [1.0])
        with pytest.raises(RuntimeError, match="were not entered"):
            await block.__aexit__(None, None, None)
        async with block as results, trio.open_nursery() as nursery:
            assert repr(results) == "<rpcnet results of Workshop.nap>"
            with pytest.raises(RuntimeError, match="no result has been read"):
                _ = results.item
            nursery.start_soon(anext, results)
            await trio.sleep(0.1)
            with pytest.raises(trio.BusyResourceError):
                await anext(results)
        with pytest.raises(RuntimeError, match="can be entered once"):
            await block.__aenter__()

    simulate(scenario, workers=1)
