"""*Signals*: the events between the tasks of one node, which never reach the application's subscriptions.

Most of them pass between membership, which sends and receives the datagrams, and the failure detector, which decides
whom to probe and what silence means. A *probe* is a cycle of pings to one member, and a *helper* is another node that
is asked to ping that member too. *Phi* measures the evidence against a member: 2 means that a live member would be this
silent once in a hundred times. A member's ``boot_id`` grows whenever it starts, and its ``incarnation`` whenever it
refutes a suspicion, so the two say which version of the member a signal is about.

The table in ``docs/architecture.md`` lists senders and receivers; the bus routes by class. The base classes are in
``common_signals.py``. If a task's mailbox is full, it keeps only the latest signal of each class and ``subject``.
"""

from __future__ import annotations

from collections.abc import Hashable, Mapping
from typing import ClassVar

import attrs

from rpcnet.events import QueryReceived

from .common_signals import Command, Signal

Coordinates = tuple[float, float, float, float]
"""A Vivaldi coordinate in seconds: x, y, height, and the relative error of the estimate (1 at first)."""


# --- from the failure detector to membership


@attrs.frozen(eq=False, repr=False)
class ProbeDue(Signal):
    """Send a PING to ``node_id`` now and, if ``helpers`` is not empty, ask each of them to ping it too."""

    node_id: str
    boot_id: int
    seq: int
    """Repeated in :class:`ProbeAnswered`; unique for each attempt."""
    helpers: tuple[str, ...] = ()
    """Ids of the nodes that are asked to ping it for this node (SWIM, section 3.1)."""
    remaining: float = 0.0
    """Seconds until the probe cycle ends, for the helpers."""
    fallback: bool = False
    """Whether to probe over a QUIC connection too, which may be opened for that; an answer is a :class:`PeerHeard`."""
    is_first: bool = False
    """Whether this is the first attempt of a probe, which nearly always gets an answer."""

    def subject(self) -> Hashable:
        """Return the number of the probe."""
        return self.seq


@attrs.frozen(eq=False, repr=False)
class Suspicion(Signal):
    """This node's own probes of ``node_id`` failed; also sent when it confirms another node's suspicion."""

    node_id: str
    boot_id: int
    incarnation: int
    phi: float
    refused: bool = False
    """Whether its host reported that the port is closed, which a paused process would keep open."""


@attrs.frozen(eq=False, repr=False)
class Verdict(Signal):
    """The suspicion of ``node_id`` was not refuted in time: declare it failed."""

    node_id: str
    boot_id: int
    incarnation: int
    reason: str
    is_local: bool = False
    """Whether this node is cut off, and lists the member as failed only for itself, whatever its incarnation."""


@attrs.frozen(eq=False, repr=False)
class ProbesSlowed(Signal):
    """The failure detector would notice a partition late now, because of repeated stalls or of many joining nodes."""

    by_mass_join: bool = False
    """Whether the cause is that many nodes are joining at once."""


@attrs.frozen(eq=False, repr=False)
class IsolationEnded(Signal):
    """After ``SelfIsolated``, the failure detector reaches other members again, or has given up the silent ones."""

    since: float
    """When the failure detector found that this node is cut off."""

    is_droppable: ClassVar[bool] = False


@attrs.frozen(eq=False, repr=False)
class OwnVitals(Signal):
    """The state of this node: its network coordinates, the stalls of its event loop, and its packet loss."""

    coordinates: Coordinates
    stall: float
    """Seconds for which this node's event loop occasionally stops."""
    loss: float = 0.0
    """The measured probability that a datagram is lost. It is not published, but decides how often news is repeated."""


# --- from membership to the failure detector


@attrs.frozen(eq=False, repr=False)
class ProbeAnswered(Signal):
    """An ACK arrived for probe ``seq``."""

    node_id: str
    seq: int
    via: str | None = None
    """The id of the helper that relayed it; None for a direct answer."""
    coordinates: Coordinates | None = None
    """The coordinates that the answering node reports; None if it has none or a helper relayed the answer."""

    def subject(self) -> Hashable:
        """Return the number of the probe."""
        return self.seq


@attrs.frozen(eq=False, repr=False)
class ProbeNacked(Signal):
    """A helper got no answer either, which also shows that the helper itself is alive and reachable."""

    node_id: str
    seq: int
    helper: str
    refused: bool
    """Whether the helper was informed that the port is closed."""


@attrs.frozen(eq=False, repr=False)
class ProbeRefused(Signal):
    """The host of ``node_id`` reports that its port is closed (ICMP port unreachable)."""

    node_id: str


@attrs.frozen(eq=False, repr=False)
class DeathConfirmed(Signal):
    """The process of a failed node has ended: its host reports a closed port, or another node uses the port."""

    node_id: str


@attrs.frozen(eq=False, repr=False)
class AddressRefused(Signal):
    """Other nodes hear this node, but the port at its address is closed, or datagrams to it vanish."""


@attrs.frozen(eq=False, repr=False)
class NewsAgeMeasured(Signal):
    """An update that was news to this node was ``age`` seconds old: a sample of how fast gossip spreads."""

    age: float


@attrs.frozen(eq=False, repr=False)
class VitalsHeard(Signal):
    """Gossip has brought what a node reports about itself: its coordinates, and the stalls of its event loop."""

    node_id: str
    coordinates: Coordinates | None
    stall: float


@attrs.frozen(eq=False, repr=False)
class SuspectHeard(Signal):
    """A suspect has sent a ping, but has not refuted the suspicion yet."""

    node_id: str


@attrs.frozen(eq=False, repr=False)
class LeaseExpired(Signal):
    """A member's *lease* has expired: no sign of its life has arrived for so long that it should be probed now."""

    node_id: str


@attrs.frozen(eq=False, repr=False)
class Accused(Signal):
    """A node (``accuser``, possibly this one) suspects ``node_id``; sent once per accuser and accusation."""

    node_id: str
    boot_id: int
    incarnation: int
    accuser: str
    phi: float
    refused: bool = False
    """Whether the accuser was informed that the port is closed."""

    def subject(self) -> Hashable:
        """Return the suspect and the accuser, because each accusation counts."""
        return (self.node_id, self.accuser)


# --- from the RPC server


@attrs.frozen(eq=False, repr=False)
class LoadChanged(Signal):
    """The load of this node differs from what it last reported."""

    load: int
    """The calls in flight, rounded as in ``_core/membership/load_gossip.py``."""


@attrs.frozen(eq=False, repr=False)
class PeerHeard(Signal):
    """An authenticated packet of ``node_id`` arrived on a connection, which proves directly that it is alive."""

    node_id: str


@attrs.frozen(eq=False, repr=False)
class PeerUnreachable(Signal):
    """Calls to ``node_id`` fail because no connection can be opened, even if its datagrams arrive."""

    node_id: str
    reason: str


@attrs.frozen(eq=False, repr=False)
class Stalled(Signal):
    """The event loop was blocked for ``seconds``, by ``handler`` if that is known."""

    seconds: float
    handler: str | None = None


# --- from the registry to the RPC server


@attrs.frozen(eq=False, repr=False)
class RegistryChanged(Signal):
    """The registry has posted a new snapshot, in which keys may have other owners."""


# --- from the node


@attrs.frozen(eq=False, repr=False)
class SeedsResolved(Signal):
    """The current addresses of the seeds; they are tried periodically while nodes are missing."""

    addresses: tuple[str, ...]


@attrs.frozen(eq=False, repr=False)
class QueryCancelled(Signal):
    """The application no longer waits for the answers to its query ``number``."""

    number: int

    def subject(self) -> Hashable:
        """Return the number of the query."""
        return self.number


# --- commands from the node to membership, and their results; see ``_tasks/channels/commands.py``


@attrs.frozen(eq=False, repr=False)
class UpdateRecord(Command[None]):
    """Change what this node publishes about itself; None leaves a value unchanged."""

    tags: Mapping[str, str] | None = None
    services: tuple[str, ...] | None = None


@attrs.frozen(eq=False, repr=False)
class Leave(Command[None]):
    """Announce to the cluster that this node leaves."""


@attrs.frozen(eq=False, repr=False)
class Publish(Command[None]):
    """Send an event of the application to every node."""

    name: str
    payload: bytes


@attrs.frozen
class QueryOutcome:
    """The replies to a query."""

    expected: tuple[str, ...]
    """The ids of the nodes that should have answered."""
    receipts: tuple[str, ...]
    """The ids of the nodes that have confirmed the query."""
    answers: Mapping[str, bytes]
    """The answers by node id."""


@attrs.frozen(eq=False, repr=False)
class Ask(Command[QueryOutcome]):
    """Send a query of the application to every node whose tags match. The result follows when the query ends."""

    number: int
    """The number of the query on this node, from 1; increases."""
    name: str
    payload: bytes
    where: str
    """A selector over tags, as text."""
    deadline: float
    """Trio time after which answers are ignored."""


@attrs.frozen(eq=False, repr=False)
class Respond(Command[None]):
    """Answer a query of another node, or of this one."""

    query: QueryReceived
    payload: bytes
