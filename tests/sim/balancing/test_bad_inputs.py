"""Invalid inputs and short outages do not make a healthy farm slower, and fail none of its good jobs."""

from collections import Counter
from contextlib import asynccontextmanager, suppress
from math import inf

import pytest
import trio

import rpcnet
from campaign.farms import SELDOM_PROBES
from rpcnet._clients.jobs.job_places import JobPlaces
from rpcnet.testing import run


class Site:
    def __init__(self, *slots, idempotent=True, spared=None, fills_disk=None):
        """An outage spares the nodes with as many slots as ``spared``. The job ``fills_disk`` breaks its node."""
        self.slots, self.idempotent, self.spared, self.fills_disk = slots, idempotent, spared, fills_disk
        self.runs, self.down_from, self.down_until = Counter(), 0.0, 0.0
        self.fails_once, self.nodes = (), []

    def service(self, slots):
        site = self

        @rpcnet.service
        class Sweep:
            is_full = False

            @rpcnet.rpc(idempotent=site.idempotent, concurrency=slots)
            async def fit(self, item: tuple[int, float, bool]) -> float:
                number, seconds, is_valid = item
                site.runs[number] += 1
                if site.down_from <= trio.current_time() < site.down_until and slots != site.spared:
                    raise OSError("the database is down")
                if number in site.fails_once and site.runs[number] == 1:
                    raise OSError("the connection was reset")
                if self.is_full:
                    raise OSError("the disk is full")
                await trio.sleep(seconds)
                self.is_full = number == site.fills_disk
                if not is_valid:
                    raise OSError("an invalid input")
                return trio.current_time() - site.began

        return Sweep

    @asynccontextmanager
    async def stub(self, cluster, call_timeout=None, **options):
        for slots in self.slots:
            [node] = await cluster.start(1, services=lambda _, n=slots: [self.service(n)()], config=SELDOM_PROBES)
            self.nodes.append(node)
        await cluster.converged(within=300)
        async with rpcnet.connect_cluster([node.address], security=cluster.security, **options) as client:
            self.client, self.began = client, trio.current_time()
            yield client.stub(self.service(1), timeout=call_timeout)

    def play(self, jobs, *, outage=0, outage_at=0, **options):
        """Return when each job has ended, or its error, given its seconds and whether it is valid."""

        async def scenario(cluster):
            async with self.stub(cluster, **options) as stub:
                self.down_from, self.down_until = self.began + outage_at, self.began + outage_at + outage
                items = [(number, *job) for number, job in enumerate(jobs)]
                async with rpcnet.scatter(stub.fit, items, return_errors=True) as results:
                    outcomes.extend([each async for each in results])
                self.took = trio.current_time() - self.began

        outcomes = []
        run(scenario, limit=10_000, max_trace_entries=10, allow_errors=(OSError,))
        return outcomes


@pytest.mark.slow
def test_retries_that_wait_for_a_long_job_hold_up_no_new_jobs_and_are_logged(caplog):
    outcomes = Site(1, 1, 1).play([(60, True), *[(0, False)] * 70, *[(2, True)] * 10])
    assert max(outcomes[-10:]) < 15
    assert "a job of Sweep.fit has failed on" in caplog.text


@pytest.mark.slow
def test_inputs_that_fail_late_do_not_queue_for_the_smallest_machine():
    site = Site(12, 1)
    site.play([(2, number % 4 > 0) for number in range(120)])
    assert site.took < 1.4 * (120 + 30) * 2 / 13
    assert set(site.runs.values()) == {1, 2}


@pytest.mark.parametrize(("attempts", "runs"), [(3, 2), (4, 4)])
def test_only_a_policy_with_more_attempts_than_the_default_uses_them_on_tried_nodes(attempts, runs):
    site = Site(1, 1)
    site.play([(0, False)], retry=rpcnet.RetryPolicy(max_attempts=attempts))
    assert site.runs[0] == runs


@pytest.mark.slow
@pytest.mark.parametrize("slots", [(12, 2), (2, 2, 2), (16, 16, 16, 16)])
def test_a_short_outage_during_a_long_job_loses_no_job(slots):
    outcomes = Site(*slots).play([(20, True), *[(1, True)] * max(60, 4 * sum(slots))], outage_at=1.5, outage=2)
    assert all(isinstance(each, float) for each in outcomes)


@pytest.mark.slow
@pytest.mark.parametrize(("invalid", "good", "seconds", "limit"), [(20, 4, 7, 11), (0, 49, 2, 18.5)])
def test_no_job_misses_its_deadline_because_of_a_cooldown(invalid, good, seconds, limit):
    async def call(stub, number):
        with trio.fail_after(limit if number >= invalid else inf), suppress(rpcnet.Internal):
            done.append(await stub.fit((number, seconds, True) if number >= invalid else (number, 0, False)))

    async def scenario(cluster):
        async with site.stub(cluster) as stub, trio.open_nursery() as nursery:
            await stub.fit((-1, 2, True))
            nursery.start_soon(stub.fit, (-1, 19, True))
            await trio.sleep(1)
            site.fails_once = range(invalid + good)
            for number in site.fails_once:
                nursery.start_soon(call, stub, number)
                await trio.sleep(0.0001)

    site, done = Site(4, 4), []
    run(scenario, limit=10_000, allow_errors=(OSError,))
    assert len(done) == good


@pytest.mark.slow
def test_invalid_inputs_at_the_end_of_a_batch_do_not_make_it_wait_for_a_recovery():
    site = Site(2, 2, 2)
    site.play([(3, True), *[(2, True)] * 5, *[(0, False)] * 30])
    assert site.took < 3.5


@pytest.mark.slow
def test_a_broken_node_does_not_start_the_timeouts_of_a_whole_batch():
    outcomes = Site(1, 2, spared=2).play([(3, True)] * 30, outage=1000, call_timeout=18)
    assert all(isinstance(each, float) for each in outcomes)


@pytest.mark.slow
def test_the_slots_of_a_broken_node_do_not_count_under_a_timeout():
    outcomes = Site(12, 1, spared=1).play([(3, True)] * 50, outage=1000, call_timeout=18)
    assert all(isinstance(each, float) for each in outcomes[16:])  # the first ones were taken before the cross-check


@pytest.mark.slow
def test_retries_hold_up_no_new_jobs_under_a_generous_timeout():
    jobs = [(60, True), *[(2, True)] * 2, *[(0, False)] * 30, *[(2, True)] * 10]
    assert max(Site(1, 1, 1).play(jobs, call_timeout=600)[-10:]) < 20


@pytest.mark.slow
def test_a_patient_policy_outlasts_an_outage():
    policy = rpcnet.RetryPolicy(max_attempts=10, initial_backoff=2, max_backoff=30)
    outcomes = Site(4, 4).play([(1, True)] * 30, outage=5, retry=policy)
    assert all(isinstance(each, float) for each in outcomes)


@pytest.mark.slow
@pytest.mark.parametrize("slots", [(8, 1), (4, 4, 1)])
@pytest.mark.parametrize(("outage", "most_seconds"), [(1, 25), (1000, 90)])
def test_a_node_that_has_failed_the_whole_batch_is_tried_again_without_a_loss(slots, outage, most_seconds):
    site = Site(*slots, spared=1)
    outcomes = site.play([(2, True)] * 40, outage=outage)
    assert all(isinstance(each, float) for each in outcomes)
    assert site.took < most_seconds  # the small node alone needs 80 s


@pytest.mark.slow
@pytest.mark.parametrize("nodes", [2, 5])
def test_a_node_that_breaks_while_invalid_inputs_pause_all_others_does_not_fail_the_batch(nodes):
    jobs = [*[(0, False)] * nodes, (3, True), *[(0, False)] * 80, *[(0.1, True)] * 100]
    outcomes = Site(*[1] * nodes, idempotent=False, fills_disk=nodes).play(jobs)
    assert sum(isinstance(each, float) for each in outcomes[-100:]) >= 85


@pytest.mark.medium
def test_the_first_batch_of_a_client_starts_with_its_first_items():
    site = Site(2)
    site.play([(0.1, True)] * 20)
    assert set(list(site.runs)[:2]) == {0, 1}


@pytest.mark.slow
@pytest.mark.parametrize("is_length_known", [False, True])
def test_no_job_misses_its_deadline_because_a_healthy_node_pauses(is_length_known):
    async def scenario(cluster):
        async with site.stub(cluster) as stub, trio.open_nursery() as nursery:
            for _ in range(8 * is_length_known):
                await stub.fit((0, 1, True))
            nursery.start_soon(stub.fit, (1, 200, True))
            await trio.sleep(1)
            for _ in range(8):
                with pytest.raises(rpcnet.Internal):
                    await stub.fit((2, 0, False))
            with trio.fail_after(4):
                await stub.fit((3, 1, True))
            nursery.cancel_scope.cancel()

    site = Site(1, 1, idempotent=False)
    run(scenario, limit=10_000, allow_errors=(OSError,))


@pytest.mark.slow
@pytest.mark.parametrize("invalid", [0, 6])
def test_a_node_that_has_failed_the_whole_batch_does_not_wait_for_a_cross_check_behind_a_long_job(invalid):
    async def scenario(cluster):
        async with site.stub(cluster) as stub, trio.open_nursery() as nursery:
            await stub.fit((-1, 1, True))
            site.down_until = trio.current_time() + 2
            nursery.start_soon(stub.fit, (-2, 100, True))
            await trio.sleep(1)
            items = [(number, 1, number >= invalid) for number in range(40)]
            async with rpcnet.scatter(stub.fit, items, return_errors=True) as results:
                ends.extend([each async for each in results])

    site, ends = Site(8, 1, spared=1), []
    run(scenario, limit=10_000, max_trace_entries=10, allow_errors=(OSError,))
    assert max(ends[invalid:]) < 40


@pytest.mark.slow
def test_retries_in_a_cooldown_run_on_the_node_that_replaces_all_others():
    async def call(stub, number):
        with suppress(rpcnet.Internal):
            done.append(await stub.fit((number, 1, True)))

    async def scenario(cluster):
        [seed] = await cluster.start(1, config=SELDOM_PROBES)
        async with site.stub(cluster) as stub, trio.open_nursery() as nursery:
            await stub.fit((-1, 2, True))
            nursery.start_soon(stub.fit, (-1, 9, True))
            await trio.sleep(1)
            site.down_until = inf
            for number in range(9):
                nursery.start_soon(call, stub, number)
            await trio.sleep(0.5)
            held = site.client.statistics().waiting_reasons["backoff"]  # the first failures have revealed the outage
            for node in site.nodes:
                nursery.start_soon(cluster.stop, node)
            await trio.sleep(2)
            await cluster.start(1, services=lambda _: [site.service(2)()], seeds=[seed.address])
        assert len(done) == held > 6

    site, done = Site(4, 4, spared=2), []
    run(scenario, limit=10_000, allow_errors=(OSError,))


@pytest.mark.medium
def test_a_backoff_ends_with_its_client(monkeypatch):
    async def without_jitter(places, request, _, back_off=JobPlaces.back_off):
        await back_off(places, request, 60)

    async def call(stub):
        with pytest.raises(rpcnet.Unavailable, match="has stopped"):
            await stub.fit((0, 0, False))

    async def scenario(cluster):
        async with trio.open_nursery() as nursery, site.stub(cluster) as stub:
            nursery.start_soon(call, stub)
            while "backoff" not in site.client.statistics().waiting_reasons:  # noqa: ASYNC110 - there is no event
                await trio.sleep(0.001)
        assert trio.current_time() - site.began < 2

    monkeypatch.setattr(JobPlaces, "back_off", without_jitter)
    site = Site(1, 1)
    run(scenario, limit=10_000, allow_errors=(OSError,))


@pytest.mark.slow
def test_retries_are_not_refused_as_late_while_a_large_node_may_be_repaired_in_time():
    jobs = [(10 + number * 7 % 19, True) for number in range(39)]
    outcomes = Site(12, 1, spared=1).play(jobs, outage_at=18, outage=60, call_timeout=130)
    assert [each for each in outcomes if isinstance(each, Exception)] == []
