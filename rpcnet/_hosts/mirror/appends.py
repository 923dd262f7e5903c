"""Sends only the new end of a large file that has grown while tasks run, such as the script's table of results.

The *script* is the user's program, and a *host* runs its tasks on copies of its files. The script sends only the end if
the host's copy, its *base*, is exactly the beginning of the file. The host appends to its copy, so its tasks see the
file grow as they would on one machine. If anything goes wrong, the whole file is sent instead.

A *stamp* is a summary of a file's ``stat``, a *digest* is a hash of its content, and a ``Remote`` is the script's
connection to one host.
"""

from __future__ import annotations

import stat
import threading
from typing import NamedTuple

from xxhash import xxh3_128

from .decisions import Base
from .failures import CHANGED, Refused
from .messages import Append, write_request
from .remote import Remote
from .stamps import Stamp
from .tree import Tree

_MIN_FILE_BYTES = 1 << 20
"""A smaller file is not worth a round trip of its own."""
_MAX_END_BYTES = 8 << 20
"""Both sides have the end in memory, so that a transfer which breaks off leaves no part of it."""


class _End(NamedTuple):
    """The request that announces the end of a file, and the bytes of that end."""

    request: Append
    blocks: list[bytes]


class Ends:
    """Sends the ends of grown files during one transfer. The threads of all hosts share this object."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._last: dict[tuple[str, Stamp, Base], _End] = {}
        """The end that was last read, which the other hosts usually need too."""

    def send(self, remote: Remote, tree: Tree, name: str, stamp: Stamp) -> bool:
        """Send the end of a file if that is all that the host lacks. Return False if the whole file must be sent."""
        base = remote.bases.get(name)
        if base is None or not _may_have_grown(base.stamp, stamp):
            return False
        try:
            end = self._read(tree, name, stamp, base)
        except OSError:
            return False
        write_request(remote.link, end.request)
        for block in end.blocks:
            remote.link.write(block)
        remote.link.write(b"")
        remote.link.flush()
        if remote.read_answer():  # it lists the files that have failed
            return False
        remote.bases[name] = Base(end.request.digest, stamp)
        return True

    def _read(self, tree: Tree, name: str, stamp: Stamp, base: Base) -> _End:
        """Return the end of a file, and read it only once for all hosts with the same base."""
        key = name, stamp, base
        with self._lock:
            if key not in self._last:
                self._last = {key: _read_end(tree, name, stamp, base)}
            return self._last[key]


def _may_have_grown(old: Stamp, new: Stamp) -> bool:
    """Return whether two stamps of a file suggest that it was appended to, within the limits of size."""
    if old.inode != new.inode:
        return False  # The script has replaced it, so no reader may see a part of the change.
    return old.size >= _MIN_FILE_BYTES and 0 < new.size - old.size <= _MAX_END_BYTES


def _read_end(tree: Tree, name: str, stamp: Stamp, base: Base) -> _End:
    """Read the part of a file that follows its base. Raise ``OSError`` if the file does not begin with the base."""
    records = tree.read(name, stamp)  # the mode, the blocks, an empty block, and the digest
    mode = int(next(records)) | stat.S_IRUSR
    beginning = xxh3_128()
    base_bytes_left = base.stamp.size
    blocks = []
    while block := next(records):
        beginning.update(block[:base_bytes_left])
        if rest := block[base_bytes_left:]:
            blocks.append(rest)
        base_bytes_left = max(base_bytes_left - len(block), 0)
    digest = next(records).decode()
    if beginning.hexdigest() != base.digest:
        raise Refused(CHANGED)
    end_digest = xxh3_128(b"".join(blocks)).hexdigest()
    return _End(Append(name, stamp, mode, digest, end_digest), blocks)
