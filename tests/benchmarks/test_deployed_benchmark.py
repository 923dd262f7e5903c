"""``benchmarks/calls/deployed.py`` compares rpcnet with gRPC under the same layers, and both check the token."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "benchmarks"))
sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "benchmarks/calls"))

import deployed
from deployed import CANDIDATES, CELLS, ROWS
from harness.layers import make_token
from harness.ordinary_report import Turn
from harness.session import PeerFailed

pytestmark = pytest.mark.medium


@pytest.mark.parametrize("row", ROWS)
def test_a_row_has_the_layers_of_its_reference(row):
    own = CANDIDATES[row]
    assert own.variant.removesuffix(",hooks").replace("trio", "asyncio") == CANDIDATES[own.reference].variant


def test_rows_share_a_reference_and_are_compared_by_medians():
    counts = {"asyncio": (900, 500, 10), "grpc-asyncio": (200,), "trio": (150,)}
    assert deployed.candidates_for(["trio", "asyncio"]) == list(counts)
    times = {"seconds": 1.0, "client_cpu_seconds": 1.0, "server_cpu_seconds": 1.0}
    turns = [
        Turn(candidate=name, clients=1, workload=workload, in_flight=in_flight, count=count, **times)
        for name, some in counts.items()
        for count in some
        for workload, in_flight in CELLS
    ]
    rows = deployed.table(turns).splitlines()[2:]
    assert [row.split(" | ")[1] for row in rows] == ["**2.5x** (500)", "**0.75x** (150)"]


@pytest.mark.slow
@pytest.mark.untraced
@pytest.mark.parametrize(
    "name",
    [
        pytest.param(name, marks=[] if name == "asyncio" else pytest.mark.release)
        for name, candidate in CANDIDATES.items()
        if "token" in candidate.variant
    ],
)
def test_a_candidate_accepts_only_its_token(name, tmp_path, capfd):
    if not all(map(deployed.is_installed, CANDIDATES[name].needs)):
        pytest.skip("it needs the extra 'bench'")
    bench = deployed.prepare(tmp_path, seconds=0.01)

    def call():
        with bench.running(name, "call", address) as client:
            client.answer()
            client.tell(workload="order", in_flight=2, seconds=0.01)
            return client.answer()["count"]

    with bench.running(name, "serve") as server:
        address = server.answer()["address"]
        assert call() >= 2
        make_token(tmp_path)
        with pytest.raises(PeerFailed):
            call()
    assert "invalid token" in capfd.readouterr().err
