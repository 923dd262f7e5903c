"""``rpcnet dashboard``: show the cluster in a browser, as seen by one of its nodes.

The command runs the web server of ``_dashboard/`` itself, and gets the data from the ``Admin`` services of the nodes.

The rules of this file:

* A dashboard is needed most in an outage. So it also starts while no node answers, and keeps trying, like the gateway.
  Errors that waiting cannot cure end the command, such as a node that rejects the secret.
* ``--node`` only says whose view is preferred. While that node is down, any other node takes its place.
"""

# ruff: noqa: SLF001 - a `Question` only has public methods for commands that fail without their node

from __future__ import annotations

import math
import signal
from collections.abc import Awaitable, Callable, Iterable
from contextlib import AsyncExitStack
from typing import Annotated

import attrs
import click
import trio

import rpcnet
from rpcnet._dashboard import ClusterSource, dashboard_task
from rpcnet._net.addresses import is_relay

from ._asking import Question, asking
from ._options import LOCAL, split_seeds
from ._outcomes import one_line
from ._parameters import option
from ._running import started_in_background
from ._unused import is_on_command_line, warn_of_other_variables, warn_unused

__all__ = ["dashboard"]

_MOST_KNOWN = 4096
_SEEDS_AT_ONCE = 64
"""How many addresses a source of seeds may return."""
_RETRY_INTERVAL = 1.0
"""Seconds between two attempts to find the cluster."""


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


class _Link:
    """The dashboard's client of the cluster, and the choice of the node whose view is shown."""

    def __init__(self, question: Question) -> None:
        self._question = question
        self._address, self._seeds = _address_and_seeds(question)
        self._known = _KnownMembers()
        self._client: rpcnet.ClusterClient | None = None
        self._preferred = self._address or question.node
        """The id, the name or the address of the node whose view is shown while it is alive."""
        self.problem = ""
        """Why the latest attempt to connect has failed."""

    async def try_to_connect(self, stack: AsyncExitStack) -> bool:
        """Make one attempt to open the client, until ``stack`` is closed. Return whether that has worked."""
        try:
            seeds: list[str | rpcnet.SeedSource] = [*await self._dial_node(), *self._seeds]
            if not any(map(is_relay, self._seeds)):  # Behind a relay, the members cannot be dialled directly.
                seeds.append(self._known)
            self._client = await stack.enter_async_context(
                rpcnet.connect_cluster(seeds, security=self._question.security)
            )
        except (rpcnet.Unavailable, rpcnet.JoinError) as error:
            self.problem = str(error)
            return False
        if self._preferred is None or is_relay(self._preferred):
            self._preferred = self.shown_node().id
        return True

    async def _dial_node(self) -> list[str]:
        """Ask the node at the given address who it is, because it may advertise another address. Return it as a seed.

        Raises:
            Unavailable: the node does not answer, and there are no other seeds.
        """
        if self._address is None:
            return []
        try:
            async with AsyncExitStack() as stack:
                connection = await self._question._connect(stack, self._address)
                report = await connection.stub(rpcnet.Admin).info()
        except rpcnet.Unavailable:
            if not self._seeds:
                raise
            return [self._address]
        self._preferred = report.id
        return [report.address]

    @property
    def client(self) -> rpcnet.ClusterClient:
        """The client. Raises ``Unavailable`` until it is open, which the page shows like any other outage."""
        if self._client is None:
            raise rpcnet.Unavailable(self.problem)
        return self._client

    def shown_node(self) -> rpcnet.NodeInfo:
        """Return the node whose view is shown: a live node, if possible the preferred node or else a seed."""
        nodes = self.client.registry.nodes()
        self._known.add(nodes)

        def rank(node: rpcnet.NodeInfo) -> tuple[bool, bool, bool]:
            is_preferred = self._preferred in (node.id, node.name, node.address)
            return node.state is rpcnet.NodeState.ALIVE, is_preferred, node.address in self._seeds

        return max(nodes, key=rank)

    def source(self) -> ClusterSource:
        """Return the stubs through which the dashboard gets its data."""

        def admin_of(node_id: str) -> rpcnet.Admin:
            return self.client.stub(rpcnet.Admin, node=node_id)

        def reflection_of(node_id: str) -> rpcnet.Reflection:
            return self.client.stub(rpcnet.Reflection, node=node_id)

        return ClusterSource(lambda: admin_of(self.shown_node().id), admin_of, reflection_of)


def _address_and_seeds(question: Question) -> tuple[str | None, list[str]]:
    """Return the address of the preferred node, if the options have one, and the other ways into the cluster."""
    node = question.node
    seeds = split_seeds(question.seeds)
    relays = [seed for seed in seeds if is_relay(seed)]
    if node is None and not seeds:
        return LOCAL, []
    if node is None or ":" not in node:  # A name is looked up in the cluster.
        return None, relays or list(seeds) or [LOCAL]

    has_seed_option = is_on_command_line(question.context, "seeds")
    if is_relay(node) or relays:  # A client cannot mix relays with other seeds.
        if has_seed_option:
            warn_unused("--seed", "a relay cannot be combined with another address")
        return (None, [node]) if is_relay(node) else (node, [])
    if is_on_command_line(question.context, "node") and not has_seed_option:
        return node, []  # The seeds in the environment may belong to another cluster.
    return node, list(seeds)


async def _serve(question: Question, serve: Callable[..., Awaitable[None]]) -> None:
    """Run the web server ``serve`` until it stops, and connect to the cluster as soon as possible."""
    link = _Link(question)
    stopped = trio.Event()

    async def run(task_status: trio.TaskStatus[str]) -> None:
        await serve(link.source(), task_status=task_status)
        stopped.set()

    async with AsyncExitStack() as stack:
        # The first attempt comes before the server, so that no page reports an outage of a healthy cluster.
        is_connected = await link.try_to_connect(stack)
        url = await stack.enter_async_context(started_in_background(run))
        reported = None
        while not is_connected:
            if link.problem != reported:
                reported = link.problem
                click.echo(f"{url} waits: {one_line(reported)}", err=True)
            await trio.sleep(_RETRY_INTERVAL)
            is_connected = await link.try_to_connect(stack)
        name = link.shown_node().name
        await question.show({"url": url, "node": name}, f"{url} shows the cluster as {one_line(name)} sees it")
        await stopped.wait()


@asking
def dashboard(
    question: Question,
    *,
    bind: Annotated[
        str, option("--bind", metavar="HOST:PORT", help="The address to serve it at; port 0 picks a free one.")
    ] = "127.0.0.1:8400",
) -> None:
    """Show the cluster in a browser, until Ctrl-C.

    The first line shows the URL and the node that is queried. While that node is down, a seed or another member takes
    its place; if no node answers, the command waits. The dashboard is read-only. If other machines can reach the
    address, browsers need the token in RPCNET_DASHBOARD_TOKEN.
    """
    serve = dashboard_task(bind)
    warn_of_other_variables(question.context, reads=["RPCNET_DASHBOARD_TOKEN"])

    try:
        # With a node, `_run` would warn that the seeds have no effect.
        attrs.evolve(question, node=None)._run(lambda: _serve(question, serve), needs_reader=False)
    except click.exceptions.Exit as end:  # For a long-running command, SIGTERM is the normal end.
        raise click.exceptions.Exit(0 if end.exit_code == 128 + signal.SIGTERM else end.exit_code) from None
