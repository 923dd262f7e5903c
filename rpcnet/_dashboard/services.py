"""Computes the tables at the top of the dashboard: services, methods, errors, pools, the oldest calls and so on.

A *worker* is a member that has services. A *pool* is a group of worker processes of one member. Callers *avoid* a node
on which their calls keep failing. The ``CallBook`` has the latest numbers from each node that has answered.

The rows are plain dictionaries, which the page receives as JSON. A value of None means that the number is unknown.

The rules of this file:

* The list of services comes from membership, and not from the calls. So a service has a row even if it has no calls, or
  no live node. A service that no node has also gets a row if calls wait for it, or if it was served lately.
* A service that has lost its last node keeps its row for an hour.
* A call counts as *hung* if it has run for a minute, and for much longer than the calls of its method usually take.
  Streams never do, because many are meant to stay open.
* Each table has a limited number of rows. If rows must be left out, the rows that show a problem are kept.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import attrs

from rpcnet._builtin.admin_contract import MemberReport
from rpcnet._core.balancing.ejections import Reason
from rpcnet._core.balancing.failing import failing_in
from rpcnet._core.registry.readiness import is_ready
from rpcnet._handlers.call_listing import first_of_each
from rpcnet.events import NodeState

from .figures import CallBook, Rates, rounded, service_of

MOST_ROWS = 100
"""The most rows in the tables of services, of methods and of pools."""
MOST_ERRORS = 8
"""The most rows in the table of errors, which has the most frequent first, and in the table of avoided nodes."""
MOST_CALLS = 10
"""The most rows in the table of the oldest calls."""
LONG_CALL = 60.0
"""Seconds after which a call may count as hung."""
_HUNG_FACTOR = 10
"""A hung call has taken at least this many times as long as the mean of its method's finished calls."""
_STARTED = ("running", "cancelled", "unresponsive")
"""The states of a call that has reached its handler. Other calls wait for their turn, as jobs do for a long time."""
_LONG_BLOCK = 1.0
"""Seconds for which a handler must have blocked its event loop to be named."""
_ERROR_RATE = 3
"""The position of the errors per second in ``Rates.service_row()``."""

_Row = dict[str, Any]


def summarize(members: Iterable[MemberReport], calls: CallBook, expected: Iterable[str] = ()) -> dict[str, Any]:
    """Return all tables. The result also says how many workers are alive, and how many of them have answered.

    Args:
        members: all members.
        calls: the figures of the nodes that have answered.
        expected: services that get a row even if no member has them.
    """
    present = [member for member in members if member.state is not NodeState.LEFT]
    workers = [member for member in present if member.services]
    alive = [worker for worker in workers if worker.state is NodeState.ALIVE]
    services = _services(workers, calls, expected)
    methods = calls.of_methods()
    failed = calls.recent_server_errors()
    return {
        "rows": _bounded(services, [_has_problem(row) for row in services]),
        "count": len(services),
        "methods": [
            {"name": name, "service": service_of(name), "figures": methods[name].service_row(), "failed": failed[name]}
            for name in sorted(worst_first(methods)[:MOST_ROWS])
        ],
        "method_count": len(methods),
        "errors": [
            {"method": method, "error": error, "calls": count}
            for (method, error), count in calls.recent_errors().most_common(MOST_ERRORS)
        ],
        "avoided": _avoided(alive, calls),
        "pools": _pools([calls.processes[worker.id] for worker in alive if worker.id in calls.processes]),
        "oldest": _oldest(present, calls),  # A node that drains has calls, but no services.
        "hung": _hung(present, calls),
        "blocked": _blocked(present, calls),
        "workers": len(alive),
        "answered": sum(worker.id in calls.waiting for worker in alive),  # Each node that has answered has an entry.
    }


def worst_first(methods: Mapping[str, Rates]) -> list[str]:
    """Return the names of methods: first those that fail, then the slowest, and last those without calls."""

    def badness(name: str) -> tuple[float, float]:
        rates = methods[name]
        failing_share = rates.server_errors / rates.calls if rates.calls else 0.0
        return failing_share, rates.quantile(0.99) or 0.0

    return sorted(methods, key=badness, reverse=True)


def _has_problem(service: _Row) -> bool:
    """Return whether the row of a service shows that no node is ready, or that calls fail."""
    figures = service["figures"]
    return not service["ready"] or bool(figures and figures[_ERROR_RATE])


def _services(workers: Sequence[MemberReport], calls: CallBook, expected: Iterable[str]) -> list[_Row]:
    """Return one row for each service, sorted by name."""
    waiting = sum(map(Counter, calls.waiting.values()), Counter[str]())  # By service, over all nodes.
    # The workers of each service. A service for which calls wait is included even if it has none.
    by_service = defaultdict[str, list[MemberReport]](list, {service: [] for service in (*waiting, *expected)})
    for worker in workers:
        for service in worker.services:
            by_service[service].append(worker)
    rates = calls.of_services()
    failed = Counter[str]()
    for method, count in calls.recent_server_errors().items():
        failed[service_of(method)] += count
    rows = []
    for service, nodes in sorted(by_service.items()):
        alive = [node for node in nodes if node.state is NodeState.ALIVE]
        running, slots = _usage(calls, alive, service)
        is_measured = any(calls.has_rates(node.id) for node in alive)
        has_answered = any(node.id in calls.waiting for node in alive)
        run_time = None  # The moving average of a call's duration, in seconds.
        if has_answered and service in calls.run_times:
            _, run_time = calls.run_times[service]
        # A node cannot measure how long calls wait at their callers. So the wait is estimated with Little's law: the
        # number of waiting calls, divided by the throughput `running / run_time`.
        wait_time = waiting[service] * run_time / running if run_time and running else None
        rows.append(
            {
                "name": service,
                "nodes": len(nodes),
                "alive": len(alive),
                "ready": sum(is_ready(node, service) for node in alive),
                "slots": slots,
                "running": running,
                "waiting": waiting.get(service, 0 if has_answered else None),
                "run": rounded(run_time),
                "wait": rounded(wait_time),
                "figures": rates.get(service, Rates()).service_row() if is_measured else None,
                "failed": failed[service],
            }
        )
    return rows


def _usage(calls: CallBook, nodes: Sequence[MemberReport], service: str) -> tuple[int | None, int | None]:
    """Return how many calls of a service are running on some nodes, and how many could run: its slots.

    If several methods of the service have a ``concurrency`` of their own, a sum would hide that one of them is full. So
    while any of them runs, the result has the numbers of the fullest method.
    """
    running = Counter[str]()
    slots = Counter[str]()
    for node in nodes:
        for method, (n_running, n_slots) in calls.method_slots.get(node.id, {}).items():
            if service_of(method) == service and n_slots:
                running[method] += n_running
                slots[method] += n_slots
    # With at most one such method, or none running, use the numbers that the nodes report for the whole service.
    if len(slots) < 2 or not running.total():
        return _total(calls.running, nodes, service), _total(calls.slots, nodes, service)
    fullest = max(slots, key=lambda method: running[method] / slots[method])
    return running[fullest], slots[fullest]


def _total(by_node: Mapping[str, Mapping[str, int]], nodes: Iterable[MemberReport], service: str) -> int | None:
    """Add up the numbers that some nodes report for a service; None if no node reports a number."""
    counts = [by_node[node.id][service] for node in nodes if service in by_node.get(node.id, ())]
    return sum(counts) if counts else None


def _avoided(workers: Sequence[MemberReport], calls: CallBook) -> list[_Row]:
    """Return a row for each worker and method that callers avoid, with the reason."""
    names = {worker.id: worker.name for worker in workers}
    # Workers announce their own failing methods in a tag.
    avoided = {
        (worker.name, method, Reason.ANNOUNCED.value) for worker in workers for method in failing_in(worker.tags)
    }
    # The statistics of a node add which nodes its client avoids. An empty name means that the node itself is avoided.
    for node_id, entries in calls.avoided.items():
        avoided |= {(name or names.get(node_id, ""), method, reason) for name, method, reason in entries}
    shown = sorted((name, method, reason) for name, method, reason in avoided if name in names.values())
    return [{"node": name, "method": method, "reason": reason} for name, method, reason in shown[:MOST_ERRORS]]


def _pools(nodes: Iterable[Sequence[Mapping[str, Any]]]) -> list[_Row]:
    """Return a row for each pool, which counts its processes by state, given the worker processes of each node."""
    counts = defaultdict[str, Counter[str]](Counter)
    for processes in nodes:
        # The processes of a pool are numbered. While one is being replaced, its successor has the same number, and the
        # two count as one process.
        by_number = defaultdict[tuple[str, int], list[Mapping[str, Any]]](list)
        for process in processes:
            by_number[process["pool"], process["index"]].append(process)
        for (pool, _), same_number in by_number.items():
            # A number counts as ready if either of its processes is. Otherwise the last listed process decides.
            states = [process["state"] for process in same_number]
            state = "ready" if "ready" in states else states[-1]
            counts[pool].update({"processes": 1, "restarts": same_number[0]["restarts"], state: 1})
    rows: list[_Row] = [{"name": pool, "ready": 0, **counted} for pool, counted in sorted(counts.items())]
    return _bounded(rows, [row["ready"] < row["processes"] for row in rows])


def _oldest(members: Iterable[MemberReport], calls: CallBook) -> list[_Row]:
    """Return the oldest calls of each method, the oldest first.

    If a node no longer answers, its last known calls have ``unseen``: the seconds since they were reported.
    """
    rows: list[_Row] = []
    for member in members:
        listed = () if member.state is NodeState.FAILED else calls.oldest.get(member.id, ())
        unseen = None
        if member.id in calls.last_seen:
            seen_at, listed = calls.last_seen[member.id]
            unseen = round(calls.now - seen_at)
        rows += [{"node": member.name, "unseen": unseen, **attrs.asdict(call)} for call in listed]
    rows.sort(key=lambda row: -row["age"])
    return first_of_each(rows, MOST_CALLS, lambda row: row["method"])


def _hung(members: Iterable[MemberReport], calls: CallBook) -> _Row | None:
    """Return the oldest hung call, if there is one."""
    rows: list[_Row] = []
    for member in members:
        is_stream = calls.is_stream.get(member.id, {})
        for call in calls.oldest.get(member.id, ()):
            if call.age < LONG_CALL or call.state not in _STARTED or is_stream.get(call.method, True):
                continue
            if call.age >= _HUNG_FACTOR * calls.mean_duration(call.method):
                rows.append({"node": member.name, "method": call.method, "age": round(call.age)})
    return max(rows, key=lambda row: row["age"], default=None)


def _blocked(members: Iterable[MemberReport], calls: CallBook) -> list[_Row]:
    """Return a row for each node whose event loop a method has lately blocked for long, the longest first."""
    rows: list[_Row] = []
    for member in members:
        method, seconds = calls.blocked.get(member.id) or ("", 0.0)
        if seconds >= _LONG_BLOCK:
            rows.append({"id": member.id, "node": member.name, "method": method, "seconds": rounded(seconds)})
    return sorted(rows, key=lambda row: -row["seconds"])[:MOST_ERRORS]


def _bounded(rows: Sequence[_Row], has_problem: Sequence[bool]) -> list[_Row]:
    """Return at most ``MOST_ROWS`` rows in their original order. Rows with a problem are kept first."""
    problems_first = sorted(range(len(rows)), key=lambda number: not has_problem[number])
    return [rows[number] for number in sorted(problems_first[:MOST_ROWS])]
