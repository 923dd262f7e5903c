"""Reads the faults of a trace: which links an entry changes, and which faults are in effect after some entries.

An entry has fields for its kind and its node, and the first word of its description is the operation. But the file
format has the hosts of a link only in that description. This is the only file that takes such a description apart.
``rpcnet.testing`` writes these forms, in which "all" stands for every host::

    partition ['a'] | ['b', 'c']
    repair a, b -> all
    loss a <-> b is 0.3
    repair
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Sequence
from itertools import product
from typing import TypeAlias

import attrs

from .trace import TraceEntry

Link: TypeAlias = tuple[str, str]
"""The names of a source and a destination."""

ENDS_OF_PROCESS = ("crashes", "is killed", "exits")
_ALL = "all"
_CHANGE = re.compile(r"\w+ (?P<sources>.*?) (?P<sign>\||<->|->) (?P<destinations>.*?)(?: is (?P<value>.*))?")
_NAME = re.compile(r"[^\s,'\[\]]+")
"""The name of a node in a list such as ``['n0', 'n1']`` or ``n0, n1``."""


@attrs.frozen
class LinkChange:
    """A fault of the links between two groups of hosts."""

    operation: str
    """For example ``"partition"``, ``"repair"`` or ``"loss"``."""
    sources: tuple[str, ...]
    destinations: tuple[str, ...]
    is_one_way: bool
    value: str = ""
    """The new value of a setting such as the loss; empty for other operations."""

    @classmethod
    def of(cls, entry: TraceEntry) -> LinkChange | None:
        """Return the change that an entry describes; None for any other entry."""
        if entry.kind != "fault" or entry.node != "network":
            return None
        if entry.what == "repair":
            return cls("repair", (_ALL,), (_ALL,), is_one_way=False)
        found = _CHANGE.fullmatch(entry.what)
        if found is None:
            return None
        sources = tuple(_NAME.findall(found["sources"]))
        destinations = tuple(_NAME.findall(found["destinations"]))
        return cls(entry.word, sources, destinations, is_one_way=found["sign"] == "->", value=found["value"] or "")

    @property
    def named_hosts(self) -> set[str]:
        return {*self.sources, *self.destinations} - {_ALL}

    @property
    def sole_link(self) -> Link | None:
        """The link, if the change names one source and one destination, and only affects that direction."""
        if self.is_one_way and len(self.sources) == len(self.destinations) == 1:
            return self.sources[0], self.destinations[0]
        return None

    def links(self, all_hosts: Collection[str]) -> set[Link]:
        """Return the links that the change affects."""
        sources = all_hosts if _ALL in self.sources else self.sources
        destinations = all_hosts if _ALL in self.destinations else self.destinations
        links = set(product(sources, destinations))
        if not self.is_one_way:
            links.update(product(destinations, sources))
        return {(source, destination) for source, destination in links if source != destination}


@attrs.define(eq=False)
class FaultsInEffect:
    """The faults that stop a host or a link completely, after the entries that :meth:`apply` has got."""

    _all_hosts: Collection[str]
    down: set[str] = attrs.field(factory=set, init=False)
    paused: set[str] = attrs.field(factory=set, init=False)
    cut: set[Link] = attrs.field(factory=set, init=False)
    held: set[Link] = attrs.field(factory=set, init=False)

    def apply(self, fault: TraceEntry) -> None:
        """Take the next fault of a trace into account."""
        if (change := LinkChange.of(fault)) is not None:
            self._change_links(change)
        elif fault.what in (*ENDS_OF_PROCESS, "leaves", "reaches no seed and ends"):
            self.down.add(fault.node)
            self.paused.discard(fault.node)
        elif fault.word == "starts":
            self.down.discard(fault.node)
        elif fault.what == "is paused":
            self.paused.add(fault.node)
        elif fault.word == "resumes":
            self.paused.discard(fault.node)

    def _change_links(self, change: LinkChange) -> None:
        links = change.links(self._all_hosts)
        match change.operation:
            case "partition":
                self.cut |= links
            case "repair":
                self.cut -= links
            case "hold":
                self.held |= links
            case "release":
                self.held -= links


def hosts_in(entries: Iterable[TraceEntry]) -> set[str]:
    """Return the hosts that have an entry, or that a fault of links names."""
    hosts = set()
    for entry in entries:
        hosts.add(entry.node)
        if (change := LinkChange.of(entry)) is not None:
            hosts |= change.named_hosts
    return hosts - {"network", "cluster", "trace", "scenario"}


def simultaneous_faults(entries: Sequence[TraceEntry]) -> dict[int, list[TraceEntry]]:
    """Group the faults by their instant. The key of a group is the index of its first fault."""
    groups: dict[float, tuple[int, list[TraceEntry]]] = {}
    for index, entry in enumerate(entries):
        if entry.kind == "fault":
            _, faults = groups.setdefault(round(entry.at, 6), (index, []))
            faults.append(entry)
    return dict(groups.values())
