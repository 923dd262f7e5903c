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
    """Yield the directories of this process's control groups and of their parents; see cgroups(7)."""
    # First find the process's group, by the type of the file system: "cgroup" for version 1, "cgroup2" for version 2.
    paths: dict[str, PurePosixPath] = {}
    for line in _read(_PROCESS / "cgroup").splitlines():
        _, controllers, path = line.split(":", 2)
        if not controllers or "cpu" in controllers.split(","):
            paths["cgroup" if controllers else "cgroup2"] = PurePosixPath(path)
    # Then find where that file system is mounted. In a container, only a part of it may be.
    for line in _read(_PROCESS / "mountinfo").splitlines():
        mount, _, system = line.partition(" - ")
        group = paths.get(system.partition(" ")[0])
        if group is not None:
            root, mount_point = mount.split(" ")[3:5]
            below = group.relative_to(root) if group.is_relative_to(root) else PurePosixPath()
            yield from (Path(mount_point, level) for level in (below, *below.parents))


def _quota(group: Path) -> int | None:
    """Return the CPU quota of a control group in whole processors; None if it has none."""
    for files in (("cpu.max",), ("cpu.cfs_quota_us", "cpu.cfs_period_us")):
        with contextlib.suppress(OSError, ValueError):  # it is the other version, or the quota is "max"
            quota, period = map(int, " ".join(_read(group / name) for name in files).split())
            return math.ceil(quota / period) if quota > 0 else None
    return None


def _read(path: Path) -> str:
    return os.fsdecode(path.read_bytes())
