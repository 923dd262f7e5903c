"""``benchmarks/models/worker_processes.py`` runs each of its parts, and labels the figures that it computes."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "benchmarks"))
sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "benchmarks/models"))

import worker_processes
from worker_processes import Layout, Turn, Workload

pytestmark = [pytest.mark.medium, pytest.mark.skipif(sys.platform != "linux", reason="it needs Linux")]


def rows_of(output):
    """Return each row of a Markdown table, as its cells by heading."""
    heads, _, *rows = [line.strip("| ").split(" | ") for line in output.splitlines() if line.startswith("|")]
    return [dict(zip(heads, row, strict=True)) for row in rows]


def test_the_ceiling_comes_from_the_busiest_process_and_the_cores_from_all_servers():
    turn = Turn(rate=900, costs={"caller": 500e-6, "nodes": 100e-6, "workers": 150e-6}, busiest=100e-6)
    [row] = rows_of(worker_processes.costs_table({(Workload("async", "rpc", "echo"), Layout(workers=8)): turn}))
    assert row["ceiling in calls/s, computed"] == "10,000"
    assert row["servers' cores for 172,000 calls/s, computed"] == "43"


@pytest.mark.slow
@pytest.mark.untraced
@pytest.mark.parametrize(
    ("part", "processes"),
    [
        ("workers", ["1 node, 2 workers"] * 3),
        pytest.param("nodes", ["2 nodes"] * 3, marks=pytest.mark.release),
        pytest.param("gain", ["1 node", "1 node, 2 workers"], marks=pytest.mark.release),
        pytest.param("gateways", ["2 gateways, 2 nodes"] * 2, marks=pytest.mark.release),
    ],
)
def test_a_part_measures_its_processes(part, processes, capsys):
    small = ["--counts=2", "--gateways=2", "--in-flight=4", "--rounds=1", "--seconds=0.05"]
    worker_processes.main(["--only", part, *small])
    rows = rows_of(capsys.readouterr().out)
    assert [row["processes"] for row in rows] == processes
    assert all("0" not in row.values() for row in rows)
