"""Tools for all benchmarks: the resource usage of a process, quantiles, medians, and a description of the machine.

A server or load program prints only JSON objects on standard output, one per line. A load prints a :class:`Load` when
it is done.
"""

from __future__ import annotations

import contextlib
import datetime as dt
import os
import platform
import resource
import statistics
import struct
import sys
import time
import tracemalloc
from collections.abc import Callable, Iterable, Sequence
from importlib import metadata
from pathlib import Path
from typing import Any

import attrs

__all__ = [
    "Load",
    "Meter",
    "Moment",
    "Side",
    "Usage",
    "busy_seconds",
    "descendants",
    "family_cpu_seconds",
    "machine",
    "median_load",
    "process_cpu_seconds",
    "quantile",
    "steal",
    "usage",
    "versions",
]

_USAGE = struct.Struct("!dQQ")


@attrs.frozen
class Usage:
    """The resource usage of one process so far."""

    cpu_seconds: float
    """Processor time, user and system, of all threads."""
    rss_bytes: int
    """Resident memory now."""
    heap_bytes: int
    """The memory that tracemalloc counts; 0 if it is off."""

    def pack(self) -> bytes:
        """Return the figures as bytes, for peers that carry only bytes."""
        return _USAGE.pack(self.cpu_seconds, self.rss_bytes, self.heap_bytes)

    @classmethod
    def unpack(cls, data: bytes) -> Usage:
        """Read the result of :meth:`pack`."""
        return cls(*_USAGE.unpack(data))


@attrs.frozen
class Side:
    """The resource usage of one process during the measurement."""

    cpu_seconds: float
    """Processor time."""
    rss_bytes: int
    """Resident memory at the end."""
    rss_growth: int
    """The growth of resident memory."""
    heap_growth: int
    """The growth of the memory that tracemalloc counts; 0 if it is off."""

    @classmethod
    def between(cls, before: Usage, after: Usage) -> Side:
        """Return the usage between two moments."""
        return cls(
            after.cpu_seconds - before.cpu_seconds,
            after.rss_bytes,
            after.rss_bytes - before.rss_bytes,
            after.heap_bytes - before.heap_bytes,
        )


@attrs.frozen
class Load:
    """The result of one load."""

    count: int
    """The calls, messages or connections that completed correctly during the measurement."""
    seconds: float
    """The measured time."""
    p50: float | None
    """The median seconds of a call or connection; None if they are not timed individually."""
    p99: float | None
    """The 99th percentile of the same."""
    client: Side
    """The client's process."""
    server: Side
    """The server's process."""

    @classmethod
    def from_json(cls, data: dict[str, Any]) -> Load:
        """Return the load that ``attrs.asdict`` turned into this data."""
        return cls(**{**data, "client": Side(**data["client"]), "server": Side(**data["server"])})

    @property
    def rate(self) -> float:
        """The count per second."""
        return self.count / self.seconds


@attrs.define(eq=False)
class Meter:
    """Counts the work between :meth:`start` and :meth:`stop`, and discards earlier timings."""

    durations: list[float] = attrs.field(factory=list)
    """Seconds of each call or connection that is timed."""
    count: int = 0
    """The number of operations that are not timed individually."""
    _began: float = 0.0
    _seconds: float = 0.0
    _timed: int = 0
    _before: tuple[Usage, Usage] | None = None
    _after: Usage | None = None

    def start(self, server: Usage) -> None:
        """Start counting, given the server's usage so far."""
        self.durations.clear()
        self._before = (usage(), server)
        self._began = time.perf_counter()

    @property
    def elapsed(self) -> float:
        """Seconds since the beginning."""
        return time.perf_counter() - self._began

    def stop(self) -> None:
        """End the measured time."""
        self._seconds = self.elapsed
        self._timed = len(self.durations)
        self._after = usage()

    def load(self, server: Usage) -> Load:
        """Return the result, given the server's usage at the end."""
        if self._before is None or self._after is None:
            raise RuntimeError("start() and stop() come first")
        client_before, server_before = self._before
        ordered = sorted(self.durations[: self._timed])
        return Load(
            self.count + len(ordered),
            self._seconds,
            quantile(ordered, 0.5),
            quantile(ordered, 0.99),
            Side.between(client_before, self._after),
            Side.between(server_before, server),
        )


def usage() -> Usage:
    """Return the resource usage of this process so far."""
    return Usage(time.process_time(), _rss_bytes(), tracemalloc.get_traced_memory()[0])


def _rss_bytes() -> int:
    try:
        return int(Path("/proc/self/statm").read_text().split()[1]) * resource.getpagesize()
    except OSError:  # other systems report only the peak
        return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * (1 if sys.platform == "darwin" else 1024)


def descendants(pid: int) -> list[int]:
    """Return the ids of a process's children, their children and so on; none on systems other than Linux."""
    found = []
    for thread in Path(f"/proc/{pid}/task").glob("*"):
        with contextlib.suppress(OSError):  # the thread has ended
            for child in map(int, (thread / "children").read_text().split()):
                found += [child, *descendants(child)]
    return found


def process_cpu_seconds(pid: int) -> float:
    """Return the CPU time of another process on Linux, with its ended threads. The ticks in /proc are too coarse."""
    clock = (~pid << 3) | 2  # what clock_getcpuclockid(3) returns, which Python does not offer
    return time.clock_gettime(clock)


def _descendants_cpu_seconds(pid: int) -> float:
    total = 0.0
    for descendant in descendants(pid):
        with contextlib.suppress(OSError):  # the process has ended
            total += process_cpu_seconds(descendant)
    return total


def family_cpu_seconds(pid: int) -> float:
    """Return the CPU time of a process and of its running descendants."""
    return process_cpu_seconds(pid) + _descendants_cpu_seconds(pid)


def proportional_set_bytes(pid: int) -> int:
    """Return the resident memory of a process on Linux. A shared page is divided among the processes that share it."""
    return _memory_bytes(pid, "Pss:")


def private_bytes(pid: int) -> int:
    """Return the memory of a process on Linux that no file backs. Forked processes divide the pages that they share."""
    return _memory_bytes(pid, "Pss_Anon:")


def _memory_bytes(pid: int, label: str) -> int:
    lines = Path(f"/proc/{pid}/smaps_rollup").read_text().splitlines()
    [kibibytes] = [line.split()[1] for line in lines if line.startswith(label)]
    return int(kibibytes) * 1024


def quantile(ordered: Sequence[float], fraction: float) -> float | None:
    """Return the nearest-rank quantile of sorted values; None if there are none."""
    return ordered[min(int(len(ordered) * fraction), len(ordered) - 1)] if ordered else None


def median_load(rounds: Sequence[Load]) -> Load:
    """Return the median of every figure over rounds of the same load."""

    def median(figure: Callable[[Load], float]) -> float:
        return statistics.median(figure(load) for load in rounds)

    def middle(figure: Callable[[Load], float | None]) -> float | None:
        known = [value for load in rounds if (value := figure(load)) is not None]
        return statistics.median(known) if known else None

    def side(which: Callable[[Load], Side]) -> Side:
        return Side(
            median(lambda load: which(load).cpu_seconds),
            round(median(lambda load: which(load).rss_bytes)),
            round(median(lambda load: which(load).rss_growth)),
            round(median(lambda load: which(load).heap_growth)),
        )

    return Load(
        round(median(lambda load: load.count)),
        median(lambda load: load.seconds),
        middle(lambda load: load.p50),
        middle(lambda load: load.p99),
        side(lambda load: load.client),
        side(lambda load: load.server),
    )


def steal() -> tuple[int, int]:
    """Return the machine's steal time and total time in ticks; zeros if the system does not report them."""
    try:
        ticks = [int(number) for number in Path("/proc/stat").read_text().splitlines()[0].split()[1:9]]
    except OSError:
        return 0, 0
    return ticks[7], sum(ticks)


def busy_seconds() -> float:
    """Return the processor time of all programs on this machine; 0 if the system does not report it."""
    try:
        ticks = [int(number) for number in Path("/proc/stat").read_text().splitlines()[0].split()[1:9]]
    except OSError:
        return 0.0
    user, nice, system, _idle, _waiting, hard, soft, _stolen = ticks
    return (user + nice + system + hard + soft) / os.sysconf("SC_CLK_TCK")


@attrs.frozen
class Moment:
    """What the machine, and this process with its children, had used."""

    at: float
    stolen: int
    ticks: int
    busy_seconds: float
    own_seconds: float

    @classmethod
    def now(cls) -> Moment:
        """Return the present figures."""
        stolen, ticks = steal()
        own = [resource.getrusage(who) for who in (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN)]
        own_seconds = sum(used.ru_utime + used.ru_stime for used in own)
        own_seconds += _descendants_cpu_seconds(os.getpid())  # getrusage knows only the children that have ended
        return cls(time.monotonic(), stolen, ticks, busy_seconds(), own_seconds)

    def conditions_since(self) -> dict[str, float]:
        """Return the time since this moment, and the share of the processors that others took meanwhile."""
        after = Moment.now()
        elapsed = (after.at - self.at) * (os.cpu_count() or 1)
        others = (after.busy_seconds - self.busy_seconds) - (after.own_seconds - self.own_seconds)
        return {
            "stolen_share": (after.stolen - self.stolen) / max(after.ticks - self.ticks, 1),
            "others_share": max(others, 0.0) / max(elapsed, 1e-9),
            "session_seconds": after.at - self.at,
        }


def versions(packages: Iterable[str]) -> dict[str, str]:
    """Return the versions of Python and of the packages that are installed."""
    found = {"python": platform.python_version()}
    for package in packages:
        try:
            found[package] = metadata.version(package)
        except metadata.PackageNotFoundError:
            continue
    return found


def machine() -> dict[str, str | int]:
    """Describe the machine."""
    return {
        "processor": _processor(),
        "cores": os.cpu_count() or 0,
        "usable_cores": len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else 0,
        "system": f"{platform.system()} {platform.release().partition('-')[0]}",
        "date": dt.datetime.now(dt.UTC).isoformat(timespec="seconds"),
    }


def _processor() -> str:
    try:
        lines = Path("/proc/cpuinfo").read_text().splitlines()
    except OSError:
        return platform.processor()
    return next((line.partition(":")[2].strip() for line in lines if line.startswith("model name")), platform.machine())
