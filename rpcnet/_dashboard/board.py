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
* While the members cannot be read, ``cluster`` has a ``problem``, and the page marks the members with their age.
* Events are lost while no node can be reached, and while the dashboard changes to another node. So the board compares
  the members with the events that it has, and adds an event for each departure that it has missed.
* Nodes keep no history of events. So the first list of members becomes a note that earlier events are unknown, and an
  event for each member that is listed as gone. The other members get no event: a node only knows since when it has
  seen them alive, and that is not when they joined.
* The cluster has no events for a drain, or for the restart of a worker process. The board derives them from what the
  nodes say about themselves.
* Nobody can report that the last member has left. So if that member drains and then falls silent, it counts as left.
* Pages sort events by time, but the computed time of an event includes its delay in the network. So an event is never
  dated before an earlier event of the same stream, or about the same member.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterable, Mapping
from typing import Any

import attrs

from rpcnet._builtin.admin_contract import EventReport, MemberReport
from rpcnet.events import NodeState

from .event_details import detail_of
from .figures import CallBook, Rates, rounded
from .services import summarize, worst_first

MOST_EVENTS = 400
"""The number of events that are kept for pages that open later."""
MOST_SAMPLES = 300
"""The number of load samples that are kept: ten minutes, with one every two seconds."""
MOST_SERVICES = 24
"""The number of services in a sample, the busiest first. It has as many methods, the worst first."""
SERVICE_MEMORY = 3600.0
"""Seconds for which a service that has lost its last node is shown as missing. It may have been retired on purpose."""

_SAME_MOMENT = 2.0
"""Seconds by which two times may differ and still count as the same moment.

The start of a member's state is computed from an age, so it includes the report's delay.
"""
_AFTER_OUTAGE = 30.0
"""Seconds after an outage in which a member that turns out to be gone counts as lost in that outage."""
_DEPARTURES = {NodeState.FAILED: "NodeFailed", NodeState.LEFT: "NodeLeft"}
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
class _Joined:
    """A member that is present according to the events."""

    name: str
    boot_id: int | None
    """Changes when the member restarts. None if the member is only known from the first list of members."""
    was_absent: bool = False
    """Whether the member was not present in the latest list of members."""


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
    read_at: float | None = attrs.field(default=None, init=False)
    """When the members were last read. Each message to a page includes this time, so it counts as no change."""
    _joined: dict[str, _Joined] = attrs.field(factory=dict, init=False)
    """The members that have joined, and have not failed or left since, by their ids."""
    _last_event_at: float = attrs.field(default=-math.inf, init=False)
    """The time of the latest event of the current stream."""
    _lost_contact_at: float = attrs.field(default=-math.inf, init=False)
    """When the latest series of failed attempts to read the members began."""
    _without_contact_at: float = attrs.field(default=-math.inf, init=False)
    """When the latest of these attempts failed."""
    _restarts: dict[str, dict[tuple[str, int], int]] = attrs.field(factory=dict, init=False)
    """For each member, the latest number of restarts of each of its worker processes, by pool and index."""
    _served_at: dict[str, float] = attrs.field(factory=dict, init=False)
    """When each service was last seen on a member, for ``SERVICE_MEMORY``."""

    def take_cluster(self, cluster: Mapping[str, Any]) -> None:
        """Update the data about the cluster as a whole, and about the node that reports it."""
        if self.cluster != cluster:
            self.cluster = dict(cluster)
            self.cluster_changed = self._next_change()

    def lose_contact(self, problem: str, now: float) -> None:
        """Record why the members could not be read, and remove the figures that only their list provides."""
        if self.cluster.get("problem") is None and self.read_at is not None:
            self._lost_contact_at = now
            self._explain_silence(now)
        self._without_contact_at = now
        self.take_cluster({**self.cluster, "problem": problem})
        for member in self.members.values():
            if any(value is not None for value in member.vitals):
                member.vitals = [None] * len(member.vitals)
                member.vitals_changed = self._next_change()
        self._update_services(now)

    def _explain_silence(self, now: float) -> None:
        """Add an event that says why the asked node has stopped answering."""
        node_id = self.cluster.get("here", "")
        name = self.cluster.get("name", "")
        report = next((report for report in self._reports if report.id == node_id), None)
        if report is None or not (node_id in self.calls.draining or report.state is NodeState.LEFT):
            self._add_event("ContactLost", now, detail=f"{name} does not answer")
        elif self._joined.keys() - {node_id}:
            self._add_event("ContactLost", now, detail=f"{name} has shut down")
        else:
            if self._joined.pop(node_id, None) is not None:
                self._add_event("NodeLeft", now, node_id, name, detail="it drained, and then stopped answering")
            left = attrs.evolve(report, state=NodeState.LEFT)
            self._reports[self._reports.index(report)] = left
            self._take_member(left, now)
            self.take_cluster({**self.cluster, "is_empty": True})

    def take_members(self, members: Iterable[MemberReport], now: float) -> None:
        """Replace all members. A member that is not in the list is removed.

        Args:
            members: the members, as the node reports them.
            now: the current time of day.
        """
        had_lost_contact = self.cluster.get("problem") is not None and not self.cluster.get("is_empty")
        if had_lost_contact and self.read_at is not None:
            self._add_event("ContactRestored", now)
        current = {member.id: member for member in members}
        self.calls.draining &= {member.id for member in current.values() if member.state not in _DEPARTURES}
        if self.read_at is None:
            self._begin_history(current.values(), now)
        self.read_at = now
        for gone in [node_id for node_id in self.members if node_id not in current]:
            del self.members[gone]
            self._next_change()  # No part stores this number. It only makes the readers look for members that are gone.
        for member in current.values():
            self._add_drain(member, now)
            self._take_member(member, now - member.age)
        self._reports = list(current.values())
        self._add_missed_departures(current, now)
        self._served_at = {service: at for service, at in self._served_at.items() if at > now - SERVICE_MEMORY}
        for member in current.values():
            if member.state is not NodeState.LEFT:
                self._served_at.update(dict.fromkeys(member.services, now))
        self._update_services(now)

    def _begin_history(self, members: Iterable[MemberReport], now: float) -> None:
        """Add what the first list of members says about the past."""
        for member in sorted(members, key=lambda member: -member.age):
            if member.state in _DEPARTURES:
                self._add_event(_DEPARTURES[member.state], now - member.age, member.id, member.name)
            else:
                self._joined[member.id] = _Joined(member.name, boot_id=None)
        detail = "Earlier events are unknown"
        if self.events:
            detail += ", except for departures, which are dated by when the asked node learnt of them"
        self._add_event("WatchBegan", now, detail=detail)

    def _add_drain(self, member: MemberReport, now: float) -> None:
        """Add an event if a member has begun to drain, unless its departure has been reported already."""
        known = self.members.get(member.id)
        was_draining = known is not None and known.record["is_draining"]
        if member.id in self.calls.draining and not was_draining and member.id in self._joined:
            self._add_event("NodeDraining", now, member.id, member.name)

    def _add_restarts(self, now: float) -> None:
        """Add an event for each worker process whose count of restarts has grown."""
        self._restarts = {node_id: counts for node_id, counts in self._restarts.items() if node_id in self._joined}
        for node_id, processes in self.calls.processes.items():
            if node_id not in self._joined:
                continue
            counts = {(process["pool"], process["index"]): process["restarts"] for process in processes}
            earlier = self._restarts.get(node_id, {})
            for (pool, index), count in counts.items():
                if count > earlier.get((pool, index), count):
                    detail = f"process {index} of {pool} had ended or was stuck"
                    self._add_event("ProcessRestarted", now, node_id, self._joined[node_id].name, detail=detail)
            self._restarts[node_id] = counts

    def _add_missed_departures(self, current: Mapping[str, MemberReport], now: float) -> None:
        """Add an event for each member that is gone without one. The second list decides, since events can be late."""
        for node_id, joined in list(self._joined.items()):
            member = current.get(node_id)
            is_absent = member is None or member.state in _DEPARTURES
            if is_absent and joined.was_absent:
                del self._joined[node_id]
                if member is None:
                    self._add_loss(node_id, joined, now)
                else:
                    self._add_event(_DEPARTURES[member.state], now - member.age, node_id, joined.name)
            joined.was_absent = is_absent

    def _add_loss(self, node_id: str, joined: _Joined, found_at: float) -> None:
        """Add that a member has failed or left at an unknown time. After an outage, its start is the best guess."""
        follows_outage = self._lost_contact_at <= found_at < self._without_contact_at + _AFTER_OUTAGE
        self._add_event("NodeLost", self._lost_contact_at if follows_outage else found_at, node_id, joined.name)

    def _update_services(self, now: float) -> None:
        services = summarize(self._reports, self.calls, self._served_at)
        for row in services["blocked"]:
            if row not in self.services.get("blocked", ()):
                detail = f"by {row['method']}, for {row['seconds']:g} s"
                self._add_event("LoopBlocked", now, row["id"], row["node"], detail=detail)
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
            "is_draining": member.id in self.calls.draining,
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

    def begin_stream(self) -> None:
        """Prepare for a new stream of events, whose first events may be older than those of the previous stream."""
        self._last_event_at = -math.inf

    def take_event(self, event: EventReport, now: float) -> bool:
        """Add the next event of the current stream, unless the board has it already. Return whether it was added."""
        node = _node_of(event)
        node_id = node.get("id", "")
        # Each new stream begins with a `NodeJoined` for every member, which is only news if the member has come back.
        joined = self._joined.get(node_id)
        if event.kind == "NodeJoined" and joined is not None:
            is_same_run = joined.boot_id in (None, node.get("boot_id"))
            if is_same_run and not joined.was_absent:
                joined.boot_id = node.get("boot_id")
                return False

        time = max(now - event.age, self._last_event_at)
        self._last_event_at = time
        if event.kind == "NodeJoined" and joined is not None:
            self._add_loss(node_id, joined, time)  # Its departure was missed.
        if event.kind in ("NodeJoined", "NodeReplaced"):
            self.calls.draining.discard(node_id)  # That was an earlier run of the member.
        if event.kind in ("NodeJoined", "NodeRecovered", "NodeReplaced"):
            self._joined[node_id] = _Joined(node.get("name", ""), node.get("boot_id"))
        elif event.kind in ("NodeFailed", "NodeLeft", "NodeReaped"):
            self._joined.pop(node_id, None)
        self._add_event(event.kind, time, node_id, node.get("name", ""), text=event.text, detail=detail_of(event))
        return True

    def _add_event(
        self, kind: str, time: float, node_id: str = "", name: str = "", *, text: str = "", detail: str = ""
    ) -> None:
        if node_id:
            time = max([time, *(event["time"] for _, event in self.events if event["node"] == node_id)])
        number = self._next_change()
        data = {"kind": kind, "time": round(time, 3), "node": node_id, "name": name, "text": text, "detail": detail}
        self.events.append((number, {"number": number, **data}))

    def sample(self, now: float) -> None:
        """Add a sample of the current call rates: of all calls, of the busiest services, and of the worst methods."""
        rates_of = self.calls.of_services()
        busiest_first = sorted(rates_of, key=lambda name: (-rates_of[name].calls, name))
        rows = {name: rates_of[name].service_row() for name in busiest_first[:MOST_SERVICES]}
        total_row = None
        if busiest_first:
            total_row = sum((rates_of[name] for name in busiest_first), Rates()).row()
        called = {name: rates for name, rates in self.calls.of_methods().items() if rates.calls}
        methods = {name: called[name].service_row() for name in worst_first(called)[:MOST_SERVICES]}
        sample = {"time": round(now, 1), "all": total_row, "services": rows, "methods": methods}
        sample["omits_methods"] = len(methods) < len(called)  # Otherwise a method that is missing had no calls.
        self.samples.append((self._next_change(), sample))
        self._add_restarts(now)
        self._update_services(now)  # The tables show call rates too.

    def _next_change(self) -> int:
        """Count a change of the board, and return its number."""
        self.change += 1
        return self.change


def _node_of(event: EventReport) -> dict[str, Any]:
    """Return the fields of the node that an event is about; nothing if it is about no single node."""
    node = event.fields.get("node")
    return node if isinstance(node, dict) else {}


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
        return {"now": round(now, 3), "read": board.read_at, **{key: value for key, value in news.items() if value}}
