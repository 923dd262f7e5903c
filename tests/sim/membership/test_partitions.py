"""Partitions of a whole cluster: the state and permissions of each side, and the recovery."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from itertools import pairwise

import attrs
import pytest
import trio

import rpcnet
from rpcnet._tasks.membership import PartitionWatch
from rpcnet.testing import SimulatedCluster, SimulatedNode, run

pytestmark = pytest.mark.traced

WHOLE, MAJORITY = rpcnet.PartitionStatus.WHOLE, rpcnet.PartitionStatus.MAJORITY
MINORITY, ISOLATED = rpcnet.PartitionStatus.MINORITY, rpcnet.PartitionStatus.ISOLATED
STABLE = 10.0
"""Seconds after which a cluster of a few nodes has come to a stable point."""
PARTED = 30.0
"""Seconds after which all nodes of a few know that the cluster has been cut."""


def config(strategy: rpcnet.QuorumStrategy | None) -> rpcnet.NodeConfig:
    return attrs.evolve(rpcnet.NodeConfig.lan(), partition=rpcnet.PartitionConfig(strategy=strategy))


async def started(
    cluster: SimulatedCluster, count: int, settings: rpcnet.NodeConfig | None = None
) -> list[SimulatedNode]:
    """Start nodes in zones of two, and wait for a stable point."""
    nodes = await cluster.start(count, config=settings, tags=lambda name: {"zone": str(int(name[1:]) // 2)})
    await cluster.converged()
    await trio.sleep(STABLE)
    return nodes


def statuses(nodes: list[SimulatedNode]) -> set[rpcnet.PartitionStatus]:
    return {node.node.membership.partition.status for node in nodes}


def writable(nodes: list[SimulatedNode]) -> list[bool]:
    return [node.node.membership.writable for node in nodes]


@pytest.mark.slow
def test_a_partition_has_a_majority_and_a_minority_and_heals_everywhere() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        nodes = await started(cluster, 5)
        many, few = nodes[:3], nodes[3:]
        cluster.partition(many, few)
        await trio.sleep(PARTED)
        assert (statuses(many), statuses(few)) == ({MAJORITY}, {MINORITY})
        assert (writable(many), writable(few)) == ([True] * 3, [False] * 2)
        view = few[0].node.membership.partition
        assert {node.name for node in view.reachable} == {"n3", "n4"}
        assert {node.name for node in view.unreachable} == {"n0", "n1", "n2"}
        assert few[0].node.membership.health.failed == 3
        cluster.repair()
        await cluster.converged()
        await trio.sleep(1)
        assert statuses(nodes) == {WHOLE}
        assert all(writable(nodes))
        assert not many[0].node.membership.partition.unreachable

    run(scenario, seed=1)


@pytest.mark.slow
def test_events_report_the_course_of_a_partition() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        nodes = await started(cluster, 5)
        kinds = (rpcnet.PartitionSuspected, rpcnet.PartitionDetected, rpcnet.PartitionHealed)
        heard = nodes[0].node.membership._bus.mailbox("the test", *kinds)
        cluster.partition(nodes[:2], nodes[2:])
        with trio.fail_after(PARTED):
            suspected = await heard.get()
            assert nodes[0].node.membership.partition.is_suspected
            detected = await heard.get()
            assert writable(nodes[:1]) + writable(nodes[2:]) == [False, True, True, True]
        cluster.repair()
        with trio.fail_after(PARTED):
            healed = await heard.get()
        assert isinstance(suspected, rpcnet.PartitionSuspected)
        assert isinstance(detected, rpcnet.PartitionDetected)
        assert isinstance(healed, rpcnet.PartitionHealed)
        assert (detected.zones, detected.status) == (("1", "2"), MINORITY)
        assert {node.name for node in detected.unreachable} == {node.name for node in healed.merged}

    run(scenario, seed=3)


@pytest.mark.slow
def test_an_application_is_told_when_its_node_stops_and_resumes_being_writable() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        nodes = await started(cluster, 5)
        many, few = nodes[:3], nodes[3:]
        async with many[0].node.events() as one, few[0].node.events(rpcnet.WritableChanged) as other:
            cluster.partition(many, few)
            with trio.fail_after(PARTED):
                lost = await anext(other)
            assert isinstance(lost, rpcnet.WritableChanged)
            assert (lost.writable, few[0].node.membership.writable) == (False, False)
            assert statuses(few) == {WHOLE}  # it is told before anybody knows that it is a partition
            await trio.sleep(PARTED)
            cluster.repair()
            with trio.fail_after(PARTED):
                back = await anext(other)
            assert isinstance(back, rpcnet.WritableChanged)
            assert (back.writable, few[0].node.membership.writable) == (True, True)
            assert all(writable(many))
            with trio.fail_after(PARTED):
                while not isinstance(event := await anext(one), rpcnet.PartitionHealed):
                    assert not isinstance(event, rpcnet.WritableChanged)

    run(scenario, seed=3)


@pytest.mark.slow
def test_an_isolated_node_stops_being_writable_before_the_others_declare_it_failed() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        nodes = await started(cluster, 5)
        cluster.partition(nodes[:1], nodes[1:])
        async with nodes[1].node.events(rpcnet.NodeFailed) as events:
            with trio.fail_after(PARTED):
                await anext(events)
        assert writable(nodes) == [False, True, True, True, True]
        await trio.sleep(2 * PARTED)
        assert (statuses(nodes[:1]), statuses(nodes[1:])) == ({ISOLATED}, {WHOLE})
        assert writable(nodes) == [False, True, True, True, True]

    run(scenario, seed=2)


@pytest.mark.slow
def test_individual_crashes_restarts_and_leaves_are_not_a_partition() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        nodes = await started(cluster, 5)
        await cluster.crash(nodes[4])
        await trio.sleep(PARTED)
        await cluster.stop(nodes[3])
        await cluster.bounce(nodes[2])
        await cluster.converged()
        await trio.sleep(STABLE)
        assert statuses(nodes[:3]) == {WHOLE}
        assert all(writable(nodes[:3]))
        assert not nodes[3].node.membership.writable

    run(scenario, seed=4)


@pytest.mark.slow
def test_if_two_nodes_are_separated_one_is_isolated_and_the_other_continues() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        low, high = sorted(await started(cluster, 2), key=lambda handle: handle.node.id)
        cluster.partition([low], [high])
        await trio.sleep(PARTED)
        assert [statuses([low]), statuses([high])] == [{WHOLE}, {ISOLATED}]
        assert writable([low, high]) == [True, False]
        cluster.repair()
        await cluster.converged()
        await trio.sleep(1)
        assert (statuses([low, high]), writable([low, high])) == ({WHOLE}, [True, True])

    run(scenario, seed=5)


@pytest.mark.slow
@pytest.mark.parametrize(("count", "victims"), [(2, [0]), (2, [1]), (3, [0, 1]), (3, [1, 2]), (4, [0, 1, 2])])
def test_killed_processes_on_live_hosts_do_not_cost_the_quorum(count: int, victims: list[int]) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        nodes = await started(cluster, count)
        for victim in victims:
            await cluster.kill(nodes[victim])
        await trio.sleep(20)
        left = [node for number, node in enumerate(nodes) if number not in victims]
        assert all(writable(left))
        left += await cluster.start(1)
        await trio.sleep(STABLE)
        assert all(writable(left))

    run(scenario, seed=1)


@pytest.mark.slow
def test_a_replacement_with_the_same_name_restores_the_quorum_of_two_nodes(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        low, high = sorted(await started(cluster, 2), key=lambda handle: handle.node.id)
        await cluster.crash(low)
        await trio.sleep(20)
        assert not high.node.membership.writable
        assert f"this node is not writable: it does not reach {low.name}, which may still run" in caplog.text
        await cluster.bounce(low)
        await cluster.converged()
        await trio.sleep(STABLE)
        assert writable([low, high]) == [True, True]

    run(scenario, seed=1)


@pytest.mark.slow
def test_joining_the_minority_does_not_make_it_writable() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        nodes = await started(cluster, 4)
        low, *others = sorted(nodes, key=lambda handle: handle.node.id)
        many, few = [low, others[0]], others[1:]
        cluster.partition(many, few)
        await trio.sleep(PARTED)
        async with rpcnet.Node("late", seeds=[few[0].address], security=cluster.security) as late:
            cluster.partition(many, [SimulatedNode("late", late.address, late)])
            await trio.sleep(PARTED)
            assert len(few[0].node.membership.partition.reachable) == 3
            assert (writable(many), writable(few)) == ([True, True], [False, False])

    run(scenario, seed=6)


@pytest.mark.slow
def test_a_restart_of_the_membership_task_keeps_the_partition_state(monkeypatch: pytest.MonkeyPatch) -> None:
    armed: list[object] = []
    take = PartitionWatch.take

    def fail(watch: PartitionWatch, events: Sequence[rpcnet.ClusterEvent], now: float) -> list[rpcnet.ClusterEvent]:
        if armed and watch._bus is armed[0]:
            armed.clear()
            raise RuntimeError("as if the watch had a defect")
        return take(watch, events, now)

    monkeypatch.setattr(PartitionWatch, "take", fail)

    async def scenario(cluster: SimulatedCluster) -> None:
        nodes = await started(cluster, 5)
        few = nodes[3:]
        cluster.partition(nodes[:3], few)
        await trio.sleep(PARTED)
        before = few[0].node.membership.partition
        armed.append(few[0].node.membership._bus)
        await trio.sleep(STABLE)
        assert not armed
        after = few[0].node.membership.partition
        assert (after.status, after.since, after.writable) == (MINORITY, before.since, False)
        assert {node.id for node in after.unreachable} == {node.id for node in before.unreachable}
        cluster.repair()
        await cluster.converged()
        await trio.sleep(1)
        assert (statuses(nodes), all(writable(nodes))) == ({WHOLE}, True)

    run(scenario, seed=7)


@pytest.mark.slow
def test_a_periodic_method_stays_on_one_side_of_a_moving_partition_and_outdated_nodes_return() -> None:
    runs: set[str] = set()

    @rpcnet.service
    class Billing:
        @rpcnet.periodic(every=2)
        async def bill(self) -> None:
            runs.add(rpcnet.current_node().name)

        @rpcnet.rpc(idempotent=True)
        async def echo(self, data: bytes) -> bytes:
            return data

    async def talk(node: rpcnet.Node, other: str) -> None:
        """Put calls and user events on the ports that carry the standings."""
        while True:
            assert await node.stub(Billing, node=other).echo(bytes(2000)) == bytes(2000)
            await node.publish("noise", bytes(300))
            await trio.sleep(0.9)

    async def runners() -> set[str]:
        await trio.sleep(PARTED)
        runs.clear()
        await trio.sleep(5)
        return runs

    async def scenario(cluster: SimulatedCluster) -> None:
        d, e, c, *rest = nodes = await cluster.start(5, services=lambda _: [Billing()])
        a, b = sorted(rest, key=lambda handle: handle.node.id)
        await trio.sleep(STABLE)
        cluster.partition([a, b, c], [d, e])
        await trio.sleep(75)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(talk, d.node, e.name)
            cluster.repair()
            cluster.partition([a, b], [c, d, e])
            assert await runners() == {rest[0].name}
            assert c.name in {node.name for node in d.node.membership.partition.reachable}
            assert writable(nodes) == [False, False, False, True, True]
            await cluster.crash(b)
            await cluster.crash(c)
            cluster.repair()
            assert await runners() == {d.name}
            assert all(writable([a, d, e]))
            nursery.cancel_scope.cancel()

    run(scenario, seed=1)


def test_a_node_that_is_not_running_is_not_writable() -> None:
    membership = rpcnet.Node("idle").membership
    assert (membership.writable, membership.has_quorum) == (False, False)
    with pytest.raises(RuntimeError, match="not running"):
        _ = membership.partition


class Lease:
    """A lease in a third place that all nodes reach: who asked first has it until nobody prolongs it."""

    def __init__(self, seconds: float) -> None:
        self.seconds = seconds
        self.owner = ""
        self.until = 0.0
        self.asked = 0

    def take(self, owner: str) -> bool:
        now = trio.current_time()
        self.asked += 1
        if now >= self.until or self.owner == owner:
            self.owner, self.until = owner, now + self.seconds
        return self.owner == owner


@pytest.mark.slow
def test_with_a_lease_its_holder_is_writable_and_renews_it_until_the_partition_heals() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        lease = Lease(30.0)
        nodes: list[SimulatedNode] = []

        def settings(number: int) -> rpcnet.NodeConfig:
            async def acquire() -> bool:
                await trio.sleep(0.05)
                return lease.take(min(node.id for node in nodes[number].node.membership.partition.reachable))

            return config(rpcnet.LeaseQuorum(acquire, renew_interval=5.0, timeout=1.0))

        for number in range(5):
            nodes += await cluster.start(1, config=settings(number))
        await cluster.converged()
        await trio.sleep(STABLE)
        assert all(writable(nodes))
        assert lease.asked == 0
        cluster.partition(nodes[:2], nodes[2:])
        await trio.sleep(PARTED + 10)
        sides = {tuple(writable(nodes[:2])), tuple(writable(nodes[2:]))}
        assert sides in ({(True, True), (False, False, False)}, {(False, False), (True, True, True)})
        cluster.repair()
        await cluster.converged()
        await trio.sleep(1)
        assert all(writable(nodes))
        asked = lease.asked
        await trio.sleep(PARTED)
        assert lease.asked == asked

    run(scenario, seed=8)


@pytest.mark.slow
def test_an_unavailable_lease_makes_the_node_read_only() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        async def fails() -> bool:
            raise OSError("the database is gone")

        async def hangs() -> bool:
            await trio.sleep(1000.0)
            return True

        async def fails_to_give_up() -> None:
            try:
                await trio.sleep(1000.0)
            finally:
                raise OSError("the database is gone")

        async def hangs_and_fails() -> bool:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(fails_to_give_up)
                await trio.sleep(1000.0)
            return True

        nodes = await cluster.start(1, config=config(rpcnet.LeaseQuorum(fails)))
        nodes += await cluster.start(1, config=config(rpcnet.LeaseQuorum(hangs, timeout=0.5)))
        nodes += await cluster.start(1, config=config(rpcnet.LeaseQuorum(hangs_and_fails, timeout=0.5)))
        await cluster.converged()
        await trio.sleep(STABLE)
        cluster.partition(nodes[:1], nodes[1:])
        cluster.partition(nodes[1:2], nodes[2:])
        await trio.sleep(2 * PARTED)
        assert writable(nodes) == [False, False, False]
        assert statuses(nodes) == {ISOLATED}
        assert not any(handle.node.statistics().restarts["membership"] for handle in nodes)
        cluster.repair()
        await cluster.converged()
        assert all(writable(nodes))

    run(scenario, seed=9)


async def with_the_lease(
    cluster: SimulatedCluster, acquire: Callable[[], Awaitable[bool]], renew_interval: float
) -> rpcnet.Node:
    """Return the one of two nodes that goes on with the lease when the other one is gone."""
    lease = rpcnet.LeaseQuorum(acquire, renew_interval=renew_interval, timeout=4.0)
    left, gone = await cluster.start(2, config=config(lease))
    await cluster.converged()
    await trio.sleep(STABLE)
    await cluster.crash(gone)
    await trio.sleep(PARTED)
    assert left.node.membership.writable
    return left.node


@pytest.mark.slow
def test_a_lease_is_renewed_at_regular_intervals_however_long_each_request_takes() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        asked: list[float] = []

        async def acquire() -> bool:
            asked.append(trio.current_time())
            await trio.sleep(3.0)
            return True

        await with_the_lease(cluster, acquire, renew_interval=5.0)
        assert [later - earlier for earlier, later in pairwise(asked)] == pytest.approx([5.0] * (len(asked) - 1))
        assert len(asked) >= 4

    run(scenario, seed=10)


@pytest.mark.slow
@pytest.mark.parametrize("answers_after", [0.5, 3.0])
def test_a_node_paused_for_longer_than_its_lease_renews_it_before_it_is_writable(answers_after: float) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        async with trio.open_nursery() as database:
            asked: list[float] = []

            async def answer(answered: trio.Event) -> None:
                await trio.sleep(answers_after)
                answered.set()

            async def acquire() -> bool:
                asked.append(trio.current_time())
                database.start_soon(answer, answered := trio.Event())
                await answered.wait()
                return True

            node = await with_the_lease(cluster, acquire, renew_interval=5.0)
            await trio.sleep_until(asked[-1] + 6.0)  # the next answer has come, or comes while the node stands still
            assert trio.current_time() - asked[-1] == pytest.approx(1.0)
            cluster.pause(cluster.nodes[0])
            await trio.sleep(60.0)
            cluster.resume(cluster.nodes[0])
            await trio.sleep(0.1)
            assert not node.membership.writable
            await trio.sleep(PARTED)
            assert node.membership.writable

    run(scenario, seed=11)


@pytest.mark.slow
@pytest.mark.parametrize("lost_at", [0, 4, 7])
def test_a_quick_rolling_update_survives_the_loss_of_the_host_that_wins_ties(lost_at: float) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        lost, *old = sorted(await started(cluster, 3), key=lambda each: each.node.id)
        new = []

        async def vanish() -> None:
            await trio.sleep(lost_at)
            await cluster.crash(lost)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(vanish)
            for node in old:
                new += await cluster.start(1)
                await trio.sleep(3)
                nursery.start_soon(cluster.stop, node)
        await trio.sleep(PARTED)
        assert writable(new) == [True, True]

    run(scenario)


@pytest.mark.slow
@pytest.mark.parametrize(("drain_timeout", "stay"), [(0, 0), (4, 4), (60, 12)])
def test_a_node_stays_for_the_quorum_no_longer_than_its_limits(drain_timeout: float, stay: float) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        nodes = await started(cluster, 5, rpcnet.NodeConfig(drain_timeout=drain_timeout))
        await trio.sleep(STABLE)
        cluster.partition(nodes[:3], nodes[3:])
        await trio.sleep(STABLE)
        began = trio.current_time()
        await nodes[0].node.leave()
        assert stay <= trio.current_time() - began <= stay + 2.5

    run(scenario)


@pytest.mark.slow
def test_a_node_that_has_left_on_request_does_not_stay_again() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        nodes = await started(cluster, 5, rpcnet.NodeConfig(drain_timeout=60))
        await trio.sleep(STABLE)
        cluster.partition(nodes[:3], nodes[3:])
        await trio.sleep(STABLE)
        node = nodes[0].node
        async with trio.open_nursery() as nursery, node.events(rpcnet.NodeLeft) as departures:
            nursery.start_soon(node.leave)
            await anext(aiter(departures))  # at which `rpcnet run` ends its block
            with trio.fail_after(2.5):
                await node.leave()

    run(scenario)


@pytest.mark.slow
def test_the_remedy_for_a_halt_warns_of_nodes_that_have_replaced_the_voters() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        a, *lost = await started(cluster, 3)
        cluster.partition([a], lost)
        await trio.sleep(PARTED)
        [new] = await cluster.start(1, seeds=[lost[0].node.address])
        cluster.partition([a], [*lost, new])
        await trio.sleep(PARTED)
        for node in lost:
            await cluster.stop(node)
        assert "not even one that has replaced them" in a.node.membership.health.halt_reason
        cluster.repair()
        cluster.partition([a, *lost], [new])
        for node in lost:
            await cluster.bounce(node, wipe=True)
        await trio.sleep(PARTED)
        assert writable([a, new]) == [True, True]  # what ignoring the warning costs

    run(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("has_continued", [False, True])
def test_snapshots_do_not_prove_that_a_missing_voter_has_stopped(
    caplog: pytest.LogCaptureFixture, *, has_continued: bool
) -> None:
    """Four of five nodes have the same files and views after a power cut as beside a writable fifth."""

    async def scenario(cluster: SimulatedCluster) -> None:
        a, b, c, d, e = await cluster.start(5, snapshot=lambda name: f"/data/{name}")
        await trio.sleep(2 * STABLE)
        files = [dict(node.disk.files) for node in (c, d)]
        cluster.partition([a, b], [c, d, e])
        if has_continued:
            for node in (c, d):
                cluster.set_disk(node, broken=True)  # their volumes are beyond the cut
            await trio.sleep(3 * PARTED)
            for node in (c, d):
                await cluster.stop(node)
                cluster.set_disk(node)
        else:
            for node in (c, d, e):
                await cluster.crash(node)
            await trio.sleep(3 * PARTED)
        assert [node.disk.files for node in (c, d)] == files
        cluster.repair()
        cluster.partition([a, b, c, d], [e])
        caplog.clear()
        for node in (c, d):
            await cluster.bounce(node)
        await trio.sleep(PARTED)
        assert writable([a, b, c, d]) == [False] * 4
        assert f"still not writable: it does not reach {e.name}, which" in caplog.text
        cluster.repair()
        if has_continued:
            assert e.node.membership.writable
        else:
            await cluster.bounce(e, wipe=True)
        await trio.sleep(2 * PARTED)
        assert writable([a, b, c, d, e]) == [True] * 5

    run(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, 2])
def test_the_majority_stays_writable_if_a_partition_heals_just_after_the_minoritys_verdicts(seed: int) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        nodes = await cluster.start(5)
        await cluster.converged()
        await trio.sleep(124)
        async with nodes[0].node.events(rpcnet.WritableChanged) as changes:
            cluster.partition(nodes[:3], nodes[3:])
            await trio.sleep(8)
            assert not nodes[3].node.membership.writable
            cluster.repair()
            with trio.move_on_after(20):
                pytest.fail(f"the majority has reported {await anext(changes)}")
        assert all(node.node.membership.writable for node in nodes)

    run(scenario, seed=seed)
