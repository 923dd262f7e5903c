"""The failure detector: stalls, this node's own and others', late timers, jumping clocks, and how fast news spreads."""

from __future__ import annotations

import math

import pytest
from _detector_bench import Bench, cycle_of, info, names, of, probes, suspicions

from rpcnet._core.signals import (
    NewsAgeMeasured,
    OwnVitals,
    PeerHeard,
    ProbeDue,
    ProbeRefused,
    Stalled,
    Verdict,
    VitalsHeard,
)
from rpcnet.events import ClusterEvent, LocalDegraded, NodeJoined, NodeState, NodeSuspected

# --- stalls


def test_a_node_with_long_published_stalls_gets_more_time() -> None:
    bench = Bench(names(20))
    bench.hear(VitalsHeard(node_id="n00", coordinates=None, stall=8.0, at=0.0))
    for name in ("n00", "n01"):
        node = info(name, state=NodeState.SUSPECT, stall=8.0 if name == "n00" else 0.0)
        bench.hear(NodeSuspected(node=node, phi=3.0, accusers=("n05",), at=0.0))
    assert bench.case("n00").min_timeout == pytest.approx(bench.case("n01").min_timeout + 16.0)


def test_nobody_gets_more_than_a_minute() -> None:
    bench = Bench(names(20))
    node = info("n00", state=NodeState.SUSPECT, stall=64.0)
    bench.hear(NodeSuspected(node=node, phi=3.0, accusers=("n05",), at=0.0))
    assert 60.0 < bench.case("n00").min_timeout < 63.0


@pytest.mark.medium
@pytest.mark.parametrize(("stalls", "times"), [(0, 1.0), (1, 1.0), (3, 1.8), (50, 4.0)])
def test_a_node_with_repeated_stalls_gives_suspects_more_time(stalls: int, times: float) -> None:
    def verdict_after(count: int) -> float:
        bench = Bench(names(20))
        for tick in range(count):
            bench.machine.on_tick(0.4, 0.5 * tick)
        bench.run(40.0)
        bench.miss("n00", "n05", "n06", "n07")
        at = bench.now
        bench.run(60.0)
        return next(event.at for event in bench.said if isinstance(event, Verdict)) - at

    assert verdict_after(stalls) == pytest.approx(times * verdict_after(0), rel=0.1)


@pytest.mark.parametrize(("arrivals", "refused", "times"), [(31, False, 1.0), (32, False, 4.0), (32, True, 1.0)])
def test_suspects_have_more_time_after_many_nodes_have_joined(arrivals: int, times: float, *, refused: bool) -> None:
    def verdict_after(count: int) -> float:
        bench = Bench(names(20))
        for number in range(count):
            bench.hear(NodeJoined(node=info(f"n{number % 20:02}"), at=0.0))
        bench.run(2.0)
        bench.miss("n00", "n05", "n06", "n07")
        for accuser in ("n05", "n06", "n07"):
            bench.accuse("n00", accuser, refused=refused)
        at = bench.now
        bench.run(60.0)
        return next(event.at for event in bench.said if isinstance(event, Verdict)) - at

    assert verdict_after(arrivals) == pytest.approx(times * verdict_after(0), rel=0.1)


@pytest.mark.parametrize(("arrivals", "refused", "first"), [(31, False, 0), (32, False, 20), (32, True, 0)])
def test_silent_nodes_are_not_suspected_while_many_join(arrivals: int, first: float, *, refused: bool) -> None:
    bench = Bench(names(20))
    for number in range(arrivals):
        bench.hear(NodeJoined(node=info(f"n{number % 20:02}"), at=0.0))
    bench.silent = {"n00"}
    while not suspicions(bench.said):
        if refused:
            bench.hear(ProbeRefused(node_id="n00", at=bench.now))
        bench.run(0.1)
    asked = next(event.at for event in bench.said if isinstance(event, ProbeDue) and event.helpers)
    assert first <= asked <= suspicions(bench.said)[0].at
    assert (bench.now < 20.0) is (first == 0)


def test_nodes_that_join_one_by_one_do_not_change_the_time_of_suspects() -> None:
    bench = Bench(names(20))
    for number in range(60):
        bench.run(1.0)
        bench.hear(NodeJoined(node=info(f"n{number % 20:02}"), at=bench.now))
    assert math.isinf(bench.machine._overload.lenient_until)


def test_a_stall_is_published_and_reported_with_its_handler() -> None:
    bench = Bench(names(5))
    bench.run(5)
    bench.hear(Stalled(2.2, "work.crunch", at=bench.now))
    vitals, local = bench.machine.on_tick(2.1, bench.now)
    assert isinstance(vitals, OwnVitals)
    assert vitals.stall == 2.0
    assert local == LocalDegraded(stall=2.0, handler="work.crunch", at=bench.now)
    assert bench.machine.on_tick(2.1, bench.now + 1) == []


def test_a_stall_between_timers_voids_measurements() -> None:
    bench = Bench(["a"])
    bench.run(20)
    bench.silent = {"a"}
    cycle_of(bench, "a")
    end = bench.cycles["a"].ends_at
    bench.now = end - 0.36
    bench.machine.on_tick(0.0, bench.now)
    bench.now = end - 0.001
    bench.machine.on_tick(0.259, bench.now)
    assert suspicions(bench.run(0.3)) == []
    assert suspicions(bench.run(0.8))


def test_a_stall_sends_no_more_pings_and_lengthens_the_next_periods() -> None:
    bench = Bench(names(20))
    bench.run(5)
    calm = len(of(ProbeDue, bench.run(20)))
    stalled = 0
    for _ in range(20):
        bench.machine.expect_tick(bench.now + 0.1)
        bench.now += 0.7
        stalled += len(of(ProbeDue, bench.run(0.3)))
    assert calm >= 19
    assert stalled <= calm / 2
    bench.run(20)
    assert len(of(ProbeDue, bench.run(20))) == pytest.approx(calm, abs=1)


def test_a_detector_is_calm_while_probes_are_answered_and_nothing_stalls() -> None:
    bench = Bench(["a"])
    bench.run(5)
    assert bench.machine.is_calm
    bench.silent = {"a"}
    cycle_of(bench, "a")
    assert not bench.machine.is_calm


def test_a_new_period_begins_with_a_probe() -> None:
    bench = Bench(["a"])
    bench.run(5)
    due = bench.machine.period_at
    assert bench.now < due <= bench.now + 1.0
    assert [probe.at for probe in probes(bench.run(1.0), "a")] == [due]


def test_a_stall_ends_the_calm() -> None:
    bench = Bench(names(5))
    bench.run(5)
    bench.machine.on_tick(0.3, bench.now)
    assert not bench.machine.is_calm


def test_a_tick_that_is_not_due_yet_is_not_late() -> None:
    bench = Bench(names(20))
    due = nearly_convicted(bench, 0.05)
    bench.machine.on_tick(0.0, bench.now - 0.15)
    bench.machine.expect_tick(due + 0.3)
    bench.now = due
    assert of(Verdict, bench.machine.on_timer(bench.now))


def nearly_convicted(bench: Bench, left: float) -> float:
    """Advance to ``left`` seconds before the verdict on an unreachable node; return when the verdict is due."""
    bench.miss("n00", "n01", "n02")
    while bench.now < bench.case("n00").verdict_at - left - 0.005:
        bench.run(0.005)
    return bench.case("n00").verdict_at


def test_a_timer_is_late_if_the_tick_is_late() -> None:
    bench = Bench(names(20))
    due = nearly_convicted(bench, 0.05)
    bench.machine.on_tick(0.0, bench.now - 0.15)
    bench.now = due
    assert of(Verdict, bench.machine.on_timer(bench.now)) == []
    bench.machine.on_tick(0.1, bench.now)
    assert of(Verdict, bench.run(0.2))


# --- time


def test_a_late_cycle_ends_only_after_the_socket_was_read() -> None:
    bench = Bench(["a"])
    bench.run(20)
    bench.silent = {"a"}
    last = cycle_of(bench, "a")[-1]
    bench.now = bench.cycles["a"].ends_at + 0.1
    assert suspicions(bench.machine.on_timer(bench.now)) == []
    bench.now += 0.05
    bench.answer(last)
    assert suspicions(bench.run(0.5)) == []


def test_a_late_verdict_waits_until_the_socket_was_read() -> None:
    bench = Bench(names(20))
    due = nearly_convicted(bench, 0.01)
    bench.now = due + 0.1
    assert of(Verdict, bench.machine.on_timer(bench.now)) == []
    assert of(Verdict, bench.run(0.2))


@pytest.mark.parametrize("lag", [0.3, 0.6, 3.0, 30.0])
def test_nothing_is_judged_after_a_lag_until_the_socket_was_read(lag: float) -> None:
    bench = Bench(names(20))
    bench.suspect("n00", "n01", "n02", "n03")
    bench.run(bench.case("n00").verdict_at - 0.001)
    bench.silent = set(names(20))
    bench.now += lag
    assert of(Verdict, bench.run(0.24)) == []
    assert suspicions(bench.said) == []


def test_a_node_that_is_always_slightly_late_still_judges() -> None:
    bench = Bench(names(20))
    bench.run(40)
    bench.silent = {"n00"}
    said: list[ClusterEvent] = []
    while not suspicions(said) and bench.now < 120:
        timer = bench.machine.next_timer()
        assert timer is not None
        bench.now = max(bench.now, timer) + 0.08
        said += bench._take(bench.machine.on_timer(bench.now))
    assert suspicions(said)


def test_answers_that_waited_during_a_stall_measure_nothing() -> None:
    bench = Bench(names(5))
    bench.run(60)
    bench.silent = {"n00"}
    probe = cycle_of(bench, "n00")[0]
    before = bench.machine._prober.round_trips.q90("n00")
    bench.now += 20.0
    bench.machine.on_timer(bench.now)
    bench.answer(probe)
    assert bench.machine._prober.round_trips.q90("n00") == before


def test_a_clock_that_jumps_back_does_no_harm() -> None:
    bench = Bench(names(10))
    bench.run(100)
    bench.now -= 50
    bench.silent = {"n00"}
    bench.machine.handle(PeerHeard(node_id="n01", at=bench.now), bench.now)
    bench.machine.on_tick(0.0, bench.now)
    assert bench.machine.on_timer(bench.now) == []
    said = bench.run(100)
    assert any(event.node_id == "n00" for event in suspicions(said))
    assert {event.node_id for event in suspicions(said)} == {"n00"}


def test_a_clock_that_jumps_ahead_counts_as_a_lag() -> None:
    bench = Bench(names(10))
    bench.suspect("n00", "n01", "n02", "n03", "n04")
    bench.run(3)
    bench.now += 1e6
    assert of(Verdict, bench.run(5)) == []


# --- news


def test_the_minimum_timeout_follows_the_measured_dissemination_time() -> None:
    slow, fast = Bench(names(20)), Bench(names(20))
    for _ in range(200):
        slow.hear(NewsAgeMeasured(age=3.0, at=0.0))
        fast.hear(NewsAgeMeasured(age=0.5, at=0.0))
    for bench in (slow, fast):
        bench.suspect("n00", "n01")
    assert slow.case("n00").min_timeout > fast.case("n00").min_timeout + 1.0


def test_membership_learns_within_seconds_that_loss_has_begun() -> None:
    bench = Bench(names(20))
    bench.run(300)
    bench.silent = set(names(20))
    while bench.now < 310:
        for probe in of(ProbeDue, bench.run(0.005)):
            if not probe.is_first:
                bench.answer(probe)
    assert of(OwnVitals, bench.said)[-1].loss > 0.15
