"""The bus: delivers cluster events to the tasks of a node and to the application, and commands to membership.

The rules of this file:

* Senders never wait. Publishing puts the event into every mailbox that subscribed to its class, and returns.
* A mailbox is bounded. When it is full, events are merged: the latest one of each subject is kept, and the others are
  counted. The reader gets :class:`EventsDropped` before the merged events, so that it reads the sender's latest
  snapshot again.
* The latest event about a remembered node is never lost, so that a slow reader ends up with the current state; there
  are at most as many of these as members. Nor are the start and the end of this node's isolation. Of all other merged
  events, the oldest are dropped when there are too many.
* Commands need a reply and must not be merged, so they take channels of their own (``commands.py``).
* Events report changes, and snapshots hold the state: a sender posts its snapshot first and publishes its events
  afterwards. A snapshot is immutable, so reading one needs no lock.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Hashable
from time import thread_time
from typing import Any, ParamSpec, Protocol, TypeVar

import attrs
import trio

from rpcnet._core.common_signals import Signal
from rpcnet._util.bounded_dict import BoundedDict
from rpcnet.events import ClusterEvent, EventsDropped, NodeEvent, NodeReaped, QueryReceived, SelfIsolated, UserEvent

from .channels.commands import CommandChannel

P = ParamSpec("P")
S = TypeVar("S")


@attrs.frozen
class MailboxStatistics:
    """Counters of a mailbox."""

    waiting: int
    """Events that the reader has not taken yet."""
    peak: int
    """The highest number of events that ever waited in the channel."""
    delivered: int
    """Events that the reader has taken: the position of the inbox."""
    dropped: int
    """Events that were merged into later ones."""


def _subject(event: ClusterEvent) -> Hashable:
    """Return the subject of an event: a late reader only needs the latest event of each subject."""
    match event:
        case NodeEvent():
            return event.node.id
        case Signal():
            return (type(event), event.subject())
        case UserEvent() | QueryReceived():
            return (type(event), event.sender, event.boot_id, event.number)
        case _:
            return (type(event), getattr(event, "node_id", None))


def _is_droppable(event: ClusterEvent) -> bool:
    """Return whether a full mailbox may drop the latest event of a subject."""
    match event:
        case Signal():
            return event.is_droppable
        case NodeReaped():
            return True
        case NodeEvent() | SelfIsolated():
            return False
        case _:
            return True


class Mailbox:
    """A bounded memory channel of cluster events that merges events instead of blocking the sender.

    Args:
        size: how many events may wait individually; beyond that, one per node is kept, and as many of other subjects.
        kinds: the classes of events that it accepts, including subclasses.
    """

    def __init__(self, size: int, kinds: tuple[type[ClusterEvent], ...]) -> None:
        self._kinds = kinds
        self._put, self._get = trio.open_memory_channel[ClusterEvent](size)
        self._merged_nodes: dict[Hashable, ClusterEvent] = {}
        self._merged_rest: BoundedDict[Hashable, ClusterEvent] = BoundedDict(size)
        self._behind: deque[ClusterEvent] = deque()
        self._missed = self._delivered = self._dropped = 0
        self._n_unread = 0  # in the channel; asking an empty one would cost an exception after every event
        self._is_closed = False

    def statistics(self) -> MailboxStatistics:
        """Return the counters."""
        channel = self._get.statistics()
        return MailboxStatistics(
            waiting=channel.current_buffer_used + len(self._merged_nodes) + len(self._merged_rest) + len(self._behind),
            peak=channel.peak_buffer_used,
            delivered=self._delivered,
            dropped=self._dropped,
        )

    def wants(self, event: ClusterEvent) -> bool:
        """Whether the mailbox accepts events of this class."""
        return isinstance(event, self._kinds)

    def names(self, kind: type[ClusterEvent]) -> bool:
        """Whether a class was requested itself, and not only through a base class."""
        return kind in self._kinds

    def put(self, event: ClusterEvent) -> None:
        """Add an event; never blocks and never fails."""
        if self._is_closed:
            return
        if not self._missed:
            try:
                self._put.send_nowait(event)
            except trio.WouldBlock:
                pass
            else:
                self._n_unread += 1
                return
        self._missed += 1
        self._dropped += 1
        self._merge(event)

    def _merge(self, event: ClusterEvent) -> None:
        subject = _subject(event)
        self._merged_nodes.pop(subject, None)
        self._merged_rest.pop(subject, None)
        if not _is_droppable(event):
            self._merged_nodes[subject] = event
            return
        self._merged_rest[subject] = event

    async def get(self) -> ClusterEvent:
        """Return the next event. A checkpoint unless one is waiting; cancelling loses nothing.

        Raises:
            trio.EndOfChannel: the mailbox was closed and is empty.
        """
        event = self.get_nowait()
        if event is None:
            event = await self._get.receive()
            self._n_unread -= 1
            self._delivered += 1
        return event

    def get_nowait(self) -> ClusterEvent | None:
        """Return the next event if one is waiting."""
        if self._behind:
            event = self._behind.popleft()
        elif self._n_unread or self._missed:
            try:
                event = self._get.receive_nowait()
                self._n_unread -= 1
            except (trio.WouldBlock, trio.EndOfChannel):
                if not self._missed:
                    return None
                event = self._next_merged()
        else:
            return None
        self._delivered += 1
        return event

    def _next_merged(self) -> ClusterEvent:
        dropped = EventsDropped(at=trio.current_time(), count=self._missed)
        for merged in (self._merged_nodes, self._merged_rest):
            self._behind.extend(merged.values())
            merged.clear()
        self._missed = 0
        return dropped

    def close(self) -> None:
        """Accept no more events; the reader gets the remaining ones and then the end."""
        self._is_closed = True
        self._put.close()


class Latest(Protocol):
    """Returns the latest snapshot of a class; None before the first."""

    def __call__(self, kind: type[S], /) -> S | None: ...


class CpuTime:
    """Counts the processor time of some functions, in seconds."""

    def __init__(self) -> None:
        self.seconds: float = 0.0

    def measured(self, function: Callable[P, None]) -> Callable[P, None]:
        """Return a function that does the same and is counted."""

        def run(*args: P.args, **named: P.kwargs) -> None:
            began = thread_time()
            try:
                function(*args, **named)
            finally:
                self.seconds += thread_time() - began

        return run


class Bus:
    """Connects the tasks of one node.

    Args:
        size: how many events may wait in the mailbox of each task.
    """

    def __init__(self, size: int) -> None:
        self._size = size
        self._mailboxes: dict[str, Mailbox] = {}
        self._receivers: dict[type[ClusterEvent], list[Mailbox]] = {}
        self._snapshots: dict[type, Any] = {}
        self.latest: Latest = self._snapshots.get  # a method of its own would cost every call some time
        self.membership_time: CpuTime = CpuTime()
        """The processor time of membership and the failure detector."""
        self.changes: CommandChannel = CommandChannel()
        """Commands to membership that are processed immediately."""
        self.broadcasts: CommandChannel = CommandChannel()
        """Commands to membership that wait until gossip can carry more: events and queries of the application."""

    def mailbox(self, owner: str, *kinds: type[ClusterEvent]) -> Mailbox:
        """Return the mailbox of a task; a restarted task gets the same one, with its waiting events."""
        if owner not in self._mailboxes:
            self._mailboxes[owner] = Mailbox(self._size, kinds)
            self._receivers.clear()
        return self._mailboxes[owner]

    def publish(self, *events: ClusterEvent) -> None:
        """Put events into every mailbox that accepts them, in order; never blocks."""
        for event in events:
            receivers = self._receivers.get(type(event))
            if receivers is None:
                receivers = self._receivers[type(event)] = [box for box in self._mailboxes.values() if box.wants(event)]
            for mailbox in receivers:
                mailbox.put(event)

    def post(self, snapshot: object) -> None:
        """Replace the latest snapshot of this class."""
        self._snapshots[type(snapshot)] = snapshot

    def close(self) -> None:
        """Let all commands fail, because membership has ended."""
        self.changes.close()
        self.broadcasts.close()

    def dropped(self) -> dict[str, int]:
        """Return how many events each task has missed because its mailbox was full."""
        return {owner: mailbox.statistics().dropped for owner, mailbox in self._mailboxes.items()}

    def position(self, owner: str) -> int:
        """Return how many events a task has taken from its mailbox."""
        return self._mailboxes[owner].statistics().delivered
