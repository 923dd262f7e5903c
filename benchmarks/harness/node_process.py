"""Several nodes in one process, for measurements of large clusters.

The rules of this file:

* The first line of the input is a :class:`Start` as JSON. The nodes start at the same moment, and run until the input
  ends. ``memberlist/main.go`` speaks the same protocol, but answers no questions.
* The output is lines of JSON: ``{"addresses": [...]}`` when all have joined, ``{"complete": TIME}`` when each of them
  knows as many live members as there will be, and ``{"failed": NAME, "by": NAME, "at": TIME}`` when one of them
  declares a member failed.
* Every further line of the input is a question: ``"statistics"``, ``"memory"`` or ``"stop tracing"``.
  The answer is ``{"answer": ...}``.
* Times are seconds since 1970.
"""

from __future__ import annotations

import logging
import time
import tracemalloc
from collections.abc import AsyncIterator
from typing import Any

import attrs
import trio
from _member import Lines, memory

import rpcnet

_PROFILES = {"local": rpcnet.NodeConfig.local, "lan": rpcnet.NodeConfig.lan, "wan": rpcnet.NodeConfig.wan}
_MAX_EVENTS = 100_000
_JOIN_TIMEOUT = 600.0  # longer than the measuring program waits


@attrs.frozen(kw_only=True)
class Start:
    """The nodes that a process runs."""

    names: tuple[str, ...]
    ip: str
    seeds: tuple[str, ...]
    members: int
    """How many members the whole cluster will have."""
    profile: str = "lan"
    is_traced: bool = False
    """Whether tracemalloc counts what is allocated, which costs time."""


class Nodes:
    """The nodes of this process."""

    def __init__(self, start: Start, lines: Lines) -> None:
        self._start = start
        self._lines = lines
        self._addresses: list[str] = []
        self._incomplete = set(start.names)
        config = _PROFILES[start.profile]()
        supervision = attrs.evolve(config.supervision, subscription_size=_MAX_EVENTS)
        config = attrs.evolve(config, join_timeout=_JOIN_TIMEOUT, supervision=supervision)
        self._nodes = [
            rpcnet.Node(name, bind=f"{start.ip}:0", seeds=start.seeds, config=config) for name in start.names
        ]

    async def run(self, questions: AsyncIterator[Any]) -> None:
        """Run the nodes until there are no more questions."""
        async with trio.open_nursery() as nursery:
            for node in self._nodes:
                nursery.start_soon(self._run, node)
            async for question in questions:
                await self._lines.say({"answer": self._answer(question)})
            nursery.cancel_scope.cancel()

    async def _run(self, node: rpcnet.Node) -> None:
        kinds = (rpcnet.NodeJoined, rpcnet.NodeRecovered, rpcnet.NodeReplaced, rpcnet.NodeFailed, rpcnet.NodeLeft)
        async with node, node.events(*kinds) as events:
            alive: set[str] = set()
            self._addresses.append(node.address)
            if len(self._addresses) == len(self._nodes):
                await self._lines.say({"addresses": self._addresses})
            async for event in events:
                if isinstance(event, rpcnet.NodeFailed | rpcnet.NodeLeft):
                    alive.discard(event.node.name)
                    if isinstance(event, rpcnet.NodeFailed):
                        await self._lines.say({"failed": event.node.name, "by": node.name, "at": time.time()})
                    continue
                alive.add(event.node.name)
                if len(alive) == self._start.members and node.name in self._incomplete:
                    self._incomplete.remove(node.name)
                    if not self._incomplete:
                        await self._lines.say({"complete": time.time()})

    def _answer(self, question: str) -> Any:
        match question:
            case "memory":
                return memory()
            case "stop tracing":
                return tracemalloc.stop()
            case _:
                counters = [node.statistics() for node in self._nodes]
                parts = ("port", "membership", "detector")
                return [{part: attrs.asdict(getattr(each, part)) for part in parts} for each in counters]


def main(read_fd: int, write_fd: int) -> None:
    """Wait for the first line, then run the nodes that it describes."""

    async def run() -> None:
        lines = Lines(read_fd, write_fd)
        questions = aiter(lines)
        async for given in questions:
            start = Start(**{**given, "names": tuple(given["names"]), "seeds": tuple(given["seeds"])})
            if start.is_traced:
                tracemalloc.start()
            await Nodes(start, lines).run(questions)

    logging.getLogger("rpcnet").setLevel(logging.CRITICAL)
    trio.run(run)
