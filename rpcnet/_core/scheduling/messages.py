"""What callers and nodes tell each other about slots; see "Slots" in docs/protocol.md.

A node has a number of *slots* for a method: the calls that it runs concurrently. Calls that find no free slot wait at
their caller, which sends a :class:`Demand`. When slots become free, the node sends an :class:`Offer`, and keeps these
slots for that caller. An *early* offer is for a slot that is still busy, so that large arguments can travel meanwhile.

A frame's header has three numbers, ``call_id``, ``a`` and ``b`` (``framing.py``). These two frames belong to no call,
so ``call_id`` is free to carry another value. Both frames use all three numbers::

              call_id   a        b        body
    DEMAND    upload    method   wanted   backlog, declined, refused
    OFFER     early     method   calls    slots, room, cost
"""

from __future__ import annotations

import struct
from typing import NamedTuple

from rpcnet._core.calls.framing import Frame, FrameKind, encode_frame
from rpcnet.errors import ProtocolError

MAX_OFFERS = 1024
"""The most open offers that one method may have on one connection."""
REFRESH_INTERVAL = 5.0
"""Seconds after which a waiting caller repeats its demand."""
PATIENT_AFTER = 10.0
"""A call is *patient* if its deadline is more than this many seconds away.

If a method has no limit of its own, its slots are the threads and handlers that all methods of a node share. When these
are all busy, only a patient call may wait at its caller for an offer. A call with less time is sent immediately, and
queues at the node, because the node is best at shedding load: at refusing the calls that would be late.
"""
_BODY = struct.Struct(">III")
_MAX_NUMBER = 0xFFFF_FFFF
_TICKS_PER_SECOND = 10_000  # Durations are sent in units of 0.1 ms.


class Demand(NamedTuple):
    """The calls of one method that wait at a caller."""

    wanted: int
    """How many offers the caller can use at a time; 0 if it no longer waits."""
    backlog: int = 0
    """The number of waiting calls, for statistics. The caller reports each call to only one node."""
    declined: int = 0
    """How many offers the caller gives back."""
    refused: int = 0
    """How many waiting calls the caller has refused as too late since its last demand. This is for statistics."""
    upload: float = 0.0
    """The seconds that the upload of the next call will take; 0 if the caller wants no early offers."""


class Offer(NamedTuple):
    """Room that a node keeps for the next calls of one caller."""

    calls: int
    """How many calls are offered a slot; 0 tells a caller that has just begun to wait that the node is full."""
    slots: int
    """How many calls of the method the node runs concurrently."""
    room: int
    """How many calls the node accepts at a time: its slots, plus the short calls that it takes in advance."""
    cost: float
    """Seconds that a call usually takes; 0 if that is unknown.

    From this value, the caller predicts how long its calls will wait, and refuses the calls that would miss their
    deadline. It refuses nothing while all nodes report 0, so a node with ``refuse_late_calls=False`` always sends 0.
    """
    early: int = 0
    """How many of these offers are early. With ``calls=3`` and ``early=1``, the third call's slot is still busy."""


def encode_demand(method: int, demand: Demand) -> bytes:
    """Encode a DEMAND frame."""
    ticks = min(1 + round(demand.upload * _TICKS_PER_SECOND), _MAX_NUMBER)  # The protocol adds 1.
    body = _pack(demand.backlog, demand.declined, demand.refused)
    return encode_frame(FrameKind.DEMAND, ticks, method, demand.wanted, body)


def decode_demand(frame: Frame) -> Demand:
    """Decode a DEMAND frame, or raise ProtocolError."""
    backlog, declined, refused = _unpack(frame)
    wanted = frame.b
    ticks = frame.call_id  # See ``encode_demand`` for the 1 that has been added.
    upload = max(ticks - 1, 0) / _TICKS_PER_SECOND
    return Demand(wanted, backlog, declined, refused, upload)


def encode_offer(method: int, offer: Offer) -> bytes:
    """Encode an OFFER frame."""
    body = _pack(offer.slots, offer.room, round(offer.cost * _TICKS_PER_SECOND))
    return encode_frame(FrameKind.OFFER, offer.early, method, offer.calls, body)


def decode_offer(frame: Frame) -> Offer:
    """Decode an OFFER frame, or raise ProtocolError."""
    slots, room, ticks = _unpack(frame)
    calls = frame.b
    early = frame.call_id
    cost = ticks / _TICKS_PER_SECOND
    return Offer(calls, slots, room, cost, early)


def _pack(*numbers: int) -> bytes:
    return _BODY.pack(*[min(number, _MAX_NUMBER) for number in numbers])


def _unpack(frame: Frame) -> tuple[int, ...]:
    n_offers = frame.b  # The offers that a DEMAND wants, or that an OFFER makes.
    if len(frame.body) != _BODY.size or n_offers > MAX_OFFERS:
        name = FrameKind(frame.kind).name
        raise ProtocolError(f"{name} frame: must have {_BODY.size} bytes, and concern at most {MAX_OFFERS} calls")
    return _BODY.unpack(frame.body)
