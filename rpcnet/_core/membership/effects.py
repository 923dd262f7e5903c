"""The effects that a membership machine returns, to be performed in order by its caller."""

from __future__ import annotations

import attrs

from rpcnet.events import ClusterEvent

from .metadata import Fetch


@attrs.frozen
class SendDatagram:
    """Seal ``payload`` and send it."""

    address: str
    payload: bytes


@attrs.frozen
class AskOverStream:
    """Ask a node for a sign of life over QUIC; an answer is reported as ``PeerHeard``."""

    node_id: str
    name: str
    address: str


@attrs.frozen
class OpenSync:
    """Exchange member records with the node at ``address`` over a stream."""

    address: str


@attrs.frozen
class FetchMetadata:
    """Request tags and services that are too large for gossip from the node at ``address``, over a stream."""

    address: str
    fetch: Fetch


@attrs.frozen
class Deliver:
    """Pass strings of user data to ``user_events.py``."""

    strings: tuple[bytes, ...]
    source: str
    """The address of the sender."""


@attrs.frozen
class Emit:
    """Publish an event to the other tasks."""

    event: ClusterEvent


Effect = SendDatagram | AskOverStream | OpenSync | FetchMetadata | Deliver | Emit
