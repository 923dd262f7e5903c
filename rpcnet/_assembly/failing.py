"""Tells the cluster which methods keep failing on this node, so that clients can send these calls elsewhere.

``FailingMethods`` in ``_core/balancing/failing.py`` decides when a method counts as failing. This file feeds it with
the outcomes of the node's calls, and turns its decisions into a tag of the node, which gossip spreads::

    "Printing.submit:7,Printing.flush:8"

The number after each method is a serial number. It changes when the method fails again, which tells clients to keep
avoiding the node.

A client may also decide by itself to avoid a node, and then reports that to the node. This file stores such reports
too. They have no effect, except that they appear in the node's statistics.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable

import trio

from rpcnet._core.balancing.ejections import ALL_METHODS, Reason
from rpcnet._core.balancing.failing import FAILING_TAG, FailingMethods, failing_in
from rpcnet._handlers.handler_table import HandlerTable
from rpcnet._net.endpoint import CallQueue
from rpcnet._net.rpc.incoming_call import IncomingCall
from rpcnet.errors import Status

log = logging.getLogger("rpcnet.rpc")
_MAX_ANNOUNCED = 8
"""The most methods in the tag."""
_REPORT_LIFETIME = 60.0
"""Seconds for which the statistics show that a caller avoids this node."""
_MIN_INTERVAL = 0.05
"""Seconds between two changes of the tag."""


class FailureAnnouncer:
    """Counts how the calls of a node end, keeps its tag up to date, and knows for which methods callers avoid it.

    Args:
        table: returns the node's table of handlers, which does not exist yet when this object is created.
    """

    def __init__(self, table: Callable[[], HandlerTable]) -> None:
        self._table = table
        self._methods = FailingMethods()
        """Decides which methods are failing. It knows each method by its number in the table of handlers."""
        self._changed = trio.Event()
        self.tags: dict[str, str] = {}
        """What the node adds to its tags: either nothing, or the tag with the failing methods."""
        self._avoided_until: dict[tuple[str, str], float] = {}
        """When each report of a caller expires, by its method and its reason."""

    def on_avoided(self, method: str, reason: str) -> None:
        """Record that a caller avoids this node. Unknown methods and reasons are ignored, to limit the memory."""
        if method in (ALL_METHODS, *self._table().method_names) and reason in list(Reason):
            self._avoided_until[method, reason] = trio.current_time() + _REPORT_LIFETIME

    def avoided(self) -> tuple[tuple[str, str], ...]:
        """Return ``(method, reason)`` for each method for which callers avoid the node."""
        reported = [key for key, until in self._avoided_until.items() if trio.current_time() < until]
        announced = [(method, Reason.ANNOUNCED.value) for method in failing_in(self.tags)]
        return tuple(sorted({*reported, *announced}))

    async def run(self, calls: CallQueue, publish: Callable[[], Awaitable[None]]) -> None:
        """Observe the calls of a queue, and call ``publish`` whenever ``tags`` has changed, until cancelled."""
        calls.on_outcome = self._count
        # The queue only reports a success if its method is in `watched`, which has the methods that failed recently.
        calls.watched = self._methods.watched
        while True:
            self._changed = trio.Event()
            next_expiry = self._methods.expire(trio.current_time())
            tags = self._current_tags()
            if tags != self.tags:
                self.tags = tags
                await publish()
                await trio.sleep(_MIN_INTERVAL)
            with trio.move_on_at(next_expiry):
                await self._changed.wait()

    def _current_tags(self) -> dict[str, str]:
        entries = []
        for number, serial in list(self._methods.announced.items())[:_MAX_ANNOUNCED]:
            handler = self._table().get(number)
            if handler is not None:
                entries.append(f"{handler.definition.full_name}:{serial}")
        return {FAILING_TAG: ",".join(entries)} if entries else {}

    def _count(self, call: IncomingCall, status: int) -> None:
        """Count the outcome of one call. Only two statuses suggest that something is wrong with this node."""
        methods = self._methods
        number = call.number
        if status in (Status.INTERNAL, Status.UNAVAILABLE):
            was_announced = number in methods.announced
            if not call.may_have_run or self._table().is_builtin(call):
                return  # Only failures of the application's handlers count.
            if call.early_answer is not None and call.early_answer.key_has_moved:
                return  # A healthy node loses keys too.
            if methods.failed(number, call.session.peer_name, trio.current_time()):  # True if the tag has to change.
                self._changed.set()
                if not was_announced and (handler := self._table().get(number)) is not None:
                    log.warning("%s fails for all callers, who now prefer other nodes", handler.definition.full_name)
        elif status == Status.OK and methods.succeeded(number):
            self._changed.set()
