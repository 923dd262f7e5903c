"""Streams the contents of files between the user's script and a host, which is a machine that runs its tasks.

Both sides have agreed on the order of the files, so no names are sent. Each file is a series of *records*, which are
byte strings, on the connection (``link.py``). The *digest* is a hash of the content::

    permissions, block, block, ..., empty record, digest

If the file cannot be read, the empty record comes early, even in place of the permissions, and the last record
describes the failure instead of the digest. So a bad file does not hold up the others.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator

from xxhash import xxh3_128

from .failures import Cause, Failure, Refused, failure_of
from .link import RECORD_BYTES, Link
from .stamps import Stamp
from .tree import Tree

_FAILED = "!"
"""Begins a last record that describes a failure: ``!CAUSE text``."""
Count = Callable[[int], object]
"""Gets the size of each block. It may raise ``OSError`` to give up the file. The default, ``bool``, does nothing."""


def is_digest(end: str) -> bool:
    """Return whether :func:`send_file` has returned a digest, and not a failure."""
    return not end.startswith(_FAILED)


def send_file(link: Link, tree: Tree, name: str, stamp: Stamp, count: Count = bool, *, may_grow: bool = True) -> str:
    """Send a file, and return its last record: the digest, or a failure that the receiver will report.

    The file fails if it no longer has ``stamp``, a summary of its ``stat``. With ``may_grow``, a file that was only
    appended to is sent with its earlier length.
    """
    return _send(link, tree.read(name, stamp, may_grow=may_grow), count)


def send_content(link: Link, content: bytes, mode: int) -> None:
    """Send a file that has been read already."""
    blocks = (content[start : start + RECORD_BYTES] for start in range(0, len(content), RECORD_BYTES))
    _send(link, itertools.chain([b"%d" % mode], blocks, [b"", digest_of(content).encode()]), bool)


def digest_of(content: bytes) -> str:
    return xxh3_128(content).hexdigest()


def _send(link: Link, records: Iterator[bytes], count: Count) -> str:
    """Send the records of a file, which come in the order of the format above, and return the last."""
    try:
        count(0)  # lets the caller give up before anything is read
        link.write(next(records))
        while block := next(records):
            count(len(block))
            link.write(block)
        end = next(records).decode()
    except OSError as error:  # This is about the file. A lost link raises `LinkClosed`, which is not an OSError.
        failure = failure_of(error)
        end = f"{_FAILED}{failure.cause.name} {failure.text}"
    link.write(b"")
    link.write(end.encode(errors="replace"))
    return end


class Arrival:
    """The next file that arrives on a link. Unless all its blocks are read, :meth:`skip` must be called.

    ``digest`` holds the file's last record, and so also shows how far the file has been read::

        empty             the last record has not been read, and more blocks may follow
        begins with "!"   the sender has given up the file; `check` raises
        anything else     all blocks have been read, and this is the sender's digest of them
    """

    def __init__(self, link: Link, count: Count = bool) -> None:
        self._link = link
        self._count = count
        permissions = link.read()  # Empty if the sender has given up immediately. The last record then follows.
        self.mode = int(permissions or b"0") & 0o777
        self.digest = "" if permissions else self._read_end()

    def check(self) -> None:
        """Raise ``OSError`` if the sender has given up the file."""
        if self.digest.startswith(_FAILED):
            cause, _, text = self.digest.removeprefix(_FAILED).partition(" ")
            raise Refused(Failure(Cause.__members__.get(cause, Cause.OTHER), text))

    def blocks(self, on_complete: Callable[[str], object] = bool) -> Iterator[memoryview]:
        """Yield the content, and then call ``on_complete`` with its digest; the default does nothing.

        Raise ``OSError`` unless the content is whole.
        """
        digest = xxh3_128()
        while block := self._next():
            digest.update(block)
            yield block
        self.check()
        if self.digest != digest.hexdigest():
            raise OSError("it was damaged on its way")
        on_complete(self.digest)

    def skip(self) -> None:
        """Read and discard the rest of the file, so that the link is at the next file."""
        while self._next():
            pass

    def _next(self) -> memoryview | None:
        """Return the next block; None at the end of the file."""
        if not self.digest:
            if block := self._link.read():
                self._count(len(block))
                return block
            self.digest = self._read_end()
        return None

    def _read_end(self) -> str:
        """Return the last record. If it is empty, it counts as a failure, because an empty ``digest`` means unread."""
        return str(self._link.read(), errors="replace") or _FAILED
