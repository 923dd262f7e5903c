"""The messages of user events and queries, and their wire format.

An application can publish an *event* to all nodes, or ask them a *query*. A node *replies* to a query twice: with a
*receipt* when the query arrives, and later with its *answer*. Each message is one byte *string* in the section for user
data of a membership datagram. The effects that ``user_events.py`` returns are defined here too.

The rules of this file:

* A string has at most ``MAX_USER_BYTES``. Integers are big-endian, ids have 16 bytes, and texts are UTF-8 after a
  length byte.
* An event or a query is identified by its sender, the sender's *boot id* (which grows whenever it starts), and a
  number.
* A query contains its remaining time, which each node updates when it passes the query on.
* Replies contain the query's identity, so that any node can forward them to the node that asked.
* Input is not trusted: anything invalid raises :class:`MessageError` before any state changes.

Layouts, with the size of each part in bytes::

    identity  sender 16 | boot_id 8 | number 8
    EVENT     1 | identity | behind 1 | name 1+n | payload, the rest
    QUERY     2 | identity | remaining ms 4 | address 1+n | where 1+n | name 1+n | payload, the rest
    RECEIPT   3 | identity | node 16 | flags 1
    ANSWER    4 | identity | node 16 | flags 1 | payload, the rest            flags: 1 forward it to the asking node
    REPLY_ACK 5 | identity | node 16 | flags 1                                flags: 2 for the answer, not the receipt
    MISSING   6 | identity of the first | node 16 | count 1
"""

from __future__ import annotations

import struct

import attrs
import msgspec

from rpcnet._core.membership.members import MAX_BOOT_ID, MAX_NAME_CHARS, MAX_TEXT_BYTES, is_address
from rpcnet._core.membership.message_reader import Reader
from rpcnet._core.membership.messages import MessageError
from rpcnet._core.signals import Ask, QueryOutcome
from rpcnet.errors import ConfigError
from rpcnet.events import ClusterEvent
from rpcnet.selectors import Operator, Selector

MAX_USER_BYTES = 600
"""The longest string. It still fits into an encrypted datagram with the largest probe and some membership updates."""

MAX_BEHIND = 255
"""The maximum of :attr:`Event.behind`."""

MAX_MISSING = 16
"""How many events one request may ask for."""

_EVENT = 1
_QUERY = 2
_RECEIPT = 3
_ANSWER = 4
_REPLY_ACK = 5
_MISSING = 6
_PASS_ON = 1
_FOR_ANSWER = 2
_IDENTITY = struct.Struct("!16sQQ")
_MILLIS = struct.Struct("!I")
_REMAINING_AT = 1 + _IDENTITY.size  # The offset of the remaining time in an encoded query.
_MAX_NUMBER = 2**63 - 1
_MAX_REMAINING = 3600.0


class Emit(msgspec.Struct, frozen=True):
    """Publish an event to the other tasks."""

    event: ClusterEvent


class Send(msgspec.Struct, frozen=True):
    """Send one string to one node, in the user section of a datagram."""

    node_id: str
    """The id of the receiver."""
    address: str | None
    """The address that the receiver gave, for nodes that are not known members yet; None if it gave none."""
    data: bytes


class EndQuery(msgspec.Struct, frozen=True):
    """Pass the replies to a query to the application that waits for them."""

    query: Ask
    outcome: QueryOutcome


UserEffect = Emit | Send | EndQuery


@attrs.frozen
class Identity:
    """Identifies an event or a query."""

    sender: str
    """The id of the node that published or asked."""
    boot_id: int
    number: int


@attrs.frozen
class Event:
    """An event from one node to all."""

    identity: Identity
    behind: int
    """How many numbers back the sender's oldest event is that may not have reached all nodes, at most 255.

    For example, event 10 has ``behind=3`` if event 7 is still spreading. A receiver that does not know the sender yet
    then waits for the events from 7 on.
    """
    name: str
    payload: bytes


class Query(msgspec.Struct, frozen=True):
    """A query from one node to all."""

    identity: Identity
    remaining: float
    """Seconds until the query expires."""
    address: str
    """The address of the node that asks."""
    where: Selector
    """The selector for the nodes that should answer."""
    name: str
    payload: bytes


class Reply(msgspec.Struct, frozen=True):
    """The receipt of a query, or the answer to it."""

    identity: Identity
    node: str
    """The id of the node that replies."""
    payload: bytes | None
    """The answer; None for the receipt of the query."""
    is_relayed: bool = False
    """Whether the receiver should forward it to the node that asked."""


class ReplyAck(msgspec.Struct, frozen=True):
    """The acknowledgement of a reply, which then need not be repeated."""

    identity: Identity
    node: str
    """The id of the node that replied."""
    for_answer: bool
    """Whether this acknowledges the answer; otherwise the receipt."""


class Missing(msgspec.Struct, frozen=True):
    """A request for missing events, from a node that has received later ones."""

    identity: Identity
    """The first missing event."""
    node: str
    """The id of the node that asks."""
    count: int
    """How many events, from 1 to ``MAX_MISSING``."""


# --- validation


def _check_name(what: str, name: object) -> None:
    if not isinstance(name, str):
        raise ConfigError(f"{what} = {name!r}: must be a str, not {type(name).__name__}")
    if not 1 <= len(name) <= MAX_NAME_CHARS:
        raise ConfigError(f"{what} = {name[:40]!r}: must have 1 to {MAX_NAME_CHARS} characters, has {len(name)}")
    _check_text(what, name)


def _check_text(what: str, text: str) -> None:
    try:
        size = len(text.encode())
    except UnicodeEncodeError as error:
        raise ConfigError(f"{what} = {text[:40]!r}: must be valid Unicode: {error}") from error
    if size > MAX_TEXT_BYTES:
        raise ConfigError(f"{what} = {text[:40]!r}: must have at most {MAX_TEXT_BYTES} bytes in UTF-8, has {size}")


def _check_payload(what: str, payload: object) -> None:
    if not isinstance(payload, bytes):
        raise ConfigError(f"{what} = {payload!r:.40}: must be bytes, not {type(payload).__name__}")


def check_event(name: str, payload: bytes, max_bytes: int) -> None:
    """Validate an event or a query before it is sent.

    Raises:
        ConfigError: the name is not valid, the payload is not bytes, or both together exceed ``max_bytes``; the message
            gives both sizes. Nothing has changed.
    """
    _check_name("name", name)
    _check_payload("payload", payload)
    size = len(name.encode()) + len(payload)
    if size > max_bytes:
        raise ConfigError(
            f"name and payload of {name!r} take {size} bytes, at most {max_bytes} are allowed (max_event_bytes)"
        )


def check_answer(payload: bytes, max_bytes: int) -> None:
    """Validate an answer before it is sent.

    Raises:
        ConfigError: it is not bytes, or exceeds ``max_bytes``; the message gives both sizes. Nothing has changed.
    """
    _check_payload("payload", payload)
    if len(payload) > max_bytes:
        raise ConfigError(f"the answer takes {len(payload)} bytes, at most {max_bytes} are allowed (max_answer_bytes)")


def check_where(where: Selector) -> None:
    """Validate a selector that other nodes will evaluate.

    Raises:
        ConfigError: it contains a regular expression, which other nodes would have to run, or its text is too long.
    """
    if any(term.operator is Operator.MATCHES for term in where.terms):
        raise ConfigError(f"selector {str(where)!r}: regular expressions (=~) cannot be asked of other nodes")
    _check_text("selector", str(where))


# --- encoding


def _start(kind: int, identity: Identity) -> bytes:
    """Return the bytes with which every message begins: its kind, and the identity of its event or query."""
    key = _IDENTITY.pack(bytes.fromhex(identity.sender), identity.boot_id, identity.number)
    return bytes((kind,)) + key


def _text(value: str) -> bytes:
    data = value.encode()
    return bytes((len(data),)) + data


def _checked(what: str, data: bytes) -> bytes:
    """Return an encoded message, or raise ``ConfigError`` if it is too long. ``what`` names it in that error."""
    if len(data) > MAX_USER_BYTES:
        raise ConfigError(f"{what} takes {len(data)} bytes in all, at most {MAX_USER_BYTES} are allowed")
    return data


def encode_event(event: Event) -> bytes:
    """Encode an event.

    Raises:
        ConfigError: it is too large.
    """
    head = _start(_EVENT, event.identity) + bytes((min(event.behind, MAX_BEHIND),))
    return _checked(f"the event {event.name!r}", head + _text(event.name) + event.payload)


def encode_query(query: Query) -> bytes:
    """Encode a query.

    Raises:
        ConfigError: it is too large, including the selector and the address of this node.
    """
    texts = _text(query.address) + _text(str(query.where)) + _text(query.name)
    head = _start(_QUERY, query.identity) + _millis(query.remaining)
    return _checked(f"the query {query.name!r}", head + texts + query.payload)


def _millis(seconds: float) -> bytes:
    return _MILLIS.pack(int(max(seconds, 0.0) * 1000))


def with_remaining(query: bytes, remaining: float) -> bytes:
    """Return an encoded query with an updated remaining time."""
    return query[:_REMAINING_AT] + _millis(remaining) + query[_REMAINING_AT + _MILLIS.size :]


def encode_reply(reply: Reply) -> bytes:
    """Encode a receipt or an answer."""
    kind = _RECEIPT if reply.payload is None else _ANSWER
    flags = bytes((_PASS_ON if reply.is_relayed else 0,))
    return _start(kind, reply.identity) + bytes.fromhex(reply.node) + flags + (reply.payload or b"")


def encode_reply_ack(ack: ReplyAck) -> bytes:
    """Encode the acknowledgement of a reply."""
    flags = bytes((_FOR_ANSWER if ack.for_answer else 0,))
    return _start(_REPLY_ACK, ack.identity) + bytes.fromhex(ack.node) + flags


def encode_missing(missing: Missing) -> bytes:
    """Encode a request for missing events."""
    return _start(_MISSING, missing.identity) + bytes.fromhex(missing.node) + bytes((missing.count,))


# --- decoding


def _identity(reader: Reader) -> Identity:
    sender, boot_id, number = reader.unpack(_IDENTITY)
    if boot_id > MAX_BOOT_ID or not 1 <= number <= _MAX_NUMBER:
        raise MessageError(f"boot id {boot_id} or number {number} out of range")
    return Identity(sender.hex(), boot_id, number)


def _name(reader: Reader) -> str:
    name = reader.text()
    if not 1 <= len(name) <= MAX_NAME_CHARS:
        raise MessageError(f"a name of {len(name)} characters")
    return name


def _flags(reader: Reader, known: int) -> int:
    """Read a byte of flags, in which only the ``known`` bits may be set."""
    flags = reader.byte()
    if flags & ~known:
        raise MessageError(f"unknown flags {flags:#x}")
    return flags


def _rest(reader: Reader) -> bytes:
    return reader.take(reader.remaining())


def _decode_query(reader: Reader) -> Query:
    identity = _identity(reader)
    (millis,) = reader.unpack(_MILLIS)
    if millis > _MAX_REMAINING * 1000:
        raise MessageError(f"a query that waits for {millis} ms")
    address = reader.text()
    if not is_address(address):
        raise MessageError(f"{address!r} is not an address")
    text = reader.text()
    try:
        where = Selector.parse(text)
        check_where(where)
    except ConfigError as error:
        raise MessageError(str(error)) from error
    return Query(identity, millis / 1000, address, where, _name(reader), _rest(reader))


def _decode_missing(reader: Reader) -> Missing:
    missing = Missing(_identity(reader), reader.take(16).hex(), reader.byte())
    if not 1 <= missing.count <= MAX_MISSING:
        raise MessageError(f"{missing.count} events at once")
    return missing


def decode_user(data: bytes) -> Event | Query | Reply | ReplyAck | Missing:
    """Decode one string from a user section.

    Raises:
        MessageError: it is malformed in any way. Nothing has changed.
    """
    if len(data) > MAX_USER_BYTES:
        raise MessageError(f"{len(data)} bytes of user data, at most {MAX_USER_BYTES} are allowed")
    reader = Reader(data)
    kind = reader.byte()
    # The patterns are numbers, because `case _EVENT:` would assign to that name. Arguments are evaluated from left to
    # right, so each constructor reads its parts in the order of the layout. `finish` rejects bytes that are left over.
    match kind:
        case 1:  # _EVENT
            return Event(_identity(reader), reader.byte(), _name(reader), _rest(reader))
        case 2:  # _QUERY
            return _decode_query(reader)
        case 3 | 4:  # _RECEIPT, _ANSWER
            identity = _identity(reader)
            node = reader.take(16).hex()
            flags = _flags(reader, _PASS_ON)
            reply = Reply(identity, node, _rest(reader) if kind == _ANSWER else None, is_relayed=bool(flags))
            reader.finish()
            return reply
        case 5:  # _REPLY_ACK
            identity = _identity(reader)
            node = reader.take(16).hex()
            flags = _flags(reader, _FOR_ANSWER)
            reader.finish()
            return ReplyAck(identity, node, for_answer=bool(flags))
        case 6:  # _MISSING
            missing = _decode_missing(reader)
            reader.finish()
            return missing
    raise MessageError(f"unknown kind {kind} of user data")
