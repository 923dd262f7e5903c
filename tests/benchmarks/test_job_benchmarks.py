"""``benchmarks/jobs/links.py`` compares with the right ideal, and the benchmarks of jobs run, without their peers."""

import subprocess
import sys
from pathlib import Path

import pytest

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "benchmarks"))

from harness import BENCHMARKS
from harness.link_cases import Case, ideal_seconds

pytestmark = pytest.mark.medium

ONE_SECOND = 1_187_500


def test_the_ideal_hides_all_uploads_but_the_first_and_leaves_out_a_useless_worker():
    case = Case("", (1,), (), 5, 2.0, ONE_SECOND)
    work = sum(case.lengths(0))
    assert ideal_seconds(case, 0) == pytest.approx(1.03 + work)
    assert ideal_seconds(case._replace(seconds=0), 0) == pytest.approx(5.03)
    assert ideal_seconds(case._replace(near=(1,), result_bytes=99 * ONE_SECOND), 0) == pytest.approx(work)


@pytest.mark.slow
@pytest.mark.release
@pytest.mark.skipif(sys.platform != "linux", reason="benchmarks need Linux")
@pytest.mark.parametrize("candidate", ["start_workers", "rpcnet"])
def test_real_jobs_are_verified_and_their_bytes_counted(candidate):
    pytest.importorskip("pandas")
    options = [f"--candidates={candidate}", "--only=arrays", "--rounds=0", "--jobs=2"]
    ran = subprocess.run(
        [sys.executable, BENCHMARKS / "jobs/jobs.py", *options], capture_output=True, text=True, check=False
    )
    if "network namespace" in ran.stderr:
        pytest.skip(ran.stderr)
    assert ran.returncode == 0, ran.stderr
    assert int(ran.stdout.partition("(")[2].partition(";")[0]) >= 32


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="benchmarks need Linux")
def test_sleeping_jobs_are_no_faster_than_their_ideal():
    options = ["--candidates=start_workers", "--workers=2", "--rounds=1", "--jobs=20"]
    ran = subprocess.run(
        [sys.executable, BENCHMARKS / "jobs/many_workers.py", *options], capture_output=True, text=True, check=False
    )
    assert ran.returncode == 0, ran.stderr
    assert 0 < int(ran.stdout.partition("| 2 | 200 | ")[2].split()[0]) <= 200


@pytest.mark.release
@pytest.mark.skipif(sys.platform != "linux", reason="benchmarks need Linux")
@pytest.mark.parametrize(("replacements", "unit", "rows"), [(0, "MiB", 6), (3, "tasks/s", 3)])
def test_the_start_of_each_pool_is_measured(replacements, unit, rows):
    options = ["--workers=1", "--rounds=1", f"--replace={replacements}"]
    output = subprocess.check_output([sys.executable, BENCHMARKS / "jobs/pool_start.py", *options], text=True)
    assert output.count(unit) == rows


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="benchmarks need Linux")
def test_the_memory_is_measured_with_a_file_that_the_transcoding_example_accepts():
    options = ["--megabytes=1", "--items=10"]
    output = subprocess.check_output([sys.executable, BENCHMARKS / "jobs/farm_memory.py", *options], text=True)
    rows = [line.partition(": caller ")[0] for line in output.splitlines()]
    assert rows == ["file of 0 MB", "file of 1 MB", "1 items", "10 items"]
