"""The section "What happened" of a failure has the faults as code, and the calls that explain the error."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import logging
import re
from collections.abc import AsyncIterator
from contextlib import suppress
from functools import partial
from pathlib import Path

import pytest
import trio

import rpcnet
from _traces import described
from rpcnet import testing
from rpcnet._simulator.traces.faults import FaultsInEffect, hosts_in
from rpcnet._simulator.traces.summary import MAX_LINES, summary
from rpcnet.ext.asyncio import Node as AsyncioNode
from rpcnet.testing import (
    Bounce,
    FaultSchedule,
    History,
    NotLinearizable,
    Partition,
    Pause,
    SimulatedCluster,
    Trace,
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
    return [described(*step, "call", number) for step in steps]


def heartbeats(seconds: int, *, differ: bool = False) -> list:
    return [call(tick / 10, f"Peer.beat({tick + 1000 if differ else ''})") for tick in range(seconds * 10)]


def lines_of(message: str, *parts: list, **options) -> list[str]:
    """Return the summary without its padding and without the numbers of calls."""
    entries = sorted(itertools.chain(*parts), key=lambda entry: entry.at)
    return [" ".join(re.sub(r"  #\d+$", "", line).split()) for line in summary(entries, message, **options)]


def test_rare_calls_around_a_restart_are_shown_among_many_heartbeats() -> None:
    restart = [described(2.0, "b", "crashes"), described(2.0, "b", "starts again")]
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
    lines = lines_of("wrong", *heartbeats(3), call(0.95, "Peer.put()"), [described(1.95, "b", "is paused")])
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


def test_the_last_of_many_equal_answers_with_an_id_has_its_own_line_and_is_not_counted_again() -> None:
    reads = [call(at, "Store.read()", "'140827'") for at in range(9)]
    assert lines_of("read() returned '140827'", *reads)[3:] == [
        "* 0.0000 b serves Store.read() for a -> '140827'; 8 times until 7.0000",
        "* 8.0000 b serves Store.read() for a -> '140827'",
    ]


def test_a_call_that_was_served_twice_is_shown_step_by_step_without_any_clue() -> None:
    retried = [
        described(1.0, "a", "calls Peer.beat(0), attempt 1 at b", "call", 10**6),
        described(1.1, "b", "serves Peer.beat(0)", "call", 10**6),
        described(3.0, "a", "fails Peer.beat(0): Unavailable", "call", 10**6),
        described(3.1, "a", "calls Peer.beat(0), attempt 2 at c", "call", 10**6),
        described(3.2, "c", "serves Peer.beat(0)", "call", 10**6),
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
    links = [described(1, "network", f"latency {link} is {latency}") for link in ("a -> b", "b -> a")]
    crashes = [described(2, node, "crashes") for node in "ab"]
    assert lines_of("wrong", links, crashes)[1:] == [
        "1.0000 network latency between a, b is 0.3 s",
        "2.0000 cluster a crashes; b crashes",
    ]


def test_a_trace_that_has_lost_its_beginning_is_summarized() -> None:
    gap = [described(0, "trace", "2 calls and lines of the log up to here are not kept", "gap")]
    lines = lines_of("order-1", gap, call(1, "Shop.order('order-1')")[2:], call(2, "Shop.order('order-1')")[1:])
    assert "* 2.0000 b serves Shop.order('order-1')" in lines


@pytest.mark.parametrize("release", ["0_10_0", "0_11_0"])
def test_a_trace_of_an_earlier_release_is_loaded_and_summarized(release: str) -> None:
    trace = Trace.load(Path(__file__).with_name(f"saved_by_{release}.trace.jsonl"))
    assert {entry.kind for entry in trace} == {"event", "fault", "call", "log", "message"}
    assert any(line.startswith("*") and "serves Shop.order('order-7')" in line for line in summary(trace, "order-7"))


def test_the_faults_in_a_trace_of_release_0_11_are_understood() -> None:
    trace = Trace.load(Path(__file__).with_name("saved_by_0_11_0.trace.jsonl"))
    in_effect = FaultsInEffect(hosts_in(trace))
    for entry in trace:
        if entry.kind == "fault":
            in_effect.apply(entry)
    assert (in_effect.down, in_effect.paused) == ({"shop"}, {"other"})
    assert in_effect.cut == {("client", "shop"), ("other", "shop"), ("shop", "other")}
    assert in_effect.held == {("client", "other")}
    assert "network latency shop <-> other is 0.3 s" in "\n".join(lines_of("order-7", trace))


def test_a_repetition_that_another_call_overlaps_is_not_counted_again() -> None:
    beats = [call(at, "Peer.beat(0)", takes=0.2) for at in range(8)]
    lines = lines_of("wrong", *beats, call(7.1, "Peer.beat(1)", takes=0.2))
    assert [line.split()[0] for line in lines[3:]] == ["0.0000", "7.0000", "7.1000"]
    assert lines[3].endswith("7 times until 6.0000")


@pytest.mark.parametrize(
    ("message", "starred"),
    [
        ("assert 3 == 2", []),
        ("3 jobs are lost", []),
        ("two leaders in term 3", ["Peer.vote('a, b', [1, 3], 3)", "Peer.store({term: 3})", "INFO wins term 3"]),
        ("order 3 is lost", ["Peer.ship(3)"]),
        ("count() returned 3", ["Peer.count()"]),
        ("the key '3' is lost", ["Peer.get('3')"]),
    ],
)
def test_a_small_number_only_gets_a_star_where_it_has_the_same_name(message: str, starred: list[str]) -> None:
    parameters = {"Peer.vote": ["who", "log", "term"], "Peer.ship": ["order_id"], "Peer.wait": ["seconds", "term"]}
    texts = ["vote('a, b', [1, 3], 3)", "store({'term': 3})", "ship(3)", "get('3')", "wait(3, 1)"]
    stories = [call(1, f"Peer.{text}") for text in texts]
    stories.append(call(1, "Peer.count()", "3"))
    stories += [[described(1, "a", text, "log")] for text in ("INFO wins term 3", "INFO has 3 peers")]
    reports = [lines_of(message, story, parameters=parameters) for story in stories]
    with_stars = [report for report in reports if any(line.startswith("*") for line in report)]
    assert len(with_stars) == len(starred)
    assert all(text in "".join(report) for text, report in zip(starred, with_stars, strict=True))
    assert [report for report in reports if "(* has a value" in "".join(report)] == with_stars


def bounces(node: str, times: range) -> list:
    return [described(at + 0.5, node, what) for at in times for what in ("crashes", "starts again")]


def test_the_crash_of_a_server_after_its_last_call_with_the_clue_is_shown() -> None:
    faults = [bounces("bystander", range(40)), [described(at + 0.7, "b", "resumes") for at in range(20)]]
    lines = lines_of("job-1 is lost", call(8, "Queue.add('job-1')"), *faults, bounces("b", range(30, 31)))
    assert "30.5000 cluster bystander crashes; bystander starts again; b crashes; b starts again" in lines


def test_omitted_faults_are_counted_with_what_is_in_effect_after_them() -> None:
    noise = [described(at / 100, "network", f"loss a -> b is {at / 100}") for at in range(1, 50)]
    faults = [
        described(0.001, "network", "partition ['a'] | ['b', 'c']"),
        described(0.002, "network", "repair all -> b"),
        described(0.003, "network", "hold c -> b"),
        *(described(0.004, node, "is paused") for node in "cd"),
        described(0.005, "d", "crashes"),
        described(50, "network", "repair"),
    ]
    lines = lines_of("job-1 is lost", call(1, "Queue.add('job-1')"), noise, faults)
    assert lines[3] == "... 51 faults are not shown; now down: d; paused: c; cut: a <-> c, b -> a; held: c -> b"
    assert [line.split()[0] for line in lines[4:9]] == ["0.4600", "0.4700", "0.4800", "0.4900", "*"]
    assert lines[-1] == "... 1 fault is not shown"


def test_no_fault_is_said_to_be_in_effect_if_the_trace_has_lost_faults() -> None:
    gap = [described(0, "trace", "2 events and faults up to here are not kept", "gap")]
    lines = lines_of("job-1 is lost", gap, bounces("c", range(6)), call(9, "Queue.add('job-1')"))
    assert lines[3] == "... 4 faults are not shown"


def test_an_event_loses_its_details_but_a_similar_line_of_the_log_does_not() -> None:
    event = described(1, "a", "NodeFailed b boot=1 inc=0 failed", "event")
    log = described(2, "a", "INFO sees boot=1 inc=0 failed", "log")
    assert lines_of("wrong", [event, log])[1:] == ["1.0000 a NodeFailed b", f"2.0000 a {log.what}"]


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


def test_a_legend_has_the_names_of_the_numbers_in_the_faults() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        for name in ("queue", "worker-1", "client"):
            await cluster.spawn(trio.sleep_forever, name=name)
        await cluster.play(FaultSchedule(2, [Pause(1, 1, 1)]))
        raise AssertionError

    assert "])\nThe numbers of the nodes: 0=queue, 1=worker-1\n" in report_of(scenario)


@pytest.mark.parametrize(
    ("root_level", "name", "own_level", "hint"),
    [
        (logging.WARNING, "shop.orders", logging.NOTSET, "INFO"),
        (logging.INFO, "shop.orders", logging.NOTSET, "DEBUG"),
        (logging.DEBUG, "shop.orders", logging.NOTSET, None),
        (logging.WARNING, "shop.orders", logging.ERROR, None),  # The option would not help.
        (logging.WARNING, "quic", logging.NOTSET, None),
    ],
)
def test_the_report_tells_how_to_see_dropped_log_records(
    root_level: int, name: str, own_level: int, hint: str | None, caplog: pytest.LogCaptureFixture
) -> None:
    async def scenario(_: SimulatedCluster) -> None:
        logging.getLogger(name).info("decides")
        logging.getLogger(name).debug("thinks")
        raise AssertionError

    caplog.set_level(own_level, name)
    caplog.set_level(root_level)
    assert re.findall(r"--log-level=(\w+)", report_of(scenario)) == ([hint] if hint else [])


@rpcnet.service
class Feed:
    @rpcnet.rpc
    async def follow(self) -> AsyncIterator[int]:
        for number in itertools.count():
            yield number
            await trio.sleep(0.1)

    @rpcnet.rpc
    async def wait(self) -> None:
        await trio.sleep_forever()


async def serve_feed() -> None:
    async with rpcnet.Node("feed", services=[Feed()]):
        await trio.sleep_forever()


async def follow(client) -> None:
    stub = client.stub(Feed, wait_for_worker=2)
    with trio.move_on_after(0.5):  # This cancellation comes before the failure, so it counts.
        await stub.wait()
    async with stub.follow() as numbers:
        async for _ in numbers:
            pass


async def fail_inside_the_block(opening) -> None:
    async with opening() as client, trio.open_nursery() as nursery:
        nursery.start_soon(follow, client)
        await trio.sleep(1)
        raise AssertionError


async def fail_beside_the_block(opening) -> None:
    async def open_and_follow() -> None:
        async with opening() as client:
            await follow(client)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(open_and_follow)
        await trio.sleep(1)
        raise AssertionError


def open_node() -> rpcnet.Node:
    return rpcnet.Node("client", seeds=["feed:7946"])


@pytest.mark.medium
@pytest.mark.parametrize("opening", [open_node, partial(rpcnet.connect_cluster, ["feed:7946"])], ids=["node", "client"])
@pytest.mark.parametrize("is_program", [True, False])
@pytest.mark.parametrize("fail", [fail_inside_the_block, fail_beside_the_block])
def test_a_stream_that_the_failure_has_cancelled_does_not_count_as_failed(fail, opening, *, is_program: bool) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        await cluster.spawn(serve_feed, name="feed")
        await cluster.converged()
        if is_program:
            await cluster.spawn(fail, opening, name="client")
            await trio.sleep_forever()
        await fail(opening)

    report = report_of(scenario, Exception, strict=True)
    assert "call  of Feed.wait(), 1 failed\n" in report
    assert "call  of Feed.follow()\n" in report
    assert "NodeLeft" not in report


async def fail_in_trio() -> None:
    async with open_node():
        await trio.sleep_until(3)
        raise AssertionError("wrong")


async def fail_in_asyncio() -> None:
    async with AsyncioNode("client", seeds=["feed:7946"]):
        await asyncio.sleep(3 - asyncio.get_running_loop().time())
        raise AssertionError("wrong")


@pytest.mark.medium
@pytest.mark.parametrize("program", [fail_in_trio, fail_in_asyncio])
def test_an_exception_has_the_time_at_which_it_was_raised_and_not_that_of_the_end_of_its_node(
    program, tmp_path: Path
) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        await cluster.spawn(serve_feed, name="feed")
        await cluster.converged()
        await cluster.spawn(program, name="client", asyncio=program is fail_in_asyncio)
        await trio.sleep_forever()

    last_line = report_of(scenario, trace_dir=tmp_path).splitlines()[-1]
    assert " ".join(last_line.split()) == "3.0000 client raises AssertionError: wrong, in its program"
    trace = Trace.load(next(tmp_path.iterdir()))  # This checks the order of time.
    times = {entry.word: entry.at for entry in trace if entry.node == "client"}
    assert times["raises"] == pytest.approx(3)
    assert times["exits"] > 3.001


@pytest.mark.medium
def test_an_exception_object_does_not_keep_its_time_from_an_earlier_run() -> None:
    error = AssertionError("wrong")

    async def program(seconds: float) -> None:
        async with rpcnet.Server([Feed()]):
            await trio.sleep(seconds)
            raise error

    async def scenario(seconds: float, cluster: SimulatedCluster) -> None:
        await cluster.spawn(program, seconds)
        await trio.sleep_forever()

    for seconds in (1, 2):
        assert re.search(rf"{seconds}\.0000 +n0 +raises", report_of(partial(scenario, seconds)))


@pytest.mark.medium
def test_a_crashed_process_gets_no_entries_when_its_connections_are_freed() -> None:
    async def wait() -> None:
        async with AsyncioNode("client", seeds=["feed:7946"]) as node:
            with suppress(rpcnet.RpcNetError):
                await node.stub(Feed, wait_for_worker=2).wait()

    async def scenario(cluster: SimulatedCluster) -> None:
        await cluster.spawn(serve_feed, name="feed")
        client = await cluster.spawn(wait, name="client", asyncio=True)
        bystander = await cluster.spawn(trio.sleep_forever)
        await trio.sleep(3)
        await cluster.crash(client)
        for _ in range(12):
            await trio.sleep(0.01)
            await cluster.bounce(bystander)

    trace = run(scenario)
    assert any(entry.what == "serves Feed.wait()" for entry in trace)
    assert [entry.what for entry in trace if entry.node == "client"][-1] == "crashes"


@rpcnet.service
class Shelf:
    @rpcnet.rpc(idempotent=True)
    async def take(self, item: str) -> str:
        await trio.sleep(0.3)
        if item == "gone":
            raise rpcnet.NotFound("sold out: (all of it)")
        return f"{item} from Shelf"


@pytest.mark.slow
def test_a_file_of_each_version_gives_the_fields_that_the_run_has_recorded(tmp_path) -> None:
    async def take_all(node: rpcnet.Node) -> None:
        for item in itertools.cycle(["tea, at noon", "gone"]):
            with trio.move_on_after(0.5), contextlib.suppress(rpcnet.RpcNetError):
                await node.stub(Shelf, wait_for_worker=1).take(item)
            await trio.sleep(0.1)

    async def scenario(cluster: SimulatedCluster) -> None:
        first, second, caller = await cluster.start(3, services=lambda name: [] if name == "n2" else [Shelf()])
        await cluster.converged()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(take_all, caller.node)
            cluster.set_loss(first, second, 0.25)
            faults = [Partition(1, (1, 1), 1), Pause(3, 1, 1), Bounce(5, 0)]
            await cluster.play(FaultSchedule(2, faults))
            await trio.sleep(3)
            nursery.cancel_scope.cancel()

    trace = run(scenario, strict=True)
    recorded = [entry.fields for entry in trace]
    assert {type(fields).__name__ for fields in recorded} == {"HostChange", "LinkChange", "CallStep", "NoneType"}
    trace.save(path := tmp_path / "trace.jsonl")
    assert [entry.fields for entry in Trace.load(path)] == recorded

    header, *entries = map(json.loads, path.read_text().splitlines())
    lines = [header | {"version": 1}, *({key: entry[key] for key in entry if key != "fields"} for entry in entries)]
    path.write_text("\n".join(map(json.dumps, lines)))
    assert [entry.fields for entry in Trace.load(path)] == recorded
