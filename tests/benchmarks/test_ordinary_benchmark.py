"""``benchmarks/ordinary.py`` runs every candidate, notices wrong answers, and writes its results into the docs."""

from __future__ import annotations

import shutil
import sys
from pathlib import Path
from xml.etree import ElementTree as ET

import attrs
import pytest

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "benchmarks"))

import ordinary
from harness.ordinary_calls import DATACLASSES, KEY, ROWS, WORKLOADS, read_order, value_of
from harness.ordinary_report import CANDIDATES, CELLS, RIVALS, Turn, rates, rivals_table, rounded, table

pytestmark = pytest.mark.medium

SESSION = {
    "machine": {"processor": "A processor", "usable_cores": 2, "date": "2026-12-20T10:00:00+00:00"},
    "versions": {"python": "3.11.7", "grpcio": "1.85.0"},
    "engine": "native",
    "rounds": 3,
    "seconds": 1.0,
    "others_share": 0.01,
}


def turn(name, count, cell=CELLS[0], clients=1):
    times = {"seconds": 2.0, "client_cpu_seconds": 1.0, "server_cpu_seconds": 0.5}
    return Turn(candidate=name, clients=clients, workload=cell[0], in_flight=cell[1], count=count, **times)


@pytest.mark.slow
@pytest.mark.untraced
@pytest.mark.parametrize(
    "name",
    [
        *("asyncio", "asyncio-protobuf", "trio", "blocking"),
        *(pytest.param(name, marks=pytest.mark.release) for name in ("grpc.aio", "grpc", "fastapi", "limit", *RIVALS)),
    ],
)
def test_a_candidate_answers_every_workload(name, tmp_path):
    if not all(map(ordinary.is_installed, CANDIDATES[name].needs)):
        pytest.skip("it needs the extra 'bench'")
    if name == "nats" and shutil.which("nats-server") is None:
        pytest.skip("it needs nats-server")
    ordinary.make_certificates(tmp_path, [ordinary.HOST])
    cells = [(workload, 2) for workload in WORKLOADS]
    turns = list(ordinary.Bench(tmp_path, seconds=0.01).turns(name, cells, 1))
    assert [(one.workload, one.count >= 2) for one in turns] == [(workload, True) for workload in WORKLOADS]


def test_a_wrong_answer_is_noticed():
    (order,) = WORKLOADS["order"].request(DATACLASSES, 7)
    rows = DATACLASSES.build_rows(len(ROWS))
    answers = {"get": value_of(KEY, 7), "order": DATACLASSES.build_order(read_order(order)), "rows": rows}
    assert all(WORKLOADS[name].is_right(answer, 7) for name, answer in answers.items())
    answers["get"] = value_of(KEY, 8)
    answers["order"].items[-1].price += 1
    rows[500].visits += 1
    assert not any(WORKLOADS[name].is_right(answer, 7) for name, answer in answers.items())


def test_each_style_is_compared_with_its_own_grpc_by_medians():
    counts = {"trio": (9000, 5000, 100), "grpc.aio": (2000,), "blocking": (3000,), "grpc": (4000,)}
    turns = [turn(name, count) for name, some in counts.items() for count in some]
    assert table(rates([*turns, turn("trio", 1, clients=3)]), CELLS[:1]).splitlines()[2:] == [
        "| rpcnet: Trio, Trio, dataclasses | **2.5x** (2,500) |",
        "| rpcnet: blocking, plain `def`, dataclasses | **0.75x** (1,500) |",
        "| grpc.aio, protobuf | 1,000 |",
        "| blocking gRPC, protobuf | 2,000 |",
    ]


def test_a_rival_is_compared_by_elapsed_time_and_by_that_of_the_server():
    own = [turn("asyncio", 3000, cell) for cell in CELLS]
    rival = [attrs.evolve(turn("pygrpc-native", 1000, cell), server_cpu_seconds=0.1) for cell in CELLS]
    assert rivals_table(own) == rivals_table(rival) == ""
    assert [row.split(" | ")[1] for row in rivals_table(own + rival).splitlines()[2:]] == [
        "**3.0x** (500)",
        "**0.60x** (10,000)",
    ]


def test_a_shared_server_is_rated_by_its_processor_time():
    assert rates([turn("trio", 100), turn("trio", 500, clients=3)], is_shared=True) == {("trio", *CELLS[0]): 1000}


def test_numbers_have_two_significant_digits():
    assert list(map(rounded, (0.0456, 0.996, 2.0, 9.96, 123.4, 12_345))) == [
        "0.046",
        "1.0",
        "2.0",
        "10",
        "120",
        "12,000",
    ]


def test_publishing_writes_the_plot_and_replaces_only_the_measured_part(tmp_path, monkeypatch):
    page, before = tmp_path / "performance.md", ordinary.PAGE.read_text(encoding="utf-8")
    page.write_text(before, encoding="utf-8")
    (tmp_path / "plots").mkdir()
    monkeypatch.setattr(ordinary, "PAGE", page)
    turns = [turn(name, 1234, cell) for name in CANDIDATES for cell in CELLS]
    with pytest.raises(SystemExit, match="other programs used 40%"):
        ordinary.publish(turns, SESSION | {"others_share": 0.4})
    with pytest.raises(SystemExit, match="needs all candidates"):
        ordinary.publish(turns[len(CELLS) :], SESSION)
    ordinary.publish(turns, SESSION)
    head, _, rest = page.read_text(encoding="utf-8").partition("<!-- measured calls -->")
    measured, _, tail = rest.partition("<!-- end of measured calls -->")
    assert "**1.0x** (617)" in measured
    assert (before.startswith(head), before.endswith(tail)) == (True, True)
    bars = ET.parse(tmp_path / "plots" / "ordinary.svg").findall("{*}rect")[1:]
    assert len(bars) == (len(CANDIDATES) - len(RIVALS) - 1) * len(CELLS)
