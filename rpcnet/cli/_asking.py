"""The common part of all commands that ask a running node something: options, connection, timeout and exit code.

Such a command is decorated with ``@asking``. That adds the options ``--node``, ``--seed``, ``--timeout`` and so on, and
passes their values to the command as a ``Question``. The command defines an async function that makes its calls, and
gives it to ``Question.ask``, which connects, runs the function, and ends the command with an exit code::

    @asking
    def join(question: Question, address: str) -> None:
        async def ask(stub_of: StubMaker) -> None:
            await stub_of(rpcnet.Admin).join([address])

        question.ask(ask, changes_it=True)

A *seed* is any node through which the cluster can be found. A *relay* is a ``ws://`` address that tunnels to a cluster.

The rules of this file:

* ``--node`` selects the node to ask. A value with a colon is an address to dial. Any other value is a name, which is
  looked up through the seeds. Without ``--node``, a seed is preferred. Without seeds, the command asks the node at
  :data:`LOCAL`.
* A relay leads to a whole cluster and not to one node. So a relay in ``--node`` is treated as the only seed.
* A command that changes a node, such as ``leave``, must not pick an arbitrary node. It uses the node that ``--node``
  names, or else the local node, even if there are seeds.
* SIGINT, SIGTERM and SIGHUP cancel the request, also at the node. A second signal ends the process immediately.
* The timeout counts from the start of the command. The remaining time is sent as the deadline of the call.
"""

from __future__ import annotations

import signal
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager, nullcontext
from functools import partial
from typing import Annotated, NoReturn

import attrs
import click
import trio

import rpcnet
from rpcnet._json.descriptions import Unreadable
from rpcnet._json.invalid import InvalidInput
from rpcnet._net.addresses import is_relay
from rpcnet._net.variables import mistake_in_variable
from rpcnet.selectors import Selector

from ._lines import print_json, print_text, wait_reader_gone
from ._options import (
    LOCAL,
    SEED_VARIABLES,
    AuthorityOption,
    CertificateOption,
    ClusterOption,
    KeyOption,
    security_of,
    sharing,
    split_seeds,
)
from ._outcomes import BROKEN_PIPE_CODE, NO_NODE_HINT, Declared, keep_log_quiet, one_line, report_error
from ._parameters import option
from ._running import ending_signals, in_background
from ._unused import is_on_command_line, source_of, warn_of_unused_secret, warn_unused
from ._versions import Member, Members, StubMaker

__all__ = ["Asked", "Question", "StubMaker", "asking"]

Asked = Callable[[StubMaker], Awaitable[None]]
"""The work of a command. It gets a function that creates stubs for the selected node."""
AskedOfMembers = Callable[[Members], Awaitable[None]]
"""The work of a command that may ask several nodes. ``Members`` (``_versions.py``) gives it access to these nodes."""


@attrs.frozen(kw_only=True)
class Question:
    """The values of the options that all asking commands share, and the methods that run such a command."""

    context: click.Context
    node: Annotated[
        str | None,
        option(
            "--node",
            envvar="RPCNET_NODE",
            metavar="NODE",
            show_default=f"one of the seeds, else {LOCAL}; always the latter for a command that changes its node",
            help="Which node to ask: HOST:PORT, or a name. Or a relay, ws://HOST:PORT, for any node behind it.",
        ),
    ] = None
    seeds: Annotated[
        list[str] | None,
        option(
            "--seed",
            envvar=SEED_VARIABLES,
            metavar="HOST:PORT",
            help="A node or a relay through which others are found by name; repeatable, or separated by commas.",
            multiple=True,
        ),
    ] = None
    timeout: Annotated[
        float | None,
        option("--timeout", metavar="SECONDS", help="The timeout, in seconds.", show_default="none", type=float),
    ] = None
    as_json: Annotated[bool, option("--json", help="Print JSON, including errors.", is_flag=True)] = False
    cluster: ClusterOption = None
    ca: AuthorityOption = None
    cert: CertificateOption = None
    key: KeyOption = None

    @property
    def security(self) -> rpcnet.Security | None:
        """The security settings from these options; None for the default."""
        return security_of(self.cluster, self.ca, self.cert, self.key)

    @property
    def _node_is_address(self) -> bool:
        """Whether ``--node`` is an address or a relay, and not a name."""
        return self.node is not None and ":" in self.node

    def seeds_beside(self, address: str) -> Sequence[str]:
        """Return the seeds with which a command can open a second client, which reaches the whole cluster.

        If the command uses a relay, that relay is the seed. Otherwise the first seed is ``address``, the address of the
        node that the command has already asked. The command's own seeds follow, because that node may go away.
        """
        if self.node is not None and self._node_is_address:
            return [self.node if is_relay(self.node) else address]
        seeds = split_seeds(self.seeds)
        return [seed for seed in seeds if is_relay(seed)] or list(dict.fromkeys([address, *seeds]))

    def _with_relay_as_seed(self) -> Question:
        """Return these options, with a relay moved from ``--node`` to ``--seed``."""
        if self.node and is_relay(self.node):
            return attrs.evolve(self, node=None, seeds=[self.node])
        return self

    async def show(self, data: object, text: str) -> None:
        """Print a result, as JSON or as text. A checkpoint."""
        await (print_json(data) if self.as_json else print_text(text))

    def ask(self, ask: Asked, *, serving: str = "", changes_it: bool = False, needs_reader: bool = True) -> None:
        """Connect, run the request, and end the command.

        Args:
            ask: makes the request.
            serving: a service or method that the node should have, if the command has to choose the node.
            changes_it: whether the request changes the node itself, so that the command must not choose the node.
            needs_reader: whether to end when the reader of standard output has gone, as after ``| head``.

        Raises:
            click.exceptions.Exit: always; with the codes of ``_outcomes.py``, or 128 + n for a signal.
        """

        async def reach() -> None:
            if changes_it and is_relay(self.node):
                raise rpcnet.ConfigError(
                    "--node: a relay does not say which node to change; pass it as --seed, and a name as --node"
                )
            async with self._with_relay_as_seed()._reached(serving, changes_it=changes_it) as stub_of:  # noqa: SLF001
                await ask(stub_of)

        # Only a `--seed` on the command line gets a warning. Operators run commands in the environment of a node, so
        # seeds in a variable may be meant for that node.
        if changes_it and self.node is None and is_on_command_line(self.context, "seeds"):
            warn_unused("--seed", f"the command changes the node at {LOCAL} unless --node names another")
        self._run(reach, needs_reader=needs_reader)

    def ask_members(
        self, ask: AskedOfMembers, *, where: str | None = None, config: rpcnet.RpcConfig | None = None
    ) -> None:
        """Connect, ask one node or several, and end the command, like :meth:`ask`.

        Args:
            ask: makes the requests.
            where: a selector for the tags of eligible nodes.
            config: the settings of the client.
        """

        async def reach() -> None:
            async with self._with_relay_as_seed()._reached_members(where, config) as members:  # noqa: SLF001
                await ask(members)

        self._run(reach)

    def _run(self, reach: Callable[[], Awaitable[None]], *, needs_reader: bool = True) -> NoReturn:
        """Run ``reach``, which connects and asks, in Trio. Report its error, and exit with the matching code."""
        warn_of_unused_secret(self.context)
        if self._node_is_address and is_on_command_line(self.context, "seeds"):
            warn_unused("--seed", f"{source_of(self.context, 'node') or 'the node'} is an address")
        keep_log_quiet()
        try:
            code = trio.run(self._until_signal, partial(self._with_timeout, reach), needs_reader)
        except BrokenPipeError:
            code = BROKEN_PIPE_CODE
        except KeyboardInterrupt:
            code = 128 + signal.SIGINT
        except (rpcnet.RpcNetError, Declared, InvalidInput, Unreadable, OSError) as error:
            code = report_error(error, as_json=self.as_json)
        raise click.exceptions.Exit(code)

    async def _until_signal(
        self,
        ask: Callable[[], Awaitable[None]],
        needs_reader: bool,  # noqa: FBT001 - for trio.run
    ) -> int:
        """Run ``ask`` until it ends, a signal arrives, or the output loses its reader. Return the exit code."""
        code = 0
        with ending_signals() as signals, trio.CancelScope() as scope:

            async def listen() -> None:
                nonlocal code
                code = 128 + await anext(signals)
                scope.cancel()

            async def notice_closed_pipe() -> None:
                nonlocal code
                if needs_reader:
                    await wait_reader_gone()
                    code = BROKEN_PIPE_CODE
                    scope.cancel()

            async with in_background(listen), in_background(notice_closed_pipe):
                await ask()
        return code

    async def _with_timeout(self, reach: Callable[[], Awaitable[None]]) -> None:
        """Run ``reach``, and raise ``DeadlineExceeded`` if it takes longer than ``--timeout``."""
        timeout = float("inf") if self.timeout is None else self.timeout
        if not timeout > 0:  # This also rejects NaN.
            raise rpcnet.ConfigError(f"--timeout {timeout:g}: must be above 0")
        with trio.move_on_after(timeout) as limit:
            await reach()
        if limit.cancelled_caught:
            raise rpcnet.DeadlineExceeded(f"{self.node or 'the node'} has not answered within {timeout:g} s")

    @asynccontextmanager
    async def _reached(self, serving: str, *, changes_it: bool) -> AsyncGenerator[StubMaker]:
        """Connect to the selected node, and yield a function that creates stubs for it."""
        node = self.node
        seeds = split_seeds(self.seeds)
        if node is None and (changes_it or not seeds):
            node = LOCAL
        async with AsyncExitStack() as stack:
            if node is not None and ":" in node:  # An address can be dialled. A name must be looked up in the cluster.
                yield (await self._connect(stack, node)).stub
            else:
                client = await self._connect_cluster(stack, seeds)
                chosen = self._chosen(client.registry.nodes(), serving, seeds)
                yield partial(client.stub, node=chosen.id)

    async def _connect(
        self, stack: AsyncExitStack, address: str, config: rpcnet.RpcConfig | None = None
    ) -> rpcnet.Connection:
        """Connect to the node at an address, until ``stack`` is closed."""
        opened = rpcnet.connect(address, security=self.security, config=config)
        with _hints():
            return await stack.enter_async_context(opened)

    async def _connect_cluster(
        self, stack: AsyncExitStack, seeds: Sequence[str], config: rpcnet.RpcConfig | None = None
    ) -> rpcnet.ClusterClient:
        """Connect to the whole cluster through its seeds, until ``stack`` is closed."""
        opened = rpcnet.connect_cluster(seeds or (LOCAL,), security=self.security, config=config)
        with nullcontext() if any(map(is_relay, seeds)) else _hints():
            return await stack.enter_async_context(opened)

    @asynccontextmanager
    async def _reached_members(self, where: str | None, config: rpcnet.RpcConfig | None) -> AsyncGenerator[Members]:
        """Yield the nodes that the options allow a command to ask.

        The result has two parts, so that a command only connects to the whole cluster if it has to:

        * ``first`` is a direct connection: to ``--node`` if that is an address, or to the local node if no option
          selects a node. Otherwise it is None.
        * ``find`` connects to the cluster, and returns all nodes that ``--node`` and ``--where`` allow. It adds its
          connection to this context, so the command must call it in the same task and the same cancel scopes in which
          it has entered this context.

        Each node is returned as a ``Member``: its name, and a function that creates stubs for it.
        """
        seeds = split_seeds(self.seeds)
        selector = Selector.parse(where or "")
        is_address = self._node_is_address
        if is_address and where is not None:
            raise rpcnet.ConfigError(f"--where, --node {self.node}: an address says already which node is meant")
        async with AsyncExitStack() as stack:
            first = None
            is_unspecified = self.node is None and not seeds and where is None
            if is_address or is_unspecified:
                connection = await self._connect(stack, self.node or LOCAL, config)
                first = Member(connection.server, connection.stub)

            async def find() -> Sequence[Member]:
                """Return all eligible nodes. Live nodes come first, and among them the seeds."""
                if first is not None and is_address:
                    return [first]
                try:
                    client = await self._connect_cluster(stack, seeds, config)
                except rpcnet.JoinError:
                    if first is None:
                        raise
                    # The local process has answered, but no cluster is found through it. So it is a plain server.
                    return [first]
                # Without `--node`, `self.node` is None, and every node passes this test.
                nodes = [node for node in client.registry.where(selector) if self.node in (None, node.name, node.id)]
                if not nodes:
                    raise self._no_workers_error(client.registry.nodes(), where)
                nodes.sort(key=lambda node: (node.state is not rpcnet.NodeState.ALIVE, node.address not in seeds))
                # Unless the user has named a node, a command may also let the client balance its calls over the nodes.
                balanced = partial(client.stub, where=selector) if self.node is None else None
                return [
                    Member(node.name, partial(client.stub, node=node.id), node.services, balanced) for node in nodes
                ]

            yield Members(first, find)

    def _no_workers_error(self, nodes: Sequence[rpcnet.NodeInfo], where: str | None) -> rpcnet.NoWorkers:
        """Return the error for options that match no node. It lists the nodes that exist."""
        names = ", ".join(one_line(node.name) for node in nodes)
        if where is None:
            return rpcnet.NoWorkers(f"no node is called {self.node!r}; there is: {names}")
        named = "" if self.node is None else f" called {self.node!r}"
        return rpcnet.NoWorkers(f"no live node{named} matches {where!r}; there is: {names}")

    def _chosen(self, nodes: Sequence[rpcnet.NodeInfo], serving: str, seeds: Sequence[str]) -> rpcnet.NodeInfo:
        """Return the named node. Without a name, prefer a node that serves the method, is alive, and is a seed."""
        if self.node is not None:
            named = [node for node in nodes if self.node in (node.name, node.id)]
            if not named:
                raise self._no_workers_error(nodes, None)
            return named[0]
        usable = [node for node in nodes if node.is_usable]
        # `serving` is "Service" or "Service.method". With the dots, "Shop" does not match "ShopAdmin".
        servers = [node for node in usable if any(f"{serving}.".startswith(f"{name}.") for name in node.services)]
        return max(servers or usable, key=lambda node: (node.state is rpcnet.NodeState.ALIVE, node.address in seeds))


@contextmanager
def _hints() -> Iterator[None]:
    """Add advice to errors when no node could be reached."""
    try:
        yield
    except (rpcnet.Unauthenticated, rpcnet.SecurityError) as error:
        error.add_note("both sides need the same RPCNET_SECRET and --cluster, or certificates of the same authority")
        if isinstance(error, rpcnet.Unauthenticated) and (mistake := mistake_in_variable()):
            error.add_note(mistake)  # This is also in the log, but commands do not show their log.
        raise
    except (rpcnet.Unavailable, rpcnet.JoinError) as error:
        error.add_note(NO_NODE_HINT)
        raise


asking = sharing(Question)
"""A decorator that adds the options of a :class:`Question` to a command, whose first parameter is the question."""
