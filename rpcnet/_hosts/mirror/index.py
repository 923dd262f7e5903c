"""A host's records of the file versions that it has exchanged with the script, kept on disk between runs.

The *script* is the user's program, and a *host* runs its tasks on copies of its files. An *input* is a file that the
script has sent, and an *output* is a file that a task has written. A file that differs from its record has been changed
by a task. The records are in the file ``index``, and recent additions are in a journal, the file ``arriving``.

A version of a file passes through these methods of :class:`Index`::

    input:   announce -> the file appears on the host -> add_input
    output:  the script takes the file -> add_output -> the script flushes its copy -> commit

The rules of this file:

* The records on disk may be out of date, since the process can die at any time. A file without a record counts as an
  output and goes to the script, which is the safe mistake.
* But then an input without a record would come back after the script has deleted it. So each input is noted in the
  journal before the file appears on the host.
* A power cut could leave the script with an empty copy of an output. That would count as a change, and would replace
  the host's good copy. So an output is only stored as delivered once the script has *committed* it, which means that
  the script has flushed its copy to the disk.
* The journal is merged into the index when it has become half as long as the index, and at the end of a run.
"""

from __future__ import annotations

import contextlib
import json
import os
from pathlib import Path
from typing import NamedTuple

from .stamps import NEVER, Stamp
from .tree import Tree

_SHORT_JOURNAL = 1000
"""A journal with at most this many changes is not worth merging during a run."""


class Record(NamedTuple):
    """The last exchanged version of a file, with the stamps (summaries of ``stat``) that it has had on both sides."""

    digest: str
    """The hash of the content."""
    script_stamp: Stamp
    stamp: Stamp
    """The stamp of the host's copy."""
    mode: int
    """The permissions on the host. The index stores them as ``STAMP/MODE``. If rpcnet 0.7.0 reads that, it takes the
    whole text for the stamp, and merely concludes that the file may have changed."""


class Index:
    """The records of one tree.

    A full disk must not keep outputs from leaving the host, so a failed write only raises in :meth:`announce`.
    """

    def __init__(self, directory: Path, tree: Tree) -> None:
        self._directory = directory
        self.records: dict[str, Record] = {}
        self._uncommitted: set[str] = set()
        """The outputs that the script has taken, but has not flushed yet."""
        self._journal: int | None = None
        self._unsaved = 0
        """The number of changes that the file ``index`` lacks."""
        with contextlib.suppress(FileNotFoundError, ValueError, TypeError):
            self._load(tree)
        self._recover(tree)

    def _load(self, tree: Tree) -> None:
        for name, (digest, script_stamp, stored) in json.loads((self._directory / "index").read_bytes()).items():
            stamp, _, mode = stored.partition("/")
            if not mode:  # rpcnet 0.7.0 has written this index, without modes. Take the mode that the file has now.
                self._unsaved += 1
                with contextlib.suppress(OSError):
                    mode = tree.mode(name)
            self.records[name] = Record(digest, Stamp(script_stamp), Stamp(stamp), int(mode or 0))

    def _recover(self, tree: Tree) -> None:
        """Apply the journal of a process that has died. An entry only counts if the file really has that content."""
        with contextlib.suppress(FileNotFoundError), (self._directory / "arriving").open("rb") as lines:
            for line in lines:
                self._unsaved += 1
                with contextlib.suppress(OSError, ValueError):
                    name, digest, script_stamp = json.loads(line)
                    if (stamp := tree.stamp(name)) is not None and tree.digest(name, stamp) == digest:
                        self.records[name] = Record(digest, Stamp(script_stamp), stamp, tree.mode(name))
        self.save()

    def announce(self, name: str, script_stamp: Stamp, digest: str) -> None:
        """Note in the journal that the script has a version: an input that is arriving, or a committed output."""
        if self._journal is None:
            self._journal = os.open(self._directory / "arriving", os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
        os.write(self._journal, f'\n[{json.dumps(name)},"{digest}","{script_stamp}"]'.encode())

    def add_input(self, name: str, record: Record) -> None:
        """Record an input that has arrived. :meth:`announce` has already put it into the journal."""
        self.records[name] = record
        self._unsaved += 1

    def add_output(self, name: str, record: Record) -> None:
        """Record an output that the script has taken. On disk, it does not count as delivered until :meth:`commit`."""
        self.records[name] = record
        self._uncommitted.add(name)

    def remove(self, name: str) -> None:
        self.records.pop(name, None)
        self._uncommitted.discard(name)
        self._unsaved += 1

    def commit(self) -> None:
        """Store the records of the outputs, which the script has flushed."""
        names = self._uncommitted
        self._uncommitted = set()
        self._unsaved += len(names)
        if self.save_if_long():
            return
        with contextlib.suppress(OSError):
            for name in names:
                self.announce(name, self.records[name].script_stamp, self.records[name].digest)

    def save_if_long(self) -> bool:
        """Merge the journal if it is long enough to be worth rewriting the index. Return whether it was."""
        is_long = self._unsaved > max(len(self.records) // 2, _SHORT_JOURNAL)
        if is_long:
            self.save()
        return is_long

    def save(self) -> None:
        """Merge the journal into the index, and close it."""
        if self._journal is not None:
            os.close(self._journal)
            self._journal = None
        if not (self._unsaved or self._uncommitted):  # Uncommitted outputs are stored too; see `_stored`.
            return
        stored = {name: self._stored(name, record) for name, record in self.records.items()}
        with contextlib.suppress(OSError):
            (self._directory / "index.new").write_text(json.dumps(stored), encoding="ascii")
            (self._directory / "index.new").replace(self._directory / "index")
            self._unsaved = 0
            (self._directory / "arriving").unlink()

    def _stored(self, name: str, record: Record) -> tuple[str, str, str]:
        """Return a record in the form of the file ``index``: the digest, the script's stamp, and ``STAMP/MODE``."""
        stamp = record.stamp
        if name in self._uncommitted and not stamp.is_directory:
            # The script's copy may not survive a power cut. `NEVER` matches no file, so the next run reports the file
            # again. `script_stamp` is kept, because it identifies the script's copy as the one that came from this
            # host, which a newer version may replace. A directory has no content that could be lost.
            stamp = NEVER
        return record.digest, record.script_stamp, f"{stamp}/{record.mode}"
