"""Exclusive values in real worker processes, with carts that are saved to SQLite."""

from __future__ import annotations

import itertools
import os
import signal
import sys
from contextlib import asynccontextmanager
from pathlib import Path

import attrs
import pytest
import trio
from _pools import command, config, connected, is_running, needs_workers, pids, states, until
from _saving_carts import Carts, create, stored

import rpcnet
from rpcnet._processes.described import changes

pytestmark = needs_workers
USERS = [f"user {number}" for number in range(6)]


@pytest.fixture
def path(signs):
    create(str(signs / "carts.db"))
    return str(signs / "carts.db")


def pool(path, workers=2, **options):
    return rpcnet.ProcessPool("_saving_carts:Carts", workers=workers, arguments={"path": path}, **options)


def patient():
    """Return settings under which no node is declared failed on a loaded machine."""
    return attrs.evolve(config(), detector=rpcnet.DetectorConfig(pause_tolerance=60))


@asynccontextmanager
async def shopping(stub):
    """Add items during a block, and yield the list of the acknowledged ones. A failed call fails the test."""
    added, numbers = [], itertools.count()
    is_over = False

    async def shop(user):
        while not is_over:
            item = str(next(numbers))
            await stub.add(user, item)
            added.append(item)
            await trio.sleep(0.02)

    async with trio.open_nursery() as nursery:
        for user in USERS:
            nursery.start_soon(shop, user)
        await until(lambda: len(added) > 2 * len(USERS))
        yield added
        count = len(added)
        await until(lambda: len(added) > count + 2 * len(USERS))
        is_over = True


@pytest.mark.slow
async def test_a_reload_of_a_server_loses_nothing(path):
    carts = pool(path)
    async with (
        rpcnet.Server(bind="127.0.0.1:0", services=[carts], config=config().rpc, drain_timeout=60) as server,
        rpcnet.connect(server.address, config=config().rpc) as connection,
    ):
        await until(lambda: states(server) == ["ready"] * 2)
        async with shopping(connection.stub(Carts)) as added:
            old = set(pids(server))
            carts.reload()
            await until(lambda: not old & set(pids(server)))
        await until(lambda: server.statistics().loaded["Carts.cart"].loads > len(USERS))
        assert server.statistics().loaded["Carts.cart"].failed_saves == 0
    assert stored(path) == sorted(added)


@pytest.mark.slow
async def test_replaced_workers_and_a_rolling_restart_lose_nothing(path):
    async def serve(name, stop, task_status):
        services = [pool(path, 1, max_calls=40)]
        async with rpcnet.Node(name, services=services, seeds=[front.address], config=patient()) as node:
            task_status.started(node)
            await stop.wait()

    async def start(name):
        stop = trio.Event()
        node = await nursery.start(serve, name, stop)
        await until(lambda: front.registry.get(name) is not None and front.registry.get(name).services)
        return node, stop

    async with rpcnet.Node("front", config=patient()) as front, trio.open_nursery() as nursery:
        first, stop_first = await start("first")
        async with shopping(front.stub(Carts)) as added:
            [old] = pids(first)
            await until(lambda: old not in pids(first))
            _, stop_second = await start("second")
            stop_first.set()
            await until(lambda: front.registry.get("first").state is rpcnet.NodeState.LEFT)
        stop_second.set()
    assert stored(path) == sorted(added)


@pytest.mark.slow
@pytest.mark.parametrize("cause", ["signal", "kill_after"])
async def test_a_killed_worker_loses_nothing_and_its_keys_work_again(path, cause):
    async with rpcnet.Node("front", services=[pool(path, 1, kill_after=0.2)], config=patient()) as node:
        await node.stub(Carts).add("ann", "tea")
        [old] = pids(node)
        if cause == "signal":
            os.kill(old, signal.SIGKILL)
        else:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(node.stub(Carts).hang)
                await until(Path(f"{path}.hangs").exists)
                nursery.cancel_scope.cancel()
        await until(lambda: old not in pids(node) and states(node) == ["ready"])
        assert await node.stub(Carts).add("ann", "jam") == ["tea", "jam"]


@pytest.mark.slow
async def test_a_reload_and_a_stop_during_an_outage_of_the_database_lose_nothing(path, signs):
    arguments = ["-m", "rpcnet", "run", "_saving_carts:Carts", f"path={path}", "--workers=1", "--drain-timeout=600"]
    async with command(*arguments, directory=signs) as (process, output):
        async with connected(process, output) as connection:
            carts = connection.stub(Carts)
            await carts.add("ann", "tea")
            old, _ = await carts.process()
            await trio.Path(f"{path}.outage").touch()
            process.send_signal(signal.SIGHUP)
            await until(lambda: not is_running(old))
            with pytest.raises(rpcnet.DataLoss, match="takes no writes"):
                await carts.add("ann", "jam")
        process.terminate()
        assert await process.wait() == 0
        assert "Carts.cart('ann') failed to save" in output()
    assert stored(path) == ["tea"]


@pytest.mark.skipif(sys.platform != "linux", reason="the clock of leases is the subject")
def test_leases_use_the_clock_that_goes_on_while_the_host_is_suspended(monkeypatch):
    from rpcnet._processes.keys import handover_link  # noqa: PLC0415 - only for this test

    monkeypatch.setattr(handover_link.time, "clock_gettime", lambda clock: clock)
    assert handover_link.lease_clock() == handover_link.time.CLOCK_BOOTTIME


def test_a_reload_cannot_add_or_remove_an_exclusive_method():
    without = {"name": "Carts", "methods": {}, "periodic": {}, "exclusive": {}}
    exclusive = {**without, "exclusive": {"Carts.cart": True}}
    assert changes([without], [exclusive]) == changes([exclusive], [without]) == ["Carts.cart"]
