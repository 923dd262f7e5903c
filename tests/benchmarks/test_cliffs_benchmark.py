"""``benchmarks/calls/cliffs.py`` alternates the turns of a case, compares their medians, and can run every case."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "benchmarks"))
sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "benchmarks/calls"))

import cliffs
from cliff_cases.case import Case, Row

pytestmark = pytest.mark.medium


def test_turns_alternate_and_their_medians_are_compared():
    figures = iter([9000, 100, 2500, 2000, 10, 1000])
    turns = [lambda _: {"own": next(figures)}, lambda _: {"other": next(figures)}, lambda _: {}]
    case = Case(turns, [Row("a call", "own", "gRPC", "other"), Row("a call", "own", "not installed", "missing")])
    assert list(cliffs.lines(case, cliffs.measure(case, None, rounds=3))) == [
        "| a call | gRPC | **2.5x** | 2,500 and 1,000 calls/s |"
    ]


@pytest.mark.release
@pytest.mark.untraced
@pytest.mark.parametrize("name", cliffs.CASES)
def test_a_case_measures_every_row(name, capsys):
    pytest.importorskip("grpc", reason="it needs the extra 'bench'")
    cliffs.main(["--only", name, "--rounds", "1", "--seconds", "0.05"])
    printed = capsys.readouterr()
    assert printed.out.count("x** |") + printed.err.count("skipped: ") == len(cliffs.CASES[name].rows)
    assert "x** |" in printed.out
