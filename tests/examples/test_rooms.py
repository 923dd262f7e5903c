"""The rooms in a simulated cluster: they keep their messages and their subscribers while nodes come and go."""

import contextlib
import functools
import random
import time

import pytest
import trio

import rpcnet
from examples import rooms as example
from examples.rooms import Message, Room, Rooms, follow
from rpcnet.testing import Bounce, Restart, random_schedule, run

NAMES = [f"room {number}" for number in range(24)]
FOLLOWED = NAMES[::2]
"""The other rooms have no subscriber, whose calls could hide that a copy is missing."""


def services(_name):
    return [Rooms()]


@contextlib.asynccontextmanager
async def following(cluster, handles):
    """Yield a stub of a client outside the cluster, and what its subscribers have seen last."""
    seen = {}
    async with (
        rpcnet.connect_cluster([handle.address for handle in handles], security=cluster.security) as client,
        trio.open_nursery() as nursery,
    ):
        for name in FOLLOWED:
            nursery.start_soon(follow, client.stub(Rooms), name, functools.partial(seen.__setitem__, name))
        yield client.stub(Rooms), seen
        nursery.cancel_scope.cancel()


async def say_everywhere(rooms, text):
    message = Message(time.time(), text)
    for name in NAMES:
        await rooms.say(name, message)
    return message


async def read(rooms, name):
    async with rooms.listen(name) as changes:
        return await anext(changes)


async def two_join(cluster, _handles):
    await cluster.start(2, services=services)  # Some rooms lose both of their owners at once.


async def two_leave(cluster, handles):
    for handle in handles[:2]:
        await cluster.stop(handle)
        await trio.sleep(1)


async def rolling_restart(cluster, handles):
    for handle in handles:
        await cluster.stop(handle)
        await cluster.bounce(handle)
        await trio.sleep(1)


async def two_crash(cluster, handles):
    for handle in handles[:2]:
        await cluster.crash(handle)
        await trio.sleep(10)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("change", [two_join, two_leave, rolling_restart, two_crash])
def test_no_room_loses_a_message_or_a_subscriber(change, seed, caplog):
    async def scenario(cluster):
        handles = await cluster.start(3, services=services)
        await cluster.converged()
        async with following(cluster, handles) as (rooms, seen):
            before = await say_everywhere(rooms, "before")
            await change(cluster, handles)
            await trio.sleep(2)
            after = await say_everywhere(rooms, "after")
            await trio.sleep(0.5)
            assert seen == {name: [before, after] for name in FOLLOWED}
            assert [await read(rooms, name) for name in NAMES] == [[before, after]] * len(NAMES)

    run(scenario, seed=seed)
    assert "Traceback" not in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(10))
def test_owners_and_subscribers_agree_after_a_random_schedule(seed):
    schedule = random_schedule(seed, nodes=3, seconds=20)
    stores = {}
    accepted = {name: set() for name in NAMES}

    def remembered(node_name):
        stores[node_name] = Rooms()
        return [stores[node_name]]

    async def say(rooms, name, message):
        with trio.move_on_after(3), contextlib.suppress(rpcnet.Unavailable, rpcnet.NoWorkers):
            await rooms.say(name, message)
            accepted[name].add(message)

    async def talk(rooms, nursery):
        for number in range(80):
            await trio.sleep(0.25)
            nursery.start_soon(say, rooms, random.choice(NAMES), Message(time.time(), str(number)))

    async def scenario(cluster):
        handles = await cluster.start(3, services=remembered)
        await cluster.converged()
        async with following(cluster, handles) as (rooms, seen):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(talk, rooms, nursery)
                await cluster.play(schedule)
            await cluster.converged(within=60)
            await trio.sleep(15)

        has_lost_memory = any(isinstance(fault, Bounce | Restart) for fault in schedule.faults)
        assert any(accepted.values())
        for name in NAMES:
            copies = {node: store.rooms.get(name, Room()).messages for node, store in stores.items()}
            surviving = sorted(set().union(*copies.values()))
            owners = handles[0].node.workers.owners(Rooms, name)[:2]
            assert [copies[owner.name] for owner in owners] == [surviving, surviving]
            assert name not in FOLLOWED or seen[name] == surviving
            assert has_lost_memory or accepted[name] <= set(surviving)

    run(scenario, seed=seed, strict=True)


def test_rooms_and_their_messages_are_limited(monkeypatch):
    monkeypatch.setattr(example, "MAX_ROOMS", 1)
    monkeypatch.setattr(example, "MAX_MESSAGES", 2)
    first, second, third = (Message(sent_at, "") for sent_at in (1.0, 2.0, 3.0))

    async def scenario(cluster):
        [handle] = await cluster.start(1, services=services)
        rooms = handle.node.stub(Rooms)
        for message in (third, first, second, third):
            await rooms.say("only", message)
        assert await read(rooms, "only") == [second, third]
        with pytest.raises(rpcnet.ResourceExhausted, match="at most 1 rooms"):
            await rooms.say("another", first)

    run(scenario)
