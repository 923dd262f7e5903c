"""Accepts the connections of ``rpcnet gateway``, and limits their number and their idle time.

Anybody can open a connection, because the *guard* (``_access.py``) can only check the token once there is a request.
So clients without a token must not be able to use up the connections. For example, if the limit is 1000 and 1000
connections send nothing, the next client must still be served.

The rules of this file:

* A connection counts against the limit from the moment it is accepted, before its TLS handshake.
* At the limit, a new connection replaces the oldest *idle* connection, as in nginx. If no connection is idle, the new
  connection is closed. A connection is idle if none of its requests has passed the guard, or if it has nothing to read,
  run or send. ``_Connection.is_idle`` makes exceptions for connections that are very new.
* A connection that is closed to make room starts no call, because its client gets no response and may try again.
* A connection without a request in progress is closed if it makes no progress for ``IDLE_TIMEOUT``, whether or not it
  has sent a token. Once its client has read a whole response, the keep-alive timeout applies instead.

So the headers of a request must arrive within 30 to 60 seconds, while a client that keeps reading gets the whole
response, however long that takes. While a handler does not read an upload, the gateway does not read the connection
either, and only notices a disconnect later.
"""

from __future__ import annotations

import asyncio
import contextlib
import enum
import socket
import ssl
import sys

from starlette.types import ASGIApp

from ._access import PERMITTED
from ._errors import log
from ._protocol import HttpConnection
from ._responses import RESETS

if sys.platform == "linux":
    import fcntl

IDLE_TIMEOUT = 30.0
_TLS_SHUTDOWN_TIMEOUT = 24 * 3600.0
"""Practically disables asyncio's timeout for closing TLS, which would cut off a client that is still reading.
``_Connection._check_progress`` takes its place."""
_SIOCOUTQNSD = 0x894B
"""Linux's ioctl for the number of bytes that a socket has not sent yet."""
_MAX_GROUP = 128
"""The most connections that are accepted in one iteration of the event loop; see ``LimitedServer._admit_waiting``."""
_MIN_GROUPS = 16
"""One iteration also accepts at most ``max_connections`` divided by this number."""
ACCEPT_PAUSE = 1.0
"""Seconds to wait if the system can open no further connection, as in asyncio."""


class _Stage(enum.Enum):
    """How far the gateway has come with a new connection, which decides whether it may be replaced (``is_idle``).

    A connection goes from ``ACCEPTED`` to either ``UNREAD`` or ``UNDECRYPTED``, then to ``ARRIVING``, and stays in
    ``SEEN``.
    """

    ACCEPTED = enum.auto()
    """Its task has not begun. It cannot be replaced yet, because cancelling that task would leave the socket open."""
    UNREAD = enum.auto()
    """It has no TLS, and no byte has been read."""
    UNDECRYPTED = enum.auto()
    """It has TLS, and no byte of a request has been decrypted."""
    ARRIVING = enum.auto()
    """The first bytes have been read. If they are a request, its task reaches the guard in the next iteration."""
    SEEN = enum.auto()
    """If the first bytes were a request, the guard has checked it."""


class _Connection(HttpConnection):
    """Closes itself if the client sends its headers too slowly, stops reading, or sends no further request.

    The base class speaks HTTP. Its ``is_running`` says whether a request is in progress, ``answered`` counts the
    responses, and ``idle_since`` is the time of the last response if nothing has arrived since. It has three ways to
    end a connection: ``shutdown`` waits for the running request, ``close`` only for the unsent bytes (``is_closing``
    is then true), and ``abort`` for nothing.
    """

    is_made = False
    """Whether the transport exists and the timers run: from ``connection_made`` until the connection ends."""
    _stage = _Stage.ACCEPTED

    def __init__(self, app: ASGIApp, tasks: set[asyncio.Task[None]], keep_alive: float) -> None:
        self._permitted = asyncio.Event()
        """Set by the guard when a request has passed."""
        self._lost = asyncio.Event()
        # The guard finds the event in the ASGI state. RESETS tells the gateway that this server resets a connection
        # whose response is incomplete.
        super().__init__(app, tasks, {PERMITTED: self._permitted, RESETS: True})
        self._keep_alive = keep_alive

    async def run(self, client: socket.socket, tls: ssl.SSLContext | None) -> None:
        """Serve a socket until it is closed. Cancelling closes it."""
        self._stage = _Stage.UNREAD if tls is None else _Stage.UNDECRYPTED
        self._socket = client
        timeout = None if tls is None else _TLS_SHUTDOWN_TIMEOUT
        try:
            await self.loop.connect_accepted_socket(lambda: self, client, ssl=tls, ssl_shutdown_timeout=timeout)
            await self._lost.wait()
        except OSError:
            pass  # The TLS handshake has failed.
        finally:
            if self.is_made:
                self.abort()
                # If the cancellation has interrupted connect_accepted_socket, uvloop never calls connection_lost.
                self._stop_checks()

    @property
    def is_idle(self) -> bool:
        """Whether a new connection may replace this connection."""
        # A new connection whose first bytes have arrived is not idle until the guard has seen them. Otherwise the
        # clients of a burst would replace each other before any of them is served.
        if self._stage in (_Stage.ACCEPTED, _Stage.ARRIVING):
            return False
        if self._stage is _Stage.UNREAD:
            return not _has_input(self._socket)
        if self._stage is _Stage.UNDECRYPTED:
            return True  # Waiting bytes prove nothing: a client could keep sending parts of a record that never ends.
        # Until one of its requests has passed the guard, a connection is idle, even if it leaves its refusals unread.
        is_permitted = self.is_made and self._permitted.is_set()
        if not is_permitted:
            return True
        is_busy = self.is_running or any(self._unsent()) or self._has_next_request()
        return not is_busy

    def _has_next_request(self) -> bool:
        """Return whether the system has bytes that the next iteration of the loop will read."""
        return not self.is_closing and _has_input(self._socket)

    def _unsent(self) -> tuple[int, int, int]:
        """Return how much of the responses is still in each of three buffers: ours, asyncio's and the kernel's."""
        return len(self._unwritten), self.transport.get_write_buffer_size(), _unsent_by_system(self._socket)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self.is_made = True
        # Each of these two checks schedules its next run, until `_stop_checks` cancels their timers.
        self._check_progress(None)
        self._check_keep_alive()

    def connection_lost(self, exc: Exception | None) -> None:
        self._lost.set()
        if self.is_made:
            self._stop_checks()
        super().connection_lost(exc)

    def data_received(self, data: bytes) -> None:
        super().data_received(data)
        if self._stage in (_Stage.UNREAD, _Stage.UNDECRYPTED):
            self._stage = _Stage.ARRIVING
            self.loop.call_soon(self._mark_seen)  # The request's task is scheduled already, so it runs first.

    def _mark_seen(self) -> None:
        self._stage = _Stage.SEEN

    def _stop_checks(self) -> None:
        self.is_made = False
        self._progress_timer.cancel()
        self._keep_alive_timer.cancel()

    def _check_progress(self, before: object) -> None:
        """Abort the connection if it has made no progress since the last check, and schedule the next check.

        Progress is any change in the number of responses, or in their unsent bytes. ``before`` has those numbers from
        the last check. It is None if no progress was required then, as while a request runs.
        """
        unsent = self._unsent()
        # No progress is required while a request runs, or while the connection only waits for the next request.
        # `_check_keep_alive` limits that wait.
        is_kept_alive = self.idle_since is not None and not any(unsent) and not self.is_closing
        state = None if self.is_running or is_kept_alive else (self.answered, unsent)
        self._progress_timer = self.loop.call_later(IDLE_TIMEOUT, self._check_progress, state)
        if state is not None and state == before:
            self.abort()

    def _check_keep_alive(self) -> None:
        """Close the connection if it has been idle for the keep-alive timeout, and otherwise check again later."""
        idle_for = 0.0 if self.idle_since is None else self.loop.time() - self.idle_since
        if (left := self._keep_alive - idle_for) > 0:
            self._keep_alive_timer = self.loop.call_later(left, self._check_keep_alive)
        else:
            self.close()


def _has_input(client: socket.socket) -> bool:
    """Return whether bytes wait to be read from a non-blocking socket."""
    try:
        return bool(client.recv(1, socket.MSG_PEEK))
    except OSError:  # No bytes wait, or the socket is closed.
        return False


def _unsent_by_system(client: socket.socket) -> int:
    """Return the bytes that wait in a socket; 0 if that is unknown.

    Linux buffers megabytes for a socket, and only accepts more when a third of them has been sent. Until then,
    asyncio's own buffer does not shrink, so only this number shows that a slow client is reading.
    """
    if sys.platform == "linux":
        with contextlib.suppress(OSError, ValueError):  # it is closed
            return int.from_bytes(fcntl.ioctl(client, _SIOCOUTQNSD, bytes(4)), sys.byteorder)
    return 0


class LimitedServer:
    """An HTTP server with a limit on its connections. It serves during ``async with``, whose end closes everything.

    Args:
        app: the application.
        listener: a listening socket.
        tls: None for plain HTTP.
        max_connections: how many connections may be open.
        keep_alive: seconds that a connection stays open between two requests.
    """

    def __init__(
        self, app: ASGIApp, listener: socket.socket, tls: ssl.SSLContext | None, max_connections: int, keep_alive: float
    ) -> None:
        self._app = app
        self._listener = listener
        self._tls = tls
        self._max_connections = max_connections
        self._keep_alive = keep_alive
        self._requests: set[asyncio.Task[None]] = set()
        """The tasks of the running requests of all connections. The connections add and remove these tasks."""
        self._open: dict[_Connection, asyncio.Task[None]] = {}
        """Each open connection with its task, the oldest first."""

    async def __aenter__(self) -> None:
        self._listener.setblocking(False)  # noqa: FBT003 - it takes no keywords
        self._accepting = asyncio.create_task(self._accept(self._listener))

    async def __aexit__(self, *error: object) -> None:
        await self._stop_accepting()
        tasks = [*self._requests, *self._open.values()]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def drain(self) -> None:
        """Refuse new connections, and wait until the running requests have ended and their responses are sent."""
        await self._stop_accepting()
        for connection, task in list(self._open.items()):
            if connection.is_made:
                connection.shutdown()
            else:  # The connection is still being set up, as in its TLS handshake, so it has no request to finish.
                _hang_up(connection, task)
        if tasks := [*self._requests, *self._open.values()]:
            await asyncio.wait(tasks)

    async def _stop_accepting(self) -> None:
        self._accepting.cancel()
        await asyncio.wait([self._accepting])

    async def _accept(self, listener: socket.socket) -> None:
        """Accept connections until cancelled, and then close the listening socket."""
        with listener:
            while True:
                try:
                    self._admit((await asyncio.get_running_loop().sock_accept(listener))[0])  # [1] is the address.
                    self._admit_waiting(listener)
                except ConnectionError:
                    pass  # the client has given up
                except OSError as error:  # usually, the process has too many open files
                    if not self._close_idle():
                        log.warning("cannot accept a connection: %s", error)
                        await asyncio.sleep(ACCEPT_PAUSE)
                await asyncio.sleep(0)  # sock_accept does not yield while clients wait, and the new tasks must start

    def _admit_waiting(self, listener: socket.socket) -> None:
        """Accept the rest of a *group* of waiting connections, without waiting.

        An iteration of a busy loop takes long, so one connection per iteration would be too slow. But a group is only a
        small part of the limit. Otherwise a new connection could become the oldest idle connection, and be replaced,
        before its client has sent the request.
        """
        with contextlib.suppress(OSError):  # none waits; sock_accept reports any other error
            # The caller has already accepted the first connection of the group.
            for _ in range(min(_MAX_GROUP, self._max_connections // _MIN_GROUPS) - 1):
                client = listener.accept()[0]
                client.setblocking(False)  # noqa: FBT003 - it takes no keywords
                self._admit(client)

    def _admit(self, client: socket.socket) -> None:
        """Serve a new socket, or close it if there is no room."""
        if len(self._open) >= self._max_connections and not self._close_idle():
            client.close()
            return
        connection = _Connection(self._app, self._requests, self._keep_alive)
        task = self._open[connection] = asyncio.create_task(connection.run(client, self._tls))
        task.add_done_callback(lambda _: self._open.pop(connection, None))

    def _close_idle(self) -> bool:
        """Close the oldest idle connection; return False if there is none."""
        idle = next((connection for connection in self._open if connection.is_idle), None)
        if idle is not None:
            _hang_up(idle, self._open.pop(idle))
        return idle is not None


def _hang_up(connection: _Connection, task: asyncio.Task[None]) -> None:
    """Close a connection, given the task that runs it."""
    # The cancelled task only closes the socket in a later iteration of the loop. End the requests now, so that none of
    # them starts its call in between.
    connection.end_requests()
    task.cancel()
