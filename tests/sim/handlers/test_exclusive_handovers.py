"""Exclusive values in a cluster whose members change: the promises of docs/state.md, with the default settings."""

from __future__ import annotations

import contextlib
import itertools
import random

import attrs
import pytest
import trio

import rpcnet
from rpcnet._builtin.handover import Handover
from rpcnet._core.handover.messages import Greeting
from rpcnet.testing import run

pytestmark = pytest.mark.medium
KEYS = [f"key {number}" for number in range(12)]


@attrs.define
class Database:
    """A store without a version column, which notices two holders of a key, and saves that overwrite others."""

    seconds: float = 0.005
    is_down: bool = False
    rows: dict = attrs.field(factory=dict)
    holders: dict = attrs.field(factory=dict)
    second_holders: list = attrs.field(factory=list)
    overwritten: list = attrs.field(factory=list)

    async def _query(self):
        await trio.sleep(self.seconds)
        if self.is_down:
            raise OSError("the database is down")

    async def load(self, key, holder):
        if key in self.holders:
            self.second_holders.append(key)
        await self._query()
        self.holders[key] = holder
        return list(self.rows.get(key, ()))

    async def save(self, key, items):
        await self._query()
        self.overwritten += [item for item in self.rows.get(key, ()) if item not in items]
        self.rows[key] = list(items)
        self.holders.pop(key, None)


@rpcnet.service
class Lists:
    def __init__(self, database, name):
        self.database, self.name = database, name

    async def save(self, key, items):
        await self.database.save(key, items)

    @rpcnet.loaded(exclusive=True, save=save)
    async def items(self, key):
        return await self.database.load(key, self.name)

    @rpcnet.rpc(key="key")
    async def add(self, key: str, item: int, seconds: float = 0.0) -> None:
        async with self.items(key) as items:
            before = list(items)
            await trio.sleep(seconds)
            items[:] = [*before, item]

    @rpcnet.rpc
    async def add_anywhere(self, key: str, item: int) -> None:
        await self.add(key, item)


@rpcnet.service(name="Lists")
class WritingThrough(Lists):
    """Has no ``save=``, so that its values stay in memory, and could become stale."""

    @rpcnet.rpc(key="key")
    async def add(self, key: str, item: int, seconds: float = 0.0) -> None:
        async with self.cached(key) as items:
            await trio.sleep(seconds)
            await self.database.save(key, [*items, item])
            items.append(item)

    @rpcnet.loaded(exclusive=True)
    async def cached(self, key):
        return await self.database.load(key, self.name)


both_kinds = pytest.mark.parametrize("cls", [Lists, WritingThrough])


@attrs.define
class World:
    cluster: object
    database: Database
    cls: type
    nodes: list = attrs.field(factory=list)
    client: object = None
    acknowledged: list = attrs.field(factory=list)
    errors: list = attrs.field(factory=list)
    numbers: object = attrs.field(factory=itertools.count)

    async def join(self, count=1, **options):
        def services(name):
            return [self.cls(self.database, name)]

        self.nodes += await self.cluster.start(count, services=services, **options)

    async def stop(self, node):
        self.nodes.remove(node)
        await self.cluster.stop(node)

    async def restart(self, node):
        await self.cluster.stop(node)
        await self.cluster.bounce(node)

    async def pause(self, node, seconds):
        self.cluster.pause(node)
        await trio.sleep(seconds)
        self.cluster.resume(node)

    async def add(self, key, *, at=None, method="add"):
        item = next(self.numbers)
        try:
            await getattr(self.client.stub(Lists, node=at and at.node.id), method)(key, item)
        except rpcnet.RpcNetError as error:
            self.errors.append(error)
        else:
            self.acknowledged.append(item)
        return item

    @contextlib.asynccontextmanager
    async def writing(self, seed=0, *, method="add", keys=KEYS):
        """Write ten times a second during a block, and then wait for the calls."""
        rng = random.Random(seed)

        async def write():
            with writes:
                while True:
                    nursery.start_soon(lambda: self.add(rng.choice(keys), method=method))
                    await trio.sleep(0.1)

        writes = trio.CancelScope()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(write)
            await trio.sleep(2)
            yield
            await trio.sleep(2)
            writes.cancel()

    async def lost(self):
        """Stop all nodes at once, and return the acknowledged writes that the database lacks."""
        async with trio.open_nursery() as nursery:
            for node in self.nodes:
                nursery.start_soon(self.cluster.stop, node)
        stored = {item for items in self.database.rows.values() for item in items}
        return [item for item in self.acknowledged if item not in stored]

    async def check_nothing_went_wrong(self):
        assert self.acknowledged
        assert await self.lost() == []
        assert (self.errors, self.database.second_holders, self.database.overwritten) == ([], [], [])


def simulate(scenario, *, cls=Lists, nodes=3, seconds=0.005, seed=0, **options):
    """Run a scenario with some nodes, and with a client outside the cluster."""

    async def with_world(cluster):
        world = World(cluster, Database(seconds), cls)
        await world.join(nodes, **options)
        async with rpcnet.connect_cluster([node.address for node in world.nodes], security=cluster.security) as client:
            world.client = client
            await cluster.converged()
            await scenario(world)

    run(with_world, seed=seed)


def statistics(node, method="items"):
    return node.node.statistics().loaded[f"Lists.{method}"]


# --- changes that lose nothing


def test_a_key_is_saved_before_another_node_loads_it():
    async def scenario(world):
        first, second = world.nodes
        for node in (first, first, second, first):
            await world.add("key", at=node)
        counted = statistics(first)
        assert (counted.items, counted.loads, counted.hits, counted.waits, counted.handovers) == (1, 3, 0, 3, 1)
        assert second.node.registry.get(first.name).tags == {"rpcnet.exclusive": "Lists.items"}
        await world.check_nothing_went_wrong()

    simulate(scenario, nodes=2)


def test_without_save_a_value_stays_in_memory_until_another_node_needs_its_key():
    async def scenario(world):
        first, second = world.nodes
        for node in (first, first, second, first):
            await world.add("key", at=node)
        counted = statistics(first, "cached")
        assert (counted.items, counted.loads, counted.hits, counted.waits, counted.handovers) == (1, 2, 1, 2, 1)
        await world.check_nothing_went_wrong()

    simulate(scenario, cls=WritingThrough, nodes=2)


def test_a_node_that_stops_keeps_a_key_until_the_save_of_a_call_that_has_timed_out_has_ended():
    async def scenario(world):
        stops, stays = world.nodes
        await world.add("key", at=stops)
        world.database.seconds = 3
        with pytest.raises(rpcnet.DeadlineExceeded):  # The deadline passes during the save.
            await world.client.stub(Lists, node=stops.node.id, timeout=3.5).add("key", 100)
        world.database.seconds = 0.005
        async with trio.open_nursery() as nursery:
            nursery.start_soon(world.stop, stops)
            await trio.sleep(0.5)
            await world.add("key", at=stays)
        assert world.database.rows == {"key": [0, 100, 1]}
        await world.check_nothing_went_wrong()

    simulate(scenario, nodes=2)


def test_a_stop_has_nothing_left_to_save():
    async def scenario(world):
        for key in KEYS:
            await world.add(key)
        world.database.is_down = True
        began_at = trio.current_time()
        await world.check_nothing_went_wrong()
        assert trio.current_time() < began_at + 5

    simulate(scenario, nodes=1)


def test_a_save_may_call_a_service_of_its_own_node_and_a_stop_loses_nothing():
    @rpcnet.service
    class Storage:
        @rpcnet.rpc(idempotent=True)
        async def put(self, key: str, items: list[int]) -> None:
            await database.save(key, items)

    class Calling(Lists):
        async def save(self, key, items):
            await rpcnet.current_node().stub(Storage, timeout=5).put(key, items)

    async def scenario(cluster):
        [handle] = await cluster.start(1, services=lambda name: [Calling(database, name), Storage()])
        for key in KEYS:
            await handle.node.stub(Lists).add(key, 0)
        await cluster.stop(handle)

    database = Database()
    run(scenario)
    assert database.rows == {key: [0] for key in KEYS}


@pytest.mark.slow
@pytest.mark.parametrize(
    "seed", [3, 2, *(pytest.param(n, marks=pytest.mark.exhaustive) for n in (0, 1, *range(4, 200)))]
)
def test_joins_stops_rolling_restarts_and_short_pauses_lose_nothing_and_fail_no_call(seed):
    rng = random.Random(seed)

    async def scenario(world):
        async def join():
            async with trio.open_nursery() as nursery:
                for _ in range(rng.randint(1, 2)):
                    nursery.start_soon(world.join)

        async def stop():
            await world.stop(rng.choice(world.nodes))

        async def restart_all():
            for node in list(world.nodes):
                await world.restart(node)
                await trio.sleep(rng.uniform(1, 2))

        async def pause():
            await world.pause(rng.choice(world.nodes), rng.uniform(0.5, 4.5))

        async with world.writing(seed, method="add_anywhere" if seed & 2 else "add"):
            for change in rng.sample([join, stop, restart_all, pause], 4):
                await change()
                await trio.sleep(rng.uniform(1, 3))
        await world.check_nothing_went_wrong()

    cls = WritingThrough if seed % 3 == 2 else Lists
    simulate(scenario, cls=cls, seconds=0.25 if seed & 1 else 0.005, seed=seed)


def test_a_database_that_is_down_during_a_stop_fails_calls_and_loses_nothing():
    async def scenario(world):
        async with world.writing(), trio.open_nursery() as nursery:
            world.database.is_down = True
            nursery.start_soon(world.stop, world.nodes[0])
            await trio.sleep(5)
            world.database.is_down = False
        assert len(world.errors) >= 45
        assert (await world.lost(), world.database.overwritten) == ([], [])

    simulate(scenario)


def test_a_stall_of_six_seconds_while_the_only_peer_stops_loses_nothing():
    async def scenario(world):
        stays, stops = world.nodes
        await world.add("key", at=stays)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(world.pause, stays, 6)
            await trio.sleep(0.5)
            await world.stop(stops)
        await trio.sleep(3)
        await world.add("key")
        await world.check_nothing_went_wrong()

    simulate(scenario, nodes=2)


@pytest.mark.parametrize("count", [1, 3])
def test_a_long_pause_of_all_nodes_loses_nothing(count):
    async def scenario(world):
        await world.add("key")
        async with trio.open_nursery() as nursery:
            for node in world.nodes:
                nursery.start_soon(world.pause, node, 20)
        await trio.sleep(5)
        await world.check_nothing_went_wrong()

    simulate(scenario, nodes=count)


def test_the_halted_survivor_of_two_nodes_has_lost_nothing():
    async def scenario(world):
        crashed, survivor = sorted(world.nodes, key=lambda handle: handle.node.id)  # The higher id halts.
        for key in KEYS:
            await world.add(key, at=survivor)
        world.database.is_down = True
        world.nodes.remove(crashed)
        await world.cluster.crash(crashed)
        await trio.sleep(30)
        assert not survivor.node.membership.writable
        await world.check_nothing_went_wrong()

    simulate(scenario, nodes=2)


# --- failures


@pytest.mark.parametrize("seed", [0, *(pytest.param(n, marks=pytest.mark.exhaustive) for n in range(1, 30))])
def test_after_a_pause_of_twenty_seconds_a_node_only_keeps_the_values_that_nobody_has_opened(seed):
    async def scenario(world):
        paused = world.nodes[0]
        await world.add("kept", at=paused)
        await world.add("taken", at=paused)
        async with world.writing(seed), trio.open_nursery() as nursery:
            nursery.start_soon(world.pause, paused, 20)
            await trio.sleep(10)
            await world.add("taken", at=world.nodes[1])
            await world.add("taken", at=world.nodes[2])  # Now the database has a newer value.
        await world.cluster.converged()
        world.errors.clear()
        for key in [*KEYS, "taken"]:
            await world.add(key, at=paused)
        loads = statistics(paused, "cached").loads
        await world.add("kept", at=paused)
        assert statistics(paused, "cached").loads == loads
        assert (await world.lost(), world.errors, world.database.overwritten) == ([], [], [])

    simulate(scenario, cls=WritingThrough, seed=seed)


def test_a_stop_that_was_requested_during_a_long_pause_overwrites_nothing():
    async def scenario(world):
        paused, other, third = world.nodes
        await world.add("key", at=paused)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(world.pause, paused, 20)
            await trio.sleep(10)
            nursery.start_soon(world.stop, paused)
            await world.add("key", at=other)
            await world.add("key", at=third)
        assert (world.database.rows, world.database.overwritten) == ({"key": [0, 1, 2]}, [])

    simulate(scenario)


def test_a_block_whose_key_another_node_has_opened_meanwhile_raises_and_saves_nothing():
    async def scenario(world):
        paused, other, _ = world.nodes

        async def add_slowly():
            with pytest.raises(rpcnet.Unavailable, match=r"items\('key'\) is not saved, because another node"):
                await Lists.add(service, "key", 100, seconds=40)

        [service] = paused.node._assembly._services
        async with trio.open_nursery() as nursery:
            nursery.start_soon(world.cluster.run_on, paused, add_slowly)
            await trio.sleep(1)
            nursery.start_soon(world.pause, paused, 20)
            await trio.sleep(10)
            await world.add("key", at=other)
        assert world.database.rows == {"key": [0]}

    simulate(scenario)


def test_a_block_that_outlasts_the_lease_of_a_node_that_is_cut_off_raises_and_saves_nothing():
    async def scenario(world):
        cut_off, *others = world.nodes

        async def add_slowly():
            with pytest.raises(rpcnet.Unavailable, match="is not saved, because its node is not writable"):
                await cut_off.node.stub(Lists, node=cut_off.node.id, timeout=100).add("key", 100, 20)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(add_slowly)
            await trio.sleep(1)
            world.cluster.partition([cut_off], others)
        assert (world.database.rows, statistics(cut_off).failed_saves) == ({}, 1)

    simulate(scenario)


@both_kinds
def test_a_node_that_is_cut_off_closes_its_keys_and_opens_none(cls):
    async def scenario(world):
        cut_off, *others = world.nodes
        await world.add("key", at=cut_off)
        world.cluster.partition([cut_off], others)
        await trio.sleep(15)
        assert not any(counted.items for counted in cut_off.node.statistics().loaded.values())
        with pytest.raises(rpcnet.Unavailable, match="for its node, which is not writable"):
            await cut_off.node.stub(Lists, node=cut_off.node.id, timeout=60).add("key", 100)
        await others[0].node.stub(Lists).add("key", 101)
        world.cluster.repair()
        await world.cluster.converged(within=120)
        await cut_off.node.stub(Lists, node=cut_off.node.id).add("key", 102)
        assert world.database.rows == {"key": [0, 101, 102]}
        await world.check_nothing_went_wrong()

    simulate(scenario, cls=cls)


@pytest.mark.parametrize("fault", ["crash", "kill"])
def test_a_busy_key_of_a_node_that_dies_loses_nothing_and_works_again(fault):
    async def scenario(world):
        owner = world.nodes[0].node.workers.owners(Lists, "key")[0]
        [dying] = [node for node in world.nodes if node.name == owner.name]
        async with world.writing(keys=["key"]):
            world.nodes.remove(dying)
            await getattr(world.cluster, fault)(dying)
        assert await world.add("key") in world.acknowledged
        assert len(world.acknowledged) > 15
        assert (await world.lost(), world.database.overwritten) == ([], [])

    simulate(scenario)


def test_a_node_that_restarts_with_its_clock_set_back_takes_part():
    async def scenario(world):
        restarted = world.nodes[0]
        async with world.writing():
            await world.cluster.stop(restarted)
            world.cluster.set_clock_skew(restarted, -3600)  # The node has to raise its boot id after its join.
            await world.cluster.bounce(restarted, wipe=True)
            await world.cluster.converged()
        for node in world.nodes:
            await world.add("key", at=node)
        await world.check_nothing_went_wrong()

    simulate(scenario)


def test_a_node_that_wins_its_name_back_does_not_use_its_stale_values():
    async def scenario(world):
        paused, other, _ = world.nodes
        await world.add("key", at=paused)
        written = trio.Event()

        async def replace():
            services = [WritingThrough(world.database, "twin")]
            with pytest.raises(rpcnet.NodeCrashed):  # noqa: PT012 - the node crashes when it loses its name
                async with rpcnet.Node(paused.name, seeds=[other.address], services=services) as node:
                    await node.stub(Lists, node=node.id).add("key", 100)
                    written.set()
                    await trio.sleep_forever()

        world.cluster.pause(paused)
        await trio.sleep(20)
        twin = await world.cluster.spawn(replace, name="twin")
        await written.wait()
        world.cluster.resume(paused)
        await twin.ended.wait()
        await trio.sleep(30)
        last = await world.add("key", at=paused)
        assert await world.lost() == []
        assert (world.errors, world.database.overwritten, world.database.rows) == ([], [], {"key": [0, 100, last]})

    simulate(scenario, cls=WritingThrough)


# --- who takes part


def test_a_node_that_is_its_own_seed_opens_its_first_key_within_seconds():
    async def program():
        async with rpcnet.Node("lone", seeds=["lone:7946"], services=[Lists(Database(), "lone")]) as node:
            with trio.fail_after(3):
                await node.stub(Lists).add("key", 0)

    async def scenario(cluster):
        handle = await cluster.spawn(program, name="lone")
        await handle.ended.wait()

    run(scenario)


def test_a_node_that_joins_in_the_background_opens_nothing_before():
    async def scenario(world):
        [first] = world.nodes
        await world.add("key")
        world.cluster.pause(first)
        await world.join(config=rpcnet.NodeConfig(join="background"))
        late = world.nodes[1].node
        async with trio.open_nursery() as nursery:
            nursery.start_soon(late.stub(Lists, node=late.id, timeout=60).add, "key", 100)
            await trio.sleep(15)
            world.cluster.resume(first)
        await world.check_nothing_went_wrong()

    simulate(scenario, nodes=1)


def test_only_a_member_may_send_messages_and_only_in_its_own_name():
    async def scenario(world):
        holder, peer = world.nodes
        await world.add("key", at=holder)
        [bystander] = await world.cluster.start(1)
        await world.cluster.converged()
        boot_ids = [holder.node.registry.get(node.name).boot_id for node in (peer, holder)]
        forgotten = [Greeting(1 << 40, None, holds_keys=False)]  # From a peer, this would discard all values.
        with pytest.raises(rpcnet.PermissionDenied, match="only a member"):
            await world.client.stub(Handover, node=holder.node.id).deliver("Lists.items", *boot_ids, forgotten)
        await bystander.node.stub(Handover, node=holder.node.id).deliver("Lists.items", *boot_ids, forgotten)
        # A message for an earlier run of the node is ignored too.
        await peer.node.stub(Handover, node=holder.node.id).deliver("Lists.items", boot_ids[0], 1, forgotten)
        await trio.sleep(2)
        assert statistics(holder).items == 1
        await world.check_nothing_went_wrong()

    simulate(scenario, nodes=2)


def test_a_node_without_the_option_has_no_tag_and_no_service():
    async def scenario(cluster):
        [handle] = await cluster.start(1)
        node = handle.node
        services = await node.stub(rpcnet.Reflection, node=node.id).services()
        assert "rpcnet.Handover" not in [service.name for service in services]
        assert node.registry.get(node.id).tags == {}

    run(scenario)
