"""``rpcnet top``: a live view of the cluster, as seen by one node.

Three tasks feed the view. ``_View.look`` polls the asked node for its state and its members, ``listen`` follows its
events, and ``count_calls`` asks the other members for their call counts, through a client of the whole cluster. A
*worker* is a member that has services. The counting and summarizing are shared with the dashboard (``_dashboard/``).
"""

from __future__ import annotations

import datetime as dt
from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Annotated, Any

import attrs
import trio
from rich.console import Group, RenderableType

import rpcnet
from rpcnet._dashboard.figures import CallBook
from rpcnet._dashboard.services import summarize
from rpcnet._dashboard.watcher import MOST_WORKERS, ask_workers

from ._asking import Question, StubMaker, asking
from ._lines import data_of, print_json
from ._parameters import Number, WholeNumber, option
from ._running import in_background
from ._tables import call_time, table, text_of, watch_live
from .members import members_table, read_members

__all__ = ["top"]

_MOST_EVENTS = 5
_FIRST_COUNT_TIMEOUT = 2.0
"""For how many seconds the first view waits for the call counts of the members."""


@asking
def top(
    question: Question,
    *,
    interval: Annotated[float, option("--interval", help="Seconds between two updates.", type=Number(min=0.1))] = 1.0,
    count: Annotated[
        int | None,
        option("--count", help="Exit after this many updates.", show_default="never", type=WholeNumber(min=1)),
    ] = None,
) -> None:
    """Watch the cluster: members, their load, the slots and backlog of services, and recent events. Press q to quit.

    The busiest members come first. Up to 64 members with services are asked for their calls per second and their
    worker processes; these are missing for members that cannot be reached from here. With --json, each update is a line
    with the output of 'rpcnet info' and the members.

    For a service, 'run' is the mean time of its latest calls, and 'wait' estimates when all waiting ones have started.
    """

    async def ask(stub_of: StubMaker) -> None:
        admin = stub_of(rpcnet.Admin)
        if question.as_json:
            await _print_json_updates(admin, interval, count)
            return
        view = _View(admin)
        async with in_background(view.listen), in_background(partial(view.count_calls, question, interval)):
            with trio.move_on_after(_FIRST_COUNT_TIMEOUT):
                await view.has_counted.wait()
            await watch_live(view.look, interval=interval, count=count)

    question.ask(ask)


async def _print_json_updates(admin: rpcnet.Admin, interval: float, count: int | None) -> None:
    """Print a line with the node's report and its members, ``count`` times or forever."""
    printed = 0
    while True:
        members = [data_of(member) for member in await read_members(admin)]
        await print_json({**data_of(await admin.info()), "members": members})
        printed += 1
        if printed == count:
            return
        await trio.sleep(interval)


@attrs.define(eq=False)
class _View:
    """Collects the data for the view, and draws the view."""

    admin: rpcnet.Admin
    """The stub of the asked node."""
    has_counted: trio.Event = attrs.field(factory=trio.Event, init=False)
    """Set when the members have been asked for their call counts once, or have turned out to be unreachable."""
    _events: deque[str] = attrs.field(factory=lambda: deque(maxlen=_MOST_EVENTS), init=False)
    _last: rpcnet.NodeReport | None = attrs.field(default=None, init=False)
    """The node's report in the previous view, from which rates are computed."""
    _calls: CallBook = attrs.field(factory=CallBook, init=False)
    """The call counts and the worker processes that the members have reported."""

    async def listen(self) -> None:
        """Remember the latest events."""
        async with self.admin.events() as events:
            async for event in events:
                time = (dt.datetime.now(dt.UTC) - dt.timedelta(seconds=event.age)).astimezone()
                self._events.append(f"{time:%H:%M:%S} {event.text}")

    async def count_calls(self, question: Question, interval: float) -> None:
        """Ask the workers periodically for their call counts, if they can be reached from here."""
        with suppress(rpcnet.RpcNetError):
            here = (await self.admin.info()).address
            async with rpcnet.connect_cluster(question.seeds_beside(here), security=question.security) as client:
                while True:
                    alive = sorted(client.registry.alive(), key=lambda node: node.name)
                    workers = [node.id for node in alive if node.services][:MOST_WORKERS]
                    without_services = [node.id for node in alive if not node.services]
                    # This stores the answers of the workers in `self._calls`.
                    await ask_workers(
                        lambda node_id: client.stub(rpcnet.Admin, node=node_id), workers, self._calls, without_services
                    )
                    self.has_counted.set()
                    await trio.sleep(interval)
        self.has_counted.set()  # The members cannot be reached from here, so the first view must not wait for them.

    async def look(self) -> RenderableType:
        """Return the current view."""
        report = await self.admin.info()
        members = await read_members(self.admin)
        last = self._last
        self._last = report
        # The load from gossip is rough. `load_of` corrects it with the calls that the member has reported directly.
        members = [attrs.evolve(member, load=self._calls.load_of(member)) for member in members]
        members.sort(key=_busiest_first)

        # From the top: a few lines about the node, the services, the members, and the latest events.
        # `summarize` returns a row for each service, and a row for each node that callers currently avoid.
        tables = summarize(members, self._calls)
        avoided = ["callers avoid {node} for {method}: {reason}".format_map(row) for row in tables["avoided"]]
        head = [_summary(report), _traffic(report, last), *avoided, ""]
        services = _services(tables["rows"])
        # The worker processes of each node. The asked node's come from its own report, which needs no other connection.
        reported = {**self._calls.processes, report.id: report.statistics.get("processes")}
        processes_by_node = {node_id: processes for node_id, processes in reported.items() if processes}
        shown = members_table(members, self._calls, processes_by_node)
        return Group(*map(text_of, head), *services, shown, *map(text_of, ["", *self._events]))


def _busiest_first(member: rpcnet.MemberReport) -> tuple[bool, bool, float, str]:
    """Sort live members first. Among them, full members come first, and the rest by falling load."""
    return member.state is not rpcnet.NodeState.ALIVE, not member.is_full, -member.load, member.name


def _services(rows: Sequence[Mapping[str, Any]]) -> list[RenderableType]:
    """Return the table of the services and an empty line; nothing if there are no services."""
    counts = ("ready", "slots", "running", "waiting")
    times = ("wait", "run")
    shown = table("service", *counts, *times, right=(*counts, *times))
    for row in rows:
        cells = ["" if row[key] is None else row[key] for key in ("name", *counts)]
        shown.add_row(*map(text_of, [*cells, *(call_time(row[key]) for key in times)]))
    return [shown, text_of("")] if rows else []


def _summary(report: rpcnet.NodeReport) -> str:
    """Return the first line of the view: how the asked node sees the cluster."""
    cluster = report.cluster
    counts: Iterable[str] = (f"{getattr(cluster, state.value)} {state.value}" for state in rpcnet.NodeState)
    writable = "writable" if cluster.writable else "not writable"
    return f"{report.name} at {report.address} sees {', '.join(counts)}; {cluster.partition.value}, {writable}"


def _traffic(report: rpcnet.NodeReport, last: rpcnet.NodeReport | None) -> str:
    """Return the line about the load of the asked node. Its rates need the previous report, ``last``."""
    text = f"{report.active_calls} calls run there"
    if last is None or report.age <= last.age:  # `age` is the node's uptime, which falls if the node has restarted.
        return text
    seconds = report.age - last.age
    port = report.statistics["port"]
    before = last.statistics["port"]
    received = (port["datagrams_received"] - before["datagrams_received"]) / seconds
    sent = (port["datagrams_sent"] - before["datagrams_sent"]) / seconds
    return f"{text}; {received:.0f} datagrams/s in, {sent:.0f} out"
