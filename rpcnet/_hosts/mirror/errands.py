"""A background thread that repeats one kind of transfer on request, for the mirror, which copies files to other hosts.

Each request has a *moment*, a number that grows with time. One run covers all moments that were requested before it.
For example, if the moments 5, 6 and 7 are requested during the run for moment 4, only one more run follows, for 7.
"""

from __future__ import annotations

import threading
from collections.abc import Callable

_CHORE_INTERVAL = 1.0


class Errand:
    """Runs a job for the latest moment that was requested. The requests that come meanwhile share the next run.

    The thread lives as long as its executor, instead of being started on demand. An executor may run its last tasks
    while the program ends, and Python may start no thread then.

    Args:
        name: the name of the thread.
        job: takes the latest requested moment, and must not raise.
        chore: runs after each job, and once a second. By default it does nothing.
    """

    def __init__(self, name: str, job: Callable[[int], object], chore: Callable[[], object] = bool) -> None:
        self._job = job
        self._chore = chore
        self._requested = 0
        """The latest moment that was requested."""
        self._is_stopped = False
        self._news = threading.Event()
        self.start = threading.Thread(target=self._run, name=name, daemon=True).start

    def request(self, moment: int) -> None:
        """Ask for a run. Only one thread at a time may call this."""
        if moment > self._requested:
            self._requested = moment
            self._news.set()

    def stop(self) -> None:
        """Let the thread end after the run that has been requested, if any."""
        self._is_stopped = True
        self._news.set()

    def _run(self) -> None:
        served = 0
        while served < self._requested or not self._is_stopped:
            self._news.wait(_CHORE_INTERVAL)
            self._news.clear()
            if served < self._requested:
                served = self._requested
                self._job(served)
            self._chore()
