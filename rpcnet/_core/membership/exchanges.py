"""Anti-entropy exchanges over streams: the messages, the asking side and the answering side.

Gossip may miss a node, and a joining node knows nobody. In an *exchange*, two nodes therefore transfer member records
directly. The *asker* sends requests (:class:`AskerExchange`), and the *answerer* replies (:func:`answer`). To *show*
records is to send them to the answerer. A table is divided into 64 *record buckets*, each with a hash, and a *mask*
selects some of the buckets (``antientropy.py``). An exchange between tables that differ looks like this::

    asker                                   answerer
    SYNC: my bucket hashes           -->
                                     <--    the buckets that differ, and a first page of my records in them
    LIST: the page after this id     -->    (only if there are more pages)
                                     <--    the next page
    SHOW: the records that you lack  -->

The rules of this file:

* Every round is one request and one answer of at most ``MAX_MESSAGE_BYTES`` each. The answering side keeps no state
  between rounds, so it can serve many askers: the request contains everything needed to continue.
* SYNC compares bucket hashes. Where they differ, the asker first reads the answerer's records, then shows its own
  records that are news. Equal tables cost one round of some 530 bytes.
* LIST reads the records of some buckets. A joining node reads all of them and shows none. It then sends its own record
  with SHOW, whose answer is empty.
* FETCH reads *bodies*: tags and services that are too large for a record, which has only their digest.
* Records are listed by increasing id, and the next page starts after the last id of the previous one. So changes
  between pages do no harm: a new record that was passed over is found by a later exchange, or by gossip.
* Neither side can keep the other busy indefinitely: ids must increase, every page but the last must contain a record,
  and records and pages are counted.
* Each record is sent with its age, the time since its node was known to be alive, so that the receiver can judge it.
* Everything is checked before any of it is used.

Layouts, with the size of each part in bytes::

    request   version 1 | kind 1 | ...
      SYNC    hashes 512
      LIST    mask 8 | cursor 1+n                        n is 0 from the start, otherwise 16
      SHOW    records
      FETCH   count 1 | digest 12 each
    answer    version 1 | kind 1 | ...
      SYNC    mask 8 | more 1 | records
      LIST    more 1 | records
      SHOW
      FETCH   count 1 | per requested body: size 4, 0 if it is missing | body
    records   count 4 | update ...                         as in a datagram, but the age is in seconds
"""

from __future__ import annotations

import math
import struct
from bisect import bisect_right
from collections.abc import Iterable, Sequence
from enum import Enum
from functools import lru_cache
from typing import Protocol

import msgspec

from .antientropy import ALL_BUCKETS, HASHES_BYTES, BucketHashes, is_in
from .members import MemberRecord, is_news
from .message_codec import (
    CACHED_RECORDS,
    DIGEST_BYTES,
    SMALLEST_UPDATE_BYTES,
    decode_record,
    encode_update,
    take_update,
)
from .message_reader import Reader
from .messages import MessageError
from .metadata import Body

MAX_MESSAGE_BYTES = 256 << 10
"""Limit for one request or answer: some 2,500 typical records, at least 220 of the largest."""

MAX_AGE = 65535.0
"""The greatest age that is sent, in seconds; it also represents all greater ones."""

_VERSION = 1
_SYNC = 1
_LIST = 2
_SHOW = 3
_FETCH = 4
_LEAST_PER_PAGE = 200  # A full page has at least this many records, even of the largest size.

_COUNT = struct.Struct("!I")
_AGE = struct.Struct("!H")
_MASK = struct.Struct("!Q")
_PAGE_HEAD_BYTES = 2 + _MASK.size + 1 + _COUNT.size
"""The most bytes that precede the records of a page: version and kind, the mask, the flag ``more``, and the count."""


class ReceivedRecord(msgspec.Struct, frozen=True):
    """A record received in an exchange."""

    record: MemberRecord
    """The record as the sender lists it."""
    age: float
    """Whole seconds, rounded up, since the node was known to be alive; ``MAX_AGE`` represents all greater ages."""


class View(Protocol):
    """Read access to a node's member table for an exchange."""

    @property
    def hashes(self) -> BucketHashes:
        """The hashes of :meth:`records`."""

    def records(self) -> Sequence[MemberRecord]:
        """Return all records, sorted by id."""

    def heard_age(self, node_id: str, now: float) -> float:
        """Return the seconds since a node was known to be alive; 0 for the table's own node."""

    def body(self, digest: bytes) -> Body | None:
        """Return a metadata body, or None if it is not stored here."""


class EmptyView:
    """The view of a joining node, which has an empty table and shows only its own record."""

    hashes = BucketHashes()

    def records(self) -> tuple[MemberRecord, ...]:
        """Return no records."""
        return ()

    def heard_age(self, node_id: str, now: float) -> float:
        """Return 0, because a joining node shows only its own record."""
        return 0.0

    def body(self, digest: bytes) -> Body | None:
        """Return None, because a joining node stores no bodies."""
        return None


def _open(data: bytes, kind: int | None = None) -> tuple[Reader, int]:
    """Check the start of a message; return a reader for the rest, and the message kind."""
    if len(data) > MAX_MESSAGE_BYTES:
        raise MessageError(f"{len(data)} bytes in one message, at most {MAX_MESSAGE_BYTES} are allowed")
    reader = Reader(data)
    version, actual_kind = reader.take(2)
    if version != _VERSION:
        raise MessageError(f"unknown version {version} of an exchange")
    if kind is not None and actual_kind != kind:
        raise MessageError(f"an answer of kind {actual_kind} to a request of kind {kind}")
    return reader, actual_kind


# --- records


def _start(kind: int) -> bytes:
    return bytes((_VERSION, kind))


def _seconds(age: float) -> int:
    return 0 if age <= 0.0 else math.ceil(min(MAX_AGE, age))


@lru_cache(maxsize=CACHED_RECORDS)
def _encoded(record: MemberRecord) -> bytes:
    """Encode a record once, although a seed lists it for every node that joins."""
    return encode_update(record)


def clear_record_caches() -> None:
    """Free the decoded and encoded records that this process keeps for further exchanges."""
    decode_record.cache_clear()
    _encoded.cache_clear()


def _entry(record: MemberRecord, view: View, now: float) -> bytes:
    """Encode a record for a page, preceded by its age."""
    return _AGE.pack(_seconds(view.heard_age(record.id, now))) + _encoded(record)


def _page(records: Iterable[MemberRecord], view: View, now: float) -> tuple[bytes, int, bool]:
    """Return as many encoded records as fit, their number, and whether there are more."""
    entries: list[bytes] = []
    room = MAX_MESSAGE_BYTES - _PAGE_HEAD_BYTES
    has_more = False
    for record in records:
        entry = _entry(record, view, now)
        room -= len(entry)
        if room < 0:
            has_more = True
            break
        entries.append(entry)
    return b"".join((_COUNT.pack(len(entries)), *entries)), len(entries), has_more


def _read_records(reader: Reader, *, after: str = "", mask: int = ALL_BUCKETS) -> list[ReceivedRecord]:
    """Read the records with which a message ends. Their ids must increase from ``after`` on, and be within ``mask``."""
    (count,) = reader.unpack(_COUNT)
    if count * SMALLEST_UPDATE_BYTES > reader.remaining():
        raise MessageError(f"{count} records do not fit into {reader.remaining()} bytes")
    heard: list[ReceivedRecord] = []
    for _ in range(count):
        age, encoded = take_update(reader)
        record, _ = decode_record(encoded)
        if record.id <= after:
            raise MessageError(f"the record of {record.id} comes after that of {after}")
        if not is_in(record.id, mask):
            raise MessageError(f"the record of {record.id} was not asked for")
        after = record.id
        heard.append(ReceivedRecord(record, float(age)))
    reader.finish()
    return heard


# --- the answering side


def answer(request: bytes, view: View, now: float) -> tuple[bytes, list[ReceivedRecord]]:
    """Answer one request.

    Returns:
        The answer, and the records that the asker showed.

    Raises:
        MessageError: the request is malformed.
    """
    reader, kind = _open(request)
    match kind:  # The cases are numbers, because a bare name like ``_SYNC`` would be a pattern that matches anything.
        case 1:  # SYNC
            return _answer_sync(reader, view, now), []
        case 2:  # LIST
            return _answer_list(reader, view, now), []
        case 3:  # SHOW
            return _start(_SHOW), _read_records(reader)
        case 4:  # FETCH
            return _answer_fetch(reader, view), []
        case _:
            raise MessageError(f"unknown request kind {kind}")


def _answer_sync(reader: Reader, view: View, now: float) -> bytes:
    theirs = BucketHashes.decode(reader.take(HASHES_BYTES))
    reader.finish()
    mask = view.hashes.differing(theirs)
    return _start(_SYNC) + _MASK.pack(mask) + _list(view, mask, "", now)


def _answer_list(reader: Reader, view: View, now: float) -> bytes:
    (mask,) = reader.unpack(_MASK)
    (size,) = reader.take(1)
    if size not in (0, 16):
        raise MessageError(f"a cursor of {size} bytes")
    cursor = reader.take(size).hex()  # The id after which the page starts; empty for the first page.
    reader.finish()
    return _start(_LIST) + _list(view, mask, cursor, now)


def _list(view: View, mask: int, after: str, now: float) -> bytes:
    """Encode whether more pages follow, and one page of the records in ``mask`` whose ids are above ``after``."""
    records = view.records()
    first = bisect_right(records, after, key=lambda record: record.id)
    wanted = (records[i] for i in range(first, len(records)) if is_in(records[i].id, mask)) if mask else ()
    page, _, has_more = _page(wanted, view, now)
    return bytes((has_more,)) + page


def _answer_fetch(reader: Reader, view: View) -> bytes:
    (count,) = reader.take(1)
    digests = [reader.take(DIGEST_BYTES) for _ in range(count)]
    reader.finish()
    parts = [_start(_FETCH), bytes((count,))]
    room = MAX_MESSAGE_BYTES - 3 - count * _COUNT.size  # Version, kind and count take three bytes.
    for digest in digests:
        body = view.body(digest)
        # A body that does not fit is answered like a missing one.
        data = body.data if body is not None and len(body.data) <= room else b""
        room -= len(data)
        parts += [_COUNT.pack(len(data)), data]
    return b"".join(parts)


# --- bodies


def encode_fetch(digests: Sequence[bytes]) -> bytes:
    """Return the request for at most ``MAX_BODIES`` bodies."""
    return b"".join((_start(_FETCH), bytes((len(digests),)), *digests))


def decode_bodies(answer: bytes, digests: Sequence[bytes]) -> dict[bytes, Body]:
    """Return the bodies in the answer to :func:`encode_fetch`, without those that the answerer does not have.

    Raises:
        MessageError: the answer is malformed, or a body does not match its digest.
    """
    reader, _ = _open(answer, _FETCH)
    (count,) = reader.take(1)
    if count != len(digests):
        raise MessageError(f"{count} bodies for {len(digests)} that were asked for")
    bodies: dict[bytes, Body] = {}
    for digest in digests:
        (size,) = reader.unpack(_COUNT)
        if size:
            bodies[digest] = Body.read(digest, reader.take(size))
    reader.finish()
    return bodies


# --- the asking side


def read_comparison(answer: bytes) -> tuple[int, list[MemberRecord]]:
    """Return the mask of the buckets that differ, and the first of their records, from the answer to SYNC.

    This is for ``strangers.py``, which only looks at one answer, and does not continue the exchange.
    """
    reader, _ = _open(answer, _SYNC)
    (mask,) = reader.unpack(_MASK)
    reader.take(1)  # whether there are more
    return mask, [item.record for item in _read_records(reader, mask=mask)]


class _Phase(Enum):
    """The answer that the asker waits for."""

    COMPARING = "comparing"
    READING = "reading"
    SHOWING = "showing"
    DONE = "done"


class AskerExchange:
    """The asking side of one exchange, created by :meth:`sync`, :meth:`listen` or :meth:`show`.

    The caller sends the request from :meth:`start` and passes each answer to :meth:`handle`, which returns the next
    request, or None at the end. An exchange can be abandoned at any point without harm.
    """

    def __init__(self, phase: _Phase, view: View, shown: Sequence[MemberRecord], max_records: int) -> None:
        self._phase = phase
        self._view = view
        self._is_sync = phase is _Phase.COMPARING
        self._to_show = shown
        """The records that have not been shown yet, sorted by id."""
        self._max_records = max_records
        self._pages_left = 2 + max_records // _LEAST_PER_PAGE
        """How many more pages an honest answerer could need. The limit prevents an endless exchange."""
        self._mask = ALL_BUCKETS
        """The buckets that are being read."""
        self._cursor = ""
        """The id of the last record that was read; the next page starts after it."""
        self._theirs: dict[str, MemberRecord] = {}
        """The answerer's records by id. Only a SYNC keeps them, to find out what the answerer lacks."""
        self._n_heard = 0
        self.records: list[ReceivedRecord] = []
        """The records in the latest answer."""

    @classmethod
    def sync(cls, view: View, *, max_records: int) -> AskerExchange:
        """Compare two tables and exchange the differences; reads at most ``max_records``."""
        return cls(_Phase.COMPARING, view, (), max_records)

    @classmethod
    def listen(cls, view: View, *, max_records: int) -> AskerExchange:
        """Read all records, at most ``max_records``, and show none."""
        return cls(_Phase.READING, view, (), max_records)

    @classmethod
    def show(cls, view: View, records: Sequence[MemberRecord]) -> AskerExchange:
        """Show records of different nodes without reading any."""
        return cls(_Phase.SHOWING, view, sorted(records, key=lambda record: record.id), 0)

    @property
    def is_done(self) -> bool:
        """Whether the exchange is over."""
        return self._phase is _Phase.DONE

    def start(self, now: float) -> bytes:
        """Return the first request."""
        match self._phase:
            case _Phase.COMPARING:
                return _start(_SYNC) + self._view.hashes.encode()
            case _Phase.SHOWING:
                return self._show_request(now)
            case _:
                return self._list_request()

    def handle(self, answer: bytes, now: float) -> bytes | None:
        """Process an answer: fill :attr:`records` and return the next request, or None at the end.

        Raises:
            MessageError: the answer is malformed; the exchange is over and :attr:`records` is empty.
        """
        phase = self._phase
        self._phase = _Phase.DONE  # Building a next request changes this. After an error, the exchange stays done.
        self.records = []
        match phase:
            case _Phase.COMPARING:
                return self._compared(answer, now)
            case _Phase.READING:
                return self._read(_open(answer, _LIST)[0], now)
            case _Phase.SHOWING:
                _open(answer, _SHOW)[0].finish()
                return self._show_request(now) if self._to_show else None
            case _:
                raise MessageError("an answer without a request")

    def _compared(self, answer: bytes, now: float) -> bytes | None:
        """Process the answer to SYNC: the mask of the buckets that differ, and a first page of records."""
        reader, _ = _open(answer, _SYNC)
        (self._mask,) = reader.unpack(_MASK)
        return self._read(reader, now)

    def _read(self, reader: Reader, now: float) -> bytes | None:
        """Process one page of the answerer's records; return the next request, or None at the end."""
        (more,) = reader.take(1)
        if more > 1:
            raise MessageError(f"{more} is neither 0 nor 1")
        has_more = more == 1
        heard = _read_records(reader, after=self._cursor, mask=self._mask)
        if has_more and not heard:
            raise MessageError("an empty page that is not the last")
        if has_more and self._pages_left <= 0:
            raise MessageError("more pages than the records can fill")
        self._pages_left -= 1
        self._note(heard[: self._max_records - self._n_heard])  # Records beyond ``max_records`` are dropped.
        if has_more and self._n_heard < self._max_records:
            return self._list_request()
        # Reading is over. Only a SYNC goes on to show records, and only if some buckets differ.
        return self._start_showing(now) if self._is_sync and self._mask else None

    def _note(self, heard: list[ReceivedRecord]) -> None:
        """Store the records of a page, and move the cursor behind them."""
        self.records = heard
        self._n_heard += len(heard)
        if heard:
            self._cursor = heard[-1].record.id
        if self._is_sync:
            self._theirs.update((entry.record.id, entry.record) for entry in heard)

    def _start_showing(self, now: float) -> bytes | None:
        """Return the first request that shows records which the answerer lacks; None if it lacks nothing."""
        theirs = self._theirs
        self._to_show = [
            record
            for record in self._view.records()
            if is_in(record.id, self._mask) and is_news(record, theirs.get(record.id))
        ]
        return self._show_request(now) if self._to_show else None

    def _list_request(self) -> bytes:
        self._phase = _Phase.READING
        cursor = bytes.fromhex(self._cursor)
        return _start(_LIST) + _MASK.pack(self._mask) + bytes((len(cursor),)) + cursor

    def _show_request(self, now: float) -> bytes:
        self._phase = _Phase.SHOWING
        page, n_shown, _ = _page(self._to_show, self._view, now)
        self._to_show = self._to_show[n_shown:]
        return _start(_SHOW) + page
