"""The coordinator of ``rpcnet demo``: it starts workers, gives them files to analyse, and kills one of them.

After a third of the files, the coordinator kills a worker and starts a replacement. rpcnet retries the interrupted
calls on other workers. In the end, the coordinator analyses all files itself, in the *serial run*, and compares the
results.

The rules of this file:

* This process is the coordinator and analyses no files during the cluster's run; each worker is a process of its own.
* At most :data:`IN_FLIGHT` calls run at a time, so that memory and queues stay small, however many files there are.
* A file is done when its report has arrived, or when its call has failed despite retries. It then counts as lost.
* The worker with the most running calls is killed, because that is the worst case.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import attrs
import trio

import rpcnet
from rpcnet._builtin.event_forms import as_line
from rpcnet._net.quic.engines import engine_advice, engine_name
from rpcnet._version import __version__

from .job import FileReport, Snapshot, Totals, compare, merge, serial
from .view import NodeRow, View
from .workers import Analyser, Workers, config, security

__all__ = ["DemoFailed", "Summary", "as_text", "run", "worker_names"]

IN_FLIGHT = 32
"""The number of concurrent calls."""
CALL_SECONDS = 60.0
"""Seconds after which a call is abandoned."""
JOIN_SECONDS = 60.0
"""Seconds that the first workers may take to join."""
NEWS_SECONDS = 30.0
"""Seconds to wait, after all work is done, until the cluster has noticed the killed worker and its replacement."""
REFRESH_SECONDS = 0.2
"""Seconds between two updates of the live view."""
_FREQUENT_SHOWN = 5


class DemoFailed(Exception):
    """The demo could not be set up; the message says why its workers ended."""


@attrs.frozen(kw_only=True)
class Summary(Totals):
    """The result of the demo; its fields are those of the JSON output."""

    calls: int
    """The number of calls by the coordinator."""
    calls_per_worker: dict[str, int]
    """The number of answered calls per worker."""
    retries: int
    """The number of calls that were repeated on another worker."""
    killed: str
    """The name of the worker that was killed."""
    joined_later: str
    """The name of the worker that has replaced it."""
    replacement_joined: bool
    seconds_from_kill_to_failed: float | None
    """Seconds from the kill to ``NodeFailed`` at the coordinator; None if that did not happen."""
    lost: int
    """The number of files without a result."""
    equal_to_serial: bool
    differing: list[str]
    """Unchanged files whose reports differ from the serial ones."""
    changed_meanwhile: list[str]
    """Files that were changed while the demo ran, and are left out of the comparison."""
    cluster_seconds: float
    """Seconds from the first call to the last result."""
    serial_seconds: float
    """Seconds that the serial run took."""

    @property
    def ok(self) -> bool:
        """Whether the result is complete and correct, and the cluster noticed both the kill and the replacement."""
        has_noticed = self.seconds_from_kill_to_failed is not None and self.replacement_joined
        return self.equal_to_serial and not self.lost and has_noticed

    def as_data(self) -> dict[str, Any]:
        """Return the summary as JSON data."""
        return {"ok": self.ok, **attrs.asdict(self)}


def as_text(summary: Summary) -> str:
    """Return the summary as text."""
    seconds = summary.seconds_from_kill_to_failed
    failed = "never noticed" if seconds is None else f"NodeFailed after {seconds:.2f} s"
    joined = "joined later" if summary.replacement_joined else "never joined"
    frequent = list(summary.frequent_words.items())[:_FREQUENT_SHOWN]
    verdict = f"{'equal' if summary.equal_to_serial else 'NOT equal'} to the serial result"
    if summary.differing:
        verdict += f"; {len(summary.differing)} files differ, the first is {summary.differing[0]}"
    if summary.changed_meanwhile:
        verdict += f"; {len(summary.changed_meanwhile)} files left out, they changed meanwhile"
    rows = {
        "files": f"{summary.files:,} ({summary.unreadable} unreadable)",
        "bytes": f"{summary.bytes:,}, of which {summary.repeats:,} begin a repeated passage",
        "lines, words": f"{summary.lines:,}, {summary.words:,}",
        "frequent words": ", ".join(f"{word} {count:,}" for word, count in frequent),
        "calls": f"{summary.calls:,}",
        "calls per worker": ", ".join(f"{name} {count:,}" for name, count in summary.calls_per_worker.items()),
        "retries": f"{summary.retries:,}",
        "killed": f"{summary.killed}, {failed}; {summary.joined_later} {joined}",
        "lost results": f"{summary.lost:,}",
        "time": f"{summary.cluster_seconds:.2f} s on the cluster, {summary.serial_seconds:.2f} s in one process",
        "compared": verdict,
    }
    width = max(map(len, rows)) + 2
    return "\n".join(f"{name:<{width}}{text}" for name, text in rows.items())


def worker_names(workers: int) -> list[str]:
    """Return the names of the initial workers, followed by the name of the replacement."""
    return [f"worker-{number}" for number in range(1, workers + 2)]


async def run(files: Snapshot, workers: int, view: View, processes: Workers) -> Summary:
    """Run the demo and compare its result with a serial run, made afterwards in this process.

    Args:
        files: the files to analyse; at least one.
        workers: the initial number of workers; at least two, since one is killed.
        view: displays the progress.
        processes: the processes of the initial workers and of the replacement.

    Raises:
        DemoFailed: the workers did not join. It is raised inside an exception group.
        RpcNetError: the coordinator's node failed.
    """
    async with rpcnet.Node("coordinator", security=security(processes.secret), config=config()) as node:
        demo = _Demo(node, processes, files, view)
        try:
            await demo.run(worker_names(workers))
        finally:
            await processes.end()
    began = trio.current_time()
    expected = await trio.to_thread.run_sync(serial, files, abandon_on_cancel=True)
    serial_seconds = trio.current_time() - began
    differing, changed = compare(files, demo.reports, expected)
    return Summary(
        **attrs.asdict(merge(demo.reports)),  # the fields of `Totals`: the sums over all files
        **demo.figures(),
        equal_to_serial=not differing,
        differing=differing,
        changed_meanwhile=changed,
        serial_seconds=serial_seconds,
    )


class _Demo:
    """One run of the demo, on a running node."""

    def __init__(self, node: rpcnet.Node, processes: Workers, files: Snapshot, view: View) -> None:
        self._node = node
        self._processes = processes
        self._files = files
        self._view = view
        self._client = rpcnet.ClusterClient(node, balancing=rpcnet.LeastConnections())
        self._analyser = self._client.stub(Analyser)
        self._began = trio.current_time()
        self._names: dict[str, str] = {}
        """The names of the workers seen so far, by node id."""
        self._pending = iter(files.files)
        """The paths that no call has taken yet. All calling tasks share this iterator."""
        self._lost = 0
        self._third_done = trio.Event()
        """Set when a third of the files are done, which is the moment for the kill."""
        self._killed = ""
        """The name of the killed worker; empty before the kill."""
        self._replacement = ""
        self._killed_at = 0.0
        self._failed_at = 0.0
        self._failed = trio.Event()
        """Set when the cluster has declared the killed worker failed."""
        self._replaced = trio.Event()
        """Set when the replacement has joined."""
        self._work_seconds = 0.0
        self.reports: dict[str, FileReport] = {}
        """The received reports, by path."""

    async def run(self, names: Sequence[str]) -> None:
        """Start all workers but the last, do the job, and wait until the cluster has noticed the changes.

        Raises:
            DemoFailed: the workers did not join. It is raised inside an exception group.
        """
        *initial_workers, self._replacement = names
        hint = "; `rpcnet --version` says how to get the faster native one" if engine_advice() else ""
        self._say(f"rpcnet {__version__}, QUIC engine {engine_name()}{hint}")
        async with trio.open_nursery() as nursery:
            await nursery.start(self._follow_events)
            nursery.start_soon(self._keep_showing)
            # Wait for the workers, and then do the job while `_replace_one` kills one of them.
            await self._gather(initial_workers)
            began = trio.current_time()
            async with trio.open_nursery() as work:
                work.start_soon(self._replace_one)
                async with trio.open_nursery() as calls:
                    for _ in range(IN_FLIGHT):
                        calls.start_soon(self._call_until_none_is_left)
                self._work_seconds = trio.current_time() - began
            # The cluster may notice the kill and the replacement only after the job is done.
            with trio.move_on_after(NEWS_SECONDS):
                await self._failed.wait()
                await self._replaced.wait()
            self._show()
            nursery.cancel_scope.cancel()

    def figures(self) -> dict[str, Any]:
        """Return the part of the summary that only the coordinator knows."""
        statistics = self._client.statistics()
        # The client counts by node id. `_names` has the workers' names, even of the killed worker.
        done = {
            self._names[node_id]: calls.done for node_id, calls in statistics.per_node.items() if node_id in self._names
        }
        return {
            "calls": statistics.calls,
            "calls_per_worker": {name: done.get(name, 0) for name in sorted(self._names.values())},
            "retries": statistics.retries,
            "killed": self._killed,
            "joined_later": self._replacement,
            "replacement_joined": self._replaced.is_set(),
            "seconds_from_kill_to_failed": self._failed_at - self._killed_at if self._failed.is_set() else None,
            "lost": self._lost,
            "cluster_seconds": self._work_seconds,
        }

    def _say(self, line: str, at: float | None = None) -> None:
        """Show a message, with the seconds from the start of the demo until ``at``, by default until now."""
        self._view.say((trio.current_time() if at is None else at) - self._began, line)

    def _start(self, name: str) -> None:
        pid = self._processes.start(name, self._node.address)
        self._say(f"{name} started, process {pid}")

    async def _gather(self, workers: Sequence[str]) -> None:
        """Start the initial workers, and wait until they have joined."""
        for name in workers:
            self._start(name)
        with trio.move_on_after(JOIN_SECONDS):
            await self._node.registry.wait_for(len(workers), where="role=worker")
            self._say(f"all {len(workers)} workers joined, {len(self._files.files)} files to do")
            return
        # The time is up.
        reasons = "; ".join(f"{name}: {reason}" for name, reason in self._processes.failures().items())
        raise DemoFailed(f"the workers did not join within {JOIN_SECONDS:.0f} s. {reasons or 'None of them ended.'}")

    async def _follow_events(self, *, task_status: trio.TaskStatus[None]) -> None:
        """Show the events of the cluster, and note when it learns of the killed worker and of the replacement."""
        async with self._node.events() as events:
            task_status.started()
            async for event in events:
                self._say(as_line(event), event.at)
                if isinstance(event, rpcnet.NodeEvent) and event.node.id != self._node.id:
                    self._names[event.node.id] = event.node.name
                if isinstance(event, rpcnet.NodeFailed) and event.node.name == self._killed:
                    self._failed_at = self._failed_at or event.at  # Only the first such event counts.
                    self._failed.set()
                if isinstance(event, rpcnet.NodeJoined) and event.node.name == self._replacement:
                    self._replaced.set()

    async def _call_until_none_is_left(self) -> None:
        """Have one file after another analysed, until none is left. ``IN_FLIGHT`` tasks run this concurrently."""
        for path in self._pending:
            try:
                with trio.fail_after(CALL_SECONDS):
                    self.reports[path] = await self._analyser.analyse(path)
            except (rpcnet.RpcNetError, trio.TooSlowError) as error:
                self._lost += 1
                self._say(f"no result for {path}: {type(error).__name__} {error}")
            n_done = len(self.reports) + self._lost
            if 3 * n_done >= len(self._files.files):
                self._third_done.set()

    async def _replace_one(self) -> None:
        """Kill the busiest worker after a third of the work, and start another one."""
        await self._third_done.wait()
        # Phi is how suspicious the failure detector finds a node. Only the coordinator's own row has no phi.
        workers = [row for row in self._rows() if row.phi is not None and row.state in ("alive", "suspect")]
        busiest = max(workers, key=lambda row: (row.running, row.name))
        self._killed = busiest.name
        self._killed_at = trio.current_time()
        self._processes.kill(busiest.name)
        self._say(f"{busiest.name} killed with SIGKILL, {busiest.running} calls were running on it")
        self._start(self._replacement)

    async def _keep_showing(self) -> None:
        while True:
            self._show()
            await trio.sleep(REFRESH_SECONDS)

    def _show(self) -> None:
        self._view.show(len(self.reports) + self._lost, len(self._files.files), self._rows())

    def _rows(self) -> list[NodeRow]:
        """Return the state of all nodes, sorted by name."""
        per_node = self._client.statistics().per_node
        rows = []
        for node in self._node.registry.nodes():
            calls = per_node.get(node.id)
            phi = None if node.id == self._node.id else self._node.membership.phi(node.id)
            running, done = (calls.active, calls.done) if calls else (0, 0)
            rows.append(NodeRow(node.name, node.state.value, phi, running, done))
        return rows
