"""Without any setting, calls avoid a node that is broken, hangs or is silent, and return when it is repaired."""

from __future__ import annotations

import math
from collections import Counter
from contextlib import AsyncExitStack, suppress

import pytest
import trio

import rpcnet
from rpcnet._dashboard.figures import CallBook
from rpcnet._dashboard.services import summarize
from rpcnet._dashboard.watcher import ask_workers
from rpcnet.cli.members import read_members
from rpcnet.testing import run

pytestmark = pytest.mark.slow


@rpcnet.service
class Disk:
    def __init__(self, name):
        self.name, self.is_full, self.seconds, self.runs = name, False, 0.01, 0
        self.error = OSError

    async def _work(self, seconds):
        self.runs += 1
        if self.is_full or seconds < 0:
            raise self.error("no space left on device")
        await trio.sleep(seconds + self.seconds)
        return self.name

    @rpcnet.rpc(idempotent=True)
    async def read(self, data: bytes = b"") -> str:
        return await self._work(0)

    @rpcnet.rpc
    async def write(self, seconds: float = 0) -> str:
        return await self._work(seconds)

    @rpcnet.rpc(idempotent=True, concurrency=1)
    async def job(self, seconds: float) -> str:
        return await self._work(seconds)

    @rpcnet.rpc(idempotent=True)
    async def tier(self, depth: int) -> None:
        if depth:
            return await rpcnet.current_node().stub(Disk).tier(depth - 1)
        self.runs += 1
        raise rpcnet.Unavailable("the database is down")


LATE_HEDGES = rpcnet.HedgePolicy(delay=3600)
"""Allows second attempts, but its own delay starts none."""


class Site:
    """Workers, and clients outside the cluster that follow the first."""

    async def connect(self, **options):
        opened = rpcnet.connect_cluster([self.nodes[0].address], security=self.cluster.security, **options)
        return await self.stack.enter_async_context(opened)

    @property
    def runs(self):
        return sum(disk.runs for disk in self.disks.values())


def play(scenario, workers=3, **options):
    async def main(cluster):
        site = Site()
        site.cluster, site.disks = cluster, {f"n{number}": Disk(f"n{number}") for number in range(workers)}
        site.nodes = await cluster.start(workers, services=lambda name: [site.disks[name]], **options)
        await cluster.converged()
        async with AsyncExitStack() as site.stack:
            await scenario(site)

    run(main, allow_errors=(OSError,))


async def outcomes(call, times, pause=0.0):
    found = Counter()
    for _ in range(times):
        try:
            found[await call()] += 1
        except rpcnet.StatusError:
            found["failed"] += 1
        await trio.sleep(pause)
    return found


@pytest.mark.parametrize("count", [1, 8])
def test_a_broken_node_costs_few_calls_and_gets_its_share_back_within_a_minute(count):
    async def scenario(site):
        stubs = [(await site.connect(balancing=rpcnet.RoundRobin())).stub(Disk) for _ in range(count)]
        turns = iter(stubs * 1000)
        await outcomes(lambda: next(turns).write(), 24)
        site.disks["n1"].is_full = True
        assert (await outcomes(lambda: next(turns).write(), 120, 0.5))["failed"] <= 10
        site.disks["n1"].is_full = False
        await outcomes(lambda: next(turns).write(), 100, 0.5)
        assert await outcomes(lambda: next(turns).write(), 24) == {"n0": 8, "n1": 8, "n2": 8}

    play(scenario)


def test_a_hidden_fault_is_named_until_it_is_repaired(caplog):
    async def scenario(site):
        async def shown():
            await outcomes(client.stub(Disk, timeout=1).read, 50, 1)
            await ask_workers(
                lambda node: client.stub(rpcnet.Admin, node=node), [site.nodes[1].node.id], book := CallBook()
            )
            return summarize(await read_members(client.stub(rpcnet.Admin)), book)["avoided"]

        client = await site.connect(balancing=rpcnet.RoundRobin(), hedge=LATE_HEDGES)
        await outcomes(client.stub(Disk).read, 9)
        site.disks["n1"].seconds = math.inf
        await client.call_worker("rpcnet.Cluster.report_avoided", "no such method", "slow", node="n1")
        assert await shown() == [{"node": "n1", "method": "Disk.read", "reason": "slow"}]
        assert "avoiding n1 for Disk.read: it is much slower than other nodes" in caplog.messages
        assert client.statistics().failures == 0
        site.disks["n1"].seconds = 0.01
        await shown()
        assert await shown() == []

    play(scenario)


def test_one_setting_makes_the_stubs_of_a_node_prefer_a_zone():
    async def scenario(site):
        node = site.nodes[0].node
        assert await outcomes(node.stub(Disk).read, 10) == {"n1": 10}
        assert len({await node.stub(Disk, key=str(key)).read() for key in range(20)}) == 3
        await site.cluster.crash(site.nodes[1])
        await outcomes(node.stub(Disk, timeout=1).read, 1)  # it is sent to the lost node
        assert set(await outcomes(node.stub(Disk, timeout=1).read, 20)) == {"n0", "n2"}

    play(scenario, tags=lambda name: {"zone": name}, config=rpcnet.NodeConfig(rpc=rpcnet.RpcConfig(prefer_zone="n1")))


def test_the_poison_calls_of_one_caller_take_no_node_from_the_others():
    async def scenario(site):
        bad, good = (await site.connect()).stub(Disk, node="n1"), await site.connect(balancing=rpcnet.RoundRobin())
        await outcomes(lambda: bad.write(-1), 25, 0.1)
        assert (await outcomes(good.stub(Disk).write, 9))["n1"] == 3

    play(scenario)


async def _by_name(client):
    with trio.fail_after(2):
        return await client.call_worker("Disk.read", b"")


async def _scattered(client):
    async with rpcnet.scatter(client.stub(Disk, timeout=2).read, [b""]) as results:
        return await anext(results)


CALLS = {
    "stub": lambda client: client.stub(Disk, timeout=2).read(),
    "large": lambda client: client.stub(Disk, timeout=2).read(bytes(rpcnet.RpcConfig().lane_limit_bytes + 1)),
    "by name": _by_name,
    "scatter": _scattered,
}


@pytest.mark.parametrize("fault", ["hangs", "silent"])
@pytest.mark.parametrize("way", CALLS)
def test_a_hedged_call_finishes_on_another_node(way, fault):
    async def scenario(site):
        client = await site.connect(balancing=rpcnet.RoundRobin(), hedge=LATE_HEDGES)
        await outcomes(lambda: CALLS[way](client), 9)
        if fault == "hangs":
            site.disks["n1"].seconds = math.inf
        else:
            await site.cluster.crash(site.nodes[1])
        assert set(await outcomes(lambda: CALLS[way](client), 3)) == {"n0", "n2"}
        statistics = client.statistics()
        assert (statistics.hedges, statistics.hedges_won, statistics.retries) == (1, 1, 0)
        assert not any(each.active for each in statistics.per_node.values())

    play(scenario)


@pytest.mark.parametrize("crashes", [False, True])
def test_a_long_upload_leaves_its_node_only_if_that_falls_silent(crashes):
    async def scenario(site):
        async def upload():
            assert await read(bytes(1_100_000)) == ("n0" if crashes else "n1")

        client = await site.connect(balancing=rpcnet.RoundRobin(), hedge=LATE_HEDGES)
        site.cluster.set_latency(None, None, 0.02)
        read = client.stub(Disk, timeout=3).read
        await outcomes(read, 150)
        while await read() != "n0":
            pass
        runs, before = site.runs, client.statistics()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(upload)
            await trio.sleep(0.1)
            assert site.runs == runs
            if crashes:
                await site.cluster.crash(site.nodes[1])
        assert site.runs == runs + 1
        assert client.statistics().hedges - before.hedges == crashes
        assert client.statistics().avoided == (("n1", "*", "silent"),) * crashes

    play(scenario, workers=2)


@pytest.mark.parametrize("why", ["no policy", "not idempotent", "no deadline", "concurrency", "long", "one attempt"])
def test_some_calls_never_run_beside_themselves(why):
    async def scenario(site):
        retry = rpcnet.RetryPolicy(max_attempts=1 if why == "one attempt" else 3)
        client = await site.connect(
            balancing=rpcnet.RoundRobin(), retry=retry, hedge=None if why == "no policy" else LATE_HEDGES
        )
        stub = client.stub(Disk, timeout=None if why == "no deadline" else 60)
        call = {"not idempotent": stub.write, "concurrency": lambda: stub.job(0)}.get(why, stub.read)
        for disk in site.disks.values() if why == "long" else ():
            disk.seconds = 1.1
        with trio.CancelScope(shield=True):  # the time limit of the simulation is a deadline too
            await outcomes(call, 9)
            site.disks["n1"].seconds = 5
            assert (await outcomes(call, 3))["n1"] == 1
        assert site.runs == 12

    play(scenario)


def test_a_job_does_not_run_beside_itself_on_a_worker_that_declares_no_concurrency_yet():
    older = Disk("older")

    @rpcnet.service(name="Disk")
    class Older:
        @rpcnet.rpc(idempotent=True)
        async def job(self, seconds: float) -> str:
            return await older.job(seconds)

    async def scenario(site):
        site.disks["older"] = older
        await site.cluster.start(1, services=lambda _: [Older()])
        await site.cluster.converged()
        stub = (await site.connect(balancing=rpcnet.RoundRobin(), hedge=LATE_HEDGES)).stub(Disk, timeout=60)
        await outcomes(lambda: stub.job(0), 20)
        older.seconds = 5
        assert (await outcomes(lambda: stub.job(0), 2))["older"] == 1
        assert site.runs == 22

    play(scenario, workers=1)


def test_a_call_that_waits_for_the_dial_of_a_dead_node_moves_even_if_it_is_not_idempotent():
    async def scenario(site):
        client = await site.connect(balancing=rpcnet.RoundRobin())
        await site.cluster.crash(site.nodes[1])
        assert await outcomes(client.stub(Disk, timeout=1).write, 4) == {"n0": 4}
        assert client.statistics().avoided == (("n1", "*", "silent"),)

    play(scenario, workers=2)


def test_a_node_gets_its_share_back_after_a_stall():
    async def scenario(site):
        client = await site.connect(balancing=rpcnet.RoundRobin(), hedge=LATE_HEDGES)
        read = client.stub(Disk, timeout=2).read
        await outcomes(read, 9)
        site.cluster.pause(site.nodes[1])
        await outcomes(read, 9, 0.05)
        assert client.statistics().avoided == (("n1", "*", "silent"),)
        site.cluster.resume(site.nodes[1])
        await trio.sleep(0.5)
        assert await outcomes(read, 9) == {"n0": 3, "n1": 3, "n2": 3}

    play(scenario)


def test_a_stall_of_the_client_accuses_no_node():
    async def scenario(site):
        clients = []

        async def program():
            async with rpcnet.connect_cluster([site.nodes[0].address]) as client:
                clients.append(client)
                await outcomes(client.stub(Disk, timeout=0.5).read, 10_000)

        host = await site.cluster.spawn(program, name="client")
        for seconds in [0.3, 0.7] * 4:
            await trio.sleep(0.203)
            site.cluster.pause(host)
            await trio.sleep(seconds)
            site.cluster.resume(host)
        assert clients[0].statistics().calls > 100
        assert (clients[0].statistics().ejections, clients[0].statistics().hedges) == (0, 0)

    play(scenario)


def test_the_watch_has_no_timer_while_the_client_is_idle_or_in_a_long_poll():
    async def scenario(site):
        client = await site.connect()
        await outcomes(client.stub(Disk).read, 20)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(client.stub(Disk).write, 5)
            await trio.sleep(0.5)
            assert client._caller.watch._timer is None

    play(scenario)


@pytest.mark.parametrize("spills_over", [True, False])
@pytest.mark.parametrize("is_connected", [True, False])
def test_a_key_stays_through_two_seconds_of_silence_and_a_strict_one_for_longer(spills_over, is_connected):
    async def scenario(site):
        async def call(number):
            nodes[number] = await write()

        strategy = rpcnet.ConsistentHash(spill_over=100) if spills_over else None
        client, nodes = await site.connect(balancing=strategy), {}
        finder = client if is_connected else await site.connect()
        owners = {await finder.stub(Disk, key=key).read(): key for key in range(12)}
        write = client.stub(Disk, key=owners["n1"], timeout=30).write
        await client.stub(Disk, key=owners["n0"]).read()
        site.cluster.pause(site.nodes[1])
        async with trio.open_nursery() as nursery:
            for number in range(30 if is_connected else 12):
                nursery.start_soon(call, number)
                await trio.sleep(0.1)
            site.cluster.resume(site.nodes[1])
        assert {node for number, node in nodes.items() if number < 20} == {"n1"}
        assert not is_connected or (nodes[29] != "n1") == spills_over

    play(scenario, config=rpcnet.NodeConfig(detector=rpcnet.DetectorConfig(probe_interval=10, pause_tolerance=10)))


@pytest.mark.parametrize("strategy", [None, lambda: rpcnet.ConsistentHash(spill_over=8)], ids=["strict", "cache"])
def test_a_failed_call_with_a_key_is_not_retried_without_its_state(strategy):
    async def scenario(site):
        client = await site.connect(balancing=strategy and strategy())
        owners = {await client.stub(Disk, key=key).read(): key for key in range(20)}
        site.disks["n1"].is_full = True
        assert await outcomes(client.stub(Disk, key=owners["n1"]).read, 3) == {"failed": 3}

    play(scenario)


def test_one_setting_turns_outlier_detection_off():
    async def scenario(site):
        client = await site.connect(balancing=rpcnet.RoundRobin(), config=rpcnet.RpcConfig(outlier_detection=False))
        stub = client.stub(Disk, timeout=0.5)
        await outcomes(stub.read, 9)
        site.disks["n1"].is_full = True
        assert (await outcomes(stub.read, 30))["failed"] == 10
        assert (await outcomes(lambda: stub.job(0), 30))["failed"] == 10
        site.cluster.pause(site.nodes[2])
        assert (await outcomes(stub.read, 6))["failed"] == 4
        site.cluster.resume(site.nodes[2])
        assert client.statistics().ejections == 0

    play(scenario)


@pytest.mark.parametrize("limit", [None, rpcnet.LoadLimit(max_in_flight=1, max_waiting=0)])
def test_an_ejected_node_is_tried_before_a_call_is_refused(limit):
    async def scenario(site):
        client = await site.connect(balancing=rpcnet.RoundRobin(), limit=limit)
        write = client.stub(Disk).write
        await outcomes(write, 20)
        site.disks["n1"].is_full = True
        await outcomes(write, 6)
        site.disks["n1"].is_full = False
        assert client.statistics().avoided == (("n1", "Disk.write", "errors"),)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(write, 1)
            await trio.sleep(0.1)
            assert await write() == "n1"

    play(scenario, workers=2, config=rpcnet.NodeConfig(rpc=rpcnet.RpcConfig(method_limits={"Disk": 1})))


def test_a_degraded_node_is_better_than_a_broken_one():
    async def scenario(site):
        client = site.nodes[0].node.client
        await outcomes(client.stub(Disk).read, 20)
        site.cluster.set_lag(site.nodes[1], 1.2)
        with trio.fail_after(30):
            async with client.events(rpcnet.NodeUpdated) as updates:
                while not client.registry.get("n1").is_degraded:
                    await anext(updates)
        site.cluster.set_lag(site.nodes[1], 0)
        site.disks["n0"].is_full = True
        assert await outcomes(client.stub(Disk).read, 20) == {"n1": 20}

    play(scenario, workers=2)


@pytest.mark.parametrize("error", [rpcnet.ResourceExhausted, rpcnet.Unauthenticated, rpcnet.NotFound])
def test_a_node_that_refuses_everything_attracts_no_calls_and_they_are_not_retried(error):
    async def scenario(site):
        client = await site.connect(balancing=rpcnet.RoundRobin())
        site.disks["n1"].is_full, site.disks["n1"].error = True, error
        assert (await outcomes(client.stub(Disk).read, 100))["failed"] == site.disks["n1"].runs <= 12
        assert client.statistics().avoided == (("n1", "Disk.read", "refusals"),)

    play(scenario)


@pytest.mark.parametrize("workers", [1, 2])
@pytest.mark.parametrize("failures", [1, 2])
def test_a_call_survives_a_brief_failure_of_the_service_that_its_handler_calls(workers, failures):
    @rpcnet.service
    class Front:
        @rpcnet.rpc(idempotent=True)
        async def read(self) -> str:
            disks[0].is_full = disks[0].runs < failures
            return await rpcnet.current_node().stub(Disk).write()

    async def scenario(site):
        disks.append(site.disks["n0"])
        disks[0].error = rpcnet.Unavailable
        await site.cluster.start(workers, services=lambda _: [Front()])
        await site.cluster.converged()
        assert await (await site.connect()).stub(Front).read() == "n0"

    disks = []
    play(scenario, workers=1)


def test_retries_do_not_multiply_along_a_chain():
    async def scenario(site):
        await outcomes(lambda: site.nodes[0].node.stub(Disk).tier(4), 5)
        assert (first := site.runs) <= 3 * (5 + 2 * len(site.nodes))  # each node finds out once that retries fail too
        await outcomes(lambda: site.nodes[0].node.stub(Disk).tier(4), 5)
        assert site.runs - first == 3 * 5

    play(scenario)


@pytest.mark.parametrize("attempts", [1, 3])
def test_a_broken_node_does_not_swallow_the_backlog_of_a_farm(attempts):
    async def scenario(site):
        client = await site.connect(retry=rpcnet.RetryPolicy(max_attempts=attempts))
        site.disks["n1"].is_full = True

        async def job(seconds):
            with suppress(rpcnet.Internal):
                await client.stub(Disk, timeout=600).job(seconds)

        async def runs_of_a_batch():
            before, begun = site.disks["n1"].runs, trio.current_time()
            async with trio.open_nursery() as nursery:
                for seconds in [0.05, 0.2, 2] * 20:
                    nursery.start_soon(job, seconds)
            assert trio.current_time() - begun < 1.1 * 45.6 / 2
            return site.disks["n1"].runs - before

        if attempts > 1:  # until a retry has succeeded, the inputs may be bad. Meanwhile no job fails there twice
            assert await runs_of_a_batch() <= 60 + 3  # and it gets a trial after 5, 10 and 20 s
        assert await runs_of_a_batch() <= 10
        assert client.statistics().failures == (site.disks["n1"].runs if attempts == 1 else 0)
        assert client.statistics().hedges == 0

    play(scenario)


def test_a_client_leaves_the_minority_of_a_partition():
    async def scenario(site):
        client = await site.connect()
        site.cluster.partition(site.nodes[:2], site.nodes[2:])
        await trio.sleep(60)
        assert {node.name for node in client.registry.alive()} == {"n2", "n3", "n4"}

    play(scenario, workers=5)
