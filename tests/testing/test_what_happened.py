"""The section "What happened" of a failure has the faults as code, and the calls that explain the error."""

from __future__ import annotations

import itertools
import re
from functools import partial
from pathlib import Path

import pytest
import trio

import rpcnet
from rpcnet import testing
from rpcnet._simulator.traces.summary import MAX_LINES, summary
from rpcnet.testing import (
    Bounce,
    FaultSchedule,
    History,
    NotLinearizable,
    Partition,
    Pause,
    SimulatedCluster,
    Trace,
    TraceEntry,
    random_schedule,
    run,
)

NUMBERS = itertools.count(1)


def call(at: float, text: str, result: str = "None", *, caller="a", server="b", late_by=0.0, takes=0.0) -> list:
    """Return the entries of a call. A late call times out after a second."""
    number = next(NUMBERS)
    steps = [
        (at, caller, f"calls {text}, attempt 1 at {server}"),
        (at + late_by, server, f"serves {text}"),
        (at + late_by + takes, server, f"returns {result} from {text}"),
        (at + 1, caller, f"fails {text}: DeadlineExceeded: too late")
        if late_by
        else (at + takes, caller, f"gets the result of {text}"),
    ]
    return [TraceEntry(*step, "call", number) for step in steps]


def heartbeats(seconds: int, *, differ: bool = False) -> list:
    return [call(tick / 10, f"Peer.beat({tick + 1000 if differ else ''})") for tick in range(seconds * 10)]


def lines_of(message: str, *parts: list, **options) -> list[str]:
    """Return the summary without its padding and without the numbers of calls."""
    entries = sorted(itertools.chain(*parts), key=lambda entry: entry.at)
    return [" ".join(re.sub(r"  #\d+$", "", line).split()) for line in summary(entries, message, **options)]


def test_rare_calls_around_a_restart_are_shown_among_many_heartbeats() -> None:
    restart = [TraceEntry(2.0, "b", "crashes"), TraceEntry(2.0, "b", "starts again")]
    votes = [call(1, "Peer.vote('a')", "True"), call(3, "Peer.vote('c')", "True", caller="c")]
    lines = lines_of("two leaders", restart, *votes, *heartbeats(60, differ=True), parameters={"Peer.vote": ["who"]})
    assert lines[:7] == [
        "Calls:",
        "600 calls of Peer.beat(...)",
        "2 calls of Peer.vote(who)",
        "Selected from the trace:",
        "1.0000 b serves Peer.vote('a') for a -> True",
        "2.0000 b crashes; starts again",
        "3.0000 b serves Peer.vote('c') for c -> True",
    ]
    assert len(lines) <= 4 + MAX_LINES


def test_equal_calls_are_folded_until_something_new_happens_to_their_server() -> None:
    lines = lines_of("wrong", *heartbeats(3), call(0.95, "Peer.put()"), [TraceEntry(1.95, "b", "is paused")])
    assert lines[4:] == [
        "0.0000 b serves Peer.beat() for a -> None; 10 times until 0.9000",
        "0.9500 b serves Peer.put() for a -> None",
        "1.0000 b serves Peer.beat() for a -> None; 10 times until 1.9000",
        "1.9500 b is paused",
        "2.0000 b serves Peer.beat() for a -> None; 10 times until 2.9000",
    ]


def test_the_times_of_a_folded_call_are_those_of_its_first_call() -> None:
    lines = lines_of("wrong", call(1, "Peer.beat()", takes=0.5), call(2, "Peer.beat()", takes=0.1))
    assert lines[3:] == ["1.0000 b serves Peer.beat() for a -> None; ends at 1.5000; the first of 2 times until 2.0000"]


def test_an_id_deep_inside_a_value_is_found_and_survives_shortening() -> None:
    def batch(first: int) -> str:
        return str([{"order_id": f"order-{number}"} for number in range(first, first + 30)])

    stores = [call(at, f"Shop.store({batch(at * 30)})", server=server) for at in range(100) for server in "bc"]
    lines = lines_of("order-315 is missing", *stores, call(50, "Shop.load()", batch(300), server="c"))
    marked = [line for line in lines if line.startswith("*")]
    assert [line.split("(")[0] for line in marked] == [
        "* 10.0000 b serves Shop.store",
        "* 10.0000 c serves Shop.store",
        "* 50.0000 c serves Shop.load",
    ]
    assert all("'order-315'" in line and len(line) < 250 for line in marked)


def test_a_late_request_is_shown_with_the_call_that_overtook_it() -> None:
    reads = [call(at, "Cache.get('key-1')", str(at)) for at in range(200)]
    race = [call(90.1, "Cache.fill('key-1', 5)", late_by=2), call(91.5, "Cache.drop('key-1')")]
    shown = "".join(lines_of("key-1 is stale", *reads, *race))
    assert shown.index("calls Cache.fill") < shown.index("serves Cache.drop") < shown.index("serves Cache.fill")


def test_calls_about_other_keys_and_numbers_that_agree_by_chance_are_left_out() -> None:
    puts = [call(at, f"Store.put('key-{at % 3}', {at // 3})") for at in range(9)]
    assert lines_of("key-1 has lost version 2", *puts)[3:] == [
        f"* {at}.0000 b serves Store.put('key-1', {at // 3}) for a -> None" for at in (1, 4, 7)
    ]


def test_the_last_of_many_equal_answers_with_an_id_has_its_own_line() -> None:
    reads = [call(at, "Store.read()", "'140827'") for at in range(9)]
    assert lines_of("read() returned '140827'", *reads)[3:] == [
        "* 0.0000 b serves Store.read() for a -> '140827'; 9 times until 8.0000",
        "* 8.0000 b serves Store.read() for a -> '140827'",
    ]


def test_a_call_that_was_served_twice_is_shown_step_by_step_without_any_clue() -> None:
    retried = [
        TraceEntry(1.0, "a", "calls Peer.beat(0), attempt 1 at b", "call", 10**6),
        TraceEntry(1.1, "b", "serves Peer.beat(0)", "call", 10**6),
        TraceEntry(3.0, "a", "fails Peer.beat(0): Unavailable", "call", 10**6),
        TraceEntry(3.1, "a", "calls Peer.beat(0), attempt 2 at c", "call", 10**6),
        TraceEntry(3.2, "c", "serves Peer.beat(0)", "call", 10**6),
    ]
    lines = lines_of("wrong", retried, *heartbeats(60, differ=True))
    assert [line for line in lines if "beat(0)" in line] == [f"{e.at:.4f} {e.node} {e.what}" for e in retried]


def test_lost_answers_and_handlers_that_overlap_are_pointed_out() -> None:
    usual = [call(at, f"Bank.add({at})", takes=0.2) for at in range(200)]
    shown = "\n".join(
        lines_of("wrong", *usual, call(7.1, "Bank.add(-1)", takes=0.2), call(9.5, "Bank.pay()", late_by=2))
    )
    assert re.search(r"Bank.add\(7\).*\n7.1000 b serves Bank.add\(-1\) for a -> None; starts while #\d+ still", shown)
    assert "11.5000 b serves Bank.pay() for a -> None; sent at 9.5000; a gets DeadlineExceeded at 10.5000" in shown


def test_simultaneous_faults_share_a_line() -> None:
    latency = "Latency(median=0.3, spread=0.2, shape='uniform')"
    links = [TraceEntry(1, "network", f"latency {link} is {latency}") for link in ("a -> b", "b -> a")]
    crashes = [TraceEntry(2, node, "crashes") for node in "ab"]
    assert lines_of("wrong", links, crashes)[1:] == [
        "1.0000 network latency between a, b is 0.3 s",
        "2.0000 cluster a crashes; b crashes",
    ]


def test_a_trace_that_has_lost_its_beginning_is_summarized() -> None:
    gap = [TraceEntry(0, "trace", "2 calls and lines of the log up to here are not kept", "gap")]
    lines = lines_of("order-1", gap, call(1, "Shop.order('order-1')")[2:], call(2, "Shop.order('order-1')")[1:])
    assert "* 2.0000 b serves Shop.order('order-1')" in lines


def test_a_trace_of_release_0_10_is_loaded_and_summarized() -> None:
    trace = Trace.load(Path(__file__).with_name("saved_by_0_10_0.trace.jsonl"))
    assert {entry.kind for entry in trace} == {"event", "fault", "call", "log", "message"}
    assert any(line.startswith("*") and "serves Shop.order('order-7')" in line for line in summary(trace, "order-7"))


# --- whole runs


def report_of(scenario, error: type[Exception] = AssertionError, **options) -> str:
    with pytest.raises(error) as caught:
        run(scenario, **options)
    return caught.value.__notes__[-1]


async def fail_at(seconds: float, schedule: FaultSchedule, cluster: SimulatedCluster) -> None:
    async def fail() -> None:
        await trio.sleep(seconds)
        raise AssertionError(hash(cluster.trace))

    for _ in range(schedule.nodes):
        await cluster.spawn(trio.sleep_forever)
    await cluster.spawn(fail)
    await trio.sleep(1)
    await cluster.play(schedule)


def pasted(report: str) -> FaultSchedule:
    return eval(re.search(r"(?ms)^FaultSchedule\(.*^\]\)", report)[0], vars(testing).copy())


def test_the_faults_are_listed_up_to_the_first_after_the_failure() -> None:
    faults = [Pause(9, 0, 1), Bounce(1, 1, wipe=True), Partition(2, (1, 2), 0.5, order=(2,)), Pause(8, 0, 1)]
    assert report_of(partial(fail_at, 6, FaultSchedule(3, faults))).splitlines()[:7] == [
        "What happened:",
        "The faults, whose times count from 1.0000:",
        "FaultSchedule(3, [",
        "    Bounce(at=1, node=1, wipe=True),",
        "    Partition(at=2, groups=(1, 2), seconds=0.5, order=(2,)),",
        "    Pause(at=8, node=0, seconds=1),",
        "])",
    ]


@pytest.mark.medium
def test_the_pasted_faults_give_the_same_failure() -> None:
    n_shortened = 0
    for seed in range(12):
        schedule = random_schedule(seed, nodes=3, seconds=20)
        report = report_of(partial(fail_at, 8, schedule), seed=seed)
        assert report_of(partial(fail_at, 8, pasted(report)), seed=seed) == report  # It has a hash of the trace.
        n_shortened += len(pasted(report).faults) < len(schedule.faults)
    assert n_shortened > 6


@pytest.mark.medium
def test_too_many_faults_are_only_counted() -> None:
    schedule = FaultSchedule(1, [Pause(at / 100, 0, 0.001) for at in range(300)])
    assert "has 300 faults, which are too many to list" in report_of(partial(fail_at, 3.985, schedule))


def test_the_report_of_a_history_ends_at_its_violation() -> None:
    @rpcnet.service
    class Store:
        @rpcnet.rpc
        async def read(self, number: int) -> str:
            return "stale" if number == 3 else "fresh"

    async def scenario(cluster: SimulatedCluster) -> None:
        (host,) = await cluster.start(1, services=lambda _: [Store()])
        history = History()
        for number in range(6):
            with history.record("read") as operation:
                operation.result = await host.node.stub(Store).read(number)
            await trio.sleep(1)
        history.check(lambda state, _: (state, state), initial="fresh")

    report = report_of(scenario, NotLinearizable)
    assert re.search(r"Calls until 3\.\d+:\n +4  calls of Store.read\(number\)", report)
    assert "returns 'stale' from Store.read(3)" in report
    assert "Store.read(4)" not in report
