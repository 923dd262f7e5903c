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
from rpcnet._core.scheduling.transfers import Results, Uploads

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
