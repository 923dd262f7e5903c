"""What ``make bench`` skips on machines that lack something, and how its results get into benchmarks/figures.md."""

from __future__ import annotations

import json
import sys
from pathlib import Path

import pytest

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "benchmarks"))
sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "benchmarks/clusters"))

import membership
import publish
import stable
from harness import CHECKOUT, building, network
from peers import memberlist_peer, rust_peer

pytestmark = pytest.mark.medium


def result(name, peer, rate, *, network="MTU 1500"):
    side = {"cpu_seconds": 1.0, "rss_bytes": 1, "rss_growth": 60_000 * rate, "heap_growth": 0}
    median = {"count": rate * 2, "seconds": 2.0, "p50": 1 / rate, "p99": None, "client": side, "server": side}
    return {"workload": {"name": name, "unit": "calls", "network": network}, "peer": peer, "median": median}


def session(*results, others_share=0.01):
    machine = {"processor": "A processor", "usable_cores": 2, "date": "2026-12-20T10:00:00+00:00"}
    versions = {"python": "3.11.7", "grpcio": "1.85.0"}
    conditions = {"rounds": 3, "seconds": 2.0, "others_share": others_share}
    return {"machine": machine, "versions": versions, **conditions, "results": list(results)}


def test_only_results_between_hosts_are_published_and_compared_with_grpc():
    unary = "unary 64 B, 1 in flight"
    text = publish.host_table(
        session(
            *(result(f"MTU 1500, {unary}", peer, rate) for peer, rate in (("rpcnet", 3000), ("grpc.aio", 1000))),
            *(result(unary, peer, 500, network="loopback") for peer in ("rpcnet", "grpc.aio")),
        )
    )
    assert [line for line in text.splitlines() if unary in line] == [
        f"| {unary} | 3,000 calls/s (3x) | 1,000 calls/s |",
        f"| {unary}, latency (p50) | 330 us (0.33x) | 1,000 us |",
    ]


def test_publishing_replaces_the_measured_part_of_the_page_only(tmp_path, monkeypatch):
    page, results = tmp_path / "performance.md", tmp_path / "bench-1.json"
    page.write_text(publish.PAGE.read_text())
    results.write_text(json.dumps(session(result("unary", "rpcnet", 2000), result("unary", "grpc.aio", 1000))))
    monkeypatch.setattr(publish, "PAGE", page)
    monkeypatch.setattr(sys, "argv", ["publish.py", str(results)])
    before = page.read_text()
    publish.main()
    first = page.read_text()
    publish.main()
    assert page.read_text() == first
    assert "| unary | 2,000 calls/s (2x) | 1,000 calls/s |" in first
    assert first.partition("<!-- measured -->")[0] == before.partition("<!-- measured -->")[0]
    assert first.partition("<!-- end of measured -->")[2] == before.partition("<!-- end of measured -->")[2]


def test_results_of_a_busy_machine_are_not_published(tmp_path, monkeypatch):
    results = tmp_path / "bench-1.json"
    results.write_text(json.dumps(session(others_share=0.4)))
    monkeypatch.setattr(sys, "argv", ["publish.py", str(results)])
    with pytest.raises(SystemExit, match="other programs used 40% of the processors"):
        publish.main()


@pytest.mark.parametrize(("instructions", "is_accepted"), [(900, True), (1100, True), (1101, False)])
def test_more_instructions_than_the_baseline_allows_are_an_error(tmp_path, monkeypatch, instructions, is_accepted):
    monkeypatch.setattr(stable, "BASELINE", tmp_path / "baseline.json")
    assert stable.compare("valgrind", {"a call": 5000}, update=False)  # without a baseline
    stable.compare("valgrind", {"a call": 1000}, update=True)
    assert stable.compare("valgrind", {"a call": instructions}, update=False) is is_accepted


def test_ci_needs_a_baseline_for_every_case_and_for_its_python(tmp_path, monkeypatch):
    monkeypatch.setenv("CI", "true")
    monkeypatch.setattr(stable, "BASELINE", tmp_path / "baseline.json")
    monkeypatch.setattr(stable, "find_counter", lambda: ("valgrind", lambda case: 1000 * case.calls))
    first, *others = [case.name for case in stable.CASES]
    stable.main(["--update", "--only", *others])
    with pytest.raises(SystemExit, match=f"no baseline of .'{first}'. for"):
        stable.main([])
    stable.main(["--update", "--only", first])
    stable.main([])
    monkeypatch.setattr(stable.platform, "python_version", lambda: "3.99.0")
    with pytest.raises(SystemExit, match=r"no baseline .*3\.99\.0"):
        stable.main([])
    monkeypatch.delenv("CI")
    stable.main([])


def test_only_ci_needs_a_counter(tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setenv("CI", "true")
    with pytest.raises(SystemExit, match="CI needs valgrind"):
        stable.main([])
    monkeypatch.delenv("CI")
    stable.main([])


def test_a_baseline_has_all_cases_for_the_pinned_libraries():
    pins = set((CHECKOUT / "constraints.txt").read_text().splitlines())
    libraries = set(stable.PEERS["rpcnet"].packages) - {"rpcnet"}
    recorded = [
        set(entry["instructions"])
        for entry in json.loads(stable.BASELINE.read_text())
        if {f"{name}=={entry['key'][name]}" for name in libraries} <= pins
    ]
    assert {case.name for case in stable.CASES} in recorded, "run `make bench-stable ARGS=--update`"


def test_the_rust_crate_is_skipped_without_cargo(monkeypatch):
    monkeypatch.setattr(building.shutil, "which", lambda _: None)
    with pytest.raises(rust_peer.NotBuilt, match="cargo is not installed"):
        rust_peer.build()


def test_hosts_are_skipped_without_root(monkeypatch):
    monkeypatch.setattr(network.os, "geteuid", lambda: 1000)
    with pytest.raises(network.NoNetwork, match="need root"), network.two_hosts():
        pass


def test_memberlist_is_skipped_without_go(monkeypatch):
    monkeypatch.setattr(building.shutil, "which", lambda _: None)
    with pytest.raises(memberlist_peer.NotBuilt, match="go is not installed"):
        memberlist_peer.build()


def membership_result(peer, condition, *, all_know=4.2):
    detection = {"known_p50": 3.0, "known_p95": 4.0, "all_know_p50": all_know, "all_know_max": all_know}
    return {
        "peer": peer,
        "condition": condition.title,
        "nodes": 50,
        "joined": 2.0,
        "sent_bytes": 240.4,
        "cpu_share": 0.004,
        "detection": {**detection, "not_noticed": 0},
        "falsely_failed": 1,
        "others_share": 0.01,
    }


def membership_session(**more):
    results = [
        membership_result(peer, condition, **more)
        for condition in membership.CONDITIONS
        for peer in ("rpcnet", "memberlist")
    ]
    machine = {"processor": "A processor", "usable_cores": 2, "date": "2026-12-20T10:00:00+00:00"}
    return {"machine": machine, "versions": {"python": "3.11.7"}, "killed": 5, "results": results}


def test_the_comparison_of_membership_has_a_column_for_each_peer():
    tables = membership.tables(membership_session())
    assert "| sent per node and second, with headers | 240 B | 240 B |" in tables
    assert "| 30 % packet loss | 4.2 s | 4.2 s | 1 nodes | 1 nodes |" in tables
    tables = membership.tables(membership_session(all_know=None))
    assert "| 30 % packet loss | not within 30 s | not within 30 s |" in tables


def test_a_session_on_long_paths_replaces_only_their_table(tmp_path, monkeypatch):
    page, results, path = tmp_path / "performance.md", tmp_path / "bench-1.json", "150 ms, 300 Mbit/s"
    rows = [result("stream", peer, rate, network=path) for peer, rate in (("rpcnet native", 300), ("grpc.aio", 200))]
    for row in rows:
        row["workload"]["size"] = 125_000
    page.write_text(before := publish.PAGE.read_text())
    results.write_text(json.dumps(session(*rows)))
    monkeypatch.setattr(publish, "PAGE", page)
    monkeypatch.setattr(sys, "argv", ["publish.py", str(results)])
    publish.main()
    head, _, table = page.read_text().partition("<!-- measured paths -->")
    assert f"| {path} | 300.0 Mbit/s (1.50x) | 200.0 Mbit/s |" in table
    assert head == before.partition("<!-- measured paths -->")[0]
