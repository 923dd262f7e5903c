"""Decides which member is probed next, and stores the members with their network coordinates.

A node probes one member *in turn* in each *period*, which is a second by default. It also probes members *out of turn*
when there is a reason, such as a call that could not connect. :class:`Peers` is the list of members, and
:class:`ProbeSchedule` chooses from it.

The rules of this file:

* Probing is round robin in passes. Each pass is a random order, drawn step by step, and new members are inserted at a
  random place. So of N members, none waits longer than ``2N - 1`` periods (SWIM, section 4.3), and the order is
  unpredictable.
* Each node draws its own order, so a dead member waits for its first probe for a random time: one period on average,
  more than three in one case of 20, and more than six in one of 400. That causes most of the variation in detection.
* No operation is proportional to the number of members. A *cursor* divides the list: the members before it have
  been drawn in this pass, and the others have not. The order within each part does not matter, so members can be
  added and removed by swapping.
* A member costs an entry in a list and in a dict, and four small floats in parallel arrays. It has no object of its
  own, because a simulation holds five thousand members in each of five thousand nodes.
* A member that was heard on a connection in the last period needs no probe, and the next member is drawn instead. At
  most eight members are skipped at once; then no member is probed in this period. After ten such periods, a member is
  probed anyway, so that round trips, losses and coordinates stay current.
* The number of probes out of turn per period is limited, and so is the queue of members that wait for one. The reasons
  for these probes come from other nodes or from the network, which could report them at any rate.
"""

from __future__ import annotations

from array import array
from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING

from rpcnet._core.signals import Coordinates
from rpcnet.events import NodeInfo

if TYPE_CHECKING:
    import random

_UNKNOWN = -1.0  # Marks the coordinates of a member that has not sent any; a real error is never negative.
_N_COLUMNS = 4  # x, y, height, error
_TRIES = 4  # A sample draws at most this many times as many members as it needs.


class Peers:
    """The other members, in the order in which they are probed."""

    def __init__(self) -> None:
        self._nodes: list[NodeInfo] = []
        self._index: dict[str, int] = {}
        """The position of each member in ``_nodes``, by id."""
        self._columns = tuple(array("f") for _ in range(_N_COLUMNS))
        """The members' coordinates, in the order of ``_nodes``."""
        self._cursor = 0
        """How many members have been drawn in this pass."""

    def __len__(self) -> int:
        return len(self._nodes)

    def __contains__(self, node_id: object) -> bool:
        return node_id in self._index

    def __iter__(self) -> Iterator[str]:
        return iter(self._index)

    def __getitem__(self, node_id: str) -> NodeInfo:
        """Return a member's latest information; the member must exist."""
        return self._nodes[self._index[node_id]]

    def get(self, node_id: str) -> NodeInfo | None:
        """Return a member's latest information; None if it is not a member."""
        at = self._index.get(node_id)
        return None if at is None else self._nodes[at]

    def put(self, node: NodeInfo, rng: random.Random) -> None:
        """Add a member at a random place, or update it in place."""
        at = self._index.get(node.id)
        if at is not None:
            self._nodes[at] = node
            return
        size = len(self._nodes)
        self._nodes.append(node)
        for column in self._columns:
            column.append(_UNKNOWN)
        self._index[node.id] = size
        if self._cursor and rng.randint(0, size) < self._cursor:
            # The random place is among the members that have been drawn, so the new member waits for the next pass.
            self._swap(size, self._cursor)
            self._cursor += 1

    def fill(self, nodes: Sequence[NodeInfo]) -> None:
        """Add the first members all at once; they must be distinct."""
        if self._nodes:
            raise ValueError("there are members already")
        self._nodes = list(nodes)
        self._index = {node.id: at for at, node in enumerate(nodes)}
        self._columns = tuple(array("f", (_UNKNOWN,)) * len(nodes) for _ in range(_N_COLUMNS))

    def remove(self, node_id: str) -> None:
        at = self._index.get(node_id)
        if at is None:
            return
        if at < self._cursor:
            # The last member of the list is about to fill the hole. If that member has not been drawn yet, a
            # place before the cursor would make the pass skip it. So first move the hole to the other side of the
            # cursor.
            self._cursor -= 1
            self._swap(at, self._cursor)
            at = self._cursor
        self._swap(at, len(self._nodes) - 1)
        self._nodes.pop()
        for column in self._columns:
            column.pop()
        del self._index[node_id]

    def next(self, rng: random.Random) -> NodeInfo | None:
        """Return the next member to probe; None if there are no members."""
        if not self._nodes:
            return None
        if self._cursor >= len(self._nodes):
            self._cursor = 0  # A new pass begins.
        # Draw one of the members that have not been drawn, and move the cursor past it.
        self._swap(self._cursor, rng.randrange(self._cursor, len(self._nodes)))
        self._cursor += 1
        return self._nodes[self._cursor - 1]

    def sample(self, count: int, rng: random.Random, is_able: Callable[[str], bool]) -> list[NodeInfo]:
        """Return up to ``count`` random distinct members for which ``is_able`` is true, after a bounded search."""
        nodes = self._nodes
        if len(nodes) <= _TRIES * count:  # There are so few members that looking at all of them is as cheap as drawing.
            able = [node for node in nodes if is_able(node.id)]
            return rng.sample(able, min(count, len(able)))
        chosen: dict[str, NodeInfo] = {}
        for _ in range(_TRIES * count):
            node = nodes[rng.randrange(len(nodes))]
            if node.id not in chosen and is_able(node.id):
                chosen[node.id] = node
                if len(chosen) == count:
                    break
        return list(chosen.values())

    def set_coordinates(self, node_id: str, coordinates: Coordinates) -> None:
        """Store a member's coordinates, which the caller has validated."""
        at = self._index[node_id]
        for column, value in zip(self._columns, coordinates, strict=True):
            column[at] = value

    def coordinates(self, node_id: str) -> Coordinates | None:
        """Return a member's coordinates, to six digits; None if they are unknown."""
        at = self._index.get(node_id)
        x, y, height, error = self._columns
        return None if at is None or error[at] < 0.0 else (x[at], y[at], height[at], error[at])

    def _swap(self, i: int, j: int) -> None:
        if i == j:
            return
        nodes = self._nodes
        nodes[i], nodes[j] = nodes[j], nodes[i]
        self._index[nodes[i].id], self._index[nodes[j].id] = i, j
        for column in self._columns:
            column[i], column[j] = column[j], column[i]


_MAX_EXTRA_PROBES = 8
_MAX_WAITING = 4096
_MAX_PASSED_OVER = 8
_PROBE_ANYWAY_AFTER = 10
_HEARD_LATELY = 1.25  # In periods: signs of life are reported once per period, possibly a little late.


class ProbeSchedule:
    """Decides which members to probe."""

    def __init__(self, peers: Peers, period: float, rng: random.Random) -> None:
        self._peers = peers
        self._period = period
        self._rng = rng
        self._heard: dict[str, float] = {}
        """When members were last heard on a connection, the earliest first."""
        self._waiting: dict[str, None] = {}
        """The members that wait for a probe out of turn."""
        self._extra = _MAX_EXTRA_PROBES
        """How many more probes out of turn this period allows."""
        self._idle_periods = 0
        """For how many periods in a row no member was probed in turn, because all candidates had been heard."""

    def heard(self, node_id: str, now: float) -> None:
        """Record that a member was heard on a connection."""
        self._heard.pop(node_id, None)
        self._heard[node_id] = now

    def forget(self, node_id: str) -> None:
        self._heard.pop(node_id, None)
        self._waiting.pop(node_id, None)

    def may_probe(self, node_id: str) -> bool:
        """Return whether to probe a member out of turn now; otherwise queue it for a later period."""
        if self._extra > 0:
            self._extra -= 1
            return True
        if len(self._waiting) < _MAX_WAITING:
            self._waiting[node_id] = None
        return False

    def begin_period(self, now: float) -> None:
        """Allow new probes out of turn, and forget the members that were heard before the last period."""
        self._extra = _MAX_EXTRA_PROBES
        while self._heard:
            node_id = next(iter(self._heard))
            if now - _HEARD_LATELY * self._period < self._heard[node_id] <= now:
                break
            del self._heard[node_id]

    def next(self) -> str | None:
        """Return the next member to probe; None if all candidates were heard recently."""
        node = None
        for _ in range(min(len(self._peers), _MAX_PASSED_OVER)):
            node = self._peers.next(self._rng)
            if node is None or node.id not in self._heard:
                break
        else:
            # All of these members were heard recently. After enough such periods, probe the last of them anyway.
            self._idle_periods += 1
            if self._idle_periods < _PROBE_ANYWAY_AFTER:
                return None
        self._idle_periods = 0
        return None if node is None else node.id

    def waiting(self) -> Iterator[str]:
        """Remove and return queued members, as many as may be probed out of turn now."""
        while self._waiting and self._extra > 0:
            self._extra -= 1
            node_id = next(iter(self._waiting))
            del self._waiting[node_id]
            yield node_id
