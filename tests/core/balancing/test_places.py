"""Which places get new jobs, and which get the retry of a failed one."""

import heapq
import math
from collections import Counter, defaultdict
from random import Random
from types import SimpleNamespace

import pytest

from rpcnet._clients.jobs.job_places import JobPlaces
from rpcnet._core.balancing.ejections import MAX_PAUSE, Ejection, Ejections, Reason
from rpcnet._core.balancing.places import Failure, Places
from rpcnet.events import NodeInfo, NodeState

ALL = "abcd"


class Farm:
    def __init__(self, **options):
        self.places = Places(**options)

    def fail(self, names, begun, seconds=1, **options):
        for name in names:
            self.places.failed(name, begun, begun + seconds, **options)

    def fail_one_job(self, names, begun, *, then_succeed_on=None):
        """Let the attempts of one job take a second each."""
        earlier = []
        for now, name in enumerate(names, begun):
            if earlier:
                self.places.repeats(earlier[-1])
            self.places.failed(name, now, now + 1, earlier)
            earlier.append(Failure(name, now))
        if then_succeed_on:
            self.places.repeats(earlier[-1])
            self.places.succeeded(then_succeed_on, now + 1, now + 2, earlier)

    def succeed(self, name, begun, seconds=1):
        self.places.succeeded(name, begun, begun + seconds)

    def usable(self, now, **running):
        self.due = self.places.review(ALL, running.items(), now)
        return "".join(name for name in ALL if self.places.paused.get(name, 1))

    def retry(self, tried, now=0, busy="", since=0):
        is_last = len(tried) > 1
        return "".join(self.places.for_retry(ALL, tried, since, now, is_last=is_last, is_busy=busy.__contains__))


@pytest.fixture
def farm():
    return Farm()


@pytest.fixture
def pool():
    return Farm(share_one_machine=True)


@pytest.mark.parametrize("kind", ["farm", "pool"])
def test_the_first_failure_costs_nothing_and_pauses_then_double_until_a_success(kind, request):
    farm = request.getfixturevalue(kind)
    farm.fail("a", 0)
    assert farm.usable(1) == "abcd"
    farm.fail("aaaa", now := 1)
    for pause in (1, 2, 4, 8, 16, 30, 30):
        assert (farm.usable(now + 1), farm.due) == ("bcd", now + 1 + pause)
        now = farm.due
        assert farm.usable(now) == "abcd"
        assert farm.usable(now, a=now) == "bcd"
        farm.fail("a", now)
    farm.succeed("a", now + 1)
    assert (farm.usable(now + 2), farm.due, farm.places.failing) == ("abcd", math.inf, {})


def test_a_place_passes_through_all_its_states(farm):
    def state(now, **running):
        farm.usable(now, **running)
        return place.state.name

    fail_first_attempts(farm, "a", 2, 0, seconds=10)
    place = farm.places.failing["a"]
    assert state(10) == "SUSPECT"
    farm.places.succeeded("b", 10, 11, [Failure("a", 0)])
    assert [state(11), state(20), state(20, a=20)] == ["PAUSED", "ON_TRIAL", "ON_TRIAL"]
    farm.fail("a", 20)
    assert [state(21), state(41), state(200), state(203, a=200)] == ["PAUSED", "ON_TRIAL", "SUSPECT", "HEALTHY"]


def test_only_a_job_that_began_after_the_failures_makes_a_place_healthy(farm):
    farm.fail("aa", 10)
    farm.succeed("a", 9, seconds=2)
    assert farm.usable(11, a=0) == farm.usable(13, a=12) == "bcd"
    assert farm.usable(14.1, a=12) == "abcd"
    farm.fail("a", 12, seconds=3)
    assert farm.usable(15) == "bcd"


def test_places_that_fail_together_do_not_pause_but_one_that_failed_before_does(farm):
    farm.fail("aa", 0, seconds=20)
    farm.succeed("b", 1)
    farm.fail("bbccdd", 20)
    assert farm.usable(21) == "bcd"


def test_a_place_that_hangs_gets_one_trial_however_long_that_takes(farm):
    farm.fail("aa", 0, 600, hangs=True)
    assert [farm.usable(629), farm.usable(630), farm.usable(1229, a=630)] == ["bcd", "abcd", "bcd"]
    assert farm.retry("bcd") == "bcd"


def test_a_place_whose_jobs_are_repeated_only_pauses_with_cross_check(farm):
    farm.fail("aa", 0, seconds=20)
    farm.places.repeats(Failure("a", 0))
    assert farm.usable(20) == "abcd"
    farm.fail_one_job("a", 21, then_succeed_on="b")
    farm.places.repeats(Failure("a", 21))
    assert farm.usable(30) == "bcd"
    farm.fail_one_job("ab", 30)
    assert farm.usable(33) == "abcd"


def test_an_earlier_run_of_failures_neither_gives_nor_needs_cross_check(farm):
    farm.fail("a", 0)
    farm.succeed("a", 1)
    farm.fail("aa", 2, seconds=20)
    farm.places.repeats(Failure("a", 0))
    assert farm.usable(24) == "bcd"
    farm.places.repeats(Failure("a", 2))
    farm.places.succeeded("b", 24, 25, [Failure("a", 0), Failure("b", 2)])
    assert farm.usable(25) == "abcd"


def test_the_last_attempts_of_bad_inputs_pause_no_place(farm):
    for begun in range(0, 30, 3):
        farm.fail_one_job("abc", begun)
    assert farm.usable(30) == "abcd"


def test_a_recovery_gives_the_other_places_a_trial(farm):
    farm.fail("aaabb", 0, seconds=10)
    assert farm.usable(10) == "cd"
    farm.succeed("b", 11)
    assert (farm.usable(12), farm.places.paused) == ("abcd", {"a": 1})


def test_a_place_that_does_best_but_keeps_failing_gives_the_others_extra_trials(farm):
    farm.fail("aabbcc", 0, seconds=20)
    farm.fail_one_job("c", 20, then_succeed_on="d")
    for now in (23, 25):
        farm.fail("ddddd", now - 1)
        assert farm.usable(now) == "d"
        farm.fail("d", now - 1)
        assert farm.usable(now) == "abd"
        farm.fail("ab", now)
    assert (farm.usable(26), farm.due) == ("d", 40)
    assert [farm.usable(45), farm.usable(46)] == ["cd", "abcd"]


def test_a_place_that_has_failed_more_jobs_than_the_best_one_gets_no_extra_trial(farm):
    farm.fail("aaaaaabbbbbcccccc", 0, seconds=20)
    farm.succeed("d", 20)
    assert farm.usable(21) == "d"
    farm.fail("dddddd", 21)
    assert farm.usable(22) == "bd"


def test_extra_trials_begin_anew_if_the_best_place_breaks_during_a_long_job(farm):
    farm.fail("aabbcc", 0, seconds=30)
    farm.succeed("d", 30)
    farm.fail("d" * 50, 31, seconds=0)
    assert farm.usable(31) == "d"
    assert farm.usable(32, d=31.5) == "abcd"
    farm.fail("abc", 32, seconds=0)
    farm.fail("d", 31.5)
    assert farm.usable(33) == "d"
    farm.fail("dddd", 33, seconds=0)
    assert farm.usable(33) == "abcd"


def test_a_trial_that_outlasts_failures_at_once_takes_the_place_of_the_last_usable_one(farm):
    farm.fail("aabbcc", 0, seconds=0.001)
    farm.succeed("d", 0)
    farm.fail("dd", 1, seconds=0.001)
    assert farm.usable(1.003, a=1.002) == "bcd"
    farm.fail("d", 1.004, seconds=0.001)
    assert farm.usable(1.005, a=1.002) == "abc"


def test_a_process_may_fail_as_often_as_one_that_has_recovered(pool):
    pool.fail("aabbbb", 0, seconds=10)
    pool.succeed("b", 11)
    pool.usable(12)
    pool.fail("aa", 12)
    assert pool.usable(13) == "abcd"
    pool.fail("a", 13)
    assert pool.usable(14) == "bcd"


def test_at_most_half_of_the_processes_pause_without_cross_check(pool):
    pool.succeed("b", -1)
    pool.fail("aabbcc", 0, seconds=10)
    assert pool.usable(10) == "bd"
    pool.fail_one_job("b", 10, then_succeed_on="d")
    assert pool.usable(12) == "d"


def test_overload_ends_a_pause_and_an_idle_client_forgets_it(farm):
    farm.fail("aa", 0)
    farm.usable(1)
    assert [farm.places.reconsider(1), farm.places.reconsider(1)] == [True, False]
    assert (farm.usable(1), farm.places.paused) == ("abcd", {"a": 1})
    farm.usable(farm.due)
    assert not farm.places.paused


def test_an_announcement_is_left_alone():
    nodes = tuple(NodeInfo(name, name, "host:1", 1, 0, NodeState.ALIVE) for name in ALL)
    places = JobPlaces("Farm.job", table := Ejections(1, 0.5), {})
    places.workers = lambda: nodes
    table.add(Ejection(nodes[0], "Farm.job", Reason.ANNOUNCED, 0, 30))
    for now in (1, 10):  # one failure causes no pause, and the pause after two has ended by then
        places.failed(SimpleNamespace(failures=[]), nodes[0], Reason.ERRORS, 0, 1)
        places.review(now)
        assert table.usable("Farm.job", nodes) == nodes[1:]


def test_a_job_that_selects_other_nodes_ends_no_pause(farm):
    farm.fail("aab", 0)
    farm.places.review("b", [], 1)
    assert farm.usable(1) == "bcd"


def test_a_place_that_fails_far_more_than_the_others_pauses_although_none_is_healthy(farm):
    farm.fail("bcd" + "a" * 7, 0)
    assert farm.usable(1) == "bcd"


def test_a_retry_with_an_attempt_to_spare_may_try_an_idle_place(farm):
    farm.succeed("d", -1)
    farm.fail("abc", 0, seconds=0.1)
    assert [farm.retry("a", 0.9), farm.retry("a", 1, busy="c"), farm.retry("ab", 1)] == ["d", "bd", "d"]
    farm.fail_one_job("b", 1, then_succeed_on="d")
    assert farm.retry("a", 3) == "cd"


def test_a_retry_spends_no_attempt_on_a_place_that_has_only_failed_good_jobs(farm):
    farm.fail("bccccc", 0, seconds=0.1)
    assert farm.retry("a", 5) == "bd"
    farm.fail("d", 0, seconds=0.1)
    assert farm.retry("a") == "bd"


def test_a_place_that_has_long_been_idle_gets_a_retry_ever_more_seldom(farm):
    farm.fail("aaaaa", 0, seconds=0.1)
    assert [farm.retry("b", 6), farm.retry("b", 6, busy="a"), farm.retry("bc", 6)] == ["acd", "cd", "d"]
    farm.fail("a", 20, seconds=0)
    assert [farm.retry("b", 39), farm.retry("b", 40)] == ["cd", "acd"]
    farm.succeed("b", 0, seconds=10)
    assert [farm.retry("b", 49), farm.retry("b", 50)] == ["cd", "acd"]


@pytest.mark.parametrize(("slots", "expected"), [(2, "bcd"), (3, "abcd")])
def test_no_attempt_is_risked_for_a_small_share_of_the_slots(farm, slots, expected):
    farm.fail_one_job("a", 0, then_succeed_on="b")
    sizes = dict.fromkeys(ALL, 4) | {"a": slots}
    chosen = farm.places.for_retry(ALL, "a", 0, 40, is_last=False, is_busy=lambda _: False, slots_of=sizes.get)
    assert "".join(chosen) == expected


def test_a_known_bad_input_does_not_postpone_the_next_retry_of_an_idle_place(farm):
    farm.fail("aaaaa", 0, seconds=0.1)
    farm.fail_one_job("bca", 20)
    assert "a" in farm.retry("b", 24)


def test_only_a_result_shows_that_a_place_works_again(farm):
    farm.fail("abc", 0)
    farm.succeed("a", 1)
    farm.usable(10, b=1)
    assert list(filter(farm.places.works, ALL)) == ["a", "d"]


def test_a_place_is_broken_while_it_pauses_or_from_the_cross_check_until_it_works(farm):
    farm.fail_one_job("a", 0, then_succeed_on="d")
    farm.fail("bbc", 0)
    farm.usable(2)
    assert list(filter(farm.places.is_broken, ALL)) == ["a", "b"]
    farm.succeed("a", 3)
    assert not farm.places.is_broken("a")


@pytest.mark.parametrize(
    ("failures", "seconds", "running", "expected"),
    [
        ("aabbccdd", 0.1, {"a": 1}, 5),
        ("aabbccdd", 0.1, {}, None),
        ("aabbccdd", 0.1, {"a": 6}, None),
        ("aabbccdd", 0.6, {"a": 1}, None),
        ("aabbccd", 0.1, {"a": 1}, None),
    ],
)
def test_all_places_fail_if_each_fails_often_and_quickly_beside_older_jobs(farm, failures, seconds, running, expected):
    farm.succeed("a", 0)
    farm.fail(failures, 5, seconds)
    farm.usable(7, **running)
    assert farm.places.all_fail_since(ALL) == expected


def test_a_job_only_returns_to_a_long_idle_place_that_has_proved_broken(farm):
    farm.fail("aaaaa", 0, seconds=0.1)
    assert (farm.retry("a", 40), farm.places.was_broken("a")) == ("bcd", False)
    farm.fail_one_job("a", 1, then_succeed_on="b")
    assert (farm.retry("a", 40), farm.places.was_broken("a")) == ("abcd", True)


def test_a_retry_with_an_attempt_to_spare_returns_to_a_repaired_place(farm):
    farm.fail_one_job("a", 0, then_succeed_on="b")
    assert farm.retry("a", 5) == "bcd"
    farm.succeed("a", 40)
    assert [farm.retry("a", 41), farm.retry("ab", 41)] == ["abcd", "cd"]


def test_a_job_rests_if_it_has_met_a_broken_place_and_then_one_that_used_to_work(farm):
    farm.fail_one_job("a", 0, then_succeed_on="b")
    for names, delay in {"": 0, "a": 0, "ab": 1, "ac": 0, "cb": 0, "abb": 0}.items():
        assert farm.places.delay_after([Failure(name, 2) for name in names]) == delay


def test_a_retry_goes_to_an_untried_healthy_place_or_else_to_the_latest_success(farm):
    farm.succeed("b", 1)
    farm.succeed("c", 2)
    farm.fail("ab", 3)
    assert [farm.retry("a"), farm.retry("ab")] == ["cd", "c"]
    farm.succeed("d", 4)
    assert farm.retry("ab") == "d"
    farm.fail("c", 5)
    farm.fail("d", 5, hangs=True)
    assert farm.retry("a") == farm.retry("abcd") == "c"


@pytest.mark.parametrize(("seconds", "expected"), [(0.1, "d"), (1, "cd")])
def test_only_slow_failures_spread_over_the_places_that_have_failed_together(farm, seconds, expected):
    for begun, name in enumerate(ALL):
        farm.succeed(name, begun)
    farm.fail(ALL, 5, seconds)
    assert farm.retry("ab", 7, since=6) == expected


def test_a_retry_returns_to_a_place_whose_failures_were_bad_inputs(farm):
    for begun in (0, 2, 4):
        farm.fail_one_job("ab", begun)
        assert "a" not in farm.retry("a", 100)
    farm.succeed("a", 6)
    assert [farm.retry("a", 7, since=7), farm.retry("a", 8, busy="b", since=7)] == ["cd", "acd"]
    farm.places.succeeded("d", 9, 10, [Failure("a", 5)])
    assert "a" not in farm.retry("ab", 11, since=7)


def test_a_retry_stops_waiting_for_a_place_without_progress(farm):
    farm.fail("abc", 0)
    assert [farm.retry("abc", 599), farm.retry("abc", 600), farm.retry("abc", 1e6, busy="d")] == ["d", "abcd", "d"]
    farm.succeed("d", 0, seconds=10)
    assert [farm.retry("abc", 109), farm.retry("abc", 110)] == ["d", "abcd"]
    farm.fail("d", 10, hangs=True)
    assert farm.retry("abc", 13) == "abcd"


def test_a_retry_in_a_pool_waits_for_an_untried_process_however_long_its_job_takes(pool):
    pool.succeed("a", -1)
    pool.fail("a", 0)
    assert pool.retry("a", 1000, busy="bcd") == "bcd"


def run_pool(seed, attempts):
    """Run a batch on a random pool; return the lost good jobs, the broken slots, its seconds and their ideal."""
    draw, judge = Random(seed), Places(share_one_machine=True)
    indexes, slots, jobs = range(draw.randint(2, 8)), draw.choice([1, 1, 2]), range(100)
    work, to_fail = draw.choice([0.3, 2, 20]), draw.choice([0.002, 0.05, 0.2])
    breaks = {index: draw.choice([0, 3 * work]) for index in draw.sample(indexes, draw.randint(0, len(indexes) // 2))}
    corrupt = draw.choice([(), range(10), range(40, 50), draw.sample(jobs, 10), jobs])
    seconds = [to_fail if job in corrupt else work * draw.uniform(0.5, 1.5) for job in jobs]
    queues, running, failures, lost, now = {(): dict.fromkeys(jobs, 0.0)}, [], defaultdict(list), 0, 0.0

    def start_next():
        judge.review(indexes, [(index, begun) for _, begun, index, *_ in running], now)
        used = Counter(each[2] for each in running)
        for job, tried in sorted((min(queue), tried) for tried, queue in queues.items() if queue):
            places = [index for index in indexes if judge.paused.get(index, 1)]
            if tried:
                is_last = len(tried) + 1 == attempts
                places = judge.for_retry(indexes, tried, queues[tried][job], now, is_last=is_last, is_busy=used.get)
            if free := [index for index in places if used[index] < slots]:
                index = min(free, key=lambda each: (used[each], each in judge.failing))
                fails = job in corrupt or now >= breaks.get(index, 1e9)
                heapq.heappush(running, (now + (to_fail if fails else seconds[job]), now, index, job, fails))
                return queues[tried].pop(job) >= 0
        return False

    while running or any(queues.values()):
        while start_next():
            pass
        now = min(now + max(work / 10, 0.1), running[0][0])  # an idle pool always takes a job
        if now == running[0][0]:
            _, begun, index, job, fails = heapq.heappop(running)
            (judge.failed if fails else judge.succeeded)(index, begun, now, failures[job])
            failures[job].append(Failure(index, begun))
            if fails and len(failures[job]) < attempts:
                judge.repeats(failures[job][-1])
                queues.setdefault(tuple(sorted(each.place for each in failures[job])), {})[job] = now
            else:
                lost += fails and job not in corrupt
    healthy_slots = slots * (len(indexes) - len(breaks))
    ideal = (sum(seconds) + (attempts - 1) * to_fail * len(corrupt)) / healthy_slots + 1.5 * work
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
        assert lost <= broken_slots * (15 + seconds / MAX_PAUSE), seed


def fail_first_attempts(farm, name, count, begun, seconds=0.01):
    for _ in range(count):
        farm.fail(name, begun, seconds)
        farm.places.repeats(Failure(name, begun))


@pytest.mark.parametrize(("failures", "other_begun", "places"), [(20, 0, "abcd"), (3, 0, "bcd"), (20, 4, "bcd")])
def test_many_quick_failures_are_a_cross_check_if_long_jobs_prevent_another(farm, failures, other_begun, places):
    fail_first_attempts(farm, "a", failures, 1)
    for now, expected in (5, "bcd"), (7, places):
        farm.usable(now, **dict.fromkeys("bcd", other_begun))
        assert farm.retry("a", now=now, busy="bcd", since=1) == expected


@pytest.mark.parametrize(("urgent", "fails_after", "places"), [(False, 1, "d"), (True, 0.01, "d"), (True, 1, "cd")])
def test_a_last_attempt_near_its_deadline_also_takes_a_place_with_a_late_failure(farm, urgent, fails_after, places):
    farm.succeed("c", 0)
    farm.succeed("d", 0)
    farm.fail("c", 1, fails_after)
    farm.fail("ab", 2, 0.01)
    assert farm.places.for_retry(ALL, "ab", 2, 4, is_last=True, is_busy=bool, are_urgent=urgent) == list(places)


@pytest.mark.parametrize(("urgent", "is_last", "places"), [(False, False, "b"), (True, True, "b"), (True, False, "ab")])
def test_a_broken_place_gets_a_spare_attempt_sooner_if_deadlines_are_near(farm, urgent, is_last, places):
    farm.fail_one_job("a", 0, then_succeed_on="b")
    chosen = farm.places.for_retry("ab", "a", 1, 3, is_last=is_last, is_busy="b".__eq__, are_urgent=urgent)
    assert chosen == list(places)
