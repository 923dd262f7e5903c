"""The tables of services, errors and worker processes, and the words for events."""

from __future__ import annotations

import re
from collections.abc import AsyncIterator
from pathlib import Path
from random import Random

import attrs
import pytest
import trio
from _fake_cluster import World, WorldAdmin

import rpcnet
from rpcnet import NodeState, Status
from rpcnet._builtin.admin_contract import Admin, EventReport
from rpcnet._builtin.event_forms import as_data, as_line
from rpcnet._dashboard.event_details import detail_of
from rpcnet._dashboard.figures import ERROR_WINDOW, CallBook
from rpcnet._dashboard.services import MOST_ROWS, summarize
from rpcnet._dashboard.watcher import ask_workers, find_streams
from rpcnet.testing import run

pytestmark = pytest.mark.quick


def world_of(**services):
    world = World(list(services), Random(1))
    for name, served in services.items():
        change(world, name, services=served)
    return world


def change(world, name, **fields):
    world.members[world.id_of(name)] = attrs.evolve(world.members[world.id_of(name)], **fields)


async def look(world, book, after=1.0):
    await trio.sleep(after)
    await ask_workers(world.source.admin_of, list(world.members), book, is_viewed=True)
    return summarize(world.members.values(), book)


def process(index, state, restarts=0, pool="shop:Orders"):
    return {"pool": pool, "index": index, "state": state, "restarts": restarts}


async def test_a_service_has_a_row_until_its_last_node_has_left(autojump_clock):
    world = world_of(a=["shop", "mail"], b=["shop"], c=["shop", "maps"], d=["shop", "old"], e=[])
    change(world, "a", tags={"rpcnet.not_ready": "shop"})
    change(world, "c", state=NodeState.FAILED)
    change(world, "d", state=NodeState.LEFT)
    world.statistics = {"a": {"waiting_calls": {"shop": 2}}, "b": {"waiting_calls": {"shop": 3}}}
    unknown = dict.fromkeys(["figures", "slots", "running", "wait", "run"]) | {"failed": 0}
    assert (await look(world, CallBook()))["rows"] == [
        {"name": "mail", "nodes": 1, "alive": 1, "ready": 1, "waiting": 0, **unknown},
        {"name": "maps", "nodes": 1, "alive": 0, "ready": 0, "waiting": None, **unknown},
        {"name": "shop", "nodes": 3, "alive": 2, "ready": 1, "waiting": 5, **unknown},
    ]


@pytest.mark.medium
def test_a_farm_shows_its_slots_and_backlog_and_jobs_of_minutes():
    @rpcnet.service
    class Farm:
        @rpcnet.rpc(concurrency=2)
        async def work(self) -> None:
            await trio.sleep(100)

    async def scenario(cluster):
        [node], book = [each.node for each in await cluster.start(1, services=lambda _: [Farm()])], CallBook()
        admin = node.stub(Admin, node=node.id)
        await ask_workers(lambda _: admin, [node.id], book)
        async with trio.open_nursery() as nursery:
            for _ in range(10):
                nursery.start_soon(node.stub(Farm).work)
            await trio.sleep(120)
            await ask_workers(lambda _: admin, [node.id], book)
            nursery.cancel_scope.cancel()
        async with admin.members() as members:
            [row] = summarize([member async for member in members], book)["rows"]
        assert [row[key] for key in ("slots", "running", "waiting", "run", "wait")] == [2, 2, 6, 100, 300]
        assert 60 < row["figures"][1] < 150
        assert len((await admin.served())["Farm.work"].durations) == 16, "as older dashboards expect"

    run(scenario, seed=1)


async def test_errors_are_listed_for_a_minute_without_cancelled_and_earlier_calls(autojump_clock):
    world, book = world_of(a=["shop"], b=["shop"]), CallBook()
    world.fail_calls("a", "shop.earlier", Status.INTERNAL)
    await look(world, book)
    world.fail_calls("a", "shop.find", Status.NOT_FOUND)
    world.fail_calls("a", "shop.wait", Status.CANCELLED)
    for name in "ab":
        world.fail_calls(name, "shop.order", Status.INTERNAL)
    expected = [
        {"method": "shop.order", "error": "Internal", "calls": 20},
        {"method": "shop.find", "error": "NotFound", "calls": 10},
    ]
    assert (await look(world, book))["errors"] == expected
    del world.members[world.id_of("b")]
    assert (await look(world, book, ERROR_WINDOW - 1))["errors"] == expected
    assert (await look(world, book, 2))["errors"] == []


async def test_the_headline_counts_the_same_errors_as_the_alert(autojump_clock):
    alerts = (Path(__file__).parents[2] / "deploy/prometheus/alerts.yml").read_text("utf-8")
    alerted = re.search(r'rpcnet_server_calls_total\{status=~"(.+?)"', alerts)[1].split("|")
    world, book = world_of(a=[status.name for status in Status]), CallBook()
    await look(world, book)
    for status in Status:
        world.fail_calls("a", f"{status.name}.call", status)
    rows = (await look(world, book))["rows"]
    assert {row["name"] for row in rows if row["figures"][4]} == set(alerted)


async def test_a_process_and_its_replacement_count_once(autojump_clock):
    world = world_of(a=["shop"], b=["shop"])
    world.statistics = {
        "a": {"processes": [process(0, "ready", 2), process(0, "starting", 2), process(1, "down", 1)]},
        "b": {"processes": [process(0, "stopping"), process(0, "ready"), process(0, "stalled", pool="mail:app")]},
    }
    assert (await look(world, CallBook()))["pools"] == [
        {"name": "mail:app", "processes": 1, "ready": 0, "stalled": 1, "restarts": 0},
        {"name": "shop:Orders", "processes": 3, "ready": 2, "down": 1, "restarts": 3},
    ]


@pytest.mark.parametrize("hangs", [False, True])
async def test_the_figures_of_a_worker_that_stops_answering_are_not_shown_as_current(autojump_clock, hangs):
    class Gone(WorldAdmin):
        @rpcnet.rpc
        async def info(self) -> rpcnet.NodeReport:
            if hangs:
                await trio.sleep_forever()
            raise rpcnet.Unavailable("gone")

    def gone(node_id: str) -> Admin:
        return Gone(world, node_id)

    world, book = world_of(a=["shop"]), CallBook()
    world.statistics["a"] = {"waiting_calls": {"shop": 2}, "processes": [process(0, "ready")]}
    await look(world, book)
    world.fail_calls("a", "shop.order", Status.INTERNAL)
    assert (await look(world, book))["rows"][0]["figures"][::3] == [10, 10]
    await ask_workers(gone, list(world.members), book)
    summary = summarize(world.members.values(), book)
    assert (summary["workers"], summary["answered"], summary["pools"]) == (1, 0, [])
    assert (summary["rows"][0]["figures"], summary["rows"][0]["waiting"]) == (None, None)


async def test_of_too_many_services_those_with_problems_are_kept(autojump_clock):
    world = world_of(a=[f"s{number:03}" for number in range(2 * MOST_ROWS)], b=["z"])
    change(world, "b", state=NodeState.FAILED)
    summary = await look(world, CallBook())
    names = [row["name"] for row in summary["rows"]]
    assert (summary["count"], len(names), names[0], names[-1]) == (2 * MOST_ROWS + 1, MOST_ROWS, "s000", "z")


NODE = rpcnet.NodeInfo("1", "b", "127.0.0.1:7946", 1, 0, NodeState.ALIVE, {"zone": "eu"}, ("shop",))
SILENT = "no answer to 2 accusers (evidence 9.1 of 8.0), and no refutation for 4.2 s"


def updated(*, back=False, **fields):
    new = attrs.evolve(NODE, **fields)
    return rpcnet.NodeUpdated(NODE, new, at=0) if back else rpcnet.NodeUpdated(new, NODE, at=0)


@pytest.mark.parametrize(
    ("event", "detail"),
    [
        (rpcnet.NodeJoined(NODE, at=0), ""),
        (rpcnet.NodeSuspected(NODE, 3.0, ("x",), at=0), "it did not answer 1 member"),
        (rpcnet.NodeFailed(NODE, SILENT, at=0), "it did not answer 2 members, and stayed silent for 4.2 s"),
        (rpcnet.NodeFailed(NODE, "declared failed by another node", at=0), "declared failed by another node"),
        (updated(stall=1.0), "slow to respond, by up to 1 s"),
        (updated(stall=1.0, is_halted=True, back=True), "responds in time again; writable again"),
        (updated(address="h:1", services=()), "moved to h:1; now serves nothing"),
        (updated(tags={"gpu": "a100"}), "tag gpu=a100; tag zone removed"),
        (updated(tags={"zone": "eu", "rpcnet.not_ready": "a,b"}), "not ready for calls of a, b"),
        (updated(tags={"zone": "eu", "rpcnet.not_ready": "*"}, back=True), "ready for calls"),
        (rpcnet.UserEvent("x", "deploy", b"v2", 1, at=0), ""),
    ],
)
def test_events_are_described_in_plain_words(event, detail):
    fields = as_data(event)
    assert detail_of(EventReport(type(event).__name__, 0.0, as_line(event), fields)) == detail


async def test_the_oldest_calls_of_all_nodes_are_listed(autojump_clock):
    world, book = world_of(a=["shop"], b=["shop"], released=["shop"]), CallBook()
    change(world, "released", load=1)
    for age in range(1, 15):
        world.hold_call("ab"[age % 2], "shop.order", age)
    seen = await look(world, book)
    assert [(row["node"], row["age"]) for row in seen["oldest"]] == [("ab"[age % 2], age) for age in range(14, 4, -1)]
    assert seen["answered"] == 3
    change(world, "a", load=0)
    change(world, "b", state=NodeState.FAILED)
    assert (await look(world, book))["oldest"] == []


@pytest.mark.medium
@pytest.mark.parametrize("seconds", [1.01, 1.7, 2.4])
def test_a_full_method_is_not_hidden_by_a_wide_one_and_its_jobs_show_their_duration(seconds):
    @rpcnet.service
    class Farm:
        @rpcnet.rpc(concurrency=1)
        async def work(self) -> None:
            await trio.sleep(seconds)

        @rpcnet.rpc(concurrency=1000)
        async def watch(self) -> None:
            await trio.sleep_forever()

    async def scenario(cluster):
        [node], book = [each.node for each in await cluster.start(1, services=lambda _: [Farm()])], CallBook()
        admin = node.stub(Admin, node=node.id)
        await ask_workers(lambda _: admin, [node.id], book)
        async with trio.open_nursery() as nursery:
            for method in [node.stub(Farm).work, node.stub(Farm).watch] * 6:
                nursery.start_soon(method)
            await trio.sleep(3.5 * seconds)
            await ask_workers(lambda _: admin, [node.id], book)
            nursery.cancel_scope.cancel()
        async with admin.members() as members:
            [row] = summarize([member async for member in members], book)["rows"]
        assert (row["running"], row["slots"]) == (1, 1)
        assert row["figures"][1] == pytest.approx(seconds, abs=0.02)

    run(scenario, seed=1)


async def test_the_last_calls_of_a_silent_node_are_shown_with_their_age_for_a_minute(autojump_clock):
    world, book = world_of(a=["shop"]), CallBook()
    world.hold_call("a", "shop.order", 5)
    assert [row["unseen"] for row in (await look(world, book))["oldest"]] == [None]
    change(world, "a", state=NodeState.FAILED)
    for seconds, unseen in ((20, [20]), (ERROR_WINDOW, [])):
        await trio.sleep(seconds)
        await ask_workers(world.source.admin_of, [], book)
        assert [row["unseen"] for row in summarize(world.members.values(), book)["oldest"]] == unseen


async def test_of_too_many_methods_the_failing_ones_are_kept(autojump_clock):
    world, book = world_of(a=["shop"]), CallBook()
    await look(world, book)
    for number in range(MOST_ROWS):
        world.fail_calls("a", f"shop.m{number}", Status.OK)
    world.fail_calls("a", "shop.zap", Status.INTERNAL)
    summary = await look(world, book)
    assert (summary["method_count"], len(summary["methods"])) == (MOST_ROWS + 1, MOST_ROWS)
    assert summary["methods"][-1]["name"] == "shop.zap"


@pytest.mark.medium
def test_only_a_call_that_runs_for_unusually_long_counts_as_hung():
    @rpcnet.service
    class Farm:
        @rpcnet.rpc(concurrency=1)
        async def work(self, seconds: float) -> None:
            await trio.sleep(seconds)

        @rpcnet.rpc
        async def watch(self) -> AsyncIterator[int]:
            yield 0
            await trio.sleep_forever()

        @rpcnet.periodic(every=200)
        async def tidy(self) -> None:
            await trio.sleep(1000 if is_stuck else 0)

    is_stuck = False

    async def scenario(cluster):
        nonlocal is_stuck
        [node], book = [each.node for each in await cluster.start(1, services=lambda _: [Farm()])], CallBook()
        admin = node.stub(Admin, node=node.id)

        async def hung_after(seconds):
            await trio.sleep(seconds)
            await ask_workers(lambda _: admin, [node.id], book, is_viewed=True)
            await find_streams(lambda _: node.stub(rpcnet.Reflection, node=node.id), book)
            async with admin.members() as members:
                return summarize([member async for member in members], book)["hung"]

        await hung_after(0)
        async with node.stub(Farm).watch() as stream, trio.open_nursery() as nursery:
            await anext(stream)
            await node.stub(Farm).work(10)
            nursery.start_soon(node.stub(Farm).work, 1000)
            assert await hung_after(90) is None
            assert await hung_after(20) == {"node": node.name, "method": "Farm.work", "age": 110}
            nursery.cancel_scope.cancel()
        is_stuck = True
        assert (await hung_after(300))["method"] == "Farm.tidy"

    run(scenario, seed=1)
