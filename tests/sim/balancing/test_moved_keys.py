"""``@rpc(end_if_moved=True)`` ends a call when its key gets another owner.

``tests/combinations`` has every kind of handler, shape and caller, and ``tests/processes`` has worker processes.
"""

import contextlib
import dataclasses
import itertools
import logging
from collections.abc import AsyncIterator

import pytest
import trio
from _room_chat import FOLLOWS, ROOMS, Chat, Traffic

import rpcnet
from rpcnet.testing import random_schedule, run


@dataclasses.dataclass
class UncheckedTicket:
    room: str


@rpcnet.service(name="Chat")
class ChatWithoutValidator:
    """Sends a key that the node's validator changes. It also has to learn of the key from the node."""

    @rpcnet.rpc
    async def enter(self, ticket: UncheckedTicket) -> AsyncIterator[str]: ...


def chats(_name):
    return [Chat()]


async def started(cluster, count=3):
    """Return the handles of some nodes with the service, and a node that only calls."""
    handles = await cluster.start(count, services=chats)
    [caller] = await cluster.start(1)
    await cluster.converged()
    return handles, caller.node


def owner_of(client, room):
    return client.workers.owners(Chat, room)[0].name


class Listener:
    """One stream, which is not opened again."""

    def __init__(self):
        self.node = self.error = self.began_at = self.ended_at = None

    async def run(self, stream, *, task_status):
        try:
            async with stream as messages:
                self.node = await anext(messages)
                self.began_at = trio.current_time()
                task_status.started(self)
                await anext(messages)
        except rpcnet.Unavailable as error:
            self.error = error
            self.ended_at = trio.current_time()


@contextlib.asynccontextmanager
async def listening(streams):
    async with trio.open_nursery() as nursery:
        yield [await nursery.start(Listener().run, stream) for stream in streams]
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("way", ["argument", "key of the stub", "validated field"])
def test_a_join_ends_exactly_the_calls_whose_keys_have_moved(way):
    async def scenario(cluster):
        handles, node = await started(cluster, 2)
        open_stream = {
            "argument": node.stub(Chat).listen,
            "key of the stub": lambda room: node.stub(Chat, key=room).listen("another"),
            "validated field": lambda room: node.stub(ChatWithoutValidator).enter(UncheckedTicket(room)),
        }[way]
        unaffected = [*map(node.stub(Chat).stay, ROOMS[:8]), *[node.stub(Chat).listen(None) for _ in range(8)]]
        async with listening(map(open_stream, ROOMS)) as listeners, listening(unaffected) as others:
            await handles[0].node.update_tags({"irrelevant": "1"})
            await trio.sleep(3)
            assert not any(listener.error for listener in listeners)
            [new] = await cluster.start(1, services=chats)
            joined_at = trio.current_time()
            await trio.sleep(3)
        has_moved = [owner_of(node, room) == new.name for room in ROOMS]
        assert 0 < sum(has_moved) < len(ROOMS)
        assert [listener.error is not None for listener in listeners] == has_moved
        assert not any(listener.error for listener in others)
        for listener in itertools.compress(listeners, has_moved):
            assert listener.ended_at < joined_at + 0.5
            assert "has moved to another owner" in listener.error.message
            assert listener.error.key_has_moved
            assert not listener.error.never_ran

    run(scenario)


@pytest.mark.medium
@pytest.mark.parametrize("change", ["drain", "not ready"])
def test_a_node_that_gives_up_its_keys_ends_even_a_new_call_immediately_and_cancels_its_handler(change):
    async def scenario(cluster):
        chat = Chat()
        [owner] = await cluster.start(1, services=lambda _: [chat])
        _, node = await started(cluster, 1)
        room = next(room for room in ROOMS if owner_of(node, room) == owner.name)
        owner.node.measure_calls()
        async with listening([node.stub(Chat).listen(room)]) as [listener]:
            if change == "drain":
                await owner.node.drain()
            else:
                owner.node.health.set_ready(False, "Chat")
            await trio.sleep(0.05)
            assert listener.error.key_has_moved
            assert chat.listeners == {room: {}}
        assert owner.node.statistics().served["Chat.listen"].statuses == {rpcnet.Status.UNAVAILABLE: 1}

    run(scenario)


@pytest.mark.medium
def test_a_call_at_another_node_has_a_second_in_which_that_node_may_become_its_owner():
    async def scenario(cluster):
        handles, node = await started(cluster)
        first, second, third = [owner.name for owner in node.workers.owners(Chat, "lobby")]
        assert await node.stub(Chat, node=third).poll("lobby", 0.9) == third
        streams = [node.stub(Chat, node=name).listen("lobby") for name in (second, third)]
        async with listening(streams) as (early, astray):
            next(handle for handle in handles if handle.name == first).node.health.set_ready(False)
            await trio.sleep(10)
        assert early.error is None
        assert astray.ended_at - astray.began_at == pytest.approx(1, abs=0.01)
        assert "a selector, node= or a strategy leads it away" in astray.error.message

    run(scenario)


@pytest.mark.medium
def test_calls_return_to_an_owner_that_was_only_suspected():
    async def scenario(cluster):
        handles, node = await started(cluster)
        first, second, _ = [owner.name for owner in node.workers.owners(Chat, "lobby")]
        by_name = {handle.name: handle for handle in handles}
        cluster.pause(by_name[first])
        while any(owner_of(view, "lobby") == first for view in (node, by_name[second].node)):  # noqa: ASYNC110
            await trio.sleep(0.05)  # No event marks the end of the two seconds for which a suspect keeps its keys.
        async with listening([node.stub(Chat).listen("lobby")]) as [listener]:
            assert listener.node == second
            cluster.resume(by_name[first])
            await trio.sleep(5)
        assert "has moved" in listener.error.message

    run(scenario)


@pytest.mark.medium
@pytest.mark.parametrize("change", ["new owner", "drain"])
def test_a_call_that_waits_for_a_slot_runs_only_at_the_new_owner_although_it_is_not_idempotent(change):
    async def scenario(cluster):
        old_chat, new_chat = Chat(), Chat()
        [old] = await cluster.start(1, services=lambda _: [old_chat])
        [new] = await cluster.start(1, services=lambda _: [new_chat])
        _, node = await started(cluster, 0)
        first, waiting, *_ = (room for room in ROOMS if owner_of(node, room) == old.name)
        if change == "new owner":
            waiting = next(room for room in ROOMS if owner_of(node, room) == new.name)
            new.node.health.set_ready(False)
            await trio.sleep(3)
        errors = {}

        async def call(room):
            with pytest.raises(rpcnet.Unavailable) as raised:
                await node.stub(Chat).alone(room)
            errors[room] = raised.value.never_ran

        async with trio.open_nursery() as nursery:
            for room in (first, waiting):
                nursery.start_soon(call, room)
                await trio.sleep(2)
            assert old.node.statistics().waiting_calls == {"Chat": 1}
            if change == "drain":
                await old.node.drain()
            else:
                new.node.health.set_ready(True)
            await trio.sleep(4)
            assert errors == ({first: False} if change == "drain" else {})
            assert not any(old.node.statistics().waiting_calls.values())
            nursery.cancel_scope.cancel()
        await trio.sleep(1)
        assert [list(chat.listeners["alone"]) for chat in (old_chat, new_chat)] == [[first], [waiting]]
        assert old.node.statistics().active_calls == 0

    run(scenario)


@pytest.mark.medium
@pytest.mark.parametrize("seconds", [0.9, 10], ids=["shorter than the grace", "long"])
@pytest.mark.parametrize("change", ["join", "not ready"])
def test_an_idempotent_call_is_retried_at_the_new_owner(change, seconds):
    async def scenario(cluster):
        handles, node = await started(cluster, 2)
        answers = {}

        async def poll(room):
            answers[room] = await node.stub(Chat).poll(room, seconds)

        before = {room: owner_of(node, room) for room in ROOMS[:12]}
        async with trio.open_nursery() as nursery:
            for room in before:
                nursery.start_soon(poll, room)
            await trio.sleep(0.1)
            if change == "join":
                await cluster.start(1, services=chats)
            else:
                handles[0].node.health.set_ready(False)
        assert answers == {room: owner_of(node, room) for room in before} != before

    run(scenario)


@pytest.mark.medium
def test_a_retry_stays_at_an_owner_that_has_failed_the_call_once():
    reached = []

    @rpcnet.service
    class Flaky:
        @rpcnet.rpc(key="room", idempotent=True, **FOLLOWS)
        async def poll(self, room: str) -> None:
            reached.append(rpcnet.current_node().name)
            if len(reached) == 1:
                raise rpcnet.Unavailable("once")
            await trio.sleep(5)

    async def scenario(cluster):
        [handle, _] = await cluster.start(2, services=lambda _: [Flaky()])
        await cluster.converged()
        await handle.node.stub(Flaky).poll("lobby")
        assert reached == [handle.node.workers.owners(Flaky, "lobby")[0].name] * 2

    run(scenario)


@pytest.mark.medium
def test_a_standalone_server_owns_every_key_until_it_drains():
    async def scenario(cluster):
        async with (
            rpcnet.Server([Chat()], security=cluster.security) as server,
            rpcnet.connect(server.address, security=cluster.security) as connection,
            listening(map(connection.stub(Chat).listen, ROOMS[:4])) as listeners,
        ):
            await trio.sleep(5)
            assert not any(listener.error for listener in listeners)
            await server.drain()
            await trio.sleep(0.1)
            assert all(listener.error.key_has_moved for listener in listeners)

    run(scenario)


@pytest.mark.medium
def test_a_handler_that_passes_the_error_on_does_not_say_that_its_own_key_has_moved():
    async def scenario(cluster):
        handles, node = await started(cluster, 2)
        owner, other = sorted(handles, key=lambda handle: handle.name != owner_of(node, "lobby"))
        async with trio.open_nursery() as nursery:

            async def give_up_keys():
                await trio.sleep(2)
                owner.node.health.set_ready(False)

            nursery.start_soon(give_up_keys)
            with pytest.raises(rpcnet.Unavailable, match="has moved") as raised:
                await node.stub(Chat, node=other.name).relay("lobby")
        assert not raised.value.key_has_moved

    run(scenario)


async def join(cluster, handles):
    await cluster.start(1, services=chats)


async def leave(cluster, handles):
    await cluster.stop(handles[1])


async def restart_all(cluster, handles):
    for handle in handles:
        await cluster.stop(handle)
        await trio.sleep(2)
        await cluster.bounce(handle)
        await trio.sleep(5)


async def crash(cluster, handles):
    await cluster.crash(handles[1])
    await trio.sleep(10)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("change", [join, leave, restart_all, crash])
def test_a_chat_loses_few_messages_and_no_subscriber(change, seed, caplog):
    async def scenario(cluster):
        handles, reader = await started(cluster)
        [writer] = await cluster.start(1)
        async with (
            rpcnet.connect_cluster([reader.address], security=cluster.security) as outside_reader,
            rpcnet.connect_cluster([handles[0].address], security=cluster.security) as outside_writer,
            trio.open_nursery() as nursery,
        ):
            traffic = Traffic([reader, outside_reader], [writer.node, outside_writer])
            traffic.start(nursery)
            await trio.sleep(3)
            begun = trio.current_time()
            await change(cluster, handles)
            settled = trio.current_time() + 5
            await trio.sleep(21)
            nursery.cancel_scope.cancel()
        assert traffic.share_lost(settled, settled + 15) == 0
        if change is not crash:
            assert traffic.share_lost(begun, settled + 15) < 0.01
            assert [record.message for record in caplog.records if record.levelno >= logging.WARNING] == []

    run(scenario, seed=seed)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(10))
def test_no_subscriber_stays_cut_off_after_a_random_schedule(seed):
    async def scenario(cluster):
        handles = await cluster.start(3, services=chats)
        await cluster.converged()
        seeds = [handle.address for handle in handles]
        async with (
            rpcnet.connect_cluster(seeds, security=cluster.security) as reader,
            rpcnet.connect_cluster(seeds[::-1], security=cluster.security) as writer,
            trio.open_nursery() as nursery,
        ):
            traffic = Traffic([reader], [writer])
            traffic.start(nursery)
            await cluster.play(random_schedule(seed, nodes=3, seconds=15))
            await cluster.converged(within=60)
            settled = trio.current_time() + 10
            await trio.sleep(16)
            nursery.cancel_scope.cancel()
        assert traffic.share_lost(settled, settled + 5) == 0

    run(scenario, seed=seed)


@pytest.mark.medium
def test_moved_keys_are_not_held_against_their_node(caplog):
    async def scenario(cluster):
        (stable, changing), node = await started(cluster, 2)
        breaker = rpcnet.CircuitBreaker(failures=1)
        clients = [rpcnet.ClusterClient(caller, breaker=breaker) for caller in (node, stable.node, changing.node)]
        for is_ready in (False, True, False):
            async with listening([client.stub(Chat).listen(room) for client in clients for room in ROOMS]) as listeners:
                changing.node.health.set_ready(is_ready)
                await trio.sleep(3)
            assert sum(listener.error is not None for listener in listeners) >= 18
        assert [client.statistics().ejections for client in clients] == [0, 0, 0]
        assert [handle.node.statistics().avoided for handle in (stable, changing)] == [(), ()]
        assert caplog.text == ""

    run(scenario)
