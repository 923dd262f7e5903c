"""Stored values in particular situations: crashes, stops, overload, partitions, and nodes with another store."""

from __future__ import annotations

from contextlib import suppress

import attrs
import pytest
import trio
from _stored_world import Log, Logs, at, start_logs

import rpcnet
from rpcnet.events import NodeState
from rpcnet.testing import run

pytestmark = pytest.mark.medium


def counters(node):
    return node.node.statistics().store


async def sees(node, peer, state):
    while next(member.state for member in node.node.registry.nodes() if member.name == peer.name) is not state:  # noqa: ASYNC110
        await trio.sleep(0.05)


async def items_on_new_node(cluster, keys):
    """Crash all nodes, and return what a new cluster finds in the store."""
    for node in cluster.running:
        await cluster.crash(node)
    [node] = await start_logs(cluster, 1)
    return [await at(node, "get", key=key) for key in keys]


# --- no acknowledged change is lost


def test_a_killed_node_loses_no_acknowledged_change_of_a_busy_key():
    async def scenario(cluster):
        [front] = await cluster.start(1)
        nodes = await start_logs(cluster, 3)
        acknowledged = []
        for item in range(60):
            if item == 30:
                [owner] = [node for node in nodes if counters(node).commits]
                await cluster.kill(owner)
            with suppress(rpcnet.Unavailable):
                await front.node.stub(Logs).in_trio("cart", "append", item)
                acknowledged.append(item)
            await trio.sleep(0.1)
        assert acknowledged[:30] == list(range(30))
        assert acknowledged[-1] == 59
        assert await items_on_new_node(cluster, ["cart"]) == [acknowledged]

    run(scenario)


def test_a_block_that_a_deadline_cuts_in_half_changes_nothing():
    async def scenario(cluster):
        [node] = await start_logs(cluster, 1)
        await at(node, "append", 1)
        with pytest.raises(rpcnet.DeadlineExceeded):
            await node.node.stub(Logs, timeout=0.5).in_trio("k", "append", 2, seconds=1)
        assert await at(node, "append", 3) == [1]
        assert await items_on_new_node(cluster, ["k"]) == [[1, 3]]

    run(scenario)


def test_a_graceful_stop_with_a_slow_store_completes_the_calls_that_wait_for_their_commits():
    async def scenario(cluster):
        [front] = await cluster.start(1)
        [node] = await start_logs(cluster, 1)
        keys = [f"cart {number}" for number in range(100)]
        cluster.set_store_latency(0.5)
        async with trio.open_nursery() as nursery:
            for key in keys:
                nursery.start_soon(front.node.stub(Logs).in_trio, key, "append", 1)
            await trio.sleep(0.5)
            assert node.node.statistics().active_calls == len(keys)
            await cluster.stop(node)
        cluster.set_store_latency(0.001)
        assert await items_on_new_node(cluster, keys) == [[1]] * len(keys)

    run(scenario)


def test_the_members_know_the_services_of_a_node_as_soon_as_it_has_started():
    async def scenario(cluster):
        await cluster.start(2)
        for _ in range(3):
            [node] = await cluster.start(1, services=lambda _: [Logs()])
            await trio.sleep(0.01)
            assert all(member.node.registry.snapshot().get(node.node.id).services for member in cluster.running)

    run(scenario)


def test_a_restart_during_an_outage_of_the_store_loses_nothing():
    async def scenario(cluster):
        [node] = await start_logs(cluster, 1)
        await at(node, "append", 1)
        cluster.set_store(None, "down")
        with pytest.raises(rpcnet.Unavailable):
            await at(node, "append", 2)
        await cluster.stop(node)
        with pytest.raises(rpcnet.ConfigError, match="cannot be used: connection refused"):
            await cluster.bounce(node)
        cluster.set_store(None, "up")
        await cluster.bounce(node)
        assert await at(node, "get") == [1]

    run(scenario)


def test_a_key_at_three_times_its_capacity_keeps_completing_calls():
    async def scenario(cluster):
        [node] = await start_logs(cluster, 1)
        acknowledged = []

        async def append(item):
            with suppress(rpcnet.ResourceExhausted, rpcnet.DeadlineExceeded):
                await node.node.stub(Logs, timeout=1).in_trio("k", "append", item, seconds=0.1)
                acknowledged.append(item)

        async with trio.open_nursery() as nursery:
            for item in range(15 * 30):
                nursery.start_soon(append, item)
                await trio.sleep(1 / 30)
        assert len([item for item in acknowledged if item >= 5 * 30]) >= 50
        assert set(acknowledged) <= set(await at(node, "get"))

    run(scenario)


@rpcnet.service
class Rooms:
    def __init__(self, errors):
        self.errors = errors

    @rpcnet.stored("rooms")
    def room(self, name: str) -> Log:
        return Log()

    @rpcnet.rpc(key="name")
    async def visit(self, name: str, onward: list[str]) -> None:
        try:
            async with self.room(name):
                if onward:
                    await rpcnet.current_node().stub(Rooms).visit(onward[0], onward[1:])
        except rpcnet.RpcNetError as error:
            self.errors.append(str(error))
            raise


@pytest.mark.parametrize("onward", [["cellar", "lobby"], ["lobby"]])
def test_the_error_of_a_cycle_of_calls_names_the_key_and_the_method_that_holds_it(onward):
    async def scenario(cluster):
        errors = []
        first, *_ = await cluster.start(2, services=lambda _: [Rooms(errors)])
        await cluster.converged()
        rooms = first.node.stub(Rooms, timeout=100)
        with pytest.raises(rpcnet.RpcNetError):
            await rooms.visit("lobby", onward)
        assert [word for word in ("lobby", "Rooms.visit", "cycle") if word not in errors[0]] == []
        await rooms.visit("lobby", ["cellar"])

    run(scenario)


# --- blocks that build on each other


@pytest.mark.parametrize("seconds_in_second_block", [0.0, 0.5], ids=["has ended", "still runs"])
def test_a_block_fails_and_is_not_sent_if_the_commit_on_which_it_has_built_fails(seconds_in_second_block):
    async def scenario(cluster):
        [node] = await start_logs(cluster, 1)
        await at(node, "append", 1)
        cluster.set_store_latency(0.1)
        cluster.set_store(node, "lossy")

        async def fails(item, seconds):
            with pytest.raises(rpcnet.Unavailable, match="may or may not be committed"):
                await at(node, "append", item, seconds)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(fails, 2, 0.0)
            await trio.sleep(0.05)
            nursery.start_soon(fails, 3, seconds_in_second_block)
            await trio.sleep(0.1)  # The first commit has arrived, and the store would accept the second one.
            cluster.set_store(node, "up")
        assert await at(node, "read") == [1, 2]

    run(scenario)


# --- whom a node waits for


def test_a_busy_peer_is_waited_for():
    async def scenario(cluster):
        busy, other = await start_logs(cluster, 2)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(at, busy, "append", 1, 20.0)
            await trio.sleep(1)
            assert await at(other, "append", 2) == [1]
        assert counters(busy).conflicts + counters(other).conflicts == 0

    run(scenario)


def test_a_suspected_peer_is_passed_over_and_its_stale_block_fails():
    async def scenario(cluster):
        paused, other, _ = await start_logs(cluster, 3)

        async def loses_the_race():
            with pytest.raises(rpcnet.Unavailable, match="changed by another process"):
                await cluster.run_on(paused, at, paused, "append", 1, 1.0)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(loses_the_race)
            await trio.sleep(0.5)
            cluster.pause(paused)
            await sees(other, paused, NodeState.SUSPECT)
            with trio.fail_after(0.5):
                assert await at(other, "append", 2) == []
            cluster.resume(paused)
        assert await at(paused, "read") == [2]

    run(scenario)


def test_a_peer_that_only_others_reach_is_passed_over_and_reads_stay_fresh():
    async def scenario(cluster):
        left, right, _ = await start_logs(cluster, 3)
        await at(left, "append", 1)
        cluster.partition(left, right)
        assert await at(right, "append", 2) == [1]
        assert {member.state for member in right.node.registry.nodes()} == {NodeState.ALIVE}
        with pytest.raises(rpcnet.Unavailable, match="changed by another process"):
            await at(left, "read")  # It has not noticed the cut, and still remembers its row.
        assert await at(left, "read") == [1, 2]

    run(scenario)


def test_both_sides_of_a_partition_serve_a_key_although_one_is_halted():
    async def scenario(cluster):
        lone, *majority = await start_logs(cluster, 3)
        await trio.sleep(15)  # All three are voters.
        await at(lone, "append", 0)
        cluster.partition(lone, majority)
        await trio.sleep(30)
        assert not lone.node.membership.writable
        for item, node in enumerate([majority[0], lone, majority[1], lone], 1):
            assert await at(node, "append", item) == list(range(item))

    run(scenario)


def test_the_halted_survivor_of_two_nodes_serves_all_keys_and_loses_nothing():
    async def scenario(cluster):
        # Of two nodes, the one with the higher id halts.
        gone, survivor = sorted(await start_logs(cluster, 2), key=lambda node: node.node.id)
        await trio.sleep(15)  # Both are voters.
        keys = [f"cart {number}" for number in range(30)]
        for key in keys:
            await survivor.node.stub(Logs).in_trio(key, "append", 1)
        await cluster.crash(gone)
        await trio.sleep(30)
        assert not survivor.node.membership.writable
        for key in keys:
            assert await survivor.node.stub(Logs).in_trio(key, "append", 2) == [1]
        assert await items_on_new_node(cluster, keys) == [[1, 2]] * len(keys)

    run(scenario)


# --- nodes with another store


async def serve(name, store, seeds=(), config=None):
    async with rpcnet.Node(name, seeds=seeds, services=[Logs()], store=store, config=config):
        await trio.sleep_forever()


BACKGROUND = attrs.evolve(rpcnet.NodeConfig(), join="background")


@pytest.mark.parametrize("seed", range(3))
def test_a_joining_node_with_another_store_refuses_to_start_and_no_call_fails_meanwhile(seed):
    async def scenario(cluster):
        nodes = await start_logs(cluster, 2)
        refusals = []

        async def stranger():
            with pytest.raises(rpcnet.ConfigError, match="from another store") as refusal:
                await serve("stranger", "other.db", [nodes[0].address])
            refusals.append(refusal.value)

        keys = [f"key {number}" for number in range(10)]
        cluster.set_store_latency(0.05)  # The comparison lasts for many calls.
        async with trio.open_nursery() as nursery:
            await cluster.spawn(stranger, name="stranger")
            for item in range(80):
                nursery.start_soon(nodes[item % 2].node.stub(Logs).in_trio, keys[item % 10], "append", item)
                await trio.sleep(0.05)
        assert len(refusals) == 1
        found = await items_on_new_node(cluster, keys)
        assert sorted(item for items in found for item in items) == list(range(80))

    run(scenario, seed=seed)


@pytest.mark.parametrize("end", ["stop", "crash"])
def test_nodes_that_meet_later_refuse_blocks_until_the_stranger_is_gone(end):
    async def scenario(cluster):
        first, second = await start_logs(cluster, 2)
        await at(first, "append", 1)
        stranger = await cluster.spawn(serve, "stranger", "other.db", [first.address], BACKGROUND, name="stranger")
        await cluster.converged()
        await trio.sleep(3)
        for node in (first, second, stranger):
            for operation in ("append", "get"):
                with pytest.raises(rpcnet.Unavailable, match="has another store"):
                    await at(node, operation, 2)
        await getattr(cluster, end)(stranger)
        await trio.sleep(20)
        assert await at(second, "append", 3) == [1]
        assert await at(first, "read") == [1, 3]

    run(scenario)


def test_a_node_that_joins_in_the_background_serves_although_its_seeds_are_dead_and_hands_over_later():
    async def scenario(cluster):
        [seed_node] = await start_logs(cluster, 1)
        await at(seed_node, "append", 1)
        await cluster.crash(seed_node)
        [node] = await start_logs(cluster, 1, seeds=[seed_node.address], config=BACKGROUND)
        assert await at(node, "append", 2) == [1]
        await cluster.bounce(seed_node, seeds=[])
        await cluster.converged(within=120)
        assert await at(seed_node, "append", 3) == [1, 2]
        assert await at(node, "read") == [1, 2, 3]

    run(scenario)
