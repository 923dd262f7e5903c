"""With default settings, an overloaded node answers nearly its capacity in time, and refuses the rest early.

Handlers take the seconds that they are given. Computing is a jump of the clock, which stops the callers too: their
calls then arrive together, as from the buffer of a socket.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager
from random import Random
from typing import Any

import attrs
import pytest
import trio
from trio.testing import MockClock

import rpcnet
from rpcnet._simulator.net.memory_threads import run_plain
from rpcnet._util.concurrency.threads import set_thread_runner
from rpcnet.testing import SimulatedCluster, run

pytestmark = pytest.mark.traced

TIMEOUT = 2.0
CAPACITY = 20
SECONDS = {"compute": 0.05, "wait_and_compute": 0.05, "use_pool": 0.2, "in_thread": 0.4}
"""What a call of each method takes, so that the node manages ``CAPACITY`` per second with ``THREADS``."""
THREADS = 8


def compute(seconds: float) -> None:
    clock = trio.lowlevel.current_clock()
    assert isinstance(clock, MockClock)
    clock.jump(seconds)


@rpcnet.service
class Work:
    def __init__(self) -> None:
        self.pool = trio.Semaphore(4)
        self.begun = 0
        self.put, self.jobs = trio.open_memory_channel[None](math.inf)

    @rpcnet.rpc
    async def compute(self, seconds: float) -> None:
        self.begun += 1
        compute(seconds)

    @rpcnet.rpc
    async def compute_little(self, seconds: float) -> None:
        self.begun += 1
        compute(seconds)

    @rpcnet.rpc
    async def wait_and_compute(self, seconds: float) -> None:
        self.begun += 1
        await trio.sleep(0.01)
        compute(seconds)

    @rpcnet.rpc
    async def use_pool(self, seconds: float) -> None:
        self.begun += 1
        async with self.pool:
            await trio.sleep(seconds)

    @rpcnet.rpc
    async def use_pool_little(self, seconds: float) -> None:
        await Work.use_pool(self, seconds)

    @rpcnet.rpc
    def in_thread(self, seconds: float) -> None:
        self.begun += 1

    @rpcnet.rpc
    def in_thread_little(self, seconds: float) -> None:
        self.begun += 1

    @rpcnet.rpc
    async def sleep(self, seconds: float) -> None:
        self.begun += 1
        await trio.sleep(seconds / 2)
        await trio.sleep(seconds / 2)

    @rpcnet.rpc
    async def next_job(self, seconds: float) -> None:
        await self.jobs.receive()

    @rpcnet.rpc
    def follow(self) -> Iterator[bytes]:
        while True:
            yield bytes(100_000)


async def thread_of_given_seconds(function: Callable[..., Any], *args: Any, limiter: Any = None) -> Any:
    return await run_plain(function, *args, seconds=args[-1][0], limiter=limiter)


@attrs.define
class Outcomes:
    answered: list[float] = attrs.field(factory=list)
    """How long each answered call took."""
    refused: list[float] = attrs.field(factory=list)
    late: int = 0

    async def call(self, method: Callable[[float], Awaitable[None]], seconds: float, due: float, within: float) -> None:
        with trio.move_on_at(due + within):
            try:
                await method(seconds)
            except rpcnet.ResourceExhausted as error:
                assert error.never_ran  # noqa: PT017
                self.refused.append(trio.current_time() - due)
                return
            except rpcnet.DeadlineExceeded:
                pass
            else:
                self.answered.append(trio.current_time() - due)
                return
        self.late += 1

    async def offer(
        self,
        method: Callable[[float], Awaitable[None]],
        seconds: float,
        rate: float,
        count: int,
        within: float = TIMEOUT,
    ) -> None:
        """Start calls at random times, whatever has become of the earlier ones."""
        due, rng = trio.current_time(), Random(count)
        async with trio.open_nursery() as nursery:
            for _ in range(count):
                if due > trio.current_time():
                    await trio.sleep_until(due)
                nursery.start_soon(self.call, method, seconds, due, within)
                due += rng.expovariate(rate) if rate < math.inf else 0


@asynccontextmanager
async def serving(
    cluster: SimulatedCluster, *middleware: Any, **settings: Any
) -> AsyncIterator[tuple[rpcnet.Server, Work, Any]]:
    set_thread_runner(thread_of_given_seconds)
    work, config = Work(), rpcnet.RpcConfig(**{"max_threads": THREADS, **settings})
    once = rpcnet.RetryPolicy(max_attempts=1)
    async with (
        rpcnet.Server([work], config=config, security=cluster.security, middleware=middleware) as server,
        rpcnet.connect(server.address, security=cluster.security, retry=once) as connection,
    ):
        yield server, work, connection.stub(Work)


@pytest.mark.parametrize("method", SECONDS)
@pytest.mark.slow
def test_at_three_times_its_capacity_a_node_answers_in_time_and_refuses_the_rest_early(method: str) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        async with serving(cluster) as (server, work, stub):
            during, after, begun = Outcomes(), Outcomes(), trio.current_time()
            await during.offer(getattr(stub, method), SECONDS[method], 3 * CAPACITY, 900)
            assert len(during.answered) >= 0.85 * CAPACITY * (trio.current_time() - begun)
            assert during.late < 0.05 * 900
            assert sum(seconds < TIMEOUT / 4 for seconds in during.refused) > 0.9 * len(during.refused)
            assert work.begun <= 900 - len(during.refused)
            assert server.statistics().shed_calls >= len(during.refused)
            await after.offer(getattr(stub, method), SECONDS[method], CAPACITY / 2, 40)
            assert len(after.answered) == 40

    run(scenario)


@pytest.mark.parametrize("method", ["compute", "use_pool", "in_thread"])
@pytest.mark.release
def test_an_expensive_method_does_not_crowd_out_a_cheap_one(method: str) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        async with serving(cluster) as (_, _, stub):
            expensive, cheap, begun = Outcomes(), Outcomes(), trio.current_time()
            async with trio.open_nursery() as nursery:
                nursery.start_soon(cheap.offer, getattr(stub, f"{method}_little"), SECONDS[method] / 100, 20, 300)
                await expensive.offer(getattr(stub, method), SECONDS[method], 3 * CAPACITY, 900)
            assert len(expensive.answered) >= 0.85 * CAPACITY * (trio.current_time() - begun)
            assert len(cheap.answered) >= 0.85 * 300

    run(scenario)


@pytest.mark.parametrize("method", ["compute", "in_thread"])
@pytest.mark.slow
def test_under_lasting_overload_the_answered_calls_hardly_wait(method: str) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        async with serving(cluster) as (_, _, stub):
            outcomes = Outcomes()
            await outcomes.offer(getattr(stub, method), SECONDS[method], 3 * CAPACITY, 600)
            assert max(outcomes.answered[-20:]) < SECONDS[method] + 0.5

    run(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("method", SECONDS)
def test_bursts_that_can_be_served_in_time_are_not_refused(method: str) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        async with serving(cluster) as (_, _, stub):
            outcomes = Outcomes()
            for _ in range(3):
                await outcomes.offer(getattr(stub, method), SECONDS[method], math.inf, 32)
                await trio.sleep(1)
            assert len(outcomes.answered) == 96

    run(scenario)


@pytest.mark.parametrize("method", ["compute", "in_thread"])
def test_a_burst_that_is_too_large_is_served_as_far_as_time_allows(method: str) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        async with serving(cluster) as (_, _, stub):
            outcomes = Outcomes()
            await outcomes.offer(getattr(stub, method), SECONDS[method], math.inf, 120)
            assert len(outcomes.answered) >= 32
            assert outcomes.late == 0
            assert max(outcomes.refused) < TIMEOUT / 2

    run(scenario)


@pytest.mark.parametrize("method", SECONDS)
@pytest.mark.slow
def test_calls_without_a_deadline_queue_beside_refused_ones(method: str) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        async with serving(cluster) as (_, _, stub):
            patient, hasty = Outcomes(), Outcomes()
            async with trio.open_nursery() as nursery:
                nursery.start_soon(patient.offer, getattr(stub, method), SECONDS[method], 2 * CAPACITY, 200, math.inf)
                await hasty.offer(getattr(stub, method), SECONDS[method], CAPACITY, 100)
            assert len(patient.answered) == 200
            assert hasty.refused

    run(scenario)


@pytest.mark.slow
def test_a_method_that_is_slow_without_a_queue_is_not_limited() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        async with serving(cluster) as (_, _, stub):
            outcomes = Outcomes()
            await outcomes.offer(stub.sleep, 0.01, 10, 20)
            await outcomes.offer(stub.sleep, 1.8, 10, 30)
            await outcomes.offer(stub.sleep, 1.8, 100, 300)
            assert len(outcomes.answered) == 350

    run(scenario)


@pytest.mark.slow
def test_long_polling_is_not_an_overload() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        async with serving(cluster) as (_, work, stub), trio.open_nursery() as nursery:
            outcomes = Outcomes()
            nursery.start_soon(outcomes.offer, stub.next_job, 0.0, 30, 240)
            for _ in range(80):
                await trio.sleep(0.1)
                work.put.send_nowait(None)
        assert outcomes.late
        assert not outcomes.refused

    run(scenario)


@pytest.mark.slow
def test_long_polls_in_threads_that_outlast_their_deadline_are_not_refused_while_threads_are_free() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        async with serving(cluster, max_threads=40) as (_, _, stub):
            outcomes = Outcomes()
            await outcomes.offer(stub.in_thread, TIMEOUT + 0.1, 8, 80)
            assert outcomes.late == 80

    run(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("method", ["compute", "in_thread"])
def test_a_burst_after_a_slow_start_is_not_refused(method: str) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        async with serving(cluster) as (_, _, stub):
            outcomes = Outcomes()
            for _ in range(10):
                await outcomes.offer(getattr(stub, method), 1.5, math.inf, 1)
            await outcomes.offer(getattr(stub, method), 0.02, math.inf, 60)
            assert len(outcomes.answered) == 70

    run(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("seconds", [0.1, 0.3])
def test_a_method_that_has_become_faster_is_not_taken_for_one_with_a_queue(seconds: float) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        async with serving(cluster, max_threads=40) as (_, _, stub):
            outcomes = Outcomes()
            await outcomes.offer(stub.in_thread, 1.0, 10, 40)
            await outcomes.offer(stub.in_thread, seconds, math.inf, 80)
            assert len(outcomes.answered) == 120

    run(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("method", SECONDS)
def test_the_refusal_of_late_calls_can_be_switched_off(method: str) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        async with serving(cluster, refuse_late_calls=False) as (_, _, stub):
            outcomes = Outcomes()
            await outcomes.offer(getattr(stub, method), SECONDS[method], 3 * CAPACITY, 200)
            assert outcomes.late
            assert not outcomes.refused

    run(scenario)


@pytest.mark.slow
def test_calls_that_wait_for_max_running_handlers_are_refused_in_time() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        async with serving(cluster, max_running_handlers=4) as (_, _, stub):
            outcomes, begun = Outcomes(), trio.current_time()
            await outcomes.offer(stub.sleep, 0.2, 3 * CAPACITY, 480)
            assert len(outcomes.answered) >= 0.85 * CAPACITY * (trio.current_time() - begun)
            assert outcomes.late < 10

    run(scenario)


@pytest.mark.parametrize("method", ["use_pool", "in_thread"])
@pytest.mark.release
def test_another_node_answers_the_calls_that_a_slow_one_refuses(method: str) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        set_thread_runner(thread_of_given_seconds)
        small, large = Work(), Work()
        large.pool = trio.Semaphore(100)
        for work, threads in ((small, THREADS), (large, 100)):
            config = rpcnet.NodeConfig(rpc=rpcnet.RpcConfig(max_threads=threads))
            nodes = await cluster.start(services=lambda _, work=work: [work], config=config)
        await cluster.converged()
        client, outcomes = rpcnet.ClusterClient(nodes[0].node, balancing=rpcnet.RoundRobin()), Outcomes()
        await outcomes.offer(getattr(client.stub(Work), method), SECONDS[method], 6 * CAPACITY, 720)
        assert len(outcomes.answered) > 0.9 * 720
        assert small.begun + large.begun <= 720
        assert large.begun > 2 * small.begun

    run(scenario)


# --- asyncio handlers


@rpcnet.service(asyncio=True)
class AsyncioWork(Work):
    def __init__(self) -> None:
        self.pool, self.begun = asyncio.Semaphore(4), 0

    async def wait_and_compute(self, seconds: float) -> None:
        self.begun += 1
        await asyncio.sleep(0.01)
        compute(seconds)

    async def use_pool(self, seconds: float) -> None:
        self.begun += 1
        async with self.pool:
            await asyncio.sleep(seconds)

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds / 2)
        await asyncio.sleep(seconds / 2)

    async def next_job(self, seconds: float) -> None:
        await asyncio.sleep(seconds)


async def pass_on(_: rpcnet.Call, proceed: rpcnet.Proceed) -> Any:
    return await proceed()


@pytest.fixture(params=["started-directly", "through-middleware"])
def in_asyncio(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Let the tests above use asyncio handlers."""
    original, middleware = serving, [pass_on] if request.param == "through-middleware" else []
    monkeypatch.setitem(globals(), "Work", AsyncioWork)
    monkeypatch.setitem(globals(), "serving", lambda cluster, **settings: original(cluster, *middleware, **settings))


@pytest.mark.release
@pytest.mark.usefixtures("in_asyncio")
@pytest.mark.parametrize("method", ["compute", "wait_and_compute", "use_pool"])
def test_asyncio_handlers_are_protected_in_the_same_way(method: str) -> None:
    test_at_three_times_its_capacity_a_node_answers_in_time_and_refuses_the_rest_early(method)
    test_bursts_that_can_be_served_in_time_are_not_refused(method)


@pytest.mark.release
@pytest.mark.usefixtures("in_asyncio")
def test_asyncio_handlers_are_limited_by_their_number_but_not_while_they_poll() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        async with serving(cluster) as (_, _, stub):
            polls = Outcomes()
            for seconds in (0.05, 1.9, 2.1):
                await polls.offer(stub.next_job, seconds, 20, 60)
            assert (len(polls.answered), polls.late) == (120, 60)

    run(scenario)
    test_calls_that_wait_for_max_running_handlers_are_refused_in_time()


@pytest.mark.slow
@pytest.mark.usefixtures("in_asyncio")
@pytest.mark.parametrize("in_asyncio", ["started-directly"], indirect=True)
def test_calls_of_asyncio_handlers_that_compute_wait_in_the_queue_of_the_node() -> None:
    test_a_burst_that_is_too_large_is_served_as_far_as_time_allows("compute")
    test_under_lasting_overload_the_answered_calls_hardly_wait("compute")


# --- a full thread pool


@asynccontextmanager
async def streams_on_all_threads(stub: Any) -> AsyncIterator[None]:
    async with stub.follow() as first, stub.follow() as second:
        await anext(first)
        await anext(second)
        yield


@pytest.mark.slow
@pytest.mark.parametrize(("queue_timeout", "seconds"), [(None, 30), (3, 3)])
def test_a_call_gives_up_when_streams_hold_all_threads(queue_timeout: float | None, seconds: float) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        async with serving(cluster, max_threads=2, queue_timeout=queue_timeout) as (_, _, stub):
            async with streams_on_all_threads(stub):
                begun = trio.current_time()
                with pytest.raises(rpcnet.ResourceExhausted, match=r"max_threads allows 2.*streams hold 2") as unary:
                    await stub.in_thread(0.0)
                assert trio.current_time() == pytest.approx(begun + seconds, abs=0.1)
                with pytest.raises(rpcnet.ResourceExhausted, match="queue_timeout") as stream:
                    async with stub.follow():
                        pytest.fail("the stream was accepted")
                with trio.fail_after(1), pytest.raises(rpcnet.ResourceExhausted, match="max_threads") as hasty:
                    await stub.in_thread(0.0)
                assert [caught.value.never_ran for caught in (unary, stream, hasty)] == [True] * 3
            await stub.in_thread(0.0)

    run(scenario)


@pytest.mark.slow
@pytest.mark.parametrize(("queue_timeout", "answered"), [(None, 3), (30, 1)])
def test_calls_wait_behind_long_unary_calls_unless_a_queue_timeout_is_set(
    queue_timeout: float | None, answered: int
) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        async with serving(cluster, max_threads=1, queue_timeout=queue_timeout) as (_, _, stub):
            outcomes = Outcomes()
            await outcomes.offer(stub.in_thread, 100.0, math.inf, 3, math.inf)
            assert (len(outcomes.answered), len(outcomes.refused)) == (answered, 3 - answered)

    run(scenario)


def test_middleware_sees_that_a_call_gets_no_thread_and_the_caller_that_it_never_ran() -> None:
    seen: list[rpcnet.Status] = []

    async def watch(call: rpcnet.ServerCall, proceed: Callable[[], Awaitable[object]]) -> object:
        try:
            return await proceed()
        except rpcnet.StatusError as error:
            seen.append(error.status)
            raise

    async def scenario(cluster: SimulatedCluster) -> None:
        async with serving(cluster, watch, max_threads=1, queue_timeout=0) as (_, _, stub):
            outcomes = Outcomes()
            await outcomes.offer(stub.in_thread, 1.0, math.inf, 2)
            assert (len(outcomes.answered), len(outcomes.refused)) == (1, 1)
        assert seen == [rpcnet.Status.RESOURCE_EXHAUSTED]

    run(scenario)


@pytest.mark.medium
@pytest.mark.parametrize("is_in_step", [True, False])
def test_the_log_names_a_plain_function_that_stops_the_event_loop(
    caplog: pytest.LogCaptureFixture, is_in_step: bool
) -> None:
    @rpcnet.service
    class Solver:
        @rpcnet.rpc
        def solve(self, seconds: float) -> None:
            if is_in_step:
                compute(5)  # as if it held the GIL

        @rpcnet.rpc
        def earlier(self, seconds: float) -> None: ...

    async def scenario(cluster: SimulatedCluster) -> None:
        [only] = await cluster.start(services=lambda _: [Solver()])
        set_thread_runner(thread_of_given_seconds)
        await only.node.stub(Solver).earlier(0.0)
        await trio.sleep(2)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(only.node.stub(Solver).solve, 2.0)
            await trio.sleep(1)
            if not is_in_step:
                compute(5)
        await trio.sleep(2)

    run(scenario)
    [warning] = [message for message in caplog.messages if "GIL" in message]
    assert warning.startswith("Solver.solve ran in a thread")
    assert "rpcnet run --workers" in warning
