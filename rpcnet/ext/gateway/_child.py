"""One process of ``rpcnet gateway --processes``, and what connects it to its parent; see ``_parent.py``.

The parent accepts all connections, and passes each to a child, which runs an ordinary gateway server. Parent and child
share two socket pairs, which have no address: one for messages, and one for the descriptors of connections.
"""

from __future__ import annotations

import asyncio
import contextlib
import enum
import errno
import os
import pickle
import socket
import sys
from collections.abc import AsyncGenerator, Callable
from typing import Any

from rpcnet._core.calls.framing import Frame, FrameKind
from rpcnet._handlers.processes.app_metrics import Family
from rpcnet._processes.process_socket import ProcessSocket

from ._server import Connect, GatewayServer

_WAITING_AFTER = 3.0
"""Seconds after which a child asks for connections even if it has not reached the cluster.

An attempt to reach a node that does not answer takes longer than this to fail. A liveness probe must not wait for that.
"""


class Message(enum.IntEnum):
    """The messages between the parent and a child."""

    START = 0
    """To the child: ``sys.path``, the gateway's address, and the settings of the command."""
    WAITING = 1
    """To the parent: the child serves HTTP, but has no cluster or no node for a service. The argument may say why."""
    JOINED = 2
    """To the parent: the child knows the cluster."""
    DRAINING = 3
    """To the parent: the child takes no further connection."""
    METRICS = 4
    """To the child: a request. To the parent: the metrics."""


def tell(other: ProcessSocket, message: Message, argument: object = None) -> None:
    """Send a message; it is dropped if the other process has ended."""
    # A frame has a kind, three numbers and a body, because frames are made for calls. Only two of those matter here:
    # the second number, which the receiver reads as `frame.a`, is the message, and the body is its argument.
    other.send(FrameKind.STATE, 0, message, 0, pickle.dumps(argument))


def argument_of(frame: Frame) -> Any:
    """Return the argument of a message."""
    return pickle.loads(frame.body)  # noqa: S301 - from another process of the same command


class PassedConnections(socket.socket):
    """The socket at which connections arrive from the parent. To a server, it looks like a listening socket."""

    def __init__(self, descriptor: int, address: tuple[str, int]) -> None:
        super().__init__(fileno=descriptor)
        self.setblocking(False)  # noqa: FBT003 - it takes no keywords
        self._address = address

    def getsockname(self) -> tuple[str, int]:
        """Return the address at which the parent listens."""
        return self._address

    def accept(self) -> tuple[socket.socket, None]:
        """Return the next connection, or raise ``BlockingIOError``."""
        if sys.platform == "win32":
            raise NotImplementedError
        # If this process has no free descriptor when it receives a connection, the kernel drops that connection. So
        # test with `dup` first. It raises EMFILE and leaves the connection waiting, as accept(2) would.
        os.close(os.dup(self.fileno()))
        descriptors = socket.recv_fds(self, 1, 1)[1]  # A message is one byte of data, which carries one descriptor.
        if not descriptors:  # Another thread has taken the last free descriptor since the check above.
            raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))
        os.set_inheritable(descriptors[0], False)  # noqa: FBT003 - it takes no keywords
        return socket.socket(fileno=descriptors[0]), None


class GatewayChild:
    """This process as a child. Creating it waits for the settings.

    Args:
        messages: the descriptor of the socket for messages.
        connections: the descriptor of the socket for connections.
    """

    def __init__(self, messages: int, connections: int) -> None:
        for descriptor in (messages, connections):
            os.set_inheritable(descriptor, False)  # noqa: FBT003 - it takes no keywords
        self._socket = socket.socket(fileno=messages)
        self._parent = ProcessSocket(self._socket, waits=True)
        while not (frames := self._parent.receive(waits=True)):
            if self._parent.has_ended:
                raise SystemExit(1)
        path, address, self.settings = argument_of(frames[0])
        sys.path[:] = path
        self._connections = PassedConnections(connections, address)

    def close(self) -> None:
        """Close the sockets."""
        self._parent.close()
        self._connections.close()

    def run(self, server: GatewayServer, connect: Connect, collect: Callable[[], list[Family]]) -> int:
        """Serve the connections that the parent passes on until a signal arrives, and return the exit code.

        Args:
            server: the gateway's server.
            connect: makes one attempt to open a client of the cluster.
            collect: returns the metrics of this process.
        """
        return server.run(
            connect,
            listener=self._connections,
            beside=self._reporting(server, collect),
            started=lambda _: tell(self._parent, Message.JOINED),
            waiting=lambda line: tell(self._parent, Message.WAITING, line),
        )

    @contextlib.asynccontextmanager
    async def _reporting(self, server: GatewayServer, collect: Callable[[], list[Family]]) -> AsyncGenerator[None]:
        """Keep the parent informed while the block runs: send metrics on request, and report a shutdown."""

        def answer_scrape() -> None:
            """Handle input from the parent. After ``START``, its only message is a request for the metrics."""
            if self._parent.receive():
                tell(self._parent, Message.METRICS, collect())
            # If the parent dies, a helper process normally kills its children. But the helper may have died too.
            if self._parent.has_ended:
                os._exit(1)

        async def report_drain() -> None:
            await server.stopping.wait()
            tell(self._parent, Message.DRAINING)

        loop = asyncio.get_running_loop()
        loop.add_reader(self._socket.fileno(), answer_scrape)
        # uvloop's `add_reader` makes the socket non-blocking. Undo that, or a long message would be sent only in part.
        self._socket.setblocking(True)  # noqa: FBT003 - it takes no keywords
        timer = loop.call_later(_WAITING_AFTER, tell, self._parent, Message.WAITING, "")
        task = asyncio.create_task(report_drain())
        try:
            yield
        finally:
            task.cancel()
            timer.cancel()
            loop.remove_reader(self._socket.fileno())
        tell(self._parent, Message.METRICS, collect())  # the requests since the last scrape count too
