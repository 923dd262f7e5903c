"""A work queue with leases (Gray and Cheriton, 1989) and fencing tokens. Host a has the queue, and every host a worker.

A job is a series of steps. In each step, the worker commands the job's machine, and then writes to the job's file. Only
the lease protects the machine. A worker may be paused before it writes, so the file also checks the fencing token.

A restart of the queue alone reveals neither bug, because a worker that can reach the queue notices the restart in time.
"""

from __future__ import annotations

import enum
import random
import uuid
from collections import defaultdict
from contextlib import suppress
from itertools import groupby

import attrs
import trio
from _hosts import HOSTS, FakeLog, open_replica

import rpcnet
from rpcnet.testing import FaultSchedule, SimulatedCluster

SECONDS = 15
SYMPTOM = "two workers at a time"
LEASE = 2.0
RENEWAL_INTERVAL = 0.2
STEP = 0.25
TIMEOUT = 0.3
OPEN_JOBS = 2
"""The most jobs that are in progress together. So one worker is idle, and takes over as soon as a lease expires."""


class Bug(enum.Enum):
    FORGOTTEN_LEASES = "a restart forgets the leases that their workers do not renew within a second"
    FORGOTTEN_TOKENS = "a restart forgets the fencing tokens, so two workers get the same token"


@attrs.frozen
class Lease:
    job: int
    token: int


@rpcnet.service
class Queue:
    """An endless series of jobs. The log has the job and token of each lease, and the token None for a finished job."""

    def __init__(self, log: FakeLog, bug: Bug | None) -> None:
        self._log = log
        latest_tokens = dict(log.open())
        self._n_jobs = len(latest_tokens)
        self._tokens = {job: token for job, token in latest_tokens.items() if token is not None}
        if bug is Bug.FORGOTTEN_TOKENS:
            self._tokens = dict.fromkeys(self._tokens, 0)
        # Renewals are not logged, so any lease may have been renewed just before the restart.
        grace = 1.0 if bug is Bug.FORGOTTEN_LEASES else LEASE
        self._expires_at = dict.fromkeys(self._tokens, trio.current_time() + grace)

    @rpcnet.rpc
    async def take(self) -> Lease | None:
        """Lease a job whose lease has expired, or else a new job. Return None if there is nothing to do."""
        now = trio.current_time()
        expired = [job for job, expires_at in self._expires_at.items() if expires_at <= now]
        if expired:
            job = expired[0]
        elif len(self._tokens) < OPEN_JOBS:
            job = self._n_jobs
            self._n_jobs += 1
        else:
            return None
        token = self._tokens.get(job, 0) + 1
        self._tokens[job] = token
        self._expires_at[job] = now + LEASE
        self._log.append((job, token))
        await self._log.sync()
        return Lease(job, token)

    @rpcnet.rpc(idempotent=True)
    async def renew(self, lease: Lease) -> bool:
        if self._tokens.get(lease.job) != lease.token:
            return False
        self._expires_at[lease.job] = trio.current_time() + LEASE
        return True

    @rpcnet.rpc(idempotent=True)
    async def finish(self, lease: Lease) -> None:
        if self._tokens.get(lease.job) == lease.token:
            del self._tokens[lease.job]
            del self._expires_at[lease.job]
            self._log.append((lease.job, None))
        await self._log.sync()


@attrs.define
class Factory:
    """The machine and the file of each job, which outlive the hosts. Both record the attempts that have used them."""

    commands: defaultdict[int, list[str]] = attrs.Factory(lambda: defaultdict(list))
    writes: defaultdict[int, list[str]] = attrs.Factory(lambda: defaultdict(list))
    highest_tokens: defaultdict[int, int] = attrs.Factory(lambda: defaultdict(int))

    def command(self, job: int, attempt: str) -> None:
        self.commands[job].append(attempt)

    def write(self, lease: Lease, attempt: str) -> bool:
        """Write to the file of a job, unless it has seen a higher token. Return whether the write was accepted."""
        if lease.token < self.highest_tokens[lease.job]:
            return False
        self.highest_tokens[lease.job] = lease.token
        self.writes[lease.job].append(attempt)
        return True

    def check(self) -> None:
        """Assert that no attempt has continued after another attempt took over."""
        assert self.writes
        for resource, uses in (("machine", self.commands), ("file", self.writes)):
            for job, attempts in uses.items():
                turns = [attempt for attempt, _ in groupby(attempts)]
                assert len(turns) == len(set(turns)), f"the {resource} of job {job} had two workers at a time: {turns}"


@attrs.define
class Attempt:
    """The work of one worker on one job."""

    name: str
    queue: Queue
    lease: Lease
    valid_until: float
    """The end of the lease. It counts from the sending of a request, so it is never later than the queue assumes."""

    async def run(self, factory: Factory) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._keep_renewing)
            is_complete = await self._work(factory)
            nursery.cancel_scope.cancel()
        if is_complete:
            await self.queue.finish(self.lease)

    async def _work(self, factory: Factory) -> bool:
        for _ in range(random.randint(4, 16)):
            if trio.current_time() >= self.valid_until:
                return False
            factory.command(self.lease.job, self.name)
            await trio.sleep(STEP)
            if not factory.write(self.lease, self.name):
                return False
        return True

    async def _keep_renewing(self) -> None:
        while True:
            await trio.sleep(RENEWAL_INTERVAL)
            asked_at = trio.current_time()
            with suppress(rpcnet.RpcNetError):
                is_renewed = await self.queue.renew(self.lease)
                self.valid_until = asked_at + LEASE if is_renewed else asked_at


async def main(name: str, log: FakeLog, factory: Factory, bug: Bug | None) -> None:
    services = [Queue(log, bug)] if name == "a" else []
    async with open_replica(name, *services) as node:
        queue = node.stub(Queue, node="a", timeout=TIMEOUT)
        while True:
            await trio.sleep(0.2)
            asked_at = trio.current_time()
            with suppress(rpcnet.RpcNetError):
                if lease := await queue.take():
                    await Attempt(f"{name}-{uuid.uuid4().hex[:6]}", queue, lease, asked_at + LEASE).run(factory)


async def scenario(cluster: SimulatedCluster, schedule: FaultSchedule, bug: Bug | None) -> None:
    factory = Factory()
    for name in HOSTS:
        await cluster.spawn(main, name, FakeLog(), factory, bug, name=name)
    await cluster.converged()
    await cluster.play(schedule)
    await cluster.converged(within=60)
    await trio.sleep(LEASE + 1)  # Leases whose responses were lost must expire before any work is done again.
    factory.check()
