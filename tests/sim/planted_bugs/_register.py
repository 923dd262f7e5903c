"""Quorum registers with several writers (Attiya, Bar-Noy and Dolev, 1995; Lynch and Shvartsman, 1997).

Every host has a replica and a client. An operation loads the latest version from a majority, and then stores a version
on a majority: a write stores a later version, and a read stores the version that it returns.
"""

from __future__ import annotations

import enum
import random
import uuid
from collections import defaultdict
from collections.abc import Awaitable, Callable
from contextlib import suppress

import attrs
import trio
from _hosts import HOSTS, MAJORITY, FakeLog, open_replica, register_model

import rpcnet
from rpcnet.testing import FaultSchedule, History, SimulatedCluster

SECONDS = 8
SYMPTOM = "not linearizable"
TIMEOUT = 0.5
LATENCY = 0.025
"""Seconds between the hosts, which are in different regions."""


class Bug(enum.Enum):
    NO_WRITE_BACK = "a read does not store the version that it returns"
    UNSYNCED_STORE = "a replica acknowledges a version before it is synced"
    LATE_STORE_WINS = "a replica replaces its version with an older one that arrives later"
    SLOPPY_QUORUM = "a write succeeds without a majority if the other replicas fail to store it"


@attrs.frozen(order=True)
class Version:
    counter: int = 0
    value: str = ""
    """Every write has its own value, which breaks ties between concurrent writes."""


class NoMajorityError(Exception):
    """Too few replicas have answered. The others may still act on the request."""


@rpcnet.service
class Replica:
    def __init__(self, log: FakeLog, bug: Bug | None) -> None:
        self._log = log
        self._bug = bug
        self._versions = defaultdict(Version, log.open())

    @rpcnet.rpc(idempotent=True)
    async def load(self, key: str) -> Version:
        return self._versions[key]

    @rpcnet.rpc(idempotent=True)
    async def store(self, key: str, version: Version) -> None:
        if version > self._versions[key] or self._bug is Bug.LATE_STORE_WINS:
            self._versions[key] = version
            self._log.append((key, version))
        if self._bug is not Bug.UNSYNCED_STORE:
            await self._log.sync()


@attrs.frozen
class Client:
    replicas: list[Replica]
    bug: Bug | None

    async def write(self, key: str, value: str) -> None:
        latest = max(await self._ask_majority(lambda replica: replica.load(key)))
        try:
            await self._store(key, Version(latest.counter + 1, value))
        except NoMajorityError:
            if self.bug is not Bug.SLOPPY_QUORUM:
                raise

    async def read(self, key: str) -> str | None:
        latest = max(await self._ask_majority(lambda replica: replica.load(key)))
        if self.bug is not Bug.NO_WRITE_BACK:
            await self._store(key, latest)
        return latest.value or None

    async def _store(self, key: str, version: Version) -> None:
        await self._ask_majority(lambda replica: replica.store(key, version))

    async def _ask_majority(self, request: Callable[[Replica], Awaitable]) -> list:
        """Send a request to all replicas, and return the responses as soon as a majority has answered."""
        responses = []

        async def ask(replica: Replica) -> None:
            with suppress(rpcnet.RpcNetError):
                responses.append(await request(replica))
            if len(responses) >= MAJORITY:
                nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            for replica in self.replicas:
                nursery.start_soon(ask, replica)
        if len(responses) < MAJORITY:
            raise NoMajorityError
        return responses


@attrs.define
class Workload:
    """Writes mostly new keys, so that the damage of a fault is seldom overwritten before a client reads it."""

    history: History = attrs.Factory(History)
    keys: list[str] = attrs.Factory(lambda: ["key0"])
    disturbed: dict[str, None] = attrs.Factory(dict)
    """The keys of the writes that took as long as a timeout, or have not ended."""
    unread: list[str] = attrs.Factory(list)
    """The keys of such writes that have just ended. The next client reads them."""
    clients: dict[str, Client] = attrs.Factory(dict)

    async def step(self, name: str) -> None:
        if self.unread or random.random() < 0.3:
            await self.read(name, self.unread.pop() if self.unread else self.keys[-1])
            return
        if random.random() < 0.7:
            self.keys.append(f"key{len(self.keys)}")
        await self.write(name, self.keys[-1])

    async def write(self, name: str, key: str) -> None:
        value = uuid.uuid4().hex[:6]
        began = trio.current_time()
        self.disturbed[key] = None
        with suppress(NoMajorityError), self.history.record("write", value, key=key) as operation:
            operation.result = await self.clients[name].write(key, value)
            if trio.current_time() - began < TIMEOUT:
                self.disturbed.pop(key, None)
                return
        self.unread.append(key)

    async def read(self, name: str, key: str) -> None:
        with suppress(NoMajorityError), self.history.record("read", key=key) as operation:
            operation.result = await self.clients[name].read(key)


async def main(name: str, log: FakeLog, workload: Workload, ends_at: float, bug: Bug | None) -> None:
    replica = Replica(log, bug)
    async with open_replica(name, replica) as node:
        peers = [node.stub(Replica, node=host, timeout=TIMEOUT) for host in HOSTS if host != name]
        workload.clients[name] = Client([replica, *peers], bug)
        while trio.current_time() < ends_at:
            await trio.sleep(random.uniform(0, 0.3))
            await workload.step(name)
        await trio.sleep_forever()


async def scenario(cluster: SimulatedCluster, schedule: FaultSchedule, bug: Bug | None) -> None:
    workload = Workload()
    ends_at = trio.current_time() + schedule.end + 1
    cluster.set_latency(None, None, LATENCY)
    for name in HOSTS:
        await cluster.spawn(main, name, FakeLog(), workload, ends_at, bug, name=name)
    await cluster.converged()
    await cluster.play(schedule)
    await cluster.converged(within=60)
    for number, key in enumerate([*workload.keys[:3], *workload.disturbed]):
        hosts = cluster.running
        for turn in range(len(hosts)):  # Every host reads the key, and each host is the first for some keys.
            host = hosts[(number + turn) % len(hosts)]
            await cluster.run_on(host, workload.read, host.name, key)
    workload.history.check(register_model)
