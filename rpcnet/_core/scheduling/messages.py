"""What callers and nodes tell each other about slots; see "Slots" in docs/protocol.md."""

from __future__ import annotations

import struct
from typing import NamedTuple

from rpcnet._core.calls.framing import Frame, FrameKind, encode_frame
from rpcnet.errors import ProtocolError

MAX_OFFERS = 1024
"""The open offers of one method on one connection."""
REFRESH_INTERVAL = 5.0
"""Seconds after which a waiting caller repeats its demand."""
PATIENT_AFTER = 10.0
"""A call with fewer seconds left is a request and no job: it waits for a thread at its node, which sheds load best."""
_BODY = struct.Struct(">III")
_MAX_NUMBER = 0xFFFF_FFFF
_TICKS_PER_SECOND = 10_000


class Demand(NamedTuple):
    """The calls of one method that wait at a caller."""

    wanted: int
    """How many offers it can use at a time; 0 if it no longer waits."""
    backlog: int = 0
    """The waiting calls that it reports to this node, and to no other."""
    declined: int = 0
    """How many offers it gives back."""
    refused: int = 0
    """How many waiting calls it has refused since its last report."""
    upload: float | None = 0.0
    """Seconds that the arguments of its next call take; 0 if it wants no early offers, None if it measures nothing."""


class Offer(NamedTuple):
    """Room that a node keeps for the next calls of one caller."""

    calls: int
    """For how many calls; 0 tells a caller that has just begun to wait that the node is full."""
    slots: int
    """How many calls of the method the node runs concurrently."""
    room: int
    """The slots, and the calls that the node prefetches."""
    cost: float
    """Seconds that a call usually takes; 0 if that is unknown, or if no call is to be refused for being late."""
    early: int = 0
    """How many of the calls, the last ones, would find their slot still busy."""


def encode_demand(method: int, demand: Demand) -> bytes:
    """Encode a DEMAND frame."""
    ticks = 0 if demand.upload is None else min(1 + round(demand.upload * _TICKS_PER_SECOND), _MAX_NUMBER)
    body = _pack(demand.backlog, demand.declined, demand.refused)
    return encode_frame(FrameKind.DEMAND, ticks, method, demand.wanted, body)


def decode_demand(frame: Frame) -> Demand:
    """Decode a DEMAND frame, or raise ProtocolError."""
    backlog, declined, refused = _unpack(frame)
    upload = (frame.call_id - 1) / _TICKS_PER_SECOND if frame.call_id else None
    return Demand(frame.b, backlog, declined, refused, upload)


def encode_offer(method: int, offer: Offer) -> bytes:
    """Encode an OFFER frame."""
    body = _pack(offer.slots, offer.room, round(offer.cost * _TICKS_PER_SECOND))
    return encode_frame(FrameKind.OFFER, offer.early, method, offer.calls, body)


def decode_offer(frame: Frame) -> Offer:
    """Decode an OFFER frame, or raise ProtocolError."""
    slots, room, ticks = _unpack(frame)
    return Offer(frame.b, slots, room, ticks / _TICKS_PER_SECOND, frame.call_id)


def _pack(*numbers: int) -> bytes:
    return _BODY.pack(*[min(number, _MAX_NUMBER) for number in numbers])


def _unpack(frame: Frame) -> tuple[int, ...]:
    if len(frame.body) != _BODY.size or frame.b > MAX_OFFERS:
        name = FrameKind(frame.kind).name
        raise ProtocolError(f"{name} frame: must have {_BODY.size} bytes, and concern at most {MAX_OFFERS} calls")
    return _BODY.unpack(frame.body)
