"""Datagrams from unknown sources: garbage faster than it can be processed, and handshakes that are never completed.

Two cores can sustain the rate of garbage in these tests; ``benchmarks/failures/flood.py`` sends 100,000 datagrams a
second for ten seconds while a thousand calls a second are served, and prints the results.
"""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import trio
from _fork_server import ForkServer
from _garbage import Plan, flooded
from _stage import PATIENCE, Stage, member_processes, stage

import rpcnet

PLAN = Plan(
    garbage=float(os.environ.get("RPCNET_GARBAGE_RATE", "20000")),
    calls=float(os.environ.get("RPCNET_CALL_RATE", "100")),
    seconds=float(os.environ.get("RPCNET_GARBAGE_SECONDS", "4")),
    deadline=PATIENCE,
)
HALF_OPEN = 500
PROGRAM = Path(__file__).with_name("_half_open.py")
KIB_EACH = 256
"""What a handshake that does not go on may cost, generously: it is some 60 KiB."""


@pytest.fixture(scope="module")
def forks() -> Iterator[ForkServer]:
    with member_processes() as opened:
        yield opened


async def test_a_flood_of_garbage_affects_no_call_and_no_member_and_blocks_no_newcomer(
    forks: ForkServer, capsys: pytest.CaptureFixture[str]
) -> None:
    async with stage(forks, "wan") as play:
        figures = await flooded(play, PLAN)
    with capsys.disabled():
        p99 = figures.seconds["p99"] * 1000
        print(f"\n{figures.rate:.0f} datagrams of garbage and {PLAN.calls:.0f} calls per second: p99 {p99:.1f} ms")
        print(f"a newcomer joined in {figures.joined:.2f} s")
    assert figures.sent > 0
    assert figures.endings == {"ok": figures.begun}
    assert figures.begun > 0
    assert figures.failed == 0
    assert figures.restarts == 0
    assert figures.joined > 0


async def test_unfinished_handshakes_block_nobody_and_are_removed(forks: ForkServer) -> None:
    limit = rpcnet.RpcConfig().max_unauthenticated
    async with stage(forks, "wan") as play:
        stays_open = {"idle_timeout": 60.0}  # a busy machine needs seconds to begin the handshakes
        node, member = await play.nodes(2, rpc={"connect_timeout": 20.0, **stays_open})
        old = await play.start("old", "connection", [node], rpc=stays_open)
        await play.ready(old)
        await calls(play, old)
        await calls(play, member, node="n1")
        before, memory = await play.ask(node, "census"), await play.ask(node, "memory")
        command = [sys.executable, str(PROGRAM), node.address, str(HALF_OPEN)]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as silent:  # noqa: ASYNC220 - at once
            try:
                assert silent.stdout is not None
                said = await trio.to_thread.run_sync(silent.stdout.readline, abandon_on_cancel=True)
                assert b'"retries"' in said
                during = await play.ask(node, "census")
                assert before["handshaking"] < during["quic"]["retried"]
                assert 0 < during["handshaking"] <= limit
                await calls(play, old)
                await calls(play, member, node="n1")
                new = await play.start("new", "connection", [node])
                joined = await play.start("n3", seeds=[node])
                await play.ready(new, joined)
                await calls(play, new)
                held = (await play.ask(node, "memory"))["rss_bytes"] - memory["rss_bytes"]
                assert held < limit * KIB_EACH << 10
            finally:
                silent.kill()
        await play.settled(
            lambda: play.ask(node, "census"),
            lambda told: not told["handshaking"] and told["descriptors"] == before["descriptors"],
            "the handshakes to be gone",
        )
        await calls(play, old)
        assert play.group.failed() == set()


async def calls(play: Stage, actor: Any, **target: str) -> None:
    """Make some calls, all of which succeed."""
    await play.ask(actor, "load", name="some", kinds=["unary"], deadline=PATIENCE, **target)
    await play.settled(
        lambda: play.ask(actor, "load so far", name="some"), lambda told: told["endings"].get("ok", 0) >= 10, "answers"
    )
    told = await play.ask(actor, "stop load", name="some")
    assert set(told["endings"]) == {"ok"}
