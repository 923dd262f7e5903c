"""How many processors this process may use: its affinity, within the quota of its control groups."""

from __future__ import annotations

import contextlib
import math
import os
import sys
from collections.abc import Iterator
from pathlib import Path, PurePosixPath

_PROCESS = Path("/proc/self")


def usable_processors() -> int:
    """Return the number of processors, with a quota rounded up."""
    counts = [os.cpu_count() or 1]
    if sys.platform == "linux":  # pragma: no branch: the tests measure Linux
        counts = [len(os.sched_getaffinity(0))]
    with contextlib.suppress(OSError, ValueError):  # there are no control groups
        counts += filter(None, map(_quota, _groups()))
    return min(counts)


def _groups() -> Iterator[Path]:
    """Yield the folders of this process's groups and of those above them, in versions 1 and 2; see cgroups(7)."""
    paths: dict[str, PurePosixPath] = {}
    for line in _read(_PROCESS / "cgroup").splitlines():
        _, controllers, path = line.split(":", 2)
        if not controllers or "cpu" in controllers.split(","):
            paths["cgroup" if controllers else "cgroup2"] = PurePosixPath(path)
    for line in _read(_PROCESS / "mountinfo").splitlines():
        mount, _, system = line.partition(" - ")
        own = paths.get(system.partition(" ")[0])
        if own is not None:
            root, folder = mount.split(" ")[3:5]
            below = own.relative_to(root) if own.is_relative_to(root) else PurePosixPath()
            yield from (Path(folder, each) for each in (below, *below.parents))


def _quota(group: Path) -> int | None:
    for files in (("cpu.max",), ("cpu.cfs_quota_us", "cpu.cfs_period_us")):
        with contextlib.suppress(OSError, ValueError):  # it is the other version, or the quota is "max"
            quota, period = map(int, " ".join(_read(group / name) for name in files).split())
            return math.ceil(quota / period) if quota > 0 else None
    return None


def _read(path: Path) -> str:
    return os.fsdecode(path.read_bytes())
