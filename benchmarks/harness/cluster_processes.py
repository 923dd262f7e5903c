"""Start a cluster of many processes with several nodes each, kill some of them, and collect what the others report.

The processes speak the protocol of ``node_process.py``. Memory, traffic and processor time are measured from outside
where that is possible, so that all kinds of nodes are measured alike.
"""

from __future__ import annotations

import gc
import json
import os
import signal
import statistics
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Collection, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from typing import Any

import attrs
import trio
from _member_group import Process, forked

from harness.measure import quantile
from harness.node_process import Start
from harness.node_process import main as run_nodes

__all__ = ["Cluster", "Detection", "NotReachedError", "hogs", "layout", "opened", "processes"]

_CPU_CLOCK = 2
"""Linux: the clock of a process is its inverted id, shifted by three bits, with this type (``CPUCLOCK_SCHED``)."""
_ANSWER_TIMEOUT = 60.0


class NotReachedError(Exception):
    """A step took too long; the message describes the progress of the nodes."""


def layout(nodes: int, per_process: int, killed: int, first: int = 1) -> list[tuple[str, ...]]:
    """Return the names of the nodes in each process: ``first`` processes with one, and the ``killed`` nodes last."""
    names = [f"n{number}" for number in range(nodes)]
    groups = [names[first : nodes - killed], names[nodes - killed :]]
    chunks = [tuple(group[at : at + per_process]) for group in groups for at in range(0, len(group), per_process)]
    return [(name,) for name in names[:first]] + chunks


@contextmanager
def processes(count: int, command: Sequence[str] = ()) -> Iterator[list[Process]]:
    """Open processes that wait for their first line: forks with rpcnet, or those of a command."""
    if not command:
        gc.freeze()  # otherwise, the first garbage collection of each fork copies the memory of all modules
        with forked(count, run_nodes) as made:
            yield made
        return
    made = []
    try:
        for _ in range(count):
            child = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
            assert child.stdin is not None
            assert child.stdout is not None
            made.append(Process(child.pid, os.dup(child.stdin.fileno()), os.dup(child.stdout.fileno()), child.wait))
            child.stdin.close()
            child.stdout.close()
        yield made
    finally:
        for process in made:
            process.end()


@contextmanager
def hogs(count: int) -> Iterator[None]:
    """Keep the processors busy with this many other processes."""
    started = [subprocess.Popen([sys.executable, "-c", "while True: pass"]) for _ in range(count)]
    try:
        yield
    finally:
        for process in started:
            process.kill()
            process.wait()


@attrs.define(eq=False)
class _Group:
    """One process and its nodes."""

    process: Process
    names: tuple[str, ...]
    stream: trio.lowlevel.FdStream
    addresses: list[str] = attrs.field(factory=list)
    completed_at: float | None = None
    answers: list[Any] = attrs.field(factory=list)
    is_killed: bool = False
    is_traced: bool = False
    """Whether tracemalloc slows it down."""

    @property
    def cpu_seconds(self) -> float:
        """The processor time that it has used."""
        return time.clock_gettime((~self.process.pid << 3) | _CPU_CLOCK)


@attrs.frozen(kw_only=True)
class Detection:
    """The seconds until the other nodes detected the killed ones."""

    known_p50: float | None
    """From the kill until one other node lists the dead one as failed."""
    known_p95: float | None
    all_know_p50: float | None
    """Until all other nodes do so, for each killed node."""
    all_know_max: float | None
    not_noticed: int
    """Pairs of a live node and a dead one that it does not list as failed."""


class Cluster:
    """A cluster of processes; created by :func:`opened`.

    Args:
        nursery: runs the tasks that read their output.
        processes: one for each element of ``names``.
        names: the names of the nodes in each process.
        ip: the address of all nodes.
        profile: the configuration profile of nodes of rpcnet.
    """

    def __init__(
        self,
        nursery: trio.Nursery,
        processes: Sequence[Process],
        names: Sequence[tuple[str, ...]],
        ip: str,
        profile: str = "lan",
    ) -> None:
        self._nursery = nursery
        self._ip = ip
        self._profile = profile
        self.groups = [
            _Group(process, each, trio.lowlevel.FdStream(os.dup(process.to_fd)))
            for process, each in zip(processes, names, strict=True)
        ]
        self.size = sum(map(len, names))
        """The number of nodes."""
        self._killed: dict[str, float] = {}
        self._failed: dict[str, dict[str, float]] = defaultdict(dict)
        self._said = trio.Event()

    async def start(self, group: _Group, *seeds: str, is_traced: bool = False) -> None:
        """Start the nodes of a process; they may not have joined yet when this returns."""
        group.is_traced = is_traced
        start = Start(
            names=group.names,
            ip=self._ip,
            seeds=seeds,
            members=self.size,
            profile=self._profile,
            is_traced=is_traced,
        )
        await group.stream.send_all(json.dumps(attrs.asdict(start)).encode() + b"\n")
        self._nursery.start_soon(self._listen, group)

    async def _listen(self, group: _Group) -> None:
        waiting = b""
        async with trio.lowlevel.FdStream(os.dup(group.process.from_fd)) as stream:
            while data := await stream.receive_some(1 << 16):
                *lines, waiting = (waiting + data).split(b"\n")
                for line in lines:
                    self._take(group, json.loads(line))
                self._said.set()
                self._said = trio.Event()
        if not group.is_killed:
            raise RuntimeError(f"the process of {group.names[0]} has ended")

    def _take(self, group: _Group, line: dict[str, Any]) -> None:
        if "addresses" in line:
            group.addresses = line["addresses"]
        elif "complete" in line:
            group.completed_at = line["complete"]
        elif "failed" in line:
            self._failed[line["failed"]].setdefault(line["by"], line["at"])
        else:
            group.answers.append(line["answer"])

    async def until(self, condition: Callable[[], bool], within: float) -> bool:
        """Wait until a condition on the reports is true; return False if it is not in time."""
        with trio.move_on_after(within):
            while not condition():
                await self._said.wait()
            return True
        return False

    async def ask(self, group: _Group, question: str) -> Any:
        """Return the answer of a process.

        Raises:
            NotReachedError: it did not answer in time.
        """
        await group.stream.send_all(json.dumps(question).encode() + b"\n")
        if not await self.until(lambda: bool(group.answers), _ANSWER_TIMEOUT):
            raise NotReachedError(
                f"the process of {group.names[0]} did not answer within {_ANSWER_TIMEOUT:.0f} s: "
                "the machine is overloaded, try fewer nodes"
            )
        return group.answers.pop()

    async def join(
        self, within: float, wave: int = 0, on_wave: Callable[[int, float], None] = lambda _nodes, _seconds: None
    ) -> float | None:
        """Start the remaining processes, and return the seconds until all nodes know each other.

        Args:
            within: seconds after which None is returned instead.
            wave: how many processes start at the same moment, once the earlier ones have joined; 0 for all.
            on_wave: called after each wave with the number of joined nodes and the elapsed seconds.
        """
        seed = self.groups[0]
        if not seed.addresses:
            await self.start(seed)
            await self.until(lambda: bool(seed.addresses), within)
        began = time.time()
        waiting = [group for group in self.groups[1:] if not group.addresses]
        with trio.move_on_after(within):
            for at in range(0, len(waiting), wave or len(waiting)):
                started = waiting[at : at + wave] if wave else waiting
                for group in started:
                    await self.start(group, seed.addresses[0])
                if wave:
                    await self.until(lambda started=started: all(group.addresses for group in started), within)
                    on_wave(self.joined, time.time() - began)
            await self.until(lambda: all(group.completed_at for group in self.groups), within)
        if not all(group.completed_at for group in self.groups):
            return None
        return max(group.completed_at or began for group in self.groups if not group.is_traced) - began

    @property
    def joined(self) -> int:
        """How many nodes have joined; those of one process count when all of them have."""
        return sum(len(group.names) for group in self.groups if group.addresses)

    async def kill(self, count: int, within: float) -> Detection:
        """Kill the processes of the last ``count`` nodes at once, and wait until all others know."""
        while len(self._killed) < count:
            group = next(group for group in reversed(self.groups) if not group.is_killed)
            group.is_killed = True
            os.kill(group.process.pid, signal.SIGKILL)
            self._killed.update(dict.fromkeys(group.names, time.time()))
        alive = {name for group in self.groups if not group.is_killed for name in group.names}
        await self.until(lambda: all(alive <= self._failed[name].keys() for name in self._killed), within)
        waits = [
            [at - killed_at for by, at in self._failed[name].items() if by in alive and at >= killed_at]
            for name, killed_at in self._killed.items()
        ]
        pairs = sorted(wait for each in waits for wait in each)
        complete = [max(each) for each in waits if len(each) == len(alive)]
        return Detection(
            known_p50=quantile(pairs, 0.5),
            known_p95=quantile(pairs, 0.95),
            all_know_p50=statistics.median(complete) if complete else None,
            all_know_max=max(complete) if len(complete) == len(waits) and complete else None,
            not_noticed=len(alive) * len(waits) - len(pairs),
        )

    def falsely_failed(self) -> list[str]:
        """Return the live nodes that were declared failed."""
        forever = float("inf")
        return sorted(
            name
            for name, reports in self._failed.items()
            if any(at < self._killed.get(name, forever) for at in reports.values())
        )


@asynccontextmanager
async def opened(
    made: Sequence[Process], names: Collection[tuple[str, ...]], ip: str, profile: str = "lan"
) -> AsyncIterator[Cluster]:
    """Open a cluster whose nodes are not started yet; its processes are read until the block ends."""
    async with trio.open_nursery() as nursery:
        yield Cluster(nursery, made, list(names), ip, profile)
        nursery.cancel_scope.cancel()
