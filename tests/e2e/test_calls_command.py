"""``rpcnet calls`` in a cluster of different nodes, and ``rpcnet top`` without its events."""

import os
import re
from contextlib import asynccontextmanager, nullcontext
from functools import partial

import pytest
import trio
from _commands import SECRET, Runner
from _peer import PATIENCE

import rpcnet

pytestmark = [pytest.mark.trio, pytest.mark.slow]


@rpcnet.service
class Till:
    def __init__(self):
        self.arrived = trio.Semaphore(0)

    @rpcnet.rpc
    async def pay(self, card: str) -> None:
        self.arrived.release()
        await trio.sleep_forever()


@pytest.fixture
def run(capfd, monkeypatch):
    monkeypatch.setenv("RPCNET_SECRET", SECRET)
    _, no_signals = trio.open_memory_channel(0)  # Signals need the main thread.
    monkeypatch.setattr("rpcnet.cli._asking.ending_signals", lambda: nullcontext(no_signals))
    return partial(trio.to_thread.run_sync, Runner(capfd))


def node(name, services=(), seeds=(), **rpc):
    config = rpcnet.NodeConfig(join_timeout=PATIENCE, leave_timeout=0.2, rpc=rpcnet.RpcConfig(**rpc))
    return rpcnet.Node(name, services=services, seeds=seeds, tags={"zone": name}, config=config)


@asynccontextmanager
async def cluster():
    """Yield the node `a`, which shows stacks and has two calls; `b` shows none, and has one."""
    till = Till()
    async with (
        node("a", [till], tracebacks=True) as a,
        node("b", [till], [a.address]) as b,
        trio.open_nursery() as nursery,
    ):
        await a.registry.wait_for(2)
        for name in "aab":
            nursery.start_soon(b.stub(Till, node=name, timeout=7200).pay, "a card number")
            await till.arrived.acquire()
        yield a
        nursery.cancel_scope.cancel()


async def test_the_calls_of_all_nodes_are_listed_with_the_stacks_that_are_allowed(run):
    async with cluster() as a:
        calls = partial(run, "calls", "--seed", a.address)
        found = (await calls("--json")).values
        assert sorted(call["node"] for call in found) == ["a", "a", "b"]
        assert found == sorted(found, key=lambda call: -call["age"])
        assert (await calls("--json", "--where", "zone=b")).value["node"] == "b"
        assert (await calls("--older-than", "3600")).said == "no calls\n"
        assert (await calls("--limit", "1")).complained == "the oldest 1 of 3 calls; see --limit\n"
        assert (await calls("--older-than", "nan")).code == 2

        shown = await calls("--stacks")
        table, stack = shown.said.split("\n\n")
        for call in found:
            assert re.search(rf"Till.pay +b +running .* 2 h +{call['node']} +{os.getpid()} +{call['call_id']}", table)
        ids = ", ".join(call["call_id"] for call in found if call["node"] == "a")
        assert re.fullmatch(rf"Till.pay \[call {ids}\]\n .*command.py:\d+ in Till.pay\n .* in sleep_forever\n", stack)
        assert "card" not in shown.said
        assert shown.code == 71
        assert shown.complained.startswith("PERMISSION_DENIED: b does not show stacks: set 'tracebacks = true'")
        direct = await run("calls", "--node", a.address, "--stacks", "--json")
        assert [len(call["stacks"]) for call in direct.values] == [1, 1]


async def test_a_node_that_does_not_respond_is_named(run, monkeypatch):
    async with cluster() as a:
        monkeypatch.setattr(a._assembly, "list_calls", lambda **_: trio.Event().wait())
        monkeypatch.setattr("rpcnet.cli.calls.NODE_TIMEOUT", 0.1)
        shown = await run("calls", "--node", a.address)
        assert (shown.code, shown.said) == (68, "")
        assert "a does not respond" in shown.complained


async def test_top_reports_a_failed_stream_of_events_with_its_status(run, monkeypatch):
    def refuse(*_):
        raise rpcnet.Unavailable("no events")

    async with node("a") as a:
        monkeypatch.setattr("rpcnet._builtin.admin.as_line", refuse)
        shown = await run("top", "--node", a.address)
        assert shown.code == 78
        assert shown.complained.startswith("UNAVAILABLE: no events")
