"""The guide's example under Debian's Slurm, which ``.ci/release slurm`` unpacks."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
PACKAGES = os.environ.get("SLURM_PACKAGES", "")
pytestmark = pytest.mark.skipif(not PACKAGES, reason="needs root, and unpacked packages in SLURM_PACKAGES")

MODEL = """
import os, time

def simulate(seed):
    job = int(os.environ["SLURM_JOB_ID"])
    with open("runs", "a") as runs:
        print(job, os.environ["RPCNET_WORKER_INDEX"], file=runs)
    time.sleep(1 if job <= 3 else 0.02)  # the first three allocations cannot finish the batch
    return seed * seed
"""
CHECKS = """
import subprocess, time
assert results == [seed * seed for seed in range(1000)]
while subprocess.check_output(["squeue", "--noheader", "--states=running,completing"]):
    time.sleep(0.5)
subprocess.run(["squeue", "--noheader", "--states=all", "--sort=i", "--format=%T"])
"""


def test_a_batch_asks_for_three_allocations_where_two_fit_and_outlasts_their_time_limits(tmp_path):
    [example] = re.findall(r"```py\n(# sweep\.py\n.*?)```", (ROOT / "docs/hosts.md").read_text("utf-8"), re.DOTALL)
    smaller, changes = re.subn(r'(--cpus-per-task|--time)=[^"]+', r"\1=1", example)
    assert changes == 2
    (tmp_path / "sweep.py").write_text(smaller + CHECKS)
    (tmp_path / "model.py").write_text(MODEL)
    command = ["bash", Path(__file__).with_name("slurm_lab.sh"), PACKAGES, "2", sys.executable, "sweep.py"]
    states = subprocess.check_output(command, cwd=tmp_path, text=True, timeout=500).split()

    assert states[:2] == ["TIMEOUT", "TIMEOUT"]
    assert states[-1] == "CANCELLED", "the end of the script leaves no job in the queue"
    jobs, workers = map(set, zip(*map(str.split, (tmp_path / "runs").read_text().splitlines()), strict=True))
    assert jobs >= {"1", "2", "3", "4"}
    assert workers == {"0"}
