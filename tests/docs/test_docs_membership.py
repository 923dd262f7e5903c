"""The tables about membership agree with the code, and the docs mention every public name."""

from __future__ import annotations

import re
from collections.abc import Iterator

import attrs
import pytest
from _examples import ROOT, tables_of

import rpcnet
from rpcnet import events

PAGE = ROOT / "docs" / "membership.md"
PROFILES = (rpcnet.NodeConfig.local(), rpcnet.NodeConfig.lan(), rpcnet.NodeConfig.wan())
UNTABLED = {"ClusterEvent", "NodeEvent"}
"""Base classes."""


def code(cell: str) -> list[str]:
    """Return the code spans of a cell."""
    return re.findall(r"`([^`]+)`", cell)


def event_classes() -> Iterator[str]:
    for name in events.__all__:
        found = getattr(events, name)
        if isinstance(found, type) and issubclass(found, rpcnet.ClusterEvent) and name not in UNTABLED:
            yield name


def test_every_event_is_explained() -> None:
    listed = [name for first, *_ in tables_of(PAGE, "Events") for name in code(first)]
    assert sorted(listed) == sorted(event_classes())


def settings(config: rpcnet.NodeConfig) -> dict[str, object]:
    return attrs.asdict(config.gossip, recurse=False) | attrs.asdict(config.detector, recurse=False)


def test_the_profiles_differ_in_what_is_listed_and_nothing_else() -> None:
    rows = [(code(name)[0], cells) for name, *cells in tables_of(PAGE, "Choosing a profile") if name]
    for name, cells in rows:
        assert [float(cell) for cell in cells] == [settings(profile)[name] for profile in PROFILES], name
    local, lan, wan = (settings(profile) for profile in PROFILES)
    differing = {name for name in lan if not local[name] == lan[name] == wan[name]}
    assert differing <= {name for name, _ in rows}


@pytest.mark.medium
def test_every_public_name_is_explained_somewhere() -> None:
    pages = (ROOT / "docs").rglob("*.md")
    mentioned = {word for page in pages for word in re.findall(r"\w+", page.read_text(encoding="utf-8"))}
    assert [name for name in rpcnet.__all__ if name not in mentioned] == []


def test_every_strategy_for_partitions_is_in_the_table() -> None:
    rows = tables_of(ROOT / "docs" / "reference" / "failures.md", "Partition strategies")
    listed = {code(first)[0].partition("(")[0] for first, *_ in rows}
    assert listed == {kind.__name__ for kind in rpcnet.QuorumStrategy.__subclasses__()} | {"None"}
