"""Collects the data of the dashboard, by polling the built-in service ``Admin`` of the cluster's nodes.

The :class:`Watcher` writes this data to a ``Board``, from which the open pages read it. It has three loops: one streams
the cluster's events, one polls the list of members, and one polls the *workers*, which are the nodes with services.

The rules of this file:

* One node provides the members, their states and the events. Call rates, waiting calls and worker processes come from
  the workers themselves, up to a maximum number of workers. If there are many, they take turns.
* While no page is open, the nodes are still polled, but rarely, so that a new page can show some history.
* Polling must stay cheap in a large cluster. So a slow poll of the members is followed by a long pause.
* If a node does not answer, the dashboard shows that, removes the node's figures, and continues.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager

import attrs
import trio

from rpcnet._builtin.admin_contract import Admin
from rpcnet._core.builtin_contracts import Reflection
from rpcnet._handlers.call_listing import CallReport
from rpcnet._net.environment import current_environment
from rpcnet.errors import NotFound, RpcNetError
from rpcnet.events import NodeState
from rpcnet.services import Shape

from .board import Board
from .figures import CallBook, served_in
from .services import LONG_CALL, MOST_CALLS

MOST_WORKERS = 128
"""The number of workers that are asked for their call rates; if there are more, the first ones by name."""
_WORKERS_PER_POLL = 64
"""The number of these workers that one poll asks while a page is open."""
MOST_OTHERS = 16
"""The number of nodes without services that are asked. They may drain, or have calls that wait for a worker."""

# Seconds between two polls: of the members, of the workers, and of both while no page is open.
_MEMBERS_INTERVAL = 1.0
_CALLS_INTERVAL = 2.0
_UNSEEN_INTERVAL = 10.0
_SOON = 0.1
"""The least seconds between two polls of the members, so that a burst of events causes only one poll."""
_SHARE = 20
"""The pause after a poll of the members is at least this many times as long as the poll."""
_TIMEOUT = 5.0
"""Seconds that a node has to answer a poll."""
_AT_ONCE = 16
"""How many workers are asked concurrently."""
_OLD = 1.0
"""Seconds after which a call is listed. A younger call would have ended before anyone has read its row."""

log = logging.getLogger("rpcnet.dashboard")


@attrs.frozen(eq=False)
class ClusterSource:
    """Where the dashboard gets its data."""

    here: Callable[[], Admin]
    """Returns the stub for the node whose view is shown. If that node has gone, it may return another node's stub."""
    admin_of: Callable[[str], Admin]
    """Returns the stub for any node, by its id."""
    reflection_of: Callable[[str], Reflection] | None = None
    """Returns the stub that describes a node's methods. Without it, a hung call cannot be told from an open stream."""


class Watcher:
    """Keeps a board up to date.

    Args:
        source: provides the data about the cluster.
    """

    def __init__(self, source: ClusterSource) -> None:
        self.source = source
        self.board = Board()
        self._viewers = 0
        self._is_viewed = trio.Event()
        """Set while at least one page is open. A Trio event cannot be cleared, so these three events are replaced."""
        self._changed = trio.Event()
        """Wakes the pages."""
        self._happened = trio.Event()
        """Set by a cluster event, so that the members are polled early. Each poll begins with a new event."""
        self._listening = trio.CancelScope()
        """Ends the current stream of events."""

    @contextmanager
    def viewer(self) -> Iterator[None]:
        """Count one open page for the duration of a block."""
        self._viewers += 1
        self._is_viewed.set()
        try:
            yield
        finally:
            self._viewers -= 1
            if not self._viewers:
                self._is_viewed = trio.Event()

    async def wait_changed(self) -> None:
        """Wait until the board may have changed. A checkpoint."""
        await self._changed.wait()

    def _wake_pages(self) -> None:
        self._changed.set()
        self._changed = trio.Event()

    async def run(self) -> None:
        """Watch until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._listen)
            nursery.start_soon(self._poll_members)
            nursery.start_soon(self._poll_workers)

    async def _wait_for_members(self) -> None:
        """Wait until the members have been read once."""
        while self.board.read_at is None:
            await self.wait_changed()

    async def _listen(self) -> None:
        """Add the cluster's events to the board. If the stream ends or fails, open another."""
        await self._wait_for_members()  # They tell the board which of the first events are no news.
        while True:
            self.board.begin_stream()
            self._listening = trio.CancelScope()
            with _logged_failures("tells no events"), self._listening:
                here = self.source.here()
                report = await here.info()
                self.board.calls.take_draining(report.id, is_draining=report.draining)
                async with here.events() as events:
                    async for event in events:
                        if self.board.take_event(event, _time_of_day()):
                            self._happened.set()
                            self._wake_pages()
                # A node ends the stream when it begins to drain. An idle node is gone before any poll could see that.
                self.board.calls.take_draining(report.id, is_draining=True)
            await trio.sleep(_MEMBERS_INTERVAL)

    async def _poll_members(self) -> None:
        """Read the members at intervals. Two pauses follow each poll, and a cluster event ends only the second."""
        duration = 0.0
        while True:
            self._happened = trio.Event()
            begun = trio.current_time()
            self.board.calls.expire(begun)  # A poll of many silent workers takes longer than their figures are valid.
            problem = await self._read_members()
            if problem is not None:
                self.board.lose_contact(problem, _time_of_day())
            self._wake_pages()
            previous_duration = duration
            duration = trio.current_time() - begun
            # This first pause is `_SHARE` times as long as a poll, and not even an event can shorten it. The faster of
            # the last two polls counts. Otherwise one stall of three seconds would freeze the list for a minute.
            # A poll that has failed may have run into its timeout, so a fixed pause follows it instead.
            least_pause = _SHARE * min(duration, previous_duration) if problem is None else _MEMBERS_INTERVAL
            await trio.sleep(max(_SOON, least_pause))
            await self._pause(_MEMBERS_INTERVAL, self._happened.wait)

    async def _pause(self, seconds: float, wait_for_reason: Callable[[], Awaitable[None]]) -> None:
        """Wait for the next poll.

        While a page is open, that takes ``seconds``, or until ``wait_for_reason`` returns. Otherwise it takes
        ``_UNSEEN_INTERVAL``, unless a page is opened in the meantime.
        """
        with trio.move_on_after(_UNSEEN_INTERVAL):
            await self._is_viewed.wait()
            with trio.move_on_after(seconds):
                await wait_for_reason()

    async def _read_members(self) -> str | None:
        """Update the members on the board. Return None, or the reason if the node did not answer."""
        try:
            with trio.fail_after(_TIMEOUT):
                here = self.source.here()
                report = await here.info()
                async with here.members() as members:
                    reports = [member async for member in members]
        except (RpcNetError, trio.TooSlowError) as error:
            return str(error) or f"no answer within {_TIMEOUT:g} s"
        is_same_node = self.board.cluster.get("here", report.id) == report.id
        if not is_same_node or self.board.cluster.get("problem") is not None:
            self._listening.cancel()  # The stream of events may still wait for a node that is gone.
        self.board.take_members(reports, _time_of_day())
        self.board.take_cluster(
            {
                "here": report.id,
                "name": report.name,
                "version": report.version,
                "partition": report.cluster.partition.value,
                "writable": report.cluster.writable,
                "problem": None,
            }
        )
        return None

    async def _poll_workers(self) -> None:
        """Ask the nodes about their calls at intervals, and add a point to the charts each time."""
        await self._wait_for_members()
        while True:
            workers = self._alive(has_services=True)[:MOST_WORKERS]
            others = self._alive(has_services=False)
            await ask_workers(self.source.admin_of, workers, self.board.calls, others, is_viewed=self._viewers > 0)
            if self.source.reflection_of is not None:
                await find_streams(self.source.reflection_of, self.board.calls)
            self.board.sample(_time_of_day())
            self._wake_pages()
            await self._pause(_CALLS_INTERVAL, trio.sleep_forever)  # No event makes this poll come early.

    def _alive(self, *, has_services: bool) -> list[str]:
        """Return the ids of the live members that have services, or that have none, sorted by name."""
        records = [
            member.record for member in self.board.members.values() if bool(member.record["services"]) is has_services
        ]
        alive = [record for record in records if record["state"] == NodeState.ALIVE.value]
        return [record["id"] for record in sorted(alive, key=lambda record: record["name"])]


async def ask_workers(
    admin_of: Callable[[str], Admin],
    asked: Sequence[str],
    calls: CallBook,
    others: Sequence[str] = (),
    *,
    is_viewed: bool = False,
) -> None:
    """Ask nodes for their counters and statistics, and store them. The figures of all other nodes are removed.

    Args:
        admin_of: returns the stub for a node, by its id.
        asked: the ids of the workers.
        calls: stores the counters.
        others: the ids of the nodes without services.
        is_viewed: whether a page is open. The nodes then list their oldest calls too, and the workers take turns,
            because the polls are frequent.
    """
    # A node that drains has withdrawn its services, but its calls are of interest.
    others = sorted(others, key=lambda node_id: not calls.has_rates(node_id))[:MOST_OTHERS]
    now = trio.current_time()
    calls.forget_all_but([*asked, *others])
    calls.expire(now)
    workers = calls.next_to_ask(asked, _WORKERS_PER_POLL, now) if is_viewed else asked
    limiter = trio.CapacityLimiter(_AT_ONCE)

    async def ask(node_id: str) -> None:
        async with limiter:
            with _logged_failures(f"{node_id} does not tell its calls"), trio.move_on_after(_TIMEOUT):
                admin = admin_of(node_id)
                report = await admin.info()
                calls.take_draining(node_id, is_draining=report.draining)
                served = served_in(report.statistics)
                if node_id in asked or served:
                    calls.take(node_id, served, trio.current_time())
                calls.take_statistics(node_id, report.statistics, trio.current_time())
                if node_id in asked and not report.statistics.get("served"):
                    await admin.served()  # This makes the worker count its calls.
                calls.oldest[node_id] = await _oldest_calls(admin) if is_viewed and report.active_calls else []
                return
            calls.miss(node_id)  # This is only reached after an error or a timeout.

    async with trio.open_nursery() as nursery:
        for node_id in (*workers, *others):
            nursery.start_soon(ask, node_id)


async def find_streams(reflection_of: Callable[[str], Reflection], calls: CallBook) -> None:
    """Ask the nodes which of their long calls are streams. Each node is asked once about each such method."""
    limiter = trio.CapacityLimiter(_AT_ONCE)

    async def ask(node_id: str, method: str) -> None:
        async with limiter:
            with _logged_failures(f"{node_id} does not describe {method}"):
                try:
                    shape = (await reflection_of(node_id).describe(method))["shape"]
                except NotFound:  # A periodic method is not part of its service's contract.
                    shape = Shape.UNARY.value
                calls.is_stream.setdefault(node_id, {})[method] = shape != Shape.UNARY.value

    with trio.move_on_after(_TIMEOUT):
        async with trio.open_nursery() as nursery:
            for node_id, oldest in calls.oldest.items():
                long_methods = {call.method for call in oldest if call.age >= LONG_CALL}
                for method in long_methods.difference(calls.is_stream.get(node_id, ())):
                    nursery.start_soon(ask, node_id, method)


async def _oldest_calls(admin: Admin) -> list[CallReport]:
    listing = await admin.calls(_OLD, MOST_CALLS, each_method=True)
    return listing.calls


@contextmanager
def _logged_failures(what: str) -> Iterator[None]:
    """Suppress the errors of calls, and log them for debugging."""
    try:
        yield
    except RpcNetError as error:
        log.debug("%s: %s", what, error)


def _time_of_day() -> float:
    return current_environment().wall_clock()
