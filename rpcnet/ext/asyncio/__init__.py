"""rpcnet for asyncio programs: a web application, a bot or a service can be a member or a client of a cluster.

The names are those of :mod:`rpcnet`. They take the same arguments and return the same objects, whose methods are
awaited from asyncio:

    import asyncio
    import rpcnet.ext.asyncio

    async def main() -> None:
        async with rpcnet.ext.asyncio.Node("web", seeds=["10.0.0.1:7946"]) as node:
            print(await node.stub(Greeter).hello("world"))

    asyncio.run(main())

While one of these context managers is open, Trio runs in the same thread, as a guest of the asyncio loop. Cancellation,
errors and context variables pass between the two.
"""

from __future__ import annotations

import asyncio
import functools
from collections.abc import AsyncGenerator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Any, Final, ParamSpec, TypeVar, cast

import rpcnet
from rpcnet._handlers.asyncio_handlers import asyncio_host

from ._guest import Guest, running_loop
from ._host import run_in_host
from ._managers import HostedBlock
from ._views import call, deadline, deadlines, shown

__all__ = [
    "ClusterClient",
    "Node",
    "Server",
    "connect",
    "connect_cluster",
    "current_call",
    "save_file",
    "scatter",
    "timeout",
]

P = ParamSpec("P")
T = TypeVar("T")
F = TypeVar("F", bound=Callable[..., Any])


def _block(opener: Callable[P, AbstractAsyncContextManager[T]]) -> Callable[P, AbstractAsyncContextManager[T]]:
    """Return an asyncio version of a function that opens a context manager."""

    @functools.wraps(opener, updated=())
    def open_block(*args: P.args, **kwargs: P.kwargs) -> AbstractAsyncContextManager[T]:
        def make() -> AbstractAsyncContextManager[T]:
            asyncio_host.set(functools.partial(run_in_host, loop))  # only in the context of this block
            return opener(*args, **kwargs)

        loop = running_loop()
        return HostedBlock(make, None, shown, deadline)

    return open_block


def _function(function: F) -> F:
    """Return an asyncio version of a function."""

    @functools.wraps(function, updated=())
    def call_function(*args: Any, **kwargs: Any) -> Any:
        return call(Guest.here(), function, *args, **kwargs)

    return cast("F", call_function)


Node: Final = _block(rpcnet.Node)
"""A member of a cluster: :class:`rpcnet.Node`, for asyncio."""
Server: Final = _block(rpcnet.Server)
"""Services without a cluster: :class:`rpcnet.Server`, for asyncio."""
connect: Final = _block(rpcnet.connect)
"""A client of one server: :func:`rpcnet.connect`, for asyncio."""
connect_cluster: Final = _block(rpcnet.connect_cluster)
"""A client of a cluster that is not a member: :func:`rpcnet.connect_cluster`, for asyncio."""
ClusterClient: Final = _function(rpcnet.ClusterClient)
"""A client with policies of its own, based on a node that was opened here: :class:`rpcnet.ClusterClient`."""
current_call: Final = _function(rpcnet.current_call)
"""The call that is being served, in an asyncio handler: :func:`rpcnet.current_call`."""
save_file: Final = _function(rpcnet.save_file)
"""Save a stream of bytes as a file: :func:`rpcnet.save_file`."""
scatter: Final = _function(rpcnet.scatter)
"""Call a method for each of many items: :func:`rpcnet.scatter`."""


@asynccontextmanager
async def timeout(delay: float) -> AsyncGenerator[None, None]:
    """Limit the duration of a block, like ``asyncio.timeout``, and pass the deadline on to calls made in it.

    ``asyncio.timeout`` also cancels a call in time. But only a known deadline is sent with the call, so that the server
    stops on its own, and calls made by the handler inherit the deadline.

    Args:
        delay: seconds.

    Raises:
        TimeoutError: the block took too long.
    """
    task, until = asyncio.current_task(), asyncio.get_running_loop().time() + delay
    if task is None:
        raise RuntimeError("timeout() is for asyncio tasks")
    before = deadlines.get(task)
    deadlines[task] = until if before is None else min(until, before)
    try:
        async with asyncio.timeout_at(until):
            yield
    finally:
        if before is None:
            del deadlines[task]
        else:
            deadlines[task] = before
