"""Makes sure that two nodes never serve one stored name from different stores.

The settings cannot tell: two URLs may name one database, and one path names another file on each machine. An id in the
store would be copied with its file. So a node writes a new random *token* to its store, and asks its peers to look
for that token.

The rules of this file:

* A node that has to join its cluster compares its store before it announces its services, and does not start if the
  stores differ. So a wrong setting only concerns that start. If no peer announces services, it asks the peers that
  join, so nodes that start together with different stores may all fail.
* After its start, a node only compares its store with peers that announce services. If the stores
  differ, it refuses the blocks of their common names for as long as that peer serves them. The peer does the same.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Sequence
from contextlib import suppress

import trio

from rpcnet._builtin.handover import Handover, handover_names_of
from rpcnet._core.handover import STORED_PREFIX
from rpcnet._core.registry.snapshots import RegistrySnapshot
from rpcnet._net.environment import current_environment
from rpcnet._store.connections import Store
from rpcnet._store.rows import StoreError
from rpcnet._tasks.channels.subscriptions import SubscriptionHub
from rpcnet.errors import ConfigError, RpcNetError, Unavailable
from rpcnet.events import NodeEvent, NodeInfo

log = logging.getLogger("rpcnet.node")
_JOIN_TIMEOUT = 5.0
"""Seconds for which a joining node waits for the answer of a peer. Without an answer, the two compare later."""
_JOIN_RETRY_INTERVAL = 0.1
_RETRY_INTERVAL = 2.0
_REMEDY = "give all nodes the same store, which needs PostgreSQL if they are on several machines"


class StoreCheck:
    """Compares the store of a node with the stores of its peers.

    Args:
        store: the node's store.
        names: the names under which the node hands the keys of stored values over.
        own_id: the id of the node.
        snapshot: returns the members.
        hub: announces changes of the members.
        stub: returns a stub for the node with an id.
        refuse: takes a name, and the reason for refusing its blocks, which is empty if there is none.
    """

    def __init__(
        self,
        store: Store,
        names: Sequence[str],
        *,
        own_id: str,
        snapshot: Callable[[], RegistrySnapshot],
        hub: SubscriptionHub,
        stub: Callable[[str], Handover],
        refuse: Callable[[str, str], None],
    ) -> None:
        self._connection = store.connect()
        self._names = names
        self._own_id = own_id
        self._snapshot = snapshot
        self._hub = hub
        self._stub = stub
        self._refuse = refuse
        self._rng = current_environment().rng()
        self._wall_clock = current_environment().wall_clock
        self._has_same_store: dict[tuple[str, int], bool] = {}
        """The answer of each peer, by its id and its boot id."""
        self._may_follow = trio.Event()

    async def has_token(self, token: int) -> bool:
        """Return whether the store has the token of a peer. A checkpoint.

        Raises:
            Unavailable: the store has failed.
        """
        try:
            return token.bit_length() < 64 and await self._connection.run(lambda database: database.has_token(token))
        except StoreError:
            raise Unavailable("the store has failed") from None

    def _common_names(self, peer: NodeInfo) -> list[str]:
        return [name for name in handover_names_of(peer) if name in self._names]

    def _peers(self, *, answer: bool | None) -> list[NodeInfo]:
        """Return the peers that serve one of this node's names, and have given an answer; None for no answer yet."""
        others = [node for node in self._snapshot().nodes if node.is_usable and node.id != self._own_id]
        sharing = [node for node in others if self._common_names(node)]
        serving = [node for node in sharing if node.services]
        if not serving and not self._may_follow.is_set():  # The whole cluster starts at the same time.
            serving = sharing
        return [node for node in serving if self._has_same_store.get((node.id, node.boot_id)) is answer]

    async def _compare(self, peers: Sequence[NodeInfo], is_enough: Callable[[], bool]) -> None:
        """Ask some peers concurrently, until all have answered or failed, or until their answers are enough."""
        token = self._rng.getrandbits(63)
        now = self._wall_clock()

        async def ask(peer: NodeInfo) -> None:
            with suppress(RpcNetError):
                self._has_same_store[peer.id, peer.boot_id] = await self._stub(peer.id).has_token(token)
            if is_enough():
                nursery.cancel_scope.cancel()

        try:
            await self._connection.run(lambda database: database.add_token(token, now))
            async with trio.open_nursery() as nursery:
                for peer in peers:
                    nursery.start_soon(ask, peer)
            await self._connection.run(lambda database: database.remove_token(token))
        except StoreError as error:
            log.debug("the store cannot be compared with the stores of other nodes: %s", error)

    def _has_answer_for_each_name(self) -> bool:
        """Return whether one peer has answered for each name. The peers have compared their stores among themselves."""
        answered = [*self._peers(answer=True), *self._peers(answer=False)]
        covered = {name for peer in answered for name in self._common_names(peer)}
        return all(covered.issuperset(self._common_names(peer)) for peer in self._peers(answer=None))

    async def check_at_join(self) -> None:
        """Compare the store with the store of the cluster that the node has just joined.

        Raises:
            ConfigError: they differ.
        """
        with trio.move_on_after(_JOIN_TIMEOUT):
            # Large tags arrive after the join, and say which names a member has.
            while any(node.is_usable and node.meta_version == 0 for node in self._snapshot().nodes):  # noqa: ASYNC110
                await trio.sleep(_JOIN_RETRY_INTERVAL)
            while not self._has_answer_for_each_name():
                await self._compare(self._peers(answer=None), self._has_answer_for_each_name)
                if not self._has_answer_for_each_name():
                    await trio.sleep(_JOIN_RETRY_INTERVAL)
        for peer in self._peers(answer=False):
            name = self._common_names(peer)[0].removeprefix(STORED_PREFIX)
            raise ConfigError(
                f"the node {peer.name} serves the stored name {name!r} from another store than "
                f"{self._connection.shown}; {_REMEDY}"
            )

    def follow(self) -> None:
        """Begin to compare the store with every peer, now that the node has started."""
        self._may_follow.set()

    async def run(self) -> None:
        """After :meth:`follow`, compare the store with each new peer, until cancelled."""
        try:
            await self._may_follow.wait()
            news = self._hub.subscribe((NodeEvent,), ())
            with suppress(trio.EndOfChannel):  # The node has been closed.
                while True:
                    if unanswered := self._peers(answer=None):
                        await self._compare(unanswered, lambda: bool(self._new_strangers(unanswered)))
                    self._apply_answers()
                    with trio.move_on_after(_RETRY_INTERVAL if self._peers(answer=None) else math.inf):
                        await news.get()
        finally:
            self._connection.close()

    def _new_strangers(self, asked: Sequence[NodeInfo]) -> list[NodeInfo]:
        """Return the peers among ``asked`` that have another store."""
        return [peer for peer in asked if self._has_same_store.get((peer.id, peer.boot_id)) is False]

    def _apply_answers(self) -> None:
        """Refuse the blocks of the names that a peer serves from another store, and forget the peers that are gone."""
        known = {(node.id, node.boot_id) for node in self._snapshot().nodes}
        self._has_same_store = {member: same for member, same in self._has_same_store.items() if member in known}
        strangers = {name: peer for peer in self._peers(answer=False) for name in self._common_names(peer)}
        for name in self._names:
            reason = ""
            if name in strangers:
                reason = f"is refused, because the node {strangers[name].name} has another store; {_REMEDY}"
            self._refuse(name, reason)
