"""The base classes of *signals*, the events that stay inside a process, and the only signal that a client has too.

The tasks of a node talk to each other by signals, which wait in each task's *mailbox*, a bounded queue.

These classes are separate from ``signals.py``, so that a client or a worker process does not create the thirty classes
that only the tasks of a node exchange.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable
from typing import ClassVar

import attrs

from rpcnet.events import ClusterEvent


@attrs.frozen(eq=False, repr=False)
class Signal(ClusterEvent):
    """An event that stays inside the node."""

    is_droppable: ClassVar[bool] = True
    """Whether a full mailbox may drop the event even if it is the latest one about its subject."""

    def subject(self) -> Hashable:
        """Return what the event is about. A full mailbox keeps the latest event of each class and subject."""
        return getattr(self, "node_id", None)


@attrs.frozen(eq=False, repr=False)
class LoadReported(Signal):
    """A node reported its load; for the registry, and for clients that follow the cluster through this node."""

    node_id: str
    load: int
    """The calls in flight, rounded as in ``_core/membership/load_gossip.py``."""
    until: float
    """Trio time at which the report expires."""


@attrs.frozen(eq=False, repr=False)
class Result[T](Signal):
    """The reply to a command: its value, or the error that the caller gets."""

    value: T | None = None
    error: Exception | None = None


def _ignore(_: object) -> None:
    """Drop the result of a command that nobody waits for."""


@attrs.frozen(eq=False, repr=False)
class Command[T](Signal):
    """A request of the application, which gets exactly one :class:`Result`."""

    reply: Callable[[Result[T]], None] = attrs.field(default=_ignore, kw_only=True, eq=False, repr=False)
    """Takes the result; never blocks or fails."""
