"""The bus: the only connection between the tasks of a node.

It carries three things:

* *Events* announce a change. A task publishes an event, and every task that has subscribed to its class finds it in its
  :class:`Mailbox`. The subscriptions of the application have mailboxes too.
* *Snapshots* hold the state of a task. A task posts a snapshot, which replaces the previous snapshot of that class, and
  anybody may read the latest one. A snapshot is immutable, so reading it needs no lock.
* *Commands* are requests of the application to the membership task. They need a reply and must not be merged, so they
  have channels of their own; see ``channels/commands.py``.

The rules of this file:

* A sender never waits. The tasks send events to each other in cycles, so two tasks with full mailboxes could otherwise
  block each other forever.
* A mailbox is bounded. When it is full, further events are *merged*: it only keeps the latest event of each *subject*,
  which is usually the node that the event is about. For example, of "A is suspected", "B has joined" and "A has
  failed", it keeps the last two. Before these, the reader gets :class:`EventsDropped`, which tells it to read the
  sender's latest snapshot again.
* A sender posts its snapshot first, and publishes the events afterwards. So a snapshot is never older than the events
  that a reader has seen or missed.
* Some merged events are *essential*, and are never dropped, so that a slow reader ends up with the current state. These
  are the latest event about each known member, and the events which say that this node is cut off from the cluster, or
  no longer is. Their number is limited by the number of members.
* Of all other merged events, the oldest are dropped when there are too many.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from time import thread_time
from typing import Any, Protocol

import attrs
import trio

from rpcnet._core.common_signals import Signal
from rpcnet._util.bounded_dict import BoundedDict
from rpcnet._util.by_fields import ByFields
from rpcnet.events import ClusterEvent, EventsDropped, NodeEvent, NodeReaped, QueryReceived, SelfIsolated, UserEvent

from .channels.commands import CommandChannel


@attrs.frozen(eq=False, repr=False)
class MailboxStatistics(ByFields):
    """Counters of a mailbox."""

    waiting: int
    """Events that the reader has not taken yet."""
    peak: int
    """The highest number of events that ever waited in the channel."""
    delivered: int
    """Events that the reader has taken."""
    dropped: int
    """Events that arrived while the mailbox was full, and so were merged or lost."""


def _subject(event: ClusterEvent) -> object:
    """Return the subject of an event: a late reader only needs the latest event of each subject."""
    match event:
        case NodeEvent():
            return event.node.id
        case Signal():  # An internal event, which only the tasks of the node see.
            return (type(event), event.subject())
        case UserEvent() | QueryReceived():
            # Each user event is a subject of its own, because a later one does not replace it.
            return (type(event), event.sender, event.boot_id, event.number)
        case _:
            return (type(event), getattr(event, "node_id", None))


def _is_droppable(event: ClusterEvent) -> bool:
    """Return whether a full mailbox may drop an event although it is the latest event of its subject."""
    match event:
        case Signal():
            return event.is_droppable
        case NodeReaped():
            return True  # The node is no longer a member, so there could be any number of these events.
        case NodeEvent() | SelfIsolated():
            return False
        case _:
            return True


class Mailbox:
    """A bounded memory channel of cluster events that merges events instead of blocking the sender.

    Usually, events simply pass through the channel. After an overflow, the reader gets them in this order:

    1. the events in the channel;
    2. ``EventsDropped``;
    3. the merged events.

    Args:
        size: how many events may wait in the channel. Beyond that, the mailbox keeps one merged event for each node,
            and up to ``size`` merged events of other subjects.
        kinds: the classes of events that the mailbox accepts, including their subclasses.
    """

    def __init__(self, size: int, kinds: tuple[type[ClusterEvent], ...]) -> None:
        self._kinds = kinds
        self._send_channel, self._receive_channel = trio.open_memory_channel[ClusterEvent](size)
        self._merged_essential: dict[object, ClusterEvent] = {}
        """The merged events that must not be dropped, by subject."""
        self._merged_droppable: BoundedDict[object, ClusterEvent] = BoundedDict(size)
        """The other merged events, by subject. The oldest is dropped when there are too many."""
        self._released: deque[ClusterEvent] = deque()
        """The merged events that the reader gets next, after it has received ``EventsDropped``."""
        self._missed = 0
        """Events that have overflowed since the last ``EventsDropped``. It is not 0 exactly during an overflow."""
        self._delivered = 0
        self._dropped = 0
        self._n_unread = 0
        """Events in the channel. With this count, reading an empty channel does not cost a ``WouldBlock`` exception."""
        self._is_closed = False

    def statistics(self) -> MailboxStatistics:
        """Return the counters."""
        channel = self._receive_channel.statistics()
        n_merged = len(self._merged_essential) + len(self._merged_droppable) + len(self._released)
        return MailboxStatistics(
            waiting=channel.current_buffer_used + n_merged,
            peak=channel.peak_buffer_used,
            delivered=self._delivered,
            dropped=self._dropped,
        )

    def wants(self, event: ClusterEvent) -> bool:
        """Whether the mailbox accepts events of this class."""
        return isinstance(event, self._kinds)

    def names(self, kind: type[ClusterEvent]) -> bool:
        """Whether the reader has subscribed to exactly this class, and not only to one of its base classes."""
        return kind in self._kinds

    def put(self, event: ClusterEvent) -> None:
        """Add an event; never blocks and never fails."""
        if self._is_closed:
            return
        # After an overflow, new events are merged too, even if the channel has room again. In the channel, they would
        # overtake the older events that have been merged.
        if not self._missed:
            try:
                self._send_channel.send_nowait(event)
            except trio.WouldBlock:
                pass
            else:
                self._n_unread += 1
                return
        self._missed += 1
        self._dropped += 1
        self._merge(event)

    def _merge(self, event: ClusterEvent) -> None:
        """Store an event that has overflowed, in place of an earlier event with the same subject."""
        subject = _subject(event)
        # Remove the earlier event from both dicts, because the new event may belong into the other one. For example,
        # the droppable `NodeReaped` replaces the essential `NodeFailed`. The subject also moves to the end in this way.
        self._merged_essential.pop(subject, None)
        self._merged_droppable.pop(subject, None)
        if _is_droppable(event):
            self._merged_droppable[subject] = event
        else:
            self._merged_essential[subject] = event

    async def get(self) -> ClusterEvent:
        """Return the next event. A checkpoint unless one is waiting; cancelling loses nothing.

        Raises:
            trio.EndOfChannel: the mailbox was closed and is empty.
        """
        event = self.get_nowait()
        if event is None:
            # Waiting on the channel alone is enough: it is empty, so the next event goes there and is not merged.
            event = await self._receive_channel.receive()
            self._n_unread -= 1
            self._delivered += 1
        return event

    def get_nowait(self) -> ClusterEvent | None:
        """Return the next event; None if no event is waiting."""
        if self._released:
            event = self._released.popleft()
        elif self._n_unread or self._missed:
            try:
                event = self._receive_channel.receive_nowait()
                self._n_unread -= 1
            except trio.WouldBlock, trio.EndOfChannel:
                if not self._missed:
                    return None
                event = self._end_overflow()  # The channel is empty, so the merged events are next.
        else:
            return None
        self._delivered += 1
        return event

    def _end_overflow(self) -> ClusterEvent:
        """Queue the merged events for the reader, and return the ``EventsDropped`` that comes before them."""
        dropped = EventsDropped(at=trio.current_time(), count=self._missed)
        for merged in (self._merged_essential, self._merged_droppable):
            self._released.extend(merged.values())
            merged.clear()
        self._missed = 0
        return dropped

    def close(self) -> None:
        """Accept no more events. The reader gets the remaining events, and then ``trio.EndOfChannel``."""
        self._is_closed = True
        self._send_channel.close()


class Latest(Protocol):
    """The type of ``Bus.latest``: returns the latest snapshot of a class, or None if none has been posted."""

    def __call__[S](self, kind: type[S], /) -> S | None: ...


class CpuTime:
    """Adds up the CPU time that some functions use, in seconds."""

    def __init__(self) -> None:
        self.seconds: float = 0.0

    def measured[**P](self, function: Callable[P, None]) -> Callable[P, None]:
        """Wrap a function, so that the CPU time of each call is added to :attr:`seconds`."""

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
        """A cache of the mailboxes that accept each class of events."""
        self._snapshots: dict[type, Any] = {}
        self.latest: Latest = self._snapshots.get
        """Returns the latest snapshot of a class. Every RPC uses this, so it is not wrapped in a method."""
        self.membership_time: CpuTime = CpuTime()
        """The CPU time of membership and the failure detector."""
        self.changes: CommandChannel = CommandChannel()
        """Commands to membership that are processed immediately."""
        self.broadcasts: CommandChannel = CommandChannel()
        """Commands to membership that wait until gossip can carry more: events and queries of the application."""

    def mailbox(self, owner: str, *kinds: type[ClusterEvent]) -> Mailbox:
        """Subscribe a task to some classes of events, and return its mailbox. ``owner`` is the name of the task.

        A restarted task gets the same mailbox, with the events that wait in it.
        """
        if owner not in self._mailboxes:
            self._mailboxes[owner] = Mailbox(self._size, kinds)
            self._receivers.clear()  # The cached lists lack the new mailbox.
        return self._mailboxes[owner]

    def publish(self, *events: ClusterEvent) -> None:
        """Put events into every mailbox that accepts them, in order; never blocks."""
        for event in events:
            receivers = self._receivers.get(type(event))
            if receivers is None:
                receivers = [mailbox for mailbox in self._mailboxes.values() if mailbox.wants(event)]
                self._receivers[type(event)] = receivers
            for mailbox in receivers:
                mailbox.put(event)

    def post(self, snapshot: object) -> None:
        """Make a snapshot the latest snapshot of its class."""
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
