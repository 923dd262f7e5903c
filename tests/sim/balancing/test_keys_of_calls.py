"""Declared keys among nodes: who follows them, where crowded keys go, and batches of one key."""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import AsyncIterator
from functools import partial

import pytest
import trio

import rpcnet
from rpcnet._core.balancing.affinity import Owners, bucket_of
from rpcnet.testing import run

KEYS = [f"user:{number}" for number in range(12)]


@dataclasses.dataclass
class Order:
    customer: str
    items: list[list[int]] = dataclasses.field(default_factory=list)


@rpcnet.service
class Desk:
    def __init__(self, name: str) -> None:
        self.name = name

    @rpcnet.rpc(key="user", idempotent=True)
    async def who(self, user: str | None = "guest") -> str:
        return self.name

    @rpcnet.rpc(key="order.customer")
    async def place(self, order: Order) -> str:
        return self.name

    @rpcnet.rpc(key="user")
    async def upload(self, parts: AsyncIterator[int], user: str) -> str:
        return self.name

    @rpcnet.rpc(key="user", spill_over=8)
    async def stay(self, user: str) -> AsyncIterator[str]:
        yield self.name
        await trio.sleep_forever()

    @rpcnet.rpc(key="user", end_if_moved=False)
    async def insist(self, user: str) -> AsyncIterator[str]:
        yield self.name
        await trio.sleep_forever()

    @rpcnet.rpc
    async def plain(self) -> str:
        return self.name


@rpcnet.service(name="Desk")
class EarlierDesk:
    @rpcnet.rpc(idempotent=True)
    async def who(self, user: str | None = "guest") -> str: ...

    @rpcnet.rpc
    async def place(self, order: Order) -> str: ...

    @rpcnet.rpc
    async def stay(self, user: str) -> AsyncIterator[str]: ...

    @rpcnet.rpc
    async def insist(self, user: str) -> AsyncIterator[str]: ...


async def started(cluster, count=3):
    nodes = await cluster.start(count, services=lambda name: [Desk(name)], tags=lambda name: {"zone": name})
    await cluster.converged()
    return [each.node for each in nodes]


def order_of(node, key):
    return [each.name for each in Owners()._slots.of(node.workers.workers()).in_order(bucket_of(key))]


def owners(node):
    found = [order_of(node, key)[0] for key in KEYS]
    assert len(set(found)) > 1
    return found


async def occupied(method, calls, key="hot"):
    async with contextlib.AsyncExitStack() as stack:
        return [await anext(await stack.enter_async_context(method(key))) for _ in range(calls)]


async def passing_on(call, proceed):
    return await proceed()


@pytest.mark.slow
def test_every_way_of_calling_reaches_the_owner_of_a_key():
    async def scenario(cluster):
        node, other, _ = await started(cluster)
        desk, expected = node.stub(Desk), owners(node)
        client = partial(rpcnet.ClusterClient, other)
        layered = client(middleware=[passing_on], hedge=rpcnet.HedgePolicy()).stub(Desk)
        for call in (
            desk.who,
            layered.who,
            lambda key: desk.who(user=key),
            lambda key: desk.place(Order(key)),
            lambda key: desk.upload([1], key),
            lambda key: other.stub(Desk, key=key).plain(),
            lambda key: other.stub(Desk, key=key).who("someone else"),
            lambda key: client(balancing=rpcnet.ConsistentHash()).stub(Desk, key=key).plain(),
            client(balancing=rpcnet.ConsistentHash()).stub(Desk).who,
            client(balancing=rpcnet.RoundRobin()).stub(Desk).who,
            client(balancing=rpcnet.PreferZone()).stub(Desk).who,
        ):
            assert [await call(key) for key in KEYS] == expected
        for method in (desk.who, layered.who):
            async with rpcnet.scatter(method, KEYS, concurrency=4) as results:
                assert [result async for result in results] == expected
        async with node.open_nursery(concurrency=4) as nursery:
            children = [nursery.start_soon(Desk.place, Order(key)) for key in KEYS]
        assert [child.result() for child in children] == expected
        assert {await desk.who() for _ in range(8)} == {order_of(node, "guest")[0]}
        assert len({await desk.who(None) for _ in range(20)}) > 1
        near = client(balancing=rpcnet.PreferZone(then=rpcnet.ConsistentHash())).stub(Desk)
        assert {await near.who(key) for key in KEYS} == {other.name}

    run(scenario)


@pytest.mark.slow
def test_a_client_without_the_declaration_learns_it_before_its_first_call_runs():
    async def scenario(cluster):
        node, *_ = await started(cluster)
        for key, owner in zip(KEYS, owners(node), strict=True):
            client = rpcnet.ClusterClient(node, retry=rpcnet.RetryPolicy(max_attempts=1))
            assert await client.call_worker("Desk.who", key) == owner
            assert await client.call_worker("Desk.place", {"customer": key}) == owner
            assert await occupied(client.stub(EarlierDesk).stay, 1, key) == [owner]
            assert (client.statistics().retries, client.statistics().failures) == (0, 0)
        earlier = rpcnet.ClusterClient(node).stub(EarlierDesk)
        async with rpcnet.scatter(earlier.who, KEYS, concurrency=6) as results:
            assert [result async for result in results] == owners(node)
        assert await earlier.place(Order(KEYS[0], [[1]] * 20_000)) == owners(node)[0]

    run(scenario)


@dataclasses.dataclass
class Visit:
    note: str
    user: str = "guest"


@dataclasses.dataclass
class EarlierVisit:
    note: str


@pytest.mark.medium
def test_an_older_client_finds_a_key_that_it_does_not_send_and_is_refused_if_it_names_the_key_differently():
    @rpcnet.service
    class Door:
        @rpcnet.rpc(key="user")
        async def who(self, user: str) -> str:
            return rpcnet.current_node().name

        @rpcnet.rpc(key="visit.user")
        async def enter(self, visit: Visit) -> str:
            return rpcnet.current_node().name

    @rpcnet.service(name="Door")
    class EarlierDoor:
        @rpcnet.rpc
        async def who(self, name: str) -> str: ...

        @rpcnet.rpc
        async def enter(self, visit: EarlierVisit) -> str: ...

    async def scenario(cluster):
        node = (await cluster.start(3, services=lambda _: [Door()]))[0].node
        await cluster.converged()
        door = node.stub(EarlierDoor)
        with pytest.raises(rpcnet.Unimplemented, match="parameter 'name' would arrive as 'user'"):
            await door.who(name=KEYS[0])
        assert {await door.enter(EarlierVisit(key)) for key in KEYS} == {order_of(node, "guest")[0]}

    run(scenario)


@pytest.mark.slow
def test_the_key_of_a_stub_has_the_threshold_that_nodes_announce():
    async def scenario(cluster):
        node, *_ = await started(cluster)
        earlier = rpcnet.ClusterClient(node).stub(EarlierDesk, key="hot")
        assert await occupied(earlier.insist, 20, "another") == [order_of(node, "hot")[0]] * 20

    run(scenario)


@pytest.mark.medium
def test_a_hedged_call_that_learns_of_its_key_from_the_owner_stays_there():
    async def scenario(cluster):
        node, *_ = await started(cluster)
        client = rpcnet.ClusterClient(node, hedge=rpcnet.HedgePolicy(delay=5))
        stubs = [client.stub(EarlierDesk) for _ in KEYS]
        assert [await stub.who(key) for stub, key in zip(stubs, KEYS, strict=True)] == owners(node)

    run(scenario)


def test_an_integer_that_is_too_long_is_an_invalid_argument_as_a_key_too():
    async def scenario(cluster):
        node, *_ = await started(cluster)
        client = rpcnet.ClusterClient(node)
        for _ in range(2):  # before and after it knows of the key
            with pytest.raises(rpcnet.InvalidArgument, match="integer"):
                await client.call_worker("Desk.who", 10**5000)

    run(scenario)


@pytest.mark.slow
def test_calls_go_to_the_next_owner_while_the_first_is_crowded_not_ready_or_gone():
    async def scenario(cluster):
        nodes = {node.name: node for node in await started(cluster, 4)}
        first, second, third, last = order_of(nodes["n0"], "hot")
        desk = nodes[last].stub(Desk)
        reached = await occupied(desk.stay, 20)
        assert reached[:9] == [first] * 8 + [second]
        assert set(reached) == {first, second}
        await trio.sleep(60)
        assert await occupied(desk.insist, 20) == [first] * 20
        strict = rpcnet.ClusterClient(nodes[last], balancing=rpcnet.ConsistentHash()).stub(Desk)
        assert await occupied(strict.stay, 20) == [first] * 20
        await trio.sleep(60)
        assert await desk.who("hot") == first
        nodes[first].health.set_ready(False)
        await trio.sleep(10)
        assert await desk.who("hot") == second
        await cluster.crash(next(each for each in cluster.nodes if each.name == second))
        assert await desk.who("hot") == third

    run(scenario)


@pytest.mark.medium
@pytest.mark.parametrize("balancing", [None, rpcnet.ConsistentHash(spill_over=8)], ids=["default", "hash"])
def test_a_client_with_one_key_stays_at_its_owner_while_the_load_is_even(balancing):
    async def scenario(cluster):
        nodes = await started(cluster)
        reader, writer = [member.node for member in await cluster.start(2)]
        await cluster.converged()
        desk = rpcnet.ClusterClient(writer, balancing=balancing).stub(Desk)
        async with contextlib.AsyncExitStack() as stack:
            for node in nodes * 20:
                await stack.enter_async_context(reader.stub(Desk, node=node.id).stay("any"))
            await trio.sleep(20)
            reached = set()
            for _ in range(15):
                reached.update(await occupied(desk.stay, 1, "lobby"))
                await trio.sleep(1)
        assert reached == {order_of(writer, "lobby")[0]}

    run(scenario)


@pytest.mark.parametrize(
    "balancing",
    [None, rpcnet.ConsistentHash(spill_over=8), rpcnet.PreferZone("rack", then=rpcnet.ConsistentHash(spill_over=8))],
    ids=["default", "hash", "hash inside another strategy"],
)
def test_a_client_counts_the_calls_that_spill_over_and_no_others(balancing):
    async def scenario(cluster):
        nodes = {node.name: node for node in await started(cluster)}
        first, second, last = order_of(nodes["n0"], "hot")
        client = rpcnet.ClusterClient(nodes[last], balancing=balancing)
        reached = await occupied(client.stub(Desk).stay, 12)
        assert client.statistics().spill_overs == 12 - reached.count(first) > 0
        assert nodes[last].statistics().client.spill_overs == 0
        nodes[first].health.set_ready(False)
        await trio.sleep(10)
        assert await client.stub(Desk).who("hot") == second
        assert client.statistics().spill_overs == 12 - reached.count(first)

    run(scenario)


@pytest.mark.slow
def test_only_a_strategy_that_reads_keys_overrides_the_key_of_a_stub():
    class ByKey:
        uses_keys = True

        def select(self, workers):
            return next(node for node in workers.nodes if node.name == workers.key)

    async def scenario(cluster):
        node, *_ = await started(cluster)
        own = rpcnet.ClusterClient(node, balancing=ByKey())
        assert [await own.stub(Desk, key="n1").plain(), await own.stub(Desk).who("n2")] == ["n1", "n2"]
        in_turn = rpcnet.ClusterClient(node, balancing=rpcnet.RoundRobin())
        assert {await in_turn.stub(Desk, key="k").plain() for _ in range(3)} == {order_of(node, "k")[0]}
        assert {await node.stub(Desk, key=42).plain() for _ in range(8)} == {order_of(node, "42")[0]}
        with pytest.raises(rpcnet.ConfigError, match=r"key = 4\.2: must be a str, an int"):
            node.stub(Desk, key=4.2)

    run(scenario)


def batches_of(calls, **settings):
    """Make calls, given as their delay and their key, and return the start and the keys of each batch."""
    batches = []

    @rpcnet.service
    class Models:
        @rpcnet.rpc(key="model")
        @rpcnet.batched(**settings)
        async def run(self, model: list[int | str]) -> list[int | str]:
            batches.append((trio.current_time(), model))
            await trio.sleep(1)
            return model

    async def scenario(cluster):
        [started] = await cluster.start(1, services=lambda _: [Models()])
        begun = trio.current_time()

        async def call(delay, key):
            await trio.sleep(delay)
            assert await started.node.stub(Models).run(key) == key

        async with trio.open_nursery() as nursery:
            for delay, key in calls:
                nursery.start_soon(call, delay, key)
        batches[:] = [(round(at - begun), keys) for at, keys in batches]

    run(scenario)
    return batches


def test_a_batch_has_one_key_and_a_busy_key_does_not_starve_others():
    calls = [(number / 20, key) for number, key in enumerate(["a", "a", 1, "a", "1", "a", "a", "a", 1])]
    assert [keys for _, keys in batches_of(calls, max_size=3)] == [["a"], ["a"] * 3, [1, 1], ["1"], ["a"] * 2]


@pytest.mark.medium
def test_a_batch_waits_for_calls_of_its_own_key_unless_another_one_is_full():
    assert batches_of(enumerate("abab"), max_size=2, max_wait=20) == [(2, ["a", "a"]), (3, ["b", "b"])]
    assert batches_of(enumerate("abb"), max_size=2, max_wait=20) == [(2, ["a"]), (3, ["b", "b"])]
