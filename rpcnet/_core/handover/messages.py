"""What a ``HandoverMachine`` exchanges: *messages* with the machines of other nodes, and *orders* with its holders.

A *holder* is a process of the machine's own node that opens values: the node's process, or a worker process.

Messages may be lost, repeated or reordered, so each is sent until it is answered. They are a wire format, which
``docs/protocol.md`` describes. Orders arrive once, and in their order.
"""

from __future__ import annotations

from hashlib import blake2b
from typing import NamedTuple, TypeAlias

import attrs
import msgspec

from rpcnet._core.balancing.affinity import bucket_of

Key: TypeAlias = bytes
"""Stands for a key of the application; see :func:`key_of`."""
Holder: TypeAlias = int
"""The number of a process within its node."""


def key_of(text: str) -> Key:
    """Return 16 bytes for a key of any length: the bucket by which its calls are routed, and a hash."""
    digest = blake2b(text.encode("utf-8", "surrogatepass"), digest_size=14).digest()
    return bucket_of(text).to_bytes(2) + digest


class Member(NamedTuple):
    """One run of a node. After a restart, the node is another member."""

    id: str
    boot_id: int


# --- messages


@attrs.frozen
class Request:
    """Asks for the permission to open a key."""

    key: bytes
    stamp: int
    """The sender's logical clock when it began to ask. Of two requests for a key, the lower stamp wins."""
    view: bytes
    """A digest of the members that the sender knows."""


@attrs.frozen
class Grant:
    """Answers a :class:`Request`: the sender does not have the key, and will ask before it opens the key."""

    key: bytes
    stamp: int
    """The stamp of the request."""
    clear_at: int | None
    """The sender's clock, if the sender has none of the keys for which the receiver ranks higher."""


@attrs.frozen
class Absence:
    """What has happened while a member counted as failed."""

    member: Member
    opened: tuple[bytes, ...] | None
    """The keys that were opened without the member's permission; None if there are too many to list."""
    openers: tuple[Member, ...]
    """The other members that may have opened keys without its permission. Only they know which keys."""


@attrs.frozen
class Greeting:
    """The first message to a peer that is new, or that is back after it was declared failed."""

    number: int
    absence: Absence | None
    """None if the sender meets the receiver for the first time."""
    holds_keys: bool


@attrs.frozen
class Receipt:
    """Answers a :class:`Greeting` or a :class:`Farewell`."""

    number: int


@attrs.frozen
class Inquiry:
    """Asks whether the receiver still waits for the sender's permission before it opens a key."""

    number: int
    view: bytes
    wants_all_keys: bool
    """Whether the receiver has joined unnoticed, so that it has opened all its keys without that permission."""


@attrs.frozen
class Confirmation:
    """Answers an :class:`Inquiry` with yes. No answer means no."""

    number: int
    opened: tuple[bytes, ...] | None
    """With ``wants_all_keys``, all keys that the sender has opened; None if there are too many to list."""
    is_witness: bool
    """Whether the sender would know if members that are gone had opened keys without the receiver."""


@attrs.frozen
class Farewell:
    """Says that the sender has no keys and will open none. It passes on what failed members have yet to learn."""

    number: int
    absences: tuple[Absence, ...]


Message: TypeAlias = Request | Grant | Greeting | Receipt | Inquiry | Confirmation | Farewell


# --- orders


class Admit(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """The holder may open a key."""

    key: bytes
    claim: int
    """The number with which the holder has claimed the key. The holder may have withdrawn that claim since."""


class Recall(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """The holder must release a key, because another process waits for it."""

    key: bytes


class RecallAll(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """The holder must release the keys that it has now."""


class Discard(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """The holder must release keys without using or saving their values, because another node may have opened them."""

    keys: tuple[bytes, ...]


class Lease(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """The holder may begin blocks and saves until a time. This replaces the previous lease."""

    until: float


class Drain(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """Only a node of 0.13.0 gives this order, to the worker processes of a reload. Delete it after 0.14.0."""

    is_final: bool
    """Whether it means the same as :class:`Stop`. Otherwise it is ignored."""


class Stop(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """The node leaves, so the holder must refuse all blocks, and release its keys."""


class Refuse(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """The holder must refuse all blocks, because a peer has another store."""

    reason: str
    """The end of the sentence that the blocks raise; empty if the holder is to accept blocks again."""


Order: TypeAlias = Admit | Recall | RecallAll | Discard | Lease | Drain | Stop | Refuse


# --- what a machine asks its node to do


class Send(NamedTuple):
    """Send a message to a peer."""

    peer: Member
    message: Message


class Tell(NamedTuple):
    """Give an order to a holder."""

    holder: Holder | None
    """None for all holders."""
    order: Order


Action: TypeAlias = Send | Tell
