"""The calls that a node makes to its own ``@periodic`` methods. Each such call is a *run*.

Some methods should run on only one node of a cluster. The node that is to run such a method is the *chosen* node. A
node is *writable* unless a network partition has left it without a quorum. No method runs on a node that is not
writable.

The rules of this file:

* A run goes through the same code as an incoming call, but has no connection. Its method has a number like any other.
  But the node does not tell other nodes that number, and only admits calls of it that come from this file.
* Runs are due when the Unix time is a multiple of their interval, such as at each full minute for ``every=60``. So the
  rhythm survives a restart, or the choice of another node. Runs that become due during a run are skipped.
* A run lasts until its handler has ended, even if it was cancelled, or middleware has answered in its place.
* A method with ``processes="all"`` has separate runs for each worker process, so a blocked process delays no other.
* If another node is chosen during a run, the run may finish. The node then *announces* it, so that the chosen node
  starts no run meanwhile. A run that outlasts its interval is always announced, because the next run is due already.
* If both nodes run the method nevertheless, as after a pause of one of them, the node that is not chosen cancels.
* A node that is about to stop, or *drains*, starts no run. A run that has begun gets ``drain_timeout`` seconds to end.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from typing import NoReturn, cast

import trio

from rpcnet._core.calls.bodies import TO_PROCESS, Affinity
from rpcnet._net.endpoint import Endpoint
from rpcnet._net.environment import current_environment
from rpcnet._net.rpc.incoming_call import IncomingCall
from rpcnet._services.definitions import Schedule
from rpcnet.errors import RpcNetError, StatusError
from rpcnet.services import MethodDefinition

from .handlers import Handler

log = logging.getLogger("rpcnet.rpc")
_CHECK_INTERVAL = 0.25
"""Seconds between two checks, during a run, that the node is still chosen. No event announces every such change."""
_WARNING_INTERVAL = 600.0
"""Seconds for which a warning is not repeated for the same method."""
_CANCELLED = "the run of %s is cancelled, because %s"
_DRAINED = "it did not end within drain_timeout"


class _OwnSession:
    """Stands in for the connection of one run, and records the answer instead of sending it; see ``CallSession``."""

    wants_tracebacks = False

    def __init__(self, name: str, node_id: str, address: str) -> None:
        self.peer_name = name
        self.peer_id = node_id
        self.peer_address = address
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
    """Return whether a call is a run of a periodic method or of an alarm."""
    return isinstance(call.session, _OwnSession)


class PeriodicCalls:
    """Calls the periodic methods of one node.

    Args:
        endpoint: the port of the node.
        node_id: its id; empty for a server.
        address: the address that it advertises.
        drain_timeout: seconds for which a run may go on while the node drains.
        is_writable: returns whether the node may run any method.
        is_chosen: returns whether the node is to run a method now, if it is writable and does not drain.
        is_replaced: returns whether the node is not chosen for a method, and another node has announced a run of it.
        announce_runs: tells the cluster which methods still run here, so that no other node starts them too early. It
            is called when ``announced`` has changed, and when a run has ended while the node drains.
    """

    def __init__(
        self,
        endpoint: Endpoint,
        node_id: str,
        address: str,
        *,
        drain_timeout: float,
        is_writable: Callable[[], bool],
        is_chosen: Callable[[MethodDefinition], bool],
        is_replaced: Callable[[MethodDefinition], bool],
        announce_runs: Callable[[], Awaitable[None]],
    ) -> None:
        self._peer = endpoint.name, node_id, address  # the caller of each run is the node itself
        self._draining = endpoint.draining
        self._drain_timeout = drain_timeout
        self._is_writable = is_writable
        self._is_chosen = is_chosen
        self._is_replaced = is_replaced
        self._announce_runs = announce_runs
        self._warned_at: dict[tuple[str, str], float] = {}
        """When each warning was last logged, by its message and the name of the method."""
        self.running: set[str] = set()
        """The full names of the methods with a run in progress. A draining node announces them in a tag."""
        self.announced: set[str] = set()
        """The methods in ``running`` that the node announces even if it does not drain."""

    def start(
        self, nursery: trio.Nursery, handlers: Mapping[int, Handler], start: Callable[[IncomingCall], None]
    ) -> None:
        """Call methods, given by their numbers, in tasks of a nursery; ``start`` starts a call."""
        self._start = start
        for number, handler in handlers.items():
            method = handler.definition
            affinities: list[Affinity | None] = [None]
            if handler.pool_size and cast("Schedule", method.schedule).processes == "all":
                affinities = [(index, TO_PROCESS) for index in range(handler.pool_size)]
            for affinity in affinities:
                nursery.start_soon(self._keep_calling, number, handler, affinity, start, name=method.full_name)

    async def call_once(
        self, number: int, handler: Handler, arguments: tuple[object, ...], affinity: Affinity
    ) -> StatusError | None:
        """Call the method of an alarm, after :meth:`start`, and return its error. Cancelling only ends the wait."""
        session = _OwnSession(*self._peer)
        call = IncomingCall(session, 0, 0, number, handler.codec.encode_arguments(arguments, {}))
        call.deadline = trio.current_time() + (cast("Schedule", handler.definition.schedule).timeout or math.inf)
        call.affinity = affinity
        self._start(call)
        await session.ended.wait()
        return session.error

    async def _keep_calling(
        self, number: int, handler: Handler, affinity: Affinity | None, start: Callable[[IncomingCall], None]
    ) -> None:
        """Be the task of one method: sleep until a run is due, start the run, and wait for its end."""
        method = handler.definition
        wall_clock = current_environment().wall_clock
        schedule = cast("Schedule", method.schedule)
        every = schedule.every
        body = handler.codec.encode_arguments((), {})
        started = -every  # the Unix time of the latest run; at first, long ago
        while True:
            await trio.sleep(every - wall_clock() % every)
            # Suppose that a sleep ends at 59.999 s instead of 60 s, and the run is quick. The next sleep then lasts
            # only until 60 s, and the method must not run again for the same due time.
            is_repeated = 0 <= wall_clock() - started < every / 2
            if not is_repeated and self._may_run(method):
                started = wall_clock()
                session = _OwnSession(*self._peer)
                call = IncomingCall(session, 0, 0, number, body)  # A run has no stream id and no call id.
                call.deadline = trio.current_time() + (schedule.timeout or math.inf)
                call.affinity = affinity
                start(call)
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._warn_of_skipped_runs, method, every)
                    await self._watch(call, session, method)
                    nursery.cancel_scope.cancel()

    async def _warn_of_skipped_runs(self, method: MethodDefinition, every: float) -> None:
        """Warn when a run outlasts its interval of ``every`` seconds. This is cancelled when the run ends."""
        begun = trio.current_time()
        await trio.sleep(every)
        while not self._draining.is_set():
            message = "runs of %s are skipped, because one has not ended after %.2f s; see @periodic(timeout=...)"
            self._warn(message, method, trio.current_time() - begun)
            await trio.sleep(max(every, 1.0))

    def _warn(self, message: str, method: MethodDefinition, *arguments: object) -> None:
        """Log a warning, unless the method has had it recently."""
        key = (message, method.full_name)
        now = trio.current_time()
        if now >= self._warned_at.get(key, -math.inf) + _WARNING_INTERVAL:
            self._warned_at[key] = now
            log.warning(message, method.full_name, *arguments)

    def _may_run(self, method: MethodDefinition) -> bool:
        if self._draining.is_set():
            return False
        if not self._is_writable():
            self._warn("%s does not run on this node, which has no quorum and is not writable", method)
            return False
        return self._is_chosen(method)

    async def _watch(self, call: IncomingCall, session: _OwnSession, method: MethodDefinition) -> None:
        """Wait for the end of a run, cancel the run if it may not go on, and log its failure."""
        self.running.add(method.full_name)
        try:
            if reason := await self._wait_for_end(session, method):
                log.warning(_CANCELLED, method.full_name, reason)
                call.cancel()
                await session.ended.wait()
            if session.error is not None and not call.is_cancelled:
                error = session.error
                log.warning("a run of %s has failed: %s: %s", method.full_name, type(error).__name__, error)
            if call.forwarded is not None:  # a worker process may go on after the call has been answered
                with suppress(RpcNetError):
                    await call.forwarded.wait_end()
        except trio.Cancelled:  # the node stops, and ends its handlers itself
            # If a drain has run out of time, warn that the run is cut short, unless it has already succeeded or was
            # cancelled above, with a warning.
            has_succeeded = session.ended.is_set() and session.error is None
            if self._draining.is_set() and not (has_succeeded or call.is_cancelled):
                log.warning(_CANCELLED, method.full_name, _DRAINED)
            raise
        finally:
            self.running.discard(method.full_name)
        if self._draining.is_set() or method.full_name in self.announced:
            self.announced.discard(method.full_name)
            await self._announce_runs()

    async def _wait_for_end(self, session: _OwnSession, method: MethodDefinition) -> str | None:
        """Wait until a run has ended, and return None. If the run must be cancelled before that, return the reason."""
        schedule = cast("Schedule", method.schedule)
        next_due_at = trio.current_time() + schedule.every
        stop_at = math.inf
        while not session.ended.is_set():
            now = trio.current_time()
            # A draining node may finish the run that it has begun, whichever node is chosen now.
            may_go_on = self._is_writable() and (self._draining.is_set() or not self._is_replaced(method))
            if not may_go_on:
                return "this node no longer has the turn"
            if self._draining.is_set():
                stop_at = min(stop_at, now + self._drain_timeout)
                if now >= stop_at:
                    return _DRAINED
            is_unannounced = not schedule.on_each and method.full_name not in self.announced
            if is_unannounced and (now >= next_due_at or not self._is_chosen(method)):
                self.announced.add(method.full_name)
                await self._announce_runs()
            with trio.move_on_at(min(now + _CHECK_INTERVAL, stop_at)):
                await session.ended.wait()
        return None
