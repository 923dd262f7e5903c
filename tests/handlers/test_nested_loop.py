"""The loop of trio-asyncio, in which a Trio program serves asyncio services, on today's asyncio."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest
import trio

import rpcnet
from _trio_asyncio import trio_asyncio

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


async def test_a_program_can_use_the_adapters_of_trio_asyncio_beside_a_node():
    async def numbers():
        for number in (1, 2):
            yield await asyncio.sleep(0.001, number)

    async def call_from_asyncio():
        return await trio_asyncio.trio_as_aio(node.stub(Worker).through_thread)("hello")

    async def mixed():
        await trio.lowlevel.checkpoint()
        return await asyncio.sleep(0.001, "mixed")

    async with rpcnet.Node(services=[Worker()], security=SECURITY) as node, trio_asyncio.open_loop() as loop:
        assert await trio_asyncio.aio_as_trio(call_from_asyncio)() == "HELLO"
        assert [number async for number in trio_asyncio.aio_as_trio(numbers())] == [1, 2]
        assert [number async for number in trio_asyncio.run_aio_generator(loop, numbers())] == [1, 2]
        async with trio_asyncio.aio_as_trio(lock := asyncio.Lock()):
            assert lock.locked()
        assert await trio_asyncio.allow_asyncio(mixed) == "mixed"
        assert await trio_asyncio.run_aio_coroutine(asyncio.sleep(0, "coroutine")) == "coroutine"
        assert await trio_asyncio.run_aio_future(trio_asyncio.run_trio(trio.to_thread.run_sync, str, 5)) == "5"
        ran = trio.Event()
        trio_asyncio.run_trio_task(trio.to_thread.run_sync, trio.from_thread.run_sync, ran.set)
        await ran.wait()


async def test_trio_waits_for_the_cleanup_of_an_asyncio_generator_that_it_cancels():
    steps = []

    async def silent():
        try:
            scope.cancel()
            yield await asyncio.Event().wait()
        finally:
            await asyncio.sleep(0.001)
            steps.append("cleaned up")

    async with trio_asyncio.open_loop():
        with trio.CancelScope() as scope:
            await anext(aiter(trio_asyncio.aio_as_trio(silent())))
        assert scope.cancelled_caught
        assert steps == ["cleaned up"]


@pytest.mark.medium
def test_a_program_can_import_trio_asyncio_which_leaves_asyncio_as_it_was():
    program = """
import asyncio, sys
import rpcnet.ext.asyncio

def names():
    return [dict(vars(module)) for module in (asyncio, asyncio.events, asyncio.tasks)]

async def main():
    return type(asyncio.get_running_loop()).__module__

before = names()
assert "trio_asyncio" not in sys.modules
import trio_asyncio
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
