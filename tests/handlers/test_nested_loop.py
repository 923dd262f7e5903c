"""The loop of trio-asyncio, in which a Trio program serves asyncio services, on today's asyncio."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest
import trio

import rpcnet

SECURITY = rpcnet.Security.shared_secret(bytes(range(32)))


@rpcnet.service(asyncio=True)
class Worker:
    @rpcnet.rpc
    async def through_socket(self, text: str) -> str:
        async def shout(reader, writer):
            writer.write((await reader.readline()).upper())
            writer.close()

        async with await asyncio.start_server(shout, "127.0.0.1") as server:
            reader, writer = await asyncio.open_connection(*server.sockets[0].getsockname())
            writer.write(text.encode() + b"\n")
            answer = await reader.read()
            writer.close()
        return answer.decode().strip()

    @rpcnet.rpc
    async def through_process(self, text: str) -> str:
        pipe = subprocess.PIPE
        child = await asyncio.create_subprocess_exec(
            sys.executable, "-c", "print(input().upper())", stdin=pipe, stdout=pipe
        )
        return (await child.communicate(text.encode()))[0].decode().strip()

    @rpcnet.rpc
    async def through_thread(self, text: str) -> str:
        loop = asyncio.get_running_loop()

        def shout():
            return asyncio.run_coroutine_threadsafe(asyncio.sleep(0, text.upper()), loop).result()

        return await asyncio.to_thread(shout)

    @rpcnet.rpc
    async def through_executor(self, text: str) -> str:
        with ThreadPoolExecutor() as pool:
            return await asyncio.get_running_loop().run_in_executor(pool, text.upper)

    @rpcnet.rpc
    async def through_timeout(self, text: str) -> str:
        try:
            async with asyncio.timeout(0.01), asyncio.TaskGroup() as group:
                group.create_task(asyncio.Event().wait())
        except TimeoutError:
            return text.upper()
        return "not cancelled"


@pytest.mark.quick
@pytest.mark.parametrize("way", ["socket", "process", "thread", "executor", "timeout"])
async def test_a_handler_can_use_what_asyncio_offers(way):
    async with rpcnet.Node(services=[Worker()], security=SECURITY) as node:
        with trio.fail_after(30):
            assert await getattr(node.stub(Worker), f"through_{way}")("hello") == "HELLO"


async def test_the_loops_of_two_nodes_take_turns_and_trio_sees_neither():
    async def call(node):
        for _ in range(5):
            assert await node.stub(Worker).through_socket("hello") == "HELLO"
            with pytest.raises(RuntimeError, match="no running event loop"):
                asyncio.get_running_loop()

    async with (
        rpcnet.Node(services=[Worker()], security=SECURITY) as first,
        rpcnet.Node(services=[Worker()], security=SECURITY) as second,
        trio.open_nursery() as nursery,
    ):
        nursery.start_soon(call, first)
        nursery.start_soon(call, second)


@pytest.mark.medium
def test_the_import_leaves_asyncio_as_it_was():
    program = """
import asyncio
from rpcnet._asyncio.trio_asyncio_import import import_trio_asyncio

def names():
    return [dict(vars(module)) for module in (asyncio, asyncio.events, asyncio.tasks)]

async def main():
    return type(asyncio.get_running_loop()).__module__

before = names()
import_trio_asyncio()
assert names() == before
print(asyncio.run(main()))
"""
    done = subprocess.run([sys.executable, "-W", "error", "-c", program], capture_output=True, text=True, check=False)
    assert done.stdout.startswith("asyncio."), done.stderr


@pytest.mark.medium
def test_two_threads_may_need_their_first_loop_at_the_same_moment():
    program = """
import asyncio, threading, trio
from concurrent.futures import ThreadPoolExecutor
from rpcnet._asyncio.trio_asyncio_import import import_trio_asyncio

both = threading.Barrier(2)

async def main(number):
    both.wait()
    async with import_trio_asyncio().open_loop() as loop:
        return await loop.run_aio_coroutine(asyncio.sleep(0.01, number))

with ThreadPoolExecutor(2) as pool:
    print(*pool.map(trio.run, [main] * 2, [1, 2]))
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False, timeout=120)
    assert done.stdout.split() == ["1", "2"], done.stderr
