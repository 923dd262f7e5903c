"""Decides when this node compares its whole member table with another node, and with which node.

Such an *exchange* repairs what gossip has missed, but costs a stream and possibly many records. So it is skipped while
tables are known to be equal, and brought forward when there are signs that something is missing. *Turnover* is the
number of nodes that have joined, restarted or failed. A node is *new* for half a minute after it has joined.

Regular exchanges are with a random member. Large clusters need fewer, because each node has more peers to learn from.
Answers to probes contain a hash of the answering node's table and key ring. When an exchange is due, the latest of
these hashes decides what happens::

    it equals this node's own hash      the exchange is skipped
    it differs                          the exchange is with the node that has sent it
    there is no hash                    the exchange is with a random member

The latest hash is discarded once it has decided, and whenever an exchange is brought forward. So a hash that brings an
exchange forward is discarded too, and does not choose the partner.

Gossip misses a few nodes when many change at once. So these signs bring the next exchange forward::

    an exchange has brought news, or a failed node has returned         within 2 s
    no hash was equal for 10 s                                          within 2 s
    one hash differs, up to 10 s after the return of a failed node      within 2 s
    the turnover has reached a tenth of the cluster                     within 5 s
    on a new node: one hash differs                                     within 2 s
    on a new node: the turnover has reached four nodes                  within 1 s

A new node prefers the node through which it joined, because the two are already connected. So nodes that start at the
same moment learn of each other in bulk, which takes a fraction of the work of gossip.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from rpcnet.events import NodeState

from .roster import Roster

if TYPE_CHECKING:
    import random

_JITTER = 0.2
_SOON = 2.0  # The delays in the table above are this one, `_AFTER_TURNOVER` and `_AFTER_TURNOVER_IF_NEW`.
_AFTER_TURNOVER = 5.0
_AFTER_TURNOVER_IF_NEW = 1.0
_LITTLE_TURNOVER = 4  # A turnover of fewer nodes never brings an exchange forward.
_MUCH_TURNOVER = 0.1  # On a node that is not new, the turnover must also reach this share of the cluster.
_NEW_FOR = 30.0
_CATCH_UP_FOR = 3.0  # Seconds after the last turnover for which a new node in a large cluster keeps exchanging.
_SCALE_FROM = 32  # A cluster with more nodes is large.
_DIFFERS_FOR = 10.0  # Both spans of 10 s in the table above.


class SyncSchedule:
    """Decides when and with whom to compare tables.

    Args:
        interval: seconds between exchanges in a small cluster.
    """

    def __init__(self, roster: Roster, interval: float, rng: random.Random, now: float) -> None:
        self._roster = roster
        self._least_interval = interval
        self._rng = rng
        self._turnover = 0
        self._joined_through = ""
        self._new_until = now
        self._changed_at = now
        """When this node joined, or turnover last brought an exchange forward."""
        self._compared: tuple[str, bool] | None = None
        """The address of the node whose hash came last, and whether that hash was equal; None if there is no hash."""
        self._waiting_since = now
        """When the wait for an equal hash began. An equal hash restarts the wait, and so does its timeout."""
        self._healing_until = now
        """Until when a single different hash causes an exchange, because a failed node has returned."""
        self.at = now + rng.random() * self._interval
        """When the next exchange is due."""

    @property
    def _interval(self) -> float:
        """The seconds between regular exchanges: the configured interval, times 2 above 32 nodes, 3 above 64, ..."""
        # The second argument of ``max`` is ``ceil(log2(n_present / 32))``, computed with integers.
        scale = 1 + max(0, (self._roster.n_present - 1).bit_length() - _SCALE_FROM.bit_length() + 1)
        return scale * self._least_interval

    def next(self, now: float) -> str | None:
        """Return the address for the exchange that is due, if one is needed, and schedule the next."""
        self.at = now + self._jittered(self._interval)
        is_new_in_large_cluster = self.is_new(now) and self._roster.n_present > _SCALE_FROM
        if is_new_in_large_cluster and now < self._changed_at + _CATCH_UP_FOR:
            # While nodes are still joining, neither an equal table nor an exchange without news proves that none is
            # missing. So the exchanges go on, whatever the hashes say.
            self._schedule_within(_SOON, now)
        address, is_equal = self._compared or (self._choose_alive(now), False)
        self._compared = None
        return None if is_equal or self._roster.local.state is NodeState.LEFT else address

    def joined(self, address: str, now: float) -> None:
        """Record that this node has just joined through the one at ``address``."""
        self._joined_through = address
        self._new_until = now + _NEW_FOR
        self._changed_at = now

    def is_new(self, now: float) -> bool:
        """Return whether this node joined less than half a minute ago."""
        return now < self._new_until

    def is_with_seed(self, address: str, now: float) -> bool:
        """Return whether this node is new, and joined through the node at ``address``.

        The records from that node need not be passed on, because gossip about them started there.
        """
        return self.is_new(now) and address == self._joined_through

    def compare(self, address: str, table: int, now: float) -> bool:
        """Compare this node's table with ``table``, the hash from the node at ``address``; return whether it equals."""
        is_equal = table == self._roster.summary
        self._compared = address, is_equal
        has_differed_for_long = now > self._waiting_since + _DIFFERS_FOR
        if not is_equal and (self.is_new(now) or now < self._healing_until or has_differed_for_long):
            self.hasten(now)
        if is_equal or has_differed_for_long:
            self._waiting_since = now
        return is_equal

    def hasten(self, now: float) -> None:
        """Make an exchange soon, because gossip has missed something."""
        self._schedule_within(_SOON, now)

    def recovered(self, now: float) -> None:
        """Record the return of a failed node, which may be one of many after a partition."""
        self._healing_until = now + _DIFFERS_FOR
        self.hasten(now)

    def count_turnover(self, now: float) -> None:
        """Count a node that has joined, failed or restarted.

        Gossip sends each piece of news a limited number of times. When many nodes change at once, that does not reach
        all nodes, and a node that has just lost many peers wastes half of its messages on those peers.
        """
        self._turnover += 1
        is_new = self.is_new(now)
        share_of_cluster = 0.0 if is_new else _MUCH_TURNOVER * self._roster.n_present
        if self._turnover >= max(_LITTLE_TURNOVER, share_of_cluster):
            self._turnover = 0
            self._changed_at = now
            self._schedule_within(_AFTER_TURNOVER_IF_NEW if is_new else _AFTER_TURNOVER, now)

    def _schedule_within(self, seconds: float, now: float) -> None:
        self.at = min(self.at, now + self._jittered(seconds))
        self._compared = None  # An equal hash from before must not cancel this exchange.

    def _choose_alive(self, now: float) -> str | None:
        members = (self._roster.get(node_id) for node_id in self._roster.peers())
        alive = [m.record.address for m in members if m is not None and m.record.state is NodeState.ALIVE]
        if self.is_new(now) and self._joined_through in alive:
            return self._joined_through
        return self._rng.choice(alive) if alive else None

    def _jittered(self, interval: float) -> float:
        return interval * self._rng.uniform(1 - _JITTER, 1 + _JITTER)
