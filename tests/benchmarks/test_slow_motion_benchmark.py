"""The benchmark of a thousand nodes runs all its phases with a few."""

import subprocess
import sys
from pathlib import Path

import pytest

PROGRAM = Path(__file__).resolve().parents[2] / "benchmarks" / "clusters/slow_motion.py"


@pytest.mark.release
@pytest.mark.skipif(sys.platform != "linux", reason="needs Linux, which reports closed ports")
def test_a_small_cluster_completes_all_phases():
    options = ["--nodes", "12", "--factor", "2", "--processes", "2", "--settle", "1"]
    done = subprocess.run([sys.executable, PROGRAM, *options], capture_output=True, text=True, timeout=300, check=False)
    assert done.returncode == 0, done.stderr
    assert "all know of five deaths" in done.stdout
