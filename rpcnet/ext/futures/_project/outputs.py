"""Warns of mirrored outputs that the script gets otherwise than on one machine: late, merged, or by a host's path."""

from __future__ import annotations

import functools
import logging
import os
import re
import sys
import threading
import weakref
from collections.abc import Iterable
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from rpcnet.ext.futures._pickles import Pickle

from .accesses import Area, FileReport, Use

if TYPE_CHECKING:
    from rpcnet._hosts.mirror.rounds import Mirror

log = logging.getLogger("rpcnet.client")
_MAX_NAMES, _SEARCHED_BYTES = 100_000, 64 << 10
_TOO_EARLY = (
    "the script has opened %s before the version that a task has written on %s came back; mirror= fetches outputs "
    "with the last outstanding result, so wait for all results first, as with list(pool.map(...))"
)
_MERGED = (
    "tasks on several machines have appended the same text to %s, which now has it only once; each machine has its "
    "own copy of a mirrored file, so give each task its own, or return the data"
)
_AS_TEXT = (
    "a result has a path of the mirror on %s as text, which is not valid on the script's machine; "
    "return a pathlib.Path or a relative path"
)
_waiting: weakref.WeakValueDictionary[str, Outputs] = weakref.WeakValueDictionary()
"""The outputs of finished tasks that are still on their hosts, for all executors."""


class Outputs:
    """What the finished tasks of a round have written. Each warning comes once."""

    def __init__(self, mirror: Mirror) -> None:
        self._mirror = mirror
        self._writers: dict[str, str] = {}
        self._appenders: dict[str, set[str]] = {}
        self._warned: set[str] = set()
        self._fetcher: int | None = None
        """The thread that ends the round, and reads files itself."""

    def note(self, report: FileReport, outcomes: Iterable[object]) -> None:
        """Note a chunk that has ended."""
        self._mirror.note_result(report.host)
        for use, name, _, area, _ in report.accesses:
            if area is Area.MIRROR and use in (Use.WRITE, Use.APPEND) and len(self._writers) < _MAX_NAMES:
                self._writers[name], _waiting[name] = report.host, self
                if use is Use.APPEND:
                    self._appenders.setdefault(name, set()).add(report.host)
                _watch_script()
        first = next((each for each in outcomes if isinstance(each, Pickle)), None)
        if first is not None and (prefix := self._mirror.prefix_of(report.host)):
            # Code objects have the names of their files.
            pattern = re.escape(os.fsencode(prefix)) + rb"(?![ -~]*\.py)"
            if re.search(pattern, first.pieces[0][:_SEARCHED_BYTES]):
                self._warn(_AS_TEXT, report.host)

    def fetch(self) -> list[str]:
        """End the round of the mirror, and return its problems."""
        shared = [
            name
            for name, hosts in self._appenders.items()
            if len(hosts) > 1 or self._mirror.is_outdated(min(hosts), name)  # the other one may work in place
        ]
        self._fetcher = threading.get_ident()
        try:
            problems = self._mirror.end_round()
        finally:
            self.forget()
        for name in () if problems else shared:  # different texts are a conflict
            with suppress(OSError):
                if os.path.getsize(name):  # an empty one is a lock
                    self._warn(_MERGED, self._mirror.project.shown(name))
        return problems

    def forget(self) -> None:
        """Stop watching the outputs of this round."""
        for name in self._writers:
            _waiting.pop(name, None)
        self._writers, self._appenders, self._fetcher = {}, {}, None

    def note_opened(self, name: str) -> None:
        if (host := self._writers.get(name)) and threading.get_ident() != self._fetcher:
            self._warn(_TOO_EARLY, self._mirror.project.shown(name), host)

    def _warn(self, text: str, *values: str) -> None:
        if text not in self._warned:
            self._warned.add(text)
            log.warning(text, *values)


@functools.cache
def _watch_script() -> None:
    """Unlike a wrapper of ``open``, an audit hook changes nothing that the script can see."""
    sys.addaudithook(_on_event)


def _on_event(event: str, arguments: tuple[Any, ...]) -> None:
    if event == "open" and _waiting:
        with suppress(TypeError, ValueError, OSError):
            path, mode, _ = arguments
            name = os.path.abspath(os.fsdecode(path))
            if "r" in mode and (outputs := _waiting.get(name)):  # `os.open` has no mode
                outputs.note_opened(name)
