"""``rpcnet reload``: replace the worker processes of a node with ones that import the code again."""

from __future__ import annotations

from typing import Annotated

import trio
from rich.console import Console

import rpcnet

from ._asking import Question, StubMaker, asking
from ._parameters import option

__all__ = ["reload"]

_TIME_TO_EXPLAIN = 0.05
"""The wait ends this many seconds before ``--timeout``, whose own error would claim that the node has not answered."""


@asking
def reload(
    question: Question,
    *,
    wait: Annotated[
        bool, option("--wait", help="Wait until only new processes take calls, or the reload has failed.", is_flag=True)
    ] = False,
) -> None:
    """Replace the worker processes of a node one by one, as SIGHUP does. The new ones import the code again.

    It applies to the local node, or to the one given by --node. By default, only callers on the node's own machine may
    do this. With --wait, the exit code is 0 only if all processes that take calls have the new code.
    """

    async def ask(stub_of: StubMaker) -> None:
        admin = stub_of(rpcnet.Admin)
        digests = await (_reload_and_wait(admin) if wait else admin.reload())
        if not wait:
            await question.show({"state": "reloading"}, "reloading")
            return
        processes = (await admin.info()).statistics["processes"]
        n_stopping = sum(process["state"] == "stopping" for process in processes)
        text = f"reloaded, with the code {' '.join(digests)}" if digests else "reloaded"
        if n_stopping:
            text += f"; old processes that only finish their calls: {n_stopping}"
        await question.show({"state": "reloaded", "code": digests, "stopping": n_stopping}, text)

    question.ask(ask, changes_it=True)


async def _reload_and_wait(admin: rpcnet.Admin) -> list[str]:
    """Reload, wait until that is done, and return the digests of the new code."""
    with (
        Console(stderr=True).status("reloading"),
        trio.move_on_at(trio.current_effective_deadline() - _TIME_TO_EXPLAIN),
    ):
        try:
            return await admin.reload(wait=True)
        except rpcnet.DeadlineExceeded:
            pass  # The node has noticed the deadline before this process did.
    raise rpcnet.DeadlineExceeded("a new worker process is still starting; the reload goes on")
