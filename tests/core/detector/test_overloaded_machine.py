"""The failure detector on an overloaded machine: it adds no work, and still notices a closed port quickly."""

from __future__ import annotations

import math

import pytest
from _detector_bench import Bench, info, names, of, probes, suspicions

from rpcnet._core.detector.overload import OverloadMonitor
from rpcnet._core.signals import (
    NewsAgeMeasured,
    OwnVitals,
    PeerHeard,
    ProbeAnswered,
    ProbeRefused,
    SuspectHeard,
    Suspicion,
    Verdict,
    VitalsHeard,
)
from rpcnet.events import LocalDegraded, NodeJoined


def mass_join(monitor: OverloadMonitor, now: float) -> None:
    for _ in range(32):
        monitor.count_arrival(now)


@pytest.mark.parametrize(("is_mass_join", "announced"), [(False, 2.0), (True, 0.0)])
def test_a_stall_at_the_start_is_announced_unless_many_nodes_join(announced: float, *, is_mass_join: bool) -> None:
    monitor = OverloadMonitor(0.0)
    assert monitor.observe(2.0, 2.5) == [LocalDegraded(stall=2.0, handler=None, at=2.5)]
    monitor.observe(0.0, 4.9)
    assert monitor.announced_stall == 0.0
    if is_mass_join:
        mass_join(monitor, 4.9)
    for now in (5.1, 30.0):
        monitor.observe(0.0, now)
        assert monitor.announced_stall == announced


def test_a_node_that_stalls_all_the_time_announces_it_after_six_seconds() -> None:
    monitor = OverloadMonitor(0.0)
    for now in range(1, 20):
        monitor.observe(1.0, now)
        assert monitor.announced_stall == (now > 6)


def test_stalls_are_announced_again_after_a_mass_join() -> None:
    monitor = OverloadMonitor(0.0)
    mass_join(monitor, 100.0)
    monitor.observe(4.0, 119.0)
    monitor.observe(1.0, 122.0)
    assert (monitor.announced_stall, monitor.stalls.stall) == (1.0, 4.0)


def test_a_blocking_handler_is_announced_at_once_even_in_a_mass_join() -> None:
    monitor = OverloadMonitor(0.0)
    mass_join(monitor, 0.1)
    monitor.record_handler("work.crunch", 1.5, 2.0)
    monitor.observe(1.4, 2.0)
    assert monitor.announced_stall == 1.0


def test_a_node_holds_back_stalls_when_it_finds_its_first_member() -> None:
    bench = Bench([])
    bench.run(100)
    bench.hear(NodeJoined(node=info("a"), at=bench.now))
    assert of(OwnVitals, bench.machine.on_tick(1.0, 101.5)) == []
    assert [vitals.stall for vitals in of(OwnVitals, bench.machine.on_tick(0.0, 105.0))] == [1.0]


def test_a_node_that_is_repeatedly_late_returns_to_rare_ticks() -> None:
    bench = Bench(names(5))
    calm = []
    for tick in range(5):
        bench.machine.on_tick(0.4, 0.5 * tick)
        calm.append(bench.machine.is_calm)
    assert calm == [False, False, False, True, True]


def test_a_suspicion_by_other_nodes_needs_no_fast_ticks() -> None:
    bench = Bench(names(20))
    bench.suspect("n00", "n01")
    assert bench.machine.is_calm


@pytest.mark.parametrize(("arrivals", "is_slower"), [(31, True), (32, False)])
def test_slow_news_in_a_mass_join_does_not_delay_later_verdicts(arrivals: int, *, is_slower: bool) -> None:
    bench = Bench(names(20))
    bench.suspect("n00", "n05")
    before = bench.case("n00").min_timeout
    for _ in range(arrivals):
        bench.hear(NodeJoined(node=info("n19"), at=0.0))
    for _ in range(30):
        bench.hear(NewsAgeMeasured(8.0, at=0.0))
    bench.suspect("n01", "n05")
    assert (bench.case("n01").min_timeout > before + 0.1) is is_slower


def test_earlier_stalls_do_not_delay_the_verdict_on_a_closed_port() -> None:
    def verdict_at(stalls: int) -> float:
        bench = Bench(names(20))
        for tick in range(stalls):
            bench.machine.on_tick(0.4, 0.5 * tick)
        bench.run(40.0)
        bench.miss("n00")
        for accuser in ("n05", "n06", "n07"):
            bench.accuse("n00", accuser, refused=True)
        return of(Verdict, bench.run(30.0))[0].at

    assert verdict_at(50) == pytest.approx(verdict_at(0), abs=0.2)


def with_one_unanswered_ping(slowdown: int = 1) -> Bench:
    bench = Bench(["a"])
    bench.run(60)
    bench.silent = {"a"}
    bench.machine._prober.slowdown = 2 * slowdown  # the next period halves it
    while "a" not in bench.cycles:
        bench.run(0.001)
    return bench


def test_overdue_pings_are_not_sent_all_at_once() -> None:
    bench = with_one_unanswered_ping()
    assert sum(offset < 0.2 for offset in bench.cycles["a"].offsets) > 3
    assert len(probes(bench.machine.on_timer(bench.now + 0.2), "a")) == 1


@pytest.mark.parametrize("refused", [False, True])
def test_a_closed_port_ends_a_slowed_probe_within_one_period(*, refused: bool) -> None:
    bench = with_one_unanswered_ping(slowdown=4)
    if refused:
        bench.hear(ProbeRefused(node_id="a", at=bench.now))
    assert bool(suspicions(bench.run(1.0))) is refused


def test_a_stall_after_a_late_timer_leads_to_no_verdict_before_the_socket_is_read() -> None:
    bench = Bench(names(4))
    bench.miss("n00", "n01", "n02")
    due = bench.case("n00").verdict_at
    bench.run(due - 0.001 - bench.now)
    assert [len(of(Verdict, bench.machine.on_timer(due + late))) for late in (0.06, 1.0, 1.25)] == [0, 0, 1]


def seconds_until(kind: type, bench: Bench, lag: float, within: float = 400.0) -> float:
    """Fire every timer late, until the detector sends an event of this kind."""
    began = bench.now
    while not of(kind, bench.said) and bench.now < began + within:
        bench.now = min(max(bench.now, bench.machine.next_timer()), bench.now + 0.5) + lag
        bench._take(bench.machine.on_timer(bench.now))
        bench.machine.on_tick(lag, bench.now)
        bench.machine.expect_tick(bench.now + 0.5)
    return bench.now - began


@pytest.mark.medium
@pytest.mark.parametrize(
    ("lag", "announced", "refused", "least", "most"),
    [
        (0.6, 0, False, 22, 40),
        (0.6, 0, True, 2, 15),
        (1.9, 0, False, 38, 70),
        (3.0, 0, False, 300, math.inf),
        (0.6, 1, False, 300, math.inf),
        (3.0, 1, True, 12, 40),
    ],
)
def test_the_time_of_a_suspect_is_limited_by_the_length_of_the_stalls(lag, announced, refused, least, most) -> None:
    bench = Bench(names(4))
    bench.run(30)
    bench.miss("n00")
    for accuser in ("n01", "n02"):
        bench.accuse("n00", accuser, refused=refused)
    bench.hear(VitalsHeard(node_id="n00", coordinates=None, stall=announced, at=bench.now))
    assert least < seconds_until(Verdict, bench, lag) < most


@pytest.mark.parametrize(
    "sign", [ProbeAnswered(node_id="n00", seq=0, at=0.0), SuspectHeard("n00", at=0.0), PeerHeard("n00", at=0.0)]
)
def test_any_sign_of_life_lifts_the_limit(sign) -> None:
    bench = Bench(names(4))
    bench.run(30)
    bench.miss("n00", "n01", "n02")
    seconds_until(Verdict, bench, 0.6, within=22)
    bench.hear(sign)
    assert seconds_until(Verdict, bench, 0.6, within=60) >= 60


def test_a_long_stall_restarts_the_limit() -> None:
    bench = Bench(names(4))
    bench.miss("n00", "n01", "n02")
    seconds_until(Verdict, bench, 0.6, within=20)
    case = bench.case("n00")
    case.restart(bench.now)
    assert case.latest_at > bench.now + 4 * case.min_timeout


def test_stalls_pause_a_probe_for_four_times_their_length() -> None:
    bench = Bench(["a"])
    bench.silent = {"a"}
    while not bench.cycles:
        bench.run(0.01)
    cycle = bench.cycles["a"]
    assert seconds_until(Suspicion, bench, 1.0) < 40
    assert cycle.paused == pytest.approx(4.5, abs=0.6)
