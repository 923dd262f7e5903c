"""The rules of the cluster nursery: the guarantees of Trio for tasks apply to handlers on other nodes."""

from __future__ import annotations

import math

import pytest
import trio
from _workshop import WIRE, Shop, Workshop, simulate

import rpcnet
from rpcnet._net.rpc.client_session import ClientSession

pytestmark = pytest.mark.traced

LONG = 3000.0
"""Virtual seconds that no deadline of a test is away; the run as a whole has one that is further."""


@pytest.mark.slow
def test_the_block_ends_when_all_children_have() -> None:
    async def scenario(shop: Shop) -> None:
        begun = trio.current_time()
        async with shop.node.open_nursery() as nursery:
            tasks = [nursery.start_soon(Workshop.once, f"key {n}", float(n)) for n in range(6)]
            assert not any(task.is_done for task in tasks)
        assert begun + 5 <= trio.current_time() <= begun + 5 + WIRE
        assert shop.diary.ended == {f"key {n}": 1 for n in range(6)}
        assert {task.result() for task in tasks} == {"n1", "n2"}

    simulate(scenario)


def test_an_empty_block_ends_immediately() -> None:
    async def scenario(shop: Shop) -> None:
        begun = trio.current_time()
        async with shop.node.open_nursery(where="role=nobody"):
            pass
        assert trio.current_time() == begun

    simulate(scenario, workers=1)


@pytest.mark.slow
def test_children_may_start_children_until_the_block_has_ended() -> None:
    async def scenario(shop: Shop) -> None:
        async with trio.open_nursery() as outer, shop.node.open_nursery() as nursery:

            async def more() -> None:
                await trio.sleep(1)
                nursery.start_soon(Workshop.once, "second", 2.0)

            outer.start_soon(more)
            nursery.start_soon(Workshop.once, "first", 2.0)
        assert shop.diary.ended == {"first": 1, "second": 1}
        with pytest.raises(RuntimeError, match="closed"):
            nursery.start_soon(Workshop.once, "late")

    simulate(scenario)


# --- failure


@pytest.mark.medium
def test_a_failing_child_cancels_the_others_and_raises_an_exception_group() -> None:
    async def scenario(shop: Shop) -> None:
        begun = trio.current_time()
        with pytest.RaisesGroup(pytest.RaisesExc(rpcnet.NotFound, match="no such tool")):
            async with shop.node.open_nursery() as nursery:
                others = [nursery.start_soon(Workshop.once, "other", 60.0) for _ in range(8)]
                failing = nursery.start_soon(Workshop.fail, 2.0)
                await trio.sleep(60)
        assert begun + 2 <= trio.current_time() <= begun + 2 + WIRE
        assert shop.diary.cancelled == {"other": 8}
        with pytest.raises(RuntimeError, match=r"Workshop\.fail has no result: it failed with NotFound") as raised:
            failing.result()
        assert isinstance(raised.value.__cause__, rpcnet.NotFound)
        with pytest.raises(RuntimeError, match="it was cancelled"):
            others[0].result()

    simulate(scenario)


@pytest.mark.medium
def test_an_error_in_the_block_cancels_the_children_and_raises_an_exception_group() -> None:
    async def scenario(shop: Shop) -> None:
        with pytest.RaisesGroup(KeyError):
            async with shop.node.open_nursery() as nursery:
                nursery.start_soon(Workshop.once, "child", 60.0)
                await trio.sleep(1)
                raise KeyError("mine")
        assert shop.diary.cancelled == {"child": 1}

    simulate(scenario)


@pytest.mark.medium
def test_concurrent_failures_are_raised_in_one_group() -> None:
    async def scenario(shop: Shop) -> None:
        with pytest.RaisesGroup(rpcnet.NotFound, rpcnet.NotFound):
            async with shop.node.open_nursery() as nursery:
                for _ in range(2):  # both answers arrive in one packet
                    nursery.start_soon(shop.node.stub(Workshop, node="n1").fail, 1.0)

    simulate(scenario)


# --- cancellation and deadlines


@pytest.mark.slow
def test_cancelling_the_nursery_cancels_the_handlers_without_an_error() -> None:
    async def scenario(shop: Shop) -> None:
        async with shop.node.open_nursery() as nursery:
            for _ in range(6):
                nursery.start_soon(Workshop.once, "child", 60.0)
            await trio.sleep(1)
            nursery.cancel_scope.cancel()
        assert shop.diary.cancelled == {"child": 6}

    simulate(scenario)


@pytest.mark.slow
def test_a_cancelled_block_waits_until_handlers_have_cleaned_up() -> None:
    async def scenario(shop: Shop) -> None:
        shop.diary.cleanup = 2.0
        begun = trio.current_time()
        async with shop.node.open_nursery() as nursery:
            for _ in range(4):
                nursery.start_soon(Workshop.once, "child", 60.0)
            await nursery.start(Workshop.open, 0.0, 60.0)
            await trio.sleep(1)
            nursery.cancel_scope.cancel()
        assert begun + 3 <= trio.current_time() <= begun + 3 + WIRE
        assert (shop.diary.cancelled, shop.diary.running) == ({"child": 4, "open": 1}, 0)
        for session in shop.node._running.endpoint.sessions():
            assert not isinstance(session, ClientSession) or not session._cancelled._ends
            assert not isinstance(session, ClientSession) or not session._cancelled_streams._ends

    simulate(scenario)


@pytest.mark.slow
def test_the_wait_for_unresponsive_handlers_and_nodes_is_limited() -> None:
    async def scenario(shop: Shop) -> None:
        shop.diary.cleanup = 30.0
        for timeout, is_cut_off in ((0.0, False), (3.0, False), (1.0, True)):
            begun = trio.current_time()
            async with shop.node.open_nursery(cleanup_timeout=timeout) as nursery:
                nursery.start_soon(Workshop.once, "child", 60.0)
                await trio.sleep(1)
                if is_cut_off:
                    shop.cluster.partition(shop.cluster.nodes[0], None)
                nursery.cancel_scope.cancel()
            assert trio.current_time() == pytest.approx(begun + 1 + timeout)
        shop.cluster.repair()
        await trio.sleep(60)

    simulate(scenario)


@pytest.mark.slow
def test_a_deadline_around_the_block_applies_to_the_children() -> None:
    async def scenario(shop: Shop) -> None:
        begun = trio.current_time()
        with pytest.raises(trio.TooSlowError), trio.fail_after(3):
            async with shop.node.open_nursery() as nursery:
                nursery.start_soon(Workshop.once, "child", 60.0)
        assert begun + 3 <= trio.current_time() <= begun + 3 + WIRE
        assert shop.diary.cancelled == {"child": 1}
        assert shop.diary.deadlines == [pytest.approx(begun + 3, abs=WIRE)]

    simulate(scenario)


@pytest.mark.medium
def test_a_deadline_around_start_soon_does_not_apply_to_the_child() -> None:
    async def scenario(shop: Shop) -> None:
        async with shop.node.open_nursery() as nursery:
            with trio.move_on_after(1):
                nursery.start_soon(Workshop.once, "child", 3.0)
                await trio.sleep_forever()
        assert shop.diary.ended == {"child": 1}
        assert shop.diary.deadlines[0] > LONG

    simulate(scenario)


@pytest.mark.slow
def test_a_child_can_be_cancelled_and_have_a_deadline_of_its_own() -> None:
    async def scenario(shop: Shop) -> None:
        begun = trio.current_time()
        async with shop.node.open_nursery() as nursery:
            nursery.start_soon(Workshop.once, "kept", 5.0)
            cancelled = nursery.start_soon(Workshop.once, "cancelled", 60.0)
            late = nursery.start_soon(Workshop.once, "late", 60.0)
            late.cancel_scope.deadline = begun + 2
            await trio.sleep(1)
            assert sorted(deadline > LONG for deadline in shop.diary.deadlines) == [False, True, True]
            cancelled.cancel_scope.cancel()
            with pytest.raises(RuntimeError, match="was cancelled"):
                await cancelled.wait()
        assert shop.diary.ended == {"kept": 1}
        assert shop.diary.cancelled == {"cancelled": 1, "late": 1}
        assert repr(late) == "<rpcnet.RemoteTask Workshop.once, which was cancelled>"

    simulate(scenario)


@pytest.mark.slow
def test_cancelling_at_any_moment_leaves_nothing_behind() -> None:
    """From before the first packet to after the last answer; the children connect, wait for a place, run and end."""

    async def scenario(shop: Shop) -> None:
        shop.cluster.set_latency(None, None, 0.004, 0.006)
        for step in range(40):
            with trio.move_on_after(step * 0.003):
                async with shop.node.open_nursery(concurrency=3) as nursery:
                    for number in range(4):
                        nursery.start_soon(Workshop.once, f"{step}", number * 0.01)
                    await nursery.start(Workshop.open, 0.01, 0.01)
            assert shop.diary.running == 0
        assert shop.diary.begun["39"] == shop.diary.ended["39"] == 4

    simulate(scenario)


# --- nodes that die


@pytest.mark.slow
def test_the_children_of_a_dead_node_fail() -> None:
    async def scenario(shop: Shop) -> None:
        with pytest.RaisesGroup(rpcnet.Unavailable):
            async with shop.node.open_nursery() as nursery:
                for worker in ("n1", "n2"):
                    nursery.start_soon(shop.node.stub(Workshop, node=worker).once, worker, 600.0)
                await trio.sleep(1)
                await shop.cluster.kill(shop.cluster.nodes[2])
        await trio.sleep(WIRE)
        assert shop.diary.begun == {"n1": 1, "n2": 1}
        assert shop.diary.cancelled.keys() == {"n1"}

    simulate(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("verb", ["kill", "crash", "stop"])
def test_idempotent_children_of_a_dead_node_are_restarted_elsewhere(verb: str) -> None:
    async def scenario(shop: Shop) -> None:
        async with shop.node.open_nursery() as nursery:
            tasks = [nursery.start_soon(Workshop.again, f"key {n}", 12.0) for n in range(4)]
            await trio.sleep(1)
            await getattr(shop.cluster, verb)(shop.cluster.nodes[2])
        assert [task.result() for task in tasks] == ["n1"] * 4
        assert shop.diary.ended == {f"key {n}": 1 for n in range(4)}
        assert sum(shop.diary.begun.values()) == 6

    simulate(scenario)


@pytest.mark.slow
def test_children_of_an_isolated_node_are_restarted_while_the_old_ones_run_until_it_notices() -> None:
    async def scenario(shop: Shop) -> None:
        async with shop.node.open_nursery() as nursery:
            tasks = [nursery.start_soon(Workshop.again, f"key {n}", 30.0) for n in range(4)]
            await trio.sleep(1)
            shop.cluster.partition(shop.cluster.nodes[2], None)
        assert [task.result() for task in tasks] == ["n1"] * 4
        assert sum(shop.diary.cancelled.values()) == 2

    simulate(scenario)


# --- start


@pytest.mark.slow
def test_start_returns_when_the_child_reports_that_it_has_started() -> None:
    async def scenario(shop: Shop) -> None:
        begun = trio.current_time()
        async with shop.node.open_nursery() as nursery:
            assert await nursery.start(Workshop.open, 2.0, 3.0) in ("n1", "n2")
            assert begun + 2 <= trio.current_time() <= begun + 2 + WIRE
            assert shop.diary.ended == {"opening": 1}
        assert begun + 5 <= trio.current_time() <= begun + 5 + WIRE
        assert shop.diary.ended == {"opening": 1, "open": 1}

    simulate(scenario)


@pytest.mark.slow
def test_a_deadline_around_start_applies_only_until_the_child_has_started() -> None:
    async def scenario(shop: Shop) -> None:
        async with shop.node.open_nursery() as nursery:
            with trio.fail_after(3):
                await nursery.start(Workshop.open, 1.0, 10.0)
            with trio.move_on_after(3) as scope:
                await nursery.start(Workshop.open, 10.0, 10.0)
            assert scope.cancelled_caught
            await trio.sleep(WIRE)
            assert shop.diary.cancelled == {"opening": 1}
        assert shop.diary.ended == {"opening": 1, "open": 1}

    simulate(scenario)


@pytest.mark.slow
def test_an_error_before_a_child_has_started_is_raised_by_start() -> None:
    async def scenario(shop: Shop) -> None:
        async with shop.node.open_nursery() as nursery:
            nursery.start_soon(Workshop.once, "other", 5.0)
            with pytest.raises(RuntimeError, match="ended without reporting that it had started"):
                await nursery.start(Workshop.open, 0.0, 0.0, values=0)
            with pytest.raises(rpcnet.NoWorkers):
                await nursery.start(shop.node.stub(Workshop, where="role=nobody").open, 0.0, 0.0)
        assert shop.diary.ended["other"] == 1

    simulate(scenario)


@pytest.mark.slow
def test_an_error_after_a_child_has_started_is_raised_by_the_nursery() -> None:
    async def scenario(shop: Shop) -> None:
        with pytest.RaisesGroup(pytest.RaisesExc(RuntimeError, match="yielded a second value")):
            async with shop.node.open_nursery() as nursery:
                await nursery.start(Workshop.open, 0.0, 60.0, values=2)
                await trio.sleep(10)
        with pytest.RaisesGroup(rpcnet.Unavailable):
            async with shop.node.open_nursery() as nursery:
                await nursery.start(shop.node.stub(Workshop, node="n1").open, 0.0, 600.0)
                await shop.cluster.kill(shop.cluster.nodes[1])

    simulate(scenario)


@pytest.mark.slow
def test_a_start_awaited_outside_the_block_raises_when_the_nursery_is_cancelled() -> None:
    async def scenario(shop: Shop) -> None:
        async with trio.open_nursery() as outer, shop.node.open_nursery() as nursery:

            async def start() -> None:
                with pytest.raises(RuntimeError, match="cancelled before it had started"):
                    await nursery.start(Workshop.open, 60.0, 60.0)

            outer.start_soon(start)
            await trio.sleep(1)
            nursery.cancel_scope.cancel()

    simulate(scenario)


# --- results


@pytest.mark.medium
def test_a_result_can_be_awaited_within_the_block() -> None:
    async def scenario(shop: Shop) -> None:
        async with shop.node.open_nursery() as nursery:
            first = nursery.start_soon(Workshop.double, 4)
            with pytest.raises(RuntimeError, match="it runs"):
                first.result()
            second = nursery.start_soon(Workshop.double, await first.wait())
            assert first.is_done
        assert second.result() == 16

    simulate(scenario)


@pytest.mark.slow
def test_a_task_in_the_block_that_waits_for_a_failing_child_is_cancelled() -> None:
    async def scenario(shop: Shop) -> None:
        with pytest.RaisesGroup(rpcnet.NotFound):
            async with shop.node.open_nursery() as nursery:
                await nursery.start_soon(Workshop.fail, 1.0).wait()

    simulate(scenario)


# --- what is called, and where


@pytest.mark.slow
def test_children_run_on_the_nodes_selected_by_the_nursery_and_the_stub() -> None:
    async def scenario(shop: Shop) -> None:
        await shop.cluster.nodes[1].node.update_tags({"role": "worker", "zone": "eu"})
        await shop.cluster.nodes[2].node.update_tags({"role": "worker", "zone": "us"})
        await shop.node.registry.wait_for(2, where="role=worker")
        async with shop.node.open_nursery(where="role=worker") as nursery:
            by_class = [nursery.start_soon(Workshop.once, "key") for _ in range(30)]
            by_stub = [nursery.start_soon(shop.node.stub(Workshop, where="zone").once, "key") for _ in range(300)]
            narrower = nursery.start_soon(shop.node.stub(Workshop, where="zone=us").once, "key")
        assert {task.result() for task in by_class} == {task.result() for task in by_stub} == {"n1", "n2"}
        assert narrower.result() == "n2"

    simulate(scenario, workers=3)


@pytest.mark.medium
def test_children_can_wait_for_a_worker() -> None:
    async def scenario(shop: Shop) -> None:
        async with shop.node.open_nursery(where="role=worker", wait_for_worker=30) as nursery:
            task = nursery.start_soon(Workshop.once, "key")
            await trio.sleep(5)
            await shop.cluster.nodes[2].node.update_tags({"role": "worker"})
        assert task.result() == "n2"

    simulate(scenario)


@pytest.mark.slow
def test_the_nursery_limits_the_number_of_concurrent_children() -> None:
    async def scenario(shop: Shop) -> None:
        begun = trio.current_time()
        async with shop.node.open_nursery(concurrency=5) as nursery:
            for number in range(20):
                nursery.start_soon(Workshop.once, f"key {number}", 1.0)
        assert shop.diary.most_running == 5
        assert begun + 4 <= trio.current_time() <= begun + 4 + 4 * WIRE

    simulate(scenario)


@pytest.mark.medium
def test_a_child_may_receive_a_stream() -> None:
    async def scenario(shop: Shop) -> None:
        send, receive = trio.open_memory_channel[int](0)
        async with shop.node.open_nursery() as nursery:
            task = nursery.start_soon(Workshop.add_up, receive)
            async with send:
                for number in range(10):
                    await send.send(number)
        assert task.result() == 45

    simulate(scenario)


@pytest.mark.slow
def test_a_child_started_in_a_handler_inherits_the_deadline_of_its_call() -> None:
    @rpcnet.service
    class Foreman:
        @rpcnet.rpc
        async def delegate(self) -> None:
            async with rpcnet.current_call().node.open_nursery() as nursery:
                nursery.start_soon(Workshop.once, "delegated", 60.0)

    async def scenario(shop: Shop) -> None:
        begun = trio.current_time()
        seeds = [shop.node.address]
        async with rpcnet.Node("foreman", seeds=seeds, services=[Foreman()], security=shop.cluster.security):
            await shop.node.registry.wait_for(4)
            with trio.move_on_at(begun + 10):
                await shop.node.stub(Foreman).delegate()
            await trio.sleep(WIRE)
        assert shop.diary.cancelled == {"delegated": 1}
        assert shop.diary.deadlines == [pytest.approx(begun + 10, abs=WIRE)]

    simulate(scenario)


# --- mistakes


async def nobody() -> None:
    """Do nothing: a function that is not a method of a service."""


@pytest.mark.medium
def test_invalid_calls_are_rejected_by_start_soon() -> None:
    @rpcnet.service
    class Store:
        @rpcnet.rpc
        async def take(self) -> None: ...

    @rpcnet.service
    class Annex(Store):
        pass

    async def scenario(shop: Shop) -> None:
        async with shop.node.open_nursery() as nursery:
            for method, message in (
                (nobody, "nobody is not a method of a class decorated"),
                (Workshop("here", shop.diary).once, "Workshop.once is a method of a local object"),
                (Workshop.do, "Workshop.do is not a method of a class decorated"),
                (Store.take, "Store.take belongs to the services .*Store and .*Annex"),
                ("Workshop.once", "method = 'Workshop.once': must be a method of a service"),
                (shop.node.stub(Workshop).open, "Workshop.open returns a stream"),
            ):
                with pytest.raises(rpcnet.ConfigError, match=message):
                    nursery.start_soon(method)  # type: ignore[call-overload]
            with pytest.raises(rpcnet.ConfigError, match=r"Workshop\.again cannot report that it has started"):
                await nursery.start(shop.node.stub(Workshop).again, "key")  # type: ignore[call-overload]
            with pytest.raises(rpcnet.InvalidArgument, match=r"Workshop\.again: key: expected str, got int"):
                nursery.start_soon(shop.node.stub(Workshop).again, 7)  # type: ignore[call-overload]
        assert not shop.diary.begun

    simulate(scenario)


def test_an_invalid_limit_is_rejected() -> None:
    async def scenario(shop: Shop) -> None:
        for concurrency in (0, -1, 2.5, True, "many"):
            with pytest.raises(rpcnet.ConfigError, match=r"concurrency = .*: must be a whole number from 1"):
                shop.node.open_nursery(concurrency=concurrency)  # type: ignore[arg-type]
        for timeout in (-1, math.inf, True, "long"):
            with pytest.raises(rpcnet.ConfigError, match=r"cleanup_timeout = .*: must be a number of seconds from 0"):
                shop.node.open_nursery(cleanup_timeout=timeout)  # type: ignore[arg-type]

    simulate(scenario, workers=1)
