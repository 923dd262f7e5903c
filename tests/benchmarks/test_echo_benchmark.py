"""``benchmarks/calls/echo.py`` runs rpcnet in both loops, and does not need the Rust crate."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "benchmarks"))
sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "benchmarks/calls"))

import echo

pytestmark = pytest.mark.medium


def test_a_rate_is_compared_with_the_crates_in_the_same_column():
    crate = echo.TITLES[echo.CRATE]
    table = echo.table({("ours", 64): 500, (crate, 64): 1000, ("ours", 512): 3000, (crate, 512): 2000})
    assert "| ours | **0.50x** (500) | **1.5x** (3,000) |" in table


@pytest.mark.slow
@pytest.mark.untraced
def test_without_cargo_only_the_crate_is_skipped(tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("PATH", str(tmp_path))
    echo.main(["--only", "trio", "crate", "uvloop-cluster", "--in-flight=2", "--rounds=1", "--seconds=0.1"])
    output = capsys.readouterr()
    assert output.out.count("| rpcnet, ") == 2
    assert "skipped: the Rust crate, because cargo is not installed" in output.err
