"""The built-in service through which nodes hand the keys of exclusive and stored values over to each other.

It carries the messages of ``_core/handover``, lets nodes compare their stores (``_assembly/store_check.py``), and
passes alarms to the owners of their keys (``_assembly/alarms.py``). Only nodes with such values have it.

The rules of this file:

* Only a member of the cluster may send messages, and only in its own name: its id comes from its connection.
* A call returns immediately, and an answer is a call in the other direction. So a key that is busy for long occupies
  nothing that the messages about other keys need.
* A message that cannot be sent is dropped, because the protocol repeats it.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Collection
from itertools import islice

import trio

from rpcnet._core.handover import EXCLUSIVE_TAG
from rpcnet._core.handover.messages import Member, Message
from rpcnet.call import current_call
from rpcnet.errors import DeadlineExceeded, NoWorkers, PermissionDenied, RpcNetError, Unavailable
from rpcnet.events import NodeInfo
from rpcnet.services import rpc, service

log = logging.getLogger("rpcnet.node")


def handover_names_of(node: NodeInfo) -> list[str]:
    """Return the names under which a node hands keys over."""
    return node.tags.get(EXCLUSIVE_TAG, "").split(",")


@service(name="rpcnet.Handover")
class Handover:
    """Receives the messages of other nodes.

    Args:
        boot_id: returns the boot id of this node.
        receive: takes the name under which keys are handed over, the sender and the messages.
        has_token: returns whether this node's store has a token.
        run_alarm: runs an alarm on this node, and returns whether it could.
    """

    def __init__(
        self,
        boot_id: Callable[[], int],
        receive: Callable[[str, Member, list[Message]], None],
        has_token: Callable[[int], Awaitable[bool]],
        run_alarm: Callable[[str, bytes, int], Awaitable[bool]],
    ) -> None:
        self._run_alarm = run_alarm
        self._boot_id = boot_id
        self._receive = receive
        self._has_token = has_token

    @rpc
    async def deliver(self, method: str, sender_boot_id: int, receiver_boot_id: int, messages: list[Message]) -> None:
        """Take messages about the keys of an exclusive method, or of a stored name.

        Raises:
            PermissionDenied: the caller is not a member of the cluster.
        """
        peer = current_call().peer
        if not peer.is_member:
            raise PermissionDenied("only a member of the cluster may hand keys over")
        if receiver_boot_id == self._boot_id():  # Otherwise they are for an earlier process at this address.
            self._receive(method, Member(peer.id, sender_boot_id), messages)

    @rpc(idempotent=True)
    async def has_token(self, token: int) -> bool:
        """Return whether this node's store has a token that the caller has just written to its own store.

        Raises:
            PermissionDenied: the caller is not a member of the cluster.
            Unavailable: the store has failed.
        """
        if not current_call().peer.is_member:
            raise PermissionDenied("only a member of the cluster may compare stores")
        return await self._has_token(token)

    @rpc
    async def run_alarm(self, name: str, key: bytes, time: int) -> bool:
        """Run the alarm of a key that this node owns, and wait for its end. Return False if this node cannot run it.

        Args:
            name: the stored name.
            key: the key as UTF-8.
            time: when the alarm is due, in microseconds since 1970.

        Raises:
            PermissionDenied: the caller is not a member of the cluster.
        """
        if not current_call().peer.is_member:
            raise PermissionDenied("only a member of the cluster may pass an alarm on")
        return await self._run_alarm(name, key, time)


class Outboxes:
    """Sends the messages about one name, with at most one call to each peer at a time.

    Args:
        nursery: runs the calls.
        method: the name under which the keys are handed over.
        me: this node.
        stub: returns a stub for the node with an id.
        batch_size: the most messages in one call.
    """

    def __init__(
        self, nursery: trio.Nursery, method: str, me: Member, stub: Callable[[str], Handover], batch_size: int
    ) -> None:
        self._nursery = nursery
        self._method = method
        self._me = me
        self._stub = stub
        self._batch_size = batch_size
        self._outboxes: dict[Member, dict[Message, None]] = {}
        """The unsent messages for each peer that has a call under way. A repeated message is only kept once."""
        self.unreachable: frozenset[Member] = frozenset()
        """The peers that have not answered the latest call."""

    def in_name_of(self, me: Member) -> Outboxes:
        """Return new outboxes for another sender. The messages in these ones keep their sender."""
        return Outboxes(self._nursery, self._method, me, self._stub, self._batch_size)

    def send(self, peer: Member, message: Message) -> None:
        """Send a message soon."""
        self._outbox(peer)[message] = None

    def retry_unreachable(self, live: Collection[Member]) -> None:
        """Call the live peers that have not answered, even without messages, to notice when they answer again."""
        self.unreachable = self.unreachable.intersection(live)
        for peer in sorted(self.unreachable):
            self._outbox(peer)

    def _outbox(self, peer: Member) -> dict[Message, None]:
        if peer not in self._outboxes:
            self._outboxes[peer] = {}
            self._nursery.start_soon(self._empty, peer, name="rpcnet handover messages")
        return self._outboxes[peer]

    async def _empty(self, peer: Member) -> None:
        outbox = self._outboxes[peer]
        try:
            while outbox or peer in self.unreachable:
                batch = list(islice(outbox, self._batch_size))
                for message in batch:
                    del outbox[message]
                await self._stub(peer.id).deliver(self._method, self._me.boot_id, peer.boot_id, batch)
                self.unreachable -= {peer}
        except RpcNetError as error:
            log.debug("%s: messages for %s are dropped, and will be repeated: %s", self._method, peer.id, error)
            if isinstance(error, (Unavailable, DeadlineExceeded, NoWorkers)):
                self.unreachable |= {peer}
        finally:
            del self._outboxes[peer]
