"""The *board*: all the data that the dashboard shows, in the form in which it is sent to the browser.

The ``Watcher`` writes to the :class:`Board`. Each open page has a :class:`Reader`, which returns what has changed since
that page last asked.

The rules of this file:

* The board numbers its changes. Each part of the board stores the number of its last change, and each reader stores the
  number up to which it has read. For example, a reader at 40 gets the parts that were changed at 41 or later, in their
  current state. So nothing is queued for any reader: a slow reader gets fewer and larger differences.
* Times are Unix times in seconds. Measurements are rounded to three significant digits, so that noise does not count as
  a change.
* Only the latest events and samples are kept, for pages that open later. A *sample* is one point in the charts.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Mapping
from typing import Any

import attrs

from rpcnet._builtin.admin_contract import EventReport, MemberReport
from rpcnet.events import NodeState

from .event_details import detail_of
from .figures import CallBook, Rates, rounded
from .services import summarize

MOST_EVENTS = 400
"""The number of events that are kept for pages that open later."""
MOST_SAMPLES = 300
"""The number of load samples that are kept: ten minutes, with one every two seconds."""
MOST_SERVICES = 24
"""The number of services in a sample, the busiest first."""

_SAME_MOMENT = 2.0
"""Seconds by which the start of a member's state may vary and still count as unchanged.

The start is computed from an age, so it is slightly different in each report.
"""
_N_FIGURES = 4
"""The number of values about calls at the end of ``_Member.vitals``, which come from ``Rates.row()``."""


@attrs.define(eq=False)
class _Member:
    """One member on the board. It has two parts, so that the large part is only sent when it has changed."""

    record: dict[str, Any]
    """The fields that rarely change."""
    vitals: list[float | None]
    """The values that change all the time, in this order.

    They are phi (the evidence that the member has failed), its load, its round-trip time, and then its calls per
    second, their median and 99th percentile of duration, and its errors per second.
    """
    record_changed: int
    """The number of the last change of ``record``."""
    vitals_changed: int
    """The number of the last change of ``vitals``."""


@attrs.define(eq=False)
class Board:
    """Everything that pages show about one cluster, as one of its nodes sees it."""

    calls: CallBook = attrs.field(factory=CallBook, init=False)
    """The call counters of the workers, which are the members with services."""
    change: int = attrs.field(default=0, init=False)
    """The number of the last change."""
    events: deque[tuple[int, dict[str, Any]]] = attrs.field(factory=lambda: deque(maxlen=MOST_EVENTS), init=False)
    """The latest cluster events, each with the number of the change that has added it."""
    samples: deque[tuple[int, dict[str, Any]]] = attrs.field(factory=lambda: deque(maxlen=MOST_SAMPLES), init=False)
    """The latest samples of the call rates, each with the number of the change that has added it."""
    members: dict[str, _Member] = attrs.field(factory=dict, init=False)
    """The members, by their ids."""
    cluster: dict[str, Any] = attrs.field(factory=dict, init=False)
    """Facts about the cluster as a whole, and about the node that reports it."""
    cluster_changed: int = attrs.field(default=0, init=False)
    """The number of the last change of ``cluster``."""
    services: dict[str, Any] = attrs.field(factory=dict, init=False)
    """The tables at the top of the page: services, errors, pools and so on."""
    services_changed: int = attrs.field(default=0, init=False)
    """The number of the last change of ``services``."""
    _reports: list[MemberReport] = attrs.field(factory=list, init=False)
    """The latest reports about the members, from which the tables are computed."""
    _joined: set[str | None] = attrs.field(factory=set, init=False)
    """The members whose ``NodeJoined`` has been received, and that have not failed or left since; see :meth:`knows`."""

    def take_cluster(self, cluster: Mapping[str, Any]) -> None:
        """Update the data about the cluster as a whole, and about the node that reports it."""
        if self.cluster != cluster:
            self.cluster = dict(cluster)
            self.cluster_changed = self._next_change()

    def take_members(self, members: Iterable[MemberReport], now: float) -> None:
        """Replace all members. A member that is not in the list is removed.

        Args:
            members: the members, as the node reports them.
            now: the current time of day.
        """
        current = {member.id: member for member in members}
        for gone in [node_id for node_id in self.members if node_id not in current]:
            del self.members[gone]
            self._next_change()  # No part stores this number. It only makes the readers look for members that are gone.
        for member in current.values():
            self._take_member(member, now - member.age)
        self._reports = list(current.values())
        self._update_services()

    def _update_services(self) -> None:
        services = summarize(self._reports, self.calls)
        if self.services != services:
            self.services = services
            self.services_changed = self._next_change()

    def _take_member(self, member: MemberReport, since: float) -> None:
        """Add or update one member. ``since`` is the time at which the member entered its state."""
        known = self.members.get(member.id)
        if known is not None and abs(known.record["since"] - since) < _SAME_MOMENT:
            since = known.record["since"]  # Keep the old time, so that the record does not count as changed.
        vitals = self._vitals(member)
        record = {
            "id": member.id,
            "name": member.name,
            "address": member.address,
            "state": member.state.value,
            "since": round(since, 1),
            "stall": member.stall,
            "tags": member.tags,
            "services": member.services,
        }
        if known is None:
            change = self._next_change()
            self.members[member.id] = _Member(record, vitals, record_changed=change, vitals_changed=change)
            return
        if known.record != record:
            known.record = record
            known.record_changed = self._next_change()
        if known.vitals != vitals:
            known.vitals = vitals
            known.vitals_changed = self._next_change()

    def _vitals(self, member: MemberReport) -> list[float | None]:
        """Return ``_Member.vitals`` for a member. An unknown value is None."""
        no_figures: list[float | None] = [None] * _N_FIGURES
        if member.state in (NodeState.FAILED, NodeState.LEFT):
            return [None, None, None, *no_figures]
        rates = self.calls.of_worker(member.id)
        phi = None if member.phi is None else round(min(member.phi, 99.0), 1)
        load = self.calls.load_of(member)
        return [phi, load, rounded(member.rtt), *(no_figures if rates is None else rates.row())]

    def knows(self, event: EventReport) -> bool:
        """Return whether an event is a ``NodeJoined`` that the board already has.

        Each new stream of events begins with a ``NodeJoined`` for every member, so a reconnect would repeat them.
        """
        node_id = _node_id(event)
        member = self.members.get(node_id or "")
        # If the board shows the member as not alive, then the event is news: the member has come back.
        is_shown_as_absent = member is not None and member.record["state"] != NodeState.ALIVE.value
        return event.kind == "NodeJoined" and not is_shown_as_absent and node_id in self._joined

    def take_event(self, event: EventReport, now: float) -> None:
        """Add an event."""
        if event.kind == "NodeJoined":
            self._joined.add(_node_id(event))
        elif event.kind in ("NodeFailed", "NodeLeft", "NodeReaped"):
            self._joined.discard(_node_id(event))
        data = {"kind": event.kind, "time": round(now - event.age, 3), "text": event.text, "node": _node_id(event)}
        self.events.append((self._next_change(), {**data, "detail": detail_of(event)}))

    def sample(self, now: float) -> None:
        """Add a sample of the current call rates: of all services together, and of each of the busiest services."""
        rates_of = self.calls.of_services()
        busiest_first = sorted(rates_of, key=lambda name: (-rates_of[name].calls, name))
        rows = {name: rates_of[name].service_row() for name in busiest_first[:MOST_SERVICES]}
        total_row = None
        if busiest_first:
            total_row = sum((rates_of[name] for name in busiest_first), Rates()).row()
        self.samples.append((self._next_change(), {"time": round(now, 1), "all": total_row, "services": rows}))
        self._update_services()  # The tables show call rates too.

    def _next_change(self) -> int:
        """Count a change of the board, and return its number."""
        self.change += 1
        return self.change


def _node_id(event: EventReport) -> str | None:
    """Return the id of the node that an event is about; None if it is about no single node."""
    node = event.fields.get("node")
    return node.get("id") if isinstance(node, dict) else None


@attrs.define(eq=False)
class Reader:
    """Finds the changes of a board that one page has not seen yet."""

    board: Board
    _seen: int = attrs.field(default=-1, init=False)
    """The number of the last change that the page has received; -1 before its first message."""
    _members: frozenset[str] = attrs.field(default=frozenset(), init=False)
    """The ids of the members that the page knows, so that it can be told which of them are gone."""

    @property
    def is_behind(self) -> bool:
        """Whether the board has changes that the page has not seen."""
        return self._seen != self.board.change

    def news(self, now: float) -> dict[str, Any] | None:
        """Return all changes since the last call; None if there are none.

        Args:
            now: the current time of day, by which the page sets its clock.
        """
        board = self.board
        seen = self._seen
        if not self.is_behind:
            return None
        members = board.members
        news: dict[str, Any] = {
            "members": [member.record for member in members.values() if member.record_changed > seen],
            "vitals": {node_id: member.vitals for node_id, member in members.items() if member.vitals_changed > seen},
            "gone": [node_id for node_id in self._members if node_id not in members],
            "events": [event for number, event in board.events if number > seen],
            "samples": [sample for number, sample in board.samples if number > seen],
            "cluster": board.cluster if board.cluster_changed > seen else None,
            "services": board.services if board.services_changed > seen else None,
        }
        self._members = frozenset(members)
        self._seen = board.change
        # The parts that are empty or unchanged are left out.
        return {"now": round(now, 3), **{key: value for key, value in news.items() if value}}
