"""``workers.owners`` names the nodes to which the calls of a key really go."""

import enum
import math
import uuid

import pytest
import trio
from hypothesis import given, settings
from hypothesis import strategies as st

import rpcnet
import rpcnet.ext.sync
from rpcnet.testing import run

Colour = enum.Enum("Colour", {"RED": "red", "BLUE": "blue"})
KEYS = [f"room {number}" for number in range(12)]


@rpcnet.service
class Rooms:
    @rpcnet.rpc(key="key", spill_over=math.inf)
    async def by_text(self, key: str) -> None: ...

    @rpcnet.rpc(key="key", spill_over=math.inf)
    async def by_number(self, key: int) -> None: ...

    @rpcnet.rpc(key="key", spill_over=math.inf)
    async def by_bytes(self, key: bytes) -> None: ...

    @rpcnet.rpc(key="key", spill_over=math.inf)
    async def by_uuid(self, key: uuid.UUID) -> None: ...

    @rpcnet.rpc(key="key", spill_over=math.inf)
    async def by_colour(self, key: Colour) -> None: ...

    @rpcnet.rpc
    async def ask_in_trio(self, key: str) -> list[str]:
        return names(rpcnet.current_node().workers.owners(Rooms, key))

    @rpcnet.rpc(asyncio=True)
    async def ask_in_asyncio(self, key: str) -> list[str]:
        return names(rpcnet.current_node().workers.owners(Rooms, key))

    @rpcnet.rpc
    def ask_in_thread(self, key: str) -> list[str]:
        return names(rpcnet.current_node().workers.owners(Rooms, key))

    @rpcnet.rpc
    def ask_blocking_client(self, key: str) -> list[str]:
        return names(rpcnet.ext.sync.current_node().workers.owners(Rooms, key))

    @rpcnet.rpc
    @rpcnet.batched(max_size=2)
    def ask_in_batch(self, key: list[str]) -> list[list[str]]:
        return [names(rpcnet.current_node().workers.owners(Rooms, item)) for item in key]


METHODS = {str: "by_text", int: "by_number", bytes: "by_bytes", uuid.UUID: "by_uuid", Colour: "by_colour"}
ANY_KEY = st.text(max_size=8) | st.integers() | st.binary(max_size=17) | st.uuids() | st.sampled_from(Colour)
CHANGES = ["nothing", "not ready", "drain", "leave", "crash", "pause"]


def names(nodes):
    return [node.name for node in nodes]


async def first_choice(node, key, where):
    """Call with a new client, which has seen no failure, and return the node of its first attempt, if any."""
    client = rpcnet.ClusterClient(node, retry=rpcnet.RetryPolicy(max_attempts=1))
    method = getattr(client.stub(Rooms, where=where, timeout=0.01), METHODS[type(key)])
    try:
        await method(key)
    except rpcnet.NoWorkers:
        return []
    except rpcnet.Unavailable, rpcnet.DeadlineExceeded:
        pass  # The registry does not know yet that the owner is down.
    return list(client.statistics().per_node)


@pytest.mark.slow
@settings(max_examples=15)
@given(
    changes=st.lists(st.sampled_from(CHANGES), min_size=1, max_size=4),
    keys=st.lists(ANY_KEY, min_size=6, max_size=6),
    where=st.sampled_from(["", "", "zone=0", "zone!=0", "zone=none"]),
    seed=st.integers(0, 1000),
)
def test_the_first_owner_is_where_a_call_goes(changes, keys, where, seed):
    async def scenario(cluster):
        zone_of = lambda name: {"zone": str(int(name[1:]) % 2)}  # noqa: E731
        workers = await cluster.start(len(changes), services=lambda _: [Rooms()], tags=zone_of)
        caller, _ = await cluster.start(2)
        await cluster.converged()
        for worker, change in zip(workers, changes, strict=True):
            if change == "not ready":
                worker.node.health.set_ready(False)
            elif change == "drain":
                await worker.node.drain()
            elif change == "leave":
                await cluster.stop(worker)
            elif change == "crash":
                await cluster.crash(worker)
            elif change == "pause":
                cluster.pause(worker)
        for _ in range(12):  # The nodes that are down become suspected, lose their keys, and fail.
            for key in keys:
                owners = [owner.id for owner in caller.node.workers.owners(Rooms, key, where)]
                assert await first_choice(caller.node, key, where) == owners[:1]
            await trio.sleep(0.7)

    run(scenario, seed=seed)


@pytest.mark.medium
def test_a_suspected_node_keeps_its_keys_for_two_seconds_and_the_second_owner_gets_them():
    async def scenario(cluster):
        handles = await cluster.start(4, services=lambda _: [Rooms()])
        await cluster.converged()
        before = names(handles[0].node.workers.owners(Rooms, "lobby"))
        by_name = {handle.name: handle for handle in handles}
        assert sorted(before) == sorted(by_name)
        observer = by_name[before[-1]].node
        async with observer.events(rpcnet.NodeSuspected) as events:
            cluster.pause(by_name[before[0]])
            await anext(events)
        await trio.sleep(1.9)
        assert names(observer.workers.owners(Rooms, "lobby")) == before
        await trio.sleep(0.2)
        assert names(observer.workers.owners(Rooms, "lobby")) == before[1:]

    run(scenario)


@pytest.mark.medium
def test_every_kind_of_handler_and_client_gets_the_same_owners():
    async def scenario(cluster):
        first, *_ = await cluster.start(3, services=lambda _: [Rooms()])
        await cluster.converged()
        expected = [names(first.node.workers.owners(Rooms, key)) for key in KEYS]
        assert len({owners[0] for owners in expected}) == 3
        async with rpcnet.connect_cluster([first.address], security=cluster.security) as client:
            assert [names(client.workers.owners("Rooms", key)) for key in KEYS] == expected
            for kind in ("in_trio", "in_asyncio", "in_thread", "blocking_client", "in_batch"):
                ask = getattr(client.stub(Rooms), f"ask_{kind}")
                assert [await ask(key) for key in KEYS] == expected

    run(scenario)


def test_wrong_arguments_are_rejected_even_without_workers():
    async def scenario(cluster):
        [handle] = await cluster.start(1)
        owners = handle.node.workers.owners
        assert owners(Rooms, "lobby") == ()
        for key in (None, 1.5, ("a",), ["a"], 10**5000):
            with pytest.raises(rpcnet.ConfigError, match=r"^key = .*: must be a str, an int, bytes, a UUID or a mem"):
                owners(Rooms, key)
        with pytest.raises(rpcnet.ConfigError, match="dict is not a service"):
            owners(dict, "lobby")
        with pytest.raises(rpcnet.ConfigError, match="column"):
            owners(Rooms, "lobby", where="zone=(")

    run(scenario)
