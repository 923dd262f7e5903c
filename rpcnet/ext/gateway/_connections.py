"""Accepts the connections of ``rpcnet gateway``, and limits their number and their idle time.

uvicorn provides the settings, the signals and the drain. Its ``ServerState`` is not public, so its version has an
upper bound.

The rules of this file:

* A connection counts from the moment it is accepted. uvicorn only sees it after the TLS handshake, and its own limit
  answers 503 without closing the idle connections that cause it.
* At the limit, a new connection replaces the oldest idle one, as in nginx. So connections that send nothing, which need
  no token, cannot lock clients out. If none is idle, the new one is closed.
* Waiting connections are accepted in groups, because an iteration of a busy loop takes long. A group is a small part of
  the limit, so that a new connection can send its request before it is the oldest.
* A connection counts as idle until one of its requests has passed the guard, even if it leaves its refusals unread.
* A connection is closed if it has no request in progress and nothing moves, whether or not it has sent a token. Only
  after a response that it has read may it be silent for longer: for the keep-alive timeout.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import sys
from collections.abc import Callable

import uvicorn
from uvicorn.server import ServerState

from ._access import PERMITTED
from ._errors import log
from ._protocol import HttpConnection
from ._responses import RESETS

if sys.platform == "linux":
    import fcntl

IDLE_TIMEOUT = 30.0
_TLS_SHUTDOWN_TIMEOUT = 24 * 3600.0
"""It also cuts a client that is still reading, so the check of progress takes its place."""
_SIOCOUTQNSD = 0x894B
_MAX_GROUP, _MIN_GROUPS = 128, 16
_ACCEPT_PAUSE = 1.0
"""Seconds to wait if the system can open no further connection, as in asyncio."""


class _Connection(HttpConnection):
    """Closes itself if the client sends its headers too slowly, stops reading, or sends no further request."""

    _is_made = False
    has_started = False
    """Whether :meth:`run` has begun. Cancelling its task earlier would leave the socket open."""

    def __init__(self, config: uvicorn.Config, server: ServerState) -> None:
        self._permitted, self._lost = asyncio.Event(), asyncio.Event()
        super().__init__(config.loaded_app, server, {PERMITTED: self._permitted, RESETS: True})
        self._config = config

    async def run(self, client: socket.socket) -> None:
        """Serve a socket until it is closed. Cancelling closes it."""
        self.has_started = True
        self._socket, tls = client, self._config.ssl
        timeout = None if tls is None else _TLS_SHUTDOWN_TIMEOUT
        with contextlib.suppress(OSError):  # the TLS handshake has failed
            await self.loop.connect_accepted_socket(lambda: self, client, ssl=tls, ssl_shutdown_timeout=timeout)
            try:
                await self._lost.wait()
            finally:
                if not self._lost.is_set():
                    self.abort()

    @property
    def is_idle(self) -> bool:
        """Whether it has neither a request in progress nor a response to send, or has never passed the guard."""
        is_permitted = self._is_made and self._permitted.is_set()
        return not is_permitted or not (self.is_running or any(self._unsent()))

    def _unsent(self) -> tuple[int, int, int]:
        """Return how much of the responses each buffer has."""
        return len(self._unwritten), self.transport.get_write_buffer_size(), _unsent_by_system(self._socket)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self._is_made = True
        self._check_progress(None)
        self._check_keep_alive()

    def connection_lost(self, exc: Exception | None) -> None:
        self._lost.set()
        if self._is_made:
            self._is_made = False
            self._progress_timer.cancel()
            self._keep_alive_timer.cancel()
        super().connection_lost(exc)

    def _check_progress(self, before: object) -> None:
        unsent = self._unsent()
        is_kept_alive = self.idle_since is not None and not any(unsent) and not self.is_closing
        state = None if self.is_running or is_kept_alive else (self.answered, unsent)
        self._progress_timer = self.loop.call_later(IDLE_TIMEOUT, self._check_progress, state)
        if state is not None and state == before:
            self.abort()

    def _check_keep_alive(self) -> None:
        idle_for = 0.0 if self.idle_since is None else self.loop.time() - self.idle_since
        if (left := self._config.timeout_keep_alive - idle_for) > 0:
            self._keep_alive_timer = self.loop.call_later(left, self._check_keep_alive)
        else:
            self.close()


def _unsent_by_system(client: socket.socket) -> int:
    """Return the bytes that wait in a socket; 0 if that is unknown.

    Linux buffers megabytes, and only takes more when a third has left. Until then, only this shows that a client reads.
    """
    if sys.platform == "linux":
        with contextlib.suppress(OSError, ValueError):  # it is closed
            return int.from_bytes(fcntl.ioctl(client, _SIOCOUTQNSD, bytes(4)), sys.byteorder)
    return 0


class LimitedServer(uvicorn.Server):
    """A uvicorn server with a limit on its connections.

    Args:
        config: the settings of uvicorn.
        max_connections: how many connections may be open.
        on_shutdown: called when it has stopped accepting connections.
    """

    def __init__(self, config: uvicorn.Config, max_connections: int, on_shutdown: Callable[[], object]) -> None:
        super().__init__(config)
        self._on_shutdown = on_shutdown
        self._max_connections = max_connections
        self._open: dict[_Connection, asyncio.Task[None]] = {}
        """The oldest first."""

    async def serve_listener(self, listener: socket.socket) -> None:
        """Serve a listening socket until ``should_exit`` is set, and then close it and all connections."""
        listener.setblocking(False)  # noqa: FBT003 - it takes no keywords
        self._accepting = asyncio.create_task(self._accept(listener))
        try:
            await self.serve([])
        finally:
            # After a second Ctrl-C, uvicorn leaves requests running.
            tasks = [self._accepting, *self.server_state.tasks, *self._open.values()]
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    async def shutdown(self, sockets: list[socket.socket] | None = None) -> None:
        """Refuse new connections, and let the running requests end."""
        self._accepting.cancel()
        await asyncio.wait([self._accepting])
        self._on_shutdown()
        await super().shutdown(sockets)

    async def _accept(self, listener: socket.socket) -> None:
        with listener:
            while True:
                try:
                    self._admit((await asyncio.get_running_loop().sock_accept(listener))[0])
                    self._admit_waiting(listener)
                except ConnectionError:
                    pass  # the client has given up
                except OSError as error:  # usually, the process has too many open files
                    if not self._close_idle():
                        log.warning("cannot accept a connection: %s", error)
                        await asyncio.sleep(_ACCEPT_PAUSE)
                await asyncio.sleep(0)  # sock_accept does not yield while clients wait, and the new tasks must start

    def _admit_waiting(self, listener: socket.socket) -> None:
        with contextlib.suppress(OSError):  # none waits; sock_accept reports any other error
            for _ in range(min(_MAX_GROUP, self._max_connections // _MIN_GROUPS) - 1):
                client = listener.accept()[0]
                client.setblocking(False)  # noqa: FBT003 - it takes no keywords
                self._admit(client)

    def _admit(self, client: socket.socket) -> None:
        if len(self._open) >= self._max_connections and not self._close_idle():
            client.close()
            return
        connection = _Connection(self.config, self.server_state)
        task = self._open[connection] = asyncio.create_task(connection.run(client))
        task.add_done_callback(lambda _: self._open.pop(connection, None))

    def _close_idle(self) -> bool:
        """Close the oldest idle connection; return False if there is none."""
        idle = next((connection for connection in self._open if connection.has_started and connection.is_idle), None)
        if idle is not None:
            self._open.pop(idle).cancel()
        return idle is not None
