"""``rpcnet calls``: list the running and waiting calls of the cluster.

The command asks every node that has services for its oldest calls, and merges the answers. It is used when something
hangs, so a node that does not answer must not keep the calls of the other nodes from being shown.
"""

from __future__ import annotations

import math
import sys
from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import Annotated

import msgspec
import trio
from rich.table import Table

import rpcnet
from rpcnet._handlers.call_listing import MAX_CALLS

from ._asking import Question, asking
from ._lines import data_of, print_json, print_text
from ._outcomes import one_line, report_error
from ._parameters import Number, WholeNumber, option
from ._tables import duration, print_table, table, text_of
from ._versions import Member, Members

__all__ = ["calls"]

NODE_TIMEOUT = 10.0
"""The seconds that one node gets to answer."""
_AT_ONCE = 32
"""The number of nodes to ask concurrently."""
_Listed = tuple[str, rpcnet.CallReport]
"""The name of a node, and one of its calls."""


@asking
def calls(
    question: Question,
    *,
    older_than: Annotated[
        float,
        option(
            "--older-than",
            metavar="SECONDS",
            help="Only calls that are at least this old.",
            type=Number(min=0),
        ),
    ] = 0.0,
    stacks: Annotated[
        bool,
        option(
            "--stacks", help="Show where each call waits. Nodes need 'tracebacks = true' under [rpc].", is_flag=True
        ),
    ] = False,
    limit: Annotated[
        int, option("--limit", help="Show at most this many calls.", type=WholeNumber(min=1, max=MAX_CALLS))
    ] = 100,
    where: Annotated[
        str | None, option("--where", metavar="SELECTOR", help="Only nodes whose tags match, as in 'zone=eu'.")
    ] = None,
) -> None:
    """List the running and waiting calls of the whole cluster, the oldest first; with --node, those of one node.

    Arguments, metadata and variables are never shown. With --json, each call is a line. If a node does not respond, the
    command lists the calls of the others and then fails.
    """

    async def ask(members: Members) -> None:
        if math.isnan(older_than):
            raise rpcnet.ConfigError("--older-than nan: must be a number of seconds")
        survey = _Survey(older_than, limit, stacks)
        # Skip the nodes without services. If a node's services are unknown, `services` is None, and the node is asked.
        await survey.ask_all([member for member in await members.all() if member.services != ()])
        if question.as_json:
            for node, call in survey.oldest:
                await print_json({"node": node, **data_of(call)})
        elif survey.oldest:
            await print_table(_calls_table(survey.oldest))
            for text in _stack_texts(survey.oldest):
                await print_text(text)
        elif not survey.errors:
            await print_text("no calls")
        if survey.total > limit and not question.as_json:
            print(f"the oldest {len(survey.oldest)} of {survey.total} calls; see --limit", file=sys.stderr)
        # Print all errors. The last one is raised, which prints it and sets the exit code.
        errors = [survey.errors[name] for name in sorted(survey.errors)]
        for error in errors[:-1]:
            report_error(error, as_json=question.as_json)
        if errors:
            raise errors[-1]

    # A node only sends stacks to a client that has `tracebacks` in its own config too.
    question.ask_members(ask, where=where, config=rpcnet.RpcConfig(tracebacks=stacks))


class _Survey(msgspec.Struct, eq=False):
    """Collects the oldest calls of several nodes. The first three fields are the options of the command."""

    older_than: float
    limit: int
    stacks: bool
    oldest: list[_Listed] = msgspec.field(default_factory=list)
    """At most ``limit`` calls, the oldest first."""
    total: int = 0
    """The number of matching calls on all nodes, including calls beyond the limit."""
    errors: dict[str, rpcnet.StatusError] = msgspec.field(default_factory=dict)
    """The error of each node whose answer is missing or incomplete, by the name of the node."""

    async def ask_all(self, members: Sequence[Member]) -> None:
        limiter = trio.CapacityLimiter(_AT_ONCE)
        async with trio.open_nursery() as nursery:
            for member in members:
                nursery.start_soon(self._ask, member, limiter)

    async def _ask(self, member: Member, limiter: trio.CapacityLimiter) -> None:
        """Ask one node, and add its calls or its error."""
        name = member.name
        shown = one_line(name)
        try:
            async with limiter:
                # Leave a fifth of what remains of --timeout for printing the calls of the other nodes.
                seconds_left = max(trio.current_effective_deadline() - trio.current_time(), 0)
                with trio.fail_after(min(NODE_TIMEOUT, 0.8 * seconds_left)):
                    listing = await self._listing_of(member)
        except trio.TooSlowError, rpcnet.DeadlineExceeded:
            text = f"{shown} does not respond; a handler may block its event loop"
            self.errors[name] = rpcnet.DeadlineExceeded(text)
        except rpcnet.Unimplemented:
            text = f"{shown} cannot list its calls: it is not a node of a cluster"
            self.errors[name] = rpcnet.Unimplemented(text)
        except rpcnet.RpcNetError as error:
            self.errors[name] = rpcnet.Unavailable(f"the calls of {shown} are missing: {error}")
        else:
            merged = [*self.oldest, *((name, call) for call in listing.calls)]
            self.oldest = sorted(merged, key=lambda listed: -listed[1].age)[: self.limit]
            self.total += listing.total

    async def _listing_of(self, member: Member) -> rpcnet.CallListing:
        """Return the calls of a node. If the node refuses to show stacks, note that error and ask without them."""
        admin = member.stub_of(rpcnet.Admin)
        try:
            return await admin.calls(self.older_than, self.limit, self.stacks)
        except rpcnet.PermissionDenied as error:
            self.errors[member.name] = error
        return await admin.calls(self.older_than, self.limit)


def _calls_table(listed: Sequence[_Listed]) -> Table:
    shown = table("method", "caller", "state", "age", "left", "node", "process", "call id", right=("age", "left"))
    for column in shown.columns:
        column.overflow = "fold"  # Wrap long cells, because nobody can search the log for a truncated name or id.
    for node, call in listed:
        process = call.pid if call.worker is None else f"{call.pid} (worker {call.worker})"
        age = _seconds(call.age)
        time_left = "" if call.time_left is None else _seconds(call.time_left)
        cells = (call.method, call.caller, call.state, age, time_left, node, process, call.call_id)
        shown.add_row(*map(text_of, cells))
    return shown


def _seconds(seconds: float) -> str:
    """Format a duration. It is negative for the time left of a call that is past its deadline."""
    if abs(seconds) < 100:
        return f"{seconds:.1f} s"
    sign = "-" if seconds < 0 else ""
    return sign + duration(abs(seconds))


def _stack_texts(listed: Sequence[_Listed]) -> Iterator[str]:
    """Yield a paragraph for each distinct stack. Calls of one method that wait in the same place share a paragraph."""
    ids_by_stack = defaultdict[tuple[str, str], list[str]](list)
    for _, call in listed:
        # A call has a stack for each of its tasks and threads.
        stacks = ["\n".join(f"    {one_line(line)}" for line in stack) for stack in call.stacks]
        if stacks:
            ids_by_stack[call.method, "\n  in another task or thread:\n".join(stacks)].append(call.call_id)
    for (method, text), ids in ids_by_stack.items():
        heading = f"{method} [call {', '.join(ids)}]"
        yield f"\n{one_line(heading)}\n{text}"
