"""Warns of failed tasks whose exceptions nobody has read.

That happens, for example, if a program calls ``map`` only for the files that its tasks write, and ignores the results.

The user's program (the *script*) may still read its futures after the executor's ``with`` block. So the shutdown only
reports failures whose future or iterator no longer exists. The end of the program reports the rest.

The failures of one future or ``map`` wait in ``UnreadFailures._open``, until a *sweep* finds one of these cases:

* The script has read an error. The failures are forgotten.
* The future or iterator has been freed, or the program is ending. The failures are added to ``_machines`` and
  ``_first``, from which the next ``report`` makes its warning.
"""

from __future__ import annotations

import atexit
import logging
import os
import threading
import weakref
from collections import Counter
from collections.abc import Callable

log = logging.getLogger("rpcnet.client")
_MAX_TEXT = 500
"""The most characters of an error that the warning quotes."""


class Failures:
    """The failed tasks of one future or one ``map``."""

    __slots__ = ("first", "is_read", "machines", "reader")

    def __init__(self, *, is_read: bool = False) -> None:
        self.reader: Callable[[], object] | None = None
        """A weak reference to the future or the iterator, once that exists."""
        self.is_read = is_read
        """Whether the script has seen an error of these tasks, or has said that it wants no further results."""
        self.machines: dict[str, int] = {}
        """How many tasks have failed on each machine."""
        self.first = ""
        """The summary of the first error."""

    def read_through(self, reader: object) -> None:
        """Note the future or iterator through which the script could still get these errors."""
        self.reader = weakref.ref(reader)


class UnreadFailures:
    """Collects the failures of one executor. Any thread may use it."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._pid = os.getpid()
        self._open: list[Failures] = []
        """The failures that the script may still read."""
        self._sweep_at = 64
        """The length of ``_open`` at which it is swept next."""
        self._machines = Counter[str]()
        """How many failures on each machine will never be read."""
        self._first = ""
        """The summary of the first error that will never be read."""

    def add(self, failures: Failures, machine: str, summary: str, count: int = 1) -> None:
        """Note failed tasks."""
        with self._lock:
            if not failures.machines:  # `machines` is empty at first, and again after a sweep has counted them.
                failures.first = summary[:_MAX_TEXT]
                self._open.append(failures)
            failures.machines[machine] = failures.machines.get(machine, 0) + count
            if len(self._open) >= self._sweep_at:
                # Sweep when the list has doubled, so that it stays short at a constant cost for each failure.
                self._sweep(is_final=False)
                self._sweep_at = 2 * len(self._open) + 64

    def _sweep(self, *, is_final: bool) -> None:
        """Forget the failures that were read, and count those that never will be."""
        unread = [failures for failures in self._open if not failures.is_read]
        self._open = []
        for failures in unread:
            # Once the future or iterator has been freed, its weak reference is dead, and nobody can read the errors.
            if is_final or (failures.reader is not None and failures.reader() is None):
                self._machines.update(failures.machines)
                self._first = self._first or failures.first
                failures.machines = {}
            else:
                self._open.append(failures)

    def report(self, *, is_final: bool = False) -> None:
        """Log one warning for all failures that will never be read, after the executor's last task has ended.

        With ``is_final``, the program is ending, so that includes the failures whose futures still exist.
        """
        if os.getpid() != self._pid:  # A forked child must not repeat its parent's warning.
            return
        with self._lock:
            self._sweep(is_final=is_final)
            machines = self._machines
            first = self._first
            self._machines = Counter()
            self._first = ""
            if self._open:
                _undecided.append(self)
        if machines:
            log.warning(
                "%d of the executor's tasks failed on %s, and the script has not read their results; the first error "
                "was %s; to get the exceptions, iterate over the results of map(), or call result() on each future",
                machines.total(),
                ", ".join(machines),
                first,
            )


_undecided: list[UnreadFailures] = []
"""The executors that have ended with failures which the script may still read."""


@atexit.register
def _report_the_rest() -> None:
    while _undecided:
        _undecided.pop(0).report(is_final=True)
