"""Nodes with worker processes, for tests."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager, suppress
from functools import partial
from pathlib import Path

import attrs
import pytest
import trio
from _pool_counts import check_counts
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
    except ProcessLookupError, FileNotFoundError:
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
            check_counts(node)


def pool_of(workers, app="Work", **options):
    return rpcnet.ProcessPool(f"_worker_apps:{app}", workers=workers, **options)


@asynccontextmanager
async def command(*arguments, directory, python=(), before=(), environment=None):
    """Start Python in a directory, and yield the process and a function that returns all its output so far."""
    path = os.pathsep.join(filter(None, (str(Path(__file__).parent), os.environ.get("PYTHONPATH"))))
    variables = {**os.environ, "RPCNET_BIND": "127.0.0.1:0", "PYTHONPATH": path, **(environment or {})}
    variables.pop("PYTHONUNBUFFERED", None)
    with (folder() / "output").open("wb") as file:
        process = await trio.lowlevel.open_process(
            [*before, sys.executable, *python, *arguments],
            cwd=directory,
            env=variables,
            stdin=subprocess.DEVNULL,
            stdout=file,
            stderr=file,
        )
    try:
        with trio.fail_after(3 * PATIENCE):
            yield process, partial((folder() / "output").read_text, "utf-8")
    finally:
        process.kill()
        with trio.CancelScope(shield=True):
            await process.wait()
        print((folder() / "output").read_text("utf-8"))


@asynccontextmanager
async def connected(process, output):
    """Yield a connection with the node of a command, when that is ready."""
    await until(lambda: "other nodes join" in output() or process.returncode is not None)
    address = re.search(r"ready: \S+ at ([\d.:]+)", output())[1]
    async with AsyncExitStack() as stack:
        try:
            connection = await stack.enter_async_context(rpcnet.connect(address, config=config().rpc))
        except rpcnet.Unavailable as error:
            error.add_note(describe_silent_node(process, address))
            raise
        yield connection


def describe_silent_node(process, address):
    """Return whether a node has ended and, on Linux, where its threads wait and whether it reads its socket."""
    lines = [f"exit code of the node: {process.returncode}"]
    with suppress(OSError):
        waits = Path(f"/proc/{process.pid}/task").glob("*/wchan")
        lines += [f"thread {path.parent.name} waits in {path.read_text('utf-8')}" for path in waits]
        for row in Path("/proc/net/udp").read_text("utf-8").splitlines()[1:]:
            _, local, _, _, queues, *_ = row.split()
            if int(local.partition(":")[2], 16) == int(address.partition(":")[2]):
                lines.append(f"unread bytes in its socket: {int(queues.partition(':')[2], 16)}")
    return "\n".join(lines)
