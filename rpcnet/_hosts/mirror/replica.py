"""A host's copy of the mirrored files, and its record of what the script has.

The rules of this file:

* A file is only replaced or removed while it equals its record. Anything else that must go is moved to ``kept``.
* The index may be older than the files, since the process can die at any time. A file without its record counts as an
  output, which is the safe mistake. But an input that the script then deletes would return, so each one is noted in
  ``arriving`` before it gets its name.
"""

from __future__ import annotations

import contextlib
import functools
import json
import os
import shutil
import tempfile
import time
from collections.abc import Container, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from rpcnet._hosts.keeper.copies import is_copied
from rpcnet._hosts.project import Project, is_within

from .decisions import DIRECTORY, OTHER, Origin
from .link import Link
from .transfer import Arrival, send_file
from .tree import CHANGED, PARTIAL, Tree, let_a_tick_pass, reason_of, time_of

HELD = "the host has a version that has not come back"
_LAST_COMPARISON = 1.0
"""Seconds for reading a tmpfs while the script waits for the host to end. The next run reads all of it."""


class Record(NamedTuple):
    """The base of a file, with the stamps that it has had on both sides."""

    digest: str
    script_stamp: str
    stamp: str


class _Found(NamedTuple):
    digest: str
    stamp: str
    origin: Origin


class Replica:
    """The directory of a slot. The public methods with a ``tree`` are the requests of the script."""

    def __init__(self, directory: Path, project: Project) -> None:
        self._directory, self._project = directory, project
        self.prefix = str(directory / "tree")
        self.records: dict[str, Record] = {}
        self._found: dict[str, _Found] = {}
        """The changes that were last reported."""
        self._doubt = Origin.INHERITED
        self._moved: list[str] = []
        self._kept = ""
        Path(self.prefix).mkdir(exist_ok=True)
        with contextlib.suppress(FileNotFoundError, ValueError, TypeError):
            self.records = {
                name: Record(*each) for name, each in json.loads((directory / "index").read_bytes()).items()
            }
        self._recover()

    def _recover(self) -> None:
        with contextlib.suppress(FileNotFoundError), (self._directory / "arriving").open("rb") as lines:
            with self.tree() as tree:
                for line in lines:
                    with contextlib.suppress(OSError, ValueError):
                        name, digest, script_stamp = json.loads(line)
                        if (stamp := tree.stamp(name)) is not None and tree.digest(name, stamp) == digest:
                            self.records[name] = Record(digest, script_stamp, stamp)
            self._save()

    def _save(self) -> None:
        with contextlib.suppress(OSError):  # a full disk must not keep outputs from leaving it
            (self._directory / "index.new").write_text(json.dumps(self.records), encoding="ascii")
            (self._directory / "index.new").replace(self._directory / "index")
            (self._directory / "arriving").unlink()

    def tree(self) -> Tree:
        return Tree(self._project, self.prefix)

    # --- to the script

    def changes(self, tree: Tree, *, has_lost_a_task: bool, unfinished: Container[str] = ()) -> dict[str, Any]:
        """Return the files that differ from their records, the missing ones, and why others cannot come back."""
        self._doubt = max(self._doubt, Origin.INTERRUPTED if has_lost_a_task else Origin.FINISHED)
        stamps, others = tree.scan(self._digests)
        changed, failed, modes = self._changed(stamps), {}, {}
        before, self._found = self._found, {}
        let_a_tick_pass(changed.values())
        for name, stamp in changed.items():
            try:
                if stamp == DIRECTORY:
                    modes[name] = tree.mode(name)
                doubt = max(self._doubt, Origin.INTERRUPTED) if name in unfinished else self._doubt
                is_known = name in before and before[name].stamp == stamp
                self._found[name] = before[name] if is_known else _Found(tree.digest(name, stamp), stamp, doubt)
            except OSError as error:
                failed[name] = reason_of(error)
        for name in others:
            failed[name] = "it is a link or a special file"
            with contextlib.suppress(OSError):  # or every later run would fail too
                failed[name] += f", and was moved to {self._keep(name)!r}"
                self._moved.pop()
        files = {name: (*found, self._is_written(name, found.stamp)) for name, found in self._found.items()}
        missing, origin = list(self.records.keys() - stamps.keys()), self._doubt
        if CHANGED not in failed.values():
            self._doubt = Origin.FINISHED
        return {"files": files, "missing": missing, "origin": origin, "failed": failed, "modes": modes}

    def _digests(self, name: str, stamp: str) -> set[str]:
        return {each.digest for each in (self.records.get(name), self._found.get(name)) if each and each.stamp == stamp}

    def _changed(self, stamps: Mapping[str, str]) -> dict[str, str]:
        get = self.records.get
        return {name: stamp for name, stamp in stamps.items() if (record := get(name)) is None or record.stamp != stamp}

    def _is_written(self, name: str, stamp: str) -> bool:
        return name not in self.records or time_of(self.records[name].stamp) != time_of(stamp)

    def send(self, tree: Tree, link: Link, names: Iterable[str]) -> None:
        for name in names:
            send_file(link, tree, name, self._found[name].stamp)

    def settle(self, script_stamps: Mapping[str, str | None]) -> None:
        """Note that the script has taken some of the reported changes. None stands for a missing file."""
        for name, script_stamp in script_stamps.items():
            if script_stamp is None:
                self.records.pop(name, None)
            else:
                found = self._found.pop(name)
                self.records[name] = Record(found.digest, script_stamp, found.stamp)
        self._save()

    # --- from the script

    def remove(self, tree: Tree, names: Iterable[str]) -> dict[str, str]:
        """Remove what the script no longer has, and return the reasons for those that stay."""
        failed: dict[str, str] = {}
        for name in names:
            try:
                stamp = self._replaceable(tree, name)
                if stamp == DIRECTORY:
                    self._remove_directory(tree, name)
                elif stamp is not None:
                    tree.remove(name, stamp)
                self.records.pop(name, None)
            except OSError as error:
                failed[name] = reason_of(error)
        self._save()
        return failed

    def _remove_directory(self, tree: Tree, name: str) -> None:
        shutil.rmtree(f"{self.prefix}{name}/__pycache__", ignore_errors=True)
        left = list(Path(self.prefix + name).iterdir())
        if not all(self._project.skips(f"{name}/{each.name}", is_directory=each.is_dir()) for each in left):
            raise OSError(HELD)
        for each in left:
            self._keep(f"{name}/{each.name}")
        tree.remove(name, DIRECTORY)

    def receive(self, tree: Tree, link: Link, entries: Sequence[Sequence[Any]]) -> dict[str, str]:
        """Store the script's files, and return the reasons for those that have failed.

        An entry has a name and a stamp. If the content is still the base, it has the permissions, and no file follows.
        """
        failed: dict[str, str] = {}
        with contextlib.closing(_Journal(self._directory / "arriving")) as journal:
            for name, script_stamp, mode in entries:
                arrival = Arrival(link) if mode is None and script_stamp != DIRECTORY else None
                try:
                    self.records[name] = self._store(tree, journal, name, script_stamp, arrival or mode)
                except OSError as error:
                    failed[name] = reason_of(error)
                    if arrival is not None:
                        arrival.skip()
        self._save()
        let_a_tick_pass(self.records[name].stamp for name, *_ in entries if name not in failed)
        return failed

    def _store(self, tree: Tree, journal: _Journal, name: str, script_stamp: str, news: Arrival | int | None) -> Record:
        """Store a file, only its time and its permissions, or a directory."""
        old = tree.stamp(name) if news is None else self._replaceable(tree, name)
        if old is not None and (old == DIRECTORY) != (news is None):
            raise OSError(HELD)
        if news is None:
            journal.note(name, DIRECTORY, DIRECTORY)
            tree.make_directory(name)
            return Record(DIRECTORY, DIRECTORY, DIRECTORY)
        if isinstance(news, int):
            return Record(self.records[name].digest, script_stamp, tree.touch(name, time_of(script_stamp), news))
        if old is not None and tree.is_being_written(name):
            raise OSError("a process there still has its old version open for writing")
        blocks = news.blocks(functools.partial(journal.note, name, script_stamp))
        stamp = tree.write(name, blocks, news.mode, time_of(script_stamp), replaces=old)
        return Record(news.digest, script_stamp, stamp)

    def _replaceable(self, tree: Tree, name: str) -> str | None:
        """Return the stamp of a name, or raise ``OSError`` if the script has never had its content."""
        stamp, record = tree.stamp(name), self.records.get(name)
        if stamp is None or (
            record is not None
            and ((stamp == record.stamp and not tree.is_in_memory(name)) or tree.digest(name, stamp) == record.digest)
        ):
            return stamp
        raise OSError(HELD)

    # --- before and after a run

    def drop_unlisted(self) -> None:
        """Remove the copies of what only an earlier run has mirrored."""
        mirrors = self._project.mirrors
        names = [name for name, each in self.records.items() if not mirrors(name, is_directory=each.stamp == DIRECTORY)]
        with self.tree() as tree:
            for name in sorted(names, reverse=True):
                with contextlib.suppress(OSError):
                    if (stamp := self._replaceable(tree, name)) is not None:
                        tree.remove(name, stamp)
                with contextlib.suppress(OSError):
                    if tree.stamp(name) not in (None, DIRECTORY, OTHER):
                        self._keep(name)
                del self.records[name]
        if names:
            self._save()

    def sweep(self, directory: str = "") -> None:
        """Remove the code, and move away all else that is not mirrored, so that no later task finds it."""
        for path in list(Path(self.prefix + directory).iterdir()):
            name = f"{directory}/{path.name}"
            if is_within(name, self._project.mirrored):
                continue
            with contextlib.suppress(OSError):
                if path.is_dir() and not path.is_symlink():
                    self.sweep(name)
                    path.rmdir()
                elif is_copied(path) or PARTIAL.fullmatch(path.name):
                    path.unlink()
                else:
                    self._keep(name)

    def _keep(self, name: str) -> str:
        with self.tree() as tree:
            if name.rpartition("/")[0] and tree.stamp(name.rpartition("/")[0]) != DIRECTORY:
                raise OSError(HELD)  # a link leads to it
        if not self._kept or os.path.lexists(self._kept + name):
            (self._directory / "kept").mkdir(exist_ok=True)
            self._kept = tempfile.mkdtemp(prefix=time.strftime("%Y%m%d-%H%M%S-"), dir=self._directory / "kept")
        os.makedirs(os.path.dirname(self._kept + name), exist_ok=True)
        os.rename(self.prefix + name, self._kept + name)
        self._moved.append(self._kept + name)
        return self._kept + name

    def take_notices(self, hint: str = "add their paths to mirror= to get such files back") -> list[str]:
        moved, self._moved = self._moved, []
        return [f"{len(moved)} of the tasks' files stay on this host, such as {each!r}; {hint}" for each in moved[:1]]

    def unfetched(self) -> list[str]:
        until = time.monotonic() + _LAST_COMPARISON
        with self.tree() as tree:
            found = tree.scan(lambda name, stamp: self._digests(name, stamp) if time.monotonic() < until else set())
        return list(self._changed(found.stamps))


class _Journal:
    """The file ``arriving``. It is opened late, so that a full disk is the failure of a file."""

    def __init__(self, path: Path) -> None:
        self._path, self._descriptor = path, -1

    def note(self, name: str, script_stamp: str, digest: str) -> None:
        if self._descriptor < 0:
            self._descriptor = os.open(self._path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
        os.write(self._descriptor, f'\n[{json.dumps(name)},"{digest}","{script_stamp}"]'.encode())

    def close(self) -> None:
        if self._descriptor >= 0:
            os.close(self._descriptor)
