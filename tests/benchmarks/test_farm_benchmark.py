"""``benchmarks/jobs/farm.py`` compares with the right ideal, and counts only valid runs. Dask is not installed here."""

import subprocess
import sys
from pathlib import Path

import pytest

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "benchmarks"))

from harness import BENCHMARKS
from harness.farm_scenarios import Job, Machine, cost, ideal_runs, runs_by_slot

pytestmark = pytest.mark.medium


def test_the_ideal_queue_gives_each_job_to_the_first_free_slot():
    jobs = [Job(number, 2.0) for number in range(5)]
    runs = ideal_runs([Machine(2), Machine(1, slowness=3, joins_at=1)], jobs)
    assert [(run.machine, run.start, run.end) for run in runs] == [(0, 0, 2)] * 2 + [(1, 1, 7)] + [(0, 2, 4)] * 2
    assert (cost(jobs, runs), len(runs_by_slot(runs, 0))) == (7, 2)


def test_traffic_is_judged_by_its_mean_latency():
    jobs = [Job(0, 2.0, arrives_at=1), Job(1, 2.0, arrives_at=2)]
    assert cost(jobs, ideal_runs([Machine(1)], jobs)) == 2.5


@pytest.mark.release
@pytest.mark.skipif(sys.platform != "linux", reason="benchmarks need Linux")
def test_the_benchmark_prints_its_table_and_draws_each_job(tmp_path):
    options = ["--candidates=rpcnet", "--only=mixture", "--rounds=1", "--jobs=4", "--plot", tmp_path / "farm.svg"]
    assert "| 8, 1, 2 slow, 4 late | " in subprocess.check_output(
        [sys.executable, BENCHMARKS / "jobs/farm.py", *options], text=True
    )
    assert (tmp_path / "farm.svg").read_text("utf-8").count("<rect") == 1 + 2 * 4
