"""Sends only the new end of a large file that has grown while tasks run, such as the script's table of results.

The host appends to its copy, so its tasks see that grow as they would on one machine. Whatever goes wrong, the whole
file follows.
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
    request: Append
    blocks: list[bytes]


class Ends:
    """The part of one sending that concerns grown files. The threads of all hosts use it."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._last: dict[tuple[str, Stamp, Base], _End] = {}
        """The end that was last read, which the other hosts usually need too."""

    def send(self, remote: Remote, tree: Tree, name: str, stamp: Stamp) -> bool:
        """Bring a file of a host up to date if it only lacks its end, and return whether that has happened."""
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
        if remote.read_answer():
            return False
        remote.bases[name] = Base(end.request.digest, stamp)
        return True

    def _read(self, tree: Tree, name: str, stamp: Stamp, base: Base) -> _End:
        key = name, stamp, base
        with self._lock:
            if key not in self._last:
                self._last = {key: _read_end(tree, name, stamp, base)}
            return self._last[key]


def _may_have_grown(old: Stamp, new: Stamp) -> bool:
    if old.inode != new.inode:
        return False  # The script has replaced it, so no reader may see a part of the change.
    return old.size >= _MIN_FILE_BYTES and 0 < new.size - old.size <= _MAX_END_BYTES


def _read_end(tree: Tree, name: str, stamp: Stamp, base: Base) -> _End:
    """Return what a file has after its base. Raise ``OSError`` unless it begins with that."""
    records = tree.read(name, stamp)
    mode = int(next(records)) | stat.S_IRUSR
    beginning = xxh3_128()
    left = base.stamp.size
    blocks = []
    while block := next(records):
        beginning.update(block[:left])
        if rest := block[left:]:
            blocks.append(rest)
        left = max(left - len(block), 0)
    digest = next(records).decode()
    if beginning.hexdigest() != base.digest:
        raise Refused(CHANGED)
    end_digest = xxh3_128(b"".join(blocks)).hexdigest()
    return _End(Append(name, stamp, mode, digest, end_digest), blocks)
