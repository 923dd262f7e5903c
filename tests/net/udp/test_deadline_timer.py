"""The timer of a state machine fires when something is due, and does not wake up otherwise."""

from __future__ import annotations

import trio
import trio.testing

from rpcnet._net.udp.deadline_timer import DeadlineTimer


async def test_a_timer_that_was_moved_fires_once_at_its_last_time(autojump_clock: trio.testing.MockClock) -> None:
    due: list[float | None] = [None]
    fired: list[float] = []

    def fire(now: float) -> None:
        fired.append(round(now, 3))
        due[0] = None

    timer = DeadlineTimer(lambda: due[0], fire)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(timer.run)
        await trio.testing.wait_all_tasks_blocked()
        for at in (5.0, 1.0, 3.0):
            due[0] = at
            timer.rearm()
        await trio.sleep(10)
        assert fired == [3.0]
        nursery.cancel_scope.cancel()


async def test_a_timer_gets_one_task_when_it_is_first_needed(autojump_clock):
    due, fired = [], []
    timer = DeadlineTimer(lambda: min(due, default=None), lambda now: fired.append((now, due.pop())))
    async with trio.open_nursery() as nursery:
        for at in (5.0, 2.0):
            due.append(at)
            timer.rearm_in(nursery)
            await trio.testing.wait_all_tasks_blocked()
        await trio.sleep(10)
        assert (fired, len(nursery.child_tasks)) == ([(2.0, 2.0), (5.0, 5.0)], 1)
        nursery.cancel_scope.cancel()
    DeadlineTimer(lambda: 20.0, fired.append).rearm_in(nursery)  # too late for a task, which is no error
