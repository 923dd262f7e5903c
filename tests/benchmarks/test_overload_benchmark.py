"""How ``benchmarks/failures/overload.py`` counts calls, and how its results get into the docs."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "benchmarks"))
sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "benchmarks/failures"))

import overload

pytestmark = pytest.mark.medium


def test_goodput_is_the_work_answered_after_the_warm_up() -> None:
    warm = [(1.0, "in_thread", "answered", 1.0)] * 100
    answered = [(6.0, "in_thread", "answered", 1.5)] * 99 + [(6.0, "in_thread_too", "answered", 0.5)] * 100
    lost = [(7.0, "in_thread", "late", 2.0)] * 199
    point = overload.point_of(warm + answered + lost, overload.WORKLOADS["mixed"], 10.0)
    assert (point.goodput, point.late, point.refused_after) == (pytest.approx(0.5), 0.5, None)


def test_publishing_writes_the_plot_and_replaces_the_measured_part(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pytest.importorskip("grpc")
    before, page = overload.PAGE.read_text(), tmp_path / "figures.md"
    page.write_text(before)
    (tmp_path / "plots").mkdir()
    monkeypatch.setattr(overload, "DOCS", tmp_path)
    monkeypatch.setattr(overload, "PAGE", page)
    for goodput in (0.12, 0.97):
        point = overload.Point(goodput, 0.0, 0.25, None)
        overload.publish({(peer, "loop", load): point for peer in overload.PEERS for load in (1.0, 3.0)})
    after = page.read_text()
    assert after.count("| 97 % | 0 % | 250 ms | none |") == 2
    assert "12 %" not in after.partition(overload.BEGIN)[2].partition(overload.END)[0]
    assert after.partition(overload.BEGIN)[0] == before.partition(overload.BEGIN)[0]
    assert after.partition(overload.END)[2] == before.partition(overload.END)[2]
    assert (tmp_path / "plots" / "overload.svg").read_text().count("<polyline") == 2
