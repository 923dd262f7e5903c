"""A node is paused (SIGSTOP) while it has calls in progress, and resumes."""

from __future__ import annotations

import signal
from collections.abc import Iterator

import pytest
import trio
from _fork_server import ForkServer
from _stage import PATIENCE, member_processes, stage

import rpcnet

KINDS = ["unary", "large", "down", "up", "both"]
HELD = 3


@pytest.fixture(scope="module")
def forks() -> Iterator[ForkServer]:
    with member_processes() as opened:
        yield opened


async def test_calls_to_a_briefly_paused_node_wait_or_go_elsewhere(forks: ForkServer) -> None:
    async with stage(forks, "wan") as play:
        # With the short timeout of actors, a pause that a busy machine prolongs by a second would end the connection.
        caller, callee, _ = await play.nodes(3, rpc={"idle_timeout": rpcnet.RpcConfig().idle_timeout})
        await play.ask(caller, "load", name="with it", node="n2", tasks=4, kinds=KINDS, deadline=PATIENCE)
        await play.ask(caller, "load", name="with any", tasks=4, kinds=["unary", "large"], deadline=PATIENCE)
        for kind in ("unary", "down", "up", "both"):
            await play.ask(caller, "hold", name=kind, kind=kind, count=HELD, node="n2")
        held = dict.fromkeys(("unary", "down", "up", "both"), HELD)
        await play.settled(lambda: play.ask(callee, "census"), lambda told: told["running"] == held, "handlers")
        callee.signal(signal.SIGSTOP)
        await trio.sleep(3.0)
        so_far = await play.ask(caller, "load so far", name="with any")
        callee.signal(signal.SIGCONT)
        for name in ("with it", "with any"):
            first = (await play.ask(caller, "load so far", name=name))["endings"].get("ok", 0)
            await play.settled(
                lambda name=name: play.ask(caller, "load so far", name=name),  # type: ignore[misc]
                lambda told, first=first: told["endings"].get("ok", 0) >= first + 20,  # type: ignore[misc]
                "answers after the pause",
            )
            told = await play.ask(caller, "stop load", name=name)
            assert told["endings"] == {"ok": told["begun"]}
        assert so_far["begun"] > 0
        for kind in held:
            assert (await play.ask(caller, "held", name=kind))["endings"] == {}
            await play.ask(caller, "release", name=kind)
        await play.settled(lambda: play.ask(callee, "census"), lambda told: not told["running"], "handlers to end")
        assert play.group.failed() == set()


async def test_calls_to_a_node_paused_for_too_long_end_and_it_is_called_again_later(forks: ForkServer) -> None:
    async with stage(forks, "local") as play:
        caller, callee, other = await play.nodes(3)
        for kind in ("unary", "down", "up", "both"):
            await play.ask(caller, "hold", name=kind, kind=kind, count=HELD, node="n2")
        await play.settled(
            lambda: play.ask(callee, "census"), lambda told: sum(told["running"].values()) == 4 * HELD, "handlers"
        )
        await play.ask(caller, "load", name="with any", tasks=4, kinds=["unary", "large"], deadline=PATIENCE)
        callee.signal(signal.SIGSTOP)
        await play.group.until(play.group.all_see([caller, other], [callee], "failed"), PATIENCE, "the verdict")
        for kind in ("unary", "down", "up", "both"):
            told = await play.settled(
                lambda kind=kind: play.ask(caller, "held", name=kind),  # type: ignore[misc]
                lambda told: sum(told["endings"].values()) == HELD,
                "the calls to end",
            )
            assert told["endings"] == {"Unavailable": HELD}
        callee.signal(signal.SIGCONT)
        await play.group.until(play.group.all_alive(), PATIENCE, "all to know each other again")
        told = await play.ask(caller, "stop load", name="with any")
        assert told["endings"] == {"ok": told["begun"]}
        await play.settled(lambda: play.ask(callee, "census"), lambda told: not told["running"], "handlers to end")
        await play.ask(caller, "load", name="again", node="n2", deadline=PATIENCE)
        await play.settled(
            lambda: play.ask(caller, "load so far", name="again"),
            lambda told: told["endings"].get("ok", 0) >= 10,
            "answers",
        )
