"""The trace of a run: as a value, as a file, with optional messages and limits; and the errors of failed runs."""

from __future__ import annotations

import copy
import json
import pickle
from collections import Counter
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import trio
from _world import World, stub

from rpcnet import ConfigError
from rpcnet._simulator.traces.recorder import Recorder
from rpcnet.testing import Message, SimulatedCluster, Trace, TraceEntry, run

pytestmark = pytest.mark.traced

HERE, THERE = ("10.0.0.1", 7946), ("10.0.0.2", 7946)


async def scenario(cluster: SimulatedCluster) -> None:
    nodes = await cluster.start(3)
    await cluster.converged()
    cluster.set_loss(nodes[0], nodes[1], 0.5)
    cluster.partition(nodes[:2], nodes[2:])
    await trio.sleep(2)
    await cluster.crash(nodes[2])
    await trio.sleep(1)


@pytest.fixture(scope="module")
def whole() -> Trace:
    return run(scenario, seed=5, trace_messages=True)


# --- the value


@pytest.mark.slow
def test_tracing_messages_does_not_change_the_other_entries(whole: Trace) -> None:
    plain = run(scenario, seed=5)
    assert plain == tuple(entry for entry in whole if entry.kind != "message")
    assert {entry.kind for entry in plain} == {"event", "fault"}


def test_a_trace_and_its_slices_contain_the_seed_and_the_nodes(whole: Trace) -> None:
    for trace in (whole, whole[3:9], copy.copy(whole), pickle.loads(pickle.dumps(whole))):
        assert (trace.seed, trace.nodes) == (5, ("n0", "n1", "n2"))
    assert whole[3:9] == tuple(whole)[3:9]
    assert pickle.loads(pickle.dumps(whole)) == whole


def test_events_of_one_node_with_one_cause_have_the_same_time(whole: Trace) -> None:
    moments: dict[tuple[str, int], set[float]] = {}
    for entry in whole:
        if entry.kind == "event" and entry.cause:
            moments.setdefault((entry.node, entry.cause), set()).add(entry.at)
    assert moments
    assert all(len(at) == 1 for at in moments.values())


def test_an_entry_is_one_line(whole: Trace) -> None:
    assert str(whole).count("\n") == len(whole) - 1
    entry = TraceEntry(1.5, "n0", "lost", "message", 7, Message("n0", "n1", 80, reason="chance"))
    assert str(entry) == "    1.5000  n0           lost n0 -> n1, 80 bytes (chance)  #7"
    assert str(Message("n0", "n1", 80, "chance", "handshake")) == "n0 -> n1, 80 bytes, handshake (chance)"


# --- messages


def test_every_sent_message_has_one_outcome_or_is_in_transit(whole: Trace) -> None:
    fates: dict[int, Counter[str]] = {}
    for entry in whole:
        if entry.kind == "message":
            fates.setdefault(entry.cause, Counter())[entry.what] += 1
    assert all(fate["sent"] == 1 and fate.total() <= 2 for fate in fates.values())
    ends = Counter(what for fate in fates.values() for what in fate if what != "sent")
    assert min(ends["delivered"], ends["lost"], ends["blocked"]) > 0
    assert sum(fate.total() == 1 for fate in fates.values()) < 5


def test_a_message_is_listed_at_the_node_where_its_outcome_was_decided(whole: Trace) -> None:
    for entry in whole:
        if entry.message is not None:
            is_there = entry.what == "delivered"
            assert entry.node == (entry.message.destination if is_there else entry.message.source)
            assert entry.node in whole.nodes


@pytest.mark.slow
def test_messages_are_labelled_with_their_purpose() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        one, other = await World(cluster).start(2)
        await trio.sleep(5)
        await stub(one, other).who()

    sorts = [(entry.at, entry.message.sort) for entry in run(scenario, trace_messages=True) if entry.message]
    assert sorts[0] == (0.0, "handshake")  # of the join
    assert Counter(sort for at, sort in sorts if 2.0 < at < 5.0).most_common(1)[0][0] == "membership"
    assert {sort for at, sort in sorts if at >= 5.0} >= {"connection"}
    assert {sort for _, sort in sorts} == {"membership", "handshake", "connection"}


def test_message_tracing_can_be_enabled_during_a_scenario() -> None:
    async def late(cluster: SimulatedCluster) -> float:
        await cluster.start(2)
        await cluster.converged()
        assert not [entry for entry in cluster.trace if entry.kind == "message"]
        since = trio.current_time()
        cluster.trace_messages()
        await trio.sleep(2)
        messages = [entry for entry in cluster.trace if entry.kind == "message"]
        assert messages
        assert all(entry.at >= since for entry in messages)
        return since

    run(late)


# --- bounds


@pytest.mark.slow
def test_the_oldest_entries_are_dropped_and_the_trace_says_so(whole: Trace) -> None:
    short = run(scenario, seed=5, trace_messages=True, max_trace_entries=10)
    messages = [entry for entry in whole if entry.kind == "message"]
    others = [entry for entry in whole if entry.kind != "message"]
    gaps = [entry.what for entry in short if entry.kind == "gap"]
    assert [entry for entry in short if entry.kind == "message"] == messages[-10:]
    assert [entry for entry in short if entry.kind in ("event", "fault")] == others[-10:]
    assert sorted(gaps) == sorted(
        [
            f"{len(messages) - 10} messages up to here are not kept",
            f"{len(others) - 10} events and faults up to here are not kept",
        ]
    )
    assert sorted(short, key=lambda entry: entry.at) == list(short)


def test_dropped_entries_still_count_when_runs_are_compared() -> None:
    def recorded(first: str) -> Recorder:
        recorder = Recorder(max_entries=2)
        for what in (first, "b", "c"):
            recorder.note(1.0, "n0", what)
        return recorder

    assert recorded("a").is_like(recorded("a"))
    assert not recorded("a").is_like(recorded("x"))
    assert recorded("a").trace == recorded("x").trace


def test_messages_to_unknown_nodes_show_the_address() -> None:
    recorder = Recorder(keeps_messages=True)
    recorder.carry("sent", 1.0, HERE, THERE, bytes(80), "", 1)
    recorder.know("n0", HERE)
    [entry] = recorder.complete
    assert entry.message == Message("n0", "10.0.0.2:7946", 80)
    assert not recorder.trace


# --- files


def test_a_saved_trace_can_be_loaded_unchanged(whole: Trace, tmp_path: Path) -> None:
    whole.save(tmp_path / "a")
    loaded = Trace.load(tmp_path / "a")
    assert loaded == whole
    assert (loaded.seed, loaded.nodes) == (whole.seed, whole.nodes)
    first = json.loads((tmp_path / "a").read_text().splitlines()[0])
    assert (first["format"], first["version"], first["seed"]) == ("rpcnet trace", 2, 5)


def entry_without(field: str) -> dict[str, Any]:
    entry = {"at": 1.0, "node": "n0", "kind": "message", "what": "sent", "from": "n0", "to": "n1", "bytes": 3}
    del entry[field]
    return entry


HEADER = {"format": "rpcnet trace", "version": 1, "rpcnet": "1", "seed": 1, "nodes": []}
ENTRY = {"at": 1.0, "node": "n0", "kind": "event", "what": "x"}
BAD: dict[str, tuple[list[Any], str]] = {
    "nothing": ([], ':1: must be the header of a trace, which says "format": "rpcnet trace"'),
    "another format": ([{"format": "other"}], ":1: must be the header of a trace"),
    "a later version": ([{**HEADER, "version": 3}], ":1: version = 3: this version of rpcnet reads up to 2"),
    "a seed that is none": ([{**HEADER, "seed": "7"}], ":1: seed = '7': must be a whole number, or null"),
    "nodes that are none": ([{**HEADER, "nodes": "n0"}], ":1: nodes: must be a list of names"),
    "no version of rpcnet": ([{**HEADER, "rpcnet": None}], ":1: rpcnet: must be a string"),
    "fields of no class": ([HEADER, {**ENTRY, "fields": {"type": "host", "action": 3}}], ":2: fields: "),
    "a list": ([HEADER, ENTRY, []], ":3: must be a JSON object"),
    "an unknown field": ([HEADER, {**ENTRY, "size": 3}], ":2: size: there is no such field here"),
    "an unknown kind": ([HEADER, {**ENTRY, "kind": "x"}], ":2: kind = 'x': must be one of event, fault, message, gap"),
    "a kind that is a list": ([HEADER, {**ENTRY, "kind": []}], ":2: kind = []: must be one of"),
    "no time": ([HEADER, entry_without("at")], ":2: at = None: must be seconds, between 0 and 1e+12"),
    "an endless time": ([HEADER, {**ENTRY, "at": float("inf")}], ":2: at = inf: must be seconds"),
    "a time of hundreds of digits": ([HEADER, {**ENTRY, "at": 10**400}], ":2: at = 1000000000"),
    "a word of a megabyte": ([HEADER, {**ENTRY, "kind": "\x1b" * 99_999}], ":2: kind = '\\x1b\\x1b"),
    "no node": ([HEADER, entry_without("node")], ":2: node: must be a string"),
    "no size": ([HEADER, entry_without("bytes")], ":2: bytes: must be a whole number, 0 or more"),
    "a cause below 0": ([HEADER, {**ENTRY, "cause": -1}], ":2: cause: must be a whole number, 0 or more"),
    "time that goes back": ([HEADER, ENTRY, {**ENTRY, "at": 0.5}], ":3: at = 0.5: must not be before the entry above"),
}


@pytest.mark.parametrize(("lines", "complaint"), BAD.values(), ids=BAD.keys())
def test_an_invalid_trace_file_is_rejected_with_line_and_rule(lines: list[Any], complaint: str, tmp_path: Path) -> None:
    path = tmp_path / "bad"
    path.write_text("".join(json.dumps(line) + "\n" for line in lines))
    with pytest.raises(ConfigError) as caught:
        Trace.load(path)
    assert str(caught.value).startswith(f"{path}{complaint}")
    assert len(str(caught.value)) < len(str(path)) + 200


@pytest.mark.parametrize(
    ("limit", "complaint"), [("MAX_LOADED", "must have 1 entries at most"), ("MAX_LINE_BYTES", "bytes at most")]
)
def test_an_oversized_trace_file_is_rejected(
    limit: str, complaint: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    long = {**ENTRY, "what": "x" * 500}
    (tmp_path / "a").write_text("".join(json.dumps(line) + "\n" for line in (HEADER, ENTRY, long)))
    assert len(Trace.load(tmp_path / "a")) == 2
    monkeypatch.setattr(f"rpcnet._simulator.traces.trace.{limit}", {"MAX_LOADED": 1, "MAX_LINE_BYTES": 200}[limit])
    with pytest.raises(ConfigError, match=complaint) as caught:
        Trace.load(tmp_path / "a")
    assert str(caught.value).startswith(f"{tmp_path / 'a'}:3: ")


def test_a_missing_trace_file_raises_an_os_error(tmp_path: Path) -> None:
    with pytest.raises(FileNotFoundError):
        Trace.load(tmp_path / "nowhere")


# --- what a failing run says


async def failing(cluster: SimulatedCluster) -> None:
    await cluster.start(2)
    raise KeyError("mine")


def test_the_error_explains_how_to_repeat_the_run(
    request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("RPCNET_ENGINE", raising=False)
    with pytest.raises(KeyError) as caught:
        run(failing, seed=11)
    [note] = caught.value.__notes__
    assert note == f"Seed 11. The same again: rpcnet.testing.run(failing, seed=11), in {request.node.nodeid}"


@pytest.mark.medium
@pytest.mark.parametrize(("scenario", "options"), [(partial(failing), {}), (failing, {"strict": True})])
def test_the_error_suggests_no_call_that_would_fail_or_give_another_run(scenario: Any, options: Any) -> None:
    with pytest.raises(KeyError) as caught:
        run(scenario, seed=11, **options)
    assert "The same again: pass seed=11 to the same call of rpcnet.testing.run" in caught.value.__notes__[0]


@pytest.mark.slow
@pytest.mark.parametrize("way", ["argument", "environment"])
def test_the_trace_of_a_failed_run_is_saved_at_the_configured_path(
    way: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    directory = tmp_path / "new" / "traces"
    if way == "environment":
        monkeypatch.setenv("RPCNET_TRACE_DIR", str(directory))
    with pytest.raises(KeyError) as caught:
        run(failing, seed=11, trace_dir=directory if way == "argument" else None)
    [path] = directory.iterdir()
    assert caught.value.__notes__[1:2] == [f"The trace is saved; see it with: rpcnet sim replay {path}"]
    assert {"event", "message"} == {entry.kind for entry in Trace.load(path)}


def test_a_successful_run_saves_no_trace(tmp_path: Path) -> None:
    run(lambda cluster: cluster.start(1), trace_dir=tmp_path / "traces")
    assert list(tmp_path.iterdir()) == []


def test_a_failure_to_save_the_trace_does_not_hide_the_error(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(KeyError) as caught:
        run(failing, trace_dir=tmp_path / "file")
    assert caught.value.__notes__[1].startswith(f"The trace is not saved: {tmp_path / 'file'}")


@pytest.mark.parametrize("end", [pytest.fail, pytest.skip])
def test_exceptions_that_end_a_test_are_raised_unchanged(end: Callable[[str], object]) -> None:
    async def ending(cluster: SimulatedCluster) -> None:
        await cluster.start(1)
        end("enough")

    with pytest.raises((pytest.fail.Exception, pytest.skip.Exception), match="enough"):
        run(ending)
