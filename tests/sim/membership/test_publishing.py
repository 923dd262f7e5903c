"""User events through the whole stack: published on one node, received by all."""

from __future__ import annotations

import pytest
import trio
from _user_messages import fails_first, listeners, set_loss

import rpcnet
from rpcnet.testing import SimulatedCluster, run

pytestmark = pytest.mark.traced


@pytest.mark.slow
@pytest.mark.parametrize("loss", [0.0, 0.15])
def test_every_node_gets_the_events_of_each_publisher_once_and_in_order(loss: float) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        async with trio.open_nursery() as nursery:
            nodes, found = await listeners(cluster, nursery, 5)
            set_loss(cluster, nodes, loss)

            async def publish(node: rpcnet.Node) -> None:
                for number in range(20):
                    await node.publish("count", b"%d" % number)
                    await trio.sleep(0.05)

            async with trio.open_nursery() as publishers:
                for handle in nodes[:3]:
                    publishers.start_soon(publish, handle.node)
            await trio.sleep(8)
            for listener in found:
                for handle in nodes[:3]:
                    mine = [event for event in listener.events if event.sender == handle.node.id]
                    numbers = [event.number for event in mine]
                    assert numbers == sorted(set(numbers))
                    assert [event.payload for event in mine] == [b"%d" % (number - 1) for number in numbers]
                    assert len(numbers) == 20 if loss == 0.0 else len(numbers) >= 18
            nursery.cancel_scope.cancel()

    run(scenario, seed=3)


def test_the_publisher_gets_its_own_event_before_publish_returns() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        (handle,) = await cluster.start(1)
        async with handle.node.events(rpcnet.UserEvent) as events:
            await handle.node.publish("hello", b"world")
            with trio.fail_after(0.1):
                event = await anext(events)
        assert isinstance(event, rpcnet.UserEvent)
        assert (event.sender, event.name, event.payload, event.number) == (handle.node.id, "hello", b"world", 1)

    run(scenario)


@pytest.mark.slow
def test_a_new_node_gets_only_later_events() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        async with trio.open_nursery() as nursery:
            nodes, _ = await listeners(cluster, nursery, 3)
            await nodes[0].node.publish("before")
            await trio.sleep(5)
            _, (late,) = await listeners(cluster, nursery, 1)
            await nodes[0].node.publish("after")
            await trio.sleep(5)
            assert late.heard == [("after", b"")]
            nursery.cancel_scope.cancel()

    run(scenario)


@pytest.mark.slow
def test_a_restarted_node_can_publish_and_gets_events() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        async with trio.open_nursery() as nursery:
            nodes, found = await listeners(cluster, nursery, 3)
            for _ in range(3):
                await nodes[1].node.publish("old")
            await trio.sleep(3)
            await cluster.bounce(nodes[1])
            await cluster.converged()
            await nodes[1].node.publish("new")
            await trio.sleep(4)
            heard = [(event.name, event.number) for event in found[0].events]
            assert heard == [("old", 1), ("old", 2), ("old", 3), ("new", 1)]
            nursery.cancel_scope.cancel()

    run(scenario)


@pytest.mark.slow
def test_publish_waits_if_the_cluster_cannot_keep_up() -> None:
    config = rpcnet.NodeConfig(gossip=rpcnet.GossipConfig(max_waiting_events=4))

    async def scenario(cluster: SimulatedCluster) -> None:
        async with trio.open_nursery() as nursery:
            nodes, found = await listeners(cluster, nursery, 3, config)
            began = trio.current_time()
            for number in range(30):
                await nodes[0].node.publish("large", bytes([number]) * 400)
            assert trio.current_time() - began > 1.0
            await trio.sleep(8)
            for listener in found:
                assert [event.payload[0] for event in listener.events] == list(range(30))
            nursery.cancel_scope.cancel()

    run(scenario)


@pytest.mark.slow
def test_no_event_is_lost_or_delayed_while_another_node_restarts() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        async with trio.open_nursery() as nursery:
            nodes, found = await listeners(cluster, nursery, 4)

            nursery.start_soon(cluster.bounce, nodes[3])
            began = trio.current_time()
            for number in range(120):
                await nodes[0].node.publish("large", b"%03d" % number * 90)
            assert trio.current_time() - began < 1.0
            await trio.sleep(2)
            for listener in found[:3]:
                assert [event.number for event in listener.events] == list(range(1, 121))
            nursery.cancel_scope.cancel()

    run(scenario, seed=1)


def test_an_oversized_event_is_rejected_with_both_sizes_and_not_sent() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        async with trio.open_nursery() as nursery:
            nodes, found = await listeners(cluster, nursery, 2)
            with pytest.raises(rpcnet.ConfigError, match="take 513 bytes, at most 512 are allowed"):
                await nodes[0].node.publish("large", b"x" * 508)
            await nodes[0].node.publish("large", b"x" * 507)
            await trio.sleep(3)
            assert [len(listener.events) for listener in found] == [1, 1]
            nursery.cancel_scope.cancel()

    run(scenario)


@pytest.mark.medium
def test_events_are_neither_lost_nor_duplicated_when_the_delivering_task_fails(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        async with trio.open_nursery() as nursery:
            nodes, found = await listeners(cluster, nursery, 3)
            await nodes[0].node.publish("a")
            fails_first(monkeypatch, "publish", times=2)
            await nodes[0].node.publish("b")
            await nodes[0].node.publish("c")
            await trio.sleep(5)
            assert nodes[0].node.statistics().restarts["membership"] == 2
            for listener in found:
                assert [(event.name, event.number) for event in listener.events] == [("a", 1), ("b", 2), ("c", 3)]
            nursery.cancel_scope.cancel()

    run(scenario)


@pytest.mark.slow
def test_a_cancelled_publish_does_not_delay_others() -> None:
    config = rpcnet.NodeConfig(gossip=rpcnet.GossipConfig(max_waiting_events=1))

    async def scenario(cluster: SimulatedCluster) -> None:
        async with trio.open_nursery() as nursery:
            nodes, found = await listeners(cluster, nursery, 3, config)
            await nodes[0].node.publish("first")
            with trio.move_on_after(0.01) as scope:
                await nodes[0].node.publish("given up")
            assert scope.cancelled_caught
            await nodes[0].node.publish("second")
            await trio.sleep(5)
            for listener in found:
                assert [name for name, _ in listener.heard if name != "given up"] == ["first", "second"]
            nursery.cancel_scope.cancel()

    run(scenario)


@pytest.mark.medium
def test_a_node_that_has_left_cannot_publish() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        nodes = await cluster.start(2)
        await cluster.converged()
        await nodes[1].node.leave()
        with pytest.raises(RuntimeError, match="has left"):
            await nodes[1].node.publish("bye")

    run(scenario)


@pytest.mark.slow
def test_the_same_seed_gives_the_same_run() -> None:
    def heard(seed: int) -> list[tuple[float, str, int]]:
        seen: list[tuple[float, str, int]] = []

        async def scenario(cluster: SimulatedCluster) -> None:
            async with trio.open_nursery() as nursery:
                nodes, found = await listeners(cluster, nursery, 4)
                set_loss(cluster, nodes, 0.2)
                for number in range(10):
                    await nodes[number % 3].node.publish("e", b"%d" % number)
                await nodes[0].node.query("q")
                for listener in found:
                    seen.extend((event.at, event.sender, event.number) for event in listener.events)
                nursery.cancel_scope.cancel()

        run(scenario, seed=seed)
        return seen

    assert heard(1) == heard(1) != heard(2)


@pytest.mark.slow
def test_events_and_queries_arrive_after_a_restart_with_an_earlier_clock() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        sender, receiver = await cluster.start(2)
        await cluster.converged()
        async with receiver.node.events(rpcnet.UserEvent, rpcnet.QueryReceived) as events:
            for restarts in range(3):
                with trio.fail_after(10):
                    await sender.node.publish(f"event {restarts}")
                    assert (await anext(events)).name == f"event {restarts}"
                    await sender.node.query(f"query {restarts}", timeout=1)
                    assert (await anext(events)).name == f"query {restarts}"
                cluster.set_clock_skew(sender, offset=-60 * (restarts + 1))
                await cluster.bounce(sender, wipe=True)

    run(scenario, seed=3)
