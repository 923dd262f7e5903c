"""A call waits at its caller until some node can start it."""

import functools
import inspect
import os
from collections import Counter
from contextlib import nullcontext, suppress
from random import Random

import pytest
import trio
from _farms import Farm, Jobs, batch

import rpcnet
from rpcnet._core.calls.framing import FrameKind
from rpcnet._core.scheduling.messages import Demand
from rpcnet._net.rpc.server_session import ServerSession
from rpcnet.testing import run

pytestmark = pytest.mark.traced
slow = functools.partial(pytest.param, marks=pytest.mark.slow)
LIMITS = ["concurrency", slow("max_threads"), slow("max_running_handlers")]


def simulated(scenario):
    """Turn an async function whose first argument is a cluster into a test."""

    def test(**parameters):
        run(functools.partial(scenario, **parameters), seed=parameters.get("seed", 0))

    signature = inspect.signature(scenario)
    test.__signature__ = signature.replace(parameters=list(signature.parameters.values())[1:])
    return test


@pytest.mark.slow
@pytest.mark.parametrize("limit", LIMITS)
@simulated
async def test_callers_fill_machines_of_different_sizes_without_errors(cluster, limit):
    farm = await Farm.make(cluster, 6, 1, 1, callers=2, limit=limit, access_log=True)
    begun = trio.current_time()
    async with trio.open_nursery() as nursery:
        for number, caller in enumerate(farm.callers):
            nursery.start_soon(batch, caller.node.stub(Jobs).once, [1.0] * 16, 16 * number)
    assert trio.current_time() - begun < 1.1 * 4
    served = [Counter(worker.node.statistics().served["Jobs.once"].statuses) for worker in farm.workers]
    assert sum(served, Counter()) == {rpcnet.Status.OK: 32}
    assert len(farm.starts) == farm.starts.total() == 32
    for counts in (caller.node.client.statistics() for caller in farm.callers):
        assert (counts.retries, counts.failures, sum(each.failed for each in counts.per_node.values())) == (0, 0, 0)
    assert not any(worker.node.statistics().shed_calls for worker in farm.workers)


@pytest.mark.slow
@pytest.mark.parametrize("limit", LIMITS)
@simulated
async def test_a_machine_that_joins_takes_waiting_jobs_and_a_slow_one_takes_few(cluster, limit):
    farm = await Farm.make(cluster, 1, limit=limit)
    await farm.add(1, slowness=4)
    await cluster.converged()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(after, 3, farm.add, 6)
        assert await batch(farm.client.stub(Jobs).work, [4.0] * 23) < 1.1 * 16


@simulated
async def test_for_a_watcher_a_returned_call_is_neither_an_error_nor_a_further_attempt(cluster):
    farm, seen = await Farm.make(cluster, 1), []

    @rpcnet.hook
    def watch(call):
        call.watch_attempts(lambda attempt: lambda error: seen.append((attempt.number, error)))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(farm.client.stub(Jobs, node=next(iter(farm.workers)).name).once, 0, 1)
        await after(0.5, rpcnet.ClusterClient(farm.callers[0].node, middleware=[watch]).stub(Jobs).once, 1, 0)
    assert seen == [(1, None)] * 2


@simulated
async def test_a_call_whose_deadline_passes_just_before_it_gets_a_slot_does_not_keep_it(cluster):
    farm = await Farm.make(cluster, 1, refuse_late_calls=False)
    (worker,) = farm.workers
    stub = farm.client.stub(Jobs, node=worker.name, timeout=5)
    await stub.once(0, 0)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(stub.once, 1, 1.01)
        nursery.start_soon(after, 0.5, slow_down, cluster)  # so that the cancellation comes too late
        with trio.move_on_after(1):
            await after(0.1, stub.once, 2, 0)
    await stub.once(3, 0)
    assert list(farm.starts) == [0, 1, 3]


async def slow_down(cluster):
    cluster.set_latency(None, None, 0.05)


@pytest.mark.medium
@simulated
async def test_a_cancelled_upload_frees_the_slot_that_was_offered_for_it(cluster):
    farm = await Farm.make(cluster, 1, callers=2)
    once, other = (caller.node.stub(Jobs).once for caller in farm.callers)
    await once(0, 0)
    await other(0, 0)
    await slow_down(cluster)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(once, 1, 0, bytes(1_000_000))
        await trio.sleep(0.15)
        nursery.cancel_scope.cancel()
    assert await batch(other, [0], first=2) < 0.6
    assert list(farm.starts) == [0, 2]


async def after(seconds, function, *arguments):
    await trio.sleep(seconds)
    await function(*arguments)


@pytest.mark.slow
@pytest.mark.parametrize("limit", LIMITS)
@pytest.mark.parametrize("is_pinned", [False, True])
@simulated
async def test_a_call_without_a_deadline_waits(cluster, limit, is_pinned):
    farm = await Farm.make(cluster, 1, limit=limit)
    stub = farm.client.stub(Jobs, node=next(iter(farm.workers)).name if is_pinned else None)
    assert 200 <= await batch(stub.once, [100.0] * 2) < 201


@pytest.mark.parametrize("is_pinned", [False, slow(True)])
@simulated
async def test_queue_timeout_ends_the_wait_for_a_slot(cluster, is_pinned):
    farm = await Farm.make(cluster, 1, queue_timeout=1)
    stub = farm.client.stub(Jobs, node=next(iter(farm.workers)).name if is_pinned else None)
    with pytest.RaisesGroup(pytest.RaisesExc(rpcnet.ResourceExhausted, match="queue_timeout")):
        await batch(stub.once, [10.0] * 2)
    assert farm.starts.total() == 1


@pytest.mark.slow
@simulated
async def test_only_a_client_with_a_load_limit_waits_for_method_limits(cluster):
    farm = await Farm.make(cluster, 1, 3, limit="method_limits")
    patient = rpcnet.ClusterClient(farm.callers[0].node, limit=rpcnet.LoadLimit(max_wait=60))
    assert await batch(patient.stub(Jobs).once, [2.0] * 12) < 6.5
    with pytest.RaisesGroup(rpcnet.ResourceExhausted):
        await batch(farm.client.stub(Jobs).once, [2.0] * 5)


@pytest.mark.medium
@pytest.mark.parametrize("limit", LIMITS)
@simulated
async def test_a_drain_hands_back_what_has_not_started_in_time(cluster, limit):
    farm = await Farm.make(cluster, 1, limit=limit)
    (worker,) = farm.workers
    pinned = rpcnet.ClusterClient(farm.callers[0].node, retry=rpcnet.RetryPolicy(max_attempts=1)).stub(
        Jobs, node=worker.name
    )

    async def expect_failure(job, never_ran):
        with pytest.raises(rpcnet.Unavailable) as caught:
            await pinned.once(job, 13)
        assert caught.value.never_ran == never_ran

    async with trio.open_nursery() as nursery:
        nursery.start_soon(expect_failure, 0, False)
        nursery.start_soon(after, 1, expect_failure, 1, True)
        await after(2, cluster.stop, worker)
    assert farm.starts == {0: 1}


@pytest.mark.slow
@pytest.mark.parametrize("limit", LIMITS)
@pytest.mark.parametrize("why", ["alone", "large", "client", "key", "all stop", "pinned", "where", "no retry"])
@simulated
async def test_a_drain_finishes_the_calls_that_can_go_nowhere_else(cluster, limit, why):
    farm = await Farm.make(cluster, *[1] * (1 if why in ("alone", "large", "client", "key") else 2), limit=limit)
    worker = next(iter(farm.workers))
    await worker.node.update_tags({"first": "yes"})
    await trio.sleep(3)
    options = {"key": {"key": 1}, "pinned": {"node": worker.name}, "where": {"where": "first=yes"}}.get(why, {})
    retry = rpcnet.RetryPolicy(max_attempts=1) if why == "no retry" else None
    own = nullcontext(rpcnet.ClusterClient(farm.callers[0].node, retry=retry))
    async with (
        rpcnet.connect_cluster([worker.address], security=cluster.security) if why == "client" else own as client,
        trio.open_nursery() as nursery,
    ):
        for job in range(8):  # with more time, calls wait at their caller, and jobs wait there for a successor
            once = client.stub(Jobs, timeout=9 if job % 2 or limit == "concurrency" else None, **options).once
            nursery.start_soon(once, job, 0.7, bytes(100_000 * (why == "large")))
        await trio.sleep(0.3)
        for leaving in farm.workers if why == "all stop" else [worker]:
            nursery.start_soon(cluster.stop, leaving)
    assert farm.starts == dict.fromkeys(range(8), 1)


@pytest.mark.slow
@simulated
async def test_calls_that_the_last_worker_hands_back_wait_for_its_successor_without_a_retry(cluster):
    farm = await Farm.make(cluster, 1, limit="max_running_handlers")
    (worker,) = farm.workers
    client = rpcnet.ClusterClient(farm.callers[0].node, retry=rpcnet.RetryPolicy(max_attempts=1))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(batch, client.stub(Jobs, wait_for_worker=60).once, [3.0] * 10)
        await after(7, cluster.stop, worker)
        await farm.add(1)
    assert farm.starts == dict.fromkeys(range(10), 1)


@pytest.mark.slow
@pytest.mark.parametrize("limit", LIMITS)
@simulated
async def test_a_drain_hands_back_the_calls_that_another_node_can_take(cluster, limit):
    farm = await Farm.make(cluster, 1, 1, limit=limit)
    once = farm.client.stub(Jobs, key=1).once
    name = await once(-1, 0)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(after, 1, cluster.stop, next(each for each in farm.workers if each.name == name))
        await batch(once, [8.0] * 3)
    assert farm.starts.total() == 4


@pytest.mark.slow
@simulated
async def test_waiting_calls_finish_if_gossip_about_a_drain_overtakes_goaway(cluster, monkeypatch):
    farm, send = await Farm.make(cluster, 1, limit="max_threads"), ServerSession.send_goaway

    async def send_late(session):
        await trio.sleep(0.3)
        send(session)

    async with trio.open_nursery() as nursery:
        monkeypatch.setattr(ServerSession, "send_goaway", lambda session: nursery.start_soon(send_late, session))
        nursery.start_soon(after, 0.3, cluster.stop, *farm.workers)
        await batch(farm.client.stub(Jobs).once, [0.4] * 5)
    monkeypatch.undo()
    assert farm.starts.total() == 5


@pytest.mark.slow
@pytest.mark.parametrize("seconds", [0.005, 0.2])
@simulated
async def test_new_calls_do_not_prolong_a_drain_and_older_ones_succeed(cluster, seconds):
    farm, failed = await Farm.make(cluster, 1, limit="max_running_handlers"), []
    (worker,) = farm.workers

    async def keep_calling():
        with suppress(rpcnet.Unavailable, rpcnet.NoWorkers):
            while True:
                begun = trio.current_time()
                await client.stub(Jobs).once(0, seconds)
        failed.append(begun)

    async with (
        rpcnet.connect_cluster([worker.address], security=cluster.security) as client,
        trio.open_nursery() as nursery,
    ):
        for _ in range(12):
            nursery.start_soon(keep_calling)
        await trio.sleep(0.5)
        drained_at = trio.current_time()
        with trio.fail_after(4):
            await worker.node.drain()
    assert min(failed) >= drained_at


@pytest.mark.slow
@pytest.mark.parametrize("limit", LIMITS)
@simulated
async def test_calls_without_a_choice_starve_no_waiting_caller(cluster, limit):
    farm = await Farm.make(cluster, 1, callers=2, limit=limit)
    pinned = farm.callers[1].node.stub(Jobs, node=next(iter(farm.workers)).name)

    async def keep_calling():
        while True:
            await pinned.once(-1, 1)

    async with trio.open_nursery() as nursery:
        for _ in range(3):
            nursery.start_soon(keep_calling)
        await trio.sleep(1)
        assert await batch(farm.client.stub(Jobs).once, [1.0] * 5) < 16
        assert farm.starts[-1] >= 5
        nursery.cancel_scope.cancel()


@pytest.mark.medium
@simulated
async def test_nodes_count_each_waiting_call_once_until_it_is_cancelled(cluster):
    farm = await Farm.make(cluster, 1, 2)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(batch, functools.partial(farm.client.call_worker, "Jobs.once"), [10.0] * 20)
        await trio.sleep(1)
        counts = farm.client.statistics()
        assert farm.backlog() == counts.waiting == counts.waiting_calls["Jobs"] == counts.reported_calls["Jobs"] == 17
        nursery.cancel_scope.cancel()
    await trio.sleep(0.1)
    assert farm.backlog() == 0


@pytest.mark.slow
@simulated
async def test_large_arguments_and_requests_leave_only_for_a_free_slot(cluster):
    farm = await Farm.make(cluster, 1, callers=2)
    busy, stub = (caller.node.stub(Jobs) for caller in farm.callers)
    taken = []

    async def chat(stub, seconds):
        async def pauses():
            taken.append(seconds)
            yield seconds

        async with stub.chat(pauses()) as names:
            assert len([name async for name in names]) == 1

    async with trio.open_nursery() as nursery:
        nursery.start_soon(busy.once, 0, 3)
        nursery.start_soon(chat, busy, 3)
        nursery.start_soon(after, 1, stub.once, 1, 0, bytes(100_000))
        nursery.start_soon(after, 1, chat, stub, 0)
        await trio.sleep(2.5)
        assert next(iter(farm.workers)).node.statistics().active_calls == 2
        assert taken == [3]
    assert farm.starts[1] == 1


@pytest.mark.slow
@pytest.mark.untraced
@simulated
async def test_short_jobs_from_far_away_use_the_slots(cluster):
    farm = await Farm.make(cluster, 2, 1)
    cluster.set_latency(None, None, 0.02)
    await batch(farm.client.stub(Jobs).once, [0.005] * 60)
    used = 4 / await batch(farm.client.stub(Jobs).once, [0.005] * 2400)
    print(f"{used:.0%} of the slots")
    assert used > 0.9


@pytest.mark.slow
@pytest.mark.untraced
@pytest.mark.parametrize(
    ("limit", "seconds", "is_pinned"),
    [("concurrency", 0.1, False), ("concurrency", 0.1, True), ("max_threads", 2, False)],
)
@simulated
async def test_overload_is_refused_early_and_keeps_the_goodput(cluster, limit, seconds, is_pinned):
    farm = await Farm.make(cluster, 2, callers=2, limit=limit)
    (worker,), outcomes, rng = farm.workers, [], Random(1)

    async def call(stub):
        try:
            outcomes.append(await stub.once(0, seconds * rng.uniform(0.7, 1.3)))
        except rpcnet.StatusError as error:
            outcomes.append(error.status.name)

    stubs = [
        each.node.stub(Jobs, timeout=10 * seconds, node=worker.name if is_pinned else None) for each in farm.callers
    ]
    async with trio.open_nursery() as nursery:
        for _ in range(450):
            nursery.start_soon(call, rng.choice(stubs))
            await trio.sleep(rng.expovariate(6 / seconds))
    assert outcomes.count(worker.name) > 0.9 * 150
    assert outcomes.count("DEADLINE_EXCEEDED") < 25
    assert worker.node.statistics().shed_calls > 250


@pytest.mark.slow
@pytest.mark.parametrize("is_member", [False, True])
@simulated
async def test_a_batch_survives_an_outage_of_its_caller(cluster, is_member):
    farm = await Farm.make(cluster, 2, 2, 1)

    async def program():
        seeds = [farm.callers[0].address]
        async with rpcnet.Node(seeds=seeds) if is_member else rpcnet.connect_cluster(seeds) as client:
            await batch(client.stub(Jobs, timeout=3600).work, [2.0] * 30)
        done.set()

    done = trio.Event()
    caller = await cluster.spawn(program)
    await trio.sleep(5)
    cluster.partition(caller, [*farm.callers, *farm.workers])
    await trio.sleep(60)
    cluster.repair()
    with trio.fail_after(60):
        await done.wait()
    assert len(farm.starts) == 30


@pytest.mark.slow
@pytest.mark.parametrize("outage", [9, 12])  # the jobs fail after the repair, or before it
@simulated
async def test_jobs_that_lose_their_connection_do_not_all_queue_for_a_smaller_machine(cluster, outage):
    farm = await Farm.make(cluster, 8, 1)
    async with trio.open_nursery() as nursery:

        async def interrupt():
            cluster.partition(farm.callers[0], list(farm.workers))
            await trio.sleep(outage)
            cluster.repair()

        nursery.start_soon(after, 5, interrupt)
        assert await batch(farm.client.stub(Jobs).work, [20.0] * 18) < 90
    assert farm.starts.total() == 27


@pytest.mark.slow
@simulated
async def test_a_job_that_fails_on_an_idle_worker_waits_for_another(cluster):
    class Broken(Jobs):
        @rpcnet.rpc(concurrency=1)
        async def work(self, job, seconds, data=b""):
            raise rpcnet.Unavailable("no GPU")

    farm = await Farm.make(cluster, 1)
    await cluster.start(1, services=lambda _: [Broken()])
    await cluster.converged()
    client = rpcnet.ClusterClient(farm.callers[0].node, retry=rpcnet.RetryPolicy(max_attempts=2))
    await batch(client.stub(Jobs).work, [20.0] * 2)


@pytest.mark.slow
@simulated
async def test_waiting_jobs_end_if_no_worker_returns_or_their_node_stops(cluster):
    farm = await Farm.make(cluster, 1, callers=2)
    ended = {}

    async def call(caller):
        with pytest.raises((rpcnet.NoWorkers, rpcnet.Unavailable)):
            await after(1, caller.node.stub(Jobs).once, 1, 1)
        ended[caller] = trio.current_time() - begun

    begun = trio.current_time()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(farm.client.stub(Jobs).once, 0, 5)
        for caller in farm.callers:
            nursery.start_soon(call, caller)
        await after(2, cluster.stop, farm.callers[1])
        await cluster.stop(*farm.workers)
    assert ended[farm.callers[1]] < 5
    assert 120 < ended[farm.callers[0]] < 130


@pytest.mark.medium
@pytest.mark.parametrize("fault", ["unknown method", slow("ignored offers")])
@simulated
async def test_a_wrong_demand_holds_no_slot_of_a_busy_node(cluster, fault):
    farm = await Farm.make(cluster, 2, callers=2)
    (worker,) = farm.workers
    session = await farm.callers[1].node.client._host.endpoint.connect(worker.address, worker.name)
    entry = session.methods["Jobs", "once"]
    session.slots_of(entry).on_offer = lambda _: None
    session._send_demand(entry.number if fault == "ignored offers" else 999, Demand(1024))
    assert await batch(farm.client.stub(Jobs).once, [1.0] * 8) < 5.5
    assert session.is_closed == (fault == "unknown method")


@rpcnet.service
class Special:
    @rpcnet.rpc(concurrency=1, allow="trusted")
    async def secret(self, data: bytes) -> None: ...

    @rpcnet.rpc(concurrency=1)
    async def descend(self) -> None:
        await rpcnet.current_node().stub(Special).descend()


@simulated
async def test_a_forbidden_job_gets_its_error_and_a_recursive_one_a_warning(cluster, caplog):
    (worker,) = await cluster.start(1, services=lambda _: [Special()])
    stub = worker.node.stub(Special, timeout=2)
    with pytest.raises(rpcnet.PermissionDenied):
        await stub.secret(bytes(20_000))
    with pytest.raises(rpcnet.DeadlineExceeded):
        await stub.descend()
    assert caplog.text.count("Special.descend calls itself") == 1


@pytest.mark.medium
@simulated
async def test_a_full_node_keeps_no_slot_for_a_forbidden_tentative_call(cluster, monkeypatch):
    @rpcnet.service
    class Busy:
        @rpcnet.rpc
        async def wait(self, seconds: float) -> None:
            await trio.sleep(seconds)

    config, asked = rpcnet.NodeConfig(rpc=rpcnet.RpcConfig(max_running_handlers=1)), []
    monkeypatch.setattr(ServerSession, "ask_to_confirm", lambda _, call: asked.append(call))
    (worker,) = await cluster.start(1, services=lambda _: [Special(), Busy()], config=config)
    (caller,) = await cluster.start(1, seeds=[worker.address])
    await cluster.converged()
    with pytest.raises(rpcnet.PermissionDenied):
        await caller.node.stub(Special).secret(bytes(20_000))  # with a demand
    session = caller.node.client._caller._endpoint.session(worker.node.address, worker.name)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(caller.node.stub(Busy).wait, 2)
        await trio.sleep(1)
        with pytest.raises(rpcnet.PermissionDenied):
            await session.call(FrameKind.TENTATIVE_CALL, session.methods["Special", "secret"].number, b"\x81\x40", 0)
    assert not asked


@pytest.mark.parametrize("value", [0, -1, 1.5, True, "2", 10**7])
def test_an_invalid_concurrency_is_an_error_at_the_declaration(value):
    with pytest.raises(rpcnet.ConfigError, match=r"concurrency = .*: must be a whole number from 1"):
        rpcnet.rpc(concurrency=value)(lambda _: None)


@pytest.mark.slow
@pytest.mark.untraced
@pytest.mark.parametrize("seed", range(int(os.environ.get("FARM_SEEDS", "12"))))
@simulated
async def test_a_campaign_of_faults_loses_no_slot_and_starts_no_job_twice(cluster, seed):
    rng = Random(seed)
    farm = await Farm.make(
        cluster,
        *rng.choices([1, 2, 3], k=3),
        callers=3,
        limit=rng.choice(["concurrency"] * 2 + ["max_running_handlers", "max_threads"]),
    )
    callers, failed = list(farm.callers), []

    async def call(stub, job):
        await trio.sleep(rng.uniform(0, 15))
        with trio.move_on_after(rng.uniform(0, 5)) if job % 5 == 0 else nullcontext():
            try:
                await stub.once(job, rng.choice([0, 0.01, 1, 3]), bytes(rng.choice([0, 0, 0, 20_000])))
            except (rpcnet.StatusError, rpcnet.NoWorkers) as error:
                failed.append((job, getattr(error, "never_ran", True)))

    async def calls(caller, first):
        async with trio.open_nursery() as nursery:
            for job in range(first, first + 40):
                nursery.start_soon(call, caller.node.stub(Jobs), job)

    async def calls_until_killed(caller, first):
        with suppress(trio.BrokenResourceError) if caller is farm.callers[2] else nullcontext():
            await cluster.run_on(caller, calls, caller, first)

    with trio.fail_after(300):
        async with trio.open_nursery() as nursery:
            for number, caller in enumerate(callers):
                nursery.start_soon(calls_until_killed, caller, 100 * number)
            for _ in range(5):
                await after(rng.uniform(0, 3), disturb, cluster, farm, callers, rng)
    assert max(farm.starts.values()) == 1
    assert not any(farm.starts[job] for job, never_ran in failed if never_ran)
    await trio.sleep(70)
    assert farm.backlog() == 0
    assert await batch(farm.client.stub(Jobs).once, [5.0] * sum(farm.workers.values()), 1000) < 6


async def disturb(cluster, farm, callers, rng):
    worker, anyone = rng.choice(list(farm.workers)), rng.choice([*farm.workers, *callers])
    match rng.randrange(4):
        case 0:
            del farm.workers[worker]
            await rng.choice([cluster.kill, cluster.crash, cluster.stop])(worker)
            await farm.add(rng.randint(1, 3))
        case 1:
            cluster.pause(anyone)
            await trio.sleep(rng.choice([0.5, 3, 12]))
            cluster.resume(anyone)
        case 2:
            cluster.partition(anyone, [each for each in (*farm.workers, *callers) if each is not anyone])
            await trio.sleep(rng.choice([0.5, 3, 12]))
            cluster.repair()
        case _ if len(callers) == 3:
            await cluster.crash(callers.pop())


@pytest.mark.slow
@pytest.mark.parametrize("pause", [0, 1])
@simulated
async def test_a_handler_finishes_its_jobs_while_the_only_worker_drains(cluster, pause):
    @rpcnet.service
    class Whole:
        @rpcnet.rpc
        async def split(self) -> float:
            part = rpcnet.current_node().stub(Whole).part
            await batch(part, [0.1] * 2)
            await trio.sleep(pause)
            return await batch(part, [1.0] * 4)

        @rpcnet.rpc(concurrency=1)
        async def part(self, job: int, seconds: float) -> None:
            await trio.sleep(seconds)

    (caller,), (worker,) = await cluster.start(1), await cluster.start(1, services=lambda _: [Whole()])
    await cluster.converged()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(after, 0.5, worker.node.drain)
        assert await caller.node.stub(Whole).split() < 5


@pytest.mark.slow
@simulated
async def test_one_long_job_does_not_fail_a_batch_that_has_twice_the_time(cluster):
    work = (await Farm.make(cluster, 4)).client.stub(Jobs).work
    async with trio.open_nursery() as nursery:
        nursery.start_soon(work, -1, 23.3)
        await trio.sleep(1)
        with trio.fail_after(100):
            assert await batch(work, [1.0] * 170) < 50


@pytest.mark.slow
@pytest.mark.parametrize("limit", ["concurrency", "method_limits"])
@simulated
async def test_a_load_limit_without_a_queue_lets_large_arguments_use_the_free_slots(cluster, limit):
    farm = await Farm.make(cluster, 4, limit=limit)
    once = rpcnet.ClusterClient(farm.callers[0].node, limit=rpcnet.LoadLimit(max_waiting=0)).stub(Jobs).once
    await once(0, 0)
    assert await batch(once, [1.0] * 4, data=bytes(100_000)) < 1.2
    with trio.fail_after(0.1), pytest.RaisesGroup(rpcnet.ResourceExhausted):
        await batch(once, [1.0] * 5, data=bytes(100_000))
