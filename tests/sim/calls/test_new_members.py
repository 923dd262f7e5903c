"""A member may call a method with ``allow=`` before gossip has told the server about that member."""

from collections import Counter
from collections.abc import AsyncIterator
from contextlib import suppress
from functools import partial

import pytest
import trio

import rpcnet
from rpcnet._tasks import membership
from rpcnet.testing import run

STAFF = {"role": "staff"}
LARGE = {"padding": "x" * 5000}
N_CALLS = 20


@rpcnet.service
class Office:
    def __init__(self, runs):
        self.runs = runs

    @rpcnet.rpc(allow="role=staff")
    async def file(self, number: int) -> None:
        self.runs[number] += 1

    @rpcnet.rpc(allow="role=staff", concurrency=1)
    async def job(self, number: int) -> None:
        await trio.sleep(0.01)
        self.runs[number] += 1

    @rpcnet.rpc(allow="role=staff")
    async def upload(self, numbers: AsyncIterator[int]) -> None:
        async for number in numbers:
            self.runs[number] += 1

    @rpcnet.rpc
    async def forward(self, number: int, to: str) -> None:
        self.runs[number] += 1
        await rpcnet.current_node().stub(Office, node=to).file(number)


async def values(*numbers):
    for number in numbers:
        yield number


CALLS = {
    "balanced": lambda node, number: node.stub(Office).file(number),
    "pinned": lambda node, number: node.stub(Office, node=f"n{number % 5}").file(number),
    "keyed": lambda node, number: node.stub(Office, key=str(number)).file(number),
    "job": lambda node, number: node.stub(Office).job(number),
    "stream": lambda node, number: node.stub(Office).upload(values(number)),
}


def new_node(cluster, seed, tags, services=()):
    return rpcnet.Node("new", seeds=[seed.node.address], tags=tags, services=services, security=cluster.security)


@pytest.mark.parametrize("kind", CALLS)
@pytest.mark.parametrize("tags", [STAFF, STAFF | LARGE], ids=["small tags", "large tags"])
def test_the_calls_of_a_node_that_has_just_joined_run_once(kind, tags):
    async def scenario(cluster):
        runs = Counter()
        seed, *_ = await cluster.start(5, services=lambda _: [Office(runs)])
        async with new_node(cluster, seed, tags) as node, trio.open_nursery() as nursery:
            for number in range(N_CALLS):
                nursery.start_soon(CALLS[kind], node, number)
        assert runs == Counter(range(N_CALLS))

    run(scenario)


def test_a_new_node_reaches_all_workers():
    async def scenario(cluster):
        runs = Counter()
        seed, *_ = await cluster.start(5, services=lambda _: [Office(runs)])
        async with new_node(cluster, seed, STAFF) as node:
            assert list((await node.client.call_all_workers("Office.file", 1)).values()) == [None] * 5
        assert runs == {1: 5}

    run(scenario)


def test_a_new_node_with_other_tags_is_refused():
    async def scenario(cluster):
        runs = Counter()
        seed, *_ = await cluster.start(5, services=lambda _: [Office(runs)])
        async with new_node(cluster, seed, {"role": "guest"}) as node:
            for number in range(5):
                with pytest.raises(rpcnet.PermissionDenied, match="the tags of new do not"):
                    await CALLS["pinned"](node, number)
        assert not runs

    run(scenario)


def test_a_client_that_is_no_member_is_refused_at_once():
    async def scenario(cluster):
        (server,) = await cluster.start(1, services=lambda _: [Office(Counter())])
        async with rpcnet.connect(server.node.address, security=cluster.security) as connection:
            begun = trio.current_time()
            with pytest.raises(rpcnet.PermissionDenied, match="is not a member"):
                await connection.stub(Office).file(1)
            assert trio.current_time() - begun < 1

    run(scenario)


def test_a_member_gives_up_if_its_tags_never_arrive_and_its_caller_does_not_repeat_the_call(monkeypatch):
    async def scenario(cluster):
        runs = Counter()
        (server,) = await cluster.start(1, services=lambda _: [Office(runs)])
        monkeypatch.setattr(membership, "encode_fetch", lambda _: b"")  # Requests for large tags fail.
        async with new_node(cluster, server, STAFF | LARGE, [Office(runs)]) as node:
            begun = trio.current_time()
            with pytest.raises(rpcnet.PermissionDenied, match="new is not a member"):
                await node.stub(Office, node="new").forward(1, to="n0")
            assert 10 < trio.current_time() - begun < 12
        assert runs == {1: 1}

    run(scenario)


def test_a_call_that_reaches_a_restarted_node_before_its_join_runs_once():
    async def scenario(cluster):
        runs = Counter()
        seed, server, caller = await cluster.start(3, services=lambda _: [Office(runs)], tags=lambda _: STAFF)
        await cluster.converged()
        cluster.hold(seed, server)  # The join cannot end yet.
        stub = caller.node.stub(Office, node=server.name)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(partial(cluster.bounce, server, seeds=[seed.address]))
            await trio.sleep(0.05)
            with suppress(rpcnet.Unavailable):  # This call may still use the connection to the former process.
                await stub.file(0)
            await stub.file(1)
            cluster.release(seed, server)
        assert runs[1] == 1

    run(scenario)
