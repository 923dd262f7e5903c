"""``end_if_moved`` ends the calls of a key that moves among the worker processes of a node."""

import contextlib
import os
import signal

import pytest
import trio
from _keyed_app import Chat
from _pools import PATIENCE, config, gil_held, needs_workers, pids, serving, sign, states, until

import rpcnet
from rpcnet._core.balancing.affinity import bucket_of, process_order
from rpcnet._processes import supervisor
from rpcnet._processes.keys import pool_keys

pytestmark = [needs_workers, pytest.mark.trio]
ROOMS = [f"room {number}" for number in range(12)]
OF_PROCESS = [[room for room in ROOMS if process_order(bucket_of(room), 2)[0] == index] for index in range(2)]


@pytest.fixture(autouse=True)
def patient_with_stalls(monkeypatch):
    monkeypatch.setattr(supervisor, "_LONG_STALL", PATIENCE)
    for module in (supervisor, pool_keys):
        monkeypatch.setattr(module, "KEYS_STAY", PATIENCE)


def pool():
    return rpcnet.ProcessPool("_keyed_app:Chat", workers=2)


class Subscribers:
    """Listens to each room, again after every error."""

    def __init__(self, chat):
        self._chat = chat
        self.pids = {}
        self.moved = []

    async def _listen(self, room):
        while True:
            try:
                async with self._chat.listen(room) as messages:
                    async for pid in messages:
                        self.pids[room] = pid
            except rpcnet.Unavailable as error:
                self.pids.pop(room, None)
                if error.key_has_moved:
                    self.moved.append(room)

    @contextlib.asynccontextmanager
    async def listening(self):
        async with trio.open_nursery() as nursery:
            for room in ROOMS:
                nursery.start_soon(self._listen, room)
            yield self
            nursery.cancel_scope.cancel()

    async def wait_until_in(self, first_pid, second_pid):
        """Wait until the rooms of the two processes have their subscribers in the processes with these ids."""
        expected = dict.fromkeys(OF_PROCESS[0], first_pid) | dict.fromkeys(OF_PROCESS[1], second_pid)
        await until(lambda: self.pids == expected)
        assert {room: await self._chat.where(room) for room in ROOMS} == expected


@pytest.mark.slow
async def test_subscribers_wait_for_a_late_start_and_follow_a_crash_and_a_reload(signs):
    workers, slow_start = pool(), signs / "slow 1"
    slow_start.touch()
    async with (
        rpcnet.Node("front", services=[workers], config=config()) as node,
        Subscribers(node.stub(Chat)).listening() as subscribers,
    ):
        first = pids(node)[0]
        await until(lambda: subscribers.pids == dict.fromkeys(OF_PROCESS[0], first))
        slow_start.unlink()
        await until(lambda: states(node) == ["ready"] * 2)
        await subscribers.wait_until_in(*pids(node))
        assert subscribers.moved == []

        slow_start.touch()
        os.kill(pids(node)[1], signal.SIGKILL)
        await subscribers.wait_until_in(first, first)
        assert subscribers.moved == []
        slow_start.unlink()
        await until(lambda: states(node) == ["ready"] * 2)
        await subscribers.wait_until_in(*pids(node))
        assert sorted(subscribers.moved) == sorted(OF_PROCESS[1])

        old_pids = set(pids(node))
        workers.reload()
        await until(lambda: not old_pids & set(pids(node)))  # An old process only exits when it has no calls.
        await subscribers.wait_until_in(*pids(node))


@pytest.mark.slow
async def test_subscribers_leave_a_process_that_is_not_ready_and_return_to_it():
    async with serving(pool()) as (node, _), Subscribers(node.stub(Chat)).listening() as subscribers:
        chat, (first, second), room = node.stub(Chat), pids(node), OF_PROCESS[0][0]
        await subscribers.wait_until_in(first, second)
        await chat.set_ready(room, ready=False)
        await subscribers.wait_until_in(second, second)
        await chat.set_ready(OF_PROCESS[1][0], ready=False)  # If no process is ready, each has its own keys again.
        await subscribers.wait_until_in(first, second)


@pytest.mark.slow
async def test_keys_stay_with_their_processes_while_one_is_blocked_and_one_is_replaced(monkeypatch):
    async def call(room):
        reached[room] = await chat.where(room)

    for module in (supervisor, pool_keys):
        monkeypatch.setattr(module, "KEYS_STAY", 0.1)
    workers, reached = pool(), {}
    async with serving(workers) as (node, _), trio.open_nursery() as nursery:
        chat, (first, second) = node.stub(Chat), pids(node)
        [supervising] = node._assembly._processes._supervisors
        await until(lambda: all(seat.current for seat in supervising._seats))
        replaced, blocked = (seat.current for seat in supervising._seats)
        with gil_held():
            nursery.start_soon(chat.block, OF_PROCESS[1][0])
            await sign(OF_PROCESS[1][0])
            for room in OF_PROCESS[1]:
                nursery.start_soon(call, room)
            await until(lambda: blocked.is_frozen and supervising._waiting.total() == len(OF_PROCESS[1]))

            supervising._ask_for_successor(replaced, "the test says so", False)
            in_first_seat = {first}
            while len(in_first_seat) == 1 or first in pids(node):
                in_first_seat.update([await chat.where(room) for room in OF_PROCESS[0]])
            assert in_first_seat == {first, pids(node)[0]}
            assert reached == {}
        await until(lambda: len(reached) == len(OF_PROCESS[1]))
        assert set(reached.values()) == {second}


@pytest.mark.slow
async def test_a_node_whose_only_process_is_blocked_keeps_its_keys(monkeypatch):
    monkeypatch.setattr(supervisor, "KEYS_STAY", 0.1)
    async with (
        serving(rpcnet.ProcessPool("_keyed_app:Chat", workers=1)) as (node, _),
        rpcnet.Node("back", services=[Chat()], seeds=[node.address], config=config()),
        trio.open_nursery() as nursery,
    ):
        await node.registry.wait_for(2)
        room = next(room for room in ROOMS if node.workers.owners(Chat, room)[0].name == "front")
        [supervising] = node._assembly._processes._supervisors

        async def expect_owner():
            assert [await node.stub(Chat).where(room)] == pids(node)

        with gil_held():
            nursery.start_soon(node.stub(Chat).block, room)
            await sign(room)
            nursery.start_soon(expect_owner)
            await until(lambda: supervising._waiting.total() == 1)  # The call has been given back, and has come again.
            assert node.workers.owners(Chat, room)[0].name == "front"


@pytest.mark.slow
async def test_subscribers_count_towards_max_calls_only_when_they_leave():
    async with serving(rpcnet.ProcessPool("_keyed_app:Chat", workers=1, max_calls=len(ROOMS) - 2)) as (node, _):
        [pid] = pids(node)
        async with Subscribers(node.stub(Chat)).listening() as subscribers:
            await until(lambda: subscribers.pids == dict.fromkeys(ROOMS, pid))
            assert await node.stub(Chat).where("lobby") == pid
            [supervising] = node._assembly._processes._supervisors
            assert not supervising._seats[0].current.needs_successor
        await until(lambda: pid not in pids(node))


async def test_an_idempotent_call_follows_its_key_to_another_process_of_the_same_node():
    async with (
        serving(pool()) as (node, _),
        rpcnet.Node("back", services=[Chat()], seeds=[node.address], config=config()),
        trio.open_nursery() as nursery,
    ):
        await node.registry.wait_for(2)
        candidates = (f"hall {number}" for number in range(100))
        room = next(room for room in candidates if node.workers.owners(Chat, room)[0].name == "front")
        owner, other = process_order(bucket_of(room), 2)

        async def give_up_keys():
            await sign(f"waits in {owner}")
            await node.stub(Chat).set_ready(room, ready=False)

        nursery.start_soon(give_up_keys)
        assert await node.stub(Chat).wait_until_owned_by(room, other) == "front"

        in_processes = node.stub(Chat, node="front")
        while await in_processes.owners_in_task(room) != ["front", "back"]:  # noqa: ASYNC110 - it hears of "back" later
            await trio.sleep(0.01)
        assert await in_processes.owners_in_thread(room) == [["front", "back"]] * 2
