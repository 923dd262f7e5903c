"""A broken worker process or a bad input costs only itself."""

import heapq
from collections import Counter
from random import Random

import pytest

from rpcnet._core.scheduling.process_soundness import LONGEST_PAUSE, ProcessSoundness

IDLE = {0: [], 1: []}


def run_pool(seed, attempts):
    """Run a batch on a random pool; return the lost good jobs, the broken slots, its seconds and their ideal."""
    draw, rules = Random(seed), ProcessSoundness()
    size, slots, jobs = draw.randint(2, 8), draw.choice([1, 1, 2]), range(100)
    work, to_fail = draw.choice([0.3, 2, 20]), draw.choice([0.002, 0.05, 0.2])
    breaks = {index: draw.choice([0, 3 * work]) for index in draw.sample(range(size), draw.randint(0, size // 2))}
    corrupt = draw.choice([(), range(10), range(40, 50), draw.sample(jobs, 10), jobs])
    seconds = [to_fail if job in corrupt else work * draw.uniform(0.5, 1.5) for job in jobs]
    waiting, running, runs, lost, now = list(jobs), [], Counter(), 0, 0.0
    while waiting or running:
        starts = {index: [each[1] for each in running if each[2] == index] for index in range(size)}
        used = Counter(each[2] for each in running)
        for job in list(waiting):
            if len(running) == size * slots:
                break
            barred = rules.barred(starts, job, now)
            if free := [index for index in starts if used[index] < slots and index not in barred]:
                index = min(free, key=lambda each: (used[each], each in rules.failures))
                fails = job in corrupt or now >= breaks.get(index, 1e9)
                heapq.heappush(running, (now + (to_fail if fails else seconds[job]), now, index, job, fails))
                used[index] += 1
                runs[job] += 1
                waiting.remove(job)
            elif not runs[job]:
                break
        now = min(now + max(work / 10, 0.1), running[0][0])  # an idle pool always takes a job
        if now == running[0][0]:
            _, began, index, job, fails = heapq.heappop(running)
            if not fails:
                rules.on_success(index, job, began, now)
                continue
            rules.on_failure(index, job if attempts > 1 else None, began, now)
            if runs[job] < attempts:
                waiting = sorted([*waiting, job])
            else:
                lost += job not in corrupt
    ideal = (sum(seconds) + (attempts - 1) * to_fail * len(corrupt)) / slots / (size - len(breaks)) + 1.5 * work
    return lost, len(breaks) * slots, now, ideal


@pytest.mark.parametrize(
    "pools", [pytest.param(40, marks=pytest.mark.slow), pytest.param(300, marks=pytest.mark.release)]
)
def test_random_pools_finish_their_good_jobs_in_time(pools):
    outcomes = [run_pool(seed, attempts=3) for seed in range(pools)]
    assert max(lost for lost, *_ in outcomes) <= 1
    assert sum(not lost for lost, *_ in outcomes) >= 0.95 * pools
    assert sum(seconds <= 1.3 * ideal + 10 for *_, seconds, ideal in outcomes) >= 0.95 * pools


@pytest.mark.slow
def test_pauses_bound_the_loss_of_jobs_that_are_not_repeated():
    for seed in range(50):
        lost, broken_slots, seconds, _ = run_pool(seed, attempts=1)
        assert lost <= broken_slots * (15 + seconds / LONGEST_PAUSE), seed


def fail(rules, index, times):
    """Fail jobs of 2 s one after another, until the time 0."""
    for end in range(2 - 2 * times, 2, 2):
        rules.on_failure(index, None, end - 2, end)
    return rules


@pytest.mark.parametrize(("times", "pause"), list(enumerate([0, 2, 6, 14, 30, 30], 1)))
def test_the_pause_doubles(times, pause):
    rules = fail(ProcessSoundness(), 0, times)
    rules.on_failure(0, None, -1, 0)  # together with the last one
    assert (rules.barred(IDLE, None, pause - 0.1), rules.barred(IDLE, None, pause)) == ([0], [])


def test_a_process_only_pauses_while_another_does_better():
    rules = fail(fail(fail(ProcessSoundness(), 0, 5), 1, 5), 2, 1)
    assert rules.barred({0: [], 2: []}, None, 5.0) == [0]
    assert rules.barred({0: [], 1: [-9.0, 1.1]}, None, 5.0) == []
    assert rules.barred({0: [], 1: [0.9]}, None, 5.0) == [0]
    rules.on_success(0, None, 4.0, 5.0)
    assert rules.barred(IDLE, None, 5.0) == [1]


def test_a_bad_input_prolongs_no_pause():
    rules = ProcessSoundness()
    for job in range(10):
        for index in IDLE:
            rules.on_failure(index, job, job, job + 1)
    assert rules.barred({**IDLE, 2: []}, None, 10) == []


def test_only_a_second_crash_keeps_a_job_from_the_successor():
    rules = ProcessSoundness()
    for barred in ([], [0]):
        rules.on_failure(0, 7, 0.0, 0.0, is_crash=True)
        assert rules.barred(IDLE, 7, 100.0) == barred
