"""The tables of the page about testing agree with the code."""

from __future__ import annotations

import inspect
import re

from _examples import ROOT, tables_of

from rpcnet import testing
from rpcnet.testing import SimulatedCluster, run
from rpcnet.testing.strategies import SIMPLEST_FIRST

PAGE = ROOT / "docs" / "reference" / "testing.md"
TEXT = PAGE.read_text(encoding="utf-8")
MAKEFILE = (ROOT / "Makefile").read_text(encoding="utf-8")
UNTABLED = {"converged", "end", "nodes", "running", "security", "trace"}
"""Attributes that are not operations of a scenario."""


def code(cell: str) -> list[str]:
    """Return the code spans of a cell."""
    return re.findall(r"`([^`]+)`", cell)


def test_every_verb_is_listed() -> None:
    listed = {entry for first, _ in tables_of(PAGE, "Cluster operations") for entry in code(first)}
    assert listed == {name for name in dir(SimulatedCluster) if not name.startswith("_")} - UNTABLED


def test_every_fault_is_named() -> None:
    assert [kind.__name__ for kind in SIMPLEST_FIRST if f"`{kind.__name__}`" not in TEXT] == []


def test_every_check_is_listed() -> None:
    rows = tables_of(PAGE, "Check your own components")
    listed = {re.sub(r"^await |\(.*", "", code(first)[0]) for first, *_ in rows}
    assert listed == {name for name in testing.__all__ if name.startswith("check_")}


def test_the_commands_that_are_listed_exist() -> None:
    targets = {target for rule in re.findall(r"^([\w -]+):", MAKEFILE, re.MULTILINE) for target in rule.split()}
    for commands, _ in tables_of(ROOT / "tests" / "README.md", "All test commands"):
        assert {command.split()[1] for command in code(commands)} <= targets, commands


def test_the_bounds_of_a_run_are_those_that_the_page_names() -> None:
    parameters = inspect.signature(run).parameters
    for _, ends in tables_of(PAGE, "When a test hangs"):
        name, shown = code(ends)[0], re.findall(r"[\d,]+\d", ends)[0]
        assert f"{parameters[name].default:,.0f}" == shown, name
    assert f"{parameters['max_trace_entries'].default:,}" in re.findall(r"[\d,]*\d", TEXT)
