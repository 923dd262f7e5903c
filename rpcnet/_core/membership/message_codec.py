"""Encoding of the membership messages: fixed ``struct`` records, with CBOR only for tags and services.

``messages.py`` defines the messages and explains their fields. The names in the layouts below mean:

* *head*: the request or answer with which a datagram begins, such as a PING;
* *update*: news about one member; *refresh*: a short report that a member is still alive;
* *vitals*: the condition that a node reports about itself, numbered by an *epoch*;
* *place*: a node's network coordinates, from which round-trip times are estimated;
* *stall class*: how long a node's event loop occasionally stops, rounded down to a power of two;
* *halted*: a node has stopped because its side of a partition may not continue;
* *accuser*, *phi* and *refused*: a node that suspects a member, the strength of its evidence, and whether it has found
  the member's port closed;
* *key* and *boot*: the first 8 bytes of a node's id and the last 2 bytes of its boot id, used where room is scarce.

The rules of this file:

* A datagram is one head (``messages.py``) and what is piggybacked on it; its payload never exceeds
  ``MAX_PAYLOAD_BYTES``. Encryption adds 36 bytes, which makes the 1200 that every path carries (RFC 9000, section 14).
* Integers are big-endian; ids have 16 bytes; texts are UTF-8 after a length byte. Updates have the same encoding in
  datagrams and in exchanges over streams.
* The decoder trusts nothing. It checks every length against the remaining bytes before it builds anything, and every
  number against its range. Any error raises :class:`MessageError` before any state changes.

Layouts, with the size of each part in bytes; ``1+n`` is a length of one byte, followed by that many bytes::

    status    boot_id 8 | incarnation 4 | state 1 | meta_version 4
    place     x 2 | y 2 | height 2                           half floats (IEEE 754), in milliseconds; NaN for unknown
    vitals    epoch 4 | stall class 1 | place 6 | error 2
    update    age ms 2 | id 16 | status 17 | name 1+n | address 1+n | metadata 2+n
              the state's byte has 0x80 if vitals follow, and 0x40 if the metadata is only a digest (``metadata.py``)
              after the metadata, if alive and with 0x80: vitals 13
              after the metadata, if suspect: count 1, (accuser 16, phi 1, refused 1) each
              the byte of a stall class, in vitals and refreshes, has 0x80 if the node is halted, and also 0x40 if
              that is only because others are
    refresh   age ms 2 | key 8 | boot 2 | epoch 4 | stall class 1 | place 6
    PING      1 | seq 4 | sender 16 | target 16 | known 17
    ACK       2 | seq 4 | sender 16 | status 17 | flags 1 | stall class 1 | place 6 | error 2
              these flags append a field: 0x01: you 17 | 0x04: node 16, if it is not the sender | 0x08: asked 16
              the flag 0x02 says that the asker is unknown
    PING_REQ  3 | seq 4 | sender 16 | target 16 | known 17 | remaining ms 4 | address 1+n
    UPDATES   4
    NACK      5 | seq 4 | sender 16 | target 16 | refused 1
    CLAIM     6 | sender 16 | status 17 | started 8 | address 1+n
    SHORT_PING  7 | seq 4 | key 8 | check 4
    SHORT_ACK   8 | seq 4 | key 8 | boot 2 | table 4 | place 6 | error 2
    user      strings, identified by their first byte: see ``user_messages.py`` and, for 7, ``load_gossip.py``
    datagram  head | count 1, update ... | count 1, refresh ... | count 1, (2+n) ...      the last two only if needed
"""

from __future__ import annotations

import math
import struct
from collections.abc import Iterable, Mapping, Sequence
from functools import lru_cache
from types import MappingProxyType
from typing import NoReturn

import cbor2

from rpcnet._core.codec.cbor import reason
from rpcnet._core.signals import Coordinates
from rpcnet.events import NodeState

from .members import (
    MAX_BOOT_ID,
    MAX_INLINE_BYTES,
    MAX_NAME_CHARS,
    NO_VITALS,
    STATE_ORDER,
    MemberRecord,
    Vitals,
    encode_metadata,
    is_address,
    rank,
)
from .message_reader import AGE_BYTES, Reader, flag
from .messages import (
    Accusation,
    Ack,
    Claim,
    Datagram,
    Head,
    MessageError,
    Nack,
    Ping,
    PingReq,
    Refresh,
    ShortAck,
    ShortPing,
    Status,
    Update,
)

MAX_PAYLOAD_BYTES = 1200 - 36
"""Limit for a datagram's payload: 1200 bytes less the sealing layer's header (20) and tag (16)."""

MAX_ACCUSERS = 5
"""Maximum number of accusers sent with a suspicion. The strongest are chosen.

It equals the number of *confirmers*, the nodes that probe a suspect when they hear of the suspicion.
"""

DIGEST_BYTES = 12
"""Size (4) and hash (8) of metadata that is too large to be sent inline."""

_PING, _ACK, _PING_REQ, _UPDATES, _NACK, _CLAIM, _SHORT_PING, _SHORT_ACK = range(1, 9)
KINDS = ("unknown", "ping", "ack", "ping_req", "updates", "nack", "claim", "ping", "ack")
"""The names of datagram kinds, by their first byte; a short message has the name of the complete one."""

CACHED_RECORDS = 1024
"""How many decoded records a process keeps, and how many encoded ones."""

_SUSPECT = rank(NodeState.SUSPECT)
_PHI_STEPS = 16  # Phi is sent in sixteenths.
_MAX_AGE = 65.535  # Seconds: the most that two bytes of milliseconds hold.
_SHARED_METADATA = 256  # The sizes of the caches through which equal values share one object.
_SHARED_VITALS = 64
# The byte with the state of an update.
_STATE_MASK = 0x3F
_HAS_DIGEST = 0x40
_HAS_VITALS = 0x80
# The flags of an ACK.
_HAS_YOU = 1
_SENDER_UNKNOWN = 2
_IS_RELAYED = 4
_WAS_ASKED = 8
# The byte with the stall class.
_LEAST_STALL = 0.25
_MAX_STALL_CLASS = 10
_STALL_MASK = 0x3F
_IS_FOLLOWING = 0x40
_IS_HALTED = 0x80
_MAX_PLACE = 60_000.0  # The largest coordinate in milliseconds; it fits into a half float.
_MIDDLING_ERROR = 0.5  # A refresh does not say how uncertain its coordinates are, so this is assumed.

_STATUS = struct.Struct("!QIBI")
_UPDATE = struct.Struct("!16sQIBI")
_FLAGS_AT = struct.calcsize("!16sQI")  # The offset of the state's byte in an update, after the age.
_HEAD = struct.Struct("!BI16s16sQIBI")  # A PING, and the start of a PING_REQ.
_KEYS = struct.Struct("!I16s16s")  # Seq, sender and target.
_ACK_HEAD = struct.Struct("!BI16sQIBIBB3e1e")
_ACK_REST = struct.Struct("!I16sQIBIBB3e1e")  # Each ``_REST`` is a head without its first byte, the kind.
_VITALS = struct.Struct("!IB4e")
_REFRESH = struct.Struct("!8sHIB3e")
_SHORT = struct.Struct("!H")
_MILLIS = struct.Struct("!I")
_ACCUSATION = struct.Struct("!16sBB")
_CLAIM_REST = struct.Struct("!16sQIBIQ")
_NACK_HEAD = struct.Struct("!BI16s16sB")
_SHORT_PING_REST = struct.Struct("!I8sI")
_SHORT_ACK_REST = struct.Struct("!I8sHI4e")

_NONE: Mapping[bytes, bytes] = MappingProxyType({})

REFRESH_BYTES = AGE_BYTES + _REFRESH.size

SMALLEST_UPDATE_BYTES = AGE_BYTES + _UPDATE.size + 2 + 4 + 2
"""Minimum size of an update: its fixed parts, the shortest name and address with their lengths, and empty metadata."""


def quantize(phi: float) -> float:
    """Return ``phi`` as the receiver will decode it."""
    return min(max(int(phi * _PHI_STEPS), 0), 255) / _PHI_STEPS


def _stall_class(seconds: float) -> int:
    """Return the number of a stall class: 0 for no stall, 1 for 0.25 s, 2 for 0.5 s, and so on."""
    if seconds < _LEAST_STALL:
        return 0
    # The 1e-9 keeps a rounding error from putting an exact power of two into the class below.
    return min(int(math.log2(seconds / _LEAST_STALL) + 1e-9) + 1, _MAX_STALL_CLASS)


def _condition(vitals: Vitals) -> int:
    """Return the byte that holds the stall class and whether the node is halted."""
    flags = (_IS_HALTED if vitals.is_halted else 0) | (_IS_FOLLOWING if vitals.is_following else 0)
    return _stall_class(vitals.stall) | flags


# --- encoding


def _text(value: str) -> bytes:
    data = value.encode()
    return bytes((len(data),)) + data


def _status_bytes(status: Status) -> bytes:
    return _STATUS.pack(status.boot_id, status.incarnation, rank(status.state), status.meta_version)


def _place(coordinates: Coordinates | None) -> tuple[float, float, float, float]:
    """Return coordinates in the unit and range of the wire format, which rounds them slightly."""
    if coordinates is None or math.isnan(sum(coordinates)):
        return math.nan, math.nan, math.nan, math.nan
    x, y, height, error = coordinates
    return (
        min(max(x * 1000, -_MAX_PLACE), _MAX_PLACE),
        min(max(y * 1000, -_MAX_PLACE), _MAX_PLACE),
        min(max(height * 1000, 0.0), _MAX_PLACE),
        min(max(error, 0.0), 2.0),
    )


def encode_age(age: float) -> bytes:
    """Encode the age that precedes an update or a refresh."""
    return _SHORT.pack(int(min(max(age, 0.0), _MAX_AGE) * 1000 + 0.5))


def encode_update(record: MemberRecord, accusations: Iterable[Accusation] = ()) -> bytes:
    """Encode news about one node without its age: at most 1072 bytes, or 1150 for a suspect.

    Vitals are included only for nodes that are alive, because no others are needed.
    """
    has_vitals = record.state is NodeState.ALIVE and record.vitals is not NO_VITALS and record.vitals != NO_VITALS
    metadata = record.digest or encode_metadata(record.tags, record.services)
    flags = rank(record.state) | (_HAS_VITALS if has_vitals else 0) | (_HAS_DIGEST if record.digest else 0)
    parts = [
        bytes.fromhex(record.id),
        _STATUS.pack(record.boot_id, record.incarnation, flags, record.meta_version),
        _text(record.name),
        _text(record.address),
        _SHORT.pack(len(metadata)),
        metadata,
    ]
    if has_vitals:
        vitals = record.vitals
        parts.append(_VITALS.pack(vitals.epoch, _condition(vitals), *_place(vitals.coordinates)))
    if record.state is NodeState.SUSPECT:
        weightiest = sorted(accusations, key=lambda entry: (-entry.phi, entry.accuser))[:MAX_ACCUSERS]
        parts.append(bytes((len(weightiest),)))
        parts.extend(_accusation_bytes(entry) for entry in weightiest)
    return b"".join(parts)


def _accusation_bytes(entry: Accusation) -> bytes:
    return _ACCUSATION.pack(bytes.fromhex(entry.accuser), round(quantize(entry.phi) * _PHI_STEPS), entry.refused)


def encode_refresh(record: MemberRecord) -> bytes:
    """Encode a record's vitals as a refresh, without its age."""
    vitals = record.vitals
    place = _place(vitals.coordinates)
    key = bytes.fromhex(record.id[:16])  # 16 hexadecimal digits are 8 bytes.
    # A refresh leaves out the fourth coordinate, the error.
    return _REFRESH.pack(key, record.boot_id & 0xFFFF, vitals.epoch, _condition(vitals), *place[:3])


def _head_bytes(kind: int, seq: int, sender: str, subject: str, status: Status) -> bytes:
    return _HEAD.pack(
        kind,
        seq,
        bytes.fromhex(sender),
        bytes.fromhex(subject),
        status.boot_id,
        status.incarnation,
        rank(status.state),
        status.meta_version,
    )


def encode_head(head: Head | None) -> bytes:
    """Encode the request or answer with which a datagram begins; None is a datagram that only carries updates."""
    match head:
        case None:
            return bytes((_UPDATES,))
        case Ping():
            return _head_bytes(_PING, head.seq, head.sender, head.target, head.known)
        case Ack():
            return _ack_bytes(head)
        case PingReq():
            start = _head_bytes(_PING_REQ, head.seq, head.sender, head.target, head.known)
            return start + _MILLIS.pack(min(int(head.remaining * 1000), 0xFFFF_FFFF)) + _text(head.address)
        case Nack():
            sender = bytes.fromhex(head.sender)
            target = bytes.fromhex(head.target)
            return _NACK_HEAD.pack(_NACK, head.seq, sender, target, head.refused)
        case Claim(status=status):
            status_fields = (status.boot_id, status.incarnation, rank(status.state), status.meta_version)
            fixed = _CLAIM_REST.pack(bytes.fromhex(head.sender), *status_fields, head.started)
            return bytes((_CLAIM,)) + fixed + _text(head.address)
        case ShortPing():
            return bytes((_SHORT_PING,)) + _SHORT_PING_REST.pack(head.seq, bytes.fromhex(head.key), head.check)
        case ShortAck():  # pragma: no branch: mypy knows that no other head is left
            where = _place(head.coordinates)
            fixed = _SHORT_ACK_REST.pack(head.seq, bytes.fromhex(head.key), head.boot, head.table, *where)
            return bytes((_SHORT_ACK,)) + fixed


def _ack_bytes(ack: Ack) -> bytes:
    status = ack.status
    tail = b""
    flags = 0
    if ack.you is not None and not ack.is_sender_unknown:
        flags = _HAS_YOU
        tail = _status_bytes(ack.you)
    if ack.is_sender_unknown:
        flags |= _SENDER_UNKNOWN
    if ack.node != ack.sender:
        flags |= _IS_RELAYED
        tail += bytes.fromhex(ack.node)
    if ack.asked is not None:
        flags |= _WAS_ASKED
        tail += bytes.fromhex(ack.asked)
    return (
        _ACK_HEAD.pack(
            _ACK,
            ack.seq,
            bytes.fromhex(ack.sender),
            status.boot_id,
            status.incarnation,
            rank(status.state),
            status.meta_version,
            flags,
            _stall_class(ack.stall),
            *_place(ack.coordinates),
        )
        + tail
    )


def encode_datagram(
    head: bytes, updates: Sequence[bytes], refreshes: Sequence[bytes] = (), user: Sequence[bytes] = ()
) -> bytes:
    """Join an encoded head with updates and refreshes, each preceded by its age, and user data.

    The caller must respect ``MAX_PAYLOAD_BYTES``: a count takes one byte, a string of user data two more than its
    length.
    """
    parts = [head, bytes((len(updates),)), *updates]
    if refreshes or user:  # The decoder finds the user data by its position, so the count of refreshes may be 0.
        parts += [bytes((len(refreshes),)), *refreshes]
    if user:
        parts.append(bytes((len(user),)))
        for text in user:
            parts += [_SHORT.pack(len(text)), text]
    return b"".join(parts)


# --- decoding


def _state(boot_id: int, state: int) -> NodeState:
    """Return a state by its number; also check the boot id that it belongs to."""
    if state >= len(STATE_ORDER):
        raise MessageError(f"unknown state {state}")
    if boot_id > MAX_BOOT_ID:
        raise MessageError(f"boot id {boot_id} out of range")
    return STATE_ORDER[state]


def _status(boot_id: int, incarnation: int, state: int, meta_version: int) -> Status:
    return Status(boot_id, incarnation, _state(boot_id, state), meta_version)


def _stall(stall_class: int) -> float:
    if stall_class > _MAX_STALL_CLASS:
        raise MessageError(f"unknown stall class {stall_class}")
    return _LEAST_STALL * 2 ** (stall_class - 1) if stall_class else 0.0


def _decode_condition(condition: int) -> tuple[float, bool, bool]:
    """Return the stall in seconds, whether the node is halted, and whether that is only because others are."""
    is_halted = bool(condition & _IS_HALTED)
    is_following = bool(condition & _IS_FOLLOWING)
    if is_following and not is_halted:
        raise MessageError("a node that is not halted follows others")
    return _stall(condition & _STALL_MASK), is_halted, is_following


def _coordinates(x: float, y: float, height: float, error: float) -> Coordinates | None:
    if math.isnan(x):
        return None
    if not (abs(x) <= _MAX_PLACE and abs(y) <= _MAX_PLACE and 0 <= height <= _MAX_PLACE and 0 <= error <= 2):
        raise MessageError("coordinates that are out of range")
    return x / 1000, y / 1000, height / 1000, error


def _address(reader: Reader) -> str:
    address = reader.text()
    if not is_address(address):
        raise MessageError(f"{address!r} is not an address")
    return address


def _refuse(*_: object) -> NoReturn:
    raise ValueError("CBOR tags are not allowed")


# The tags that cbor2 would turn into dates, big numbers, shared references and other objects. Metadata has only texts.
_REFUSED_TAGS = dict.fromkeys((*range(6), 25, 28, 29, 30, 35, 36, 37, 100, 256, 258, 260, 261, 1004, 43000), _refuse)


def decode_metadata(data: bytes) -> tuple[dict[str, str], tuple[str, ...]]:
    """Decode tags and services.

    Raises:
        MessageError: they are malformed.
    """
    if not data:
        return {}, ()
    try:
        value = cbor2.loads(
            data,
            semantic_decoders=_REFUSED_TAGS,
            max_depth=4,
            allow_indefinite=False,
            allow_duplicate_keys=False,
            strict_hashable_types=True,
        )
    except (cbor2.CBORError, ValueError, OverflowError) as error:
        raise MessageError(f"metadata: {reason(error)}") from error
    match value:
        case [dict() as tags, list() as services]:
            texts = (*tags, *tags.values(), *services)
        case _:
            raise MessageError("metadata is not an array of tags and services")
    if not all(type(text) is str for text in texts):
        raise MessageError("metadata contains values that are not text")
    if encode_metadata(tags, services) != data:
        raise MessageError("metadata is not in its canonical encoding")
    return tags, tuple(services)


@lru_cache(maxsize=_SHARED_METADATA)
def _share_metadata(data: bytes) -> tuple[Mapping[str, str], tuple[str, ...]]:
    """Return the same objects for nodes with the same tags and services, as most nodes of a cluster have."""
    tags, services = decode_metadata(data)
    return MappingProxyType(tags), services


def decode_update(reader: Reader) -> Update:
    """Decode news about one node, preceded by its age.

    Raises:
        MessageError: the update is malformed.
    """
    age, encoded = take_update(reader)
    return Update(*decode_record(encoded), age / 1000, encoded)


def take_update(reader: Reader) -> tuple[int, bytes]:
    """Return the age of the next update as it was sent, and the update's other bytes, without decoding them.

    Only the length of the update is checked here; :func:`decode_record` checks its content.

    Raises:
        MessageError: the update is truncated.
    """
    data = reader.data
    start = reader.position + AGE_BYTES
    try:
        # Walk through the parts of variable size, to find the end of the update.
        flags = data[start + _FLAGS_AT]
        end = start + _UPDATE.size
        end += 1 + data[end]  # name
        end += 1 + data[end]  # address
        end += 2 + (data[end] << 8 | data[end + 1])  # metadata
        if flags & _HAS_VITALS:
            end += _VITALS.size
        elif flags & _STATE_MASK == _SUSPECT:
            end += 1 + data[end] * _ACCUSATION.size
    except IndexError:
        raise MessageError(f"truncated: an update at {reader.position} of {len(data)}") from None
    reader.position = start
    age = data[start - 2] << 8 | data[start - 1]
    return age, reader.take(end - start)


@lru_cache(maxsize=CACHED_RECORDS)
def decode_record(encoded: bytes) -> tuple[MemberRecord, tuple[Accusation, ...]]:
    """Decode the result of :func:`take_update`. It is cached, because exchanges list the same records again and again.

    Raises:
        MessageError: the update is malformed.
    """
    reader = Reader(encoded)
    node_id, boot_id, incarnation, flags, meta_version = reader.unpack(_UPDATE)
    state = _state(boot_id, flags & _STATE_MASK)
    name = reader.text()
    if not 1 <= len(name) <= MAX_NAME_CHARS:
        raise MessageError(f"a name of {len(name)} characters")
    address = _address(reader)
    (size,) = reader.unpack(_SHORT)
    if size > MAX_INLINE_BYTES:
        raise MessageError(f"metadata of {size} bytes, at most {MAX_INLINE_BYTES} are allowed")
    has_digest = bool(flags & _HAS_DIGEST)
    if has_digest and size != DIGEST_BYTES:
        raise MessageError(f"a digest of {size} bytes")
    metadata = reader.take(size)
    # With only a digest, the tags and services stay empty until the metadata has been fetched.
    tags, services = _share_metadata(b"" if has_digest else metadata)
    if flags & _HAS_VITALS and state is not NodeState.ALIVE:
        raise MessageError("vitals of a node that is not alive")
    record = MemberRecord(
        id=node_id.hex(),
        name=name,
        address=address,
        boot_id=boot_id,
        incarnation=incarnation,
        state=state,
        meta_version=meta_version,
        tags=tags,
        services=services,
        digest=metadata if has_digest else b"",
        vitals=_decode_vitals(reader) if flags & _HAS_VITALS else NO_VITALS,
    )
    return record, _decode_accusations(reader) if state is NodeState.SUSPECT else ()


def _decode_vitals(reader: Reader) -> Vitals:
    return _share_vitals(reader.take(_VITALS.size))


@lru_cache(maxsize=_SHARED_VITALS)
def _share_vitals(data: bytes) -> Vitals:
    """Decode vitals. The cache lets the nodes that have just started, whose vitals are equal, share one object."""
    epoch, condition, *place = _VITALS.unpack(data)
    stall, *halt = _decode_condition(condition)
    return Vitals(epoch, stall, _coordinates(*place), *halt)


def _decode_accusations(reader: Reader) -> tuple[Accusation, ...]:
    count = reader.byte()
    if count > MAX_ACCUSERS:
        raise MessageError(f"{count} accusers, at most {MAX_ACCUSERS} are allowed")
    entries = [reader.unpack(_ACCUSATION) for _ in range(count)]
    return tuple(Accusation(accuser.hex(), steps / _PHI_STEPS, flag(refused)) for accuser, steps, refused in entries)


def _decode_refresh(reader: Reader) -> Refresh:
    (age,) = reader.unpack(_SHORT)
    key, boot, epoch, condition, x, y, height = reader.unpack(_REFRESH)
    stall, is_halted, is_following = _decode_condition(condition)
    place = _coordinates(x, y, height, _MIDDLING_ERROR)
    return Refresh(key.hex(), boot, epoch, stall, place, age / 1000, is_halted, is_following)


def _decode_head(reader: Reader) -> Head | None:
    kind = reader.byte()
    match kind:  # The cases are numbers, because a bare name like ``_ACK`` would be a pattern that matches anything.
        case 4:  # UPDATES
            return None
        case 2:  # ACK
            return _decode_ack(reader)
        case 1 | 3:  # PING, PING_REQ
            seq, sender, target = reader.unpack(_KEYS)
            known = _status(*reader.unpack(_STATUS))
            if kind == _PING:
                return Ping(seq, sender.hex(), target.hex(), known)
            (millis,) = reader.unpack(_MILLIS)
            return PingReq(seq, sender.hex(), target.hex(), known, millis / 1000, _address(reader))
        case 5:  # NACK
            seq, sender, target = reader.unpack(_KEYS)
            return Nack(seq, sender.hex(), target.hex(), reader.flag())
        case 6:  # CLAIM
            sender, *status, started = reader.unpack(_CLAIM_REST)
            if started > MAX_BOOT_ID:
                raise MessageError(f"boot id {started} out of range")
            return Claim(sender.hex(), _status(*status), started, _address(reader))
        case 7:  # SHORT_PING
            seq, key, check = reader.unpack(_SHORT_PING_REST)
            return ShortPing(seq, key.hex(), check)
        case 8:  # SHORT_ACK
            seq, key, boot, table, *where = reader.unpack(_SHORT_ACK_REST)
            return ShortAck(seq, key.hex(), boot, table, _coordinates(*where))
    raise MessageError(f"unknown message kind {kind}")


def _decode_ack(reader: Reader) -> Ack:
    seq, sender_bytes, boot_id, incarnation, state, meta_version, flags, stall_class, *place = reader.unpack(_ACK_REST)
    if flags > 15 or flags & 3 == 3:  # Only four flags exist, and _HAS_YOU excludes _SENDER_UNKNOWN.
        raise MessageError(f"unknown flags {flags} of an answer")
    sender = sender_bytes.hex()
    # The optional fields are read in the order of these arguments, which must be their order in the layout.
    return Ack(
        seq,
        sender,
        status=_status(boot_id, incarnation, state, meta_version),
        you=_status(*reader.unpack(_STATUS)) if flags & _HAS_YOU else None,
        is_sender_unknown=bool(flags & _SENDER_UNKNOWN),
        node=reader.take(16).hex() if flags & _IS_RELAYED else sender,
        asked=reader.take(16).hex() if flags & _WAS_ASKED else None,
        stall=_stall(stall_class),
        coordinates=_coordinates(*place),
    )


def decode_datagram(payload: bytes, known: Mapping[bytes, bytes] = _NONE) -> Datagram:
    """Decode a membership datagram.

    Args:
        payload: its content.
        known: encoded updates that the receiver has already merged, by the id of their node. They are left out of the
            result, except for an answering node's update about itself, which may have to be relayed.

    Raises:
        MessageError: the datagram is malformed. Nothing changed.
    """
    if len(payload) > MAX_PAYLOAD_BYTES:
        raise MessageError(f"{len(payload)} bytes, at most {MAX_PAYLOAD_BYTES} are allowed")
    reader = Reader(payload)
    head = _decode_head(reader)
    needed = bytes.fromhex(head.node) if isinstance(head, Ack) else b""  # This node's update is never left out.
    n_updates = reader.byte()
    updates = tuple([decode_update(reader) for _ in range(n_updates) if not reader.skip_known_update(known, needed)])
    if not reader.remaining():
        return Datagram(head, updates)
    refreshes = tuple([_decode_refresh(reader) for _ in range(reader.byte())])
    user: tuple[bytes, ...] = ()
    if reader.remaining():
        # Each string is preceded by its length.
        user = tuple([reader.take(reader.unpack(_SHORT)[0]) for _ in range(reader.byte())])
    reader.finish()
    return Datagram(head, updates, refreshes, user)
