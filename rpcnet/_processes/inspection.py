"""The socket on which a node asks a worker process for details of its running calls, such as their stacks.

A request and its response are one line of JSON each.

The rules of this file:

* A thread of the worker process responds, because the most interesting call is one that blocks the event loop. The
  thread sleeps in ``recv`` until it is asked.
* The thread asks the event loop to compute the response, because the loop's tasks stand still during that. Only if the
  loop is blocked does the thread compute the response itself.
* A worker process in which a handler holds the GIL cannot respond. The node sends it no further request until it has
  responded, so requests do not accumulate.
* A request about no call is a *probe* of the event loop. If the loop is blocked, the response is ``false``.
"""

from __future__ import annotations

import json
import logging
import math
import socket
import threading
from collections.abc import Callable, Collection, Iterator
from concurrent.futures import Future, wait
from contextlib import ExitStack, contextmanager, suppress
from typing import Any

import trio

log = logging.getLogger("rpcnet.node")
_READ_BYTES = 64 << 10
_BLOCKED_AFTER = 0.3
"""Seconds for which the thread waits for the event loop, before it computes a response itself."""
_PROBE: tuple[list[object], bool] = ([], False)
_PROBE_INTERVAL = 1.0
_SILENT_FOR = 2.0
"""Seconds for which the event loop must have answered no probe, so that its process is shown as blocked."""


class Inspector:
    """The node's end of the socket."""

    def __init__(self) -> None:
        self._socket: trio.socket.SocketType
        self._lock = trio.Lock()
        self._unsent = b""
        """The part of the current request that has not been sent."""
        self._is_pending = False
        """Whether the response to the current request has not been read completely."""

    def open(self, sock: socket.socket, stack: ExitStack) -> None:
        """Use a socket until the stack is closed."""
        self._socket = stack.enter_context(trio.socket.from_stdlib_socket(sock))

    async def ask(self, *arguments: object) -> Any:
        """Send a request, and return the response of the worker process; None if the process has ended.

        A checkpoint, and safe to cancel.
        """
        async with self._lock:
            try:
                await self._exchange()  # finish an earlier request that was cancelled, and discard its response
                self._unsent = _line(arguments)
                self._is_pending = True
                return json.loads(await self._exchange())
            except OSError, trio.ClosedResourceError:
                return None

    async def _exchange(self) -> bytes:
        """Send the rest of the current request, and return the rest of its response."""
        while self._unsent:
            sent_bytes = await self._socket.send(self._unsent)
            self._unsent = self._unsent[sent_bytes:]
        parts = []
        while self._is_pending:
            if not (part := await self._socket.recv(_READ_BYTES)):
                raise ConnectionResetError
            parts.append(part)
            self._is_pending = not part.endswith(b"\n")
        return b"".join(parts)


class LoopProbe:
    """Finds out whether the event loop of a worker process is blocked, although no call waits for that process.

    The result only appears in the statistics. A process is only probed while its oldest call stays the same, so short
    calls cause no probes.
    """

    def __init__(self, inspector: Inspector, calls: Collection[int]) -> None:
        self._inspector = inspector
        self._calls = calls
        """The ids of the process's unanswered calls, the oldest first."""
        self._oldest: int | None = None
        self._due = math.inf
        self._silent_since = math.inf

    @property
    def is_blocked(self) -> bool:
        return self._oldest in self._calls and trio.current_time() >= self._silent_since + _SILENT_FOR

    def check(self, now: float, nursery: trio.Nursery) -> None:
        """Start a probe if one is due. The supervisor calls this regularly while the process has calls."""
        if self._oldest not in self._calls:
            self._oldest = next(iter(self._calls), None)
            self._due = now + _PROBE_INTERVAL
            self._silent_since = math.inf
        elif now >= self._due:
            self._due = math.inf
            self._silent_since = min(self._silent_since, now)
            nursery.start_soon(self._probe)

    async def _probe(self) -> None:
        if await self._inspector.ask(*_PROBE) is not False:
            self._silent_since = math.inf
        self._due = trio.current_time() + _PROBE_INTERVAL


@contextmanager
def answering_in_thread(descriptor: int, answer: Callable[..., object]) -> Iterator[None]:
    """Run the worker process's end: a thread that calls ``answer`` with the arguments of each request.

    The thread outlives the block. So the reference to ``answer`` is dropped at the end of the block, or it would keep
    the services from being freed.
    """
    token = trio.lowlevel.current_trio_token()
    # The event is cleared when a request is passed to the event loop, and set when the loop gets to that request.
    is_loop_free = threading.Event()
    is_loop_free.set()

    def compute(request: bytes) -> bytes:
        try:
            return _line(answer(*json.loads(request)))
        except Exception:
            log.exception("the calls of this worker process could not be inspected")
            return _line(None)

    def compute_in_loop(request: bytes, response: Future[bytes]) -> None:
        is_loop_free.set()
        if response.set_running_or_notify_cancel():
            response.set_result(compute(request))

    def compute_beside_loop(request: bytes) -> bytes:
        return _line(value=False) if request == _line(_PROBE) else compute(request)

    def respond(request: bytes) -> bytes:
        if not is_loop_free.is_set():  # the loop has not even got to an earlier request, so it is still blocked
            return compute_beside_loop(request)
        is_loop_free.clear()
        response = Future[bytes]()
        token.run_sync_soon(compute_in_loop, request, response)
        wait([response], _BLOCKED_AFTER)
        if response.cancel():  # the loop has not begun to compute the response
            return compute_beside_loop(request)
        return response.result()

    def serve() -> None:
        with (
            suppress(OSError, trio.RunFinishedError),
            socket.socket(fileno=descriptor) as sock,
            sock.makefile("rb") as requests,
        ):
            sock.settimeout(None)  # the application may have set a default
            for request in requests:
                sock.sendall(respond(request))

    threading.Thread(target=serve, name="rpcnet inspection", daemon=True).start()
    try:
        yield
    finally:
        answer = _no_details  # `compute` shares this variable, so this drops the thread's reference.


def _no_details(*_: object) -> None:
    return None


def _line(value: object) -> bytes:
    return json.dumps(value).encode() + b"\n"
