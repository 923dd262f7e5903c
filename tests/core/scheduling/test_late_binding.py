"""The machines of callers and nodes against each other."""

from itertools import accumulate
from statistics import mean

import pytest
from _farm_model import Caller, Farm, Process, central_latencies


@pytest.mark.medium
def test_short_jobs_from_far_away_keep_the_slots_busy():
    farm = Farm(round_trip=0.04)
    farm.join(1)
    caller = Caller(farm)
    jobs = [farm.submit(caller, 0.005) for _ in range(600)]
    farm.run()
    assert 3 / max(job.ended_at for job in jobs) > 0.9


@pytest.mark.quick
def test_long_jobs_after_short_ones_do_not_stay_where_they_were_prefetched():
    farm = Farm()
    farm.join(1)
    caller = Caller(farm)
    jobs = [farm.submit(caller, seconds) for seconds in [0.0] * 20 + [5.0] * 9]
    farm.after(1, Process(), farm.join, 8)
    farm.run()
    assert max(job.ended_at for job in jobs) < 7


@pytest.mark.quick
def test_one_job_passes_the_batch_of_another_caller():
    farm = Farm()
    farm.join(2)
    busy = Caller(farm)
    batch = [farm.submit(busy, 1) for _ in range(40)]
    urgent = farm.submit(Caller(farm), 1, at=3.5)
    farm.run()
    assert urgent.ended_at < 5.1
    assert batch == sorted(batch, key=lambda job: job.ended_at)


@pytest.mark.quick
def test_a_paused_caller_holds_a_slot_only_for_a_moment():
    farm = Farm()
    farm.join(1)
    paused, other = Caller(farm), Caller(farm)
    jobs = {caller: [farm.submit(caller, 1) for _ in range(20)] for caller in (paused, other)}
    farm.run(until=0.5)
    paused.paused_until = 100
    farm.run()
    assert jobs[other][-1].ended_at < 23
    assert jobs[paused][-1].ended_at < 120


@pytest.mark.medium
@pytest.mark.parametrize("callers", [1, 4, 30])
def test_under_overload_calls_are_refused_and_the_slots_serve_others_in_time(callers):
    farm = Farm()
    farm.join(2)
    farm.join(2)
    clients = [Caller(farm) for _ in range(callers)]
    for number in range(900):  # three times the capacity
        farm.submit(farm.rng.choice(clients), farm.rng.uniform(0.35, 0.45), at=number / 30, timeout=3)
    farm.run()
    assert sum(job.outcome == "done" and job.ended_at <= job.deadline for job in farm.jobs) > 0.9 * 300
    assert all(job.ended_at < job.deadline for job in farm.jobs if job.outcome == "refused")


def test_one_call_asks_few_of_many_workers_and_soon_finds_the_only_idle_one():
    farm = Farm()
    for worker in [farm.join(1) for _ in range(200)]:
        worker.running = 1
    caller = Caller(farm)
    job = farm.submit(caller, 0)
    farm.run(until=0.09)
    assert len(caller.links) <= 2 + 32  # one has returned the call, and one is preferred
    next(worker for name, worker in farm.workers.items() if name not in caller.links).running = 0
    farm.run()
    assert job.ended_at < 3


@pytest.mark.slow
@pytest.mark.untraced
def test_a_thousand_workers_serve_twenty_callers_almost_like_a_central_queue():
    farm = Farm()
    for _ in range(1000):
        farm.join(1)
    callers = [Caller(farm) for _ in range(20)]
    for at in accumulate(farm.rng.expovariate(0.8 * 1000 / 0.1) for _ in range(8000)):
        farm.submit(farm.rng.choice(callers), farm.rng.expovariate(1 / 0.1), at)
    farm.run()
    ratio = mean(job.ended_at - job.made_at for job in farm.jobs) / mean(central_latencies(farm.jobs, 1000))
    print(f"mean latency {ratio:.2f}x, {farm.messages / len(farm.jobs):.0f} messages per job")
    assert ratio < 1.12


def disturb(farm, callers):
    rng = farm.rng
    worker, caller = rng.choice(list(farm.workers.values())), rng.choice(callers)
    match rng.randrange(7):
        case 0:
            worker.is_alive = False
            farm.after(2, Process(), farm.leave, worker)
        case 1:
            farm.leave(worker)
            worker.scheduler.forget_callers()
        case 2:
            farm.join(rng.randint(1, 4), rng.choice([1, 5]))
        case 3:
            process = rng.choice([worker, caller])
            process.paused_until = max(process.paused_until, farm.now + rng.choice([0.3, 3, 20]))
        case 4:
            caller.is_alive = caller is callers[0]
        case 5:
            caller.unreachable.add(worker.info.id)
            farm.after(5, Process(), caller.unreachable.clear)
        case _:
            for job in caller.jobs[::5]:
                caller.cancel(job)


@pytest.mark.parametrize("seed", range(30))
def test_faults_lose_no_slot_and_no_waiting_job(seed):
    farm = Farm(seed, round_trip=[0.001, 0.05][seed % 2])
    rng = farm.rng
    for _ in range(rng.randint(1, 12)):
        farm.join(rng.randint(1, 4))
    callers = [Caller(farm, limit=rng.choice([2, 1000]) if number else 1000) for number in range(rng.randint(1, 5))]
    for caller in callers:
        lengths = rng.choice([[0.002], [0.002, 2], [1]])
        caller.jobs = [farm.submit(caller, rng.choice(lengths), at=rng.choice([0, 4, 8])) for _ in range(40)]
    for _ in range(12):
        farm.after(rng.uniform(0, 10), Process(), disturb, farm, callers)
    farm.after(11, Process(), farm.join, 4)
    farm.run(until=400)

    assert max(job.starts for job in farm.jobs) == 1
    for job in (job for caller in callers if caller.is_alive for job in caller.jobs):
        assert job.outcome or (job.record.slots is not None and not job.link.worker.is_alive)
    workers = [farm.workers[node.id] for node in farm.usable]
    assert not any(worker.scheduler.is_contended for worker in workers)
    for _ in range(sum(worker.slots for worker in workers)):
        farm.submit(callers[0], 100, at=400)
    farm.run(until=402)
    assert all(worker.running == worker.slots for worker in workers)
