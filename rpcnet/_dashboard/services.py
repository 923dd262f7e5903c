"""Computes the tables at the top of the dashboard: services, recent errors, avoided nodes, pools and the oldest calls.

A *worker* is a member that has services. The rows are plain dictionaries, which the page receives as JSON. A value of
None means that the number is unknown.

The rules of this file:

* The list of services comes from membership, and not from the calls. So a service has a row even if it has no calls, or
  no live node. A service that no node has also gets a row if calls wait for it.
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
from rpcnet.errors import error_for_status
from rpcnet.events import NodeState

from .figures import CallBook, Rates, rounded

MOST_ROWS = 100
"""The most rows in the table of services, and in the table of pools."""
MOST_ERRORS = 8
"""The most rows in the table of errors, which has the most frequent first, and in the table of avoided nodes."""
MOST_CALLS = 10

_Row = dict[str, Any]


def summarize(members: Iterable[MemberReport], calls: CallBook) -> dict[str, Any]:
    """Return all tables. The result also says how many workers are alive, and how many of them have answered."""
    workers = [member for member in members if member.services and member.state is not NodeState.LEFT]
    alive = [worker for worker in workers if worker.state is NodeState.ALIVE]
    services = _services(workers, calls)
    return {
        "rows": _bounded(
            services, [not row["ready"] or bool(row["figures"] and row["figures"][3]) for row in services]
        ),
        "count": len(services),
        "errors": [
            {"method": method, "error": type(error_for_status(status, "")).__name__, "calls": count}
            for (method, status), count in calls.recent_errors().most_common(MOST_ERRORS)
        ],
        "avoided": _avoided(alive, calls),
        "pools": _pools([calls.processes[worker.id] for worker in alive if worker.id in calls.processes]),
        "oldest": _oldest(alive, calls),
        "workers": len(alive),
        "answered": sum(worker.id in calls.waiting for worker in alive),
    }


def _services(workers: Sequence[MemberReport], calls: CallBook) -> list[_Row]:
    """Return one row for each service, sorted by name."""
    waiting = sum(map(Counter, calls.waiting.values()), Counter[str]())  # By service, over all nodes.
    by_service = defaultdict[str, list[MemberReport]](list, {service: [] for service in waiting})
    for worker in workers:
        for service in worker.services:
            by_service[service].append(worker)
    rates = calls.of_services()
    rows = []
    for service, nodes in sorted(by_service.items()):
        alive = [node for node in nodes if node.state is NodeState.ALIVE]
        (running, slots), run = _usage(calls, alive, service), calls.run_times.get(service, (0, None))[1]
        is_measured = any(calls.has_rates(node.id) for node in alive)
        rows.append(
            {
                "name": service,
                "nodes": len(nodes),
                "alive": len(alive),
                "ready": sum(is_ready(node, service) for node in alive),
                "slots": slots,
                "running": running,
                "waiting": waiting.get(service, 0 if any(node.id in calls.waiting for node in alive) else None),
                "run": rounded(run),
                # Little's law: a node cannot measure the wait at callers.
                "wait": rounded(waiting[service] * run / running) if run and running else None,
                "figures": rates.get(service, Rates()).service_row() if is_measured else None,
            }
        )
    return rows


def _usage(calls: CallBook, nodes: Sequence[MemberReport], service: str) -> tuple[int | None, int | None]:
    """Return how many calls of a service are running on some nodes, and how many could run: its slots.

    If several methods of the service have slots of their own, a sum would hide that one method is full. Then the result
    has the numbers of the fullest method.
    """
    running = Counter[str]()
    slots = Counter[str]()
    for node in nodes:
        for method, (n_running, n_slots) in calls.method_slots.get(node.id, {}).items():
            if method.rpartition(".")[0] == service and n_slots:
                running[method] += n_running
                slots[method] += n_slots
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
    found = {(worker.name, method, Reason.ANNOUNCED.value) for worker in workers for method in failing_in(worker.tags)}
    for node_id, known in calls.avoided.items():
        found |= {(name or names.get(node_id, ""), method, reason) for name, method, reason in known}
    shown = sorted(each for each in found if each[0] in names.values())[:MOST_ERRORS]
    return [{"node": name, "method": method, "reason": reason} for name, method, reason in shown]


def _pools(nodes: Iterable[Sequence[Mapping[str, Any]]]) -> list[_Row]:
    """Return a row for each pool, which counts its processes by state, given the worker processes of each node."""
    counts = defaultdict[str, Counter[str]](Counter)
    for processes in nodes:
        slots = defaultdict[tuple[str, int], list[Mapping[str, Any]]](list)  # two processes during a replacement
        for process in processes:
            slots[process["pool"], process["index"]].append(process)
        for (pool, _), slot in slots.items():
            states = [process["state"] for process in slot]
            state = "ready" if "ready" in states else states[-1]
            counts[pool].update({"processes": 1, "restarts": slot[0]["restarts"], state: 1})
    rows: list[_Row] = [{"name": pool, "ready": 0, **counted} for pool, counted in sorted(counts.items())]
    return _bounded(rows, [row["ready"] < row["processes"] for row in rows])


def _oldest(workers: Iterable[MemberReport], calls: CallBook) -> list[_Row]:
    """Return the oldest calls on all workers, the oldest first."""
    rows = [
        {"node": worker.name, **attrs.asdict(call)} for worker in workers for call in calls.oldest.get(worker.id, ())
    ]
    return sorted(rows, key=lambda row: -row["age"])[:MOST_CALLS]


def _bounded(rows: Sequence[_Row], has_problem: Sequence[bool]) -> list[_Row]:
    kept = sorted(range(len(rows)), key=lambda number: not has_problem[number])[:MOST_ROWS]
    return [rows[number] for number in sorted(kept)]
