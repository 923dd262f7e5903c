"""Large requests and results move offers to an earlier or a later time."""

import math
import statistics
from random import Random
from types import SimpleNamespace

import pytest
from _farm_model import Caller, Farm, Link, info, record, remote_slots

from rpcnet._core.calls.bodies import SlotKind, SlotRule
from rpcnet._core.calls.framing import FrameReader
from rpcnet._core.calls.queue_policy import QueuePolicy
from rpcnet._core.scheduling.backlog import Backlog, RemoteSlots
from rpcnet._core.scheduling.job import JobState
from rpcnet._core.scheduling.messages import Demand, Offer, decode_demand, encode_demand
from rpcnet._core.scheduling.slots import Capacity, SlotScheduler, Verdict
from rpcnet._core.scheduling.transfers import Throughput, UploadGate

FULL, FREE, MANY = Capacity(1, 0, 0), Capacity(1, 1, 1), Capacity(8, 8, 8)
MB = 1_000_000


def waiting(*, cost=10.0, upload=0.0, running=1, since=0):
    scheduler, caller = SlotScheduler(), Link(None, None, 0.01, calls_in_flight=running)
    scheduler.record(0, cost, 0)
    scheduler.on_demand(caller, 0, Demand(64, upload=upload), since)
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
    scheduler.on_demand(caller, 0, Demand(64, upload=1), 20)
    assert not scheduler.expire(FULL, 21).give_back
    actions = scheduler.expire(FULL, 22)
    assert (actions.give_back, actions.offers, scheduler.awaits_transfers) == (["next"], [], False)


@pytest.mark.parametrize("upload", [0, 0.1])
def test_a_job_with_little_data_is_bound_late(upload):
    assert not offers(waiting(upload=upload)[0], FULL, 10)


def test_a_new_caller_has_time_to_find_an_idle_node_first():
    scheduler, _ = waiting(upload=1, running=0, since=9)
    assert [offers(scheduler, FULL, now) for now in (9, 9.1)] == [0, 1]


def test_only_the_offer_of_a_busy_slot_is_early():
    scheduler, caller = waiting(upload=6, running=2)
    ((_, _, offer),) = scheduler.advance(Capacity(2, 1, 1), 0).offers
    assert (offer.calls, offer.early) == (3, 2)
    assert scheduler.on_large_call("first", caller, 0, FREE, 1) is Verdict.START
    assert scheduler.awaits_offer(caller, 0, is_large=False)
    other = Link(None, None, 0)
    assert scheduler.on_large_call("without an offer", other, 0, FREE, 1) is None
    assert not scheduler.awaits_offer(other, 0, is_large=True)


def tentative():
    """Return a scheduler that has just asked for the confirmation of a job."""
    scheduler, caller = waiting(upload=1)
    offers(scheduler, FULL, 8)
    assert scheduler.on_tentative_call("next", caller, 0, 9) is Verdict.HOLD
    scheduler.on_demand(caller, 0, Demand(64), 9)
    assert not scheduler.on_confirm("next")  # it has no slot yet
    actions = scheduler.advance(FREE, 10)
    assert (actions.start, actions.ask, actions.offers) == ([], ["next"], [])
    return scheduler


def test_a_tentative_job_keeps_its_slot_until_its_caller_confirms_it():
    scheduler = tentative()
    actions = scheduler.expire(FREE, 12)
    assert (actions.start, actions.ask, actions.give_back, actions.offers) == ([], [], [], [])
    assert [scheduler.on_confirm("next") for _ in range(2)] == [True, False]
    assert not offers(scheduler, FREE, 12)
    scheduler.on_started(0)
    assert offers(scheduler, FREE, 12) == 1


def test_a_tentative_job_that_is_not_confirmed_loses_its_slot():
    scheduler = tentative()
    actions = scheduler.expire(FREE, 13)
    assert (actions.give_back, len(actions.offers)) == (["next"], 1)
    assert not scheduler.on_confirm("next")


@pytest.mark.parametrize(("upload", "field"), [(0, 1), (0.5, 5001)])
def test_a_demand_has_the_time_of_an_upload(upload, field):
    (frame,) = FrameReader(100).feed(encode_demand(0, Demand(1, upload=upload)))
    assert (frame.call_id, decode_demand(frame).upload) == (field, upload)


def test_a_transfer_is_measured_without_the_idle_time_around_it():
    link = Throughput()
    link.update(5 * MB, 0, 10)
    link.add(MB, 10)
    link.update(5 * MB, MB, 10.1)
    assert (link.rate, link.queued) == (math.inf, MB)  # no acknowledgement can be expected yet
    link.update(6 * MB, 0, 10.2)
    link.update(6 * MB, 0, 1000)
    assert (link.rate, link.is_busy, link.slow_at, link.recent_bytes) == (pytest.approx(5 * MB), False, -math.inf, 0)


def test_other_traffic_does_not_prolong_a_transfer():
    link = Throughput()
    link.update(0, 0, 0)
    link.add(MB, 0)
    link.update(MB, 3 * MB, 1)
    assert (link.is_busy, link.slow_at) == (False, 1)


def test_while_results_queue_jobs_are_taken_at_the_pace_of_the_link():
    scheduler, caller = waiting(cost=2, running=0)
    caller.throughput.update(0, 0, 0)
    for _ in range(4):
        caller.results[0] = caller.throughput.add(MB, 0)
    counts = []
    for now in range(1, 9):
        caller.throughput.update(now * MB // 2, 4 * MB - now * MB // 2, now)
        counts.append(offers(scheduler, MANY, now))
    assert counts == [0] * 5 + [1, 0, 7]
    assert not offers(scheduler, MANY, 9)


def test_the_results_of_another_method_hold_nothing_back():
    scheduler, caller = waiting(cost=2, running=0)
    caller.throughput.update(0, 0, 0)
    for _ in range(4):
        caller.results[1] = caller.throughput.add(MB, 0)
    caller.throughput.update(MB // 2, 4 * MB - MB // 2, 1)
    assert offers(scheduler, MANY, 1) == 8


def test_results_on_a_fast_link_hold_nothing_back():
    scheduler, caller = waiting(cost=0.5)
    caller.throughput.update(0, 0, 0)
    caller.results[0] = caller.throughput.add(8 * MB, 0)
    caller.throughput.update(8 * MB, 0, 0.05)
    assert offers(scheduler, MANY, 0.05) == 8


def test_results_on_a_link_that_has_not_been_measured_hold_nothing_back():
    scheduler, caller = waiting(cost=0.5)
    caller.results[0] = caller.throughput.add(8 * MB, 0)
    assert offers(scheduler, MANY, 0) == 8


def backlog_of(slots, wake=lambda *_: None, admits=None):
    nodes = (info("a"),)
    workers = SimpleNamespace(usable=lambda: nodes, reach=lambda _: slots, is_at_limit=lambda _: False, in_flight=id)
    workers.wake, workers.admits = wake, admits
    return Backlog(workers, Random(0), QueuePolicy(1))


@pytest.mark.parametrize(("seconds", "wanted"), [(1, 1), (0.1, 3), (0.001, 8)])
def test_a_caller_wants_the_offers_that_its_link_can_soon_use(seconds, wanted):
    told, woken, link = [], [], Link(None, None, 0.001)
    slots = remote_slots(SlotRule(SlotKind.CONCURRENCY, 8), told.append, link)
    backlog = backlog_of(slots, lambda job, _: woken.append(job.state))
    for order in range(8):
        backlog.add(record(order, bytes(MB)), 0)
    assert told == [Demand(1)]
    link.throughput.update(0, 0, 0)
    link.throughput.add(MB, 0)
    link.throughput.update(MB, 0, seconds)
    slots.on_offer(Offer(2, 8, 8, 0, early=1))
    assert told[-1] == Demand(wanted, upload=pytest.approx(seconds))
    assert woken == [JobState.OFFERED, JobState.EARLY]


def test_a_large_call_does_not_limit_the_offers_for_the_small_ones_before_it():
    told, link = [], Link(None, None, 0.001)
    backlog = backlog_of(slots := remote_slots(SlotRule(SlotKind.CONCURRENCY, 8), told.append, link))
    for order, size in enumerate([1, 1, 1, 1, 1, MB, MB, MB]):
        backlog.add(record(order, bytes(size)), 0)
    slots.on_offer(Offer(1, 8, 8, 0))
    assert told[-1] == Demand(4 + 1)
    slots.on_offer(Offer(4, 8, 8, 0))
    assert told[-1] == Demand(1)


def test_the_parts_that_a_node_has_take_no_time():
    told, link = [], SimpleNamespace(bytes_to_send=lambda _: 100, throughput=Throughput(rate=10), round_trip=0)
    backlog = backlog_of(RemoteSlots(SlotRule(SlotKind.CONCURRENCY, 8), told.append, link, goes_early=False))
    for order in range(8):
        backlog.add(record(order, bytes(MB)), 0)
    assert told[-1] == Demand(8)


def line():
    link = Link(None, None, 0.03)
    answer(link, -1, 0.03)
    return link


def answer(link, asked_at, seconds, unsent=0):
    for wanted, at in [(1, asked_at), (2, asked_at + seconds / 2)]:
        link.path.on_demand(0, wanted, at)
    for at in (asked_at + seconds, asked_at + 9):  # only the first offer is immediate
        link.path.on_offer(0, 0.03, unsent, at)
    link.path.on_demand(0, 0, asked_at + seconds)


def uploading(size, sent, now):
    """Return the gate, and a link that has sent a part of an upload since the time 0."""
    gate, link = UploadGate(), line()
    assert gate.admit(link, size, 6, 0)
    link.throughput.update(0, 0, 0)
    link.throughput.add(size, 0)
    link.throughput.update(sent, size - sent, now)
    return gate, link


def test_uploads_start_together_until_one_has_proved_slow():
    gate, _ = uploading(MB, 1000, 0.2)
    assert all(gate.admit(link, MB, 0.1, 0.2) for link in [line() for _ in range(8)])


@pytest.mark.parametrize(("seconds", "admitted"), [(0.2, 8), (2.9, 8), (5, 2), (60, 8)])
def test_only_jobs_with_time_to_spare_wait_for_the_first_measurement(seconds, admitted):
    gate, links = UploadGate(), [line() for _ in range(8)]
    assert sum(gate.admit(link, MB // 2, seconds, 0) for link in links) == admitted


def test_a_link_that_was_fast_starts_its_next_burst_together():
    gate, fast = uploading(MB, MB, 0.01)
    assert all(gate.admit(link, MB // 2, 5, 60) for link in [fast, *[line() for _ in range(7)]])


def test_on_a_slow_link_an_upload_waits_for_those_that_need_much_of_its_time():
    (gate, one), other = uploading(2 * MB, MB // 2, 0.5), line()
    assert [gate.admit(other, size, 6, 0.5) for size in (MB, 1000)] == [False, True]
    assert gate.admit(one, MB, 6, 0.5)
    assert gate.admit(other, MB, 12, 0.5)
    assert not gate.admit(line(), MB, 12, 0.5)  # although that upload has not begun yet


@pytest.mark.parametrize(("now", "admitted"), [(1.5, [True, False]), (2.5, [True, True])])
def test_a_slow_link_is_forgotten_after_a_calm_second(now, admitted):
    gate, _slow = uploading(MB, MB, 1)
    assert [gate.admit(link, MB, 2, now) for link in [line(), line()]] == admitted


def test_a_fast_link_carries_more_uploads_together():
    gate, _fast = uploading(100 * MB, 60 * MB, 0.5)
    assert gate.admit(line(), MB, 6, 0.5)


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
    now, other = max(answers) + 0.2, line()
    gate, _slow = uploading(MB, 1000, now)
    for asked_at, seconds in answers.items():
        answer(other, asked_at, seconds, unsent)
    assert gate.admit(other, MB, 6, now) == passes


def test_the_offer_for_a_waiting_upload_or_a_probe_is_declined():
    told, woken, answers = [], [], iter([False, True])
    slots = remote_slots(SlotRule(SlotKind.CONCURRENCY, 1), told.append)
    for _ in range(2):
        slots.probe()
    slots.on_offer(Offer(0, 1, 1, 0))
    assert told == [Demand(1), Demand(0)]
    backlog = backlog_of(slots, lambda _, node: woken.append(node.id), lambda *_: next(answers))
    backlog.add(record(0, bytes(MB), deadline=6), 0)
    slots.on_offer(Offer(1, 1, 1, 0))
    assert (woken, told[-1]) == ([], Demand(0, declined=1))
    backlog.review(0.1)
    assert told[-1].wanted == 1
    slots.on_offer(Offer(1, 1, 1, 0))
    assert woken == ["a"]


@pytest.mark.parametrize(
    ("deadline", "cost", "early", "other_calls", "is_taken"),
    [(6, 0, 1, 1, False), (math.inf, 0, 1, 1, True), (6, 1, 1, 1, True), (6, 0, 0, 1, True), (6, 0, 1, 2, True)],
    ids=["risky", "no deadline", "known cost", "free slot", "the other is full too"],
)
def test_a_job_with_a_deadline_prefers_an_idle_worker_to_a_wait_of_unknown_length(
    deadline, cost, early, other_calls, is_taken
):
    told, woken, nodes = [], [], (info("a"), info("b"))
    slots = {"a": remote_slots(SlotRule(SlotKind.CONCURRENCY, 2), told.append)}
    slots["b"] = remote_slots(SlotRule(SlotKind.CONCURRENCY, 2), [].append)
    slots["b"].in_flight = other_calls
    backlog = backlog_of(None, lambda _, node: woken.append(node.id), lambda *_: True)
    backlog.workers.usable, backlog.workers.reach = lambda: nodes, lambda node: slots[node.id]
    backlog.add(record(0, bytes(MB), deadline=deadline), 0)
    slots["a"].on_offer(Offer(1, 2, 2, cost, early))
    assert (woken, told[-1].declined) == ((["a"], 0) if is_taken else ([], 1))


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


@pytest.mark.parametrize("arrives", [SlotScheduler.on_loose_call, SlotScheduler.on_large_call])
def test_a_tentative_job_does_not_take_the_slot_of_a_job_that_it_overtakes(arrives):
    scheduler, caller = waiting(upload=6)
    assert offers(scheduler, FREE, 0) == 2
    scheduler.on_tentative_call("second", caller, 0, 0.1)
    assert scheduler.advance(FREE, 0.1).ask == []
    assert arrives(scheduler, "first", caller, 0, FREE, 1) is Verdict.START
    assert scheduler.advance(FREE, 11).ask == ["second"]


def test_a_tentative_job_gets_the_slot_of_an_offer_that_is_declined():
    scheduler, caller = waiting(upload=6)
    offers(scheduler, FREE, 0)
    scheduler.on_tentative_call("second", caller, 0, 0.1)
    scheduler.on_demand(caller, 0, Demand(0, declined=1), 0.2)
    assert scheduler.advance(FREE, 0.2).ask == ["second"]


def test_a_tentative_job_whose_offer_has_expired_uses_no_other():
    scheduler, caller = waiting()
    assert offers(scheduler, FREE, 0) == 1
    scheduler.on_tentative_call("late", caller, 0, 0.1)
    assert scheduler.advance(FREE, 0.1).ask == []
    assert scheduler.on_large_call("offered", caller, 0, FREE, 1) is Verdict.START


@pytest.mark.parametrize(("slow_for", "prefetched"), [(3, 0), (40, 1)])
def test_long_jobs_are_prefetched_on_a_new_route_but_not_after_a_stall(slow_for, prefetched):
    scheduler, caller = waiting(cost=1)
    for _ in range(4):
        scheduler.record(0, 1, slow_for)
    caller.round_trip = 0.5
    scheduler.on_demand(caller, 0, Demand(64), slow_for)
    assert offers(scheduler, FULL, slow_for) == prefetched


def test_a_tentative_job_does_not_wait_for_the_upload_of_another_caller():
    scheduler, _ = waiting()
    assert offers(scheduler, FREE, 0) == 1
    scheduler.on_tentative_call("quick", Link(None, None, 0), 0, 0.1)
    assert scheduler.advance(FREE, 0.1).ask == ["quick"]
