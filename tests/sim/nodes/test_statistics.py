"""The statistics of nodes and servers."""

from __future__ import annotations

import pytest
import trio
from _printer import SHAPES, Pair, simulate

import rpcnet
from rpcnet.testing import SimulatedCluster, run

pytestmark = [pytest.mark.traced, pytest.mark.quick]


def test_calls_are_counted_by_method_and_status_once_enabled() -> None:
    async def scenario(pair: Pair) -> None:
        stub = pair.stub()
        await stub.one("early")
        assert pair.called.statistics().served == {}
        pair.called.measure_calls()
        for print_words in SHAPES.values():
            await print_words(stub, ["a"], [])
        with pytest.raises(rpcnet.NotFound):
            await stub.one("missing")
        with trio.move_on_after(2):
            await stub.one("wait")
        await trio.sleep(1)
        pair.called.measure_calls()  # changes nothing
        served = pair.called.statistics().served
        assert served["Printer.one"].statuses.keys() == {rpcnet.Status.OK, rpcnet.Status.NOT_FOUND, LATE}
        assert sum(served["Printer.one"].durations) == 3
        assert 2 <= served["Printer.one"].seconds < 2.1
        for shape in set(SHAPES) - {"one"}:
            assert served[f"Printer.{shape}"].statuses == {rpcnet.Status.OK: 1}

    simulate(scenario)


LATE = rpcnet.Status.DEADLINE_EXCEEDED


@pytest.mark.slow
def test_detector_statistics_show_a_failure_and_a_pause() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        watcher, paused, killed = await cluster.start(3)
        await cluster.converged()
        await trio.sleep(30)
        calm = watcher.node.statistics()
        assert calm.detector.probes >= 20
        assert (calm.detector.suspicions, calm.detector.failed_probes, calm.detector.highest_phi) == (0, 0, 0.0)
        assert {"ping", "ack"} <= set(calm.membership.sent_kinds) & set(calm.membership.received_kinds)
        assert sum(kind.datagrams for kind in calm.membership.sent_kinds.values()) == calm.membership.sent
        assert set(calm.dropped_events.values()) == {0}

        async with watcher.node.events(rpcnet.NodeSuspected) as suspicions:
            cluster.pause(paused)
            await anext(suspicions)
        assert watcher.node.statistics().gossip_queue
        await trio.sleep(0.5)
        assert watcher.node.statistics().detector.highest_phi > 1
        cluster.resume(paused)
        await cluster.converged()
        assert watcher.node.statistics().detector.false_suspicions == 1
        assert paused.node.statistics().detector.loop_lag > 1

        await cluster.crash(killed)
        async with watcher.node.events(rpcnet.NodeFailed) as failures:
            await anext(failures)
        after = watcher.node.statistics().detector
        assert (after.suspicions, after.false_suspicions) == (2, 1)
        assert after.failed_probes >= 1

    run(scenario, seed=3)


def test_dropped_events_stay_counted_after_the_subscriber_has_gone() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        config = rpcnet.NodeConfig(supervision=rpcnet.SupervisionConfig(subscription_size=1))
        node = rpcnet.Node("busy", security=cluster.security, config=config)
        async with node:
            async with node.events(rpcnet.UserEvent):
                for number in range(5):
                    await node.publish(f"event {number}")
                await trio.sleep(1)
                dropped = node.statistics().dropped_events["subscriptions"]
                assert dropped >= 3
            assert node.statistics().dropped_events["subscriptions"] == dropped

    run(scenario)
