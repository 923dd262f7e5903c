"""Jobs that must not run twice, whose arguments travel ahead on a thin link while nodes and callers are disturbed.

Each disturbance comes within a round trip of a node's request to confirm a tentative call. The jobs have small, large
and shared arguments, some have metadata or a deadline, and other calls use the same connections. In every history:

* no job starts twice, and none has started if its error says ``never_ran``;
* no node runs more jobs than it has slots;
* each result is that of its own arguments, also for the other calls;
* a job only fails because of its deadline, or if it had a slot on a node that has ended;
* afterwards, no node holds a call, and all slots can be used.
"""

from __future__ import annotations

import sys
import zlib
from collections import Counter
from contextlib import suppress
from random import Random
from typing import Any
from unittest import mock

import trio

import rpcnet
from campaign.seeds import chosen_seeds
from rpcnet._net.rpc.incoming_call import IncomingCall
from rpcnet._net.rpc.server_session import ServerSession
from rpcnet.testing import SimulatedCluster, SimulatedNode, run

JOBS, NODES, ROUND_TRIP = 24, 2, 0.04
DISTURBANCES = ("kill", "stop", "cancel", "hold the request", "hold the confirmation")


@rpcnet.service
class Mail:
    @rpcnet.rpc
    async def send(self, job: int, seconds: float, data: bytes) -> int:
        raise NotImplementedError

    @rpcnet.rpc(idempotent=True)
    async def echo(self, data: bytes) -> bytes:
        raise NotImplementedError


class History:
    """One history and its outcome."""

    def __init__(self, seed: int) -> None:
        self.rng = Random(seed)
        self.slots, self.shared = self.rng.choice([1, 2]), self.rng.randbytes(140_000)
        self.starts, self.disturbances = Counter[int](), Counter[str]()
        self.scopes: dict[int, trio.CancelScope] = {}
        self.workers: dict[str, SimulatedNode] = {}
        self.asked = trio.Event()
        self.asking = ""
        self.running = Counter[str]()
        self.lost = 0
        self.violations: list[str] = []

    def service(self, name: str) -> list[Mail]:
        history = self

        class Worker(Mail):
            @rpcnet.rpc(concurrency=history.slots)
            async def send(self, job: int, seconds: float, data: bytes) -> int:
                history.starts[job] += 1
                history.running[name] += 1
                if history.running[name] > history.slots:
                    history.violations.append(f"{name} runs more jobs than it has slots")
                try:
                    await trio.sleep(seconds)
                finally:
                    history.running[name] -= 1
                return zlib.crc32(data)

            @rpcnet.rpc(idempotent=True)
            async def echo(self, data: bytes) -> bytes:
                return data

        return [Worker()]

    async def add_worker(self, cluster: SimulatedCluster, caller: SimulatedNode) -> None:
        (worker,) = await cluster.start(1, services=self.service, seeds=[caller.address])
        cluster.set_latency(caller, worker, ROUND_TRIP / 2, both_ways=True)
        cluster.set_bandwidth(caller, worker, 2e6, both_ways=True)
        self.workers[worker.name] = worker

    async def job(self, client: Any, job: int, never_ran: list[int]) -> None:
        rng = self.rng
        data = rng.choice([b"", self.shared, *[rng.randbytes(size) for size in (30_000, 40_000, 60_000)]])
        timeout, metadata = rng.choice([None, None, None, rng.uniform(2, 12)]), rng.choice([{}, {"user": "a"}])
        send = client.stub(Mail, timeout=timeout, metadata=metadata, wait_for_worker=60).send
        await trio.sleep(job / 1000)
        with trio.CancelScope() as self.scopes[job]:
            try:
                if await send(job, rng.uniform(0.7, 1.3), data) != zlib.crc32(data) or not self.starts[job]:
                    self.violations.append(f"job {job} has a wrong result")
            except rpcnet.StatusError as error:
                if error.never_ran:
                    never_ran.append(job)
                self.lost += timeout is None or isinstance(error, rpcnet.Unavailable)
        del self.scopes[job]

    async def other_traffic(self, client: Any) -> None:
        while True:
            data = self.rng.randbytes(self.rng.choice([10, 10, 10, 20_000]))
            with suppress(rpcnet.Unavailable):
                if await client.stub(Mail, wait_for_worker=60).echo(data) != data:
                    self.violations.append("another call has a wrong result")
            await trio.sleep(self.rng.uniform(0, 0.6))

    async def disturb(self, cluster: SimulatedCluster, caller: SimulatedNode) -> None:
        for kind in self.rng.sample(DISTURBANCES, len(DISTURBANCES)):
            self.asked = trio.Event()
            await self.asked.wait()
            worker = self.workers[self.asking]
            await trio.sleep(self.rng.choice([0, 0.25, 0.75, 1.25]) * ROUND_TRIP)
            self.disturbances[kind] += 1
            with trio.CancelScope(shield=True):
                if kind == "cancel":
                    for job in [job for job in self.scopes if not self.starts[job]][:2]:
                        self.scopes[job].cancel()
                elif kind in ("kill", "stop"):
                    await (cluster.kill if kind == "kill" else cluster.stop)(self.workers.pop(worker.name))
                    await self.add_worker(cluster, caller)
                else:
                    ends = (worker, caller) if kind == "hold the request" else (caller, worker)
                    cluster.hold_oneway(*ends)
                    await trio.sleep(self.rng.uniform(2.5, 3.6))  # the node waits for 3 s
                    cluster.release_oneway(*ends)

    async def scenario(self, cluster: SimulatedCluster) -> None:
        (caller,), never_ran = await cluster.start(1), list[int]()
        for _ in range(NODES):
            await self.add_worker(cluster, caller)
        await cluster.converged()
        client = caller.node.client
        async with trio.open_nursery() as background:
            background.start_soon(self.other_traffic, client)
            background.start_soon(self.disturb, cluster, caller)
            async with trio.open_nursery() as nursery:
                for job in range(JOBS):
                    nursery.start_soon(self.job, client, job, never_ran)
            background.cancel_scope.cancel()
        await cluster.converged()
        await trio.sleep(2)
        if any(worker.node.statistics().active_calls for worker in self.workers.values()):
            self.violations.append("a node still holds a call")
        async with trio.open_nursery() as nursery:
            for job in range(NODES * self.slots):
                nursery.start_soon(client.stub(Mail).send, JOBS + job, 1, b"")
            await trio.sleep(0.9)
            if any(self.running[name] != self.slots for name in self.workers):
                self.violations.append("a slot cannot be used")
        self.violations += [f"job {job} has run, but its error denies that" for job in never_ran if self.starts[job]]


def play(seed: int) -> History:
    """Play the history of a seed, and return it with its violations. A batch that hangs fails the simulation."""

    def ask_to_confirm(session: ServerSession, call: IncomingCall) -> None:
        for name, worker in history.workers.items():
            if worker.node.id == session._hello.node_id:
                history.asking = name
                history.asked.set()
        ask(session, call)

    history, ask = History(seed), ServerSession.ask_to_confirm
    with mock.patch.object(ServerSession, "ask_to_confirm", ask_to_confirm):
        run(history.scenario, seed=seed, max_trace_entries=100)
    history.violations += [f"job {job} has started {count} times" for job, count in history.starts.items() if count > 1]
    if history.lost > history.slots * history.disturbances["kill"]:
        history.violations.append(f"{history.lost} jobs are lost")
    return history


def main() -> int:
    counts = Counter[str]()
    for seed in chosen_seeds(__doc__, 200):
        history = play(seed)
        counts.update(history.disturbances, violations=len(history.violations))
        if history.violations:
            print(f"seed {seed}:", *history.violations, flush=True)
    print(dict(counts))
    return int(bool(counts["violations"]))


if __name__ == "__main__":
    sys.exit(main())
