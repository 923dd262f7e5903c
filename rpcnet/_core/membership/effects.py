"""The effects that the membership state machine (``swim.py``) returns.

The machine does no I/O itself. Each of its methods returns a list of these values, and the caller performs them in
order.
"""

from __future__ import annotations

import attrs

from rpcnet.events import ClusterEvent

from .metadata import Fetch


@attrs.frozen
class SendDatagram:
    """Encrypt ``payload`` and send it to ``address``."""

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
