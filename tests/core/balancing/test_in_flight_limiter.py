"""The limit of calls in flight per worker, and which waiting call gets a free slot."""

from __future__ import annotations

import functools
from random import Random
from typing import Any

import pytest

from rpcnet._core.balancing.in_flight_limiter import InFlightLimiter, LoadLimit, WaitingCall
from rpcnet.errors import ConfigError
from rpcnet.events import NodeInfo, NodeState


def node(name: str) -> NodeInfo:
    return NodeInfo(id=name, name=name, address="127.0.0.1:1", boot_id=1, incarnation=0, state=NodeState.ALIVE)


A, B = node("a"), node("b")


def waiting(*nodes: NodeInfo, woken: list[WaitingCall] | None = None) -> WaitingCall:
    """Return a call that may be made on these nodes."""
    call = WaitingCall(nodes, lambda: nodes, lambda: None if woken is None else woken.append(call))
    return call


def test_a_full_node_is_available_again_when_a_call_ends() -> None:
    places = InFlightLimiter(LoadLimit(max_in_flight=2))
    both = (A, B)
    places.take(A)
    assert places.free(both) is both
    places.take(A)
    assert places.free(both) == (B,)
    places.release(A)
    assert places.free(both) is both


def test_a_freed_slot_goes_to_the_oldest_waiting_call() -> None:
    places, woken = InFlightLimiter(LoadLimit(max_in_flight=1)), list[WaitingCall]()
    places.take(A)
    first, second = waiting(A, woken=woken), waiting(A, woken=woken)
    assert places.wait(first)
    assert places.wait(second)
    places.release(A)
    assert woken == [first]
    assert places.free((A,)) == ()
    assert (places.claim(first), places.waiting) == (A, 1)
    places.take(A)
    assert places.free((A,)) == ()


def test_a_slot_is_offered_once_per_group_of_calls() -> None:
    places, asked, woken = InFlightLimiter(LoadLimit(max_in_flight=1)), list[str](), list[WaitingCall]()
    places.take(A)
    places.take(B)

    def only_a() -> tuple[NodeInfo, ...]:
        asked.append("a")
        return (A,)

    for _ in range(3):
        places.wait(WaitingCall("only a", only_a, lambda: None))
    places.wait(last := waiting(B, woken=woken))
    places.release(B)
    assert (asked, woken) == (["a"], [last])


def test_an_unclaimed_slot_becomes_free() -> None:
    places = InFlightLimiter(LoadLimit(max_in_flight=1))
    places.take(A)
    places.take(B)
    places.wait(waiting(A))
    places.release(B)
    assert places.free((A, B)) == (B,)


def test_slots_of_a_new_worker_go_to_waiting_calls() -> None:
    places, woken, known = InFlightLimiter(LoadLimit(max_in_flight=2)), list[int](), [A]
    for _ in range(2):
        places.take(A)
    calls = [WaitingCall("any", lambda: tuple(known), functools.partial(woken.append, number)) for number in range(3)]
    for call in calls:
        places.wait(call)
    places.wake_waiting()
    assert woken == []
    known.append(B)
    places.wake_waiting()
    assert woken == [0, 1]
    assert [call.node for call in calls] == [B, B, None]
    assert (places.free((A, B)), places.waiting) == ((), 1)


def test_a_call_without_workers_is_woken_without_a_slot() -> None:
    places, woken, known = InFlightLimiter(LoadLimit(max_in_flight=1)), list[WaitingCall](), [A]
    places.take(A)
    places.take(B)
    gone = WaitingCall("a", lambda: tuple(known), lambda: woken.append(gone))
    places.wait(gone)
    places.wait(last := waiting(B, woken=woken))
    known.clear()
    places.release(B)
    assert woken == [gone, last]
    assert (places.claim(gone), places.claim(last)) == (None, B)
    assert (places.shed, places.waiting) == (0, 0)
    places.leave(gone)


def test_excess_calls_are_rejected_and_counted() -> None:
    places = InFlightLimiter(LoadLimit(max_in_flight=1, max_waiting=1))
    places.take(A)
    assert places.wait(one := waiting(A))
    assert not places.wait(waiting(A))
    assert places.claim(one) is None
    assert (places.shed, places.waiting) == (2, 0)


def test_a_cancelled_call_passes_its_slot_on() -> None:
    places, woken = InFlightLimiter(LoadLimit(max_in_flight=1)), list[WaitingCall]()
    places.take(A)
    calls = [waiting(A, woken=woken) for _ in range(3)]
    for call in calls:
        places.wait(call)
    places.leave(calls[1])
    places.release(A)
    places.leave(calls[0])
    assert woken == [calls[0], calls[2]]
    assert (places.shed, places.waiting) == (0, 0)


def test_a_call_on_a_full_node_is_still_counted() -> None:
    places = InFlightLimiter(LoadLimit(max_in_flight=1))
    places.take(A)
    places.take(A)
    places.release(A)
    assert places.free((A,)) == ()
    places.release(A)
    assert places.free((A,)) == (A,)


@pytest.mark.parametrize("seed", range(20))
def test_no_node_exceeds_its_limit_and_no_call_waits_beside_a_free_slot(seed: int) -> None:
    rng, places, nodes = Random(seed), InFlightLimiter(LoadLimit(max_in_flight=3, max_waiting=20)), (A, B)
    running: list[NodeInfo] = []
    woken: list[WaitingCall] = []
    queued: list[WaitingCall] = []

    def settle() -> None:
        while woken:
            call = woken.pop()
            queued.remove(call)
            if rng.random() < 0.2:
                places.leave(call)
            else:
                found = places.claim(call)
                assert found is not None
                places.take(found)
                running.append(found)

    for _ in range(500):
        free = places.free(nodes)
        if rng.random() < 0.6:
            if free:
                running.append(rng.choice(free))
                places.take(running[-1])
            elif places.wait(call := waiting(*nodes, woken=woken)):
                queued.append(call)
        elif running:
            places.release(running.pop(rng.randrange(len(running))))
        settle()
        assert max(running.count(A), running.count(B)) <= 3
        assert places.waiting == len(queued)
        assert not queued or not places.free(nodes)


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"max_in_flight": 0}, "LoadLimit.max_in_flight = 0: must be a whole number from 1 to 1000000"),
        ({"max_waiting": -1}, "LoadLimit.max_waiting = -1"),
        ({"max_wait": -1}, "LoadLimit.max_wait = -1: must be a number from 0 to 3600"),
    ],
)
def test_invalid_limits_are_rejected(changes: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError) as caught:
        LoadLimit(**changes)
    assert message in str(caught.value)
