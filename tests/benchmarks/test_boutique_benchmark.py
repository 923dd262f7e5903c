"""``benchmarks/calls/boutique.py`` runs each candidate, notices wrong responses, and compares the right rows."""

from __future__ import annotations

import json
import sys
from pathlib import Path

import pytest

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "benchmarks"))
sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "benchmarks/calls"))

import boutique
from boutique import CANDIDATES, COLUMNS, Candidate, Turn
from harness.launcher import Launcher
from harness.session import PeerFailed

pytestmark = [pytest.mark.medium, pytest.mark.skipif(sys.platform != "linux", reason="it needs Linux")]

VISIT_WITHOUT_A_NETWORK = """
import sys
from peers.boutique import frontend, services

methods = {service: services.methods_of(service) for service in services.SERVICES}
calls = []

def call(service, method, request):
    calls.append(method)
    return methods[service][method](request, call)

exec(sys.argv[1])
pages = frontend.User("ana", call).visit()
for open_page in pages:
    services.without_loop(open_page())
print(len(pages), len(calls), len(set(calls)))
"""


def visit_after(statement, directory):
    """Run a statement and one visit in a single process, and return the numbers of pages, calls and methods."""
    settings = {"role": "", "style": "plain", "messages": "dataclasses", "directory": str(directory), "addresses": {}}
    with Launcher() as launcher:
        command = [sys.executable, "-c", VISIT_WITHOUT_A_NETWORK, statement]
        return list(map(int, launcher.start(command, BOUTIQUE_SETTINGS=json.dumps(settings)).line().split()))


def test_a_visit_calls_every_method_with_about_eleven_calls_for_a_page(tmp_path):
    pages, calls, methods = visit_after("pass", tmp_path)
    assert (pages, round(calls / pages), methods) == (19, 11, 14)


def test_a_wrong_response_to_a_nested_call_is_noticed(tmp_path):
    with pytest.raises(PeerFailed, match=r"the response of Checkout\.Buy is wrong"):
        visit_after("services.total_nanos = lambda *_: 1", tmp_path)


def test_a_row_is_compared_by_medians_with_grpc_in_its_style_and_with_its_twin():
    figures = {
        CANDIDATES["plain"]: (9, 2, 1),
        Candidate("rpcnet", "plain", "dataclasses", Path("old")): (8,),
        CANDIDATES["grpc-plain"]: (4,),
        CANDIDATES["asyncio-protobuf"]: (3,),
    }
    results = {
        candidate: [Turn(**dict.fromkeys(COLUMNS, figure)) for figure in rounds]
        for candidate, rounds in figures.items()
    }
    with_grpc, with_twin = boutique.tables(results)
    assert "| rpcnet, plain `def`, dataclasses |" + " **0.50x** (2.00) |" * len(COLUMNS) in with_grpc
    assert "| rpcnet, plain `def`, dataclasses (old) | **2.0x** (8.00) |" in with_grpc
    assert "| rpcnet, asyncio, protobuf | 3.00 |" in with_grpc
    assert with_twin.endswith("| rpcnet, plain `def`, dataclasses |" + " **0.25x** (2.00) |" * len(COLUMNS))


@pytest.mark.release
@pytest.mark.untraced
@pytest.mark.parametrize("name", CANDIDATES)
def test_a_candidate_serves_every_page(name, capsys):
    if CANDIDATES[name].messages == "protobuf":
        pytest.importorskip("grpc_tools")
    if CANDIDATES[name].library == "pygrpc-native":
        pytest.importorskip("pygrpc_native")
    boutique.main([f"--only={name}", "--rounds=1", "--seconds=0.01"])
    [row] = [line for line in capsys.readouterr().out.splitlines() if line.startswith(f"| {CANDIDATES[name].title} |")]
    *figures, _idle = [float(cell.replace(",", "")) for cell in row.split("|")[2:-1]]
    assert min(figures) > 0
