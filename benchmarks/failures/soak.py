"""Run a cluster under load and churn for half an hour, and check that its long-lived processes do not leak.

Some nodes, a client of the cluster and a client of one node run from start to end. They make calls of every kind and
publish events. Other nodes are repeatedly killed or stopped gracefully, and restarted. The objects, memory, tasks and
descriptors of the long-lived processes are sampled. After a warm-up, the time is divided into windows, and the median
of the last window is compared with that of the first.

Tasks may grow by a few (attempts to find dead nodes again, and full-state syncs), descriptors not at all, objects by
``--blocks`` and memory by ``--growth``. A node keeps a bounded amount of state about departed nodes. The largest part
is the session tickets (2 KiB each, 5120 by default), whose limit ``TICKETS`` is reached during the warm-up. Every call
must end with a result or a documented error. Exit code 1 means that one of these checks failed.
"""

from __future__ import annotations

import argparse
import os
import random
import signal
import sys
from collections import Counter
from pathlib import Path

import trio

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # for the code that all benchmarks share

from harness.measure import machine
from harness.windows import Sample, table

# isort: split
# These are in tests/realnet, which importing ``harness`` adds to the path.
from _member_group import Member
from _stage import Stage, member_processes, stage

SEED = 11
DOCUMENTED = {"ok", "late", "Unavailable", "DeadlineExceeded", "NoWorkers"}
TASKS_MORE = 8
PUBLISH_EVERY = 5.0
TICKETS = {"max_tickets": 16, "max_resumable_peers": 16}


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=float, default=1800.0)
    parser.add_argument("--living", type=int, default=3, help="nodes that live")
    parser.add_argument("--churning", type=int, default=4, help="nodes that come and go")
    parser.add_argument("--every", type=float, default=3.0, help="seconds between two that go")
    parser.add_argument("--sample", type=float, default=2.0, help="seconds between samples")
    parser.add_argument("--windows", type=int, default=6)
    parser.add_argument("--blocks", type=int, default=5000, help="blocks of objects that may be more in the end")
    parser.add_argument("--growth", type=float, default=2.0, help="MiB that memory may grow by")
    return parser.parse_args()


class Soak:
    """One run.

    Args:
        opened: runs the processes.
        given: the arguments.
    """

    def __init__(self, opened: Stage, given: argparse.Namespace) -> None:
        self._stage = opened
        self._given = given
        self._rng = random.Random(SEED)
        self._living: list[Member] = []
        self._gone = self._left = 0
        self.samples: dict[str, list[Sample]] = {}
        self.endings: Counter[str] = Counter()
        self.begun = 0

    async def run(self) -> None:
        """Start all processes, sample them for the duration of the run, and stop them."""
        nodes = await self._stage.nodes(self._given.living, rpc=TICKETS)
        clients = [
            await self._stage.start("client", "client", nodes, rpc=TICKETS),
            await self._stage.start("connection", "connection", nodes[:1], rpc=TICKETS),
        ]
        self._living = [*nodes, *clients]
        await self._stage.ready(*self._living)
        for actor in self._living:
            await self._stage.ask(actor, "load", name="load", tasks=4, deadline=10.0)
        async with trio.open_nursery() as nursery:
            for number in range(self._given.churning):
                nursery.start_soon(self._come_and_go, number, nodes)
            nursery.start_soon(self._publish, nodes)
            await self._take_samples()
            nursery.cancel_scope.cancel()
        for actor in self._living:
            told = await self._stage.ask(actor, "stop load", name="load")
            self.begun += told["begun"]
            self.endings.update(told["endings"])

    async def _come_and_go(self, number: int, seeds: list[Member]) -> None:
        await trio.sleep(number * self._given.every)
        while True:
            actor = await self._stage.start(f"churn{number}", seeds=seeds, drain_timeout=1.0, joins_in_background=True)
            await self._stage.ask(actor, "load", name="load", tasks=2, deadline=10.0)
            await trio.sleep(self._given.every * self._given.churning * self._rng.uniform(0.7, 1.3))
            if self._rng.random() < 0.5:
                actor.signal(signal.SIGKILL)
                self._gone += 1
            else:
                actor.is_to_end = True
                await self._stage.group.tell(actor, "leave")
                self._left += 1
            await self._ended(actor)
            await trio.sleep(self._given.every * self._rng.uniform(0.0, 2.0))

    async def _ended(self, actor: Member) -> None:
        while not self._stage.forks.has_ended(actor.process.pid):  # noqa: ASYNC110 - there is no event for this
            await trio.sleep(0.1)

    async def _publish(self, nodes: list[Member]) -> None:
        number = 0
        while True:
            number += 1
            await self._stage.ask(nodes[number % len(nodes)], "publish", event=f"event {number}")
            await trio.sleep(PUBLISH_EVERY)

    async def _take_samples(self) -> None:
        """Sample until the time is up, and until the warm-up and each window have a sample."""
        end = trio.current_time() + self._given.seconds
        taken = 0
        while trio.current_time() < end or taken <= self._given.windows:
            taken += 1
            for actor in self._living:
                self.samples.setdefault(actor.name, []).append(await self._sample(actor))
            await trio.sleep(self._given.sample)

    async def _sample(self, actor: Member) -> Sample:
        census, memory = await self._stage.ask(actor, "census"), await self._stage.ask(actor, "memory")
        handlers = sum(count for name, count in census["tasks"].items() if name.endswith("Dispatcher._work"))
        return Sample(
            blocks=census["blocks"],
            memory=memory["own_bytes"],
            tasks=sum(census["tasks"].values()) - handlers,
            handlers=handlers,
            descriptors=census["descriptors"],
        )

    def story(self) -> str:
        """Return the report."""
        return (
            f"{self._gone} nodes killed, {self._left} left; {self.begun} calls of those who lived: {dict(self.endings)}"
        )


async def measured(given: argparse.Namespace) -> int:
    with member_processes() as opened:
        async with stage(opened, "local") as built:
            soak = Soak(built, given)
            await soak.run()
    print(soak.story())
    allowed = {"blocks": given.blocks, "memory": given.growth, "tasks": TASKS_MORE, "descriptors": 0}
    shown, is_well = table(soak.samples, given.windows, allowed)
    print(shown)
    is_documented = set(soak.endings) <= DOCUMENTED and sum(soak.endings.values()) == soak.begun
    if not is_documented:
        print("a call ended as none may, or did not end")
    return 0 if is_well and is_documented else 1


def main() -> int:
    given = arguments()
    print(f"{machine()}; load {os.getloadavg()[0]:.1f} at the beginning; {given.seconds:.0f} s", flush=True)
    return trio.run(measured, given)


if __name__ == "__main__":
    sys.exit(main())
