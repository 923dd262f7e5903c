"""``benchmarks/models/serving.py`` counts only right responses, and compares medians. Its peers are not installed."""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "benchmarks"))

from harness import BENCHMARKS
from harness.serving_load import is_right
from harness.serving_models import VECTOR, WORDS
from harness.serving_report import Turn, markdown

pytestmark = pytest.mark.medium


def events(words):
    return "".join(f'data: "{word}"\n\n' for word in words).encode()


def test_only_complete_responses_with_the_right_values_count():
    assert is_right("burst", events(WORDS))
    assert is_right("batch", json.dumps(VECTOR).encode())
    for wrong in (events(WORDS[:-1]), events(WORDS[::-1]), events(WORDS) + b"event: error\ndata: {}\n\n", b""):
        assert not is_right("burst", wrong)
    assert not is_right("batch", json.dumps([round(one, 9) for one in VECTOR]).encode())


def test_medians_are_compared_with_the_tuned_peer():
    rest = {"workload": "burst-8", "p99_ms": 12, "first_token_ms": 3, "cpu_us": 1, "memory_mb": 100}
    rates = [("rpcnet", 900), ("rpcnet", 500), ("rpcnet", 10), ("ray-tuned", 200)]
    machine = {"processor": "CPU", "usable_cores": 2, "date": "2030-01-02"}
    session = {"machine": machine, "versions": {}, "rounds": 3, "seconds": 1, "others_share": 0}
    tables = markdown([Turn(candidate=name, throughput=rate, **rest) for name, rate in rates], session)
    assert "| 100 words, 8 | **2.5x** (500) | 200 |" in tables
    assert "| 100 words, 8 | 12 (3.0) | 12 (3.0) |" in tables


@pytest.mark.release
@pytest.mark.untraced
@pytest.mark.skipif(not all(map(shutil.which, ["wrk", "ip", "unshare"])), reason="needs wrk, ip and unshare")
def test_a_short_run_prints_the_tables_and_draws_the_plot(tmp_path):
    if subprocess.call(["unshare", "--net", "true"]):
        pytest.skip("it cannot create a network namespace")
    options = ["--candidates=rpcnet", "--workloads", "batch-1", "burst-8", "--rounds=1", "--seconds=0.1"]
    command = [sys.executable, BENCHMARKS / "models/serving.py", *options, "--plot", tmp_path / "plot.svg"]
    assert subprocess.check_output(command, text=True).count("| 100 words, 8 | ") == 2
    assert "100 words, 8" in (tmp_path / "plot.svg").read_text()
