"""The generated tables are current, and the reference has every setting, option, variable and counter."""

from __future__ import annotations

import re
import runpy

import attrs
import pytest
from _examples import ROOT, tables_of

import rpcnet
from rpcnet import config
from rpcnet._net.variables import ALIASES, VARIABLES
from rpcnet.statistics import ClientStatistics, NodeStatistics

pytestmark = pytest.mark.quick

DOCS = ROOT / "docs"
SETTINGS = DOCS / "reference" / "settings.md"


@pytest.mark.medium
def test_the_generated_tables_are_current() -> None:
    with_tables = runpy.run_path(str(DOCS / "_site" / "tables.py"))["with_tables"]
    pages = {page: page.read_text(encoding="utf-8") for page in DOCS.rglob("*.md")}
    assert [page.name for page, text in pages.items() if with_tables(text) != text] == [], "run `make format`"


@pytest.mark.parametrize("name", config.__all__)
def test_every_setting_is_listed(name: str) -> None:
    listed = [row[0].strip("`") for row in tables_of(SETTINGS, name)]
    assert listed == [field.name for field in attrs.fields(getattr(rpcnet, name))]


def test_every_variable_is_listed_once() -> None:
    cells = [row[1] for row in tables_of(SETTINGS, "Options of `rpcnet run`")]
    cells += [row[0] for row in tables_of(SETTINGS, "Environment variables")]
    assert sorted(re.findall(r"RPCNET_\w+", " ".join(cells))) == sorted([*VARIABLES, *ALIASES])


@pytest.mark.parametrize("cls", [NodeStatistics, ClientStatistics])
def test_every_counter_is_listed(cls: type[attrs.AttrsInstance]) -> None:
    listed = [row[0].strip("`") for row in tables_of(DOCS / "reference" / "metrics.md", cls.__name__)]
    assert [name for name in listed if "." not in name] == [field.name for field in attrs.fields(cls)]
