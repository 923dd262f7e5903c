"""When a worker process asks to be replaced: after a number of calls, or above a size of memory."""

from __future__ import annotations

import mmap
import sys
from collections.abc import Callable
from pathlib import Path

_MIB = 1 << 20


class Wear:
    """Counts the calls of this process, and watches its memory.

    Args:
        max_calls: None for no limit.
        max_memory_bytes: of resident memory; None for no limit.
        report: takes the reason, and whether it deserves a warning; called once.
    """

    def __init__(
        self, max_calls: int | None, max_memory_bytes: int | None, report: Callable[[str, bool], None]
    ) -> None:
        self._max_calls, self._max_memory_bytes, self._report = max_calls, max_memory_bytes, report
        self._calls = 0

    def count_call(self) -> None:
        """Count a call that starts."""
        self._calls += 1
        if self._calls == self._max_calls:
            self._wear_out(f"it has started {self._calls} calls", is_warning=False)

    def check_memory(self) -> None:
        """Measure the memory, if it has a limit."""
        if self._max_memory_bytes is not None and (used := _resident_bytes()) > self._max_memory_bytes:
            reason = f"it uses {used // _MIB} MiB of memory, and the limit is {self._max_memory_bytes // _MIB} MiB"
            self._wear_out(reason, is_warning=True)

    def _wear_out(self, reason: str, *, is_warning: bool) -> None:
        self._max_calls = self._max_memory_bytes = None
        self._report(reason, is_warning)


def _resident_bytes() -> int:
    """Return the resident memory of this process; without ``/proc``, the most that it has had."""
    if sys.platform == "win32":
        raise NotImplementedError
    try:
        return int(Path("/proc/self/statm").read_bytes().split()[1]) * mmap.PAGESIZE
    except OSError:
        import resource  # noqa: PLC0415 - Windows has no worker processes, but imports this file

        return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * (1 if sys.platform == "darwin" else 1024)
