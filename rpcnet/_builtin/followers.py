"""Keeps track of a node's *followers*: remote clients that stream its events through a built-in service.

``Cluster.watch`` and ``Admin.events`` are such streams. Each stream is an ordinary subscription to the node's events.
It has a *mailbox*, which buffers a bounded number of events for a slow follower.

Before a node stops, it *drains*: it waits for its running calls. These streams never end by themselves, and so they
would delay every drain. Therefore a draining node ends them, and its followers continue on another node.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager

from rpcnet._tasks.bus import Mailbox
from rpcnet._tasks.channels.subscriptions import EventStream, SubscriptionHub
from rpcnet.events import ClusterEvent, NodeInfo


class Followers:
    """The followers of one node.

    Args:
        hub: provides the node's events.
    """

    def __init__(self, hub: SubscriptionHub) -> None:
        self._hub = hub
        self._mailboxes: dict[Mailbox, None] = {}
        self.is_over: bool = False
        """Whether the streams have ended because the node drains."""

    @contextmanager
    def follow(self, kinds: tuple[type[ClusterEvent], ...], known: Iterable[NodeInfo] = ()) -> Iterator[EventStream]:
        """Open a stream of all events of some classes. The stream ends when the node drains.

        Args:
            kinds: the classes of events.
            known: the nodes for which the stream begins with a ``NodeJoined``.
        """
        mailbox = self._hub.subscribe(kinds, known)
        self._mailboxes[mailbox] = None
        if self.is_over:
            mailbox.close()
        try:
            yield EventStream(mailbox)
        finally:
            del self._mailboxes[mailbox]
            self._hub.unsubscribe(mailbox)

    def end(self) -> None:
        """End all streams. A stream that is opened later ends immediately."""
        self.is_over = True
        for mailbox in self._mailboxes:
            mailbox.close()
