"""A cluster that tests can change freely, as reported by the ``Admin`` service of its nodes."""

from __future__ import annotations

import math
from collections.abc import AsyncIterator
from random import Random
from typing import Any

import attrs
import trio

from rpcnet import CallListing, CallReport, ClusterHealth, NodeState, PartitionStatus, Reflection
from rpcnet._builtin.admin_contract import Admin, EventReport, MemberReport, MethodReport, NodeReport
from rpcnet._core.calls.call_meter import DURATIONS, MethodCalls
from rpcnet._dashboard import ClusterSource
from rpcnet._version import __version__
from rpcnet.services import rpc

SERVICES = ("printing", "search", "thumbnails", "billing")
STATES = {"NodeSuspected": NodeState.SUSPECT, "NodeFailed": NodeState.FAILED, "NodeLeft": NodeState.LEFT}


class World:
    """All nodes and their activity."""

    def __init__(self, names: list[str], rng: Random, zones: tuple[str, ...] = ("eu", "us")) -> None:
        self.rng = rng
        self.members: dict[str, MemberReport] = {}
        self.partition = PartitionStatus.WHOLE
        self.counted: dict[str, dict[str, MethodCalls]] = {}
        self.busy: dict[str, float] = {}
        self.statistics: dict[str, dict[str, object]] = {"newcomer": {"processes": PROCESSES}}
        self.calls: dict[str, list[CallReport]] = {}
        """By name; other nodes are of a version that cannot list them."""
        self.readers: list[trio.MemorySendChannel[EventReport]] = []
        self.past: list[tuple[float, EventReport]] = []
        for number, name in enumerate(names):
            self.add(name, zones[number % len(zones)])
        self.past = [(at - 60, event) for at, event in self.past]  # they joined some time ago

    @property
    def source(self) -> ClusterSource:
        """View the cluster through its first node."""
        return ClusterSource(
            lambda: WorldAdmin(self, next(iter(self.members))),
            lambda node_id: WorldAdmin(self, node_id),
            lambda _: WorldReflection(),
        )

    def add(self, name: str, zone: str = "eu") -> None:
        number = len(self.members)
        node_id = f"{number + 1:032x}"
        services = [SERVICES[number % 4]] if number % 8 else sorted(SERVICES[:2])
        tags = {"zone": zone, "role": "worker" if number else "coordinator"}
        self.members[node_id] = MemberReport(
            name=name,
            id=node_id,
            address=f"10.0.{number // 250}.{number % 250 + 1}:7946",
            state=NodeState.ALIVE,
            age=trio.current_time(),
            phi=0.0,
            rtt=self.rng.uniform(0.0002, 0.002),
            load=0,
            stall=0.0,
            tags=tags,
            services=services,
        )
        self.busy[node_id] = self.rng.uniform(20, 150)
        self.tell("NodeJoined", node_id, f"NodeJoined {name} at {self.members[node_id].address}")

    def id_of(self, name: str) -> str:
        return next(member.id for member in self.members.values() if member.name == name)

    def become(self, name: str, kind: str, words: str = "") -> None:
        """Let a member be suspected, recover, fail or leave."""
        node_id = self.id_of(name)
        state = STATES.get(kind, NodeState.ALIVE)
        phi = {NodeState.ALIVE: 0.0, NodeState.SUSPECT: 4.2}.get(state)
        member = attrs.evolve(self.members[node_id], state=state, phi=phi, age=trio.current_time())
        self.members[node_id] = member
        self.tell(kind, node_id, f"{kind} {name}{words}")

    def tell(self, kind: str, node_id: str | None, text: str, age: float = 0.0) -> None:
        fields = {"node": {"id": node_id, "name": self.members[node_id].name}} if node_id else {}
        event = EventReport(kind, age, text, fields)
        self.past.append((trio.current_time(), event))
        for reader in self.readers:
            reader.send_nowait(event)

    def breathe(self, seconds: float) -> None:
        """Let time pass, with calls and heartbeats."""
        for node_id, member in self.members.items():
            if member.state is not NodeState.ALIVE:
                continue
            busy = self.busy[node_id] = min(300.0, max(4.0, self.busy[node_id] * self.rng.uniform(0.9, 1.1)))
            load = round(busy / 40 * self.rng.uniform(0.6, 1.4))
            self.members[node_id] = attrs.evolve(member, phi=self.rng.uniform(0, 1.2), load=load)
            methods = self.counted.setdefault(node_id, {})
            for service in member.services:
                self._count(methods, f"{service}.submit", round(busy * seconds * self.rng.uniform(0.8, 1.2)))

    def fail_calls(self, name: str, method: str, status: int, count: int = 10) -> None:
        """Let a member count failed calls."""
        methods = self.counted.setdefault(self.id_of(name), {})
        calls = count + (methods[method].statuses[status] if method in methods else 0)
        methods[method] = MethodCalls({status: calls}, (calls, *[0] * len(DURATIONS)), 0.0)

    def hold_call(self, name: str, method: str, age: float) -> None:
        calls, node_id = self.calls.setdefault(name, []), self.id_of(name)
        calls.append(CallReport(method, "<b>web</b>", "running", age, 60 - age, 4242, 0, f"{name}-{len(calls)}", []))
        self.members[node_id] = attrs.evolve(self.members[node_id], load=len(calls))

    def _count(self, methods: dict[str, MethodCalls], method: str, calls: int) -> None:
        known = methods.setdefault(method, MethodCalls({}, (0,) * (len(DURATIONS) + 1), 0.0))
        durations, statuses = list(known.durations), dict(known.statuses)
        middle = 2 + SERVICES.index(method.partition(".")[0])
        for _ in range(calls):
            place = min(len(DURATIONS), max(0, round(self.rng.gauss(middle, 1.1))))
            durations[place] += 1
            status = 14 if self.rng.random() < 0.004 else 0
            statuses[status] = statuses.get(status, 0) + 1
        methods[method] = MethodCalls(statuses, tuple(durations), 0.0)


PROCESSES = [
    {"pool": "shop:Orders", "index": 0, "pid": 4242, "state": "ready", "calls": 1, "restarts": 0},
    {"pool": "shop:Orders", "index": 1, "pid": None, "state": "down", "calls": 0, "restarts": 2},
]


class WorldReflection(Reflection):
    """Methods that are called ``watch`` are streams."""

    @rpc(idempotent=True)
    async def describe(self, name: str) -> dict[str, Any]:
        return {"shape": "server streaming" if name.endswith(".watch") else "unary"}


class WorldAdmin(Admin):
    """The answers of one node."""

    def __init__(self, world: World, node_id: str) -> None:
        self._world = world
        self._id = node_id

    @rpc(idempotent=True)
    async def info(self) -> NodeReport:
        here, states = self._world.members[self._id], [member.state for member in self._world.members.values()]
        partition = self._world.partition
        health = ClusterHealth(
            alive=states.count(NodeState.ALIVE),
            suspect=states.count(NodeState.SUSPECT),
            failed=states.count(NodeState.FAILED),
            left=states.count(NodeState.LEFT),
            degraded=(),
            stall=0.0,
            partition=partition,
            writable=partition in (PartitionStatus.WHOLE, PartitionStatus.MAJORITY),
        )
        return NodeReport(
            name=here.name,
            id=here.id,
            address=here.address,
            version=__version__,
            python="3.13.1",
            state=here.state,
            draining=False,
            age=trio.current_time() - here.age,
            active_calls=here.load,
            tags=here.tags,
            services=here.services,
            cluster=health,
            statistics={
                "gossip_queue": 0,
                "restarts": {"membership": 0},
                "port": {"datagrams_received": 104_233},
                "served": {name: attrs.asdict(calls) for name, calls in self._world.counted.get(self._id, {}).items()},
                **self._world.statistics.get(here.name, {}),
            },
        )

    @rpc(idempotent=True)
    async def members(self, where: str = "") -> AsyncIterator[MemberReport]:
        for member in list(self._world.members.values()):
            yield attrs.evolve(member, age=trio.current_time() - member.age)

    @rpc(idempotent=True)
    async def calls(
        self, older_than: float = 0.0, limit: int = 100, stacks: bool = False, *, each_method: bool = False
    ) -> CallListing:
        assert not stacks
        calls = self._world.calls.get(self._world.members[self._id].name, [])
        return CallListing(calls, len(calls))

    @rpc(idempotent=True)
    async def served(self) -> dict[str, MethodReport]:
        return {}  # The dashboard only calls this to start the counting.

    @rpc(idempotent=True)
    async def events(self) -> AsyncIterator[EventReport]:
        send, receive = trio.open_memory_channel[EventReport](math.inf)
        self._world.readers.append(send)
        for at, event in list(self._world.past):
            yield attrs.evolve(event, age=trio.current_time() - at)
        async for event in receive:
            yield event
