"""Unusual uses of the functions of a simulated cluster: other targets, repetitions, times and arguments."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

import pytest
import trio
import trio.lowlevel
from _world import Work, World, stub

import rpcnet
from rpcnet.errors import ConfigError
from rpcnet.testing import (
    Bounce,
    FaultSchedule,
    Latency,
    LatencyMixture,
    Partition,
    Pause,
    SimulatedCluster,
    SimulatedNode,
    run,
)

pytestmark = pytest.mark.traced

NOBODY = "10.9.9.9:7946"


def blocked(cluster: SimulatedCluster) -> list[tuple[str, str]]:
    return [(link.source, link.destination) for link in cluster.links() if link.settings.is_blocked]


async def while_it_starts(cluster: SimulatedCluster, then: Callable[[SimulatedNode], Awaitable[None]]) -> Exception:
    """Let a node start that reaches nobody, do something to it meanwhile, and return what its start ends with."""
    ended: list[Exception] = []

    async def start() -> None:
        try:
            await cluster.start(seeds=[NOBODY])
        except (rpcnet.JoinError, trio.BrokenResourceError) as error:
            ended.append(error)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(start)
        await trio.sleep(1)
        await then(cluster.nodes[-1])
    return ended[0]


# --- on a node that starts, ends or is down


def test_a_starting_node_can_be_isolated_and_crashed() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        (other,) = await cluster.start()

        async def crash(node: SimulatedNode) -> None:
            cluster.partition(node, other)
            assert blocked(cluster) == [("n0", "n1"), ("n1", "n0")]
            begun = trio.current_time()
            await cluster.crash(node)
            assert trio.current_time() == begun

        error = await while_it_starts(cluster, crash)
        assert isinstance(error, trio.BrokenResourceError)
        assert str(error) == "n1 ended before it had started"
        cluster.repair()
        await cluster.bounce(cluster.nodes[1], seeds=[other.address])
        await cluster.converged()

    run(scenario)


@pytest.mark.medium
def test_a_node_that_failed_to_start_counts_as_stopped() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        (other,) = await cluster.start()
        with pytest.raises(rpcnet.JoinError):
            await cluster.start(seeds=[NOBODY])
        _, node = cluster.nodes
        cluster.partition(node, other)
        for verb in (cluster.crash, cluster.kill, cluster.stop):
            await verb(node)
        await cluster.play(FaultSchedule(2, [Partition(0.0, (1, 1), 1.0), Bounce(0.0, 1)]))
        cluster.repair()
        await cluster.bounce(node, seeds=[other.address])
        await cluster.converged()

    run(scenario)


def test_a_run_ends_although_a_starting_node_is_paused() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        await cluster.start()
        with trio.move_on_after(2.0):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(cluster.start, 1)
                await trio.lowlevel.checkpoint()
                cluster.hold(None, None)
                while len(cluster.nodes) < 2 or cluster.nodes[1].task is None:
                    await trio.lowlevel.checkpoint()
                cluster.pause(cluster.nodes[1])
                await trio.sleep_forever()
        assert cluster.nodes[1].ended.is_set()

    run(scenario, limit=60)


@pytest.mark.medium
def test_the_later_of_two_concurrent_restarts_wins() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        _, node = await cluster.start(2)
        await cluster.converged()
        ended: list[str] = []

        async def bounce() -> None:
            try:
                await cluster.bounce(node)
            except trio.BrokenResourceError as error:
                ended.append(str(error))
            else:
                ended.append("started")

        async with trio.open_nursery() as nursery:
            nursery.start_soon(bounce)
            nursery.start_soon(bounce)
        assert sorted(ended) == ["n1 ended before it had started", "started"]
        assert node.is_running
        assert not node.ended.is_set()
        await cluster.converged()

    run(scenario)


@pytest.mark.medium
def test_pausing_a_stopped_node_does_not_affect_its_next_start() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        _, node = await cluster.start(2)
        await cluster.crash(node)
        cluster.pause(node)
        cluster.resume(node)
        cluster.pause(node)
        await cluster.bounce(node)
        await cluster.converged()

    assert "is down, so it cannot be paused" in [entry.what for entry in run(scenario)]


@pytest.mark.slow
def test_every_fault_can_be_applied_twice() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        one, other = await cluster.start(2)
        await cluster.converged()
        for _ in range(2):
            cluster.pause(one)
            cluster.hold(one, other)
            cluster.partition(one, other)
            cluster.set_lag(other, 0.01)
            cluster.set_disk(one, full=True)
        await trio.sleep(1)
        for _ in range(2):
            cluster.resume(one)
            cluster.release()
            cluster.repair()
            cluster.set_lag(other, 0.0)
            cluster.set_disk(one)
        await cluster.converged()
        for verb in (cluster.crash, cluster.kill, cluster.stop):
            await verb(one)
            await verb(one)
        await cluster.bounce(one)
        await cluster.bounce(one)
        await cluster.converged()

    run(scenario)


@pytest.mark.medium
def test_a_task_run_on_a_leaving_node_ends_as_on_a_stopped_one() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        world = World(cluster)
        one, other = await world.start(2)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(stub(one, other).once, "long", 2.0)
            await trio.sleep(0.5)
            nursery.start_soon(cluster.stop, other)
            await trio.sleep(0.5)
            assert not other.ended.is_set()
            with pytest.raises(trio.BrokenResourceError, match="n1 does not run"):
                await cluster.run_on(other, trio.sleep, 1.0)

    run(scenario)


@pytest.mark.slow
def test_nodes_started_together_form_one_cluster() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        async with trio.open_nursery() as nursery:
            for _ in range(3):
                nursery.start_soon(cluster.start)
        await cluster.converged()
        async with trio.open_nursery() as nursery:
            for node in cluster.nodes:
                nursery.start_soon(cluster.bounce, node)
        await cluster.converged()

    run(scenario)


# --- on whom


@pytest.mark.slow
def test_a_set_of_nodes_is_used_in_node_order_and_an_iterator_is_read_once() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        nodes = await cluster.start(4)
        cluster.partition({nodes[3], nodes[0], nodes[2]}, (node for node in nodes[1:2]))  # type: ignore[arg-type]
        assert blocked(cluster) == [(a, b) for a in NAMES for b in NAMES if "n1" in (a, b) and a != b]

    assert run(scenario)[-1].what == "partition ['n0', 'n2', 'n3'] | ['n1']"


NAMES = ("n0", "n1", "n2", "n3")


def test_hosts_without_a_node_are_named_by_address() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        (node,) = await cluster.start()
        async with rpcnet.Server([Work("server")], security=cluster.security) as server:
            ip = server.address.partition(":")[0]
            cluster.set_latency(node, server.address, 0.25, both_ways=True)
            begun = trio.current_time()
            async with rpcnet.connect(server.address, security=cluster.security) as client:
                assert trio.current_time() - begun < 0.2
                cluster.set_latency(None, ip, 1.0)
                begun = trio.current_time()
                assert await client.stub(Work).who() == "server"
                assert 1.0 <= trio.current_time() - begun < 1.2
            ends = {(link.source, link.destination): link.settings.latency for link in cluster.links()}
            assert ends["n0", ip] == Latency(1.0, 0.0)
            assert ends[ip, "n0"] == Latency(0.25, 0.0)

    run(scenario)


@pytest.mark.slow
def test_disconnected_clients_show_only_the_links_they_used() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        await cluster.start(2)
        async with rpcnet.Server([Work("server")], security=cluster.security) as server:
            for _ in range(10):
                async with rpcnet.connect(server.address, security=cluster.security) as client:
                    await client.stub(Work).who()
            links = cluster.links()
        assert len(links) == 3 * 2 + 10 * 2
        assert sum(link.source.startswith("n") and link.destination.startswith("n") for link in links) == 2

    run(scenario)


def test_a_node_of_another_run_is_rejected() -> None:
    others: list[SimulatedNode] = []

    async def first(cluster: SimulatedCluster) -> None:
        others.extend(await cluster.start())

    async def second(cluster: SimulatedCluster) -> None:
        (node,) = await cluster.start()
        with pytest.raises(ConfigError, match="partition: n0 is a node of another run"):
            cluster.partition(others[0], node)
        with pytest.raises(ConfigError, match="crash: n0 is a node of another run: must be one of this cluster"):
            await cluster.crash(others[0])
        assert node.is_running

    run(first)
    run(second)


# --- when


def test_after_the_run_its_functions_raise_and_recorded_data_stays_available() -> None:
    clusters: list[SimulatedCluster] = []

    async def scenario(cluster: SimulatedCluster) -> None:
        clusters.append(cluster)
        await cluster.start(2)

    trace = run(scenario)
    cluster = clusters.pop()
    node, other = cluster.nodes
    verbs: tuple[Callable[[], None], ...] = (
        lambda: cluster.pause(node),
        lambda: cluster.partition(node, other),
        lambda: cluster.set_loss(None, None, 0.5),
        lambda: cluster.set_disk(node, full=True),
        lambda: cluster.set_name("seeds.example", ["10.0.0.1"]),
    )
    for verb in verbs:
        with pytest.raises(RuntimeError, match="the run of this cluster is over"):
            verb()

    async def later() -> None:
        with pytest.raises(RuntimeError, match="the run of this cluster is over"):
            await cluster.start()
        with pytest.raises(RuntimeError, match="the run of this cluster is over"):
            await cluster.converged()
        for end in (cluster.crash, cluster.bounce, cluster.stop):
            with pytest.raises(RuntimeError, match="the run of this cluster is over"):
                await end(node)
        with pytest.raises(RuntimeError, match="the run of this cluster is over"):
            await cluster.run_on(node, trio.sleep, 1)
        with pytest.raises(RuntimeError, match="the run of this cluster is over"):
            await cluster.play(FaultSchedule(2))

    trio.run(later)
    assert cluster.trace == trace
    assert not cluster.running
    assert not node.disk.is_full
    assert {link.settings.loss for link in cluster.links()} == {0.0}


@pytest.mark.slow
def test_a_nested_run_is_rejected_and_the_outer_one_continues() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        nodes = await cluster.start(2)

        async def inner(_: SimulatedCluster) -> None:
            raise AssertionError

        async def nest() -> None:
            with pytest.raises(RuntimeError, match="inside a run"):
                run(inner)

        await nest()
        await cluster.run_on(nodes[0], nest)
        await cluster.converged()
        await trio.sleep(5)

    run(scenario, check_determinism=True)


@pytest.mark.slow
def test_a_node_can_crash_itself_and_the_scenario_continues() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        nodes = await cluster.start(3)
        await cluster.converged()
        for verb in (cluster.crash, cluster.kill, cluster.stop):
            with pytest.raises(trio.BrokenResourceError):
                await cluster.run_on(nodes[1], verb, nodes[1])
            await nodes[1].ended.wait()
            await cluster.bounce(nodes[1])
        await cluster.converged()

    run(scenario)


# --- with what

Verb = Callable[[Any, Any, Any], Any]
SCHEDULE: Any = FaultSchedule
LATENCY: Any = Latency
MIXTURE: Any = LatencyMixture


WRONG: list[tuple[Verb, str]] = [
    (lambda c, a, _: c.partition("n0", a), r"partition: 'n0': must be a node of this cluster, an address"),
    (lambda c, a, _: c.hold(a, 3), "hold: 3: must be"),
    (lambda c, a, _: c.set_loss([], [], 7), "loss = 7: must be a probability"),
    (lambda c, a, b: c.set_loss(a, b, "x"), "loss = 'x': must be a probability"),
    (lambda c, a, b: c.set_duplication(a, b, True), "duplication = True"),
    (lambda c, a, b: c.set_reordering(a, b, 0.1, by="x"), "reordered_by = 'x': must be a number"),
    (lambda c, a, b: c.set_mtu(a, b, 1000.5), "mtu = 1000.5: must be a whole number"),
    (lambda c, a, b: c.set_latency(a, b, "slow"), "set_latency: 'slow' must be a latency, or a number of seconds"),
    (lambda c, a, b: c.set_latency(a, b, 0.1, "x"), "latency between 0.1 and 'x': must be numbers"),
    (lambda c, a, b: c.set_latency(a, b, LATENCY("x")), "Latency.median = 'x': must be a number"),
    (lambda c, a, b: c.set_latency(a, b, MIXTURE((0.1, "x"))), "LatencyMixture.parts: 'x' must be"),
    (lambda c, a, b: c.set_latency(a, b, MIXTURE(0.1)), "LatencyMixture.parts = 0.1: must be a sequence"),
    (lambda c, a, b: c.set_latency(a, b, MIXTURE((0.1,), ("x",))), "LatencyMixture.weights = "),
    (lambda c, a, _: c.set_name("seeds", "10.0.0.1"), r"set_name\('seeds'\): ips = '10.0.0.1': must be a sequence"),
    (lambda c, a, _: c.set_name("seeds", ["n0"]), "must be a sequence of IP addresses"),
    (lambda c, a, _: c.set_name(5, []), "set_name: name = 5: must be a name"),
    (lambda c, a, _: c.set_service("x", [(1, 2, 3)]), r"set_service\('x'\): \(1, 2, 3\): must be priority"),
    (lambda c, a, _: c.set_service("x", [(1, 2, "a", "b")]), "must be priority, weight and port"),
    (lambda c, a, _: c.set_clock_skew(a, offset="x"), "offset = 'x': must be a number"),
    (lambda c, a, _: c.set_clock_skew(a, drift=None), "drift = None: must be a number"),
    (lambda c, a, _: c.set_lag(a, "x"), "seconds = 'x': must be a number"),
    (lambda c, a, _: c.set_lag("n0", 1.0), "set_lag: 'n0': must be a node of this cluster, as start"),
    (lambda c, a, _: c.set_disk(0), "set_disk: 0: must be a node of this cluster"),
    (lambda c, a, _: c.pause(None), "pause: None: must be a node of this cluster"),
    (lambda c, a, _: c.resume([a]), "resume: .*: must be a node of this cluster"),
    (lambda c, a, _: c.set_thread_time("x"), "set_thread_time: 'x' must be a latency"),
    (lambda c, a, _: SCHEDULE("3"), "nodes = '3': must be a whole number"),
    (lambda c, a, _: SCHEDULE(3, 5), "faults = 5: must be a sequence of faults"),
    (lambda c, a, _: SCHEDULE(3, [Pause("x", 0, 1.0)]), "at = 'x': must be a number"),  # type: ignore[arg-type]
    (lambda c, a, _: SCHEDULE(2, [Pause(0.0, True, 1.0)]), "node = True: must be the number of a node"),
    (lambda c, a, _: SCHEDULE(2, [Partition(0.0, None, 1.0)]), "groups = None: must be sizes"),  # type: ignore[arg-type]
    (lambda c, a, _: SCHEDULE(2, [Bounce(0.0, 0, wipe="no")]), "wipe = 'no': must be True or False"),  # type: ignore[arg-type]
    (lambda c, a, _: c.start(-1), "start: count = -1: must be a whole number"),
    (lambda c, a, _: c.start("2"), "start: count = '2'"),
    (lambda c, a, _: c.start(services=[Work()]), "start: services = .*: must be a function of the name of a node"),
    (lambda c, a, _: c.start(tags={"zone": "eu"}), "start: tags = "),
    (lambda c, a, _: c.start(snapshot="/var/x"), "start: snapshot = "),
    (lambda c, a, _: c.bounce(None), "bounce: None: must be a node of this cluster"),
    (lambda c, a, _: c.stop("n0"), "stop: 'n0'"),
    (lambda c, a, _: c.converged(within="x"), "converged: within = 'x'"),
    (lambda c, a, _: c.run_on("n0", trio.sleep, 1), "run_on: 'n0'"),
    (lambda c, a, _: c.play([]), r"play: \[\]: must be a FaultSchedule"),
]


@pytest.mark.medium
def test_an_invalid_argument_is_named_with_its_rule_and_changes_nothing() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        one, other = await cluster.start(2)
        await cluster.converged()
        for verb, message in WRONG:
            before = len(cluster.trace), [link.settings for link in cluster.links()]
            with pytest.raises(ConfigError, match=message):
                await maybe(verb(cluster, one, other))
            assert (len(cluster.trace), [link.settings for link in cluster.links()]) == before

    run(scenario)


async def maybe(result: Awaitable[object] | None) -> None:
    if result is not None:
        await result
