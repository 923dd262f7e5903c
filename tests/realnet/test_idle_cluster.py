"""Many nodes on one host: they start together, are idle, and five of them are killed. ``make test-net``.

Their traffic, CPU time and detection times are measured and shown, not asserted: they depend on the machine and on its
other load. ``benchmarks/clusters/idle_cluster.py`` is the measurement; run by hand it observes the cluster for a
minute.
"""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

PROGRAM = Path(__file__).resolve().parents[2] / "benchmarks" / "clusters/idle_cluster.py"
IDLE = ("--seconds", "20", "--settle", "5")
TIMEOUT = 600

pytestmark = pytest.mark.skipif(
    not Path("/proc/self/smaps_rollup").exists(), reason="needs Linux, which tells memory per process"
)


@pytest.mark.parametrize("nodes", [50, 200])
def test_nodes_that_start_together_detect_five_killed_ones_and_declare_no_other_failed(
    nodes: int, capsys: pytest.CaptureFixture[str]
) -> None:
    command = [sys.executable, str(PROGRAM), "--json", "--nodes", str(nodes), "--wave", str(nodes), *IDLE]
    done = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT, check=False)
    with capsys.disabled():
        print(f"\n{done.stderr}")
    figures = json.loads(done.stdout)
    assert figures["nodes"] == nodes
    assert figures["killed"] == 5
    assert figures["detection"]["not_noticed"] == 0
    assert figures["falsely_failed"] == []
    assert figures["datagrams"] > 0
