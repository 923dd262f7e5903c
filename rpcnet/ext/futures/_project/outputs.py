"""Warns of two cases in which tasks on hosts with ``mirror=`` give other results than they would on one machine.

Each host has its own copy of the mirrored files, in another directory than the user's program (the *script*). So:

* If tasks on two hosts append the same text to a file, the copies are equal, and the script's file gets it only once.
* An absolute path in a string is not valid on the other side, unless the executor has ``translate_text=True``.
"""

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
"""About how many appended files are remembered."""
_SEARCHED_BYTES = 64 << 10
"""How much of a result's pickle is searched for a path."""
_MERGED = (
    "tasks on several machines have appended the same text to %s, which now has it only once; each machine has its "
    "own copy of a mirrored file, so give each task its own, or return the data"
)
_TEXT_IN_TASK = f"a task has the path %r as text, which is not valid on %s; {AS_TEXT}"
_TEXT_IN_RESULT = f"a result has a path of the mirror on %s as text, which is not valid in the script; {AS_TEXT}"


class Outputs:
    """Checks the reports of finished tasks. Each warning is logged only once."""

    def __init__(self, mirror: Mirror) -> None:
        self._mirror = mirror
        self._appended: set[str] = set()
        """The files to which tasks have appended, since the executor was last idle."""
        self._warned: set[str] = set()
        """The templates of the warnings that were logged."""

    def note(self, report: FileReport, outcomes: Iterable[object]) -> None:
        """Check the tasks of one RPC call: the worker's report of their files, and the first of their results."""
        if len(self._appended) < _MAX_NAMES:
            self._appended.update(access.name for access in report.accesses if access.use is Use.APPEND)
        if report.untranslated:
            self._warn(_TEXT_IN_TASK, report.untranslated, report.host)
        first = next((outcome for outcome in outcomes if isinstance(outcome, Pickle)), None)
        prefix = self._mirror.remotes[report.host].prefix  # The directory of the host's copy, if it has one.
        if first is not None and prefix and not self._mirror.project.translates_text:
            # Search the pickle for that directory. The lookahead skips paths that go on to ".py" in printable
            # characters, because those are the file names of code objects.
            pattern = re.escape(os.fsencode(prefix)) + rb"(?![ -~]*\.py)"
            if re.search(pattern, first.pieces[0][:_SEARCHED_BYTES]):
                self._warn(_TEXT_IN_RESULT, report.host)

    def end_round(self) -> None:
        """When no task is left, warn of equal appends. The mirror itself reports different appends, as a conflict."""
        # `merged` has the files that several hosts have changed to the same content.
        for name in sorted(self._appended & self._mirror.ledger.merged):
            with suppress(OSError):
                if os.path.getsize(name):  # An empty file that is opened for appending is just a lock.
                    self._warn(_MERGED, self._mirror.project.shown(name))
        self._appended.clear()

    def _warn(self, text: str, *values: str) -> None:
        if text not in self._warned:
            self._warned.add(text)
            log.warning(text, *values)
