"""Streams files over a link, in an order on which both sides have agreed.

A file is a record with its permissions, one for each block, an empty one, and one with its digest. If it cannot be
read, the empty record comes early, and the last one has the failure. So a bad file does not hold up the others.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator

from xxhash import xxh3_128

from .failures import Cause, Failure, Refused, failure_of
from .link import Link
from .stamps import Stamp
from .tree import Tree

_FAILED = "!"
Count = Callable[[int], object]
"""Gets the size of each block. It may raise ``OSError`` to give up the file."""


def is_digest(end: str) -> bool:
    """Return whether :func:`send_file` has returned a digest, and not a failure."""
    return not end.startswith(_FAILED)


def send_file(link: Link, tree: Tree, name: str, stamp: Stamp, count: Count = bool, *, may_grow: bool = True) -> str:
    """Send a file, and return its digest. If that fails, the receiver reports it."""
    records = tree.read(name, stamp, may_grow=may_grow)
    try:
        count(0)
        link.write(next(records))
        while block := next(records):
            count(len(block))
            link.write(block)
        end = next(records).decode()
    except OSError as error:
        failure = failure_of(error)
        end = f"{_FAILED}{failure.cause.name} {failure.text}"
    link.write(b"")
    link.write(end.encode(errors="replace"))
    return end


class Arrival:
    """The next file of a link. :meth:`skip` must follow unless it was stored."""

    def __init__(self, link: Link, count: Count = bool) -> None:
        self._link = link
        self._count = count
        first = link.read()
        self.mode = int(first or b"0") & 0o777
        self.digest = "" if first else self._read_end()
        """Known after the last block."""

    def check(self) -> None:
        """Raise ``OSError`` if the sender has given up the file."""
        if self.digest.startswith(_FAILED):
            cause, _, text = self.digest.removeprefix(_FAILED).partition(" ")
            raise Refused(Failure(Cause.__members__.get(cause, Cause.OTHER), text))

    def blocks(self, on_complete: Callable[[str], object] = bool) -> Iterator[memoryview]:
        """Yield the content, and pass on its digest. Raise ``OSError`` unless it is whole."""
        digest = xxh3_128()
        while block := self._next():
            digest.update(block)
            yield block
        self.check()
        if self.digest != digest.hexdigest():
            raise OSError("it was damaged on its way")
        on_complete(self.digest)

    def skip(self) -> None:
        while self._next():
            pass

    def _next(self) -> memoryview | None:
        if not self.digest:
            if block := self._link.read():
                self._count(len(block))
                return block
            self.digest = self._read_end()
        return None

    def _read_end(self) -> str:
        return str(self._link.read(), errors="replace") or _FAILED
