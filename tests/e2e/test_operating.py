"""The commands of an operator, against one small cluster of processes that all tests here share."""

from __future__ import annotations

import json
import os
import pty
import re
import signal
from collections.abc import Iterator

import attrs
import pytest
from _commands import SECRET, Outcome, Runner, Server, address_of, line_of, process, serving
from click.testing import CliRunner

from rpcnet.cli.app import app

pytestmark = [pytest.mark.medium, pytest.mark.traced]


@attrs.frozen
class Pair:
    """Two nodes: ``a`` serves, ``b`` is a plain member."""

    a: Server
    b: Server


@pytest.fixture(scope="module")
def pair() -> Iterator[Pair]:
    agent = ("agent", "--name", "b", "--profile", "local", "--json", "--seed")
    with serving("--name", "a", "--tag", "zone=eu") as a, process(*agent, a.address) as popen:
        yield Pair(a, Server(popen, address_of(popen)))


@pytest.fixture
def run(pair: Pair, capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> Runner:
    """Return a function that runs commands, by default against ``a``."""
    monkeypatch.setenv("RPCNET_SECRET", SECRET)
    monkeypatch.setenv("RPCNET_NODE", pair.a.address)
    return Runner(capfd)


@pytest.mark.slow
def test_members_are_listed_as_a_table_or_as_json_lines(pair: Pair, run: Runner) -> None:
    head, first, second = run("members").said.splitlines()
    assert head.split() == ["name", "address", "state", "phi", "load", "rtt", "since", "tags", "services"]
    assert re.fullmatch(rf"a +{pair.a.address} +alive .* zone=eu +Printing", first)
    assert second.startswith("b ")
    [b] = run("members", "--where", "!zone", "--json").values
    assert (b["name"], b["address"], b["state"], b["tags"], b["services"]) == ("b", pair.b.address, "alive", {}, [])
    assert set(b) == {
        *("name", "id", "address", "state", "age", "phi", "rtt", "load", "stall", "tags", "services"),
        *("is_full", "code"),
    }
    assert run("members", "--where", "zone in").code == 67


@pytest.mark.slow
def test_a_node_reports_its_details_and_its_health(pair: Pair, run: Runner) -> None:
    shown = run("info").said
    assert re.search(r"^cluster +2 alive, 0 suspect, 0 failed, 0 left; whole, writable$", shown, re.MULTILINE)
    assert re.search(r"^membership\.sent +\d+$", shown, re.MULTILINE)
    traffic = r"[\d,]+ B/s sent, [\d,]+ B/s received, \d+\.\d\d% of a core, on average since the start"
    assert re.search(rf"^membership +{traffic}$", shown, re.MULTILINE)
    told = run("info", "--node", "b", "--seed", pair.a.address, "--json").value
    assert (told["name"], told["cluster"]["alive"], told["statistics"]["restarts"]["registry"]) == ("b", 2, 0)

    assert re.fullmatch(r"(ready, \d+\.\d ms\n){2}", run("ping", "--count", "2").said)
    assert run("ping", "--ready", "--json", "--service", "Printing").value["ready"]
    assert run("ping", "--service", "Fax").code == 69

    assert re.fullmatch(r"b: estimated .*, measured .* ms\n", run("rtt", "b", "--count", "1").said)
    assert run("rtt", "b", "--json").value["node"] == "b"


def test_without_a_local_node_a_seed_is_queried(pair: Pair, run: Runner, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("RPCNET_NODE")
    monkeypatch.setenv("RPCNET_SEEDS", pair.b.address)
    assert run("info", "--json").value["name"] == "b"
    assert run("call", "Printing.text", "codes=[97]").value == "a"


def test_tags_events_and_queries_work_from_the_command_line(pair: Pair, run: Runner) -> None:
    assert run("tags", "set", "gpu=", "rack=7").said == "gpu= rack=7 zone=eu\n"
    assert run("tags", "remove", "gpu", "rack", "--json").value == {"zone": "eu"}
    assert run("event", "deploy", "v2").code == 0
    while (heard := json.loads(line_of(pair.b.popen.stdout)))["event"] != "UserEvent":
        pass
    assert (heard["name"], heard["payload"]) == ("deploy", "djI=")
    asked = run("query", "load", "--wait", "0.3", "--where", "zone=eu")
    assert (asked.code, asked.said, asked.complained) == (0, "", "no answer from a\n")
    assert run("query", "load", "--wait", "0.3", "--json").value == {
        "answers": {},
        "silent": ["a", "b"],
        "unreached": [],
    }


@pytest.mark.slow
def test_a_key_is_rotated_on_all_nodes_in_three_steps(run: Runner) -> None:
    def keys(*step: str) -> list[list[str]]:
        head, *lines = run("keys", *step).said.splitlines()
        assert head.split() == ["key", "fingerprint", "nodes", "in", "use"]
        return [line.split() for line in lines]

    [[old, _, *counts]] = keys("list")
    assert counts == ["2", "2"]
    _, [new, _, *counts] = keys("install")
    assert counts == ["2", "0"]
    early = run("keys", "remove", old)
    assert (early.code, early.complained.count("\n")) == (73, 1)
    assert [key for key, *_ in keys("use", new)] == [new, old]
    assert [key for key, *_ in keys("remove", old)] == [new]
    rings = run("keys", "list", "--json").value
    assert ({len(ring["keys"]) for ring in rings["nodes"].values()}, rings["errors"]) == ({1}, {})


def test_ping_accepts_a_node_name(pair: Pair, run: Runner) -> None:
    assert run("ping", "b", "--seed", pair.a.address).said.startswith("ready, ")
    assert run("ping", pair.b.address, "--ready", "--json").value["ready"] is True


def test_events_are_printed_one_per_line(pair: Pair, run: Runner) -> None:
    told = run("monitor", "--count", "2", "--json").values
    assert [(event["event"], event["node"]["name"]) for event in told] == [("NodeJoined", "a"), ("NodeJoined", "b")]
    assert re.fullmatch(rf"\d\d:\d\d:\d\d NodeJoined a at {pair.a.address}\n", run("monitor", "--count", "1").said)


@pytest.mark.slow
def test_a_benchmark_makes_calls_for_a_while_and_counts_them(run: Runner) -> None:
    result = run("bench", "--seconds", "0.05", "--concurrency", "2", "--json").value
    assert result["calls"] > 0
    assert result["p50"] <= result["p99"]
    assert re.match(r"\d+ calls in 0\.\d s: \d+ per second; p50 ", run("bench", "--seconds", "0.05").said)
    failing = run("bench", "Printing.submit", 'job={"id": 1}', "copies=0", "--seconds", "0.05")
    assert failing.code == 69
    assert run("bench", "Printing.count", "upto=1").code == 2


def on_a_terminal(pair: Pair, monkeypatch: pytest.MonkeyPatch, *arguments: str) -> str:
    """Run a command whose standard output is a terminal; return the output."""
    monkeypatch.setenv("RPCNET_SECRET", SECRET)
    monkeypatch.setenv("TERM", "xterm")
    controller, terminal = pty.openpty()
    own = os.dup(1)
    os.dup2(terminal, 1)
    try:
        result = CliRunner().invoke(app, [*arguments, "--node", pair.a.address])
    finally:
        os.dup2(own, 1)
        os.close(own)
        os.close(terminal)
    assert result.exit_code == 0, result.stderr
    sent = b""
    try:
        while chunk := os.read(controller, 65536):
            sent += chunk
    except OSError:  # no process has the other end open
        pass
    os.close(controller)
    return sent.decode()


@pytest.mark.slow
def test_a_live_view_is_refreshed_in_place(pair: Pair, run: Runner, monkeypatch: pytest.MonkeyPatch) -> None:
    sent = on_a_terminal(pair, monkeypatch, "top", "--count", "2", "--interval", "0.1")
    drawn = re.findall(r"a at (\S+) sees 2 alive, 0 suspect, 0 failed, 0 left; whole, writable", sent)
    assert (len(drawn) >= 2, set(drawn)) == (True, {pair.a.address})
    assert "datagrams/s in" in sent
    assert "\x1b[" in sent
    told = run("top", "--count", "1", "--json").value
    assert [member["name"] for member in told["members"]] == ["a", "b"]
    plain = run("top", "--count", "1").said
    assert "\x1b" not in plain
    assert [line.split(" ")[0] for line in plain.splitlines()[3:9]] == ["service", "Printing", "", "name", "a", "b"]


@pytest.mark.slow
def test_a_live_view_shows_the_calls_served_by_each_worker(pair: Pair) -> None:
    def cells_of(server: Server) -> int:
        """Return how many cells of the next line about a node are filled, up to the column of its calls."""
        while f" {server.address} " not in (line := line_of(top.stdout)) or " sees " in line:
            if line.startswith("name "):
                ends.append(line.index("calls/s") + len("calls/s"))
        return len(line[: ends[-1]].split())

    ends: list[int] = []
    with process("top", "--interval", "0.1", "--node", pair.a.address) as top:
        while cells_of(pair.a) < len(("name", "address", "state", "phi", "load", "calls/s")):
            pass
        assert cells_of(pair.b) == len(("name", "address", "state", "phi", "load"))
        top.send_signal(signal.SIGINT)
        assert top.wait() == 128 + signal.SIGINT


@pytest.mark.slow
def test_a_watched_table_is_refreshed_when_it_changes(pair: Pair, run: Runner) -> None:
    with process("members", "--watch", "--node", pair.a.address) as watched:
        while not line_of(watched.stdout).startswith("b "):
            pass
        assert run("tags", "set", "seen=yes").code == 0
        while "seen=yes" not in line_of(watched.stdout):
            pass
        assert run("tags", "remove", "seen").code == 0
        assert watched.stdout is not None
        watched.stdout.close()  # as `| head` does; the table no longer changes
        assert watched.wait() == 128 + signal.SIGPIPE


def test_rejected_and_unreachable_connections_are_one_line_with_a_hint(
    run: Runner, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RPCNET_SECRET", SECRET[::-1])
    stranger: Outcome = run("members")
    assert (stranger.code, stranger.complained.count("\n")) == (80, 1)
    assert "; both sides need the same RPCNET_SECRET" in stranger.complained
    monkeypatch.setenv("RPCNET_SECRET", SECRET)
    unknown = run("info", "--node", "nobody", "--seed", os.environ["RPCNET_NODE"])
    assert (unknown.code, unknown.complained) == (1, "rpcnet: no node is called 'nobody'; there is: a, b\n")
    traced = CliRunner().invoke(app, ["--debug", "info", "--timeout", "0"])
    assert traced.stderr.startswith("Traceback (most recent call last):\n")
    assert traced.stderr.endswith("\nrpcnet: --timeout 0: must be above 0\n")


@pytest.mark.slow
def test_a_node_that_is_told_to_leave_exits_with_0_and_is_shown_as_left(pair: Pair, run: Runner) -> None:
    with process("agent", "--name", "c", "--profile", "local", "--json") as popen:
        address = address_of(popen)
        assert run("join", pair.b.address, "--node", address, "--json").value == {"alive": 3}
        assert run("leave", "--node", address).said == "left\n"
        assert popen.wait() == 0
    [c] = [member for member in run("members", "--json").values if member["name"] == "c"]
    assert c["state"] == "left"
