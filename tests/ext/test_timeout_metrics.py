"""A node counts the calls that time out at their callers as ``DEADLINE_EXCEEDED``, and other cancellations as such."""

import time
from collections.abc import AsyncIterator
from contextlib import suppress

import pytest
import trio

import rpcnet
import rpcnet.ext.sync
from rpcnet import Status
from rpcnet._net.rpc import client_session
from rpcnet.testing import run

TIMEOUT = 2.0


@rpcnet.service
class Slow:
    @rpcnet.rpc
    async def wait(self, padding: bytes = b"") -> None:
        await trio.sleep_forever()

    @rpcnet.rpc
    def work(self) -> None:
        time.sleep(2 * TIMEOUT)

    @rpcnet.rpc
    async def watch(self) -> AsyncIterator[int]:
        await trio.sleep_forever()
        yield 0

    @rpcnet.rpc
    async def block(self) -> None:
        time.sleep(0.1)  # noqa: ASYNC251 - the fault that is tested

    @rpcnet.rpc
    async def ping(self) -> None: ...


async def watch(stub):
    async with stub.watch() as values:
        await anext(values)


CALLS = {
    "small": lambda stub: stub.wait(),
    "large": lambda stub: stub.wait(bytes(100_000)),
    "thread": lambda stub: stub.work(),
    "stream": watch,
}


async def with_stub_timeout(client, call):
    with pytest.raises(rpcnet.DeadlineExceeded):
        await call(client.stub(Slow, timeout=TIMEOUT))


async def with_cancel_scope(client, call):
    with trio.move_on_after(TIMEOUT):
        await call(client.stub(Slow))


async def give_up_early(client, call):
    async with trio.open_nursery() as nursery:
        nursery.start_soon(call, client.stub(Slow, timeout=TIMEOUT))
        await trio.sleep(0.95 * TIMEOUT)
        nursery.cancel_scope.cancel()


def statuses(server):
    served = server.statistics().served
    return [dict(calls.statuses) for name, calls in served.items() if name.startswith("Slow.") and "ping" not in name]


def counted(end, call, *, request_latency):
    """Return what a node counts for one call, whose request may take longer than its cancellation."""
    seen = []

    async def scenario(cluster):
        [server] = await cluster.start(1, services=lambda _: [Slow()])
        [caller] = await cluster.start(1, seeds=[server.node.address])
        server.node.measure_calls()
        await caller.node.stub(Slow).ping()
        cluster.set_latency(caller, server, request_latency)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(end, caller.node, call)
            await trio.sleep(TIMEOUT / 2)
            cluster.set_latency(caller, server, 0.001)
        await trio.sleep(2 * TIMEOUT)
        seen.extend(statuses(server.node))

    run(scenario, seed=1)
    return seen


@pytest.mark.medium
@pytest.mark.parametrize("call", CALLS)
@pytest.mark.parametrize(
    ("end", "status"),
    [
        (with_stub_timeout, Status.DEADLINE_EXCEEDED),
        (with_cancel_scope, Status.DEADLINE_EXCEEDED),
        (give_up_early, Status.CANCELLED),
    ],
)
def test_a_cancellation_counts_by_its_reason_even_if_it_arrives_before_the_deadline(call, end, status):
    if call == "thread" and status is Status.CANCELLED:
        status = Status.OK  # A thread runs to its end.
    assert counted(end, CALLS[call], request_latency=0.05) == [{status: 1}]


@pytest.mark.medium
def test_a_timeout_counts_even_if_its_caller_gives_no_reason(monkeypatch):
    monkeypatch.setattr(client_session, "is_at_deadline", lambda *_: False)  # as when it closes its connection
    assert counted(with_cancel_scope, CALLS["small"], request_latency=0.002) == [{Status.DEADLINE_EXCEEDED: 1}]


@pytest.mark.medium
async def test_a_result_that_is_too_late_for_a_blocking_caller_counts_as_a_timeout():
    def call(address):
        with rpcnet.ext.sync.connect(address) as connection:
            connection.stub(Slow).ping()
            with suppress(rpcnet.DeadlineExceeded):
                connection.stub(Slow, timeout=0.05).block()
            connection.stub(Slow).ping()

    async with rpcnet.Server([Slow()]) as server:
        server.measure_calls()
        while not statuses(server):  # On a busy machine, the timeout may pass before the call is sent.
            await trio.to_thread.run_sync(call, server.address)
        assert statuses(server) == [{Status.DEADLINE_EXCEEDED: 1}]
