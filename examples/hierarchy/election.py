"""Elect the leader of a cluster: the node that has been running longest, as long as a majority agrees.

The *electorate* is the live nodes, and the nodes that are missing because of a partition. A vote is a *lease*: it
expires unless it is renewed. The rules of this file:

* The candidate is determined by the membership: the live node that started first. So a new node never replaces a
  leader, and every node knows the successor.
* Views can differ briefly, so no node leads on the basis of its own view alone. A leader needs the votes of more than
  half of the electorate, renewed every second. A voter gives its vote to one candidate at a time, for ``LEASE``
  seconds. So two candidates cannot both have a majority at the same time.
* A leader counts its lease from before it asks, and a voter counts it from when it is asked. So a leader stops before
  the vote is free again, even if messages are lost or late, nodes are paused, or the network is partitioned. Clocks are
  never compared, but have to run at about the same speed.
* During a partition, only a side with a quorum has a leader. ``membership.writable`` tells a node that it is on such a
  side, and both candidates and voters check that.
* The electorate changes when nodes join, fail or return, and other voters may notice that later. So after a change, a
  voter accepts no new candidate for ``SETTLE`` seconds. By then, the other voters have noticed the change, and the
  lease of their leader has expired. A node that has just started waits too, since it may have voted before its restart.
"""

from __future__ import annotations

from collections.abc import Collection

import trio

import rpcnet

LEASE = 4.0
"""Seconds for which a vote is given."""
RENEW_INTERVAL = 1.0
"""Seconds between the requests for votes; a leader can miss two of them."""
SETTLE = 2 * LEASE
"""Seconds after a change of the electorate during which a voter accepts no new candidate."""
DRIFT = 0.05
"""The maximum difference in speed between two clocks, as a fraction."""


@rpcnet.service
class Election:
    """The part of one node in the election; every node of the cluster serves one."""

    # Every node is a voter, and one node is also the candidate. Three times hold their state:
    #
    #   role        before this time   the node                                set by
    #   voter       _given_until       votes only for `_favourite`             each vote that it gives
    #   voter       _settled_at        renews its vote, but gives no new one   each change of the electorate
    #   candidate   _leads_until       leads                                   each majority that it collects

    def __init__(self) -> None:
        self._node: rpcnet.Node | None = None
        self._electorate: frozenset[str] = frozenset()
        self._favourite = ""
        """The candidate that has this node's vote, until the time ``_given_until``."""
        self._given_until = float("-inf")
        self._settled_at = float("inf")
        """Before this time, the node votes for no new candidate."""
        self._leads_until = float("-inf")
        self.changed = trio.Event()
        """Set and replaced when the node becomes the leader, and within a second or two after it stops leading."""

    @property
    def is_leader(self) -> bool:
        """Whether this node leads at this moment. At most one of all nodes does."""
        node = self._node
        return node is not None and node.membership.writable and trio.current_time() < self._leads_until

    @rpcnet.rpc(idempotent=True)
    async def vote(self) -> bool:
        """Give this node's vote to the caller for ``LEASE`` seconds, unless another candidate has it."""
        return self._vote_for(rpcnet.current_call().peer.id)

    async def run(self, node: rpcnet.Node) -> None:
        """Take part until cancelled."""
        self._node = node
        was_leader = False
        while True:
            self._count(node)
            if node.membership.writable and first_of(node.registry.nodes()) == node.id:
                await self._ask_for_votes(node)
            if self.is_leader != was_leader:
                was_leader = not was_leader
                self.changed.set()
                self.changed = trio.Event()
            await trio.sleep(RENEW_INTERVAL)

    async def _ask_for_votes(self, node: rpcnet.Node) -> None:
        """Ask all voters concurrently, and start or extend this node's leadership if enough of them agree."""
        asked_at = trio.current_time()
        electorate = self._electorate
        votes = {node.id} if self._vote_for(node.id) else set()

        async def ask(voter: str) -> None:
            try:
                if await node.stub(Election, node=voter).vote():
                    votes.add(voter)
            except rpcnet.RpcNetError:
                pass  # no answer counts as no vote
            if are_enough(votes, electorate):
                nursery.cancel_scope.cancel()

        with trio.move_on_after(RENEW_INTERVAL):
            async with trio.open_nursery() as nursery:
                for voter in electorate - {node.id}:
                    nursery.start_soon(ask, voter)
        if are_enough(votes, electorate):
            self._leads_until = asked_at + LEASE * (1 - DRIFT)

    def _vote_for(self, candidate: str) -> bool:
        """Give or renew this node's vote if the rules allow it, and return whether they did."""
        if self._node is None or not self._node.membership.writable:
            return False
        self._count(self._node)
        if candidate not in self._electorate:
            return False  # a client, or a node that has failed from this node's point of view
        now = trio.current_time()
        if now < self._given_until:
            if candidate != self._favourite:
                return False  # Another candidate still has the vote.
        elif now < self._settled_at:
            return False  # The vote is free, but the electorate has changed too recently.
        self._favourite = candidate
        self._given_until = now + LEASE
        return True

    def _count(self, node: rpcnet.Node) -> None:
        """Update the electorate. A change starts the time in which no new candidate is accepted."""
        electorate = electorate_of(node)
        if electorate != self._electorate:
            self._electorate = electorate
            self._settled_at = trio.current_time() + SETTLE


def first_of(nodes: Collection[rpcnet.NodeInfo]) -> str:
    """Return the id of the live node that has been running longest."""
    return min((node.boot_id, node.id) for node in nodes if node.is_usable)[1]  # a lower `boot_id` is an earlier start


def electorate_of(node: rpcnet.Node) -> frozenset[str]:
    """Return the ids of the electorate: the live nodes, and those that are missing because of a partition."""
    living = [peer.id for peer in node.registry.nodes() if peer.is_usable]
    return frozenset(living) | {peer.id for peer in node.membership.partition.unreachable}


def are_enough(votes: Collection[str], electorate: Collection[str]) -> bool:
    """Return whether the votes are a majority of the electorate.

    Exactly half is enough if it includes the voter with the lowest id, because two such halves always overlap.
    """
    return 2 * len(votes) > len(electorate) or (2 * len(votes) == len(electorate) and min(electorate) in votes)
