"""Keys in a cluster of released and current nodes, and from the command line."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import AsyncIterator

import pytest
import trio
from _peer import PATIENCE

import rpcnet
from test_released_api import LAST_RELEASE, unpack_release

PROGRAM = """
import sys
from typing import AsyncIterator
import rpcnet, trio

@rpcnet.service
class Rooms:
    @rpcnet.rpc
    async def where(self, room: str) -> str:
        return "released"

    @rpcnet.rpc
    async def listen(self, room: str, more: int = 0) -> AsyncIterator[str]:  # so that it reads the other description
        yield "released"

async def main(seed):
    async with rpcnet.Node("released", bind="127.0.0.1:0", seeds=[seed], services=[Rooms()]) as node:
        await node.registry.wait_for(2)
        rooms = node.stub(Rooms, node="current", key="ignored")
        async with rooms.listen("a") as heard:
            print(rpcnet.__file__, await rooms.where("a"), await anext(heard), flush=True)
        await trio.to_thread.run_sync(sys.stdin.read)

trio.run(main, sys.argv[1])
"""
CONFIG = rpcnet.NodeConfig(join_timeout=PATIENCE, drain_timeout=1.0, leave_timeout=0.2)
KEYS = [f"room {number}" for number in range(10)]


@rpcnet.service
class Rooms:
    @rpcnet.rpc(key="room")
    async def where(self, room: str) -> str:
        return rpcnet.current_call().node.name

    @rpcnet.rpc(key="room", end_if_moved=False)
    async def listen(self, room: str) -> AsyncIterator[str]:
        yield rpcnet.current_call().node.name


@pytest.fixture(autouse=True)
def secret(monkeypatch):
    monkeypatch.setenv("RPCNET_SECRET", "a secret for one test only, long enough")


async def both_are_workers(node):
    while len(node.workers.workers()) < 2:  # noqa: ASYNC110 - a loaded machine makes nodes degraded for a while
        await trio.sleep(0.05)


@pytest.mark.slow
@pytest.mark.trio
@pytest.mark.skipif(sys.platform == "win32", reason="Windows has no worker processes")
@pytest.mark.parametrize("release", LAST_RELEASE)
async def test_a_released_node_calls_a_method_with_a_key_and_owns_keys_itself(release, tmp_path):
    unpack_release(release, tmp_path)
    pool = rpcnet.ProcessPool(f"{__name__}:Rooms", workers=1)
    env, pipe = {**os.environ, "RPCNET_ENGINE": "aioquic"}, subprocess.PIPE
    with trio.fail_after(3 * PATIENCE):
        async with rpcnet.Node("current", bind="127.0.0.1:0", services=[pool], config=CONFIG) as node:
            command = [sys.executable, "-c", PROGRAM, node.address]
            released = await trio.lowlevel.open_process(command, cwd=tmp_path, env=env, stdin=pipe, stdout=pipe)
            try:
                line = b""
                while not line.endswith(b"\n"):
                    line += await released.stdout.receive_some() or b"it has ended\n"
                assert line.decode().split() == [str(tmp_path / "rpcnet" / "__init__.py"), "current", "current"]
                rooms, reached = node.stub(Rooms, metadata={"a": "b"}), set()
                while reached != {"current", "released"}:
                    await both_are_workers(node)
                    reached = {await rooms.where(key) for key in KEYS}
                async with node.stub(Rooms, node="released").listen("a") as heard:
                    assert await anext(heard) == "released"
            finally:
                released.kill()
                with trio.CancelScope(shield=True):
                    await released.wait()
                    await released.stdin.aclose()
                    await released.stdout.aclose()


@pytest.mark.slow
@pytest.mark.trio
async def test_the_command_line_calls_the_owner_of_a_key_unless_a_node_is_named(monkeypatch):
    async def call(*arguments):
        command = [sys.executable, "-m", "rpcnet", "call", "Rooms.where", *arguments]
        return (await trio.run_process(command, capture_stdout=True)).stdout.decode().strip()

    monkeypatch.delenv("RPCNET_NODE", raising=False)
    options = {"bind": "127.0.0.1:0", "config": CONFIG}
    with trio.fail_after(3 * PATIENCE):
        async with (
            rpcnet.Node("a", services=[Rooms()], **options) as a,
            rpcnet.Node("b", services=[Rooms()], seeds=[a.address], **options),
        ):
            keys = []
            while not keys:
                await both_are_workers(a)
                keys = [key for key in KEYS if await a.stub(Rooms).where(key) == "b"]
            assert await call(f"room={keys[0]}", "--seed", a.address) == '"b"'
            assert await call(f"room={keys[0]}", "--seed", a.address, "--node", "a") == '"a"'
