"""Decides when a worker process is *worn out* and asks to be replaced: after ``max_calls``, or above a memory limit.

This runs in the worker process. A ``@loaded`` value is something costly, such as a model, that a service loads on
demand and caches; an ``Entry`` stands for one such value. Its size is the growth of the process during its load.

Replacing a process only helps if its successor stays below the memory limit. But the successor would load the same
values. So if a value does not fit even into a new process, it is *oversized*: an error is logged, and the limit then
only applies to the rest of the memory. Otherwise the process would be replaced again and again.
"""

from __future__ import annotations

import logging
import re
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from rpcnet._handlers.loaded.loaded_entries import Entry

log = logging.getLogger("rpcnet.node")
_MIB = 1 << 20


class Wear:
    """Counts the calls of this process, and watches its memory.

    Args:
        max_calls: the limit of started calls; None for no limit.
        max_memory_bytes: the limit of resident memory, without mapped files; None for no limit.
        report: is called once, when the process is worn out. It takes the reason, and whether that deserves a warning.
    """

    def __init__(
        self, max_calls: int | None, max_memory_bytes: int | None, report: Callable[[str, bool], None]
    ) -> None:
        self._max_calls = max_calls
        self._max_memory_bytes = max_memory_bytes
        self._report = report
        self._calls = 0
        self._bytes_at_start = 0
        """The memory in use before the first call, which a successor would use too."""
        self._loading: dict[Entry, int] = {}
        """For each value that is being loaded: the memory in use when its load began."""
        self._oversized: dict[Entry, int] = {}
        """The size of each oversized value."""
        self._exempt_bytes = 0
        """The memory that does not count: the most that oversized values have ever taken together.

        It never decreases, because an allocator may keep the memory of a closed value for the next values.
        """

    def count_call(self) -> None:
        """Count a call towards ``max_calls``."""
        self._calls += 1
        if self._calls == self._max_calls:
            self._wear_out(f"it has started {self._calls} calls", is_warning=False)

    def check_start(self) -> None:
        """Drop the memory limit if it is exceeded before the first call, because a successor would exceed it too."""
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
        """Measure the size of a value. This is called at the start of its load, and again at the end."""
        if self._max_memory_bytes is None:
            return
        used = _resident_bytes()
        if not entry.is_open:  # the load begins
            self._loading[entry] = used
            return
        size = used - self._loading.pop(entry, used)
        if self._bytes_at_start + size > self._max_memory_bytes:
            if not self._exempt_bytes:  # This is the first oversized value.
                log.error(
                    "a value of %s takes %d MiB, which no worker process can hold within the limit of %d MiB, so it "
                    "does not count; raise --max-memory (max_memory_bytes)",
                    entry.cache.name,
                    size // _MIB,
                    self._max_memory_bytes // _MIB,
                )
            self._oversized = _without_closed(self._oversized) | {entry: size}
            # If loads overlap, their sizes include each other, so the sum can exceed the real growth.
            together = min(sum(self._oversized.values()), used - self._bytes_at_start)
            self._exempt_bytes = max(self._exempt_bytes, together)

    def check_memory(self) -> None:
        """Report the process as worn out if it is above the memory limit."""
        if self._max_memory_bytes is None:
            return
        self._loading = _without_closed(self._loading)
        # During a load, count only the memory from before it, because the value may turn out to be oversized.
        used = min([_resident_bytes(), *self._loading.values()])
        if used - self._exempt_bytes > self._max_memory_bytes:
            reason = f"it uses {used // _MIB} MiB of memory, and the limit is {self._max_memory_bytes // _MIB} MiB"
            self._wear_out(reason, is_warning=True)

    def _wear_out(self, reason: str, *, is_warning: bool) -> None:
        self._max_calls = self._max_memory_bytes = None  # so that nothing is reported again
        self._report(reason, is_warning)


def _without_closed(sizes: dict[Entry, int]) -> dict[Entry, int]:
    return {entry: size for entry, size in sizes.items() if not entry.is_closed}


def _resident_bytes() -> int:
    """Return the resident memory of this process, without mapped files.

    On a system without ``/proc``, return the peak of the resident memory instead, which includes mapped files.
    """
    if sys.platform == "win32":
        raise NotImplementedError
    with suppress(OSError):
        sizes = dict(re.findall(rb"(\w+):\s+(\d+) kB", Path("/proc/self/status").read_bytes()))
        if b"VmRSS" in sizes:
            return (int(sizes[b"VmRSS"]) - int(sizes.get(b"RssFile", 0))) * 1024
    import resource  # noqa: PLC0415 - Windows has no worker processes, but imports this file

    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    return peak if sys.platform == "darwin" else peak * 1024  # macOS reports bytes, and other systems KiB
