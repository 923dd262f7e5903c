"""The application's subscriptions to cluster events, as in ``async with node.events() as events``.

Each subscription is a bounded ``Mailbox``, which the registry task fills through the :class:`SubscriptionHub`.

A subscriber should be able to build its own picture of the cluster from the events alone. So a subscription starts with
a ``NodeJoined`` for each live node, and then continues with every change, without a gap.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from threading import get_ident

import trio

from rpcnet._core.common_signals import Signal
from rpcnet._tasks.bus import Mailbox
from rpcnet._util.concurrency.threads import check_run
from rpcnet.events import ClusterEvent, EventsDropped, NodeEvent, NodeInfo, NodeJoined

Listeners = dict[Callable[[], None], None]
"""Functions that never block and never fail, in the order in which they are called."""


class EventStream:
    """The events of one subscription, as an async iterator; it ends when the node does."""

    def __init__(self, mailbox: Mailbox) -> None:
        self._mailbox = mailbox
        self._thread = get_ident()

    def __aiter__(self) -> EventStream:
        """Return itself."""
        return self

    async def __anext__(self) -> ClusterEvent:
        """Return the next event. A checkpoint; cancelling loses nothing."""
        check_run(self._thread)
        await trio.lowlevel.checkpoint()
        try:
            return await self._mailbox.get()
        except trio.EndOfChannel:
            raise StopAsyncIteration from None


class SubscriptionHub:
    """All subscriptions of one node. The hub survives a restart of the registry task, which feeds it.

    Args:
        size: how many events may wait for one subscriber before they are merged per node.
    """

    def __init__(self, size: int) -> None:
        self._size = size
        self._mailboxes: dict[Mailbox, set[str]] = {}
        """The mailbox of each subscription, with the ids of the nodes that its subscriber has not been told about.

        These nodes had already failed or left when the subscription started.
        """
        self._is_closed = False
        self.thread: int | None = None
        """The thread of the node's Trio run, once it runs."""
        self.listeners: Listeners = {}
        """Called when a node has changed, for readers that only use the snapshot and need no events."""
        self._dropped = 0
        """The events that were missed by subscriptions that have ended."""

    @property
    def dropped(self) -> int:
        """How many events subscribers have missed because they read too slowly."""
        return self._dropped + sum(mailbox.statistics().dropped for mailbox in self._mailboxes)

    def subscribe(self, kinds: tuple[type[ClusterEvent], ...], known: Iterable[NodeInfo]) -> Mailbox:
        """Open a subscription that starts with one ``NodeJoined`` for each known and usable node.

        If a known node has failed or left, its ``NodeJoined`` is sent when the node comes back. The caller must not
        await between reading ``known`` and this call, so that no event is missed in between.
        """
        mailbox = Mailbox(self._size, (*kinds, EventsDropped))
        now = trio.current_time()
        gone: set[str] = set()
        for node in known:
            joined = NodeJoined(node, at=now)
            if not mailbox.wants(joined):
                break  # The subscriber is not interested in NodeJoined.
            if node.is_usable:
                mailbox.put(joined)
            else:
                gone.add(node.id)
        self._mailboxes[mailbox] = gone
        if self._is_closed:
            mailbox.close()
        return mailbox

    def unsubscribe(self, mailbox: Mailbox) -> None:
        """Close a subscription."""
        if self._mailboxes.pop(mailbox, None) is not None:
            self._dropped += mailbox.statistics().dropped
        mailbox.close()

    def publish(self, event: ClusterEvent) -> None:
        """Send an event to the subscribers of its class or of a base class; never blocks."""
        if isinstance(event, Signal):
            # A signal is an internal event. It only goes to subscribers that have asked for exactly its class.
            for mailbox in self._mailboxes:
                if mailbox.names(type(event)):
                    mailbox.put(event)
            return
        for mailbox, gone in self._mailboxes.items():
            shown = _as_joined(event, gone) if gone and isinstance(event, NodeEvent) else event
            if mailbox.wants(shown):
                mailbox.put(shown)
        if isinstance(event, (NodeEvent, EventsDropped)):
            for listener in tuple(self.listeners):
                listener()

    def close(self) -> None:
        """End all subscriptions after their waiting events."""
        self._is_closed = True
        for mailbox in self._mailboxes:
            mailbox.close()


def _as_joined(event: NodeEvent, gone: set[str]) -> NodeEvent:
    """Turn an event into ``NodeJoined`` if it is the return of a node that the subscriber has never heard of.

    Args:
        event: the event as the registry task has published it.
        gone: the ids of the nodes that the subscriber has not been told about. A node that returns is removed.
    """
    node = event.node
    if node.id not in gone or not node.is_usable:
        return event
    gone.remove(node.id)
    return event if isinstance(event, NodeJoined) else NodeJoined(node, at=event.at, cause=event.cause)
