"""The number of processors follows the quota of the process's own control groups."""

from __future__ import annotations

import os
import sys

import pytest

import rpcnet
from rpcnet._util.system import processors

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="Windows has no control groups")
VERSION_2 = "30 20 0:26 / {} rw shared:9 - cgroup2 cgroup2 rw"
VERSION_1 = "31 20 0:27 /docker/abc {}/cpu ro - cgroup cgroup rw,cpu,cpuacct"
IN_DOCKER = "4:memory:/elsewhere\n3:cpu,cpuacct:/docker/abc\n0::/"


@pytest.mark.parametrize(
    ("groups", "mount", "files", "workers"),
    [
        ("0::/", VERSION_2, {"cpu.max": "max 100000"}, 8),
        ("0::/", VERSION_2, {"cpu.max": "250000 100000"}, 3),
        ("0::/", VERSION_2, {"cpu.max": "5000 100000"}, 1),
        ("0::/", VERSION_2, {"cpu.max": "1600000 100000"}, 8),
        ("0::/a.slice/b.service", VERSION_2, {"a.slice/b.service/cpu.max": "200000 100000"}, 2),
        ("0::/a/b", VERSION_2, {"a/cpu.max": "200000 100000", "a/b/cpu.max": "400000 100000"}, 2),
        ("0::/a", VERSION_2, {"other/cpu.max": "200000 100000"}, 8),
        (IN_DOCKER, VERSION_1, {"cpu/cpu.cfs_quota_us": "150000", "cpu/cpu.cfs_period_us": "100000"}, 2),
        (IN_DOCKER, VERSION_1, {"cpu/cpu.cfs_quota_us": "-1", "cpu/cpu.cfs_period_us": "100000"}, 8),
        ("nonsense", VERSION_2, {}, 8),
    ],
)
def test_auto_respects_the_quota(tmp_path, monkeypatch, groups, mount, files, workers):
    mounts = f"22 1 8:1 / / rw - ext4 /dev/sda1 rw\n{mount.format('.')}"
    for name, text in {**files, "cgroup": groups, "mountinfo": mounts}.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{text}\n", "ascii")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(processors, "_PROCESS", tmp_path)
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: range(8), raising=False)
    monkeypatch.setattr(os, "cpu_count", lambda: 8)
    assert repr(rpcnet.ProcessPool("shop:Orders")) == f"rpcnet.ProcessPool('shop:Orders', workers={workers})"
