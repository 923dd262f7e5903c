"""A connection that only one side has closed: the other side, which was unreachable, learns of it when it sends."""

from __future__ import annotations

import math
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager

import attrs
import pytest
import trio
from _world import World, stub

import rpcnet
from rpcnet._net.quic.close import CLOSE_UNAUTHENTICATED, describe_end
from rpcnet._net.quic.endpoint import QuicEndpoint
from rpcnet._net.quic.engines import engine_name
from rpcnet._net.quic.link import EndpointIdentity
from rpcnet.testing import SimulatedCluster, run

pytestmark = pytest.mark.medium

LOCAL = rpcnet.NodeConfig.local()


def test_after_an_outage_a_node_can_soon_call_over_a_half_closed_connection() -> None:
    """Found by the campaign: ``--workload membership --seed 47``. Such calls hung for ``idle_timeout``."""

    async def scenario(cluster: SimulatedCluster) -> None:
        world = World(cluster)
        config = attrs.evolve(rpcnet.NodeConfig.lan(), rpc=rpcnet.RpcConfig(idle_timeout=15))
        away, other = await world.start(2, config=config)
        assert await stub(away, other).who() == other.name
        await trio.sleep(14)
        cluster.partition([away], [other])
        with trio.move_on_after(3):
            await stub(away, other).who()
        cluster.repair()
        await trio.sleep(2.5)
        with trio.fail_after(1):
            assert await stub(away, other).who() == other.name

    run(scenario, seed=1)


@pytest.mark.slow
def test_a_returning_node_can_immediately_call_peers_that_had_given_it_up() -> None:
    """Found by the campaign: ``--workload cache --seed 6 --short``. Such calls hung for up to ``idle_timeout``."""

    async def scenario(cluster: SimulatedCluster) -> None:
        world = World(cluster)
        away, *others = await world.start(3, config=LOCAL)
        for other in others:
            assert await stub(away, other).who() == other.name
        cluster.pause(away)  # so that it does not give up the others, in turn
        cluster.partition([away], others)
        for other in others:
            await other.node.registry.wait_for(1, state=rpcnet.NodeState.FAILED)
        await trio.sleep(5)
        cluster.resume(away)
        cluster.repair()
        await cluster.converged()
        for other in others:
            with trio.fail_after(2):
                assert await stub(away, other).who() == other.name

    run(scenario, seed=1)


@rpcnet.service
class Cut:
    """Four kinds of calls that are under way when the path breaks."""

    @rpcnet.rpc(idempotent=True)
    async def unary(self) -> str:
        await trio.sleep(1)
        return rpcnet.current_call().node.name

    @rpcnet.rpc(idempotent=True)
    async def ticks(self, seconds: float) -> AsyncIterator[str]:
        while True:
            yield rpcnet.current_call().node.name
            await trio.sleep(seconds)

    @rpcnet.rpc(idempotent=True)
    async def count(self, items: AsyncIterator[int]) -> int:
        return len([item async for item in items])

    @rpcnet.rpc(idempotent=True)
    async def double(self, items: AsyncIterator[int]) -> AsyncIterator[int]:
        async for item in items:
            yield 2 * item


async def seconds() -> AsyncIterator[int]:
    while True:
        yield 1
        await trio.sleep(1)


async def read(stream: AbstractAsyncContextManager[AsyncIterator[object]]) -> None:
    async with stream as values:
        async for _ in values:
            pass


class First:
    """Chooses the worker with the lowest name."""

    def select(self, workers: rpcnet.WorkerView) -> rpcnet.NodeInfo:
        return workers.nodes[0]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("cut", "who_dialled"),
    [
        ("to the caller", "caller"),
        ("to the caller", "worker"),
        ("from the caller", "worker"),
        ("both ways", "caller"),
        ("the worker hangs", "worker"),
    ],
)
def test_calls_on_a_broken_path_end_soon_and_are_retried_elsewhere(cut: str, who_dialled: str) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        worker, _, caller, _ = await cluster.start(4, services=lambda name: [Cut()] if name < "n2" else [])
        await cluster.converged()
        one, other = (caller, worker) if who_dialled == "caller" else (worker, caller)
        assert (await one.node.stub(rpcnet.Health, node=other.name).check()).live
        client = rpcnet.ClusterClient(caller.node, balancing=First())
        stub = client.stub(Cut)
        ended: dict[str, float] = {}

        async def until_cut(kind: str, call: Callable[[], Awaitable[object]]) -> None:
            with pytest.raises(rpcnet.Unavailable):
                await call()
            ended[kind] = trio.current_time()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(until_cut, "server streaming", lambda: read(stub.ticks(1)))
            nursery.start_soon(until_cut, "client streaming", lambda: stub.count(seconds()))
            nursery.start_soon(until_cut, "bidirectional", lambda: read(stub.double(seconds())))
            await trio.sleep(2.5)
            begun = trio.current_time()
            if cut == "the worker hangs":
                cluster.pause(worker)
            elif cut == "both ways":
                cluster.partition([worker], [caller])
            else:
                cluster.partition_oneway(*((worker, caller) if cut == "to the caller" else (caller, worker)))
            assert await stub.unary() == "n1"
            assert trio.current_time() - begun < 15
        assert len(ended) == 3
        assert max(ended.values()) - begun < 15
        cluster.resume(worker)

    run(scenario, limit=300)


@pytest.mark.parametrize("outage", [2.1, 2.3])
def test_a_call_does_not_run_again_after_its_server_has_closed_the_connection_as_idle(
    monkeypatch: pytest.MonkeyPatch, outage: float
) -> None:
    monkeypatch.setenv("RPCNET_ENGINE", engine_name())
    received_codes = set()

    def note_end(ended, *arguments, **settings):
        if ended.by_peer and ended.message == "Idle timeout":
            received_codes.add(ended.code)
        return describe_end(ended, *arguments, **settings)

    async def scenario(cluster: SimulatedCluster) -> None:
        async def call() -> None:
            with pytest.raises(rpcnet.Unavailable, match="ended: Idle timeout") as caught:
                await stub(caller, server).once("key", 30.0)
            assert not caught.value.never_ran

        async def read_ticks() -> None:
            with pytest.raises(rpcnet.Unavailable, match="ended: Idle timeout"):
                await read(caller.node.stub(Cut, node=server.name).ticks(0.1))

        async def call_beside() -> None:
            for number in range(50):
                assert await stub(other, server).once(f"other {number}", 0.1) == server.name

        world = World(cluster)
        config = rpcnet.NodeConfig(rpc=rpcnet.RpcConfig(idle_timeout=2))
        caller, server, other = await cluster.start(3, services=lambda name: [*world.make(name), Cut()], config=config)
        await cluster.converged()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(call)
            nursery.start_soon(read_ticks)  # The stream keeps restarting the caller's own idle timeout.
            nursery.start_soon(call_beside)
            await trio.sleep(1)
            cluster.partition_oneway(caller, server)
            await trio.sleep(outage)
            cluster.repair()
        assert world.ran("key") == 1
        assert received_codes == {0}

    monkeypatch.setattr("rpcnet._net.quic.endpoint.describe_end", note_end)
    run(scenario, seed=1)


@pytest.mark.parametrize("is_dialled_by_caller", [True, False])
def test_a_running_call_does_not_run_again_after_a_close_that_looks_like_a_refusal(
    monkeypatch: pytest.MonkeyPatch, is_dialled_by_caller: bool
) -> None:
    links = []
    authenticate = QuicEndpoint._authenticate

    def note_link(endpoint, link):
        authenticate(endpoint, link)
        links.append(link)

    async def scenario(cluster: SimulatedCluster) -> None:
        async def call() -> None:
            with pytest.raises(rpcnet.Unavailable, match="any reason") as caught:
                await stub(caller, server).once("key", 30.0)
            assert not caught.value.never_ran

        world = World(cluster)
        caller, server = await world.start(2)
        await (stub(caller, server) if is_dialled_by_caller else stub(server, caller)).who()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(call)
            await trio.sleep(1)
            for link in links:
                if link.peer_name == caller.name:
                    link.close(CLOSE_UNAUTHENTICATED, "any reason")
        assert world.ran("key") == 1

    monkeypatch.setattr(QuicEndpoint, "_authenticate", note_link)
    run(scenario, seed=1)


def test_a_caller_whose_certificate_expires_during_a_resumed_handshake_learns_the_reason(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """The server answers early data with its HELLO, and refuses the caller a round trip later."""
    monkeypatch.setenv("RPCNET_ENGINE", engine_name())
    prove = EndpointIdentity.prove
    expires_at = math.inf

    def prove_until_expiry(identity, link):
        if not link.is_client and trio.current_time() >= expires_at:
            raise rpcnet.SecurityError("the certificate has expired")
        return prove(identity, link)

    async def scenario(cluster: SimulatedCluster) -> None:
        nonlocal expires_at
        world = World(cluster)
        caller, server = await world.start(2, config=rpcnet.NodeConfig(rpc=rpcnet.RpcConfig(idle_timeout=2)))
        cluster.set_latency(caller, server, 0.05, 0.05)
        cluster.set_latency(server, caller, 0.05, 0.05)
        await trio.sleep(7)  # The connection of the join ends as idle.
        await stub(caller, server).who()  # The caller dials, and gets a ticket.
        await trio.sleep(7)
        expires_at = trio.current_time() + 0.1  # The early data arrives after 0.05 s, and the handshake ends at 0.15 s.
        with pytest.raises(rpcnet.Unavailable, match="refused this node: the certificate has expired") as sent:
            await stub(caller, server).once("key", 0.0)
        assert not sent.value.never_ran
        assert "the certificate has expired" in caplog.text
        with pytest.raises(rpcnet.Unauthenticated, match="the certificate has expired") as later:
            await stub(caller, server).once("key", 0.0)
        assert later.value.never_ran
        assert world.ran("key") == 0

    monkeypatch.setattr(EndpointIdentity, "prove", prove_until_expiry)
    run(scenario, seed=1)
