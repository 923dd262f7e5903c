"""Reads the faults of a trace: which faults are in effect after some entries, and which are simultaneous."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence

import attrs

from .fields import Link, LinkChange
from .trace import TraceEntry, host_action, link_change


def ends_process(entry: TraceEntry) -> bool:
    """Return whether an entry says that the process of its host has ended, and with it all handlers."""
    return host_action(entry) in ("crash", "exit")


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
        if (change := link_change(fault)) is not None:
            self._change_links(change)
        match host_action(fault):
            case "crash" | "exit" | "leave":
                self.down.add(fault.node)
                self.paused.discard(fault.node)
            case "start":
                self.down.discard(fault.node)
            case "pause":
                self.paused.add(fault.node)
            case "resume":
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
        if (change := link_change(entry)) is not None:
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
