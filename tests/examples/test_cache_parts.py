"""The parts of the cache that need no cluster: changes, hints, placement, batches, and shared loading."""

from __future__ import annotations

import pytest
import trio
from hypothesis import given
from hypothesis import strategies as st

from examples.p2p_cache.cache import Count, Delete, Entry, Extend, Outcome, Put, Touch, Version, ranking
from examples.p2p_cache.cache.contract import Applied, Change, If
from examples.p2p_cache.cache.moving import HintBook
from examples.p2p_cache.cache.peers import MAX_KEYS, PARCEL_BYTES, parcels
from examples.p2p_cache.cache.service import Flights
from examples.p2p_cache.cache.writing import KeyLocks

OLD, NEW = Version(1, "w"), Version(2, "w")
HERE = Entry(OLD, b"7", 10.0, 3)


def done(value: bytes | None, seconds: float | None = 10.0, flags: int = 3) -> Applied:
    return Applied(Outcome.DONE, Entry(NEW, value, seconds, flags))


CASES: list[tuple[Change, Applied, Applied]] = [
    (Put("k", b"x", 5.0, 1), done(b"x", 5.0, 1), done(b"x", 5.0, 1)),
    (Put("k", b"x", when=If.ABSENT), done(b"x", None, 0), Applied(Outcome.PRESENT)),
    (Put("k", b"x", when=If.PRESENT), Applied(Outcome.ABSENT), done(b"x", None, 0)),
    (Put("k", b"x", token=OLD.token), Applied(Outcome.ABSENT), done(b"x", None, 0)),
    (Put("k", b"x", token=NEW.token), Applied(Outcome.ABSENT), Applied(Outcome.CHANGED)),
    (Extend("k", b"x"), Applied(Outcome.ABSENT), done(b"7x")),
    (Extend("k", b"x", in_front=True), Applied(Outcome.ABSENT), done(b"x7")),
    (Count("k", 5), Applied(Outcome.ABSENT), done(b"12")),
    (Count("k", -9, 2, 4.0), done(b"0", 4.0, 0), done(b"0")),
    (Count("k", (1 << 64) - 7), Applied(Outcome.ABSENT), done(b"0")),
    (Touch("k", 5.0), Applied(Outcome.ABSENT), done(b"7", 5.0)),
    (Delete("k"), Applied(Outcome.ABSENT, Entry(NEW, None)), done(None, None, 0)),
]


@pytest.mark.parametrize(("change", "on_nothing", "on_seven"), CASES)
def test_changes_have_the_documented_effect(change: Change, on_nothing: Applied, on_seven: Applied) -> None:
    assert change.apply(None, NEW) == on_nothing
    assert change.apply(HERE, NEW) == on_seven


@pytest.mark.parametrize("value", [b"", b"x", b"-1", b"1.5", b" 1", b"18446744073709551616", b"1" * 5000, "²".encode()])
def test_only_numbers_can_be_incremented(value: bytes) -> None:
    assert Count("k", 1).apply(Entry(OLD, value), NEW) == Applied(Outcome.NOT_A_NUMBER)


def test_only_unconditional_changes_may_be_repeated() -> None:
    assert [change.may_repeat for change, _, _ in CASES] == [True, *[False] * 9, True, True]


def test_a_node_that_missed_a_write_is_retried_at_growing_intervals() -> None:
    hints, now, waits = HintBook(first_wait=1, longest_wait=5), 0.0, []
    for _ in range(4):
        hints.add("n", ["a", "b"], now)
        due_at = hints.next_timer()
        assert due_at is not None
        assert hints.take_due(due_at - 0.1) == []
        assert hints.take_due(due_at) == ["a", "b"]
        waits.append(due_at - now)
        now = due_at
    assert waits == [1, 2, 4, 5]
    hints.answered("n")
    hints.add("n", ["a"], now)
    assert hints.next_timer() == now + 1


def test_hints_are_limited_and_the_oldest_are_dropped_first() -> None:
    hints = HintBook(max_hints=3, first_wait=1)
    hints.add("n", ["a", "b"], 0)
    hints.add("m", ["c"], 0)
    hints.answered("m")
    hints.add("m", ["c", "d"], 0)
    assert len(hints) == 3
    assert hints.take_due(1) == ["b", "c", "d"]
    assert len(hints) == 0
    assert hints.next_timer() is None


def test_hints_for_nodes_that_have_left_are_discarded() -> None:
    hints = HintBook()
    hints.add("gone", ["a"], 0)
    hints.add("here", ["b"], 0)
    hints.keep_only({"here"})
    assert len(hints) == 1
    assert hints.take_due(100) == ["b"]


@pytest.mark.slow
@given(st.sets(st.text(max_size=4), min_size=2, max_size=6), st.text(max_size=8))
def test_removing_a_node_moves_only_the_keys_it_held(node_ids: set[str], key: str) -> None:
    ranked = ranking(key, node_ids)
    assert sorted(ranked) == sorted(node_ids)
    for gone in ranked:
        assert ranking(key, node_ids - {gone}) == [node_id for node_id in ranked if node_id != gone]


def test_messages_are_split_when_they_are_full_and_a_large_value_is_sent_alone() -> None:
    sizes = [1, PARCEL_BYTES, 1, PARCEL_BYTES - 1, 2 * PARCEL_BYTES]
    assert list(parcels(sizes, int)) == [[1], [PARCEL_BYTES], [1, PARCEL_BYTES - 1], [2 * PARCEL_BYTES]]
    assert [len(parcel) for parcel in parcels([0] * (MAX_KEYS + 1), int)] == [MAX_KEYS, 1]
    assert list(parcels([], int)) == []


async def test_locks_exist_only_while_in_use_and_cannot_deadlock(
    autojump_clock: trio.abc.Clock,
) -> None:
    locks, inside = KeyLocks(), 0

    async def hold(keys: list[str]) -> None:
        nonlocal inside
        async with locks.hold(keys):
            inside += 1
            assert inside == 1
            await trio.sleep(1)
            inside -= 1

    async with trio.open_nursery() as nursery:
        for keys in (["a", "b"], ["b", "a"], ["a", "b", "a"]):
            nursery.start_soon(hold, keys)
    assert len(locks) == 0


async def test_concurrent_callers_share_the_loaded_value_or_the_error(autojump_clock: trio.abc.Clock) -> None:
    flights, calls, got = Flights(), 0, []

    async def load() -> bytes:
        nonlocal calls
        calls += 1
        await trio.sleep(1)
        if calls == 2:
            raise KeyError("no such row")
        return b"x"

    async def ask() -> None:
        try:
            got.append(await flights.join("key", load))
        except KeyError as error:
            got.append(str(error).encode())

    for _ in range(2):
        async with trio.open_nursery() as nursery:
            for _ in range(100):
                nursery.start_soon(ask)
    assert calls == 2
    assert got == [b"x"] * 100 + [b"'no such row'"] * 100


async def test_if_the_loading_caller_is_cancelled_the_next_one_loads(autojump_clock: trio.abc.Clock) -> None:
    flights, begun = Flights(), []

    async def load() -> bytes:
        begun.append(trio.current_time())
        await trio.sleep(2)
        return b"x"

    async def impatient() -> None:
        with trio.move_on_after(1):
            await flights.join("key", load)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(impatient)
        await trio.testing.wait_all_tasks_blocked()
        assert await flights.join("key", load) == b"x"
    assert len(begun) == 2
