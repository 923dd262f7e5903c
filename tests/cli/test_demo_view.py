from __future__ import annotations

import io
import json

import attrs
import pytest
from rich.console import Console

from rpcnet.cli.demo.run import Summary, as_text
from rpcnet.cli.demo.view import SHOWN_LINES, NodeRow, View

GOOD = Summary(
    files=3,
    unreadable=1,
    bytes=2_000,
    lines=40,
    repeats=70,
    words=300,
    frequent_words={"self": 12, "def": 7},
    sha256="ff" * 32,
    equal_to_serial=True,
    differing=[],
    changed_meanwhile=[],
    lost=0,
    calls=5,
    calls_per_worker={"worker-1": 2, "worker-2": 1},
    retries=2,
    killed="worker-2",
    joined_later="worker-3",
    seconds_from_kill_to_failed=2.5,
    replacement_joined=True,
    cluster_seconds=4.0,
    serial_seconds=3.0,
)


def console(*, terminal: bool = True) -> Console:
    return Console(file=io.StringIO(), force_terminal=terminal, width=100, color_system=None, legacy_windows=False)


def written(target: Console) -> str:
    assert isinstance(target.file, io.StringIO)
    return target.file.getvalue()


def test_the_live_view_shows_progress_nodes_and_the_latest_messages() -> None:
    view, screen = View(console()), console()
    for number in range(SHOWN_LINES + 2):
        view.say(number, f"line {number}")
    with view:
        view.show(5, 20, [NodeRow("worker-2", "suspect", 3.25, 8, 41), NodeRow("me", "alive", None, 0, 0)])
    screen.print(view.picture)
    text = written(screen)
    assert "5 of 20 files" in text
    row = next(line for line in text.splitlines() if "worker-2" in line)
    assert [cell.strip() for cell in row.strip("│ ").split("│")] == ["worker-2", "suspect", "3.2", "8", "41"]
    said = [line.rpartition("s  ")[2].strip() for line in text.splitlines() if "line" in line]
    assert said == [f"line {number}" for number in range(2, SHOWN_LINES + 2)]


def test_the_plain_view_prints_every_message_and_every_tenth_once() -> None:
    target = console(terminal=False)
    with View(target) as view:
        view.say(1.5, "[worker-1] started")
        for done in range(21):
            view.show(done, 20)
            view.show(done, 20)
    lines = written(target).splitlines()
    assert lines[0] == "    1.50 s [worker-1] started"
    assert [line.split()[0] for line in lines[1:]] == [str(done) for done in range(2, 21, 2)]


@pytest.mark.parametrize("terminal", [True, False])
def test_a_view_without_files_shows_no_progress(terminal: bool) -> None:
    with View(console(terminal=terminal)) as view:
        view.show(0, 0)
    assert ("0 of 0 files" in written(view._console)) is terminal


def test_the_summary_can_be_written_as_json() -> None:
    data = json.loads(json.dumps(GOOD.as_data()))
    assert (data["ok"], data["files"], data["retries"], data["lost"]) == (True, 3, 2, 0)
    assert data["calls_per_worker"] == {"worker-1": 2, "worker-2": 1}
    assert data["seconds_from_kill_to_failed"] == 2.5


def test_the_summary_text_contains_every_figure() -> None:
    text = as_text(GOOD)
    for part in (
        "3 (1 unreadable)",
        "2,000, of which 70 begin a repeated passage",
        "self 12",
        "worker-2 1",
        "NodeFailed after 2.50 s",
        "equal to the serial",
    ):
        assert part in text


@pytest.mark.parametrize(
    "flawed",
    [
        attrs.evolve(GOOD, lost=1),
        attrs.evolve(GOOD, seconds_from_kill_to_failed=None),
        attrs.evolve(GOOD, replacement_joined=False),
        attrs.evolve(GOOD, equal_to_serial=False, differing=["a.py"]),
    ],
)
def test_a_demo_with_any_flaw_is_not_ok(flawed: Summary) -> None:
    assert (GOOD.ok, flawed.ok) == (True, False)
    assert as_text(flawed) != as_text(GOOD)


def test_the_text_names_differing_files_and_counts_changed_ones() -> None:
    summary = attrs.evolve(GOOD, equal_to_serial=False, differing=["a.py", "b.py"], changed_meanwhile=["c.py"])
    assert "NOT equal to the serial result; 2 files differ, the first is a.py; 1 files left out" in as_text(summary)
