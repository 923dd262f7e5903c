"""Methods with ``@periodic``, in virtual time."""

from __future__ import annotations

import asyncio
import functools
import itertools
from typing import Protocol

import attrs
import pytest
import trio

import rpcnet
from rpcnet._core.calls.framing import FrameKind
from rpcnet.testing import current_environment, run

pytestmark = pytest.mark.traced


@rpcnet.service
class Jobs(Protocol):
    @rpcnet.rpc
    async def ping(self) -> None: ...


class WithoutJob(Jobs):
    def __init__(self, runs=None, seconds=0):
        self.runs, self.seconds = [] if runs is None else runs, seconds
        self.running = set()

    async def ping(self) -> None:
        pass


class Tidying(WithoutJob):
    @rpcnet.periodic(every=10)
    async def tidy(self):
        name = rpcnet.current_call().node.name
        self.runs.append((name, round(current_environment().wall_clock(), 1)))
        assert name not in self.running
        self.running.add(name)
        try:
            await trio.sleep(self.seconds)
        finally:
            self.running.remove(name)
        return object()  # which is ignored


class Everywhere(Tidying):
    @rpcnet.periodic(every=10, on="each")
    async def tidy(self):
        await super().tidy()


async def names_of_runs(service, seconds=30):
    service.runs.clear()
    await trio.sleep(seconds)
    return sorted(name for name, _ in service.runs)


@pytest.mark.slow
def test_the_oldest_node_that_has_the_method_runs_it_and_hands_it_on():
    service = Tidying()

    async def scenario(cluster):
        await cluster.start(2)
        await cluster.start(services=lambda _: [WithoutJob()])
        first, second, third = await cluster.start(3, services=lambda _: [service])
        await cluster.converged()
        assert await names_of_runs(service) == ["n3"] * 3
        assert [at % 10 for _, at in service.runs] == [0, 0, 0]
        await first.node.update_tags({"zone": "eu"})
        assert second.node.registry.get("n3").tags["rpcnet.periodic"] == "Jobs.tidy"
        await cluster.bounce(first)
        await cluster.converged()
        assert await names_of_runs(service) == ["n4"] * 3
        await cluster.crash(second)
        await trio.sleep(30)
        assert await names_of_runs(service) == ["n5"] * 3
        third.node.health.set_ready(False)
        await trio.sleep(2)
        assert await names_of_runs(service) == ["n3"] * 3
        await first.node.drain()
        await trio.sleep(2)
        assert await names_of_runs(service) == ["n5"] * 3

    run(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("kind", [Tidying, Everywhere])
def test_only_the_writable_side_of_a_partition_runs_it(kind, caplog):
    service = kind(seconds=1000)

    async def scenario(cluster):
        nodes = await cluster.start(5, services=lambda _: [service])
        await cluster.converged()
        everyone = {node.name for node in nodes}
        await trio.sleep(11)
        assert service.running == ({"n0"} if kind is Tidying else everyone)
        cluster.partition(nodes[:2], nodes[2:])
        await trio.sleep(40)
        assert service.running == ({"n2"} if kind is Tidying else {"n2", "n3", "n4"})
        assert caplog.text.count("Jobs.tidy does not run on this node, which has no quorum") == 2
        cluster.repair()
        await cluster.converged(within=120)
        await trio.sleep(40)
        assert service.running == ({"n2"} if kind is Tidying else everyone)  # n0 waits for the end of that run.

    run(scenario)


@pytest.mark.slow
def test_a_node_that_is_still_joining_does_not_run_it():
    service = Tidying()

    async def scenario(cluster):
        config = attrs.evolve(rpcnet.NodeConfig.lan(), join="background", join_timeout=60)
        await cluster.start(services=lambda _: [service], seeds=["10.9.9.9:7946"], config=config)
        assert await names_of_runs(service, 59) == []
        await trio.sleep(1)
        assert await names_of_runs(service) == ["n0"] * 3

    run(scenario)


def test_runs_do_not_overlap_and_missed_times_are_skipped():
    service = Tidying(seconds=25)

    async def scenario(_):
        async with rpcnet.Server([service]) as server:
            await trio.sleep(100)
            with trio.fail_after(11):
                await server.drain()
            assert not service.running

    run(scenario)
    assert {round(b - a) for (_, a), (_, b) in itertools.pairwise(service.runs)} == {30}


@pytest.mark.medium
@pytest.mark.parametrize("drains_first", [False, True])
@pytest.mark.parametrize("seconds", [8, 1000])
def test_a_stop_gives_a_run_the_drain_timeout_and_warns_if_it_is_cut(seconds, drains_first, caplog):
    service = Tidying(seconds=seconds)

    async def scenario(_):
        async with rpcnet.Node(services=[service]) as node:
            await trio.sleep(10.1 - current_environment().wall_clock() % 10)
            begun = trio.current_time()
            if drains_first:
                await node.drain()
        assert trio.current_time() - begun == pytest.approx(min(seconds, 10), abs=0.5)

    run(scenario)
    warning = "the run of Jobs.tidy is cancelled, because it did not end within drain_timeout"
    assert (len(service.runs), caplog.messages) == (1, [warning] * (seconds > 10))


@pytest.mark.slow
def test_a_run_that_hangs_causes_a_warning_every_ten_minutes(caplog):
    async def scenario(_):
        async with rpcnet.Server([Tidying(seconds=10_000)]):
            await trio.sleep(640)
            assert len(caplog.messages) == 2
            assert "runs of Jobs.tidy are skipped, because one has not ended after 10.00 s" in caplog.messages[0]

    run(scenario)


def test_a_run_is_cancelled_after_its_timeout_and_the_next_one_happens(caplog):
    class Limited(Tidying):
        @rpcnet.periodic(every=10, timeout=3)
        async def tidy(self):
            await super().tidy()

    async def scenario(_):
        async with rpcnet.Node("a", services=[service := Limited(seconds=1000)]):
            await trio.sleep(0.5)
            assert await names_of_runs(service) == ["a"] * 3

    run(scenario)
    [message] = set(caplog.messages)
    assert message.startswith("a run of Jobs.tidy has failed: DeadlineExceeded")


@pytest.mark.slow
def test_the_next_node_waits_for_the_run_of_a_draining_one():
    service = Tidying(seconds=25)

    async def scenario(cluster):
        first, _ = await cluster.start(2, services=lambda _: [service], config=rpcnet.NodeConfig(drain_timeout=60))
        await trio.sleep(11)
        await first.node.drain()
        assert [name for name, _ in service.runs] == ["n0"]
        assert await names_of_runs(service, 10) == ["n1"]

    run(scenario)


@pytest.mark.medium
@pytest.mark.parametrize("drift", [-0.05, 0.05])
def test_a_drifting_clock_neither_repeats_nor_drops_runs(drift):
    service = Tidying()

    async def scenario(cluster):
        [node] = await cluster.start(services=lambda _: [service])
        cluster.set_clock_skew(node, drift=drift)
        assert 18 <= len(await names_of_runs(service, 200)) <= 22

    run(scenario)


@pytest.mark.slow
def test_a_cancelled_run_that_goes_on_is_not_overlapped():
    class Stubborn(Tidying):
        async def tidy(self):
            with trio.CancelScope(shield=True):
                await super().tidy()

    service = Stubborn(seconds=100)

    async def scenario(cluster):
        first, *others = await cluster.start(3, services=lambda _: [service])
        await trio.sleep(15)
        cluster.partition(first, others)
        await trio.sleep(30)
        cluster.repair()
        await trio.sleep(55)
        assert [name for name, _ in service.runs] == ["n0", "n1"]
        await trio.sleep(60)
        assert [name for name, _ in service.runs] == ["n0", "n1", "n0"]

    run(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("delay", [1, 9, 10.2, 24.9])
def test_a_run_finishes_before_its_method_is_handed_over(delay, caplog):
    service = Tidying(seconds=25)

    async def scenario(cluster):
        first, _ = await cluster.start(2, services=lambda _: [service])
        await trio.sleep(10 - current_environment().wall_clock() % 10 + delay)
        first.node.health.set_ready(False)
        await trio.sleep(32 - delay)
        assert [name for name, _ in service.runs] == ["n0", "n1"]
        assert service.runs[1][1] - service.runs[0][1] == pytest.approx(30)
        assert "rpcnet.running" not in first.node.registry.get("n0").tags

    run(scenario)
    assert "is cancelled" not in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize("cause", ["late handover", "pause"])
def test_of_two_nodes_that_run_a_method_only_the_chosen_one_goes_on(cause):
    service = Tidying(seconds=1000)

    async def scenario(cluster):
        first, *_ = await cluster.start(3, services=lambda _: [service])
        await trio.sleep(10 - current_environment().wall_clock() % 10 + 9.9)
        if cause == "pause":
            cluster.pause(first)
            await trio.sleep(22)
            cluster.resume(first)
        else:
            # The next run is due before the announcement of the running one arrives.
            await trio.sleep(0.05)
            first.node.health.set_ready(False)
        await trio.sleep(5)
        assert [name for name, _ in service.runs] == ["n0", "n1"]
        assert service.running == ({"n0"} if cause == "pause" else {"n1"})

    run(scenario)


def hiding(method):
    def wrapper(self):
        return method(self)

    return wrapper


def passing(method):
    return functools.wraps(method)(hiding(method))


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["plain", "trio", "wrapped", "asyncio"])
def test_a_run_is_a_call_with_middleware_metrics_and_a_log(kind, caplog):
    seen, passed = [], []

    def plain(self):
        call = rpcnet.current_call()
        seen.append((call.method, call.is_periodic, call.peer.name, call.peer.is_member, call.node.name))
        if len(seen) < 3:
            raise [KeyError("lost"), rpcnet.NotFound("no folder")][len(seen) - 1]

    async def in_task(self):
        await (asyncio if kind == "asyncio" else trio).sleep(1)
        plain(self)

    @rpcnet.service(asyncio=kind == "asyncio")
    class Only:
        job = rpcnet.periodic(every=10)({"plain": plain, "wrapped": passing(in_task)}.get(kind, in_task))

    async def middleware(call, proceed):
        passed.append(call.arguments)
        return await proceed()

    async def scenario(_):
        for chain in ([], [middleware]):
            seen.clear()
            async with rpcnet.Node("a", services=[Only()], middleware=chain) as node:
                node.measure_calls()
                while len(seen) < 4:  # noqa: ASYNC110 - in virtual time
                    await trio.sleep(2)
                await trio.sleep(1)
                statuses = node.statistics().served["Only.job"].statuses
                assert {status.name: n for status, n in statuses.items()} == {"INTERNAL": 1, "NOT_FOUND": 1, "OK": 2}
            assert seen == [("Only.job", True, "a", True, "a")] * 4

    run(scenario)
    assert passed == [{}] * 4
    assert "KeyError: 'lost'" in caplog.text
    assert "a run of Only.job has failed: NotFound: no folder" in caplog.messages


def test_around_calls_surrounds_a_run_although_no_other_method_is_plain():
    class Surrounded(WithoutJob):
        @rpcnet.around_calls
        async def nothing_around_tasks(self):
            yield

        @rpcnet.around_calls
        def connection(self):
            self.runs.append("open")
            yield
            self.runs.append("close")

        @rpcnet.periodic(every=10)
        def tidy(self):
            self.runs.append("tidy")

    async def scenario(_):
        async with rpcnet.Server([service := Surrounded()]):
            await trio.sleep(11)
        assert service.runs[:3] == ["open", "tidy", "close"]

    run(scenario)


def test_nobody_else_can_see_or_call_it():
    service = Tidying(seconds=0)

    async def scenario(cluster):
        async with (
            rpcnet.Node("a", services=[service], security=cluster.security) as node,
            rpcnet.connect(node.address, security=cluster.security) as connection,
        ):
            assert not hasattr(connection.stub(Tidying), "tidy")
            reflection = connection.stub(rpcnet.Reflection)
            assert list((await reflection.describe("Jobs"))["methods"]) == ["ping"]
            with pytest.raises(rpcnet.Unimplemented):
                await connection.call("Jobs.tidy")
            await node.stub(Jobs).ping()
            [number] = node._assembly.table.periodic
            own = node._assembly.endpoint.session(node.address, "a")  # even the node's own connection is refused
            with pytest.raises(rpcnet.Unimplemented, match=f"no method has the number {number}"):
                await own.call(FrameKind.CALL, number, b"\x80", 0)
            assert service.runs == []

    run(scenario)


def test_a_wrong_declaration_is_rejected():
    def rejects(message):
        return pytest.raises(rpcnet.ConfigError, match=message)

    def job(self): ...

    def needs(self, folder): ...

    def generator(self):
        yield

    with rejects(r"job: write @periodic\(every=60\)"):
        rpcnet.periodic(job)
    for every in (None, 0, "60", True, float("nan"), float("inf")):
        with rejects("job: every = .*: must be a number from 0.01"):
            rpcnet.periodic(every=every)(job)
    with rejects("job: timeout = 0: must be a number from 0.01"):
        rpcnet.periodic(every=1, timeout=0)(job)
    with rejects("job: on = 'all': must be 'one' or 'each'"):
        rpcnet.periodic(every=1, on="all")(job)
    with rejects("needs: a periodic method is called with self alone"):
        rpcnet.periodic(every=1)(needs)
    with rejects("generator: a periodic method cannot be a generator"):
        rpcnet.periodic(every=1)(generator)
    with rejects("ping: @periodic must be its only decorator of rpcnet"):
        rpcnet.periodic(every=1)(Jobs.ping)
    with rejects("Both.job: a method cannot be both periodic and an rpc"):

        @rpcnet.service
        class Both:
            @rpcnet.rpc
            @rpcnet.periodic(every=1)
            def job(self): ...

    for decorator, message in ((hiding, "another decorator hides @periodic"), (staticmethod, ".* not be staticmethod")):
        with rejects(f"Hidden.job: {message}"):

            @rpcnet.service
            class Hidden:
                @decorator
                @rpcnet.periodic(every=1)
                def job(self): ...

    class Overriding(Tidying):
        def tidy(self, folder): ...

    with rejects("Overriding.tidy: a periodic method is called with self alone"):
        rpcnet.Server([Overriding()])
