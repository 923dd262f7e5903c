"""``rpcnet dashboard``: show the cluster in a browser, as seen by one of its nodes.

The command runs the web server of ``_dashboard/`` itself, and gets the data from the ``Admin`` services of the nodes.
"""

from __future__ import annotations

import math
import signal
from collections.abc import Iterable, Sequence
from typing import Annotated

import click
import trio

import rpcnet
from rpcnet._dashboard import ClusterSource, dashboard_task
from rpcnet._net.addresses import is_relay

from ._asking import Question, StubMaker, asking
from ._outcomes import one_line
from ._parameters import option
from ._running import started_in_background
from ._unused import warn_of_other_variables

__all__ = ["dashboard"]

_MOST_KNOWN = 4096
_SEEDS_AT_ONCE = 64
"""How many addresses a source of seeds may return."""


class _KnownMembers:
    """A source of seeds: the addresses of the latest members, including those that have left or were forgotten."""

    def __init__(self) -> None:
        self._addresses: dict[str, None] = {}
        self._turn = 0

    def add(self, nodes: Iterable[rpcnet.NodeInfo]) -> None:
        for node in nodes:
            self._addresses.pop(node.address, None)  # The latest addresses are at the end, and are kept.
            self._addresses[node.address] = None
        self._addresses = dict.fromkeys(list(self._addresses)[-_MOST_KNOWN:])

    async def addresses(self) -> list[str]:
        """Return the addresses. If there are too many, each call returns another part of them."""
        known = list(self._addresses)
        self._turn += 1
        parts = max(1, math.ceil(len(known) / _SEEDS_AT_ONCE))
        return known[self._turn % parts :: parts]


@asking
def dashboard(
    question: Question,
    *,
    bind: Annotated[
        str, option("--bind", metavar="HOST:PORT", help="The address to serve it at; port 0 picks a free one.")
    ] = "127.0.0.1:8400",
) -> None:
    """Show the cluster in a browser, until Ctrl-C.

    The first line shows the URL and the node that is queried; if that node disappears, another one takes its place. The
    dashboard is read-only. If other machines can reach the address, browsers need the token in RPCNET_DASHBOARD_TOKEN.
    """
    serve = dashboard_task(bind)
    warn_of_other_variables(question.context, reads=["RPCNET_DASHBOARD_TOKEN"])

    async def ask(stub_of: StubMaker) -> None:
        asked = await stub_of(rpcnet.Admin).info()
        known = _KnownMembers()
        given = question.seeds_beside(asked.address)
        # Behind a relay, the members cannot be dialled directly.
        seeds: Sequence[str | rpcnet.SeedSource] = given if any(map(is_relay, given)) else [*given, known]
        async with rpcnet.connect_cluster(seeds, security=question.security) as client:

            def admin_of(node_id: str) -> rpcnet.Admin:
                return client.stub(rpcnet.Admin, node=node_id)

            def here() -> rpcnet.Admin:
                """Return the node whose view is shown: the asked node, or another live node if that one is gone."""
                known.add(client.registry.nodes())
                alive = client.registry.alive()
                is_gone = alive and all(node.id != asked.id for node in alive)
                return admin_of(alive[0].id if is_gone else asked.id)

            stopped = trio.Event()

            async def run(task_status: trio.TaskStatus[str]) -> None:
                # `ClusterSource` gets the data: the view of the cluster from `here`, and details from single nodes.
                await serve(ClusterSource(here, admin_of), task_status=task_status)
                stopped.set()

            async with started_in_background(run) as url:
                text = f"{url} shows the cluster as {one_line(asked.name)} sees it"
                await question.show({"url": url, "node": asked.name}, text)
                await stopped.wait()

    try:
        question.ask(ask, needs_reader=False)
    except click.exceptions.Exit as end:  # For a long-running command, SIGTERM is the normal end.
        raise click.exceptions.Exit(0 if end.exit_code == 128 + signal.SIGTERM else end.exit_code) from None
