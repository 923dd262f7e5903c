"""Parse the requests of memcached clients. No I/O, and the time is an argument.

For example, ``set colour 0 60 4``, followed by the line ``blue``, becomes a :class:`Write` of a ``Put`` that keeps
these 4 bytes for 60 seconds.

The rules of this file (from memcached's doc/protocol.txt, and the behaviour of memcached 1.6 where that is silent):

* A request is a line. A value follows as a block of the length given in that line, plus a line end.
* Invalid requests get an error, and the connection continues. The value after an invalid line is skipped, so that it is
  not read as commands; memcached itself does read it.
* A value that is too large is never held in memory. ``set`` then deletes the old value, which would be outdated; all
  other commands keep it.
* ``noreply`` at the end of a line asks for no answer, but only in commands that change something. For ``get`` and
  similar commands it is an ordinary key.
* Keys are UTF-8 text, because the cache shares them with programs that use strings.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from typing import TypeAlias

import attrs

from .contract import Change, Count, Delete, Extend, If, Put, Touch
from .memcached_replies import TOO_LARGE

__all__ = ["Ask", "Flush", "Read", "Refuse", "Request", "RequestParser", "Write", "lifetime"]

MAX_KEY_BYTES = 250
MAX_LINE_BYTES = 256 << 10
"""The maximum length of a request line: more than a thousand keys of maximum length."""
_MONTH = 30 * 24 * 3600
"""Lifetimes above this are timestamps, in seconds since 1970."""
_ERROR = b"ERROR\r\n"
_BAD_LINE = b"CLIENT_ERROR bad command line format\r\n"


@attrs.frozen
class Read:
    """Read keys."""

    keys: tuple[str, ...]
    """The keys, in the order of the answer."""
    with_token: bool = False
    """Whether the answer includes tokens for ``cas``."""
    touches: tuple[Touch, ...] = ()
    """Changes of lifetimes to apply first."""


@attrs.frozen
class Write:
    """Change a key."""

    verb: str
    """The command, which determines the wording of the answer."""
    change: Change
    is_quiet: bool = False
    """Whether the client wants no answer."""


@attrs.frozen
class Flush:
    """Delete everything."""

    seconds: float = 0.0
    """The delay in seconds."""
    is_quiet: bool = False
    """Whether the client wants no answer."""


@attrs.frozen
class Ask:
    """A command that does not affect the content of the cache."""

    verb: str
    """The command."""
    is_quiet: bool = False
    """Whether the client wants no answer."""


@attrs.frozen
class Refuse:
    """An invalid request."""

    reply: bytes
    """The error for the client."""
    is_quiet: bool = False
    """Whether the client wants no answer."""
    closes: bool = False
    """Whether the connection has to be closed, because the rest cannot be parsed."""


Request: TypeAlias = Read | Write | Flush | Ask | Refuse


@attrs.frozen
class _Line:
    """A parsed request line."""

    verb: str
    words: list[bytes]
    is_quiet: bool
    wall_time: float


@attrs.define
class _Block:
    """A value that has not arrived completely."""

    length: int
    finish: Callable[[bytes], Request]
    """Makes the request from the complete value."""
    is_held: bool = True
    """Whether the value is wanted. Otherwise its bytes are discarded as they arrive."""


def lifetime(exptime: int, wall_time: float) -> float | None:
    """Return the lifetime of a value in seconds; None for no expiry, 0 for immediate expiry.

    Args:
        exptime: the protocol's value: 0 for no expiry, negative for immediate expiry, up to 30 days in seconds, above
            that a timestamp.
        wall_time: seconds since 1970.
    """
    if exptime == 0:
        return None
    return max(exptime if exptime <= _MONTH else exptime - wall_time, 0.0)


class RequestParser:
    """Parses the requests of one connection.

    Args:
        max_value_bytes: the maximum size of a value.
    """

    def __init__(self, max_value_bytes: int) -> None:
        self._max_value_bytes = max_value_bytes
        self._buffer = bytearray()
        self._looked_at = 0
        """The buffer has no line end before this offset."""
        self._block: _Block | None = None
        self._skips_line = False
        """Whether to drop the next line, which is the rest of a value that was longer than announced."""
        self._wall_time = 0.0

    def feed(self, data: bytes, wall_time: float) -> Iterator[Request]:
        """Add received data; yield the requests that are now complete.

        Args:
            data: the received bytes.
            wall_time: seconds since 1970.
        """
        self._wall_time = wall_time
        self._buffer += data
        while True:
            # The next thing in the buffer is either the value that a line has announced, or a line.
            if self._block is not None:
                if not self._has_block(self._block):
                    return
                yield self._end_block(self._block)
            elif (line := self._take_line()) is None:
                if len(self._buffer) > MAX_LINE_BYTES:
                    yield Refuse(b"CLIENT_ERROR line too long\r\n", closes=True)
                return
            elif self._skips_line:
                self._skips_line = False
            elif (request := self._read_line(line)) is not None:
                yield request

    def _take_line(self) -> bytes | None:
        """Remove the next line from the buffer, and return it without its line end; None if it is not complete."""
        end = self._buffer.find(b"\n", self._looked_at)
        if end < 0:
            self._looked_at = len(self._buffer)
            return None
        line = bytes(self._buffer[:end])
        del self._buffer[: end + 1]
        self._looked_at = 0
        return line.removesuffix(b"\r")

    def _has_block(self, block: _Block) -> bool:
        """Return whether a value has arrived, including its line end. Unwanted values are discarded as they arrive."""
        if not block.is_held:
            gone = min(block.length, len(self._buffer))
            del self._buffer[:gone]
            block.length -= gone
        return len(self._buffer) >= block.length + 2

    def _end_block(self, block: _Block) -> Request:
        """Remove a complete value from the buffer, and return its request, or an error if its length was wrong."""
        self._block = None
        value = bytes(self._buffer[: block.length])
        end = self._buffer[block.length : block.length + 2]
        if end != b"\r\n":
            del self._buffer[: block.length]
            self._skips_line = True
            return Refuse(b"CLIENT_ERROR bad data chunk\r\n")
        del self._buffer[: block.length + 2]
        return block.finish(value)

    def _read_line(self, text: bytes) -> Request | None:
        """Parse a line; return None if a value has to follow."""
        verb, *words = text.split() or [b""]
        name = verb.decode("ascii", "replace")
        is_quiet = words[-1:] == [b"noreply"] and len(words) >= _LEAST_WORDS_WITH_NOREPLY.get(name, math.inf)
        line = _Line(name, words[:-1] if is_quiet else words, is_quiet, self._wall_time)
        if line.verb not in _READERS:
            return Refuse(_ERROR)
        try:
            request = _READERS[line.verb](line)
        except _Wrong as error:
            return Refuse(error.reply, is_quiet)
        if not isinstance(request, _Block):
            return request
        # A value follows. If it is too large, discard it as it arrives, and answer afterwards.
        self._block = request
        if request.length > self._max_value_bytes and request.is_held:
            too_large: Request = Refuse(TOO_LARGE, is_quiet)
            if line.verb == "set":
                # Delete the old value, which is outdated now. The made-up verb selects the error as the answer.
                too_large = Write("too large", Delete(words[0].decode()), is_quiet)
            self._block = _Block(request.length, lambda _: too_large, is_held=False)
        return None


# --- one function for each kind of line


def _read_get(line: _Line) -> Request:
    _check_count(line, 1)
    return Read(tuple(map(_key, line.words)), with_token=line.verb == "gets")


def _read_get_and_touch(line: _Line) -> Request:
    _check_count(line, 2)
    keys = tuple(map(_key, line.words[1:]))
    seconds = _lifetime(line, line.words[0])
    return Read(keys, line.verb == "gats", tuple(Touch(key, seconds) for key in keys))


def _read_store(line: _Line) -> _Block:
    """Parse ``<verb> <key> <flags> <exptime> <bytes>``, which ``cas`` follows with a token."""
    count = 5 if line.verb == "cas" else 4
    _check_count(line, count, count + 1)  # memcached accepts any extra word, but only noreply has an effect
    length = _number(line.words[3], 1 << 31)
    try:
        key = _key(line.words[0])
        flags = _number(line.words[1], 1 << 32)
        seconds = _lifetime(line, line.words[2])
        token = _number(line.words[4], 1 << 64) if line.verb == "cas" else None
    except _Wrong:
        refusal = Refuse(_BAD_LINE, line.is_quiet)
        return _Block(length, lambda _: refusal, is_held=False)

    def finish(value: bytes) -> Request:
        change: Change
        if line.verb in ("append", "prepend"):
            change = Extend(key, value, in_front=line.verb == "prepend")
        else:
            change = Put(key, value, seconds, flags, _CONDITIONS.get(line.verb, If.ANY), token)
        return Write(line.verb, change, line.is_quiet)

    return _Block(length, finish)


def _read_count(line: _Line) -> Request:
    _check_count(line, 2, 3)
    by = _number(line.words[1], 1 << 64, b"CLIENT_ERROR invalid numeric delta argument\r\n")
    return Write(line.verb, Count(_key(line.words[0]), by if line.verb == "incr" else -by), line.is_quiet)


def _read_touch(line: _Line) -> Request:
    _check_count(line, 2, 3)
    return Write(line.verb, Touch(_key(line.words[0]), _lifetime(line, line.words[1])), line.is_quiet)


def _read_delete(line: _Line) -> Request:
    _check_count(line, 1)
    if line.words[1:] not in ([], [b"0"]):  # old clients send a time, which may only be 0
        raise _Wrong(b"CLIENT_ERROR bad command line format.  Usage: delete <key> [noreply]\r\n")
    return Write(line.verb, Delete(_key(line.words[0])), line.is_quiet)


def _read_flush(line: _Line) -> Request:
    _check_count(line, 0, 1)
    delay = _lifetime(line, line.words[0]) if line.words else None
    return Flush(delay or 0.0, line.is_quiet)


def _read_stats(line: _Line) -> Request:
    if line.words not in ([], [b"reset"]):
        raise _Wrong(_ERROR)
    return Ask("stats reset" if line.words else "stats")


def _read_verbosity(line: _Line) -> Request:
    _check_count(line, 1)
    _number(line.words[0], 1 << 32)
    return Ask(line.verb, line.is_quiet)


def _read_word(line: _Line) -> Request:
    return Ask(line.verb)


class _Wrong(Exception):
    """A line violates a rule."""

    def __init__(self, reply: bytes) -> None:
        super().__init__(reply)
        self.reply = reply


def _check_count(line: _Line, least: int, most: int | None = None) -> None:
    """Raise ``_Wrong`` unless the number of words after the verb is within these bounds."""
    if len(line.words) < least or (most is not None and len(line.words) > most):
        raise _Wrong(_ERROR)


def _lifetime(line: _Line, word: bytes) -> float | None:
    number = _number(word.removeprefix(b"-"), 1 << 63, b"CLIENT_ERROR invalid exptime argument\r\n")
    return lifetime(-number if word.startswith(b"-") else number, line.wall_time)


def _key(word: bytes) -> str:
    try:
        key = word.decode()
    except UnicodeDecodeError:
        raise _Wrong(_BAD_LINE) from None
    if len(word) > MAX_KEY_BYTES:
        raise _Wrong(_BAD_LINE)
    return key


def _number(word: bytes, limit: int, reply: bytes = _BAD_LINE) -> int:
    """Parse a decimal number below ``limit``. For anything else, raise ``_Wrong`` with the error ``reply``."""
    if not word.isdigit() or len(word) > 20 or int(word) >= limit:
        raise _Wrong(reply)
    return int(word)


_CONDITIONS = {"add": If.ABSENT, "replace": If.PRESENT}
_STORING = ("set", "add", "replace", "append", "prepend", "cas")
_LEAST_WORDS_WITH_NOREPLY = {
    **dict.fromkeys((*_STORING, "incr", "decr", "touch", "delete"), 2),
    **dict.fromkeys(("flush_all", "verbosity"), 1),
}
"""The commands that support ``noreply``, each with the number of words after the verb from which it is a keyword.

For example, ``delete noreply`` has only one word after the verb, and so deletes the key ``noreply``.
"""
_READERS: dict[str, Callable[[_Line], Request | _Block]] = {
    **dict.fromkeys(("get", "gets"), _read_get),
    **dict.fromkeys(("gat", "gats"), _read_get_and_touch),
    **dict.fromkeys(_STORING, _read_store),
    **dict.fromkeys(("incr", "decr"), _read_count),
    **dict.fromkeys(("version", "quit"), _read_word),
    "touch": _read_touch,
    "delete": _read_delete,
    "flush_all": _read_flush,
    "stats": _read_stats,
    "verbosity": _read_verbosity,
}
