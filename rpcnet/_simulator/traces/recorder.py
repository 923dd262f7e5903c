"""Collects what happens during a run of ``rpcnet.testing.run``, and turns it into a ``Trace``.

The recorder keeps three separate queues:

* *notes*: membership events of nodes, and the faults that the test injects;
* *messages*: each step of each datagram, if they are wanted;
* *details*: the steps of calls, and the application's log.

Every record has a sequence number, by which the queues are merged when a trace is requested.

The rules of this file:

* Records are plain tuples, because there are many and most traces are never read.
* Each queue keeps only its latest records, up to the same limit. So a flood of datagrams never displaces events. Where
  older records are missing, the trace has an entry of the kind ``"gap"``.
* Calls and log messages may contain times and random values. These are only reproducible in a *strict* process, whose
  clocks and randomness are simulated. So the details of all other processes are *hidden* from the trace that the test
  sees. They are still in the complete trace, which is saved after a failure.
* A check of determinism compares the recordings of two runs. Discarded records still count there, through a hash. The
  log and the hidden calls are not compared.
* Of the content of a datagram, only its size and its purpose are kept. The rest is encrypted with random keys.
* Addresses are converted to node names only when the trace is created, because a datagram may be recorded before its
  node is known.
"""

from __future__ import annotations

import math
from bisect import insort
from collections import deque
from collections.abc import Iterator
from heapq import merge
from typing import Any, NamedTuple

from rpcnet._net.addresses import Address, format_address
from rpcnet._net.security.sealing import SEALED_TYPES

from .fields import CallStep, Fields
from .trace import EntryKind, Message, Trace, TraceEntry

MAX_ENTRIES = 100_000
"""The default limit on events and faults in a trace, and on messages."""
_MAX_SCHEDULES = 4
"""How many fault schedules are kept for the report of a failure."""
_DETAILS = "calls and lines of the log"
"""The name of the details in the text of a gap."""

_NoteRecord = tuple[int, float, str, str, EntryKind, int, Fields | None]
"""A note or a detail: its sequence number, followed by the attributes of ``TraceEntry`` except the message."""
_MessageRecord = tuple[int, float, str, Address, Address, int, str, str, int]
"""A message: sequence number, time, fate, source, destination, size, purpose, reason, and number of the datagram."""


class Moment(NamedTuple):
    """A place in the trace that is reserved for a note; see :meth:`Recorder.reserve`."""

    sequence: int
    at: float


class _Gap(NamedTuple):
    """The records that were discarded from one queue."""

    sequence: int
    """The sequence number of the latest discarded record."""
    at: float
    """The time of that record."""
    n_discarded: int


def _purpose(first_byte: int) -> str:
    """Return the purpose of a datagram, for ``Message.sort``, from its first byte (RFC 9000, 17; RFC 9443, 2)."""
    if first_byte in SEALED_TYPES:
        return "membership"
    is_quic = first_byte & 0x40
    has_long_header = first_byte & 0x80
    if is_quic:
        return "handshake" if has_long_header else "connection"
    return ""


_PURPOSES = tuple(map(_purpose, range(256)))
"""The purpose of a datagram, indexed by its first byte."""


class Recorder:
    """Records the events, faults and messages of a run.

    Args:
        seed: the seed of the run.
        max_entries: the limit on events and faults, and on messages.
        keeps_messages: whether to keep messages from the beginning, for :attr:`complete`.
    """

    def __init__(
        self, seed: int | None = None, *, max_entries: int = MAX_ENTRIES, keeps_messages: bool = False
    ) -> None:
        self._seed = seed
        self._max = max_entries
        self.keeps_messages: bool = keeps_messages
        """Whether messages are recorded."""
        self.ended_at: float | None = None
        """The virtual time at which the scenario ended; None if it has not."""
        self.raised_at: float | None = None
        """The virtual time at which the error that fails the run was raised; None if that is unknown."""
        self.dropped_log_level = 0
        """The highest level of a record that the application has not logged because of the log level; 0 if none."""
        self._shows_after = math.inf
        """The trace that the test sees includes the messages after this sequence number. It is infinite, for no
        messages, until :meth:`show_messages` is called."""
        self._count = 0
        """The latest sequence number."""
        self._notes: deque[_NoteRecord] = deque()
        self._messages: deque[_MessageRecord] = deque()
        self._details: deque[tuple[_NoteRecord, bool]] = deque()
        """Each detail, and whether it is shown to the test."""
        self._shown_calls = 0
        """A hash of all steps of calls that are shown."""
        self.schedules: deque[tuple[float, Any]] = deque(maxlen=_MAX_SCHEDULES)
        """The latest fault schedules, each after the time at which it began. They are not a part of the trace, and the
        recorder only stores them for the report of a failure."""
        self.parameters: dict[str, tuple[str, ...]] = {}
        """The names of the parameters of each method that was served. They too are only stored for the report."""
        self._gaps: dict[str, _Gap] = {}
        """The discarded records, by the name of their queue."""
        self._fingerprint = 0
        """A hash of all discarded notes and messages."""
        self._nodes: dict[str, None] = {}
        """The names of all nodes so far, as an ordered set."""
        self._names: dict[Address, str] = {}
        """The name of the node at each address."""
        self._cached_trace: Trace | None = None
        self._cached_count = 0
        """The latest sequence number in the cached trace."""

    # --- recording

    def know(self, node: str, address: Address) -> None:
        """Store the name and address of a node."""
        self._nodes[node] = None
        self._names[address] = node
        self._cached_trace = None

    def show_messages(self) -> None:
        """Include messages in the trace from now on."""
        self.keeps_messages = True
        self._shows_after = min(self._shows_after, self._count)

    def note(
        self,
        at: float,
        node: str,
        what: str,
        kind: EntryKind = "fault",
        cause: int = 0,
        *,
        fields: Fields | None = None,
    ) -> None:
        """Record an event or a fault."""
        self._count += 1
        self._notes.append((self._count, at, node, what, kind, cause, fields))
        if len(self._notes) > self._max:
            self._drop("events and faults", self._notes)

    def reserve(self, at: float) -> Moment:
        """Reserve the present place in the trace, for something that may only turn out to be worth a note later."""
        self._count += 1
        return Moment(self._count, at)

    def note_exception(self, moment: Moment, node: str, what: str, step_of: int) -> None:
        """Record an exception at a place from :meth:`reserve`. ``step_of`` is the number of its call, or 0."""
        record: _NoteRecord = (*moment, node, what, "log", 0, None)
        if step_of:
            record = (*moment, node, what, "call", step_of, CallStep("raises"))
        insort(self._notes, record, key=lambda note: note[0])
        self._cached_trace = None
        if len(self._notes) > self._max:
            self._drop("events and faults", self._notes)

    def detail(self, at: float, node: str, what: str, step: CallStep | None, cause: int, *, is_shown: bool) -> None:
        """Record a step of a call or, without ``step``, a line of the log.

        A detail gets no sequence number of its own, but shares that of the record before it. So details that differ
        between two runs do not shift the numbers of the records that are compared.
        """
        kind: EntryKind = "log" if step is None else "call"
        self._details.append(((self._count, at, node, what, kind, cause, step), is_shown))
        if is_shown:
            self._cached_trace = None  # `trace` notices new records by `_count`, which a detail does not change.
            if kind == "call":
                self._shown_calls = hash((self._shown_calls, at, node, what))
        if len(self._details) > self._max:
            oldest, _ = self._details.popleft()
            self._widen_gap(_DETAILS, oldest)

    def carry(  # noqa: PLR0917 - the signature of a network observer
        self, fate: str, at: float, source: Address, destination: Address, data: bytes, reason: str, number: int
    ) -> None:
        """Record the fate of a datagram, such as "sent", "delivered" or "lost"; use it as the observer of a network.

        ``reason`` says why the datagram did not arrive. ``number`` is the same in all steps of one datagram.
        """
        self._count += 1
        purpose = _PURPOSES[data[0]] if data else ""
        self._messages.append((self._count, at, fate, source, destination, len(data), purpose, reason, number))
        if len(self._messages) > self._max:
            self._drop("messages", self._messages)

    def _drop(self, queue_name: str, queue: deque[_NoteRecord] | deque[_MessageRecord]) -> None:
        """Discard the oldest note or message."""
        oldest = queue.popleft()
        self._fingerprint = hash((self._fingerprint, oldest))
        self._widen_gap(queue_name, oldest)

    def _widen_gap(self, queue_name: str, discarded: _NoteRecord | _MessageRecord) -> None:
        """Add a discarded record to the gap of its queue. Every record begins with its sequence number and its time."""
        gap = self._gaps.get(queue_name)
        n_discarded = 1 if gap is None else gap.n_discarded + 1
        self._gaps[queue_name] = _Gap(sequence=discarded[0], at=discarded[1], n_discarded=n_discarded)

    # --- reading

    def is_like(self, other: Recorder) -> bool:
        """Return whether another recorder has recorded the same, including discarded records.

        Both recorders must come from the same interpreter, because the hashes of strings differ between interpreters.
        """
        return (
            self._fingerprint == other._fingerprint
            and self._shown_calls == other._shown_calls
            and self._notes == other._notes
            and self._messages == other._messages
            and self._names == other._names
            and self.ended_at == other.ended_at
        )

    @property
    def trace(self) -> Trace:
        """The trace so far, as the test sees it."""
        if self._cached_trace is None or self._cached_count != self._count:
            self._cached_trace = self._trace(self._shows_after)
            self._cached_count = self._count
        return self._cached_trace

    @property
    def complete(self) -> Trace:
        """The trace so far, with all recorded messages, calls and lines of the log."""
        return self._trace(0, has_hidden=True)

    @property
    def compared(self) -> list[TraceEntry]:
        """The entries that must be equal in two runs with one seed."""
        return [entry for entry in self._trace(0) if entry.kind != "log"]

    @property
    def without_messages(self) -> Trace:
        """The complete trace, except for datagrams."""
        return self._trace(math.inf, has_hidden=True)

    def _trace(self, shows_after: float, *, has_hidden: bool = False) -> Trace:
        """Merge the queues into a trace.

        Args:
            shows_after: only messages with a higher sequence number are included: 0 for all, infinity for none.
            has_hidden: whether to include the hidden details.
        """
        # Each of these is sorted, and has pairs of a sequence number and an entry.
        notes = map(_entry_of_note, self._notes)
        messages = (_entry_of_message(record, self._names) for record in self._messages if record[0] > shows_after)
        details = [_entry_of_note(record) for record, is_shown in self._details if is_shown or has_hidden]
        gaps = self._entries_of_gaps(shows_after, has_details=bool(details))
        # Among equal numbers, `merge` keeps the order of its arguments. So a detail follows the record whose number it
        # shares.
        merged = merge(notes, messages, gaps, details, key=lambda pair: pair[0])
        return Trace((entry for _, entry in merged), seed=self._seed, nodes=self._nodes)

    def _entries_of_gaps(self, shows_after: float, *, has_details: bool) -> Iterator[tuple[int, TraceEntry]]:
        """Yield an entry for each queue that has discarded records which this trace would have shown."""
        for queue_name, gap in sorted(self._gaps.items(), key=lambda item: (item[1].sequence, item[1].at)):
            if queue_name == "messages" and gap.sequence <= shows_after:
                continue
            if queue_name == _DETAILS and not has_details:
                continue
            what = f"{gap.n_discarded} {queue_name} up to here are not kept"
            yield gap.sequence, TraceEntry(gap.at, "trace", what, "gap")


def _entry_of_note(record: _NoteRecord) -> tuple[int, TraceEntry]:
    sequence, at, node, what, kind, cause, fields = record
    return sequence, TraceEntry(at, node, what, kind, cause, fields=fields)


def _entry_of_message(record: _MessageRecord, names: dict[Address, str]) -> tuple[int, TraceEntry]:
    sequence, at, fate, source, destination, size, purpose, reason, number = record
    sender = names.get(source) or format_address(source)
    receiver = names.get(destination) or format_address(destination)
    node = receiver if fate == "delivered" else sender
    return sequence, TraceEntry(at, node, fate, "message", number, Message(sender, receiver, size, reason, purpose))
