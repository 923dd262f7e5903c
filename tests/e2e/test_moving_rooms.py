"""Subscribers and state follow their keys among real nodes with worker processes, also for a released client."""

import contextlib
import functools
import json
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest
import trio
from _peer import PATIENCE, config, eventually
from _room_chat import ROOMS, Chat, Traffic

import rpcnet
from examples.rooms import COPY_INTERVAL, Message, Rooms, follow
from test_released_api import RELEASES, unpack_release

pytestmark = [pytest.mark.trio, pytest.mark.skipif(sys.platform == "win32", reason="Windows has no worker processes")]
ROOT = Path(__file__).resolve().parents[2]
APP_PATH = os.pathsep.join(str(ROOT / folder) for folder in (".", "tests/e2e", "tests/sim"))
RELEASED_SUBSCRIBER = """
import sys
from typing import AsyncIterator
import rpcnet, trio

@rpcnet.service
class Chat:  # It learns of the key from the nodes.
    @rpcnet.rpc
    async def listen(self, room: str | None) -> AsyncIterator[int | str]: ...

async def listen(chat, room):
    while True:
        try:
            async with chat.listen(room) as messages:
                async for message in messages:
                    print(f"{room}={message}", flush=True)
        except rpcnet.Unavailable:
            pass

async def main(seed, *rooms):
    print(f"rpcnet={rpcnet.__file__}", flush=True)
    async with rpcnet.connect_cluster([seed]) as cluster, trio.open_nursery() as nursery:
        for room in rooms:
            nursery.start_soon(listen, cluster.stub(Chat), room)

trio.run(main, *sys.argv[1:])
"""


@pytest.fixture(autouse=True)
def secret(monkeypatch):
    monkeypatch.setenv("RPCNET_SECRET", "a secret for one test only, long enough")


@contextlib.asynccontextmanager
async def running(*arguments, cwd, **variables):
    process = await trio.lowlevel.open_process(
        [sys.executable, *arguments], cwd=cwd, env=os.environ | variables, stdout=subprocess.PIPE
    )
    try:
        yield process
    finally:
        process.kill()
        with trio.CancelScope(shield=True):
            await process.wait()
            await process.stdout.aclose()


async def lines_of(process):
    begun = b""
    async for chunk in process.stdout:
        *lines, begun = (begun + chunk).split(b"\n")
        for line in lines:
            yield line.decode()


class Nodes:
    """Starts and stops ``rpcnet run`` with two worker processes."""

    def __init__(self, seed, stack):
        self._seed, self._stack = seed, stack
        self._processes = {}

    async def start(self, name):
        options = ("--name", name, "--bind", "127.0.0.1:0", "--seed", self._seed, "--workers", "2", "--json")
        command = running("-m", "rpcnet", "run", "_rooms_app:services", *options, cwd=ROOT, PYTHONPATH=APP_PATH)
        self._processes[name] = await self._stack.enter_async_context(command)
        async with contextlib.aclosing(lines_of(self._processes[name])) as lines:
            while (said := json.loads(await anext(lines)))["event"] == "starting":  # on a busy machine
                pass
            assert said["name"] == name

    async def stop(self, name, number=signal.SIGTERM):
        process = self._processes.pop(name)
        process.send_signal(number)
        assert await process.wait() == (0 if number == signal.SIGTERM else -number)


@pytest.mark.release
async def test_rooms_and_subscribers_survive_every_change_of_nodes_and_worker_processes():
    async def join():
        await nodes.start("d")

    async def leave():
        await nodes.stop("d")

    async def rolling_restart():
        for name in "abc":
            await nodes.stop(name)
            await nodes.start(name)
            await trio.sleep(2)

    async def killed_process():
        os.kill(await writer.stub(Chat).pid(ROOMS[0]), signal.SIGKILL)

    async def crash():
        await nodes.stop("b", signal.SIGKILL)
        await eventually(lambda: len(writer.workers.owners(Chat, "")) == len(reader.workers.owners(Chat, "")) == 2)

    async def check_rooms():
        said.append(Message(time.time(), "hello"))
        for room in ROOMS:
            await writer.stub(Rooms).say(room, said[-1])
        with trio.move_on_after(PATIENCE):
            await eventually(lambda: seen == dict.fromkeys(followed, said))
        assert seen == dict.fromkeys(followed, said)
        for room in ROOMS:
            assert await writer.stub(Rooms).exchange(room, []) == said

    said, seen, followed = [], {}, ROOMS[::2]
    async with (
        rpcnet.Node("writer", bind="127.0.0.1:0") as writer,
        rpcnet.connect_cluster([writer.address]) as reader,
        contextlib.AsyncExitStack() as stack,
        trio.open_nursery() as nursery,
    ):
        nodes = Nodes(writer.address, stack)
        for name in "abc":
            await nodes.start(name)
        await eventually(lambda: len(writer.workers.owners(Chat, "")) == 3)
        for room in followed:
            nursery.start_soon(follow, reader.stub(Rooms), room, functools.partial(seen.__setitem__, room))
        traffic = Traffic([reader, writer], [writer, reader])
        traffic.start(nursery)
        await check_rooms()
        await trio.sleep(3)

        for change in (join, leave, rolling_restart, killed_process, crash):
            begun = trio.current_time()
            await change()
            settled = trio.current_time() + 2 * COPY_INTERVAL
            await trio.sleep_until(settled + 6)
            lost = traffic.share_lost(begun, settled + 5)
            print(f"{change.__name__}: {lost:.2%} lost in {settled + 5 - begun:.0f} s")
            assert traffic.share_lost(settled, settled + 5) == 0
            assert change is crash or lost < 0.01
            await check_rooms()
        nursery.cancel_scope.cancel()


@pytest.mark.slow
@pytest.mark.parametrize("workers", [pytest.param(0, marks=pytest.mark.release), 1])
async def test_the_subscribers_of_a_released_client_follow_their_rooms(workers, tmp_path):
    def node(name, *seeds):
        service = rpcnet.ProcessPool("_room_chat:Chat", workers=workers) if workers else Chat()
        return rpcnet.Node(name, bind="127.0.0.1:0", seeds=seeds, services=[service], config=config())

    async def expect_subscribers_at_owners():
        expected = {room: first.workers.owners(Chat, room)[0].name for room in ROOMS}
        subscribed_again = []
        while {room: heard.get(room) for room in ROOMS} != expected:
            room, _, heard[room] = (await anext(lines)).partition("=")
            subscribed_again.append(room)
        return {*subscribed_again}, {room for room in ROOMS if expected[room] == "second"}

    unpack_release(RELEASES[-1], tmp_path)
    heard = {}
    with trio.fail_after(3 * PATIENCE):
        async with (
            node("first") as first,
            running("-c", RELEASED_SUBSCRIBER, first.address, *ROOMS, cwd=tmp_path, RPCNET_ENGINE="aioquic") as client,
            contextlib.aclosing(lines_of(client)) as lines,
        ):
            assert await anext(lines) == f"rpcnet={tmp_path / 'rpcnet' / '__init__.py'}"
            await expect_subscribers_at_owners()
            async with node("second", first.address):
                await eventually(lambda: len(first.workers.owners(Chat, "")) == 2)
                subscribed_again, moved = await expect_subscribers_at_owners()
                assert subscribed_again == moved != set()
            await eventually(lambda: len(first.workers.owners(Chat, "")) == 1)
            subscribed_again, _ = await expect_subscribers_at_owners()
            assert subscribed_again == moved
