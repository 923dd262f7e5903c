"""When a worker process asks to be replaced: after a number of calls, or above a size of memory.

A successor would load the same values. So a loaded value that does not fit into a new process is reported as an error,
and the limit then applies to the rest of the memory. Its size is the growth of the process during its load.
"""

from __future__ import annotations

import logging
import re
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from rpcnet._handlers.loaded_entries import Entry

log = logging.getLogger("rpcnet.node")
_MIB = 1 << 20


class Wear:
    """Counts the calls of this process, and watches its memory.

    Args:
        max_calls: None for no limit.
        max_memory_bytes: of resident memory, without mapped files; None for no limit.
        report: takes the reason, and whether it deserves a warning; called once.
    """

    def __init__(
        self, max_calls: int | None, max_memory_bytes: int | None, report: Callable[[str, bool], None]
    ) -> None:
        self._max_calls = max_calls
        self._max_memory_bytes = max_memory_bytes
        self._report = report
        self._calls = self._bytes_at_start = 0
        self._loading: dict[Entry, int] = {}
        """The memory in use when each load began."""
        self._oversized: dict[Entry, int] = {}
        self._exempt_bytes = 0
        """The most that oversized values have taken together; an allocator may keep that for the next ones."""

    def count_call(self) -> None:
        """Count a call that starts."""
        self._calls += 1
        if self._calls == self._max_calls:
            self._wear_out(f"it has started {self._calls} calls", is_warning=False)

    def check_start(self) -> None:
        """Give up a limit for memory that is exceeded before the first call, as a successor would exceed it too."""
        if self._max_memory_bytes is None:
            return
        used = self._bytes_at_start = _resident_bytes()
        if used > self._max_memory_bytes:
            log.error(
                "a new worker process already uses %d MiB, so the limit of %d MiB does not apply to it; "
                "raise --max-memory (max_memory_bytes)",
                used // _MIB,
                self._max_memory_bytes // _MIB,
            )
            self._max_memory_bytes = None

    def note_load(self, entry: Entry) -> None:
        """Measure the memory at the start and at the end of a load."""
        if self._max_memory_bytes is None:
            return
        used = _resident_bytes()
        if not entry.is_open:
            self._loading[entry] = used
        elif self._bytes_at_start + (size := used - self._loading.pop(entry, used)) > self._max_memory_bytes:
            if not self._exempt_bytes:
                log.error(
                    "a value of %s takes %d MiB, which no worker process can hold within the limit of %d MiB, so it "
                    "does not count; raise --max-memory (max_memory_bytes)",
                    *(entry.cache.name, size // _MIB, self._max_memory_bytes // _MIB),
                )
            self._oversized = _without_closed(self._oversized) | {entry: size}
            together = min(sum(self._oversized.values()), used - self._bytes_at_start)  # loads can overlap
            self._exempt_bytes = max(self._exempt_bytes, together)

    def check_memory(self) -> None:
        """Measure the memory, if it has a limit. What a load adds only counts when it has ended."""
        if self._max_memory_bytes is None:
            return
        self._loading = _without_closed(self._loading)
        used = min([_resident_bytes(), *self._loading.values()])
        if used - self._exempt_bytes > self._max_memory_bytes:
            reason = f"it uses {used // _MIB} MiB of memory, and the limit is {self._max_memory_bytes // _MIB} MiB"
            self._wear_out(reason, is_warning=True)

    def _wear_out(self, reason: str, *, is_warning: bool) -> None:
        self._max_calls = self._max_memory_bytes = None
        self._report(reason, is_warning)


def _without_closed(sizes: dict[Entry, int]) -> dict[Entry, int]:
    return {entry: size for entry, size in sizes.items() if not entry.is_closed}


def _resident_bytes() -> int:
    """Return the resident memory of this process apart from mapped files; without ``/proc``, its peak with them."""
    if sys.platform == "win32":
        raise NotImplementedError
    with suppress(OSError):
        sizes = dict(re.findall(rb"(\w+):\s+(\d+) kB", Path("/proc/self/status").read_bytes()))
        if b"VmRSS" in sizes:
            return (int(sizes[b"VmRSS"]) - int(sizes.get(b"RssFile", 0))) * 1024
    import resource  # noqa: PLC0415 - Windows has no worker processes, but imports this file

    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * (1 if sys.platform == "darwin" else 1024)
