"""``benchmarks/failures/packet_loss.py`` times calls on a path that loses packets."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

PROGRAM = Path(__file__).parents[2] / "benchmarks/failures/packet_loss.py"


@pytest.mark.release
def test_both_libraries_complete_both_loads_under_loss():
    pytest.importorskip("grpc")
    options = ["--peers", "aioquic", "grpc", "--rtts", "40", "--rounds", "1", "--seconds", "1", "--packets"]
    done = subprocess.run([sys.executable, PROGRAM, *options], check=False, capture_output=True, text=True)
    if done.stderr.startswith("no network"):
        pytest.skip(done.stderr)
    assert done.returncode == 0, done.stderr
    cells = re.findall(r"(\d+) / \d+ \(([\d.]+) packets\)", done.stdout)
    assert len(cells) == 4
    for median, packets in cells:
        assert int(median) >= 40
        assert float(packets) > 0
