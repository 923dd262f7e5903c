"""``rpcnet sim replay``: a saved trace as text and as a picture, and invalid files."""

from __future__ import annotations

import functools
import json
import os
import re
import subprocess
import sys
import xml.etree.ElementTree as ET
from collections import Counter
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

import pytest
import trio
from click.testing import CliRunner
from rich.console import Console

from _traces import described
from rpcnet._simulator.traces import timeline_drawing
from rpcnet._simulator.traces.timeline import Flight, Selection, Timeline
from rpcnet._simulator.traces.timeline_drawing import draw_timeline
from rpcnet.cli import _replay
from rpcnet.cli.app import app
from rpcnet.testing import Message, SimulatedCluster, Trace, TraceEntry, run

pytestmark = pytest.mark.medium

SVG = "{http://www.w3.org/2000/svg}"


class Shown(NamedTuple):
    exit_code: int
    stdout: str
    stderr: str


def invoke(*arguments: str) -> Shown:
    result = CliRunner().invoke(app, ["sim", "replay", *arguments])
    return Shown(result.exit_code, result.stdout, result.stderr)


@functools.cache
def trace() -> Trace:
    async def scenario(cluster: SimulatedCluster) -> None:
        nodes = await cluster.start(3)
        await cluster.converged()
        cluster.set_loss(nodes[0], nodes[1], 0.5)
        await trio.sleep(1)
        await cluster.crash(nodes[2])
        await trio.sleep(15)
        cluster.partition(nodes[:1], nodes[1:2])
        await cluster.bounce(nodes[2])
        await trio.sleep(1)

    return run(scenario, seed=2, trace_messages=True)


@pytest.fixture
def file(tmp_path: Path) -> str:
    path = tmp_path / "a.trace.jsonl"
    trace().save(path)
    return str(path)


def message(what: str, at: float, number: int, source: str = "n0", destination: str = "n1") -> TraceEntry:
    node = destination if what == "delivered" else source
    return TraceEntry(at, node, what, "message", number, Message(source, destination, 80))


# --- text


def test_a_trace_is_printed_line_by_line(file: str) -> None:
    shown = invoke(file)
    assert shown.exit_code == 0
    heading, *lines = shown.stdout.splitlines()
    assert heading.startswith("seed 2, 3 nodes, rpcnet ")
    assert lines == [str(entry) for entry in trace() if entry.message is None]


@pytest.mark.parametrize(
    ("options", "is_selected"),
    [
        (("--kind", "fault"), lambda e: e.kind == "fault"),
        (("--kind", "nodefailed", "--kind", "lost"), lambda e: e.word in ("NodeFailed", "lost")),
        (("--kind", "handshake"), lambda e: e.message and e.message.sort == "handshake"),
        (("--messages", "--from", "1", "--to", "1.5"), lambda e: 1 <= e.at <= 1.5),
        (("--node", "n2", "--kind", "event"), lambda e: e.kind == "event" and e.node == "n2"),
        (
            ("--node", "n2", "--kind", "message"),
            lambda e: e.message and "n2" in (e.message.source, e.message.destination),
        ),
    ],
    ids=["faults", "by word", "by sort", "by time", "by node", "messages of a node"],
)
def test_options_select_entries(options, is_selected, file):
    expected = list(filter(is_selected, trace()))
    assert 0 < len(expected) < len(trace())
    assert invoke(file, *options).stdout.splitlines()[1:] == [str(entry) for entry in expected]


@pytest.mark.slow
def test_a_closed_pipe_causes_no_error_message(file: str) -> None:
    command = [sys.executable, "-m", "rpcnet", "sim", "replay", file]
    reading, writing = os.pipe()
    os.close(reading)
    try:
        replayed = subprocess.run(command, stdout=writing, stderr=subprocess.PIPE, check=False)
    finally:
        os.close(writing)
    assert (replayed.returncode, replayed.stderr) == (1, b"")


def test_gaps_are_shown_for_every_selection_of_nodes(tmp_path: Path) -> None:
    gap = described(1.0, "trace", "9 messages up to here are not kept", "gap")
    Trace([gap, described(2.0, "n0", "crashes")]).save(tmp_path / "a")
    assert invoke(str(tmp_path / "a"), "--node", "n1").stdout.splitlines()[1:] == [str(gap)]


def test_an_empty_selection_is_reported(file: str) -> None:
    shown = invoke(file, "--kind", "nonsense")
    assert (shown.exit_code, shown.stderr) == (0, "no entry matches\n")


def test_control_characters_in_an_entry_are_escaped(tmp_path: Path) -> None:
    Trace([described(1.0, "n0", "a\nb\x1b[2J [red]")]).save(tmp_path / "a")
    heading, line = invoke(str(tmp_path / "a")).stdout.splitlines()
    assert heading.startswith("an unknown seed, 0 nodes")
    assert line.endswith("a\\nb\\x1b[2J [red]")


def test_control_characters_in_the_header_are_escaped(tmp_path: Path) -> None:
    header = {"format": "rpcnet trace", "version": 1, "rpcnet": "1\n\x1b[2J", "seed": 1, "nodes": []}
    (tmp_path / "a").write_text(json.dumps(header))
    assert invoke(str(tmp_path / "a")).stdout == "seed 1, 0 nodes, rpcnet 1\\n\\x1b[2J\n"


def test_a_terminal_gets_the_same_text_in_colour(
    file: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(
        _replay, "Console", functools.partial(Console, force_terminal=True, color_system="standard", width=40)
    )
    _replay.replay(Path(file), kinds=["event"])
    shown = capsys.readouterr().out
    assert "\x1b[31m" in shown
    plain = re.sub(r"\x1b\[[0-9;]*m", "", shown).splitlines()
    assert plain[1:] == [str(entry) for entry in trace() if entry.kind == "event"]


# --- what is refused


@pytest.mark.parametrize(
    ("content", "complaint"),
    [
        (None, "No such file or directory"),
        ("{}\n", ':1: must be the header of a trace, which says "format": "rpcnet trace"'),
        ('{"format": "rpcnet trace", "version": 1, "rpcnet": "1", "seed": 1, "nodes": []}\n7\n', "JSON object"),
    ],
)
@pytest.mark.parametrize("svg", [False, True])
def test_an_invalid_trace_is_rejected_in_one_line(
    content: str | None, complaint: str, svg: bool, tmp_path: Path
) -> None:
    path = tmp_path / "bad"
    if content is not None:
        path.write_text(content)
    shown = invoke(str(path), *(("--svg", str(tmp_path / "out")) if svg else ()))
    assert shown.exit_code == 2
    assert shown.stderr.startswith(str(path))
    assert complaint in shown.stderr
    assert shown.stderr.count("\n") == 1


def test_a_time_span_that_ends_before_it_begins_is_rejected(file: str) -> None:
    shown = invoke(file, "--from", "5", "--to", "4")
    assert (shown.exit_code, shown.stderr) == (2, "--to 4: must be after --from, which is 5\n")


@pytest.mark.parametrize("options", [("--from", "nan"), ("--to", "nan"), ("--from", "1e300")])
def test_an_invalid_time_is_rejected(options: tuple[str, ...], file: str, tmp_path: Path) -> None:
    assert invoke(file, *options, "--svg", str(tmp_path / "out")).exit_code == 2


def test_a_picture_that_cannot_be_written_is_an_error(file: str, tmp_path: Path) -> None:
    shown = invoke(file, "--svg", str(tmp_path / "no" / "out.svg"))
    assert shown.exit_code == 2
    assert shown.stderr == f"{tmp_path / 'no' / 'out.svg'}: No such file or directory\n"


# --- the picture


def drawn(svg: str) -> ET.Element:
    return ET.fromstring(svg)


def texts(picture: ET.Element) -> list[str]:
    return [["", *element.itertext()][-1] for element in picture.iter(f"{SVG}text")]


def titles(picture: ET.Element, tag: str) -> Iterator[str]:
    for element in picture.iter(f"{SVG}{tag}"):
        yield from (title.text or "" for title in element.iter(f"{SVG}title"))


def arrows(picture: ET.Element) -> list[ET.Element]:
    return [line for line in picture.iter(f"{SVG}line") if line.get("marker-end") and len(line)]


def test_a_picture_has_a_row_per_node_with_events_faults_and_messages(file: str, tmp_path: Path) -> None:
    target = tmp_path / "out.svg"
    shown = invoke(file, "--messages", "--svg", str(target))
    sent = sum(entry.what == "sent" for entry in trace())
    assert shown.exit_code == 0
    assert shown.stdout.endswith(f"events and faults, {sent} messages\n")
    picture = drawn(target.read_text())
    words = texts(picture)
    assert [word for word in words if re.fullmatch(r"n\d", word)] == ["n0", "n1", "n2"]
    assert any(word.startswith("a.trace.jsonl: seed 2, 3 nodes") for word in words)
    assert any("network partition" in word and "n2 starts again" in word for word in words)
    assert any(word.endswith(" n2 crashes") for word in words)
    assert any("NodeFailed n2" in title for title in titles(picture, "path"))
    assert any(f"{sent} messages" in word and "of them lost" in word for word in words)
    assert "NodeFailed" in words


def test_every_message_is_drawn_once_as_an_arrow_or_crossed_out() -> None:
    later = trace()[len(trace()) // 2 :]
    picture = drawn(draw_timeline(Timeline(later), nodes=trace().nodes))
    told = Counter(re.findall(r"#(\d+)$", "\n".join(titles(picture, "line")), re.MULTILINE))
    assert told.keys() == {str(entry.cause) for entry in later if entry.kind == "message"}
    assert set(told.values()) == {1}
    crosses = [title for title in titles(picture, "path") if "->" in title]
    lost = {str(entry.cause) for entry in later if entry.what in ("lost", "blocked", "refused")}
    assert lost
    assert set(re.findall(r"#(\d+)$", "\n".join(crosses), re.MULTILINE)) == lost


def test_an_arrow_connects_sending_and_arrival() -> None:
    entries = [message("sent", 0.0, 1), message("delivered", 5.0, 1), described(10.0, "n1", "NodeLeft n0", "event")]
    picture = drawn(draw_timeline(Timeline(entries), nodes=["n0", "n1"]))
    [arrow] = arrows(picture)
    lifelines = [line for line in picture.iter(f"{SVG}line") if line.get("stroke") == "#9aa3ad"]
    left, right = float(lifelines[0].get("x1", "")), float(lifelines[0].get("x2", ""))
    assert [arrow.get("y1"), arrow.get("y2")] == [line.get("y1") for line in lifelines]
    assert float(arrow.get("x1", "")) == left
    assert float(arrow.get("x2", "")) == pytest.approx((left + right) / 2)


def test_the_line_of_a_node_shows_its_state_even_if_the_picture_begins_later() -> None:
    entries = [
        described(1.0, "n0", "crashes"),
        described(2.0, "n1", "NodeFailed n0", "event"),
        described(3.0, "n0", "starts again"),
        described(4.0, "n0", "is paused"),
        described(5.0, "n0", "resumes"),
        described(6.0, "n1", "NodeJoined n0", "event"),
    ]

    def looks(start: float) -> list[str]:
        timeline = Timeline(entries, selection=Selection(start=start))
        picture = drawn(draw_timeline(timeline, nodes=["n0"]))
        top = min(float(line.get("y1", "")) for line in picture.iter(f"{SVG}line") if line.get("stroke") == "#9aa3ad")
        mine = [line for line in picture.iter(f"{SVG}line") if line.get("stroke") == "#9aa3ad"]
        return [
            "gone" if line.get("stroke-dasharray") else "still" if line.get("stroke-width") else "there"
            for line in mine
            if float(line.get("y1", "")) == top
        ]

    assert looks(0.0) == ["there", "gone", "there", "still", "there"]
    assert looks(2.0) == ["gone", "there", "still", "there"]


def test_overlapping_messages_share_an_arrow_and_excess_arrows_are_left_out(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def entries() -> Iterable[TraceEntry]:
        for number in range(1, 401):
            at = number // 2 * 1.0
            yield message("sent", at, number)
            yield message("lost" if number % 100 == 0 else "delivered", at, number)

    def about(timeline: Timeline) -> tuple[str, int, int]:
        picture = drawn(draw_timeline(timeline))
        crosses = len([title for title in titles(picture, "path") if "->" in title])
        return texts(picture)[1], len(arrows(picture)), crosses

    assert about(Timeline(entries())) == (
        "2 nodes; 400 messages, 4 of them lost; 204 arrows, since some lie on top of each other",
        200,
        4,
    )
    monkeypatch.setattr(timeline_drawing, "_MAX_ARROWS", 50)
    words, count, crosses = about(Timeline(entries()))
    assert words.endswith("one in 5 of those that arrive is drawn")
    assert (count, crosses) == (40, 4)
    held = Timeline(entries(), max_kept=200)
    assert held.messages == 400
    assert held.kept_share == 4
    words, _, crosses = about(held)
    assert "4 of them lost" in words
    assert crosses == 4


def test_excess_nodes_and_faults_are_left_out() -> None:
    names = [f"n{number}" for number in range(100)]
    entries = [described(float(at), "n7", "clock is off") for at in range(50)]
    words = texts(drawn(draw_timeline(Timeline(entries), nodes=names)))
    assert "the busiest 60 of 100 nodes" in words
    assert "n7" in words
    assert "and 10 more" in words


def test_overlapping_faults_share_a_mark() -> None:
    entries = [described(at / 1000, "n0", "clock is off") for at in range(5000)]
    picture = drawn(draw_timeline(Timeline(entries), nodes=["n0"]))
    marks = [title for tag in ("line", "path") for title in titles(picture, tag)]
    assert 500 < len(marks) < 1200
    assert all(title.count("\n") <= 8 for title in marks)
    assert any(title.endswith("more") for title in marks)


@pytest.mark.slow
def test_many_simultaneous_faults_are_listed_in_part() -> None:
    entries = [described(1.0, f"n{number}", "crashes") for number in range(5000)]
    assert len(draw_timeline(Timeline(entries))) < 40_000


def test_the_heading_counts_lost_messages_that_are_left_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(timeline_drawing, "_MAX_ARROWS", 50)
    entries = [message("lost", float(number), number) for number in range(1, 201)]
    picture = drawn(draw_timeline(Timeline(entries)))
    assert texts(picture)[1].endswith("one in 5 of those that are lost")


def test_invalid_characters_do_not_break_a_picture() -> None:
    entries = [described(1.0, "a\x00b", "\ud800 <&> \ufffe", "event"), described(1.0, "a\x00b", "crashes\x1b")]
    picture = draw_timeline(Timeline(entries), nodes=["\x08"], title="\x1b[2J")
    assert "a\ufffdb" in texts(drawn(picture))
    assert picture.encode()


@pytest.mark.parametrize("moments", [(0.0, 1e12), (1e12 - 0.5, 1e12), (1e12,), (0.0, 1e-9), (0.0,)])
def test_every_time_span_has_ticks(moments: tuple[float, ...]) -> None:
    timeline = Timeline([described(at, "n0", "crashes") for at in moments], selection=Selection(start=min(moments)))
    words = texts(drawn(draw_timeline(timeline, nodes=["n0"])))
    below = words[words.index("n0") + 1 : words.index("seconds")]
    assert 1 <= len([word for word in below if float(word) >= 0]) <= 19


def test_copies_of_a_message_are_distinguished() -> None:
    entries = [message("sent", 0.0, 1), message("delivered", 1.0, 1), message("delivered", 2.0, 1)]
    flights = Timeline(entries).flights()
    assert [(flight.sent, flight.ended) for flight in flights] == [(0.0, 1.0), (0.0, 2.0)]


def test_held_refused_and_unfinished_messages_are_described() -> None:
    entries = [message("refused", 0.0, 0), message("sent", 1.0, 1), message("held", 1.0, 1), message("sent", 2.0, 2)]
    timeline = Timeline(entries)
    assert [str(flight) for flight in timeline.flights()] == [
        "n0 -> n1, 80 bytes, refused at 0.0000  #0",
        "n0 -> n1, 80 bytes, sent at 1.0000, held, on its way  #1",
        "n0 -> n1, 80 bytes, sent at 2.0000, on its way  #2",
    ]
    assert all(isinstance(flight, Flight) for flight in timeline.flights())
    assert draw_timeline(timeline).count("on its way") == 2


def test_an_empty_trace_can_be_drawn(tmp_path: Path) -> None:
    Trace().save(tmp_path / "a")
    assert invoke(str(tmp_path / "a"), "--svg", str(tmp_path / "out.svg")).exit_code == 0
    assert drawn((tmp_path / "out.svg").read_text()).tag == f"{SVG}svg"
