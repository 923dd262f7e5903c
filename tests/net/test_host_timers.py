"""Timers in the callbacks of the loop around Trio: where they fire, and that the failure detector still sees stalls."""

from __future__ import annotations

import random
import sys
import time

import pytest
import trio

from rpcnet._asyncio.program import run_as_guest
from rpcnet._core.detector.detector import DetectorSnapshot
from rpcnet._core.signals import Stalled
from rpcnet._core.timers import WakeUps
from rpcnet._net import host_loop as hosting
from rpcnet._net.callback_loop import in_real_task, run_with_callbacks
from rpcnet._net.host_loop import periodic_timer
from rpcnet._tasks.bus import Bus
from rpcnet._tasks.failure_detector import FailureDetectorTask
from rpcnet.config import DetectorConfig, GossipConfig
from rpcnet.events import LocalDegraded

pytestmark = [
    pytest.mark.skipif(sys.platform != "linux", reason="needs epoll"),
    pytest.mark.parametrize("run", [run_with_callbacks, run_as_guest]),
]


class Alarm:
    """A state machine with at most one due time, which records how its timer fires."""

    def __init__(self) -> None:
        self.at: float | None = None
        self.fired_in_task: list[bool] = []
        self.rang = trio.Event()
        self.timer = periodic_timer(lambda: self.at, self._fire)

    def set(self, at: float | None) -> None:
        self.at = at
        self.timer.rearm()

    def _fire(self, now: float) -> None:
        self.fired_in_task.append(in_real_task())
        if self.at is not None and now >= self.at:
            self.at = None
            self.rang.set()


async def ring(seconds: float) -> list[bool]:
    alarm = Alarm()
    alarm.at = trio.current_time() + seconds
    async with trio.open_nursery() as nursery:
        nursery.start_soon(alarm.timer.run)
        await alarm.rang.wait()
        nursery.cancel_scope.cancel()
    return alarm.fired_in_task


def test_a_punctual_timer_needs_no_task(run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(hosting, "_PUNCTUAL", 600.0)  # however busy the machine is
    assert set(run(lambda: ring(0.005))) == {False}


def test_a_late_timer_fires_once_in_its_task(run) -> None:
    assert run(lambda: ring(-1.0)) == [True]


@pytest.mark.parametrize("postponed_by", [600.0, None])
def test_a_postponed_timer_does_not_fire_at_its_earlier_time(run, postponed_by: float | None) -> None:
    async def main() -> list[bool]:
        alarm = Alarm()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(alarm.timer.run)
            now = trio.current_time()
            alarm.set(now + 0.001)
            alarm.set(None if postponed_by is None else now + postponed_by)
            await ring(0.01)
            nursery.cancel_scope.cancel()
        return alarm.fired_in_task

    assert run(main) == []


@pytest.mark.parametrize("seconds", [0.005, -1.0])
def test_the_error_of_a_timer_is_raised_in_its_task(run, seconds: float) -> None:
    def fail(_: float) -> None:
        raise LookupError("the machine is broken")

    async def main() -> None:
        at = trio.current_time() + seconds
        with pytest.raises(LookupError, match="the machine is broken"):
            await periodic_timer(lambda: at, fail).run()

    run(main)


@pytest.mark.medium
def test_the_detector_measures_a_stall_and_names_the_handler(run) -> None:
    async def main() -> None:
        bus = Bus(64)
        heard = bus.mailbox("the test", LocalDegraded)
        config = DetectorConfig(tick_interval=0.01)
        task = FailureDetectorTask(
            bus=bus, local_id="me", config=config, gossip=GossipConfig(), rng=random.Random(1), wake_ups=WakeUps()
        )
        async with trio.open_nursery() as nursery:
            await nursery.start(task.run)
            time.sleep(0.1)  # noqa: ASYNC251 - a handler that blocks
            bus.publish(Stalled(1.0, "work.crunch", at=trio.current_time()))
            degraded = await heard.get()
            assert isinstance(degraded, LocalDegraded)
            assert degraded.handler == "work.crunch"
            view = bus.latest(DetectorSnapshot)
            assert view is not None
            total = view.statistics(trio.current_time()).loop_lag_total
            time.sleep(0.35)  # noqa: ASYNC251 - a stall that only the tick can notice
            with trio.fail_after(60):
                while view.statistics(trio.current_time()).loop_lag_total < total + 0.25:  # noqa: ASYNC110 - no event
                    await trio.sleep(0.01)
            nursery.cancel_scope.cancel()

    run(main)
