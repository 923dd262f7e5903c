"""Loaded values and periodic methods in worker processes that are killed and reloaded."""

from __future__ import annotations

import os
import signal

import pytest
import trio
from _pools import config, needs_workers, pids, serving, states, until
from _state_app import Stateful

import rpcnet
from rpcnet.ext.prometheus import Exporter

pytestmark = needs_workers


def notes(signs, *verbs):
    path = signs / "notes"
    lines = path.read_text().splitlines() if path.exists() else []
    return [line for line in lines if line.startswith(verbs)]


@pytest.mark.slow
async def test_values_and_runs_go_on_after_a_kill_and_a_reload(signs, caplog):
    def counts():
        loaded = node.statistics().loaded["Stateful.model"]
        return loaded.loads, loaded.hits, loaded.evictions, loaded.items

    pool = rpcnet.ProcessPool("_state_app:Stateful", workers=1)
    async with serving(pool) as (node, _):
        stub = node.stub(Stateful)
        [first] = {await stub.ask(name) for name in "aa"}
        assert await stub.ask_through_node("b") == ("front", first)
        await until(lambda: counts() == (2, 1, 1, 1) and notes(signs, "begin"))
        samples = {sample.name: sample for family in Exporter(node).collect() for sample in family.samples}
        assert samples["rpcnet_loaded_loads_total"][1:3] == ({"service": "Stateful", "method": "model"}, 2)

        os.kill(first, signal.SIGKILL)
        await until(lambda: len(notes(signs, "begin")) == 2)
        assert counts() == (2, 1, 1, 0)
        assert any(line.startswith("a run of Stateful.tidy has failed: Unavailable") for line in caplog.messages)
        second = await stub.ask("b")

        pool.reload()
        await until(lambda: sorted(states(node)) == ["ready", "stopping"])
        third = await stub.ask("b")
        assert notes(signs, "begin", "end") == [f"begin front {first}", f"begin front {second}"]
        (signs / f"end {second}").touch()
        await until(lambda: pids(node) == [third] and counts() == (4, 1, 1, 1) and len(notes(signs, "begin")) == 3)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(node.drain)
            await until(lambda: "rpcnet.running" in node.registry.get("front").tags)
            (signs / "end").touch()
    assert notes(signs, "begin", "end")[2:] == [f"end front {second}", f"begin front {third}", f"end front {third}"]
    assert notes(signs, "open", "close") == [
        *(f"open a {first}", f"close a {first}", f"open b {first}"),
        *(f"open b {second}", f"open b {third}", f"close b {second}", f"close b {third}"),
    ]


@pytest.mark.slow
async def test_a_reload_that_changes_a_schedule_is_refused_and_a_drain_hands_the_run_on(signs, caplog):
    pools = [rpcnet.ProcessPool("_state_app:Stateful", workers=1) for _ in range(2)]
    async with serving(pools[0], config=config(1)) as (node, _):
        await until(lambda: notes(signs, "begin"))
        async with rpcnet.Node("back", services=[pools[1]], seeds=[node.address], config=config()):
            (signs / "slower").touch()
            pools[0].reload()
            await until(lambda: "has another contract for Stateful.tidy" in caplog.text)
            await node.drain()
            await until(lambda: notes(signs, "begin back"))
            assert notes(signs, "begin front", "end front")[-1].startswith("end")
            (signs / "end").touch()
