"""``benchmarks/calls/application.py`` runs each candidate, checks tokens and responses, and compares correctly."""

from __future__ import annotations

import asyncio
import math
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "benchmarks"))
sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "benchmarks/calls"))

import application
from application import CANDIDATES, NEEDS, Case, Search, Turn
from harness import shop
from harness.launcher import Launcher
from harness.session import PeerFailed

pytestmark = [pytest.mark.medium, pytest.mark.skipif(sys.platform != "linux", reason="it needs Linux")]


def test_a_case_is_compared_with_grpc_in_its_style_and_with_its_twins():
    milliseconds = {
        Case("plain"): (9, 2, 1),
        Case("plain", "token"): (2.2,),
        Case("plain", checkout=Path("old")): (8,),
        Case("grpc-plain"): (4,),
        Case("grpc-asyncio"): (1,),
    }
    results = {
        case: {20: [Turn(cpu=cpu / 1000, count=1, failed=0, p50=0.015, p99=0.03) for cpu in rounds]}
        for case, rounds in milliseconds.items()
    }
    cpu, latency, token, checkout = application.tables(results, [20])
    assert "| rpcnet, plain `def` | **0.50x** (2.0) |" in cpu
    assert "| rpcnet, plain `def`, token | 2.2 |" in cpu
    assert "| rpcnet, plain `def` | 15 / 30 |" in latency
    assert token.endswith("| rpcnet, plain `def`, token | +10% |")
    assert checkout.endswith("| rpcnet, plain `def` | **0.25x** (2.0) |")


@pytest.mark.parametrize(("capacity", "result"), [(50, "below 110"), (500, "480"), (9000, "at least 6,000")])
def test_the_search_reports_only_rates_that_it_has_probed(capacity, result):
    search = Search()
    for _ in range(6):
        search.record(0.02 if search.next_rate < capacity else 0.2)
    assert search.result() == result


def test_a_probe_gives_up_when_requests_fail():
    async def get_page():
        raise TimeoutError

    result = asyncio.run(shop.send_requests(get_page, rate=1000, seconds=1, seed=0, gives_up=True))
    assert 10 < result["failed"] == result["count"] < 1000
    assert result["p99"] == math.inf


def test_a_wrong_response_ends_the_load():
    async def get_page():
        return [SimpleNamespace(**shop.product_fields(sku) | {"price": 0}) for sku in shop.SKUS]

    with pytest.RaisesGroup(pytest.RaisesExc(AssertionError, match="the response is wrong")):
        asyncio.run(shop.send_requests(get_page, rate=1, seconds=0.01, seed=0, gives_up=False))


def test_processes_import_the_rpcnet_of_their_checkout(tmp_path):
    (tmp_path / "rpcnet").mkdir()
    (tmp_path / "rpcnet" / "__init__.py").write_text("print('the other one')")
    with Launcher(tmp_path) as launcher:
        assert launcher.start([sys.executable, "-c", "import rpcnet"]).line() == "the other one\n"


@pytest.mark.parametrize("option", ["--against", "--rates", "--rounds", "--seconds"])
def test_an_invalid_option_is_refused(option, capsys):
    with pytest.raises(SystemExit):
        application.main([option, "0"])
    assert f"argument {option}: " in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.untraced
def test_the_command_prints_its_tables(capsys):
    application.main(["--only=plain", "--variants=token", "--rates=50", "--rounds=1", "--seconds=0.05", "--probes=1"])
    rows = [line for line in capsys.readouterr().out.splitlines() if line.startswith("| rpcnet, plain `def`, token |")]
    assert len(rows) == 3
    assert "failed" not in rows[0]


@pytest.mark.slow
@pytest.mark.release
@pytest.mark.untraced
@pytest.mark.parametrize("name", CANDIDATES)
def test_a_candidate_accepts_only_its_token(name):
    if not all(map(application.is_installed, NEEDS[CANDIDATES[name].library])):
        pytest.skip("it needs the extra 'bench'")
    with application.running([Case(name, "concurrent")], warm_up_seconds=0.01) as [running]:
        turn = running.load(40, 0.1)
        assert (turn.count, turn.failed) == (4, 0)
        assert turn.cpu > 0
        with pytest.raises(PeerFailed, match="invalid token"):
            running.start_caller("another token")
