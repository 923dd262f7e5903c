"""The reader of the sockets between a node and its worker processes, in each kind of event loop."""

from __future__ import annotations

import math
import os
import socket
import sys
from contextlib import ExitStack, asynccontextmanager
from contextvars import ContextVar

import pytest
import trio
from _pools import PATIENCE, needs_workers

from rpcnet._asyncio.program import run_as_guest
from rpcnet._core.calls.framing import RESULT, encode_frame
from rpcnet._net.callback_loop import run_with_callbacks
from rpcnet._processes.process_socket import ProcessSocket
from rpcnet._processes.socket_reader import SocketReader
from rpcnet.errors import ProtocolError

pytestmark = [needs_workers, pytest.mark.parametrize("run", [trio.run, run_with_callbacks, run_as_guest])]
node_name = ContextVar("node_name")


class Pair:
    """A socket pair, one end of which is read. ``events`` gets the bodies, and then the reason for the end."""

    def __init__(self, stack):
        self.ours, self.theirs = map(stack.enter_context, socket.socketpair())
        self._events, self.events = trio.open_memory_channel(math.inf)
        self.scope = trio.CancelScope()

    async def read(self, reader):
        try:
            with self.scope:
                await reader.keep_receiving(ProcessSocket(self.ours, waits=True), self._take)
        except ProtocolError:
            self._events.send_nowait("garbage")
        else:
            self._events.send_nowait("end")

    def _take(self, frames):
        assert node_name.get() == "front"
        self.task = trio.lowlevel.current_task() if trio.lowlevel.in_trio_task() else None
        for frame in frames:
            self._events.send_nowait(frame.body)

    def send(self, body):
        self.theirs.sendall(encode_frame(RESULT, 1, body=body))


@asynccontextmanager
async def reading(count):
    node_name.set("front")
    with ExitStack() as stack, trio.fail_after(PATIENCE):
        pairs = [Pair(stack) for _ in range(count)]
        async with trio.open_nursery() as nursery:
            reader = SocketReader()
            await nursery.start(reader.run)
            for pair in pairs:
                nursery.start_soon(pair.read, reader)
            yield pairs
            nursery.cancel_scope.cancel()


def test_one_task_or_the_host_loop_reads_all_sockets(run):
    async def main():
        async with reading(40) as pairs:
            for number, pair in enumerate(pairs):
                pair.send(bytes(number))
            assert [len(await pair.events.receive()) for pair in pairs] == list(range(40))
            assert os.get_blocking(pairs[0].ours.fileno())  # a worker process relies on that
        if sys.platform == "linux":
            [task] = {pair.task for pair in pairs}
            is_own_task = task is not None and task.name.endswith("SocketReader.run")
            assert is_own_task == (run is trio.run)

    run(main)


def test_a_reset_garbage_or_a_cancellation_ends_only_one_socket(run):
    async def main():
        async with reading(4) as (reset, garbled, cancelled, healthy):
            reset.ours.sendall(b"never read")
            reset.send(b"last")
            reset.theirs.close()
            assert [await reset.events.receive() for _ in range(2)] == [b"last", "end"]
            garbled.theirs.sendall(b"\xff" * 100)
            assert await garbled.events.receive() == "garbage"
            cancelled.scope.cancel()
            assert await cancelled.events.receive() == "end"
            for pair in (garbled, cancelled, healthy):
                pair.send(b"later")
            assert await healthy.events.receive() == b"later"
            for pair in (garbled, cancelled):
                assert pair.ours.recv(100, socket.MSG_DONTWAIT).endswith(b"later")

    run(main)
