"""The calls of a key reach one worker process, from every client."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import uuid

import httpx
import pytest
import trio
from _keyed_app import Order, Rooms
from _pools import PATIENCE, config, gil_held, needs_workers, pids, serving, sign, states, until

import rpcnet
import rpcnet.ext.asyncio
import rpcnet.ext.sync
from rpcnet._core.balancing.affinity import bucket_of, process_order
from rpcnet._processes import supervisor
from rpcnet._processes.keys import pool_keys
from rpcnet.ext.gateway import Gateway, GatewayLimits
from rpcnet.ext.prometheus import Exporter, GatewayExporter

pytestmark = needs_workers
KEYS = [str(number) for number in range(1, 13)]
CUSTOMERS = [uuid.UUID(int=0xABC + number) for number in range(12)]


@pytest.fixture(autouse=True)
def patient_with_stalls(monkeypatch):
    monkeypatch.setattr(supervisor, "_LONG_STALL", PATIENCE)
    set_keys_stay(monkeypatch, PATIENCE)


def set_keys_stay(monkeypatch, seconds):
    for module in (supervisor, pool_keys):
        monkeypatch.setattr(module, "KEYS_STAY", seconds)


def owners(keys, workers=2):
    return [process_order(bucket_of(str(key)), workers)[0] for key in keys]


def pool(workers=2):
    return rpcnet.ProcessPool("_keyed_app:Rooms", workers=workers)


def in_asyncio(coroutine):
    with asyncio.Runner(loop_factory=asyncio.SelectorEventLoop) as runner:
        runner.run(coroutine)


async def first(stream):
    async with stream as values:
        return await anext(values)


def from_blocking_client(address):
    with rpcnet.ext.sync.connect_cluster([address], config=config().rpc, timeout=PATIENCE) as cluster:
        rooms = cluster.stub(Rooms)
        assert [rooms.where(key) for key in KEYS] == owners(KEYS)
        assert [cluster.call("Rooms.where", key) for key in KEYS] == owners(KEYS)
        with rpcnet.ext.sync.scatter(rooms.where, KEYS, concurrency=4) as results:
            assert list(results) == owners(KEYS)


async def from_asyncio_and_gateway(address, style):
    gateway = Gateway(expose=["Rooms"], json_style=style, limits=GatewayLimits(timeout=PATIENCE))
    async with (
        rpcnet.ext.asyncio.connect_cluster([address], config=config().rpc) as cluster,
        gateway.serving(cluster),
        httpx.AsyncClient(transport=httpx.ASGITransport(gateway), base_url="http://localhost") as http,
    ):

        async def post(method, **arguments):
            return (await http.post(f"/Rooms/{method}", json=arguments)).raise_for_status().json()

        assert [await cluster.stub(Rooms).where(key) for key in KEYS] == owners(KEYS)
        assert [await post("where", room=key) for key in KEYS] == owners(KEYS)
        assert [await post("numbered", number=int(key)) for key in KEYS] == owners(KEYS)
        assert [await post("serve", order={"table": int(key)}) for key in KEYS] == owners(KEYS)
        if style == "fastapi":  # There, pydantic reads the JSON.
            assert [await post("serve", order={"seat": {"table": f"00{key}"}}) for key in KEYS] == owners(KEYS)
        orders = [{"customerId": customer.hex.upper()} for customer in CUSTOMERS]
        assert [await post("order", order=order) for order in orders] == owners(CUSTOMERS)
        assert [await post("order", order={}) for _ in range(4)] == owners([Order().customer] * 4)
        assert [await post("where", padding="") for _ in range(4)] == owners(["lobby"] * 4)
        for wrong in ([], {"customerId": "nobody"}):
            assert (await http.post("/Rooms/order", json={"order": wrong})).status_code == 400


@pytest.mark.slow
@pytest.mark.trio
async def test_every_client_and_every_method_reaches_the_same_process_for_a_key():
    assert set(owners(KEYS)) == set(owners(CUSTOMERS)) == {0, 1}
    async with serving(pool()) as (node, _):
        rooms = node.stub(Rooms)
        for call in (
            rooms.where,
            lambda key: rooms.where(key, bytes(300_000)),
            lambda key: rooms.numbered(number=int(key)),
            lambda key: first(rooms.listen(key)),
            lambda key: first(rooms.talk([], key)),
            lambda key: node.stub(Rooms, node="front").where(key),
            lambda key: node.stub(Rooms, key=key).where("another"),
        ):
            assert [await call(key) for key in KEYS] == owners(KEYS)
        assert [await rooms.order(Order(customerId=each)) for each in CUSTOMERS] == owners(CUSTOMERS)
        assert await node.stub(Rooms, key="1", metadata={"a": "b"}).plain() == (*owners(["1"]), {"a": "b"})
        assert {(await rooms.plain())[0] for _ in range(4)} == {0, 1}
        async with rpcnet.connect(node.address, config=config().rpc) as connection:
            assert [await connection.call("Rooms.where", key) for key in KEYS] == owners(KEYS)
        await trio.to_thread.run_sync(from_blocking_client, node.address)
        for style in ("rpcnet", "fastapi"):
            await trio.to_thread.run_sync(in_asyncio, from_asyncio_and_gateway(node.address, style))


async def occupied(stub, calls):
    async with contextlib.AsyncExitStack() as stack:
        return [await anext(await stack.enter_async_context(stub.stay("hot"))) for _ in range(calls)]


def spill_overs_in(exporter):
    """Return the samples of the metrics about spill-over, by name and worker process."""
    families = (family for family in exporter.collect() if family.name.endswith("spill_overs"))
    return {
        (sample.name, sample.labels.get("worker")): sample.value for family in families for sample in family.samples
    }


@pytest.mark.slow
@pytest.mark.trio
async def test_spill_overs_are_counted_for_the_overloaded_process_and_in_the_client():
    owner, second = process_order(bucket_of("hot"), 2)
    async with serving(pool()) as (node, _):
        assert await occupied(node.stub(Rooms), 4) == [owner, owner, second, owner]
        assert spill_overs_in(Exporter(node)) == {
            ("rpcnet_worker_spill_overs_total", str(owner)): 1,
            ("rpcnet_worker_spill_overs_total", str(second)): 0,
            ("rpcnet_client_spill_overs_total", None): 0,
        }
        async with rpcnet.Node("back", services=[Rooms()], seeds=[node.address], config=config()):
            await node.registry.wait_for(2)
            await occupied(node.stub(Rooms), 4)
            counted = spill_overs_in(Exporter(node))["rpcnet_client_spill_overs_total", None]
            assert counted == node.statistics().client.spill_overs > 0
            await trio.to_thread.run_sync(in_asyncio, spill_over_in_a_gateway(node.address))


async def spill_over_in_a_gateway(address):
    gateway = Gateway(expose=["Rooms"])
    async with rpcnet.ext.asyncio.connect_cluster([address], config=config().rpc) as cluster, gateway.serving(cluster):
        await occupied(cluster.stub(Rooms), 4)  # through the gateway's client
        counted = spill_overs_in(GatewayExporter(gateway))["rpcnet_gateway_spill_overs_total", None]
        assert counted == cluster.statistics().spill_overs > 0


@pytest.mark.release
@pytest.mark.trio
async def test_calls_spill_over_while_their_process_is_crowded_not_ready_stalled_or_gone(signs, monkeypatch):
    owner, second, _ = process_order(bucket_of("hot"), 3)
    workers = pool(3)
    async with serving(workers) as (node, _):
        rooms = rpcnet.ClusterClient(node, balancing=rpcnet.ConsistentHash(spill_over=2)).stub(Rooms)

        async def idle():
            await until(lambda: not any(process.calls for process in node.statistics().processes))

        async def reaches(index):
            while await rooms.where("hot") != index:  # noqa: ASYNC110 - there is no event
                await trio.sleep(0.01)

        assert await occupied(rooms, 4) == [owner, owner, second, owner]
        await idle()
        assert (
            await occupied(rpcnet.ClusterClient(node, balancing=rpcnet.ConsistentHash()).stub(Rooms), 12)
            == [owner] * 12
        )
        await idle()

        async def expect(index):
            assert await rooms.where("hot") == index

        async with trio.open_nursery() as nursery:
            with gil_held():
                nursery.start_soon(rooms.block, "hot")
                await sign("hot")
                nursery.start_soon(expect, owner)
                await until(lambda: states(node)[owner] == "stalled")
        (signs / "hot").rmdir()
        async with trio.open_nursery() as nursery:
            with gil_held(), monkeypatch.context() as patch:
                nursery.start_soon(rooms.block, "hot")
                await sign("hot")
                set_keys_stay(patch, 0.1)
                await expect(second)
        await reaches(owner)

        await rooms.set_ready("hot", ready=False)
        await reaches(second)
        (signs / f"broken {owner}").touch()
        os.kill(pids(node)[owner], signal.SIGKILL)
        await until(lambda: states(node)[owner] != "ready")
        await expect(second)
        (signs / f"broken {owner}").unlink()
        await reaches(owner)


@pytest.mark.release
@pytest.mark.trio
async def test_keys_keep_their_index_during_and_after_a_reload():
    workers = pool()
    async with serving(workers) as (node, _):
        before = set(pids(node))
        workers.reload()
        has_ended = False
        while not has_ended:
            has_ended = not before & set(pids(node))
            assert [await node.stub(Rooms).where(key) for key in KEYS[:4]] == owners(KEYS[:4])
            await trio.sleep(0.02)
