"""``Trace``, the record of a simulated run that ``rpcnet.testing.run`` returns, and its file format.

A trace is an immutable sequence of entries, ordered by time. Two traces are equal if they have the same entries.
``recorder.py`` creates traces, and ``rpcnet sim replay`` shows the saved ones.

A file has one JSON object per line: first a header that identifies the format, and then one object for each entry.
Empty fields are omitted. For example, an entry is::

    {"at": 2.0, "node": "n1", "kind": "fault", "what": "crashes", "fields": {"type": "host", "action": "crash"}}

The rules of this file:

* Files are written and read line by line. The length of a line and the number of entries are limited, so a damaged file
  cannot exhaust the memory.
* An invalid file is rejected with an error that names the file, the line and the rule.
"""

from __future__ import annotations

import json
import reprlib
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any, Literal, Self, SupportsIndex, get_args, overload

import attrs
import msgspec

from rpcnet._version import __version__
from rpcnet.errors import ConfigError

from .fields import CallStep, Fields, HostChange, LinkChange
from .version_1 import Version1Reader

FORMAT = "rpcnet trace"
VERSION = 2
"""Version 1 had no ``fields``; see ``version_1.py``."""
MAX_LINE_BYTES = 1 << 20
MAX_LOADED = 2_000_000
"""The maximum number of entries that are loaded from one file."""
MAX_AT = 1e12
"""The latest time of an entry in a file, in virtual seconds."""

EntryKind = Literal["event", "fault", "message", "gap", "call", "log"]
"""An event of a node; a fault; a datagram; discarded entries; a step of a call; a line of the application's log."""


@attrs.frozen
class Message:
    """A datagram in a trace, without its content."""

    source: str
    """The name of the sending node, or an address."""
    destination: str
    """The name of the receiving node, or an address."""
    size: int
    """The size of the payload in bytes."""
    reason: str = ""
    """The reason if the datagram did not arrive."""
    sort: str = ""
    """The purpose: ``"membership"`` (probes, answers, gossip), ``"handshake"`` of a QUIC connection, or
    ``"connection"`` (calls, exchanges of whole tables, and keep-alives). Empty if it is none of these.
    """

    def __str__(self) -> str:
        """Return its description as a part of a line."""
        text = f"{self.source} -> {self.destination}, {self.size} bytes" + (f", {self.sort}" if self.sort else "")
        return f"{text} ({self.reason})" if self.reason else text


@attrs.frozen
class TraceEntry:
    """One event of a node, one fault, one step of a call, one line of the log, or one datagram."""

    at: float
    """The time in virtual seconds."""
    node: str
    """The node that reported the event or had the fault; ``"network"`` for faults of the network."""
    what: str
    """The description; for a message, its fate in one word."""
    kind: EntryKind = "fault"
    """``"event"``, ``"fault"``, ``"call"``, ``"log"``, ``"message"``, or a ``"gap"`` of discarded entries."""
    cause: int = 0
    """A number that connects related entries; 0 if there is none. All entries of one datagram, or of one call, have the
    same number. Events of one node have the same number if the same datagram, timer or command has caused them.
    """
    message: Message | None = None
    """The datagram, for messages."""
    fields: Fields | None = attrs.field(default=None, kw_only=True, eq=False, repr=False)
    """What the description says, as data for the reports and pictures of rpcnet. Its form is private."""

    @property
    def word(self) -> str:
        """The first word of the description: the class of an event, or the fate of a message."""
        return self.what.partition(" ")[0]

    def __str__(self) -> str:
        text = f"{self.what} {self.message}" if self.message else self.what
        return f"{self.at:10.4f}  {self.node:12} {text}" + (f"  #{self.cause}" if self.cause else "")


def host_action(entry: TraceEntry) -> str:
    """Return the action of a ``HostChange``; empty for any other entry."""
    return entry.fields.action if isinstance(entry.fields, HostChange) else ""


def link_change(entry: TraceEntry) -> LinkChange | None:
    """Return the change of links that an entry describes; None for any other entry."""
    return entry.fields if isinstance(entry.fields, LinkChange) else None


def call_step(entry: TraceEntry) -> CallStep | None:
    """Return the step of a call that an entry describes; None for any other entry."""
    return entry.fields if isinstance(entry.fields, CallStep) else None


def step_action(entry: TraceEntry) -> str:
    """Return the action of a ``CallStep``; empty for any other entry."""
    return entry.fields.action if isinstance(entry.fields, CallStep) else ""


@attrs.frozen
class TraceHeader:
    """The header of a file."""

    rpcnet: str
    """The version of rpcnet that wrote the file."""
    seed: int | None
    """The seed of the run; None if unknown."""
    nodes: tuple[str, ...]
    """The nodes that were ever started, in order."""
    version: int = VERSION
    """The version of the format."""


class Trace(tuple[TraceEntry, ...]):  # noqa: SLOT001 - a subclass of tuple cannot have slots
    """The events, faults and messages of a run, in order: an immutable sequence that can be saved and printed.

    Args:
        entries: the entries.
        seed: the seed of the run.
        nodes: the names of the nodes that were ever started, in order.
    """

    _seed: int | None
    _nodes: tuple[str, ...]

    def __new__(cls, entries: Iterable[TraceEntry] = (), *, seed: int | None = None, nodes: Iterable[str] = ()) -> Self:
        """Create a trace from entries."""
        trace = super().__new__(cls, entries)
        trace._seed = seed
        trace._nodes = tuple(nodes)
        return trace

    @property
    def seed(self) -> int | None:
        """The seed of the run; None if unknown."""
        return self._seed

    @property
    def nodes(self) -> tuple[str, ...]:
        """The names of the nodes that were ever started, in order."""
        return self._nodes

    @overload
    def __getitem__(self, place: SupportsIndex) -> TraceEntry: ...

    @overload
    def __getitem__(self, place: slice) -> Trace: ...

    def __getitem__(self, place: SupportsIndex | slice) -> TraceEntry | Trace:
        """Return an entry, or a part of the trace."""
        if isinstance(place, slice):
            return Trace(super().__getitem__(place), seed=self._seed, nodes=self._nodes)
        return super().__getitem__(place)

    def __reduce__(self) -> tuple[Any, ...]:
        """Support copying and pickling."""
        return _remade, (tuple(self), self._seed, self._nodes)

    def __str__(self) -> str:
        """Return the entries, one per line."""
        return "\n".join(map(str, self))

    def save(self, path: str | Path) -> None:
        """Write the trace to a file, for :meth:`load` and ``rpcnet sim replay``.

        Raises:
            OSError: the file cannot be written.
        """
        header: dict[str, Any] = {"format": FORMAT, "version": VERSION, "rpcnet": __version__}
        header |= {"seed": self._seed, "nodes": self._nodes}
        with Path(path).open("w", encoding="utf-8") as file:
            file.write(json.dumps(header) + "\n")
            file.writelines(json.dumps(_as_data(entry)) + "\n" for entry in self)

    @classmethod
    def load(cls, path: str | Path) -> Self:
        """Read a trace from a file.

        Raises:
            OSError: the file cannot be read.
            ConfigError: the file is not a valid trace; the message names file, line and rule.
        """
        header, entries = read_trace(path)
        return cls(entries, seed=header.seed, nodes=header.nodes)


def _remade(entries: tuple[TraceEntry, ...], seed: int | None, nodes: tuple[str, ...]) -> Trace:
    """Create a trace from positional arguments, for ``Trace.__reduce__``."""
    return Trace(entries, seed=seed, nodes=nodes)


def _as_data(entry: TraceEntry) -> dict[str, Any]:
    """Return an entry as the object for its line in a file."""
    data: dict[str, Any] = {"at": entry.at, "node": entry.node, "kind": entry.kind, "what": entry.what}
    if entry.cause:
        data["cause"] = entry.cause
    if entry.fields is not None:
        data["fields"] = msgspec.to_builtins(entry.fields)
    message = entry.message
    if message is not None:
        data |= {"from": message.source, "to": message.destination, "bytes": message.size}
        data |= {key: text for key, text in (("reason", message.reason), ("sort", message.sort)) if text}
    return data


# --- reading


_REPR = reprlib.Repr()
_REPR.maxstring = _REPR.maxlong = _REPR.maxother = 80
_shown = _REPR.repr
"""Limits a value from a file to one short line, for error messages."""


class _WrongError(ValueError):
    """A line is invalid; the message states the rule."""


_MISSING: Any = object()
"""The default of a field that is required."""
_HEADER_KEYS = frozenset({"format", "version", "rpcnet", "seed", "nodes"})
_ENTRY_KEYS = frozenset({"at", "node", "kind", "what", "cause", "fields"})
_MESSAGE_KEYS = frozenset({"from", "to", "bytes", "reason", "sort"})


def read_trace(path: str | Path) -> tuple[TraceHeader, Iterator[TraceEntry]]:
    """Return the header and the entries of a file; entries are read on demand.

    Raises:
        OSError: the file cannot be read.
        ConfigError: the file is not a valid trace; the message names file, line and rule. Reading an entry may raise
            this error too.
    """
    lines = _read_lines(Path(path))  # The header takes the first line, and `_entries` goes on with the rest.
    try:
        header = _header(next(lines, b""))
    except _WrongError as error:
        raise ConfigError(f"{path}:1: {error}") from None
    return header, _entries(str(path), lines, header.version)


def _read_lines(path: Path) -> Iterator[bytes]:
    with path.open("rb") as file:
        while line := file.readline(MAX_LINE_BYTES + 1):  # The extra byte shows that a line is too long.
            yield line


def _entries(path: str, lines: Iterator[bytes], version: int) -> Iterator[TraceEntry]:
    """Parse the lines after the header."""
    previous_at = 0.0
    reader = Version1Reader()
    for line_number, line in enumerate(lines, 2):
        try:
            entry = _entry(_object(line))
            _check_position(entry, previous_at, n_entries=line_number - 1)
        except _WrongError as error:
            raise ConfigError(f"{path}:{line_number}: {error}") from None
        previous_at = entry.at
        if version == 1:
            entry = attrs.evolve(entry, fields=reader.fields_of(entry.node, entry.what, entry.kind, entry.cause))
        yield entry


def _check_position(entry: TraceEntry, previous_at: float, *, n_entries: int) -> None:
    """Check that an entry is in the order of time, and that it is not beyond the limit on entries."""
    if entry.at < previous_at:
        raise _WrongError(f"at = {entry.at!r}: must not be before the entry above, which is at {previous_at!r}")
    if n_entries > MAX_LOADED:
        raise _WrongError(f"a trace must have {MAX_LOADED} entries at most")


def _object(line: bytes) -> Mapping[str, Any]:
    if len(line) > MAX_LINE_BYTES:
        raise _WrongError(f"a line must have {MAX_LINE_BYTES} bytes at most")
    try:
        data = json.loads(line)
    except ValueError, RecursionError:
        raise _WrongError("must be a JSON object") from None
    if not isinstance(data, dict):
        raise _WrongError("must be a JSON object")
    return data


def _header(line: bytes) -> TraceHeader:
    try:
        data = _object(line)
    except _WrongError:
        data = {}  # The next error says more clearly that this is not a trace.
    if data.get("format") != FORMAT:
        raise _WrongError(f'must be the header of a trace, which says "format": "{FORMAT}"')
    if data.get("version") not in (1, VERSION):
        raise _WrongError(f"version = {_shown(data.get('version'))}: this version of rpcnet reads up to {VERSION}")
    _check_keys(data, _HEADER_KEYS)
    seed = data.get("seed")
    nodes = data.get("nodes")
    if seed is not None and type(seed) is not int:
        raise _WrongError(f"seed = {_shown(seed)}: must be a whole number, or null")
    if not isinstance(nodes, list) or not all(isinstance(name, str) for name in nodes):
        raise _WrongError("nodes: must be a list of names")
    return TraceHeader(_text(data, "rpcnet"), seed, tuple(nodes), data["version"])


def _entry(data: Mapping[str, Any]) -> TraceEntry:
    kind: Any = data.get("kind")
    if kind not in get_args(EntryKind):
        raise _WrongError(f"kind = {_shown(kind)}: must be one of {', '.join(get_args(EntryKind))}")
    is_message = kind == "message"
    _check_keys(data, _ENTRY_KEYS | _MESSAGE_KEYS if is_message else _ENTRY_KEYS)
    at: Any = data.get("at")
    if type(at) not in (int, float) or not 0.0 <= at <= MAX_AT:
        raise _WrongError(f"at = {_shown(at)}: must be seconds, between 0 and {MAX_AT:g}")
    message = None
    if is_message:
        ends = _text(data, "from"), _text(data, "to")
        message = Message(*ends, _count(data, "bytes"), _text(data, "reason", ""), _text(data, "sort", ""))
    node = _text(data, "node")
    what = _text(data, "what")
    return TraceEntry(float(at), node, what, kind, _count(data, "cause", 0), message, fields=_fields(data))


def _fields(data: Mapping[str, Any]) -> Fields | None:
    try:
        fields: Fields | None = msgspec.convert(data.get("fields"), Fields | None)
    except (msgspec.ValidationError, UnicodeError) as error:
        raise _WrongError(f"fields: {_shown(str(error))}") from None
    return fields


def _check_keys(data: Mapping[str, Any], known: frozenset[str]) -> None:
    unknown = sorted(data.keys() - known)
    if unknown:
        name = _shown(unknown[0])[1:-1]  # This removes the quotes.
        raise _WrongError(f"{name}: there is no such field here; there are {', '.join(sorted(known))}")


def _text(data: Mapping[str, Any], key: str, default: str = _MISSING) -> str:
    """Return a field that must be a string."""
    value = data.get(key, default)
    if not isinstance(value, str):
        raise _WrongError(f"{key}: must be a string")
    return value


def _count(data: Mapping[str, Any], key: str, default: int = _MISSING) -> int:
    """Return a field that must be a whole number, 0 or more."""
    value = data.get(key, default)
    if type(value) is not int or value < 0:
        raise _WrongError(f"{key}: must be a whole number, 0 or more")
    return value
