"""The bodies of control frames and ERROR frames, and the metadata before a call's arguments.

``framing.py`` splits a stream into frames, and this file encodes and decodes what is inside some of them. The most
important is HELLO, with which each side of a connection announces its limits, its features and its services. Arguments
and results are encoded by ``codec/``. docs/protocol.md has the layouts.

An ERROR carries a message and optional details: the *fields* of an error that the method has declared, the traceback,
the *hops*, which are the nested calls through which the error has travelled, whether the handler has only *passed on*
the rejection of a call that it made, and whether the call was ended because its key has *moved* to another owner.

A long message may be in several pieces of memory: ``Parts`` for sending, and ``ReceivedParts`` after receiving. Other
code treats such a message, or a ``bytearray``, like ``bytes``. That is the reason for the casts in this file.

The rules of this file:

* A body is one CBOR item, decoded with limits. Additions by newer versions are ignored by older ones.
* The numbers and texts of a HELLO are bounded, because they end up in logs and messages. The texts of an ERROR are
  truncated, both here and by the sender. Invalid text is escaped.
* Identical service tables from different peers are stored once.
* Invalid input raises :class:`~rpcnet.errors.ProtocolError` with the frame's name. Invalid metadata raises
  :class:`~rpcnet.errors.InvalidArgument` instead, because it comes from a user.
"""

from __future__ import annotations

import enum
import math
import struct
from collections.abc import Iterable, Mapping
from contextlib import suppress
from functools import lru_cache
from typing import TypeAlias, cast

import attrs
import cbor2
import msgspec

from rpcnet._core.codec.cbor import reader, size_advice
from rpcnet._core.codec.typed_arrays import Parts, ReceivedParts, drop_start
from rpcnet._services.keys import KeyRule
from rpcnet.errors import Hop, InvalidArgument, ProtocolError, ResourceExhausted, StatusError, error_for_status
from rpcnet.services import Shape

from .framing import MAX_TIMEOUT_MS, timeout_to_wire

MAX_MESSAGE_CHARS = 8192
_MAX_CHAR_BYTES = 4
_ERROR_OVERHEAD = 64  # The bytes of an ERROR body that are kept free for everything but the message.
_MAX_HOPS = 32
_MAX_TRACEBACK_CHARS = 1 << 16
_MAX_NAME_CHARS = 256
_MAX_NUMBER = (1 << 64) - 1
_MAX_SLOTS = 1_000_000
_SHAPES = tuple(Shape)
_TABLES_KEPT = 64  # The size of each cache of HELLO bodies and service tables.
_SHORT_HELLO_BYTES = 16 << 10
_SHAPE_NUMBERS = {shape: number for number, shape in enumerate(_SHAPES)}
_read = reader(max_depth=8, other_keys=False)
_AFFINITY = struct.Struct(">HH")
_int_from_bytes = int.from_bytes  # Each look-up would create a bound method.

Affinity: TypeAlias = tuple[int, int]
"""The hash of a call's key, and how crowded the key's worker must be before the call goes to another one
(``affinity.py``). Any 16-bit numbers are valid.

The hash is called the key's *bucket*.
"""
TO_PROCESS = 0xFFFF
"""The second number of an ``Affinity`` whose first number is the index of a worker process, and not a bucket."""
_MAX_PROCESSES = 256
"""The size of the largest pool of worker processes."""


# --- sizes


def size_error(what: str, size: int, limit: int, peer: str | None) -> ResourceExhausted:
    """Return the error for a message above the limit of a connection.

    Args:
        what: the message, such as ``"result"``.
        size: its encoded size.
        limit: the largest size that both sides accept.
        peer: the name of the other side.
    """
    return ResourceExhausted(
        f"{what} of {size} bytes is above the limit of {limit} on the connection with {peer}; {size_advice(limit)}"
    )


def check_request(body: bytes, limit: int, server: str | None) -> None:
    """Check the size of a request before it is sent.

    Raises:
        ResourceExhausted: it is above the limit of the connection.
    """
    if len(body) > limit:
        error = size_error("request", len(body), limit, server)
        error.never_ran = error.is_local = True
        raise error


# --- ERROR


def encode_error(error: StatusError, max_bytes: int = 1 << 20) -> bytes:
    """Encode the body of an ERROR frame.

    If it exceeds ``max_bytes``, the traceback is left out first, and then all other details. The message is always
    truncated so far that it fits alone.
    """
    max_chars = max(0, min(MAX_MESSAGE_CHARS, (max_bytes - _ERROR_OVERHEAD) // _MAX_CHAR_BYTES))
    short = [_text(error.message)[:max_chars], _id(error.call_id)]
    details: dict[str, object] = {}
    if error.wire_fields is not None:
        details["app"] = list(error.wire_fields)
    if error.hops:
        details["hops"] = [[_text(hop.node), _text(hop.method), _id(hop.call_id)] for hop in error.hops[:_MAX_HOPS]]
    if error.is_passed_on:
        details["passed"] = True
    if error.key_has_moved:
        details["moved"] = True
    # Try the longest form first.
    if error.remote_traceback is not None:
        body = cbor2.dumps([*short, {**details, "tb": _text(error.remote_traceback[-_MAX_TRACEBACK_CHARS:])}])
        if len(body) <= max_bytes:
            return body
    if details:
        body = cbor2.dumps([*short, details])
        if len(body) <= max_bytes:
            return body
    return cbor2.dumps(short)


def decode_error(status: int, body: bytes, *, never_ran: bool) -> StatusError:
    """Build the exception for an ERROR frame.

    Raises:
        ProtocolError: the body is malformed.
    """
    more: object
    match _decode_control(body, "ERROR"):
        case [str() as message, (str() | None) as call_id]:
            more = {}
        case [str() as message, (str() | None) as call_id, dict() as more]:
            pass
        case _:
            raise ProtocolError("ERROR frame: the body must be [message, call id] or [message, call id, details]")
    error = error_for_status(status, message[:MAX_MESSAGE_CHARS], call_id=_short(call_id), never_ran=never_ran)
    # Each detail is optional, and one with an unknown form is ignored.
    match more:
        case {"hops": list() as hops}:
            error.hops = tuple(_decode_hop(hop) for hop in hops[:_MAX_HOPS])
    match more:
        case {"app": [str() as name, bytes() as fields]}:
            error.wire_fields = (name[:_MAX_NAME_CHARS], fields)
    match more:
        case {"tb": str() as text}:
            error.remote_traceback = text[-_MAX_TRACEBACK_CHARS:]
    match more:
        case {"passed": True}:
            error.is_passed_on = True
    match more:
        case {"moved": True}:
            error.key_has_moved = True
    return error


def _text(value: object) -> str:
    """Return text that can be encoded, whatever object a handler used as a message."""
    return str(value).encode("utf-8", "backslashreplace").decode()


def _id(value: object) -> str | None:
    """Return a call id in a form that can be sent."""
    return None if value is None else _text(value)[:_MAX_NAME_CHARS]


def _short(text: str | None) -> str | None:
    """Truncate a received call id."""
    return None if text is None else text[:_MAX_NAME_CHARS]


def _decode_hop(entry: object) -> Hop:
    match entry:
        case [str() as node, str() as method, (str() | None) as call_id]:
            return Hop(node[:_MAX_NAME_CHARS], method[:_MAX_NAME_CHARS], _short(call_id))
    raise ProtocolError("ERROR frame: a hop must be [node, method, call id]")


# --- metadata


def encode_metadata(metadata: Mapping[str, str], max_bytes: int) -> bytes:
    """Encode the metadata of a call; empty bytes if there is none.

    Raises:
        InvalidArgument: it does not map text to text.
        ResourceExhausted: it takes more than ``max_bytes``.
    """
    if not metadata:
        return b""
    pairs: Iterable[tuple[object, object]] = metadata.items()  # An application may ignore the annotation.
    for name, value in pairs:
        if not (isinstance(name, str) and isinstance(value, str)):
            raise InvalidArgument(f"metadata {name!r}: names and values must be text", never_ran=True)
    try:
        encoded = cbor2.dumps(dict(metadata))
    except UnicodeEncodeError:
        raise InvalidArgument("metadata: names and values must be valid text", never_ran=True) from None
    if len(encoded) > max_bytes:
        raise _too_much_metadata(len(encoded), max_bytes)
    return encoded


def join_metadata(metadata: bytes, arguments: bytes | Parts) -> bytes:
    """Put the length of the metadata in four bytes, and the metadata, before the arguments, for CALL_WITH_METADATA."""
    head = len(metadata).to_bytes(4, "big") + metadata
    if isinstance(arguments, Parts):
        return cast(bytes, arguments.after(head))
    return head + arguments


def split_metadata(body: bytes | bytearray | ReceivedParts) -> tuple[bytes, bytes]:
    """Split a body into metadata and arguments, both still encoded.

    Raises:
        ProtocolError: the metadata is longer than the body.
    """
    end = 4 + _int_from_bytes(body[:4])
    if end > len(body):
        raise ProtocolError("CALL_WITH_METADATA frame: the metadata is longer than the frame")
    if isinstance(body, bytes):
        return body[4:end], body[end:]
    metadata = bytes(body[4:end])
    if isinstance(body, ReceivedParts):
        body = body.joined()
    drop_start(body, end)  # This removes the metadata in place, so that a long body is not copied.
    return metadata, cast(bytes, body)


def join_key(bucket: int, spill_over: int, metadata: bytes, arguments: bytes | Parts) -> bytes:
    """Return the body of CALL_WITH_KEY: like CALL_WITH_METADATA, but with the two numbers before the metadata."""
    return join_metadata(_AFFINITY.pack(bucket, spill_over) + metadata, arguments)


def split_key(metadata: bytes) -> tuple[Affinity, bytes]:
    """Split the first part that :func:`split_metadata` returns for CALL_WITH_KEY into the numbers and the metadata.

    Raises:
        ProtocolError: it is too short.
    """
    if len(metadata) < _AFFINITY.size:
        raise ProtocolError("CALL_WITH_KEY frame: it has no key")
    return _AFFINITY.unpack_from(metadata), metadata[_AFFINITY.size :]


def decode_metadata(encoded: bytes, max_bytes: int) -> dict[str, str]:
    """Decode the metadata of a call.

    Raises:
        ResourceExhausted: it takes more than ``max_bytes``; nothing was decoded.
        InvalidArgument: it does not map text to text.
    """
    if len(encoded) > max_bytes:
        raise _too_much_metadata(len(encoded), max_bytes)
    try:
        metadata = _read(encoded)
    except Exception as error:
        raise InvalidArgument("metadata: not valid CBOR", never_ran=True) from error
    if not isinstance(metadata, dict):
        raise InvalidArgument("metadata: must be a map", never_ran=True)
    for name, value in metadata.items():
        if not (isinstance(name, str) and isinstance(value, str)):
            raise InvalidArgument("metadata: names and values must be text", never_ran=True)
    return metadata


def _too_much_metadata(size: int, limit: int) -> ResourceExhausted:
    message = f"metadata of {size} bytes is above the limit of {limit} (RpcConfig.max_metadata_bytes)"
    return ResourceExhausted(message, never_ran=True)


# --- HELLO


class SlotKind(enum.Enum):
    """What limits the calls of a method on a node."""

    CONCURRENCY = 1
    """The method's own ``concurrency``."""
    SHARED = 2
    """A limit that all methods of the node share: ``max_threads`` or ``max_running_handlers``."""
    LIMIT = 3
    """The setting ``method_limits``. Calls only wait for these slots at their caller if it has a ``LoadLimit``."""


class SlotRule(msgspec.Struct, frozen=True):
    """How many calls of a method a node runs concurrently (its *slots*), when all of its processes are ready."""

    kind: SlotKind
    slots: int
    queue_timeout: float = math.inf
    """Seconds for which a call may wait for a slot."""


class MethodEntry(msgspec.Struct, frozen=True):
    """One method in the table of a HELLO."""

    name: str
    """The method's name, unique in its service."""
    number: int
    """The number that stands for the method in CALL frames, unique in the connection."""
    idempotent: bool
    """Whether a call may safely run twice."""
    shape: Shape = Shape.UNARY
    """How many messages go each way."""
    schema: str = ""
    """The hash of the method's schema; empty if the sender does not report it."""
    key: KeyRule | None = None
    """Where the key of a call is found in its arguments; None if the method declares no key."""
    takes_key: bool = False
    """Whether calls with a key should be CALL_WITH_KEY frames.

    The sender needs the key to choose among worker processes, or to end a call whose key has moved.
    """
    slots: SlotRule | None = None
    """The method's slots, if calls may wait for them at the caller."""
    processes: int = 1
    """How many worker processes share the memory of the method's repeated arguments; see ``sharing.py``."""
    pool_size: int = 0
    """How many worker processes a call can name with ``TO_PROCESS``; 0 without worker processes."""

    @property
    def n_processes(self) -> int:
        """How many processes of the sender run the method."""
        return self.pool_size or 1

    @property
    def concurrency(self) -> bool:
        """Whether the method declares ``concurrency``, so that callers schedule its calls as jobs."""
        return self.slots is not None and self.slots.kind is SlotKind.CONCURRENCY


class ServiceEntry(msgspec.Struct, frozen=True, cache_hash=True):
    """One service in the table of a HELLO."""

    name: str
    """The service's name, unique in the node."""
    version: int
    """The version number that its author chose."""
    methods: tuple[MethodEntry, ...]
    """Its methods."""


class Hello(msgspec.Struct, frozen=True, kw_only=True, cache_hash=True):
    """The first message of each side on the control stream.

    The defaults describe this version. A feature that a received HELLO does not mention is decoded as False.
    """

    protocol_min: int
    """The oldest protocol version that the sender speaks."""
    protocol_max: int
    """The newest protocol version that the sender speaks."""
    library: str
    """The sender's rpcnet version, for logs."""
    node_id: str
    """The sender's node id; empty for a client that is not a node."""
    boot_id: int
    """The sender's boot id, which grows whenever it starts."""
    max_calls: int
    """How many calls the receiver of this HELLO may have in flight to its sender."""
    max_message_bytes: int
    """The longest request that the sender of this HELLO accepts."""
    max_request_bytes: int = 1 << 26
    """How many bytes of large requests the receiver of this HELLO may have in flight to its sender."""
    stream_window_bytes: int = 1 << 18
    """The initial credit for each stream of results, in bytes, that the sender of this HELLO grants."""
    tracebacks: bool = False
    """Whether the sender wants tracebacks of failed handlers."""
    two_way: bool = False
    """Whether the sender understands the frame ``TWO_WAY``, with which the side that dialled offers to take calls."""
    knows_notes: bool = True
    """Whether the sender reads the *notes* of calls (``notes.py``). Such a sender also resends its own calls to another
    node when they are handed back, unless their notes say otherwise."""
    keeps_parts: bool = True
    """Whether the sender keeps parts of requests for later calls: SHARE, SPLICED_CALL and KEEP (``sharing.py``)."""
    services: tuple[ServiceEntry, ...] = ()
    """The services that the sender offers."""
    max_silence: float | None = None
    """The seconds for which the sender may be silent while it runs and waits for calls; None if it does not say."""


@lru_cache(maxsize=_TABLES_KEPT)
def encode_hello(hello: Hello) -> bytes:
    """Encode the body of a HELLO frame."""
    services = [
        [service.name, service.version, list(map(_encode_method, service.methods))] for service in hello.services
    ]
    fields = {
        "min": hello.protocol_min,
        "max": hello.protocol_max,
        "lib": hello.library,
        "node": hello.node_id,
        "boot": hello.boot_id,
        "calls": hello.max_calls,
        "bytes": hello.max_message_bytes,
        "room": hello.max_request_bytes,
        "window": hello.stream_window_bytes,
        "tb": hello.tracebacks,
        "two_way": hello.two_way,
        "notes": hello.knows_notes,
        "parts": hello.keeps_parts,
        "silence": 0 if hello.max_silence is None else timeout_to_wire(hello.max_silence),
        "services": services,
    }
    return cbor2.dumps(fields)


def _encode_method(method: MethodEntry) -> list[object]:
    """Encode a method as a list of five fixed items, followed by a map of options if the method has any."""
    entry: list[object] = [method.name, method.number, method.idempotent, _SHAPE_NUMBERS[method.shape], method.schema]
    # The option "slot" says that calls should carry the hash of their key. "slots" is the limit on concurrent calls.
    options: dict[str, object] = {}
    if method.key is not None or method.takes_key:
        key = None if method.key is None else attrs.astuple(method.key)
        options = {"key": key, "slot": method.takes_key}
    if (rule := method.slots) is not None:
        options["slots"] = [rule.kind.value, rule.slots, timeout_to_wire(rule.queue_timeout)]
    if method.processes > 1:
        options["processes"] = method.processes
    if method.pool_size:
        options["pool"] = method.pool_size
    return [*entry, options] if options else entry


def decode_hello(body: bytes) -> Hello:
    """Decode the body of a HELLO frame; unknown fields are ignored.

    Raises:
        ProtocolError: a required field is missing or invalid.
    """
    return _decode_short_hello(bytes(body)) if len(body) <= _SHORT_HELLO_BYTES else _decode_hello(body)


def _decode_hello(body: bytes) -> Hello:
    """Decode a HELLO without the cache. The fields in ``more`` are optional."""
    match _decode_control(body, "HELLO"):
        case {
            "min": int() as low,
            "max": int() as high,
            "lib": str() as library,
            "node": str() as node_id,
            "boot": int() as boot_id,
            "calls": int() as max_calls,
            "bytes": int() as max_bytes,
            "room": int() as room,
            "window": int() as window,
            "tb": bool() as tracebacks,
            "services": list() as services,
            **more,
        } if (
            min(max_calls, max_bytes, room, window) > 0
            and min(low, high, boot_id) >= 0
            and max(low, high, boot_id, max_calls, max_bytes, room, window) <= _MAX_NUMBER
            and max(len(library), len(node_id)) <= _MAX_NAME_CHARS
        ):
            return Hello(
                protocol_min=low,
                protocol_max=high,
                library=library,
                node_id=node_id,
                boot_id=boot_id,
                max_calls=max_calls,
                max_message_bytes=max_bytes,
                max_request_bytes=room,
                stream_window_bytes=window,
                tracebacks=tracebacks,
                two_way=more.get("two_way") is True,
                knows_notes=more.get("notes") is True,
                keeps_parts=more.get("parts") is True,
                services=_shared(tuple(_decode_service(entry) for entry in services)),
                max_silence=_decode_silence(more.get("silence")),
            )
    raise ProtocolError("HELLO frame: a field is missing, of the wrong type or out of range")


def _decode_silence(milliseconds: object) -> float | None:
    if isinstance(milliseconds, int) and 0 < milliseconds < MAX_TIMEOUT_MS:
        return milliseconds / 1000
    return None


_decode_short_hello = lru_cache(maxsize=_TABLES_KEPT)(_decode_hello)
"""Short bodies are cached, because a node that connects again sends the same HELLO."""


@lru_cache(maxsize=_TABLES_KEPT)
def methods_of(services: tuple[ServiceEntry, ...]) -> Mapping[tuple[str, str], MethodEntry]:
    """Return all methods, by (name of the service, name of the method)."""
    return {(service.name, method.name): method for service in services for method in service.methods}


@lru_cache(maxsize=_TABLES_KEPT)
def _shared(services: tuple[ServiceEntry, ...]) -> tuple[ServiceEntry, ...]:
    """Return the first object that was seen with this content, so that equal tables are stored only once.

    A table takes half a KiB per method.
    """
    return services


def _decode_service(entry: object) -> ServiceEntry:
    match entry:
        case [str() as name, int() as version, list() as methods] if (
            len(name) <= _MAX_NAME_CHARS and 0 <= version <= _MAX_NUMBER
        ):
            return ServiceEntry(name, version, tuple(_decode_method(method) for method in methods))
    raise ProtocolError("HELLO frame: a service must be [name, version, methods]")


def _decode_method(entry: object) -> MethodEntry:
    match entry:
        case [str() as name, int() as number, bool() as idempotent, int() as shape, str() as schema, *more] if (
            0 <= number <= 0xFFFF and 0 <= shape < len(_SHAPES) and max(len(name), len(schema)) <= _MAX_NAME_CHARS
        ):
            options = more[0] if more and isinstance(more[0], dict) else {}
            key = _decode_key(options.get("key"))
            takes_key = options.get("slot") is True
            slots = _decode_slots(options.get("slots"))
            processes = _decode_count(options.get("processes")) or 1
            pool_size = _decode_count(options.get("pool"))
            return MethodEntry(
                name, number, idempotent, _SHAPES[shape], schema, key, takes_key, slots, processes, pool_size
            )
    raise ProtocolError("HELLO frame: a method must be [name, number, idempotent, shape, schema]")


def _decode_count(entry: object) -> int:
    """Return a number of worker processes; 0 if it is missing or invalid."""
    return entry if type(entry) is int and 0 < entry <= _MAX_PROCESSES else 0


def _decode_slots(entry: object) -> SlotRule | None:
    """Return the rule for slots; None if it has a form that this version does not know, since calls work without it."""
    match entry:
        # The first item is the value of a `SlotKind`. A timeout of 0 milliseconds means that there is none.
        case [1 | 2 | 3 as kind, int() as slots, int() as milliseconds, *_] if (
            0 < slots <= _MAX_SLOTS and 0 <= milliseconds <= MAX_TIMEOUT_MS
        ):
            queue_timeout = milliseconds / 1000 if milliseconds else math.inf
            return SlotRule(SlotKind(kind), slots, queue_timeout)
    return None


def _decode_key(entry: object) -> KeyRule | None:
    """Return the rule for a key; None if it has a form that this version does not know, since calls work without it."""
    match entry:
        case [int() as position, list() as path, list() as defaults, int() as spill_over] if all(
            isinstance(text, str) for text in (*path, *(default for default in defaults if default is not None))
        ):
            with suppress(ValueError):
                return KeyRule(position, tuple(path), tuple(defaults), spill_over)
    return None


def _decode_control(body: bytes, frame: str) -> object:
    try:
        value: object = _read(body)
    except Exception as error:  # decoders may raise anything for untrusted bytes
        raise ProtocolError(f"{frame} frame: the body is not valid CBOR") from error
    return value
