"""The applications that the tests run in worker processes."""

from __future__ import annotations

import ctypes
import logging
import os
import signal
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import attrs
import trio

import rpcnet

log = logging.getLogger("worker_apps")
_LOCK_SH = 1


def folder() -> Path:
    """Return the folder through which a test and its workers exchange signs."""
    return Path(os.environ["WORKER_TEST_FOLDER"])


def hold_the_gil(name: str) -> None:
    """Leave a sign, and keep the GIL until the test unlocks a file."""
    library = ctypes.PyDLL(None)
    with (folder() / "lock").open() as lock:
        library.mkdir(bytes(folder() / name), 0o700)
        library.flock(lock.fileno(), _LOCK_SH)


@attrs.frozen
class Seen:
    """What a handler knows about its call."""

    peer: str
    is_member: bool
    tags: dict[str, str]
    address: str
    metadata: dict[str, str]
    seconds_left: float
    node: str


class OutOfPaper(rpcnet.ApplicationError):
    tray: int


@rpcnet.service
class Witness:
    """Runs in another node, and is called by workers."""

    @rpcnet.rpc(allow="role=front")
    async def caller(self) -> tuple[str, float, dict[str, str]]:
        call = rpcnet.current_call()
        return call.peer.name, call.deadline - trio.current_time(), dict(call.metadata)


@rpcnet.service
class Work:
    def __init__(self) -> None:
        self.index = int(os.environ.get("RPCNET_WORKER_INDEX", "-1"))
        self.sent = 0

    def __enter__(self) -> Work:  # noqa: PYI034 - never subclassed
        if (folder() / "broken").exists() or (folder() / f"broken {self.index}").exists():
            raise RuntimeError("no model")
        while (folder() / "slow").exists():
            time.sleep(0.01)
        return self

    def __exit__(self, *error: object) -> None:
        (folder() / f"left {os.getpid()}").touch()

    @rpcnet.rpc
    async def who(self) -> tuple[int, int]:
        return self.index, os.getpid()

    @rpcnet.rpc
    def echo(self, data: bytes) -> bytes:
        return data

    @rpcnet.rpc
    async def seen(self) -> Seen:
        call = rpcnet.current_call()
        peer, left = call.peer, call.deadline - trio.current_time()
        return Seen(peer.name, peer.is_member, dict(peer.tags), peer.address, dict(call.metadata), left, call.node.name)

    @rpcnet.rpc(allow="role=admin")
    async def guarded(self) -> None: ...

    @rpcnet.rpc(raises=[OutOfPaper])
    async def fail(self, how: str) -> None:
        log.info("asked to fail with %s", how)
        raise {"declared": OutOfPaper(3), "status": rpcnet.NotFound("no such job")}.get(how, KeyError(how))

    @rpcnet.rpc
    async def count(self, up_to: int, size: int = 0) -> AsyncIterator[tuple[int, bytes]]:
        for self.sent in range(up_to):
            yield self.sent, bytes(size)
        if not size:
            raise rpcnet.OutOfRange("no more")

    @rpcnet.rpc
    async def progress(self) -> int:
        return self.sent

    @rpcnet.rpc
    def total(self, blocks: Iterator[bytes]) -> int:
        return sum(map(len, blocks))

    @rpcnet.rpc
    async def double(self, numbers: AsyncIterator[int]) -> AsyncIterator[int]:
        async for number in numbers:
            yield 2 * number

    @rpcnet.rpc
    async def wait(self, name: str) -> int:
        """Leave a sign, and wait for the sign ``go``."""
        (folder() / name).touch()
        try:
            while not (folder() / "go").exists():  # noqa: ASYNC110 - another process sets it
                await trio.sleep(0.01)
        finally:
            (folder() / f"{name} ended").touch()
        return os.getpid()

    @rpcnet.rpc
    async def until_draining(self) -> AsyncIterator[int]:
        yield os.getpid()
        await rpcnet.current_call().draining.wait()

    @rpcnet.rpc
    async def block(self, name: str) -> int:
        hold_the_gil(name)
        return os.getpid()

    @rpcnet.rpc
    def block_in_thread(self, name: str) -> int:
        hold_the_gil(name)
        return os.getpid()

    @rpcnet.rpc
    def never_return(self, name: str) -> None:
        (folder() / name).touch()
        time.sleep(3600)

    @rpcnet.rpc
    async def crash(self, code: int) -> None:
        if code < 0:
            os.kill(os.getpid(), -code)
        os._exit(code)

    @rpcnet.rpc(idempotent=True)
    async def crash_once(self) -> int:
        if not (folder() / "crashed").exists():
            (folder() / "crashed").touch()
            os.kill(os.getpid(), signal.SIGKILL)
        return os.getpid()

    @rpcnet.rpc
    def start_helper(self) -> int:
        self.helper = subprocess.Popen([sys.executable, "-S", "-c", "import time; time.sleep(3600)"])
        return self.helper.pid

    @rpcnet.rpc
    async def ask_witness(self) -> tuple[str, float, dict[str, str]]:
        return await rpcnet.current_call().node.stub(Witness, wait_for_worker=60).caller()

    @rpcnet.rpc
    def ask_witness_from_thread(self) -> tuple[str, float, dict[str, str]]:
        import rpcnet.ext.sync  # noqa: PLC0415 - the other workers start faster without it

        return rpcnet.ext.sync.current_node().stub(Witness, wait_for_worker=60).caller()

    @rpcnet.rpc
    @rpcnet.batched(max_size=3, max_wait=60)
    def batch_size(self, item: list[int]) -> list[int]:
        return [len(item)] * len(item)

    @rpcnet.rpc
    @rpcnet.batched(max_size=2, max_wait=60)
    def endless_batch(self, item: list[int]) -> list[int]:
        time.sleep(3600)
        return item

    @rpcnet.rpc
    async def block_and_wait(self, name: str) -> None:
        hold_the_gil(name)
        await self.wait(f"after {name}")

    @rpcnet.rpc
    async def about_node(self, name: str) -> str:
        try:
            return str(getattr(rpcnet.current_call().node, name))
        except AttributeError as error:
            return str(error)

    @rpcnet.rpc
    async def set_ready(self, ready: bool) -> None:
        rpcnet.current_call().node.health.set_ready(ready)


@rpcnet.service(name="Work")
class OtherWork:
    @rpcnet.rpc
    async def who(self) -> str:
        return "someone else"


def changing() -> object:
    """Return a service whose contract is another one after the sign ``changed``."""
    return OtherWork() if (folder() / "changed").exists() else Work()


@rpcnet.service(asyncio=True)
class Looping:
    @rpcnet.rpc
    async def in_asyncio(self) -> AsyncIterator[bool]:
        import asyncio  # noqa: PLC0415 - the other workers start faster without it

        await asyncio.sleep(0)
        yield asyncio.current_task() is not None

    @rpcnet.rpc
    async def node_name(self) -> str:
        import asyncio  # noqa: PLC0415 - as above

        await asyncio.sleep(0.001)
        return rpcnet.current_call().node.name


async def _note_in_worker(call: rpcnet.ServerCall, proceed: rpcnet.Proceed) -> object:
    result = await proceed()
    return result + b" and worker" if call.method == "Work.echo" else result


async def _stamp(call: rpcnet.ClientCall, proceed: rpcnet.Proceed) -> object:
    call.metadata["stamp"] = "worker"
    return await proceed()


middleware, client_middleware = [_note_in_worker], [_stamp]
pool = rpcnet.ProcessPool("_worker_apps:Work", workers=1)


def node() -> rpcnet.Node:
    return rpcnet.Node(services=[pool])


@rpcnet.service
class Limited:
    @rpcnet.rpc(concurrency=1, timeout=0.2)
    def hang(self) -> None:
        hold_the_gil("held")

    @rpcnet.rpc
    @rpcnet.batched(max_size=2, max_wait=0.2)
    def nap(self, seconds: list[float]) -> list[float]:
        time.sleep(seconds[0])
        return seconds
