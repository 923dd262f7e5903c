"""How calls in the worker pool end: by deadlines, cancellations, rejections and errors, each exactly once."""

from __future__ import annotations

import contextlib
import logging
from random import Random

import pytest
import trio
import trio.testing
from _dispatching import Work, new_harness, open_harness, quick, slow
from trio.testing import MockClock

from rpcnet._net.rpc.incoming_call import IncomingCall
from rpcnet.errors import (
    CallCancelled,
    DeadlineExceeded,
    Internal,
    InvalidArgument,
    NotFound,
    Unavailable,
    Unimplemented,
)

# --- deadlines and cancellation


async def test_a_handler_is_cancelled_at_its_deadline_and_its_worker_continues(autojump_clock: MockClock) -> None:
    async with open_harness() as harness:
        begun = trio.current_time()
        late, fine = await harness.outcomes(slow, quick, timeout_ms=500)
        assert isinstance(late, DeadlineExceeded)
        assert not late.never_ran
        assert fine == "quick"
        assert trio.current_time() == begun + 0.5
        assert await harness.outcomes(slow, slow) == ["slow"] * 2


async def test_a_deadline_does_not_stay_with_the_worker(autojump_clock: MockClock) -> None:
    async with open_harness(max_running=1) as harness:
        assert await harness.outcomes(slow, timeout_ms=1500) == ["slow"]
        assert await harness.outcomes(slow) == ["slow"]


async def test_a_call_whose_deadline_has_passed_in_the_queue_is_not_started(autojump_clock: MockClock) -> None:
    async with open_harness(max_running=1) as harness:
        harness.submit(slow)
        (late,) = await harness.outcomes(quick, timeout_ms=500)
        assert isinstance(late, DeadlineExceeded)
        assert late.never_ran


async def test_a_cancelled_handler_cleans_up_and_its_worker_continues(autojump_clock: MockClock) -> None:
    cleaned = []

    async def tidy() -> None:
        try:
            await trio.sleep_forever()
        finally:
            with trio.CancelScope(shield=True):
                await trio.sleep(0.5)
                cleaned.append(trio.current_time())

    async with open_harness() as harness:
        begun = trio.current_time()
        call, other = harness.submit(tidy, slow)
        await trio.sleep(0.25)
        call.cancel()
        await trio.sleep(0.25)
        assert harness.queue.active == 2
        await harness.queue.wait_idle()
        assert cleaned == [begun + 0.75]
        assert isinstance(harness.session.answers[call.call_id], CallCancelled)
        assert harness.session.answers[other.call_id] == "slow"
        assert await harness.outcomes(*[slow] * 3) == ["slow"] * 3


async def test_a_call_cancelled_in_the_queue_is_not_started(autojump_clock: MockClock) -> None:
    ran = []

    async def never() -> None:
        ran.append(1)

    async with open_harness(max_running=1) as harness:
        harness.submit(slow)
        (call,) = harness.submit(never)
        call.cancel()
        await harness.queue.wait_idle()
        assert isinstance(harness.session.answers[call.call_id], CallCancelled)
        assert ran == []


async def test_a_cancellation_at_the_end_of_a_handler_does_not_affect_the_next_one(
    autojump_clock: MockClock,
) -> None:
    async with open_harness(max_running=1) as harness:
        event = trio.Event()

        async def wait() -> str:
            await event.wait()
            return "woken"

        (call,) = harness.submit(wait)
        await trio.sleep(0.1)
        event.set()
        call.cancel()
        assert await harness.outcomes(slow, quick) == ["slow", "quick"]


async def test_errors_in_the_cleanup_of_cancelled_handlers_stay_in_their_calls(autojump_clock: MockClock) -> None:
    async def bad() -> None:
        try:
            await trio.sleep_forever()
        finally:
            raise ValueError("in cleanup")

    async def mixed() -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(bad)
            nursery.start_soon(trio.sleep_forever)

    async with open_harness() as harness:
        calls = harness.submit(bad, mixed)
        await trio.sleep(0.1)
        for call in calls:
            call.cancel()
        await harness.queue.wait_idle()
        assert [type(harness.session.answers[call.call_id]) for call in calls] == [Internal] * 2
        (late, mixed_late) = await harness.outcomes(bad, mixed, timeout_ms=100)
        assert isinstance(late, Internal)
        assert isinstance(mixed_late, Internal)


async def test_an_error_whose_message_fails_stays_in_its_call(caplog: pytest.LogCaptureFixture) -> None:
    class Speechless:
        def __repr__(self) -> str:
            raise LookupError("no words")

    async def at_once() -> None:
        raise NotFound(Speechless())

    async def later() -> None:
        await trio.lowlevel.checkpoint()
        raise NotFound(Speechless())

    async with open_harness() as harness:
        assert [type(outcome) for outcome in await harness.outcomes(at_once, later, quick)] == [Internal, Internal, str]
    assert "no words" in caplog.text


@pytest.mark.parametrize(("raised", "answer"), [(ValueError, Internal), (NotFound, NotFound)])
async def test_an_error_that_is_raised_out_of_its_group_stays_in_its_call(raised, answer) -> None:
    async def child() -> None:
        raise raised("in a child task")

    async def unwrap() -> None:
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(child)
        except ExceptionGroup as group:
            raise group.exceptions[0] from group

    async with open_harness() as harness:
        assert [type(outcome) for outcome in await harness.outcomes(unwrap, quick)] == [answer, str]


async def test_an_error_that_cannot_be_reported_stays_in_its_call(caplog, monkeypatch) -> None:
    class Speechless:
        def __str__(self) -> str:
            raise LookupError("no words")

    async def speechless() -> None:
        raise RuntimeError(Speechless())

    async def ordinary() -> None:
        raise ValueError

    async with open_harness() as harness:
        assert [type(outcome) for outcome in await harness.outcomes(speechless, quick)] == [Internal, str]
        assert "no words" in caplog.text
        monkeypatch.setattr(logging.getLogger("rpcnet.rpc"), "filters", [lambda record: record.request_id])
        assert [type(outcome) for outcome in await harness.outcomes(ordinary, quick)] == [Internal, str]


async def test_running_handlers_are_cancelled_and_answered_when_the_dispatcher_ends() -> None:
    cleaned = []

    async def tidy() -> None:
        try:
            await trio.sleep_forever()
        finally:
            cleaned.append(1)

    async with trio.open_nursery() as nursery:
        harness = new_harness(nursery)
        (call,) = harness.submit(tidy)
        await trio.testing.wait_all_tasks_blocked()
        with trio.CancelScope(shield=True), trio.fail_after(1):
            await harness.dispatcher.end()
    error = harness.session.answers[call.call_id]
    assert isinstance(error, Unavailable)
    assert not error.never_ran
    assert cleaned == [1]
    assert harness.queue.active == 0


# --- refusals


async def test_a_dispatcher_that_ends_leaves_the_waiting_calls_to_its_successor(autojump_clock: MockClock) -> None:
    async with open_harness() as harness:
        harness.submit(*[slow] * 20)
        with trio.CancelScope(shield=True):
            await harness.dispatcher.end()
        assert (len(harness.session.answers), len(harness.queue.waiting)) == (0, 20)


async def test_invalid_calls_are_rejected_before_anything_runs(autojump_clock: MockClock) -> None:
    async with open_harness() as harness:
        call = IncomingCall(harness.session, 0, 900, 60_000, b"\x80")  # type: ignore[arg-type]
        harness.queue.accept([call])
        number = harness.table.add(quick)
        garbled = IncomingCall(harness.session, 0, 901, number, b"\xff\xff")  # type: ignore[arg-type]
        harness.queue.accept([garbled])
        harness.dispatcher.on_calls()
        await harness.queue.wait_idle()
        first, second = harness.session.answers[900], harness.session.answers[901]
        assert isinstance(first, Unimplemented)
        assert isinstance(second, InvalidArgument)
        assert first.never_ran
        assert second.never_ran


async def test_a_draining_dispatcher_rejects_new_calls_and_finishes_running_ones(autojump_clock: MockClock) -> None:
    async with open_harness() as harness:
        (old,) = harness.submit(slow)
        await trio.sleep(0.5)
        harness.draining.set()
        (new,) = await harness.outcomes(quick)
        assert isinstance(new, Unavailable)
        assert new.never_ran
        assert harness.session.answers[old.call_id] == "slow"


# --- everything at once


@pytest.mark.parametrize("seed", range(8))
async def test_every_call_ends_exactly_once_whatever_happens(autojump_clock: MockClock, seed: int) -> None:
    rng = Random(seed)

    def some_work() -> Work:
        seconds = rng.random()
        kind = rng.randrange(5)

        async def work() -> str:
            if kind == 0:
                return "at once"
            if kind == 1:
                raise ValueError
            if kind == 2:
                with contextlib.suppress(trio.Cancelled):
                    await trio.sleep(seconds)
            await trio.sleep(seconds)
            if kind == 3:
                raise KeyError
            return "later"

        return work

    async with open_harness(max_running=rng.choice([1, 3, 50])) as harness:
        for _ in range(60):
            calls = harness.submit(
                *[some_work() for _ in range(rng.randrange(4))], timeout_ms=rng.choice([0, 0, 200, 900])
            )
            for call in calls:
                if rng.random() < 0.2:
                    call.cancel()
            await trio.sleep(rng.choice([0, 0.01, 0.2]))
        with trio.fail_after(200):
            await harness.queue.wait_idle()
        assert len(harness.session.answers) == harness.count
