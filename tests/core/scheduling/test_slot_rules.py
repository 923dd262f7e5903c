"""Single rules of both machines, and their frames."""

import math
from collections import Counter
from random import Random

import attrs
import cbor2
import pytest
from _farm_model import Link, info, record, remote_slots

from rpcnet import ConfigError, LoadLimit, ProtocolError
from rpcnet._core.balancing.resilience import RetryBudget, RetryPolicy, RetryState
from rpcnet._core.calls.bodies import Hello, MethodEntry, ServiceEntry, SlotKind, SlotRule, decode_hello, encode_hello
from rpcnet._core.calls.calls import RETURNED, Returned, status_error_of
from rpcnet._core.calls.framing import Frame, FrameKind, FrameReader
from rpcnet._core.calls.queue_policy import QueuePolicy
from rpcnet._core.scheduling.backlog import Backlog, Reach
from rpcnet._core.scheduling.job import JobState
from rpcnet._core.scheduling.messages import Demand, Offer, decode_demand, decode_offer, encode_demand, encode_offer
from rpcnet._core.scheduling.slots import UPLOAD_TIMEOUT, Capacity, SlotScheduler, Verdict

FULL, FREE = Capacity(1, 0, 0), Capacity(1, 1, 1)
RULE = SlotRule(SlotKind.CONCURRENCY, 1)


def offered(actions):
    return [caller for caller, _, offer in actions.offers for _ in range(offer.calls)]


def with_waiters(count):
    scheduler, callers = SlotScheduler(), [Link(None, None, 0.001) for _ in range(count)]
    for caller in callers:
        scheduler.on_demand(caller, 0, Demand(8, backlog=5), 0)
    return scheduler, *callers


def test_bound_calls_and_waiting_callers_take_turns():
    scheduler, caller = with_waiters(1)
    assert scheduler.backlogs() == [(0, 5)]
    scheduler.on_bound_call("bound", 0, FULL)
    started = []
    for _ in range(8):
        actions = scheduler.advance(FREE, 0, has_ended=True)
        scheduler.on_started(0)
        started += actions.start
        if offered(actions):
            assert scheduler.on_loose_call("loose", caller, 0, FULL, 0) is Verdict.HOLD
        if started[-1] == "bound":
            scheduler.on_bound_call("bound", 0, FULL)
            scheduler.on_overtaken(0)
    assert started.count("loose") >= 2
    assert started.count("bound") >= 4


def test_a_queue_for_threads_earns_no_offer_beyond_the_concurrency():
    scheduler, caller = with_waiters(1)
    scheduler.on_overtaken(0, FULL)
    assert not offered(scheduler.advance(FULL, 0, has_ended=True))
    scheduler.on_overtaken(0, without_threads := Capacity(1, -3, 1))
    assert offered(scheduler.advance(without_threads, 0, has_ended=True)) == [caller]


def test_a_new_call_does_not_take_a_slot_that_was_offered_to_another():
    scheduler, _ = with_waiters(1)
    scheduler.advance(FREE, 0)
    assert scheduler.on_loose_call("call", Link(None, None, 0), 0, FREE, 0) is Verdict.RETURN


def test_a_new_call_does_not_take_the_slot_of_one_that_is_about_to_start():
    scheduler = SlotScheduler()
    scheduler.on_bound_call("first", 0, FULL)
    assert scheduler.advance(FREE, 0).start == ["first"]
    assert scheduler.on_loose_call("loose", Link(None, None, 0), 0, FREE, 0) is Verdict.RETURN
    assert scheduler.on_bound_call("bound", 0, FREE) is Verdict.HOLD
    assert not scheduler.advance(FREE, 0).start


def test_an_offer_waits_for_an_upload_but_not_forever():
    scheduler, uploading, other = with_waiters(2)
    uploading.is_uploading = True
    assert offered(scheduler.advance(FREE, 0)) == [uploading]
    for now, expected in [(UPLOAD_TIMEOUT, []), (UPLOAD_TIMEOUT + 2, [other])]:
        scheduler.on_demand(other, 0, Demand(1), now)
        assert offered(scheduler.expire(FREE, now)) == expected


def test_declining_offers_that_were_never_made_frees_no_slot():
    scheduler, _, other = with_waiters(2)
    scheduler.advance(FREE, 0)
    scheduler.on_demand(other, 0, Demand(1, declined=2**32 - 1), 0)
    assert not offered(scheduler.advance(FREE, 0))


@attrs.define
class Workers:
    reaches: dict
    limit: float = math.inf
    active: Counter = attrs.Factory(Counter)
    woken: list = attrs.Factory(list)
    latest: object = None

    def usable(self):
        return tuple(map(info, self.reaches))

    def reach(self, node):
        return self.reaches[node.id]

    def in_flight(self, node):
        return self.active[node.id]

    def is_at_limit(self, node):
        return self.active[node.id] >= self.limit

    def wake(self, job, node):
        self.woken.append((job.order, node and node.id))
        self.active[node and node.id] += 1
        self.latest = job

    def queue(self, orders, policy=None):
        backlog = Backlog(self, Random(0), policy)
        for order in orders:
            backlog.add(record(order), 0, info("gone"))
        return backlog


def test_under_a_load_limit_the_oldest_call_gets_a_freed_or_new_worker():
    workers = Workers({"a": Reach.UNLIMITED}, limit=1)
    backlog = workers.queue([0, 3, 2, 1])
    workers.active["a"] = 0
    backlog.on_worker(info("a"))
    workers.reaches = {"b": Reach.UNLIMITED}
    backlog.refresh()
    assert not backlog.is_stranded
    workers.reaches = {"b": Reach.UNREACHABLE}
    backlog.refresh()
    assert backlog.is_stranded
    backlog.release_all()
    assert workers.woken == [(0, "a"), (1, "a"), (2, "b"), (3, None)]


def test_a_worker_that_announces_nothing_gets_an_equal_share():
    workers = Workers({"new": remote_slots(RULE, lambda _: None), "old": Reach.UNANNOUNCED})
    workers.queue(range(20), QueuePolicy(1))
    assert workers.active == {"old": 10}


def test_a_backlog_is_reported_to_one_worker_and_moves_when_that_leaves():
    told = {"a": [], "b": []}
    workers = Workers({name: remote_slots(RULE, demands.append) for name, demands in told.items()})
    backlog = workers.queue(range(7), QueuePolicy(1))
    for _ in told:
        backlog.review(0, unsent=100)
        assert sorted(demands[-1].backlog for demands in told.values()) == [0, 107]
        workers.reaches = {name: slots for name, slots in workers.reaches.items() if slots is not backlog.reports_to}


def test_clients_on_one_connection_share_offers_by_age_and_decline_the_rest():
    told = []
    workers = Workers({"a": (slots := remote_slots(RULE, told.append))})
    workers.queue([1], QueuePolicy(1))
    workers.queue([0, 2], QueuePolicy(1))
    slots.on_offer(Offer(5, 5, 5, 0))
    assert [order for order, _ in workers.woken] == [0, 1, 2]
    workers.latest.move(JobState.DONE)
    assert told[-2:] == [Demand(0, declined=2), Demand(0, declined=1)]


def test_a_retry_knows_the_workers_to_avoid():
    state = RetryState(RetryPolicy(), RetryBudget(RetryPolicy()))
    state.avoid("a")
    assert state.avoided == ("a",)


def test_frames_arrive_as_they_were_sent():
    demand, offer = FrameReader(64).feed(
        encode_demand(3, Demand(1, 2**40, 3, 4, 1.5)) + encode_offer(3, Offer(1, 2, 3, 0.25, 1))
    )
    assert decode_demand(demand) == Demand(1, 2**32 - 1, 3, 4, 1.5)
    assert decode_offer(offer) == Offer(1, 2, 3, 0.25, 1)
    assert isinstance(status_error_of(Frame(FrameKind.ERROR, 1, Returned.status, RETURNED, b"")), Returned)


@pytest.mark.parametrize(("count", "size"), [(1, 0), (1, 13), (1025, 12)])
def test_a_wrong_frame_is_named(count, size):
    with pytest.raises(ProtocolError, match="DEMAND frame"):
        decode_demand(Frame(FrameKind.DEMAND, 0, 0, count, bytes(size)))


@pytest.mark.parametrize("unknown", [[9, 1, 0], [1, 0, 0], [1, 1, -1], [1], "many"])
def test_hello_announces_slots_and_a_reader_ignores_an_unknown_form(unknown):
    services = (ServiceEntry("s", 1, (MethodEntry("m", 0, idempotent=False, slots=RULE),)),)
    numbers = dict.fromkeys(["protocol_min", "protocol_max", "boot_id", "max_calls", "max_message_bytes"], 1)
    hello = Hello(library="", node_id="", services=services, **numbers)
    assert decode_hello(encode_hello(hello)) == hello
    fields = cbor2.loads(encode_hello(hello))
    fields["services"][0][2][0][5]["slots"] = unknown
    assert not decode_hello(cbor2.dumps(fields)).services[0].methods[0].concurrency


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"max_in_flight": 0}, "LoadLimit.max_in_flight = 0: must be a whole number from 1 to 1000000"),
        ({"max_waiting": -1}, "LoadLimit.max_waiting = -1"),
        ({"max_wait": -1}, "LoadLimit.max_wait = -1: must be a number from 0 to 3600"),
    ],
)
def test_invalid_limits_are_rejected(changes, message):
    with pytest.raises(ConfigError, match=message):
        LoadLimit(**changes)


def shared(free, narrow):
    """Return the capacity of three shared slots, of which method 0 may use one."""
    return Capacity(3, free, free, [Capacity(1, narrow, narrow), Capacity(3, free, free)].__getitem__)


def test_held_calls_of_a_method_at_its_own_limit_let_others_pass():
    scheduler = SlotScheduler()
    for call, method in [("narrow 1", 0), ("narrow 2", 0), ("wide", 1)]:
        assert scheduler.on_bound_call(call, method, shared(0, 0)) is Verdict.HOLD
    assert scheduler.advance(shared(1, 0), 0).start == ["wide"]
    scheduler.on_started(1)
    assert scheduler.on_bound_call("new", 1, shared(1, 0)) is Verdict.START
    assert scheduler.advance(shared(3, 1), 0).start == ["narrow 1"]


def test_a_caller_gets_no_offer_beyond_the_limit_of_its_method():
    scheduler, narrow = with_waiters(1)
    scheduler.on_demand(wide := Link(None, None, 0.001), 1, Demand(8), 0)
    assert [offer[:2] for *_, offer in scheduler.advance(shared(3, 1), 0).offers] == [(1, 1), (2, 3)]
    for method, caller in [(1, wide), (0, narrow)]:
        scheduler.on_overtaken(method)
        assert offered(scheduler.advance(shared(3, 1), 0, has_ended=True)) == [caller]
