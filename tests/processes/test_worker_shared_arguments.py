"""A repeated array reaches a node once, and its worker processes share the memory."""

import asyncio
import os
import socket
import sys
from functools import partial
from pathlib import Path

import numpy as np
import pytest
import trio
from _pools import command, config, connected, pids, serving, until

import rpcnet
import rpcnet.ext.asyncio
import rpcnet.ext.sync
from rpcnet._net.rpc import sealed_parts
from test_released_api import LAST_RELEASE, unpack_release

if sys.platform != "linux":
    pytest.skip("reads /proc", allow_module_level=True)

from _sweep_app import Sweep

pytestmark = pytest.mark.slow
DATA = np.arange(150_000)
RPC = config().rpc


def pool(workers):
    return rpcnet.ProcessPool("_sweep_app:Sweep", workers=workers)


def mappings(*processes):
    return sum(Path(f"/proc/{pid}/maps").read_text("utf-8").count("memfd:rpcnet argument") for pid in processes)


def totals(data):
    return [int(data.sum()) + index for index in range(8)]


async def sweep(function, count=8):
    async with rpcnet.scatter(function, range(count)) as results:
        return [each async for each in results]


async def with_function(node, data):
    async def fit(index):
        return await node.stub(Sweep).fit(data, index)

    return await sweep(fit)


async def with_nursery(node, data):
    async with node.open_nursery() as nursery:
        calls = [nursery.start_soon(node.stub(Sweep).fit, data, index) for index in range(8)]
    return [call.result() for call in calls]


async def with_asyncio(node, data):
    async def gather():
        async with rpcnet.ext.asyncio.connect(node.address, config=RPC) as connection:
            return await asyncio.gather(*(connection.stub(Sweep).fit(data, index) for index in range(8)))

    def run():
        with asyncio.Runner(loop_factory=asyncio.SelectorEventLoop) as runner:
            return runner.run(gather())

    return await trio.to_thread.run_sync(run)


async def with_blocking_client(node, data):
    def run():
        with (
            rpcnet.ext.sync.connect(node.address, config=RPC) as connection,
            rpcnet.ext.sync.scatter(partial(connection.stub(Sweep).fit, data), range(8)) as results,
        ):
            return list(results)

    return await trio.to_thread.run_sync(run)


async def test_every_api_sends_the_array_once_and_a_crash_does_not_lose_it(tmp_path):
    def with_crash(node, data):
        return sweep(partial(node.stub(Sweep).fit, data, crash_once=str(tmp_path / "crashed")))

    async with serving(pool(1)) as (node, _):
        for number, run in enumerate([with_function, with_nursery, with_asyncio, with_blocking_client, with_crash]):
            data, before = np.arange(500_000) + number, node.statistics().port.bytes_received
            assert await run(node, data) == totals(data)
            assert 1 < (node.statistics().port.bytes_received - before) / data.nbytes < 1.2, run
        assert (tmp_path / "crashed").exists()
        await until(lambda: not mappings(os.getpid(), *pids(node)))


async def test_an_array_above_the_room_for_requests_keeps_all_processes_busy(tmp_path):
    async with serving(pool(2), config=config(max_request_bytes=1 << 16)) as (node, _):
        await sweep(partial(node.stub(Sweep).meet, DATA, str(tmp_path)), 2)


@pytest.mark.release
async def test_a_training_set_of_1_gb_needs_one_setting():
    async with serving(pool(2), config=config(max_message_bytes=1 << 30)) as (node, _):
        data = np.arange(125_000_000)
        assert await sweep(partial(node.stub(Sweep).last, data), 3) == [data[-1]] * 3
        assert node.statistics().port.bytes_received < 1.2 * data.nbytes


async def test_descriptors_are_limited_and_running_out_of_them_gives_no_wrong_data(monkeypatch):
    def refuse(*_):
        raise OSError

    async with serving(pool(1)) as (node, _):
        stub = node.stub(Sweep)
        await sweep(partial(stub.keep, DATA), 70)
        await until(lambda: (mappings(os.getpid()), mappings(*pids(node))) == (0, sealed_parts.MAX_SEALED))
        assert await stub.ends() == [(index, DATA[-1]) for index in range(70)]
        await stub.limit_descriptors(3)
        with pytest.raises(rpcnet.ResourceExhausted, match="cannot map a shared argument"):
            await sweep(partial(stub.keep, DATA), 1)
        await stub.limit_descriptors(1024)
        assert await sweep(partial(stub.fit, DATA + 1)) == totals(DATA + 1)
        for number, refused in enumerate([(socket, "send_fds"), (sealed_parts, "create_file")], 2):
            monkeypatch.setattr(*refused, refuse)
            assert await sweep(partial(stub.fit, DATA + number)) == totals(DATA + number)


def test_no_process_can_change_a_sealed_part():
    part = sealed_parts.keep(sealed_parts.Parts([DATA.tobytes()]))
    for change in (partial(os.pwrite, part.descriptor, b"x", 0), partial(os.ftruncate, part.descriptor, 1)):
        with pytest.raises(PermissionError):
            change()


RELEASED_CLIENT = """
import functools, sys, numpy, rpcnet.ext.sync as sync, rpcnet
from _sweep_app import Sweep
with sync.connect(sys.argv[1], config=rpcnet.RpcConfig(connect_timeout=60, silence_timeout=60)) as connection:
    with sync.scatter(functools.partial(connection.stub(Sweep).fit, numpy.arange(20_000)), range(8)) as results:
        print(list(results), rpcnet.__file__)
"""


@pytest.mark.parametrize("commit", LAST_RELEASE)
async def test_nodes_and_clients_of_a_release_get_the_same_results(commit, tmp_path):
    unpack_release(commit, tmp_path)
    data, released = DATA[:20_000], partial(command, directory=tmp_path, environment={"RPCNET_ENGINE": "aioquic"})
    async with released("-m", "rpcnet", "run", "_sweep_app:Sweep") as started, connected(*started) as connection:
        assert await sweep(partial(connection.stub(Sweep).fit, data)) == totals(data)
    async with (
        rpcnet.Server([Sweep()], config=RPC) as server,
        released("-c", RELEASED_CLIENT, server.address) as (client, output),
    ):
        await client.wait()
        assert f"{totals(data)} {tmp_path}" in output()
