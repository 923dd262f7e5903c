"""The calls that a node makes of its own periodic methods.

The rules of this file:

* A run is an ordinary incoming call, without a connection and without a deadline. The method has a number, but HELLO
  does not list it, and its guard only admits a call from this file.
* Runs are due when the Unix time is a multiple of their interval. So the rhythm survives a restart or a change of the
  node, however long the interval is. Times that pass during a run are skipped.
* A run has ended when its handler has, even if it was cancelled, or middleware has answered in its place.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import NoReturn, cast

import trio

from rpcnet._net.endpoint import Endpoint
from rpcnet._net.environment import current_environment
from rpcnet._net.rpc.server_session import IncomingCall
from rpcnet._services.definitions import Schedule
from rpcnet.errors import RpcNetError, StatusError
from rpcnet.service import MethodDefinition

from .handlers import Handler

log = logging.getLogger("rpcnet.rpc")
_CHECK_INTERVAL = 0.25
"""Seconds between two checks of the turn during a run; not everything that it depends on has an event."""


class _OwnSession:
    """Stands for the connection of one run; see ``CallSession``."""

    knows_unset, wants_tracebacks = True, False

    def __init__(self, name: str, node_id: str, address: str) -> None:
        self.peer_name, self.peer_id, self.peer_address = name, node_id, address
        self.heard_at = trio.current_time()
        self.ended = trio.Event()
        self.error: StatusError | None = None

    def answer(self, call: IncomingCall, body: bytes) -> None:
        self.ended.set()

    def refuse(self, call: IncomingCall, error: StatusError) -> None:
        self.error = error
        self.ended.set()

    def forget(self, call: IncomingCall) -> None:
        self.ended.set()

    def open_stream(self, call: IncomingCall, window: int) -> NoReturn:
        raise AssertionError("a periodic method has no streams")


def is_own_call(call: IncomingCall) -> bool:
    """Return whether a call is a run of a periodic method."""
    return isinstance(call.session, _OwnSession)


class PeriodicCalls:
    """Calls the periodic methods of one node.

    Args:
        endpoint: the port of the node.
        node_id: its id; empty for a server.
        address: the address that it advertises.
        has_turn: returns whether the node is to run a method now, unless it drains.
    """

    def __init__(
        self, endpoint: Endpoint, node_id: str, address: str, has_turn: Callable[[MethodDefinition], bool]
    ) -> None:
        self._peer = endpoint.name, node_id, address
        self._draining = endpoint.draining
        self._has_turn = has_turn

    def start(
        self, nursery: trio.Nursery, handlers: Mapping[int, Handler], start: Callable[[IncomingCall], None]
    ) -> None:
        """Call methods, given by their numbers, in tasks of a nursery; ``start`` starts a call."""
        for number, handler in handlers.items():
            nursery.start_soon(self._keep_calling, number, handler, start, name=handler.definition.full_name)

    async def _keep_calling(self, number: int, handler: Handler, start: Callable[[IncomingCall], None]) -> None:
        method, wall_clock = handler.definition, current_environment().wall_clock
        every = cast("Schedule", method.schedule).every
        body, started = handler.codec.encode_arguments((), {}), -every
        while True:
            await trio.sleep(every - wall_clock() % every)
            is_repeated = 0 <= wall_clock() - started < every / 2  # the timer had fired just before its time
            if not is_repeated and self._may_run(method):
                started, session = wall_clock(), _OwnSession(*self._peer)
                call = IncomingCall(session, 0, 0, number, body)
                start(call)
                await self._watch(call, session, method)

    def _may_run(self, method: MethodDefinition) -> bool:
        return not self._draining.is_set() and self._has_turn(method)

    async def _watch(self, call: IncomingCall, session: _OwnSession, method: MethodDefinition) -> None:
        """Wait for the end of a run, and cancel it if the node loses its turn."""
        while not session.ended.is_set():
            with trio.move_on_after(_CHECK_INTERVAL):
                await session.ended.wait()
            if not (session.ended.is_set() or self._may_run(method)):
                log.info("the run of %s is cancelled, because this node no longer has the turn", method.full_name)
                call.cancel()
                await session.ended.wait()
        if session.error is not None and not call.is_cancelled:
            error = session.error
            log.warning("a run of %s has failed: %s: %s", method.full_name, type(error).__name__, error)
        if call.forwarded is not None:
            with suppress(RpcNetError):
                await call.forwarded.wait_end()
