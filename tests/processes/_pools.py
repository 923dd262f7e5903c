"""Nodes with worker processes, for tests."""

from __future__ import annotations

import os
import sys
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path

import attrs
import pytest
import trio
from _worker_apps import Work, folder

import rpcnet

PATIENCE = 60
needs_workers = pytest.mark.skipif(sys.platform == "win32", reason="Windows has no worker processes")


def config(drain_timeout=PATIENCE, **rpc):
    limits = rpcnet.RpcConfig(connect_timeout=PATIENCE, silence_timeout=PATIENCE, **{"queue_timeout": PATIENCE, **rpc})
    return attrs.evolve(rpcnet.NodeConfig.lan(), drain_timeout=drain_timeout, rpc=limits)


async def until(condition):
    """Wait for something in another process."""
    with trio.fail_after(PATIENCE):
        while not condition():  # noqa: ASYNC110 - there is no event
            await trio.sleep(0.01)


async def sign(name):
    await until((folder() / name).exists)


def states(node):
    return [process.state for process in node.statistics().processes]


def pids(node):
    return [process.pid for process in node.statistics().processes]


def is_running(pid):
    """Return whether a process exists and is not a zombie."""
    try:
        os.kill(pid, 0)
        return sys.platform != "linux" or Path(f"/proc/{pid}/stat").read_text("utf-8").rpartition(") ")[2][0] != "Z"
    except (ProcessLookupError, FileNotFoundError):
        return False


@contextmanager
def gil_held():
    """Make the handlers that hold the GIL keep it until the end of the block."""
    import fcntl  # noqa: PLC0415 - not on Windows

    with (folder() / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


@asynccontextmanager
async def serving(pool, **options):
    """Yield a node whose workers are all ready, and a stub that calls them."""
    options.setdefault("config", config())
    with trio.fail_after(3 * PATIENCE):
        async with rpcnet.Node("front", services=[pool], **options) as node:
            await until(lambda: states(node) == ["ready"] * pool.workers)
            yield node, node.stub(Work)


def pool_of(workers, app="Work", **options):
    return rpcnet.ProcessPool(f"_worker_apps:{app}", workers=workers, **options)
