"""Scenarios that hang: without time advancing, in shielded scopes, or without ever yielding to Trio."""

from __future__ import annotations

import contextlib
import gc
import itertools
import math
import threading
import time
from collections.abc import Awaitable, Callable
from types import SimpleNamespace
from typing import Any

import pytest
import trio

from rpcnet.testing import ScenarioStuck, SimulatedCluster, run
from rpcnet.testing._killing import open_shields
from rpcnet.testing._watchdog import _is_debugged

SHORT = 0.5
"""Seconds of real time, for code that does not return."""


async def spins(cluster: SimulatedCluster) -> None:
    await cluster.start(1)
    while True:
        await trio.lowlevel.checkpoint()


async def spins_with_naps(cluster: SimulatedCluster) -> None:
    for number in itertools.count():
        await trio.sleep(1e-9 * (number % 2))


async def spins_behind_a_shield(cluster: SimulatedCluster) -> None:
    with trio.CancelScope(shield=True):
        await spins(cluster)


async def plays_ball(cluster: SimulatedCluster) -> None:
    async def player(ball: trio.MemoryReceiveChannel[int], other: trio.MemorySendChannel[int]) -> None:
        async for number in ball:
            await other.send(number + 1)

    async with trio.open_nursery() as nursery:
        to_one, one = trio.open_memory_channel[int](1)
        to_other, other = trio.open_memory_channel[int](1)
        nursery.start_soon(player, one, to_other, name="one player")
        nursery.start_soon(player, other, to_one, name="other player")
        await to_one.send(0)


@pytest.mark.medium
@pytest.mark.parametrize("scenario", [spins, spins_with_naps, spins_behind_a_shield])
def test_a_scenario_that_keeps_time_from_advancing_is_ended_with_its_position(
    scenario: Callable[[SimulatedCluster], Awaitable[object]],
) -> None:
    with pytest.raises(
        ScenarioStuck, match=r"turns of the scheduler at .* virtual seconds: time does not pass"
    ) as caught:
        run(scenario, max_turns=2000)
    assert f" in {scenario.__name__}" in str(caught.value)
    assert caught.value.__notes__


def test_the_most_active_tasks_are_named() -> None:
    with pytest.raises(ScenarioStuck) as caught:
        run(plays_ball, max_turns=2000)
    assert "one player" in str(caught.value)
    assert "other player" in str(caught.value)
    assert str(caught.value).count("in player") == 2


def test_many_scheduler_turns_are_accepted_while_time_advances() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        for _ in range(30):
            for _ in range(90):
                await trio.lowlevel.checkpoint()
            await trio.sleep(0.01)

    run(scenario, max_turns=100)


def test_a_scenario_without_a_limit_and_without_pending_events_is_ended() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        await trio.sleep_forever()

    with pytest.raises(ScenarioStuck, match="time does not pass, since nothing is due") as caught:
        run(scenario, limit=math.inf, max_turns=2000)
    assert " in scenario" in str(caught.value)


async def waits_in_vain() -> None:
    await trio.sleep_forever()


def test_a_scenario_that_exceeds_its_limit_is_reported_with_its_position() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        await cluster.start(1)
        async with trio.open_nursery() as nursery:
            for _ in range(7):
                nursery.start_soon(waits_in_vain, name="a waiter")

    with pytest.raises(TimeoutError, match=r"not done after 10 virtual seconds .* it was waiting here:") as caught:
        run(scenario, limit=10)
    assert not isinstance(caught.value, ScenarioStuck)
    told = str(caught.value)
    assert " in scenario" in told
    assert told.count("a waiter") == told.count(" in waits_in_vain") == 5
    assert told.endswith("and 2 more tasks")
    assert "n0" not in told


def test_a_scenario_that_exceeds_its_limit_in_a_shielded_scope_is_ended() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        await cluster.start(1)
        with trio.CancelScope(shield=True):
            await trio.sleep_forever()

    with pytest.raises(ScenarioStuck, match="although it was cancelled long before; it is waiting here:") as caught:
        run(scenario, limit=10)
    assert "in scenario" in str(caught.value)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")
def test_a_scenario_that_catches_every_exception_is_abandoned() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        while True:
            with contextlib.suppress(BaseException):
                await trio.lowlevel.checkpoint()

    with pytest.raises(ScenarioStuck, match="time does not pass"):
        run(scenario, max_turns=2000)
    gc.collect()


def test_shielded_scopes_in_trio_have_the_expected_internals() -> None:
    """Fails when the private names mean something else: a task behind a shield must end when that is opened."""

    async def main() -> None:
        async with trio.open_nursery() as nursery:

            async def shielded(*, task_status: trio.TaskStatus[trio.lowlevel.Task]) -> None:
                with trio.CancelScope(shield=True):
                    task_status.started(trio.lowlevel.current_task())
                    await trio.sleep_forever()

            task = await nursery.start(shielded)
            nursery.cancel_scope.cancel()
            open_shields(task)

    trio.run(main)


# --- code that does not return


def loops(until: float) -> None:
    while time.monotonic() < until:
        pass


def sleeps(until: float) -> None:
    time.sleep(max(0.0, until - time.monotonic()))


def waits(until: float) -> None:
    threading.Event().wait(max(0.0, until - time.monotonic()))


@pytest.mark.medium
@pytest.mark.parametrize("block", [loops, sleeps, waits])
def test_code_that_never_yields_to_trio_is_ended_with_its_position(
    block: Callable[[float], None], capfd: pytest.CaptureFixture[str]
) -> None:
    ended = False

    async def scenario(cluster: SimulatedCluster) -> None:
        nonlocal ended
        await trio.sleep(1)  # on a busy machine, starting a node would take longer than the watchdog allows
        block(time.monotonic() + 30)
        ended = True

    with pytest.raises(
        ScenarioStuck, match=r"not returned to Trio for 0\.5 s of real time; it is stuck here"
    ) as caught:
        run(scenario, stuck_after=SHORT)
    assert not ended
    assert "in scenario" in str(caught.value)
    assert f"in {block.__name__}" in str(caught.value)
    assert "unrolled_run" not in str(caught.value)


def test_the_watchdog_ignores_external_interrupts() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        await cluster.start(1)
        raise KeyboardInterrupt

    with pytest.RaisesGroup(KeyboardInterrupt):
        run(scenario)


def test_the_watchdog_waits_while_a_debugger_is_active() -> None:
    def frame(*modules: str) -> Any:
        found: Any = None
        for module in modules:
            found = SimpleNamespace(f_globals={"__name__": module}, f_back=found)
        return found

    assert _is_debugged(frame("trio._core._run", "test_mine", "bdb", "pdb", "cmd"))
    assert not _is_debugged(frame("trio._core._run", "test_mine"))
    assert not _is_debugged(None)


def test_no_thread_is_left_after_a_run() -> None:
    before = set(threading.enumerate())  # Trio's idle threads among them may end at any time
    seen = []

    async def scenario(cluster: SimulatedCluster) -> None:
        seen.append([thread.name for thread in threading.enumerate() if thread not in before])

    run(scenario, check_determinism=False)
    run(scenario, check_determinism=False, stuck_after=None)
    assert seen == [["rpcnet watchdog"], []]
    assert set(threading.enumerate()) <= before
