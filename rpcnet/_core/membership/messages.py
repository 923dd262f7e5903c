"""The membership messages as values; ``message_codec.py`` encodes them.

In SWIM, a node *probes* a member by sending a :class:`Ping`, which the member answers with an :class:`Ack`. If no
answer comes, the node sends a :class:`PingReq` to some other members, its *helpers*, which ping the target for it. A
sequence number (``seq``) matches an answer to its request. ``sender`` and ``target`` are ids of nodes. The *asker* is
the node that has sent a ping. A node *lists* another node with the record that it has for that node in its table.

The rules of this file:

* A datagram has at most one *head*: a message that asks or answers something, such as a ping. Updates, refreshes and
  strings of user data are piggybacked on the datagram.
* An *update* is news about one node, and starts rounds of gossip.
* A *refresh* reports that a node is still alive. It also has the node's *condition*: the stalls of its event loop, its
  network coordinates, and whether a partition has halted it. A refresh is short, is only piggybacked on probes and
  answers, and starts no round of gossip.
* Updates and refreshes carry their age: the seconds that they spent in nodes since they were first published.
"""

from __future__ import annotations

import attrs
import msgspec

from rpcnet._core.signals import Coordinates
from rpcnet.errors import ProtocolError
from rpcnet.events import NodeState

from .members import MemberRecord

FIRST_RELAY_SEQ = 0x8000_0000
"""The numbers from here to below ``FIRST_CHECK_SEQ`` are for a helper's pings. Lower numbers are for own probes."""

FIRST_CHECK_SEQ = 0xC000_0000
"""Sequence numbers from here on belong to pings that verify a possibly outdated record (``unverified_records.py``)."""


class MessageError(ProtocolError):
    """A membership message is malformed; the text says how. It was dropped and nothing changed."""


class Status(msgspec.Struct, frozen=True):
    """The fields that tell which of two records of a node is newer.

    ``boot_id`` grows whenever the node starts, ``incarnation`` whenever it refutes a suspicion that it has failed, and
    ``meta_version`` whenever its address, tags or services change.
    """

    boot_id: int
    incarnation: int
    state: NodeState
    meta_version: int

    @classmethod
    def of(cls, record: MemberRecord) -> Status:
        return cls(record.boot_id, record.incarnation, record.state, record.meta_version)


class Accusation(msgspec.Struct, frozen=True):
    """One observer's evidence against a suspect."""

    accuser: str
    """The observer's id."""
    phi: float
    """How improbable the observed silence is, as ``-log10`` of the probability; in steps of 1/16 up to 15.9375."""
    refused: bool = False
    """Whether the suspect's host told the observer that the port is closed."""


@attrs.frozen
class Update:
    """News about one node."""

    record: MemberRecord
    accusations: tuple[Accusation, ...] = ()
    """The evidence of the nodes that suspect it; empty unless the state is suspect."""
    age: float = 0.0
    """Seconds since it was first published, in steps of a millisecond up to 65.535."""
    encoded: bytes = attrs.field(default=b"", eq=False, repr=False)
    """The bytes in which the update arrived, without its age; empty for an update that this node has created."""


class Refresh(msgspec.Struct, frozen=True):
    """A report that a node is still alive, and its condition."""

    key: str
    """The first 16 hexadecimal digits of its id."""
    boot: int
    """The lowest 16 bits of its boot id, which changes with each start. A refresh from another start is ignored."""
    epoch: int
    """The number of this report; 32 bits."""
    stall: float
    """Seconds for which its event loop occasionally stops, rounded to one of a few fixed values (``stalls.py``)."""
    coordinates: Coordinates | None
    """Its network coordinates; their error is not sent, and assumed to be average."""
    age: float = 0.0
    """Seconds since it was published, in steps of a millisecond up to 65.535."""
    is_halted: bool = False
    """Whether its side of a partition may not continue."""
    is_following: bool = False
    """Whether it is halted only because other nodes are halted."""


class Ping(msgspec.Struct, frozen=True):
    """A probe. ``known`` is the target's status as listed by the sender, so that the answer can refute it."""

    seq: int
    sender: str
    target: str
    known: Status


class Ack(msgspec.Struct, frozen=True):
    """The answer to a ping, from the node itself or relayed by a helper."""

    seq: int
    sender: str
    """The id of the sender: the node itself, or the helper that relays its answer."""
    node: str
    """The id of the node that answered the ping."""
    status: Status
    """The answering node's own status."""
    you: Status | None = None
    """The asker's status as the answering node lists it, if that is not simply alive."""
    is_sender_unknown: bool = False
    """Whether the asker is unknown to the answering node. This is about the sender of the ping, not of this answer."""
    asked: str | None = None
    """The id that the ping was meant for, if a different node now has that port and has answered."""
    stall: float = 0.0
    """Seconds for which the answering node's event loop occasionally stops, rounded as in :class:`Refresh`."""
    coordinates: Coordinates | None = None
    """The answering node's network coordinates, from which other nodes estimate round-trip times."""


class PingReq(msgspec.Struct, frozen=True):
    """A request to ping ``target`` for the sender; an answer is useful within ``remaining`` seconds."""

    seq: int
    sender: str
    target: str
    known: Status
    """The target's status as listed by the sender."""
    remaining: float
    address: str
    """The target's address."""


class Nack(msgspec.Struct, frozen=True):
    """A helper's answer that it has pinged ``target`` and got no answer either (Lifeguard, 3.1)."""

    seq: int
    sender: str
    """The helper's id."""
    target: str
    refused: bool = False
    """Whether the target's host told the helper that the port is closed."""


class Claim(msgspec.Struct, frozen=True):
    """A claim that the receiver's name and id are also the sender's; the node that started later gives them up."""

    sender: str
    """The id of both nodes."""
    status: Status
    """The sender's own status."""
    started: int
    """The boot id with which the sender's process started. Its current boot id may be higher, after a refutation."""
    address: str
    """The sender's address. If both nodes started at the same time, the lower address keeps the name."""


class ShortPing(msgspec.Struct, frozen=True):
    """The first ping of a probe to a node that is listed as alive; asks whether everything is as listed."""

    seq: int
    key: str
    """The first 16 hexadecimal digits of the sender's id."""
    check: int
    """The lowest 32 bits of the hash of the target's record, as listed by the sender."""


class ShortAck(msgspec.Struct, frozen=True):
    """The answer to a :class:`ShortPing` if the node is as the asker lists it, and lists the asker as alive.

    In every other case, the node answers with an :class:`Ack`.
    """

    seq: int
    key: str
    """The first 16 hexadecimal digits of the sender's id."""
    boot: int
    """The lowest 16 bits of its boot id."""
    table: int
    """The hash of its member table; see ``antientropy.py``."""
    coordinates: Coordinates | None = None


Head = Ping | Ack | PingReq | Nack | Claim | ShortPing | ShortAck


class Datagram(msgspec.Struct, frozen=True):
    """The content of one datagram: at most one head, and whatever is piggybacked on it."""

    head: Head | None
    """None if the datagram neither asks nor answers anything."""
    updates: tuple[Update, ...] = ()
    refreshes: tuple[Refresh, ...] = ()
    user: tuple[bytes, ...] = ()
    """Strings of user events and queries; see ``user_events.py``."""
