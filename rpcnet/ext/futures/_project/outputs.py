"""Warns where a mirror gives other results than one machine: with merged appends, and with paths in strings."""

from __future__ import annotations

import logging
import os
import re
from collections.abc import Iterable
from contextlib import suppress
from typing import TYPE_CHECKING

from rpcnet.ext.futures._pickles import Pickle

from .accesses import FileReport, Use
from .strays import AS_TEXT

if TYPE_CHECKING:
    from rpcnet._hosts.mirror.rounds import Mirror

log = logging.getLogger("rpcnet.client")
_MAX_NAMES = 100_000
_SEARCHED_BYTES = 64 << 10
_MERGED = (
    "tasks on several machines have appended the same text to %s, which now has it only once; each machine has its "
    "own copy of a mirrored file, so give each task its own, or return the data"
)
_TEXT_IN_TASK = f"a task has the path %r as text, which is not valid on %s; {AS_TEXT}"
_TEXT_IN_RESULT = f"a result has a path of the mirror on %s as text, which is not valid in the script; {AS_TEXT}"


class Outputs:
    """What the finished tasks of a round have reported. Each warning comes once."""

    def __init__(self, mirror: Mirror) -> None:
        self._mirror = mirror
        self._appended: set[str] = set()
        self._warned: set[str] = set()

    def note(self, report: FileReport, outcomes: Iterable[object]) -> None:
        """Note a chunk that has ended."""
        if len(self._appended) < _MAX_NAMES:
            self._appended.update(access.name for access in report.accesses if access.use is Use.APPEND)
        if report.untranslated:
            self._warn(_TEXT_IN_TASK, report.untranslated, report.host)
        first = next((each for each in outcomes if isinstance(each, Pickle)), None)
        prefix = self._mirror.remotes[report.host].prefix
        if first is not None and prefix and not self._mirror.project.translates_text:
            # Code objects have the names of their files.
            pattern = re.escape(os.fsencode(prefix)) + rb"(?![ -~]*\.py)"
            if re.search(pattern, first.pieces[0][:_SEARCHED_BYTES]):
                self._warn(_TEXT_IN_RESULT, report.host)

    def end_round(self) -> None:
        """Look for equal appends. Different ones are a conflict."""
        for name in sorted(self._appended & self._mirror.ledger.merged):
            with suppress(OSError):
                if os.path.getsize(name):  # an empty one is a lock
                    self._warn(_MERGED, self._mirror.project.shown(name))
        self._appended.clear()

    def _warn(self, text: str, *values: str) -> None:
        if text not in self._warned:
            self._warned.add(text)
            log.warning(text, *values)
