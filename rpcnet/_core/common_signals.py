"""The base classes of *signals*, the events that stay inside a process, and the only signal that a client has too.

The tasks of a node talk to each other by signals, which wait in each task's *mailbox*, a bounded queue.

These classes are separate from ``signals.py``, so that a client or a worker process does not create the thirty classes
that only the tasks of a node exchange.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable
from typing import ClassVar, Generic, TypeVar

import attrs

from rpcnet.events import ClusterEvent

T = TypeVar("T")


@attrs.frozen(eq=False, repr=False)
class Signal(ClusterEvent):
    """An event that stays inside the node.

    Subclasses pass ``eq=False, repr=False`` and inherit the three methods below, because generating them for each class
    would slow the start of a process down.
    """

    is_droppable: ClassVar[bool] = True
    """Whether a full mailbox may drop the event even if it is the latest one about its subject."""

    def subject(self) -> Hashable:
        """Return what the event is about. A full mailbox keeps the latest event of each class and subject."""
        return getattr(self, "node_id", None)

    def _compared(self) -> tuple[object, ...]:
        return tuple(getattr(self, field.name) for field in attrs.fields(type(self)) if field.eq)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Signal) and type(other) is type(self) and other._compared() == self._compared()

    def __hash__(self) -> int:
        return hash(self._compared())

    def __repr__(self) -> str:
        names = [field.name for field in attrs.fields(type(self)) if field.repr]
        shown = ", ".join(f"{name}={getattr(self, name)!r}" for name in names)
        return f"{type(self).__name__}({shown})"


@attrs.frozen(eq=False, repr=False)
class LoadReported(Signal):
    """A node reported its load; for the registry, and for clients that follow the cluster through this node."""

    node_id: str
    load: int
    """The calls in flight, rounded as in ``_core/membership/load_gossip.py``."""
    until: float
    """Trio time at which the report expires."""


@attrs.frozen(eq=False, repr=False)
class Result(Signal, Generic[T]):
    """The reply to a command: its value, or the error that the caller gets."""

    value: T | None = None
    error: Exception | None = None


def _ignore(_: object) -> None:
    """Drop the result of a command that nobody waits for."""


@attrs.frozen(eq=False, repr=False)
class Command(Signal, Generic[T]):
    """A request of the application, which gets exactly one :class:`Result`."""

    reply: Callable[[Result[T]], None] = attrs.field(default=_ignore, kw_only=True, eq=False, repr=False)
    """Takes the result; never blocks or fails."""
