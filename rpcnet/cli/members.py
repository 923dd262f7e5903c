"""``rpcnet members``: list the members of the cluster, as seen by one node. ``rpcnet top`` uses the same table."""

from __future__ import annotations

import contextlib
import math
import os
from collections.abc import Mapping, Sequence
from typing import Annotated, Any

import trio
from rich.console import Group, RenderableType
from rich.table import Table

import rpcnet
from rpcnet._dashboard.figures import CallBook, Rates

from ._asking import Question, StubMaker, asking
from ._lines import data_of, print_json
from ._parameters import option
from ._tables import call_time, duration, listed, milliseconds, print_table, table, text_of, watch_live

__all__ = ["members", "members_table", "read_members"]

_MAX_DEPARTED = 20
"""How many of the members that have failed or left are shown without ``--all``."""
_CODE_INTERVAL = 5.0
"""For how many seconds the digests of the members' code are cached."""

_Where = Annotated[
    str, option("--where", metavar="SELECTOR", help="Only members whose tags match, as in 'role=worker,!gpu'.")
]
_Watch = Annotated[bool, option("--watch", help="Refresh the table when it changes, until Ctrl-C.", is_flag=True)]
_All = Annotated[bool, option("--all", help="Show every remembered member, as --json does.", is_flag=True)]
_Code = Annotated[bool, option("--code", help="Show the column 'code' in a pipe or a file too.", is_flag=True)]


@asking
def members(
    question: Question, *, where: _Where = "", watch: _Watch = False, show_all: _All = False, show_code: _Code = False
) -> None:
    """Show the members of the cluster, including the last 20 that have failed or left.

    'phi' shows how improbable a member's silence is, 'load' how many calls it is handling, and 'since' how long it has
    been in its state. 'code' is a digest of the application's own modules: it is equal on nodes that run the same code.
    With --json, each member is a line; to follow changes as JSON, use 'rpcnet monitor --json'.

    If the node is not writable, a line below the table names the missing voters and the remedy.
    """

    async def ask(stub_of: StubMaker) -> None:
        admin = stub_of(rpcnet.Admin)

        code = dict[str, list[str]]()
        asked_at = -math.inf

        async def read_code() -> dict[str, list[str]]:
            """Return the digests of each member's code, by id. They are cached, because the node calls every member."""
            nonlocal code, asked_at
            if trio.current_time() >= asked_at + _CODE_INTERVAL:
                with contextlib.suppress(rpcnet.StatusError):
                    code = await admin.code_digests(where)
                asked_at = trio.current_time()
            return code

        async def look() -> RenderableType:
            """Return the table, with a line below it if the node is not writable."""
            # The column "code" is not in a pipe by default. A program that reads the table expects the services,
            # which are separated by spaces, to fill the rest of each line.
            digests = await read_code() if show_code or os.isatty(1) else None
            shown = members_table(await read_members(admin, where), show_all=show_all, code=digests)
            with contextlib.suppress(rpcnet.StatusError):  # The caller may only be allowed to list the members.
                node = await admin.info()
                if reason := node.cluster.halt_reason:
                    return Group(shown, text_of(f"{node.name} is not writable: {reason}"))
            return shown

        if watch:
            if question.as_json:
                raise rpcnet.ConfigError("--watch, --json: name one of the two, or use 'rpcnet monitor --json'")
            await watch_live(look)
        elif question.as_json:
            for member in await read_members(admin, where):
                await print_json({**data_of(member), "code": (await read_code()).get(member.id, [])})
        else:
            await print_table(await look())

    question.ask(ask)


async def read_members(admin: rpcnet.Admin, where: str = "") -> list[rpcnet.MemberReport]:
    """Return the members that a node reports, in its order. A checkpoint."""
    async with admin.members(where) as reports:
        return [member async for member in reports]


def members_table(
    reports: Sequence[rpcnet.MemberReport],
    calls: CallBook | None = None,
    processes: Mapping[str, Sequence[Mapping[str, Any]]] | None = None,
    *,
    show_all: bool = False,
    code: Mapping[str, Sequence[str]] | None = None,
) -> Table:
    """Return a table with a row for each member.

    Args:
        reports: the members.
        calls: the statistics of calls, for the columns "calls/s" and "p99".
        processes: the worker processes of each member, by its id, for the columns "workers" and "restarts".
        show_all: whether to show all members that have failed or left, instead of only the latest.
        code: the digests of each member's code, by its id, for the column "code".
    """
    if code is not None and not any(code.values()):
        code = None

    # Choose the columns. `numbers` are those that are aligned to the right.
    numbers = ["phi", "load"]
    if calls is not None:
        numbers += ["calls/s", "p99"]
    numbers.append("rtt")
    if processes:
        numbers += ["workers", "restarts"]
    columns = ["name", "address", "state", *numbers, "since", "tags", "services"]
    if code:
        columns.append("code")
    shown = table(*columns, right=numbers)

    # Of the members that have failed or left, hide all but the latest. `age` is the time in the present state.
    departed = [member for member in reports if member.state in (rpcnet.NodeState.FAILED, rpcnet.NodeState.LEFT)]
    departed.sort(key=lambda member: member.age)
    hidden = set() if show_all else {member.id for member in departed[_MAX_DEPARTED:]}
    if hidden:
        shown.caption = f"{len(hidden)} more have failed or left: rpcnet members --all"
        shown.caption_justify = "left"

    # Add the rows, with their cells in the order of `columns`.
    for member in reports:
        if member.id in hidden:
            continue
        cells: list[object] = [member.name, member.address, member.state.value]
        cells.append("" if member.phi is None else f"{member.phi:.1f}")
        cells.append("full" if member.is_full else member.load)
        if calls is not None:
            cells += _rates(calls.of_worker(member.id))
        cells.append(milliseconds(member.rtt))
        if processes:
            cells += _process_counts(processes.get(member.id, ()))
        cells += [duration(member.age), listed(member.tags), " ".join(member.services)]
        if code:
            cells.append(" ".join(code.get(member.id, ())))
        shown.add_row(*map(text_of, cells))
    return shown


def _process_counts(processes: Sequence[Mapping[str, Any]]) -> tuple[object, object]:
    """Return the cells "workers", such as "3/4" if three of four are ready, and "restarts"; empty without processes."""
    if not processes:
        return "", ""
    # During a reload, an old process and its replacement have the same index, and count as one.
    restarts = {(process["pool"], process["index"]): process["restarts"] for process in processes}
    ready = sum(process["state"] == "ready" for process in processes)
    return f"{ready}/{len(restarts)}", sum(restarts.values())


def _rates(rates: Rates | None) -> tuple[str, str]:
    """Return calls per second and the 99th percentile of their latency; empty if unknown."""
    return ("", "") if rates is None else (f"{rates.calls:.0f}", call_time(rates.quantile(0.99)))
