"""Every option in a documented command exists, including in commands that the tests do not run."""

from __future__ import annotations

import re

import pytest
from _examples import ROOT, tables_of

import rpcnet
from rpcnet.cli._outcomes import exit_code
from rpcnet.cli.app import app
from rpcnet.cli.members import members_table
from rpcnet.errors import error_for_status

pytestmark = pytest.mark.medium

PAGES = [ROOT / "README.md", *(ROOT / "docs").rglob("*.md")]
TEXTS = [page.read_text(encoding="utf-8") for page in PAGES]
SHOWN = sorted({found for text in TEXTS for found in re.findall(r"rpcnet ([a-z][^`\n|]* --[^`\n|]*)", text)})


@pytest.mark.parametrize("line", SHOWN)
def test_the_options_of_a_command_exist(line: str) -> None:
    command = app
    for word in line.split():
        if not hasattr(command, "commands"):
            break
        command = command.commands[word]
    known = {option for parameter in command.params for option in parameter.opts}
    assert set(re.findall(r"(?<!\S)--[a-z-]+", line)) <= known


@pytest.mark.parametrize("name", ["members", "info", "calls", "rtt", "keys", "query"])
def test_the_commands_that_print_reports_are_methods_of_admin(name: str) -> None:
    assert name in app.commands
    assert hasattr(rpcnet.Admin, name)


def test_the_table_of_members_has_the_columns_that_are_shown() -> None:
    page = (ROOT / "docs" / "command-line.md").read_text(encoding="utf-8")
    shown = page.partition("$ rpcnet members\n")[2].splitlines()[0]
    assert shown.split() == [str(column.header) for column in members_table([], code={"till": ["digest"]}).columns]


def test_every_command_is_listed() -> None:
    rows = tables_of(ROOT / "docs" / "command-line.md", "Commands")
    listed = {word for row in rows for word in re.findall(r"`rpcnet (\w+)", row[0])}
    assert listed == set(app.commands)


def test_the_exit_codes_that_are_listed_are_those_of_the_statuses() -> None:
    rows = tables_of(ROOT / "docs" / "command-line.md", "Output and exit codes")
    [meaning] = [row[1] for row in rows if row[0] == "64 + n"]
    listed = {name: int(code) for code, name in re.findall(r"(\d+) `([A-Z_]+)`", meaning)}
    assert set(listed) == {"NOT_FOUND", "PERMISSION_DENIED", "UNAVAILABLE"}
    assert listed == {name: exit_code(error_for_status(rpcnet.Status[name], "")) for name in listed}
