"""The links between participants: every pair is connected by a bidirectional stream.

The rules of this file:

* When a link opens, both sides send their whole history. So participants that join late, or were disconnected, catch
  up.
* A participant forwards every message that is new to it. So if one participant receives a message, all do, even if the
  author dies before it has sent the message to everybody.
* Of two participants, the one with the higher id opens the link, and reopens it while the other one is alive.
* Each link has an *outbox*, a bounded channel with the messages that it has yet to send. If a participant reads so
  slowly that the outbox overflows, the link is closed. The next link begins with the history, so nothing is missed.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import contextmanager, suppress

import trio

import rpcnet

from .history import History, Message

__all__ = ["Talk"]

RELINK_SECONDS = 0.5
"""Seconds before a link that has ended is opened again."""


@rpcnet.service
class Talk:
    """One participant's end of all links.

    Args:
        on_message: called once with each message, including this participant's own.
    """

    def __init__(self, on_message: Callable[[Message], object]) -> None:
        self.history = History()
        self._on_message = on_message
        self._outboxes: set[trio.MemorySendChannel[Message]] = set()

    def hear(self, message: Message) -> None:
        """Handle a message from this or another participant; if it is new, show and forward it."""
        if not self.history.add(message):
            return
        self._on_message(message)
        for outbox in tuple(self._outboxes):
            try:
                outbox.send_nowait(message)
            except trio.WouldBlock, trio.BrokenResourceError:
                # The participant reads too slowly, or the link is already ending. Closing its outbox ends the link.
                self._outboxes.discard(outbox)
                outbox.close()

    @rpcnet.rpc
    async def link(self, theirs: AsyncIterator[Message]) -> AsyncIterator[Message]:
        """Exchange messages with another participant, until either side ends the stream."""

        async def listen() -> None:
            async for message in theirs:
                self.hear(message)
            nursery.cancel_scope.cancel()

        async def leave_in_time(draining: trio.Event) -> None:
            # This node is stopping, and waits for its calls. A link would never end by itself.
            await draining.wait()
            nursery.cancel_scope.cancel()

        with self._outbox() as ours:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(listen)
                nursery.start_soon(leave_in_time, rpcnet.current_call().draining)
                async for message in ours:
                    yield message
                nursery.cancel_scope.cancel()

    async def keep_linked(self, node: rpcnet.Node) -> None:
        """Keep links to all participants, until cancelled."""
        links: dict[str, trio.CancelScope] = {}
        async with trio.open_nursery() as nursery, node.events(rpcnet.NodeEvent, rpcnet.EventsDropped) as events:
            async for _ in events:  # whatever the event was, the registry lists the current participants
                present = {peer.id for peer in node.registry.nodes() if peer.is_usable and "Talk" in peer.services}
                for gone in links.keys() - present:
                    links.pop(gone).cancel()
                for peer in sorted(present - links.keys()):
                    if peer < node.id:
                        links[peer] = trio.CancelScope()
                        nursery.start_soon(self._keep_link, node.stub(Talk, node=peer), links[peer])

    async def _keep_link(self, peer: Talk, scope: trio.CancelScope) -> None:
        """Open a link to one participant, and reopen it whenever it ends, until ``scope`` is cancelled."""
        with scope:
            while True:
                with suppress(rpcnet.RpcNetError), self._outbox() as ours:
                    async with peer.link(ours) as theirs:
                        async for message in theirs:
                            self.hear(message)
                await trio.sleep(RELINK_SECONDS)

    @contextmanager
    def _outbox(self) -> Iterator[trio.MemoryReceiveChannel[Message]]:
        """Open a channel that contains the whole history, and receives all new messages."""
        outbox, ours = trio.open_memory_channel[Message](2 * self.history.size)
        for message in self.history:
            outbox.send_nowait(message)
        self._outboxes.add(outbox)
        try:
            with outbox, ours:
                yield ours
        finally:
            self._outboxes.discard(outbox)
