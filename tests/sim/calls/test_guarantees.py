"""The guarantees of a call in docs/concepts.md hold under the dense faults of ``random_schedule``.

Three nodes and a client make calls of all shapes, and the faults hit callers and servers alike. Each call has a number.
Its caller and its handlers write into the same record, which outlives their processes.
"""

from __future__ import annotations

import hashlib
import random
import time
from collections.abc import AsyncIterator
from contextlib import contextmanager

import attrs
import pytest
import trio

import rpcnet
from rpcnet.testing import SimulatedCluster, on_exit, random_schedule, run

NODES = ("a", "b", "c")
SEEDS = [f"{name}:7946" for name in NODES]
UNARY = ("once", "again", "job", "repeatable_job", "in_thread", "relay")
STREAMS = ("download", "upload", "echo")
IDEMPOTENT = ("again", "repeatable_job")
EXPECTED = (rpcnet.Unavailable, rpcnet.NoWorkers, rpcnet.DeadlineExceeded, rpcnet.ResourceExhausted)
LARGE = 70_000
"""A message of this size has a QUIC stream of its own, and the argument of a job travels ahead of its call."""
ITEMS = 4
FOREVER = 10_000.0
SETTLE_SECONDS = 60
"""After the last fault, every call and every handler ends within this time."""


@attrs.define(eq=False)
class Call:
    number: int
    method: str
    target: str | None
    request_bytes: int
    result_bytes: int
    seconds: float
    """How long the handler works."""
    timeout: float | None = None
    cancel_after: float = FOREVER
    caller: str = ""
    runs: list[str] = attrs.field(factory=list)
    """The nodes on which a handler has started."""
    error: rpcnet.RpcNetError | None = None
    has_result: bool = False

    def content(self, label: object, size: int) -> bytes:
        """Return bytes that no other call, and no other part of this call, has."""
        return hashlib.shake_128(f"{self.number} {label}".encode()).digest(size)

    @property
    def request(self) -> bytes:
        return self.content("request", self.request_bytes)

    @property
    def result(self) -> bytes:
        return self.content("result", self.result_bytes)

    @property
    def items(self) -> list[bytes]:
        return [self.content(index, self.request_bytes // ITEMS) for index in range(ITEMS)]

    async def send_items(self) -> AsyncIterator[bytes]:
        for item in self.items:
            yield item
            await trio.sleep(self.seconds / ITEMS)

    async def check_items(self, stream: AsyncIterator[bytes]) -> None:
        received = []
        async for item in stream:
            received.append(item)
            assert received == self.items[: len(received)], f"a wrong item in {self}"
        assert len(received) == ITEMS, f"a truncated stream looks complete in {self}"


class Ledger:
    """All calls of a run, and the callers and handlers that have not ended."""

    def __init__(self) -> None:
        self.calls: list[Call] = []
        self.unfinished: list[tuple[str, Call]] = []
        self.clients: dict[str, rpcnet.Node | rpcnet.ClusterClient] = {}
        self.is_calling = True

    def add(self, *fields, **named_fields) -> Call:
        self.calls.append(Call(len(self.calls), *fields, **named_fields))
        return self.calls[-1]

    def draw(self) -> Call:
        method = random.choice(UNARY + STREAMS)
        sizes = random.choices((16, 2000, LARGE), weights=(6, 3, 1), k=2)
        call = self.add(method, random.choice((None, *NODES)), *sizes, seconds=random.choice((0, 0.05, 0.4, 2)))
        call.timeout = random.choice((None, None, 0.3, 3, 10))
        if random.random() < 0.2:
            call.cancel_after = random.choice((0.001, 0.1, 1, 5))
            if method != "in_thread":
                call.seconds = FOREVER  # Only the cancellation ends this handler.
        return call

    @contextmanager
    def running(self, role: str, call: Call):
        entry = (role, call)

        def end() -> None:
            if entry in self.unfinished:
                self.unfinished.remove(entry)

        self.unfinished.append(entry)
        on_exit(end)
        try:
            yield
        finally:
            end()


@rpcnet.service
class Workshop:
    def __init__(self, name: str, ledger: Ledger) -> None:
        self.name = name
        self.ledger = ledger
        self.has_job = False

    @contextmanager
    def handling(self, number: int):
        call = self.ledger.calls[number]
        call.runs.append(self.name)
        assert len(call.runs) == 1 or call.method in IDEMPOTENT, f"a second run of {call}"
        with self.ledger.running(f"the handler on {self.name}", call):
            yield call

    async def work(self, number: int, request: bytes) -> bytes:
        with self.handling(number) as call:
            assert request == call.request, f"a wrong argument in {call}"
            await trio.sleep(call.seconds)
            return call.result

    @rpcnet.rpc
    async def once(self, number: int, request: bytes) -> bytes:
        return await self.work(number, request)

    @rpcnet.rpc(idempotent=True)
    async def again(self, number: int, request: bytes) -> bytes:
        return await self.work(number, request)

    @rpcnet.rpc(concurrency=1)
    async def job(self, number: int, request: bytes) -> bytes:
        assert not self.has_job, f"{self.name} exceeds its concurrency with {self.ledger.calls[number]}"
        self.has_job = True
        try:
            return await self.work(number, request)
        finally:
            self.has_job = False

    @rpcnet.rpc(idempotent=True, concurrency=2)
    async def repeatable_job(self, number: int, request: bytes) -> bytes:
        return await self.work(number, request)

    @rpcnet.rpc
    def in_thread(self, number: int, request: bytes) -> bytes:
        with self.handling(number) as call:
            assert request == call.request, f"a wrong argument in {call}"
            time.sleep(call.seconds)
            return call.result

    @rpcnet.rpc
    async def relay(self, number: int, request: bytes) -> bytes:
        """Make a second call. If that call never ran, the error of the first call must not claim the same."""
        with self.handling(number) as call:
            inner = self.ledger.add("once", random.choice(NODES), call.request_bytes, 16, call.seconds)
            stub = rpcnet.current_call().node.stub(Workshop, node=inner.target)
            assert await stub.once(inner.number, inner.request) == inner.result, f"a wrong result of {inner}"
            return call.result

    @rpcnet.rpc
    async def download(self, number: int) -> AsyncIterator[bytes]:
        with self.handling(number) as call:
            for item in call.items:
                yield item
                await trio.sleep(call.seconds / ITEMS)

    @rpcnet.rpc
    async def upload(self, number: int, items: AsyncIterator[bytes]) -> bytes:
        with self.handling(number) as call:
            await call.check_items(items)
            return call.result

    @rpcnet.rpc
    async def echo(self, number: int, items: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
        with self.handling(number):
            async for item in items:
                yield item


async def invoke(stub: Workshop, call: Call) -> None:
    if call.method == "download":
        async with stub.download(call.number) as items:
            await call.check_items(items)
    elif call.method == "echo":
        async with stub.echo(call.number, call.send_items()) as items:
            await call.check_items(items)
    else:
        request = call.send_items() if call.method == "upload" else call.request
        assert await getattr(stub, call.method)(call.number, request) == call.result, f"a wrong result of {call}"


async def watch_deadline(call: Call) -> None:
    await trio.sleep(min(call.cancel_after, call.timeout or FOREVER))
    await trio.sleep(0.01)  # This second sleep begins after a pause of the caller, so a pause does not count.
    pytest.fail(f"a missed deadline or cancellation in {call}")


async def make(name: str, ledger: Ledger, call: Call) -> None:
    call.caller = name
    stub = ledger.clients[name].stub(Workshop, node=call.target, timeout=call.timeout)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(watch_deadline, call)
        with ledger.running("the caller", call), trio.CancelScope() as scope:
            nursery.start_soon(cancel_later, scope, call.cancel_after)
            try:
                await invoke(stub, call)
                call.has_result = True
            except EXPECTED as error:
                call.error = error
        nursery.cancel_scope.cancel()


async def cancel_later(scope: trio.CancelScope, seconds: float) -> None:
    """Cancel a call. Unlike a deadline, the server does not know of this in advance."""
    await trio.sleep(seconds)
    scope.cancel()


async def host(name: str, ledger: Ledger, config: rpcnet.NodeConfig, interval: float) -> None:
    if name in NODES:
        opening = rpcnet.Node(name, seeds=SEEDS, services=[Workshop(name, ledger)], config=config)
    else:
        opening = rpcnet.connect_cluster(SEEDS)
    async with opening as ledger.clients[name], trio.open_nursery() as nursery:
        while ledger.is_calling:
            nursery.start_soon(make, name, ledger, ledger.draw())
            await trio.sleep(random.expovariate(1 / interval))
        await trio.sleep_forever()


def check_records(ledger: Ledger) -> None:
    assert not ledger.unfinished
    for call in ledger.calls:
        assert call.runs or not call.has_result, f"a result without a handler in {call}"
        assert call.target is None or set(call.runs) <= {call.target}, f"the wrong node in {call}"
        never_ran = isinstance(call.error, rpcnet.NoWorkers) or (call.error is not None and call.error.never_ran)
        if never_ran and call.method not in IDEMPOTENT:
            assert not call.runs, f"never_ran is wrong in {call}"


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(10))
def test_the_guarantees_of_a_call_hold_under_a_random_schedule(seed):
    rng = random.Random(seed)
    config = rng.choice((rpcnet.NodeConfig.local(), rpcnet.NodeConfig.lan()))
    interval = rng.choice((0.5, 1, 3))

    async def scenario(cluster: SimulatedCluster) -> None:
        ledger = Ledger()
        hosts = [await cluster.spawn(host, name, ledger, config, interval, name=name) for name in (*NODES, "client")]
        await cluster.converged()
        await cluster.play(random_schedule(seed, nodes=len(hosts), seconds=25))
        ledger.is_calling = False
        await cluster.converged(within=SETTLE_SECONDS)
        with trio.move_on_after(SETTLE_SECONDS):
            while ledger.unfinished:  # noqa: ASYNC110 - virtual time
                await trio.sleep(1)
        check_records(ledger)
        assert any(call.has_result for call in ledger.calls)

        # An idle connection may not know that its server has closed it, so the first call must be idempotent.
        # A slot that has leaked would make a job wait until its timeout.
        for caller in hosts:
            for target in NODES:
                for method in ("again", "once", "job", "echo"):
                    call = ledger.add(method, target, 16, 16, seconds=0, timeout=5)
                    await cluster.run_on(caller, make, caller.name, ledger, call)
                    assert call.has_result, f"no recovery for {call}"

    run(scenario, seed=seed)
