"""Clients that follow a node's events through a built-in service.

The rules of this file:

* The node buffers a bounded number of events for a slow follower.
* A draining node ends the streams of its followers, so that they continue on another node and do not delay draining.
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
        """Open a stream of all events of some kinds, which ends when the node drains.

        Args:
            kinds: the classes of events.
            known: nodes that are first reported as joined.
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
        """End all streams, and accept no new followers."""
        self.is_over = True
        for mailbox in self._mailboxes:
            mailbox.close()
