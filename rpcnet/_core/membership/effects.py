"""The effects that the membership state machine (``swim.py``) returns.

The machine does no I/O itself. Each of its methods returns a list of these values, and the caller performs them in
order.
"""

from __future__ import annotations

import msgspec

from rpcnet.events import ClusterEvent

from .metadata import Fetch


class SendDatagram(msgspec.Struct, frozen=True):
    """Encrypt ``payload`` and send it to ``address``."""

    address: str
    payload: bytes


class AskOverStream(msgspec.Struct, frozen=True):
    """Ask a node for a sign of life over QUIC; an answer is reported as ``PeerHeard``."""

    node_id: str
    name: str
    address: str


class OpenSync(msgspec.Struct, frozen=True):
    """Exchange member records with the node at ``address`` over a stream."""

    address: str


class FetchMetadata(msgspec.Struct, frozen=True):
    """Request tags and services that are too large for gossip from the node at ``address``, over a stream."""

    address: str
    fetch: Fetch


class Deliver(msgspec.Struct, frozen=True):
    """Pass strings of user data to ``user_events.py``."""

    strings: tuple[bytes, ...]
    source: str
    """The address of the sender."""


class Emit(msgspec.Struct, frozen=True):
    """Publish an event to the other tasks."""

    event: ClusterEvent


Effect = SendDatagram | AskOverStream | OpenSync | FetchMetadata | Deliver | Emit
