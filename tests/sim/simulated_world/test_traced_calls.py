"""The trace says which call each handler serves, what its values are, and why a call has failed."""

from __future__ import annotations

import itertools
import logging
from collections.abc import AsyncIterator
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import dataclass

import pytest
import trio

import rpcnet
from rpcnet.testing import SimulatedCluster, Trace, random_schedule, run

log = logging.getLogger("truth")
true_number: ContextVar[int] = ContextVar("true_number")


@dataclass
class Order:
    comment: str
    lines: list[int]
    order_id: str


@rpcnet.service
class Voter:
    @rpcnet.rpc
    async def vote(self, term: int) -> None:
        pass

    @rpcnet.rpc(idempotent=True)
    async def store(self, data: bytes) -> None:
        await trio.sleep(0.05)

    @rpcnet.rpc
    async def watch(self) -> AsyncIterator[int]:
        yield 1

    @rpcnet.rpc(concurrency=1)
    async def work(self) -> None:
        await trio.sleep(0.3)

    @rpcnet.rpc
    async def place(self, order: Order) -> Order:
        return order


def steps(trace: Trace) -> list[str]:
    return [entry.what for entry in trace if entry.kind == "call"]


def test_a_late_request_belongs_to_the_call_that_has_timed_out() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        a, b = await cluster.start(2, services=lambda _: [Voter()])
        voter = a.node.stub(Voter, node=b.name, timeout=0.5)
        await voter.vote(1)
        cluster.set_latency(a, b, 0.7)
        for _ in range(2):
            with suppress(rpcnet.DeadlineExceeded):
                await voter.vote(1)
        await trio.sleep(2)

    assert [entry.cause for entry in run(scenario, strict=True) if entry.word == "serves"] == [1, 2, 3]


@rpcnet.hook
def send_true_number(call: rpcnet.ClientCall) -> None:
    call.metadata["number"] = str(true_number.get())


@rpcnet.hook
def log_true_number(call: rpcnet.ServerCall) -> None:
    log.warning("handles %s", call.metadata["number"])


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
def test_equal_calls_of_every_kind_keep_their_numbers_under_faults(seed: int) -> None:
    """The metadata, which the trace does not read, carries the true identity of each call."""

    async def call(stub, method: str, number: int) -> None:
        true_number.set(number)
        with suppress(rpcnet.RpcNetError):
            log.warning("makes %d", number)
            match method:
                case "vote":
                    await stub.vote(1)
                case "small" | "large":
                    await stub.store(bytes(100_000 if method == "large" else 1))
                case "work":
                    await stub.work()
                case "watch":
                    async with stub.watch() as values:
                        await anext(values)

    async def main(name: str, numbers) -> None:
        seeds = ["a:7946", "b:7946", "c:7946"]
        hooks = {"middleware": [log_true_number], "client_middleware": [send_true_number]}
        node = rpcnet.Node(name, seeds=seeds, services=[Voter()], config=rpcnet.NodeConfig(join="background"), **hooks)
        async with node, trio.open_nursery() as nursery:
            for method in itertools.cycle(["vote", "small", "vote", "work", "watch"] * 4 + ["large"]):
                for peer in ("a", "b", None):
                    nursery.start_soon(call, node.stub(Voter, node=peer, timeout=0.6), method, next(numbers))
                await trio.sleep(0.2)

    async def scenario(cluster: SimulatedCluster) -> None:
        numbers = itertools.count()
        for name in "abc":
            await cluster.spawn(main, name, numbers, name=name)
        await cluster.play(random_schedule(seed, nodes=3, seconds=6))

    calls, handlers = {}, []
    for entry, following in itertools.pairwise(run(scenario, seed=seed)):
        if entry.what.startswith("WARNING makes") and following.word in ("calls", "finds"):
            calls[entry.what.split()[-1]] = following.cause
        if entry.word == "serves":
            handlers.append((following.what.removeprefix("WARNING handles "), entry.cause))
    assert len(handlers) > 50
    assert handlers == [(number, calls[number]) for number, _ in handlers]


def test_the_trace_has_the_fields_that_follow_long_fields() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        (node,) = await cluster.start(1, services=lambda _: [Voter()])
        await node.node.stub(Voter).place(Order("x" * 5000, list(range(1000)), "order-7"))
        await node.node.stub(Voter).store(bytes(20_000))

    recorded = steps(run(scenario, strict=True))
    assert [step.count("'order_id': 'order-7'") for step in recorded[:4]] == [1, 1, 2, 1]
    assert max(map(len, recorded)) < 1000
    assert "Voter.store(<20004 bytes>)" in recorded[-1]


@pytest.mark.medium
def test_a_call_that_finds_no_worker_has_its_node_and_its_error() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        a, b = await cluster.start(2, services=lambda _: [Voter()])
        await cluster.stop(b)
        await cluster.converged()
        with pytest.raises(rpcnet.NoWorkers):
            await a.node.stub(Voter, node="n1").vote(1)
        with pytest.raises(rpcnet.DeadlineExceeded):
            await a.node.stub(Voter, where="zone=none", wait_for_worker=5, timeout=1).vote(2)

    assert steps(run(scenario, strict=True)) == [
        "finds no free worker for Voter.vote(1) at n1",
        "fails Voter.vote(1): NoWorkers: cannot call Voter.vote on node 'n1': its state is left",
        "finds no free worker for Voter.vote(2)",
        "fails Voter.vote(2): DeadlineExceeded: the caller's deadline passed",
    ]


def test_a_range_of_latencies_as_a_pair_is_refused_with_the_remedy() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        cluster.set_latency(None, None, (0.001, 0.027))

    with pytest.raises(rpcnet.ConfigError, match="two arguments, latency and high"):
        run(scenario)
