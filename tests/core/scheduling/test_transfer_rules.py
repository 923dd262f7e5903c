"""Large requests and results move offers to an earlier or a later time."""

import math
import statistics
from random import Random
from types import SimpleNamespace

import pytest
from _farm_model import Caller, Farm, Link, info

from rpcnet._core.calls.bodies import SlotKind, SlotRule
from rpcnet._core.calls.queue_policy import QueuePolicy
from rpcnet._core.scheduling.backlog import Backlog, QueuedCall, RemoteSlots
from rpcnet._core.scheduling.messages import Demand, Offer
from rpcnet._core.scheduling.slots import Capacity, SlotScheduler, Verdict
from rpcnet._core.scheduling.transfers import Path, Results, Uplink, Uploads

FULL, FREE, MANY = Capacity(1, 0, 0), Capacity(1, 1, 1), Capacity(8, 8, 8)
MB = 1_000_000


def waiting(*, cost=10.0, upload=None, running=1, since=0):
    scheduler, caller = SlotScheduler(), Link(None, None, 0.01, calls_in_flight=running)
    caller.uploads = {} if upload is None else {0: Uploads(upload)}
    scheduler.record(0, cost, 0)
    scheduler.on_demand(caller, 0, Demand(64), since)
    return scheduler, caller


def offers(scheduler, capacity, now):
    return sum(offer.calls for _, _, offer in scheduler.advance(capacity, now).offers)


def test_a_busy_slot_is_offered_once_and_shortly_before_its_job_should_end():
    scheduler, caller = waiting(upload=1)
    assert [offers(scheduler, FULL, now) for now in (0, 7.9, 8, 8.5)] == [0, 0, 1, 0]
    assert scheduler.on_large_call("next", caller, 0, FULL, 9) is Verdict.HOLD
    assert not offers(scheduler, FULL, 20)
    assert scheduler.advance(FREE, 20).start == ["next"]


def test_an_early_job_is_handed_back_if_the_slot_stays_busy_and_no_other_is_fetched():
    scheduler, caller = waiting(upload=1)
    offers(scheduler, FULL, 8)
    scheduler.on_large_call("next", caller, 0, FULL, 9)
    scheduler.on_demand(caller, 0, Demand(64), 20)
    assert not scheduler.expire(FULL, 21).give_back
    actions = scheduler.expire(FULL, 22)
    assert (actions.give_back, actions.offers, scheduler.awaits_transfers) == (["next"], [], False)


@pytest.mark.parametrize("upload", [None, 0.1])
def test_a_job_with_little_data_is_bound_late(upload):
    assert not offers(waiting(upload=upload)[0], FULL, 10)


def test_a_new_caller_has_time_to_find_an_idle_node_first():
    scheduler, _ = waiting(upload=1, running=0, since=9)
    assert [offers(scheduler, FULL, now) for now in (9, 9.1)] == [0, 1]


def test_slow_uploads_follow_each_other_and_leave_the_slots_to_others():
    scheduler, caller = waiting(upload=1)
    assert offers(scheduler, MANY, 0) == 1
    assert scheduler.on_large_call("first", caller, 0, MANY, 1) is Verdict.START
    assert scheduler.on_large_call("without an offer", caller, 0, MANY, 1) is None
    assert offers(scheduler, MANY, 1) == 1
    scheduler.on_demand(Link(None, None, 0), 0, Demand(64), 1)
    assert offers(scheduler, MANY, 1) == 7


def test_a_caller_whose_requests_have_become_small_is_no_longer_held_back():
    scheduler, caller = waiting(upload=1)
    for _ in range(30):
        offers(scheduler, FREE, 0)
        scheduler.on_loose_call("small", caller, 0, FREE, 0)
    assert (offers(scheduler, MANY, 0), caller.uploads) == (8, {})


def test_while_results_queue_jobs_are_taken_at_the_pace_of_the_link():
    scheduler, caller = waiting(cost=2, running=0)
    results = caller.results[0] = Results()
    for number in range(4):
        results.record(MB, 0, number * MB, 0)
    counts = []
    for now in range(9):
        caller.output = now * MB // 2, 4 * MB - now * MB // 2
        counts.append(offers(scheduler, MANY, now))
    assert counts == [0] * 6 + [1, 0, 7]
    assert not offers(scheduler, MANY, 9)


def test_results_on_a_fast_link_hold_nothing_back():
    scheduler, caller = waiting(cost=0.5)
    caller.results[0], caller.output = Results(), (8 * MB, 0)
    caller.results[0].record(8 * MB, 0, 0, 0)
    assert offers(scheduler, MANY, 0.05) == 8


def test_a_caller_wants_one_offer_until_the_node_has_seen_a_large_request():
    told, node = [], info("a")
    slots = RemoteSlots(SlotRule(SlotKind.CONCURRENCY, 8), told.append)
    workers = SimpleNamespace(usable=lambda: (node,), reach=lambda _: slots, is_at_limit=lambda _: False, in_flight=id)
    backlog = Backlog(workers, Random(0), QueuePolicy(1))
    for order in range(8):
        backlog.add(QueuedCall(order, math.inf, 0, lambda _: None, size=MB))
    for wanted in ([1], [1, 8]):
        slots.on_offer(Offer(1, 8, 8, 0))
        assert [demand.wanted for demand in told] == wanted


class Line:
    def __init__(self):
        self.path, self.output = Path(), (0, 0)
        self.answer(-1, 0.03)

    def answer(self, asked_at, seconds):
        for wanted, at in [(1, asked_at), (2, asked_at + seconds / 2)]:
            self.path.on_demand(0, wanted, at)
        for at in (asked_at + seconds, asked_at + 9):  # only the first offer is immediate
            self.path.on_offer(0, 0.03, self.output[1], at)
        self.path.on_demand(0, 0, asked_at + seconds)


def test_an_upload_waits_for_those_that_need_much_of_its_time():
    uplink, one, other = Uplink(), Line(), Line()
    assert [uplink.admit(line, MB, 6, 0) for line in (one, other, one)] == [True, False, True]
    one.output = 0, MB
    assert [uplink.admit(other, size, 6, 0.1) for size in (MB, 1000)] == [False, True]
    assert uplink.admit(other, MB, 9, 0.1)
    one.output = MB // 2, MB // 2
    assert uplink.admit(Line(), MB, 6, 0.5)


def test_a_fast_link_carries_more_uploads_together():
    uplink, one = Uplink(), Line()
    uplink.admit(one, 100 * MB, 6, 0)
    one.output = 60 * MB, 40 * MB
    assert uplink.admit(Line(), MB, 6, 0.5)


@pytest.mark.parametrize(
    ("answers", "unsent", "passes"),
    [
        ({0.1: 0.03}, 0, False),
        ({0.3: 0.03}, 0, True),
        ({0.3: 0.03, 0.5: 0.1}, 0, False),
        ({0.3: 0.03, 0.5: 0.1}, MB, True),
        ({0.3: 0.1, 0.5: 0.03}, 0, True),
        ({0.3: 0.1, 0.5: 0.1, 2: 0.03}, 0, False),
        ({0.3: 0.1, 0.5: 0.1, 4: 0.03}, 0, True),
        ({0.3: 0.1, 31: 0.1}, 0, True),
    ],
)
def test_a_node_that_answers_as_usual_does_not_wait_for_a_slow_upload(answers, unsent, passes):
    uplink, slow, other = Uplink(), Line(), Line()
    uplink.admit(slow, MB, 6, 0)
    slow.output, other.output = (0, MB), (0, unsent)
    for asked_at, seconds in answers.items():
        other.answer(asked_at, seconds)
    assert uplink.admit(other, MB, 6, max(answers) + 0.1) == passes


def test_the_offer_for_a_waiting_upload_or_a_probe_is_declined():
    told, woken, node, answers = [], [], info("a"), iter([False, True])
    slots = RemoteSlots(SlotRule(SlotKind.CONCURRENCY, 1), told.append)
    workers = SimpleNamespace(usable=lambda: (node,), reach=lambda _: slots, is_at_limit=lambda _: False, in_flight=id)
    for _ in range(2):
        slots.probe()
    slots.on_offer(Offer(0, 1, 1, 0))
    assert told == [Demand(1), Demand(0)]
    backlog = Backlog(workers, Random(0), QueuePolicy(1))
    backlog.add(QueuedCall(0, 6, 0, woken.append, size=MB, admit=lambda _: next(answers)))
    slots.on_offer(Offer(1, 1, 1, 0))
    assert (woken, told[-1]) == ([], Demand(0, declined=1))
    backlog.review(0.1)
    assert told[-1].wanted == 1
    slots.on_offer(Offer(1, 1, 1, 0))
    assert [grant.node for grant in woken] == [node]


@pytest.mark.slow
def test_distant_callers_do_not_overload_single_slots():
    farm, at = Farm(round_trip=0.08), 0
    for _ in range(6):
        farm.join(1)
    callers = [Caller(farm) for _ in range(10)]
    for _ in range(1300):
        at += farm.rng.expovariate(0.73 * 6 / 0.2)
        farm.submit(farm.rng.choice(callers), 0.2, at)
    farm.run()
    assert statistics.median(job.ended_at - job.made_at for job in farm.jobs) < 0.55
