"""A node that serves calls while its port is flooded with garbage; for the test and ``benchmarks/failures/flood.py``.

The rules of this file:

* The node, its caller and the sender of the flood are separate processes.
* Calls start at a fixed rate; each has a deadline. Latency is measured from the scheduled start.
* The flood partly consists of real datagrams, which another member of the cluster has sent to the node.
* During the flood a new node joins, from another address than that of the flood where there is one.
* Afterwards another client must be able to connect, and no member may have been declared failed.
"""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import Any

import attrs
import trio
from _member_group import Member
from _stage import PATIENCE, Stage

PROGRAM = Path(__file__).with_name("_flood.py")
_CAUGHT = 400
_ELSEWHERE = "127.0.0.2:0" if sys.platform == "linux" else "127.0.0.1:0"
_NOT_AT_ONCE = 0.2
"""The part of the flood after which a newcomer comes."""
_PATIENT = {"idle_timeout": 60.0, "silence_timeout": 60.0}


@attrs.frozen(kw_only=True)
class Plan:
    """The parameters of the flood."""

    garbage: float
    """Datagrams per second."""
    calls: float
    """Calls per second."""
    seconds: float
    kinds: tuple[str, ...] = ()
    """Kinds of garbage; all of them if empty."""
    deadline: float = 5.0


@attrs.frozen(kw_only=True)
class Figures:
    """The results."""

    sent: int
    """Datagrams of garbage that the kernel took from the sender."""
    rate: float
    """As many per second."""
    read: int
    """Datagrams of any kind that the node took from its socket meanwhile; the kernel dropped the rest."""
    unseen: int
    """Those of them that it dropped without looking at them."""
    begun: int
    """Calls."""
    endings: dict[str, int]
    seconds: dict[str, float]
    node_cpu: float
    """Seconds of a processor that the node took meanwhile."""
    lasted: float
    """How long all that was, in seconds."""
    failed: int
    """Members that were taken for dead."""
    restarts: int
    joined: float
    """Seconds that a newcomer took to join through the node."""


async def flooded(stage: Stage, plan: Plan) -> Figures:
    """Serve calls during a flood and return the results."""
    node, member = await stage.nodes(2, rpc=_PATIENT)
    caller = await stage.start("caller", "connection", [node], rpc=_PATIENT)
    await stage.ready(caller)
    await stage.ask(member, "catch", size=_CAUGHT)
    await _call(stage, member, node="n1")
    caught = await stage.settled(
        lambda: stage.ask(member, "caught"), lambda told: any(each.startswith("20") for each in told), "real datagrams"
    )
    before, began = await stage.ask(node, "census"), trio.current_time()
    await stage.ask(caller, "load", name="calls", rate=plan.calls, kinds=["unary"], deadline=plan.deadline)
    async with trio.open_nursery() as nursery:
        joining = _Joining()
        nursery.start_soon(joining.run, stage, node, plan.seconds * _NOT_AT_ONCE)
        sent = await _flood(node.address, plan, caught)
    told = await stage.ask(caller, "stop load", name="calls")
    after, ended = await stage.ask(node, "census"), trio.current_time()
    await _call(stage, member, address=node.address)
    return Figures(
        sent=sent["sent"],
        rate=sent["rate"],
        read=after["pump"]["datagrams_read"] - before["pump"]["datagrams_read"],
        unseen=after["pump"]["strangers_dropped"] - before["pump"]["strangers_dropped"],
        begun=told["begun"],
        endings=told["endings"],
        seconds=told["seconds"],
        node_cpu=after["cpu_seconds"] - before["cpu_seconds"],
        lasted=ended - began,
        failed=len(stage.group.failed()),
        restarts=sum(after["restarts"].values()),
        joined=joining.seconds,
    )


@attrs.define(eq=False)
class _Joining:
    """A new node, and how long it took to join."""

    seconds: float = 0.0

    async def run(self, stage: Stage, node: Member, after: float) -> None:
        """Let a new node join through another one, after a delay."""
        await trio.sleep(after)
        began = trio.current_time()
        newcomer = await stage.start("newcomer", seeds=[node], bind=_ELSEWHERE)
        await stage.ready(newcomer)
        self.seconds = trio.current_time() - began


async def _call(stage: Stage, actor: Any, **target: str) -> None:
    """Let an actor make calls of every kind, through a new connection if an address is given."""
    if "address" in target:
        refusal = await stage.ask(actor, "open", address=target["address"])
        assert not refusal, refusal
    await stage.ask(actor, "load", name="some", tasks=2, **target)
    await stage.settled(
        lambda: stage.ask(actor, "load so far", name="some"), lambda told: told["endings"].get("ok", 0) >= 10, "answers"
    )
    await stage.ask(actor, "stop load", name="some")


async def _flood(address: str, plan: Plan, caught: list[str]) -> dict[str, Any]:
    command = [sys.executable, str(PROGRAM), address, str(plan.garbage), str(plan.seconds), *plan.kinds]
    with trio.fail_after(plan.seconds + PATIENCE):
        done = await trio.run_process(command, stdin="\n".join(caught).encode(), capture_stdout=True)
    told: dict[str, Any] = json.loads(done.stdout)
    return told
