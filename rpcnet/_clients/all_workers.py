"""Implements ``call_all_workers``: one call to each of many workers, with whatever results have arrived in time.

The rules of this file:

* Each worker has an entry in the result: its value, or the error of its call. A worker that did not answer in time has
  ``DeadlineExceeded``, which says whether it was called at all.
* The time limit is sent with the calls, so that no handler works for an answer that is no longer needed.
* The number of concurrent calls is limited: a thousand connections opened at the same moment would delay each other.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

import trio

from rpcnet._net.endpoint import Endpoint
from rpcnet._util.checks import is_number
from rpcnet._util.tracebacks import as_result
from rpcnet.errors import ConfigError, DeadlineExceeded, RpcNetError
from rpcnet.events import NodeInfo

from .nursery import check_concurrency
from .targets import Target

log = logging.getLogger("rpcnet.client")


def warn_of_processes(endpoint: Endpoint, target: Target, nodes: Sequence[NodeInfo]) -> bool:
    """Warn if a node that was called runs the method in several worker processes, and return whether one does.

    The call has reached only one of these processes, which the application may not expect.
    """
    for node in nodes:
        session = endpoint.session(node.address, node.name)
        entry = None if session is None else session.methods.get(target.name)
        # The number of processes is inferred. `takes_key` shows that the method runs in worker processes, because its
        # other cause, `end_if_moved`, is not for calls of all workers. Each process has at least one slot (the capacity
        # for one call), so a single slot means a single process.
        if entry is not None and entry.takes_key and (entry.slots is None or entry.slots.slots > 1):
            log.warning(
                "call_all_workers makes one call per node, so %s has reached only one worker process of %s; "
                "to give data to every process, pass it as an argument of each call, or use @rpcnet.loaded",
                target.full_name,
                node.name,
            )
            return True
    return False


def _check_within(within: object) -> None:
    if within is not None and (not is_number(within) or not within > 0):
        raise ConfigError(f"within = {within!r}: must be a number of seconds above 0, or None")


async def call_each(
    nodes: Sequence[NodeInfo],
    call: Callable[[NodeInfo], Awaitable[Any]],
    *,
    method: str,
    within: float | None,
    concurrency: int,
) -> dict[NodeInfo, Any]:
    """Call every node, and return the outcome for each, in the given order. A checkpoint.

    Args:
        nodes: the nodes to call.
        call: calls one of them.
        method: the name of the method, for errors.
        within: seconds after which the remaining calls are cancelled; None to wait for all.
        concurrency: how many calls run at once.

    Raises:
        ConfigError: ``within`` or ``concurrency`` is out of range.
    """
    check_concurrency(concurrency)
    _check_within(within)
    results: dict[NodeInfo, Any] = {}
    called: set[NodeInfo] = set()
    waiting = iter(nodes)  # all tasks share this iterator, so each node is called once

    async def work() -> None:
        for node in waiting:
            called.add(node)
            try:
                results[node] = await call(node)
            except RpcNetError as error:
                results[node] = as_result(error)

    with trio.move_on_after(math.inf if within is None else within):
        async with trio.open_nursery() as nursery:
            for _ in range(min(concurrency, len(nodes))):
                nursery.start_soon(work)
    for node in nodes:
        if node not in results:
            message = f"{node.name} has not answered {method} within {within:g} s"
            results[node] = DeadlineExceeded(message, never_ran=node not in called)
    return {node: results[node] for node in nodes}
