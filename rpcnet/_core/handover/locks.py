"""Decides which process may open a key, as long as the nodes agree on who their peers are.

A node that wants a key asks all its peers, and each peer answers once it has closed the key. This is the mutual
exclusion of Ricart and Agrawala ("An optimal algorithm for mutual exclusion in computer networks", 1981). Within the
node, the key then belongs to one *holder*, which is a process. For example, a call for a key of node A reaches node B::

    holder of B         B                  A                  holder of A
    claim        -->    ASKING             HELD
                        Request     -->    RECALLED   -->     Recall
                                                              ends its blocks
                                    <--    Grant      <--     release
    Admit        <--    HELD               (no lock)
    loads the value

The rules of this file:

* If two nodes ask for the same key, the request with the lower *stamp* wins. Stamps come from a logical clock, which
  is never behind a stamp that the node has seen. So a node that has granted a request cannot overtake it.
* A node that releases a key grants all waiting requests before it asks again, so no node starves.
* For each key, the nodes have a *rank*: the order in which calls with that key are routed. A peer is *clear* if it has
  none of the keys for which this node ranks higher. It would ask before it opens such a key, so it need not be asked
  (Carvalho and Roucairol, 1983). The owner of a key ranks highest, so a stable cluster sends no requests.
* A peer stops being clear when it is granted such a key, even if an older claim to be clear is still on its way.
"""

from __future__ import annotations

import enum
from collections import defaultdict
from collections.abc import Iterable

import msgspec

from rpcnet._core.balancing.affinity import rank_of

from .messages import Action, Admit, Discard, Grant, Holder, Key, Member, Recall, Request, Send, Tell
from .peers import OpenedKeys, Peer, PeerState


class LockState(enum.Enum):
    """What a node does with a key. A key that the node neither has nor wants has no lock."""

    ASKING = "asking"
    """The holder waits for the permission of the peers."""
    HELD = "held"
    """The holder has the key."""
    RECALLED = "recalled"
    """The holder has the key, and was told to release it."""


class _Lock(msgspec.Struct, eq=False):
    key: Key
    holder: Holder
    claim: int
    above: tuple[Peer, ...]
    """The live peers that rank higher for the key."""
    claims: dict[Holder, int]
    """The other holders that wait for the key, each with the number of its claim."""
    state: LockState = LockState.ASKING
    stamp: int = 0
    granted: tuple[Peer, ...] = ()
    """The peers that have granted the request with that stamp."""
    requests: dict[Peer, int] = msgspec.field(default_factory=dict)
    """The peers that wait for the key, each with its stamp."""


class KeyLocks:
    """The keys that a node has or wants.

    Args:
        me: the node.
        opened: where the keys that the node opens are recorded.
        actions: where the messages and orders are appended.
    """

    def __init__(self, me: Member, opened: OpenedKeys, actions: list[Action]) -> None:
        self.me = me
        self.view = b""
        """The digest of the members, for requests."""
        self.clock = 0
        """The logical clock."""
        self._opened = opened
        self._actions = actions
        self._peers: list[Peer] = []
        """The live peers."""
        self._locks: dict[Key, _Lock] = {}
        self._asking: dict[Key, _Lock] = {}
        """The locks in the state ``ASKING``."""
        self._is_suspended = True

    @property
    def n_held(self) -> int:
        """How many keys the holders have."""
        return len(self._locks) - len(self._asking)

    def held(self) -> list[Key]:
        """Return the keys that the holders have."""
        return [key for key in self._locks if key not in self._asking]

    def is_held(self, key: Key) -> bool:
        """Return whether a holder has a key."""
        return key in self._locks and key not in self._asking

    def next_stamp(self) -> int:
        """Advance the logical clock, and return it."""
        self.clock += 1
        return self.clock

    # --- the holders

    def claim(self, holder: Holder, key: Key, claim: int) -> None:
        """Take note that a holder wants a key. It gets ``Admit`` with the number of its claim."""
        lock = self._locks.get(key)
        if lock is None:
            self._create(key, {holder: claim})
        else:
            lock.claims[holder] = claim
            self._recall_if_wanted(lock)

    def release(self, holder: Holder, key: Key) -> None:
        """Take note that a holder has closed a key that it has claimed, or no longer waits for it."""
        lock = self._locks[key]
        if lock.holder != holder:
            del lock.claims[holder]
            return
        del self._locks[key]
        self._asking.pop(key, None)
        for peer in lock.above:
            peer.n_borrowed -= 1
        for peer, stamp in lock.requests.items():
            self._grant(peer, key, stamp)
        if lock.claims:
            self._create(key, lock.claims)

    def remove_holder(self, holder: Holder) -> None:
        """Release all keys of a process that has ended."""
        for lock in [lock for lock in self._locks.values() if lock.holder == holder or holder in lock.claims]:
            self.release(holder, lock.key)

    def discard(self, keys: Iterable[Key]) -> None:
        """Tell the holders to drop those of these keys that they have, with one order for each holder."""
        by_holder: defaultdict[Holder, list[Key]] = defaultdict(list)
        for key in filter(self.is_held, keys):
            lock = self._locks[key]
            lock.state = LockState.RECALLED
            by_holder[lock.holder].append(key)
        self._actions += [Tell(holder, Discard(tuple(lost))) for holder, lost in by_holder.items()]

    def _create(self, key: Key, claims: dict[Holder, int]) -> None:
        """Begin to ask for a key, on behalf of the first of the holders that claim it."""
        holder = next(iter(claims))
        claim = claims.pop(holder)
        lock = _Lock(key, holder, claim, self._ranked_above(key, self._peers), claims)
        for peer in lock.above:
            peer.n_borrowed += 1
        self._locks[key] = lock
        self._asking[key] = lock
        self._ask_anew(lock)

    def _recall_if_wanted(self, lock: _Lock) -> None:
        if lock.state is LockState.HELD and (lock.claims or lock.requests):
            lock.state = LockState.RECALLED
            self._actions.append(Tell(lock.holder, Recall(lock.key)))

    def _ranked_above(self, key: Key, peers: list[Peer]) -> tuple[Peer, ...]:
        bucket = int.from_bytes(key[:2])
        own_rank = rank_of(bucket, self.me.id)
        return tuple([peer for peer in peers if rank_of(bucket, peer.member.id) > own_rank])

    # --- asking

    def _ask_anew(self, lock: _Lock) -> None:
        """Ask for a key with a new stamp, so that no earlier grant counts."""
        lock.stamp = self.next_stamp()
        lock.granted = ()
        self._give_way(lock)
        self._ask(lock)

    def _missing(self, lock: _Lock) -> list[Peer]:
        """Return the peers whose permission is still needed."""
        unanswered = [peer for peer in self._peers if peer not in lock.granted]
        return [peer for peer in unanswered if peer in lock.above or not peer.is_clear]

    def _ask(self, lock: _Lock) -> None:
        """Send the requests that have not been granted, and admit the holder if none of them is waited for."""
        if self._is_suspended:
            return
        missing = self._missing(lock)
        request = Request(lock.key, lock.stamp, self.view)
        self._actions += [Send(peer.member, request) for peer in missing if peer.state is PeerState.AGREED]
        if all(peer.is_passed_over for peer in missing):
            self._admit(lock)

    def _admit(self, lock: _Lock) -> None:
        del self._asking[lock.key]
        lock.state = LockState.HELD
        lock.granted = ()
        self._opened.add(lock.key, self.next_stamp())
        self._actions.append(Tell(lock.holder, Admit(lock.key, lock.claim)))
        self._recall_if_wanted(lock)

    def on_grant(self, peer: Peer, grant: Grant) -> None:
        """Take a peer's permission."""
        lock = self._asking.get(grant.key)
        if lock is None or lock.stamp != grant.stamp or peer in lock.granted:
            return  # This answers an earlier request, or is a duplicate.
        lock.granted += (peer,)
        if grant.clear_at is not None:
            peer.clear_at = max(grant.clear_at, peer.clear_at or 0)
        if all(missing.is_passed_over for missing in self._missing(lock)):
            self._admit(lock)

    def ask_again(self) -> None:
        """Repeat the requests that have not been granted."""
        for lock in list(self._asking.values()):
            self._ask(lock)

    def forget_permissions(self, peers: Iterable[Peer]) -> None:
        """Stop relying on what these peers have said, including the answers that are still on their way."""
        for peer in peers:
            peer.clear_at = None
        for lock in list(self._asking.values()):
            self._ask_anew(lock)

    def suspend(self) -> None:
        """Admit no holder until :meth:`resume`. The peers get the keys for which this node was asking."""
        self._is_suspended = True
        self.forget_permissions(())

    def resume(self) -> None:
        """Ask for the keys that the holders wait for."""
        self._is_suspended = False
        self.forget_permissions(())

    # --- answering

    def on_request(self, peer: Peer, request: Request) -> None:
        """Grant a key to a peer, now or when its holder has released it."""
        self.clock = max(self.clock, request.stamp)
        lock = self._locks.get(request.key)
        if lock is None:
            self._grant(peer, request.key, request.stamp)
            return
        lock.requests[peer] = max(request.stamp, lock.requests.get(peer, 0))
        if lock.state is LockState.ASKING:
            self._give_way(lock)
        else:
            self._recall_if_wanted(lock)

    def _give_way(self, lock: _Lock) -> None:
        """Grant the requests that come before this node's own request."""
        for peer, stamp in list(lock.requests.items()):
            if self._is_suspended or (stamp, peer.member) < (lock.stamp, self.me):
                del lock.requests[peer]
                self._grant(peer, lock.key, stamp)

    def _grant(self, peer: Peer, key: Key, stamp: int) -> None:
        if not self._ranked_above(key, [peer]):
            peer.lent_at = max(peer.lent_at, stamp)
        clear_at = None if peer.n_borrowed else self.clock
        self._actions.append(Send(peer.member, Grant(key, stamp, clear_at)))

    # --- the peers

    def add_peer(self, peer: Peer) -> None:
        """Ask a peer from now on. This looks at every key."""
        self._peers.append(peer)
        for lock in self._locks.values():
            if self._ranked_above(lock.key, [peer]):
                lock.above += (peer,)
                peer.n_borrowed += 1

    def remove_peer(self, peer: Peer) -> None:
        """Neither ask nor answer a peer any more. This looks at every key."""
        self._peers.remove(peer)
        peer.n_borrowed = 0
        for lock in self._locks.values():
            lock.requests.pop(peer, None)
            if peer in lock.above:
                lock.above = tuple([higher for higher in lock.above if higher is not peer])
