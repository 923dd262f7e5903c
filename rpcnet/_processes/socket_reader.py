"""Reads any number of the sockets between a node and its worker processes, without waking a task for each.

A *host loop* is an event loop in which Trio runs as a guest (``_net/host_loop.py``). Its callbacks cost much less than
waking a Trio task.

The rules of this file:

* One epoll object contains all sockets. If there is a suitable host loop, that loop watches the epoll object, and
  reading needs no iteration of Trio. Otherwise a single task watches it. On a system without epoll, each socket is read
  by its own task.
* The host loop only gets the epoll object, never a socket. uvloop would make a socket non-blocking, and stop watching
  it after an error.
* In one *round*, each readable socket is read only once, so a busy worker process cannot starve the other processes, or
  the node's UDP port.
* An error ends the reading of one socket only. It is raised in the task that has called ``keep_receiving`` for that
  socket.
"""

from __future__ import annotations

import os
import select
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import msgspec
import trio
from trio.lowlevel import enable_ki_protection

from rpcnet._core.calls.framing import Frame
from rpcnet._net.callback_loop import current_callback_loop
from rpcnet._net.host_loop import HostLoop, host_loop

from .process_socket import ProcessSocket

_EPOLLIN: int = getattr(select, "EPOLLIN", 0)  # only Linux has it
_MAX_SOCKETS_PER_ROUND = 32
"""If more sockets are readable, the next round begins with the remaining sockets; see epoll_wait(2)."""


class _Source(msgspec.Struct, eq=False):
    """A socket that is being read."""

    sock: ProcessSocket
    take: Callable[[list[Frame]], None]
    ended: trio.Event = msgspec.field(default_factory=trio.Event)
    error: Exception | None = None


class SocketReader:
    """The reader of all sockets of a pool, or of the one socket of a worker process.

    Args:
        needs_task: whether the functions that take the frames need a current Trio task. If so, the only suitable host
            loop is rpcnet's own ``CallbackLoop``, because the callbacks of asyncio have no such task.
    """

    def __init__(self, *, needs_task: bool = False) -> None:
        self._needs_task = needs_task
        self._epoll: Any = None
        """None unless :meth:`run` runs on Linux."""
        self._sources: dict[int, _Source] = {}
        """By descriptor."""
        self._pid = os.getpid()

    @enable_ki_protection
    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Read the sockets that :meth:`keep_receiving` adds from now on, until cancelled."""
        if sys.platform == "linux":
            with select.epoll() as epoll:
                self._epoll = epoll
                try:
                    task_status.started()
                    await self._watch(epoll.fileno())
                finally:
                    self._epoll = None
                    self._sources.clear()
        else:
            task_status.started()

    async def _watch(self, descriptor: int) -> None:
        """Read a round whenever the descriptor of the epoll object is readable, until cancelled."""
        loop = current_callback_loop() if self._needs_task else host_loop.get()
        if loop is not None:
            with suppress(NotImplementedError):  # from a loop that cannot watch descriptors
                # This only returns if the host loop refuses. The task then watches the descriptor itself.
                await self._watch_in_host(loop, descriptor)
        while True:
            await trio.lowlevel.wait_readable(descriptor)
            self._read_round()

    async def _watch_in_host(self, loop: HostLoop, descriptor: int) -> None:
        loop.add_reader(descriptor, self._read_round)
        try:
            await trio.sleep_forever()
        finally:
            loop.remove_reader(descriptor)

    @enable_ki_protection
    async def keep_receiving(self, sock: ProcessSocket, take: Callable[[list[Frame]], None]) -> None:
        """Pass on the frames that arrive, until the other side has closed its end. ``take`` may run outside any task.

        Raises:
            ProtocolError: the other side has written something else.
        """
        if self._epoll is None:
            while not sock.has_ended:
                await sock.wait_and_receive(take)
            return
        descriptor = sock.fileno()
        self._epoll.register(descriptor, _EPOLLIN)
        source = self._sources[descriptor] = _Source(sock, take)
        try:
            await source.ended.wait()
        finally:
            self._remove(descriptor)
        if source.error is not None:
            raise source.error

    @enable_ki_protection
    def _read_round(self) -> None:
        """Read once from each socket that is readable."""
        for descriptor, _ in self._epoll.poll(0, _MAX_SOCKETS_PER_ROUND):
            source = self._sources[descriptor]
            try:
                if frames := source.sock.receive():
                    source.take(frames)
                elif source.sock.has_ended:
                    self._remove(descriptor)
            except Exception as error:  # noqa: BLE001 - raised by keep_receiving()
                source.error = error
                self._remove(descriptor)

    def _remove(self, descriptor: int) -> None:
        """Stop reading a socket, and wake the task that waits in :meth:`keep_receiving`."""
        if (source := self._sources.pop(descriptor, None)) is not None:
            if os.getpid() == self._pid:  # a fork shares the epoll object, and would make its parent deaf
                self._epoll.unregister(descriptor)
            source.ended.set()
