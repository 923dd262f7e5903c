"""The socket on which a node asks a worker process about its calls: one line of JSON each way.

The rules of this file:

* A thread of the worker process responds, because the most interesting call is one that blocks the event loop. The
  thread sleeps in ``recv`` until it is asked.
* The event loop computes the response, so that its tasks stand still. Only if it is blocked, the thread does.
* A worker process that holds the GIL cannot answer. It gets no further request until it has, so nothing accumulates.
"""

from __future__ import annotations

import json
import logging
import socket
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future, wait
from contextlib import ExitStack, contextmanager, suppress
from typing import Any

import trio

log = logging.getLogger("rpcnet.node")
_READ_BYTES = 64 << 10
_BLOCKED_AFTER = 0.3


class Inspector:
    """The node's end."""

    def __init__(self) -> None:
        self._socket: trio.socket.SocketType
        self._lock = trio.Lock()
        self._unsent = b""
        self._is_pending = False

    def open(self, sock: socket.socket, stack: ExitStack) -> None:
        """Use a socket until the stack is closed."""
        self._socket = stack.enter_context(trio.socket.from_stdlib_socket(sock))

    async def ask(self, *arguments: object) -> Any:
        """Return the response of the worker process; None if it has ended. A checkpoint, and safe to cancel."""
        async with self._lock:
            try:
                await self._exchange()  # what is left of a cancelled request
                self._unsent = _line(arguments)
                self._is_pending = True
                return json.loads(await self._exchange())
            except (OSError, trio.ClosedResourceError):
                return None

    async def _exchange(self) -> bytes:
        while self._unsent:
            self._unsent = self._unsent[await self._socket.send(self._unsent) :]
        parts = []
        while self._is_pending:
            if not (part := await self._socket.recv(_READ_BYTES)):
                raise ConnectionResetError
            parts.append(part)
            self._is_pending = not part.endswith(b"\n")
        return b"".join(parts)


@contextmanager
def answering_in_thread(descriptor: int, answer: Callable[..., object]) -> Iterator[None]:
    """Start the thread that passes the arguments of each request to a function, and sends its result.

    After the block it lets go of the function, because a daemon thread would keep the services from being freed.
    """
    token = trio.lowlevel.current_trio_token()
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

    def respond(request: bytes) -> bytes:
        if not is_loop_free.is_set():  # it has not even got to an earlier request
            return compute(request)
        is_loop_free.clear()
        response = Future[bytes]()
        token.run_sync_soon(compute_in_loop, request, response)
        wait([response], _BLOCKED_AFTER)
        return compute(request) if response.cancel() else response.result()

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
        answer = _no_details


def _no_details(*_: object) -> None:
    return None


def _line(value: object) -> bytes:
    return json.dumps(value).encode() + b"\n"
