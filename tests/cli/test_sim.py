"""``rpcnet sim``: scenarios listed, run, drawn, and refused in one line."""

from __future__ import annotations

import json
from pathlib import Path
from typing import NamedTuple

import attrs
import pytest
from click.testing import CliRunner

from rpcnet.cli.app import app
from rpcnet.testing import SCENARIOS, HostGone, Requirement, Scenario, scenario_to_json

FAST = Scenario(
    name="fast",
    title="four nodes",
    nodes=4,
    seconds=25,
    faults=(HostGone(at=5, node=1),),
    required=(Requirement("all_know.max", at_most=15),),
)


class Shown(NamedTuple):
    exit_code: int
    stdout: str
    stderr: str


def invoke(*arguments: str) -> Shown:
    result = CliRunner().invoke(app, ["sim", *arguments])
    return Shown(result.exit_code, result.stdout, result.stderr)


@pytest.fixture
def fast(tmp_path: Path) -> str:
    path = tmp_path / "fast.json"
    path.write_text(scenario_to_json(FAST))
    return str(path)


def test_the_list_names_every_scenario() -> None:
    shown = invoke("list")
    assert shown.exit_code == 0
    assert all(scenario.name in shown.stdout for scenario in SCENARIOS)
    lines = invoke("list", "--json").stdout.splitlines()
    assert [json.loads(line)["name"] for line in lines] == [scenario.name for scenario in SCENARIOS]


@pytest.mark.slow
def test_a_run_shows_requirements_and_measured_values(fast: str) -> None:
    shown = invoke("run", fast, "--seeds", "2", "--jobs", "1")
    assert shown.exit_code == 0
    assert "four nodes; 2 runs" in shown.stdout
    assert "<= 15" in shown.stdout
    assert "ok" in shown.stdout


@pytest.mark.medium
def test_a_run_as_json_is_one_object(fast: str) -> None:
    told = json.loads(invoke("run", fast, "--json").stdout)
    assert told["scenario"] == "fast"
    assert told["met"] is True
    assert 0 < told["figures"]["all_know"]["max"] <= 15
    assert told["broken"] == []


def test_a_missed_requirement_exits_with_1(fast: str) -> None:
    shown = invoke("run", fast, "--seconds", "6", "--json")
    assert shown.exit_code == 1
    [required] = json.loads(shown.stdout)["required"]
    assert required["measured"] == "never"
    assert required["met"] is False


@pytest.mark.medium
def test_a_picture_is_written_to_a_file(fast: str, tmp_path: Path) -> None:
    target = tmp_path / "out.svg"
    assert invoke("run", fast, "--plot", str(target)).exit_code == 0
    assert target.read_text().startswith("<svg")


@pytest.mark.medium
def test_faults_are_scaled_with_the_number_of_nodes() -> None:
    told = json.loads(invoke("run", "gone-100", "--nodes", "5", "--seconds", "20", "--json").stdout)
    assert told["nodes"] == 5
    assert told["figures"]["all_know"]["max"] <= 15


@pytest.mark.medium
def test_changes_are_shown_in_the_title_and_in_the_picture(tmp_path: Path) -> None:
    target = tmp_path / "out.svg"
    shown = invoke("run", "killed-10", "--nodes", "5", "--seconds", "9", "--loss", "0.1", "--plot", str(target))
    title = "10 nodes, one process killed on a live host (here: nodes = 5, loss = 0.1, seconds = 9)"
    assert shown.stdout.startswith(title)
    assert title in target.read_text()


def test_markup_in_names_and_titles_is_escaped(tmp_path: Path) -> None:
    path = tmp_path / "odd.json"
    path.write_text(scenario_to_json(attrs.evolve(FAST, name="[/b]", title="[red]four[/] nodes", seconds=6)))
    shown = invoke("run", str(path))
    assert "[/b]" in shown.stdout
    assert "[red]four[/] nodes; seed 0" in shown.stdout


def test_a_limit_below_all_scenarios_is_rejected() -> None:
    shown = invoke("all", "--up-to", "9", "--seeds", "1")
    assert shown.exit_code == 2
    assert shown.stderr == "--up-to 9: there is no scenario with so few nodes\n"


@pytest.mark.medium
@pytest.mark.parametrize(
    ("arguments", "complaint"),
    [
        (
            ("run", "gone-101"),
            "gone-101: there is no such scenario, see 'rpcnet sim list'; a file's name ends in .json",
        ),
        (("run", "nowhere.json"), "nowhere.json: No such file or directory"),
        (("run", "gone-100", "--loss", "2"), "gone-100: loss = 2.0: must be a number from 0 to 1"),
        (("run", "gone-100", "--seconds", "5"), "gone-100: seconds = 5.0: must be above settle, which is 5"),
        (("run", "split-100", "--nodes", "1"), "split-100: 2 groups need as many nodes, 1 are too few"),
        (("run", "gone-100", "--nodes", "0"), "gone-100: nodes = 0: must be a number from 1 to 20000"),
    ],
)
def test_invalid_arguments_are_rejected_in_one_line(arguments: tuple[str, ...], complaint: str) -> None:
    shown = invoke(*arguments)
    assert shown.exit_code == 2
    assert shown.stderr == f"{complaint}\n"


def test_an_invalid_scenario_file_is_rejected_in_one_line(tmp_path: Path) -> None:
    path = tmp_path / "bad.json"
    path.write_text('{"name": "x", "nodes": 0}')
    shown = invoke("run", str(path))
    assert shown.exit_code == 2
    assert shown.stderr == f"{path}: nodes = 0: must be a number from 1 to 20000\n"


@pytest.mark.medium
def test_a_picture_that_cannot_be_written_is_an_error(fast: str, tmp_path: Path) -> None:
    shown = invoke("run", fast, "--plot", str(tmp_path / "no" / "out.svg"))
    assert shown.exit_code == 2
    assert shown.stderr.endswith("No such file or directory\n")


@pytest.mark.slow
def test_a_scenario_may_be_saved_by_any_editor(tmp_path: Path) -> None:
    text = scenario_to_json(FAST)
    for name, content in {"a.json": text.encode("utf-16"), "B.JSON": text.encode("utf-8-sig")}.items():
        (tmp_path / name).write_bytes(content)
        assert invoke("run", str(tmp_path / name)).exit_code == 0
    path = tmp_path / "c.json"
    path.write_bytes(text.replace("fast", "schön").encode("latin-1") + "ö".encode("latin-1"))
    refused = invoke("run", str(path))
    assert (refused.exit_code, "c.json: " in refused.stderr) == (2, True)
    assert "line 2: is not valid UTF-8" in refused.stderr
