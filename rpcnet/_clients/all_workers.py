"""Implements ``call_all_workers``: a *broadcast*, which calls a method on every worker of its service.

The rules of this file:

* Each worker has an entry in the result: its value, or the error of its call. A worker that did not answer in time has
  ``DeadlineExceeded``, which says whether it was called at all.
* Only the author knows whether a broadcast is meant for one worker process of each node, or for all of them: a backup
  must run once, but a cache must be cleared everywhere. Without that choice, a node with several processes is not
  called, and the broadcast raises an error. An entry would go unnoticed in a program that ignores the result.
* To reach all processes of a node, the client makes one call to each, and names the process by its index. If any of
  these calls fails, the node's entry is that error, so that a part of the results never looks like all of them.
* The time limit is sent with the calls, so that no handler works for an answer that is no longer needed.
* The number of concurrent calls is limited: a thousand connections opened at the same moment would delay each other.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any

import trio

from rpcnet._net.endpoint import Endpoint
from rpcnet._net.environment import is_simulated
from rpcnet._util.checks import is_number
from rpcnet._util.tracebacks import as_result
from rpcnet.errors import ConfigError, DeadlineExceeded, RpcNetError, StatusError
from rpcnet.events import NodeInfo

from .nursery import check_concurrency
from .targets import ProcessChoice, SeveralProcesses, Target


def node_caller(
    endpoint: Endpoint, target: Target, call: Callable[[Target], Awaitable[Any]], processes: object
) -> Callable[[NodeInfo], Awaitable[Any]]:
    """Return the function that makes the calls of a broadcast to one node.

    Args:
        endpoint: the port of the client.
        target: the method.
        call: makes one call, given a copy of the target that names the node.
        processes: the choice of the application.

    Raises:
        ConfigError: the choice is invalid.
    """
    if processes not in (None, "one", "all"):
        raise ConfigError(f"processes = {processes!r}: must be 'one' or 'all'")

    async def call_node(node: NodeInfo) -> Any:
        pinned = target.changed(node=node.id)
        if processes == "one":
            return await call(pinned)
        if processes is None:
            return await call(pinned.changed(process=ProcessChoice(index=0, n_processes=1)))
        if is_simulated():  # The handlers of a simulated pool run in their node, so one call reaches all their state.
            return [await call(pinned)]
        session = await endpoint.connect(node.address, node.name)
        method = session.methods.get(target.name)
        return await _call_processes(pinned, call, 1 if method is None else method.n_processes)

    return call_node


async def _call_processes(target: Target, call: Callable[[Target], Awaitable[Any]], n_processes: int) -> list[Any]:
    """Call every process of a node, and return the results in the order of the processes.

    A failed call does not cancel the others. The first error is raised when all calls have ended.
    """
    results: dict[int, Any] = {}
    errors: dict[int, RpcNetError] = {}

    async def call_process(index: int) -> None:
        try:
            results[index] = await call(target.changed(process=ProcessChoice(index, n_processes)))
        except RpcNetError as error:
            errors[index] = error

    async with trio.open_nursery() as nursery:
        for index in range(n_processes):
            nursery.start_soon(call_process, index)
    if not errors:
        return [results[index] for index in range(n_processes)]
    error = errors[min(errors)]
    if n_processes > 1:
        error.add_note(f"The call has failed in the worker processes {sorted(errors)}, of {n_processes} in all.")
    if isinstance(error, StatusError) and (results or not all(map(_never_ran, errors.values()))):
        error.never_ran = False  # The error only knows about its own process.
    raise error


def _never_ran(error: RpcNetError) -> bool:
    return isinstance(error, StatusError) and error.never_ran


def check_choice_was_not_needed(results: Mapping[NodeInfo, Any]) -> None:
    """Raise ``ConfigError`` if a broadcast without ``processes`` has met a node with several processes."""
    for result in results.values():
        if isinstance(result, SeveralProcesses):
            raise ConfigError(result.message)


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
