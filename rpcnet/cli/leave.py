"""``rpcnet leave``: make a node leave its cluster gracefully."""

from __future__ import annotations

from typing import Annotated

import trio
from rich.console import Console

import rpcnet

from ._asking import Question, StubMaker, asking
from ._parameters import option

__all__ = ["leave"]

_INTERVAL = 0.25
"""Seconds between two polls of the node."""


@asking
def leave(
    question: Question,
    *,
    wait: Annotated[bool, option("--wait/--no-wait", help="Wait until it has left.", is_flag=True)] = True,
) -> None:
    """Shut a node down gracefully: it finishes its calls, and leaves the cluster.

    It applies to the local node, or to the one given by --node. A process of 'rpcnet run' or 'rpcnet agent' then ends
    with code 0. By default, only callers on the node's own machine may do this.
    """

    async def ask(stub_of: StubMaker) -> None:
        admin = stub_of(rpcnet.Admin)
        seconds = await admin.leave()  # The node answers immediately, with the longest time that it may need.
        if wait:
            await _wait_until_gone(admin, seconds)
            await question.show({"state": "left"}, "left")
        else:
            await question.show({"state": "leaving"}, f"leaving, within {seconds:g} s")

    question.ask(ask, changes_it=True)


async def _wait_until_gone(admin: rpcnet.Admin, seconds: float) -> None:
    """Poll the node until it reports that it has left, or no longer answers because its process has ended.

    Raises:
        DeadlineExceeded: the node has not left in time.
    """
    with Console(stderr=True).status("leaving") as shown, trio.move_on_after(seconds + _INTERVAL):
        while True:
            try:
                report = await admin.info()
            except rpcnet.Unavailable, rpcnet.NoWorkers:  # NoWorkers means that the cluster knows that it has left.
                return
            if report.state is rpcnet.NodeState.LEFT:
                return
            shown.update(f"leaving, {report.active_calls} calls are running")
            await trio.sleep(_INTERVAL)
    raise rpcnet.DeadlineExceeded(f"the node has not left within {seconds:g} s")
