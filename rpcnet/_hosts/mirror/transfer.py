"""Streams files over a link, in an order on which both sides have agreed.

A file is a record with its permissions, one for each block, an empty one, and one with its digest. If it cannot be
read, the empty record comes early, and the last one has the reason. So a bad file does not hold up the others.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator

from xxhash import xxh3_128

from .link import Link
from .tree import Tree, reason_of

_FAILED = "!"
Count = Callable[[int], object]
"""Gets the size of each block. It may raise ``OSError`` to give up the file."""


def send_file(link: Link, tree: Tree, name: str, stamp: str, count: Count = bool) -> str:
    """Send a file, and return its digest. If that fails, the receiver reports it."""
    digest, blocks = xxh3_128(), tree.read(name, stamp)
    try:
        count(0)
        link.write(next(blocks))
        for block in blocks:
            count(len(block))
            digest.update(block)
            link.write(block)
        end = digest.hexdigest()
    except OSError as error:
        end = _FAILED + reason_of(error)
    link.write(b"")
    link.write(end.encode(errors="replace"))
    return end


class Arrival:
    """The next file of a link. :meth:`skip` must follow, whether it was stored or not."""

    def __init__(self, link: Link, count: Count = bool) -> None:
        self._link, self._count = link, count
        first = link.read()
        self.mode = int(first or b"0") & 0o777
        self.digest = "" if first else self._read_end()
        """Known after the last block."""

    def blocks(self, on_complete: Callable[[str], object] = bool) -> Iterator[memoryview]:
        """Yield the content, and pass on its digest. Raise ``OSError`` unless it is whole."""
        digest = xxh3_128()
        while block := self._next():
            digest.update(block)
            yield block
        if self.digest != digest.hexdigest():
            raise OSError(self.digest[1:] if self.digest.startswith(_FAILED) else "it was damaged on its way")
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
