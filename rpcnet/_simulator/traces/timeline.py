"""Prepares a trace for drawing: selects the wanted entries, and reconstructs the path of each datagram.

``rpcnet sim replay`` feeds the entries of a trace file into a ``Timeline``, and ``timeline_drawing.py`` draws it. A
*message* is a datagram. It has several entries, such as "sent" and "delivered", which share its number in ``cause``.
These entries are combined into a ``Flight``.

The rules of this file:

* A ``Selection`` determines which entries are shown. An entry of the kind ``"gap"``, which says that entries were
  discarded, belongs to no node. So it is shown whichever nodes are selected.
* A trace may have millions of messages. Above a limit, only every second message is kept, then only every fourth, and
  so on. This goes by their numbers, so that a message keeps all its entries or none. Lost messages are always kept.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator

import attrs

from .trace import Message, TraceEntry

ARRIVED = "delivered"
LOST_WORDS = ("lost", "blocked", "refused")
"""The fates of messages that do not arrive."""

_MAX_KEPT = 200_000


@attrs.frozen
class Selection:
    """Selects entries of a trace."""

    nodes: frozenset[str] = frozenset()
    """Only entries of these nodes, including messages from and to them; empty for all."""
    start: float = 0.0
    """The first virtual second to include."""
    end: float = math.inf
    """The last virtual second to include."""
    kinds: frozenset[str] = frozenset()
    """Lower-case names, of which an entry must match one; empty for all entries.

    A name may be the entry's kind (``fault``), its first word (``lost``), or the purpose of its datagram
    (``handshake``).
    """
    has_messages: bool = True
    """Whether datagrams are included if no kinds are named."""

    def takes(self, entry: TraceEntry) -> bool:
        """Return whether an entry is selected."""
        if not self.start <= entry.at <= self.end:
            return False
        if entry.message is not None and not (self.kinds or self.has_messages):
            return False
        if self.kinds:
            sort = None if entry.message is None else entry.message.sort
            if self.kinds.isdisjoint((entry.kind, entry.word.casefold(), sort)):
                return False
        return not self.nodes or entry.kind == "gap" or not self.nodes.isdisjoint(_nodes_of(entry))


def _nodes_of(entry: TraceEntry) -> tuple[str, ...]:
    message = entry.message
    return (entry.node,) if message is None else (entry.node, message.source, message.destination)


_EVERYTHING = Selection()


@attrs.frozen
class Flight:
    """The path of one message, or of one copy of it."""

    message: Message
    number: int
    sent: float | None
    """The time at which the message was sent; None if unknown."""
    ended: float | None
    """The time at which the message arrived or was lost; None if unknown."""
    fate: str
    """``ARRIVED`` or one of ``LOST_WORDS``; empty if unknown."""
    is_held: bool
    """Whether a link has held the message back."""

    @property
    def is_lost(self) -> bool:
        return self.fate in LOST_WORDS

    @property
    def first(self) -> float:
        """The earliest known time."""
        return next((at for at in (self.sent, self.ended) if at is not None), 0.0)

    def __str__(self) -> str:
        """Return the path as one line."""
        sent = "" if self.sent is None else f", sent at {self.sent:.4f}"
        ended = "" if self.ended is None else f", {self.fate} at {self.ended:.4f}"
        held = ", held" if self.is_held else ""
        return f"{self.message}{sent}{held}{ended or ', on its way'}  #{self.number}"


class Timeline:
    """The entries of a trace to draw, added one by one.

    Args:
        entries: the first entries.
        selection: selects the entries to show.
        max_kept: the maximum number of message entries to keep, besides those of lost messages.
    """

    def __init__(
        self,
        entries: Iterable[TraceEntry] = (),
        *,
        selection: Selection = _EVERYTHING,
        max_kept: int = _MAX_KEPT,
    ) -> None:
        self.selection = selection
        """The selected part."""
        self.faults: list[TraceEntry] = []
        """All faults, selected or not, because they determine which nodes are running."""
        self.end = 0.0
        """The time of the last selected entry."""
        self.notes: list[TraceEntry] = []
        """The selected entries that are not messages, in order."""
        self.messages = 0
        """The number of selected messages, kept or not."""
        self.kept_share = 1
        """One in this many messages was kept, besides the lost messages."""
        self._carried: list[TraceEntry] = []
        """The kept entries of messages, except the entries that report a loss."""
        self._lost: list[TraceEntry] = []
        """The entries that report a loss. The "sent" entry of a lost message may have been thinned out."""
        self._max = max_kept
        for entry in entries:
            self.add(entry)

    def add(self, entry: TraceEntry) -> None:
        """Add the next entry of the trace."""
        if entry.kind == "fault":
            self.faults.append(entry)
        if not self.selection.takes(entry):
            return
        self.end = max(self.end, entry.at)
        if entry.message is None:
            self.notes.append(entry)
            return
        # Count each message once. A message without a number was never sent, and has only this entry.
        if entry.what == "sent" or not entry.cause:
            self.messages += 1
        if entry.what in LOST_WORDS:
            self._lost.append(entry)
        elif entry.cause % self.kept_share == 0:  # Keep only the messages whose number is a multiple of `kept_share`.
            self._carried.append(entry)
            if len(self._carried) > self._max:
                self.kept_share *= 2
                self._carried = [kept for kept in self._carried if kept.cause % self.kept_share == 0]

    def flights(self) -> list[Flight]:
        """Return the path of each message that was kept, ordered by earliest known time."""
        numbered: dict[int, list[TraceEntry]] = {}
        unnumbered: list[list[TraceEntry]] = []
        for entry in (*self._carried, *self._lost):
            if entry.cause:
                numbered.setdefault(entry.cause, []).append(entry)
            else:
                unnumbered.append([entry])
        groups = [*numbered.values(), *unnumbered]
        return sorted((flight for group in groups for flight in _flights(group)), key=lambda flight: flight.first)


def _flights(entries: list[TraceEntry]) -> Iterator[Flight]:
    """Yield the path of one message, given its entries. If the network has duplicated it, there are several paths."""
    sent = next((entry.at for entry in entries if entry.what == "sent"), None)
    is_held = any(entry.what == "held" for entry in entries)
    ends = [entry for entry in entries if entry.what == ARRIVED or entry.what in LOST_WORDS]
    for end in ends:
        if end.message is not None:  # Always true for the entry of a message; this narrows the type.
            yield Flight(end.message, end.cause, sent, end.at, end.what, is_held)
    message = entries[0].message
    if not ends and message is not None:  # The message is still on its way when the selection ends.
        yield Flight(message, entries[0].cause, entries[0].at if sent is None else sent, None, "", is_held)
