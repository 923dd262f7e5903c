"""The invariants of the membership protocol, which are checked at every step of every simulated run.

Nodes learn about each other by gossip (SWIM). Each node keeps a *roster* with a *record* for every member. An *update*
is a changed record on its way through the cluster, and the node that it describes is its *subject*. A *refresh* is a
short report that a node is still alive.

Three counters say how new a record is, and together they are its *position*. The *boot id* grows when the subject
restarts, the *incarnation* when the subject refutes a suspicion, and the *metadata version* when its tags change.
The last two counters are independent of each other, so each is compared separately, together with the boot id.

The invariants:

* Only a node itself increases its position. So no node may receive a record that is ahead of the subject's own record.
* No update is sent more often than the transmit limit allows, or twice in one datagram. A node queues at most one
  update per subject.
* The events that a node reports about one subject are in order. ``NodeJoined`` comes before all others, and the
  position of the subject never goes back.
* In a cluster of N nodes, no member waits longer than ``2N - 1`` probe intervals for a probe from another member.
* No datagram has more than ``MAX_PAYLOAD_BYTES`` before it is *sealed*, which means encrypted.

A broken invariant ends the run with :class:`InvariantBroken`, whose message names the invariant, the node and the time.
The checks read private parts of the state machines, which no other code may do. Each check takes constant time, so that
the checks can stay enabled in large runs.
"""

# ruff: noqa: SLF001 - the checks use private attributes, see above

from __future__ import annotations

from array import array
from collections.abc import Callable, Container, Iterable, Sequence

from rpcnet._core.membership.gossip import DEATH_FACTOR, GossipQueue, RefreshQueue
from rpcnet._core.membership.members import MemberRecord
from rpcnet._core.membership.message_codec import MAX_PAYLOAD_BYTES
from rpcnet._core.membership.message_reader import AGE_BYTES
from rpcnet._core.membership.messages import Accusation
from rpcnet._core.membership.roster import Origin, Roster
from rpcnet._core.membership.swim import SwimMachine
from rpcnet.events import (
    ClusterEvent,
    NodeEvent,
    NodeFailed,
    NodeJoined,
    NodeLeft,
    NodeReaped,
    NodeReplaced,
    NodeState,
)

Position = tuple[int, int, int]
"""Boot id, incarnation and metadata version."""
_ROUNDING = 1.02
"""The tolerance of the bound on the time between probes, as a factor."""
_REFRESH_LIMIT = 6
"""How often one refresh may be sent."""
_MAX_COUNTED = 4096
"""For how many refreshes the number of transmissions is remembered. Beyond that, the older half is forgotten."""
_ID_BYTES = 16
"""The length of the subject's id. An encoded update begins with its age, in ``AGE_BYTES`` bytes, and then this id."""


class InvariantBroken(AssertionError):
    """An invariant was violated, which must not happen in any scenario."""


def check_size(payload: bytes) -> None:
    """Check that a datagram fits into the size that every path carries."""
    if len(payload) > MAX_PAYLOAD_BYTES:
        raise InvariantBroken(f"a datagram of {len(payload)} bytes before sealing, at most {MAX_PAYLOAD_BYTES}")


# --- inside the machines


def watch(swim: SwimMachine, own_record_of: Callable[[str], MemberRecord]) -> None:
    """Check the input and output of a node's membership state machine from now on, by wrapping some of its methods.

    Args:
        swim: the state machine.
        own_record_of: returns a node's own record, by its id.
    """
    _watch_roster(swim.roster, own_record_of)
    _watch_queue(swim._queue)
    _watch_refreshes(swim._refreshes)


def _watch_roster(roster: Roster, own_record_of: Callable[[str], MemberRecord]) -> None:
    """Check that no received record is ahead of its subject's own record."""
    apply = roster.apply

    def checked(
        record: MemberRecord, origin: Origin, accusations: Iterable[Accusation] = ()
    ) -> list[ClusterEvent] | None:
        own_record = own_record_of(record.id)
        if (record.boot_id, record.incarnation) > (own_record.boot_id, own_record.incarnation):
            raise InvariantBroken(f"{record.name} was raised by another node at {origin.at}: {record}")
        if (record.boot_id, record.meta_version) > (own_record.boot_id, own_record.meta_version):
            raise InvariantBroken(f"the tags of {record.name} were raised by another node at {origin.at}: {record}")
        return apply(record, origin, accusations)

    roster.apply = checked  # type: ignore[method-assign]


def _watch_queue(queue: GossipQueue) -> None:
    """Check how many updates are queued, and how often each is sent."""
    put = queue.put
    take = queue.take
    counts: dict[str, int] = {}  # How often the current update about each subject was sent.
    deaths: dict[str, bool] = {}  # Whether that update announces a death, which may be sent more often.

    def checked_put(
        subject: str, update: bytes, published_at: float, *, is_death: bool = False, is_arrival: bool = False
    ) -> None:
        counts[subject] = 0
        deaths[subject] = is_death
        put(subject, update, published_at, is_death=is_death, is_arrival=is_arrival)
        # `_levels` has all queued updates, grouped by how often they were sent. `len(queue)` counts their subjects. So
        # the two numbers are equal if each subject has exactly one update.
        if sum(map(len, queue._levels)) != len(queue):
            raise InvariantBroken(f"more than one update about {subject} is queued")

    def checked_take(
        budget_bytes: int,
        n_members: int,
        first_about: str | None = None,
        *,
        now: float,
        without: Container[str] = (),
    ) -> list[bytes]:
        taken = take(budget_bytes, n_members, first_about, now=now, without=without)
        if taken:
            _count(taken, counts, deaths, queue.transmit_limit(n_members))
        return taken

    queue.put = checked_put  # type: ignore[method-assign]
    queue.take = checked_take  # type: ignore[method-assign]


def _watch_refreshes(queue: RefreshQueue) -> None:
    """Check how often each refresh is sent. Refreshes are gossip with a queue and a limit of their own."""
    put = queue.put
    take = queue.take
    counts: dict[bytes, int] = {}

    def checked_put(subject: str, refresh: bytes, published_at: float) -> None:
        counts.pop(refresh, None)  # An equal refresh that is queued again starts a new count.
        put(subject, refresh, published_at)

    def checked_take(budget_bytes: int, now: float) -> list[bytes]:
        taken = take(budget_bytes, now)
        for sent in taken:
            refresh = sent[AGE_BYTES:]  # Cut off the age, which differs in each transmission of the same refresh.
            counts[refresh] = counts.get(refresh, 0) + 1
            if counts[refresh] > _REFRESH_LIMIT:
                raise InvariantBroken(f"a refresh was sent more than {_REFRESH_LIMIT} times at {now}")
        if len(counts) > _MAX_COUNTED:
            for spent in list(counts)[: _MAX_COUNTED // 2]:
                del counts[spent]
        return taken

    queue.put = checked_put  # type: ignore[method-assign]
    queue.take = checked_take  # type: ignore[method-assign]


def _count(taken: Sequence[bytes], counts: dict[str, int], deaths: dict[str, bool], limit: int) -> None:
    """Count the updates of one datagram as sent, and check them against the transmit limit."""
    subjects = [update[AGE_BYTES : AGE_BYTES + _ID_BYTES].hex() for update in taken]
    for subject in subjects:
        counts[subject] = counts.get(subject, 0) + 1
        most = limit * (DEATH_FACTOR if deaths.get(subject) else 1)  # News of a death may be sent more often.
        if counts[subject] > most:
            raise InvariantBroken(f"an update about {subject} was sent more than {most} times")
    if len(set(subjects)) < len(subjects):
        raise InvariantBroken(f"one datagram carries two updates about one node: {subjects}")


# --- events


class Order:
    """Checks the order of a node's events about each other node.

    Args:
        known: the positions of the nodes that this node knows from the start. All nodes share this dict, and it is
            never changed.
    """

    __slots__ = ("_known", "_latest")

    def __init__(self, known: dict[str, Position]) -> None:
        self._known = known
        self._latest: dict[str, Position | None] = {}
        """The position in the latest event about each node; None if that event has removed the node."""

    def check(self, event: NodeEvent) -> None:
        """Check the next event of this node."""
        node = event.node
        before = self._latest[node.id] if node.id in self._latest else self._known.get(node.id)
        position = (node.boot_id, node.incarnation, node.meta_version)
        if before is None:
            is_right = isinstance(event, NodeJoined)  # An unknown node must join first.
        else:
            # The position of a known node must not go back.
            boot_id, incarnation, meta_version = before
            is_right = (node.boot_id, node.incarnation) >= (boot_id, incarnation)
            # The metadata version is not compared after a restart, which resets it, nor for a `NodeJoined`. A known
            # node gets that event again when it returns after it has left, or restarts after it has failed.
            if not isinstance(event, NodeJoined) and node.boot_id == boot_id:
                is_right = is_right and node.meta_version >= meta_version
        # The class of the event must agree with the node that it carries.
        if isinstance(event, NodeReplaced):
            is_right = is_right and node.boot_id > event.previous.boot_id
        if isinstance(event, (NodeFailed, NodeLeft)):
            expected = NodeState.FAILED if isinstance(event, NodeFailed) else NodeState.LEFT
            is_right = is_right and node.state is expected
        if not is_right:
            raise InvariantBroken(f"{type(event).__name__} out of order at {event.at}: {node}, after {before}")
        self._latest[node.id] = None if isinstance(event, NodeReaped) else position  # A reaped node is forgotten.


class ProbeGaps:
    """Checks, for one node, how long each other node has to wait for its next probe. Nodes are identified by number.

    Args:
        n_nodes: the size of the cluster.
        period: seconds between two probes.
        now: the time.
    """

    __slots__ = ("_last", "bound")

    def __init__(self, n_nodes: int, period: float, now: float) -> None:
        self._last = array("d", [now]) * n_nodes
        """The time at which the wait of each node began."""
        self.bound = (2 * n_nodes - 1) * period * _ROUNDING
        """The longest allowed wait, in seconds."""

    def excuse(self, now: float) -> None:
        """Restart all waits, after a pause of the node itself."""
        self._last = array("d", [now]) * len(self._last)

    def met(self, number: int, now: float) -> None:
        """Restart the wait for a node that is new here, or that was heard from."""
        self._last[number] = now

    def check(self, number: int, now: float) -> None:
        """Note that a node is probed now, and check that it has not waited too long."""
        if now - self._last[number] > self.bound:
            raise InvariantBroken(f"node {number} waited {now - self._last[number]:.1f} s for a probe, at {now}")
        self._last[number] = now

    def is_overdue(self, number: int, now: float) -> bool:
        """Return whether a node has waited too long."""
        return now - self._last[number] > self.bound
