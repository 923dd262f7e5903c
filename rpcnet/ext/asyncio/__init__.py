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

A few rules apply to rarer programs:

* A task that is cancelled during a call continues immediately. If the response arrives at that moment, it is lost.
* A stream fails if the timeout of its stub expires, or if the iterator of its requests raises. The task inside the
  stream's block is then cancelled, and the end of the block raises the error. The same happens if a node fails inside
  its block. rpcnet's errors have no exception group around them.
* If the stream's block is inside an async generator, no task is cancelled. The next read of the stream raises the
  error, or else the end of the block does. If the generator starts a task that reads the stream, await that task.
* If a handler is an async generator, a single task iterates and closes it, so it may keep timeouts and task groups open
  across a ``yield``. While a generator of results or requests never waits, other tasks run once every 64 values.
* A service can open a client of another cluster in its ``__aenter__``.
* Times in events and in ``current_call().deadline`` are on Trio's clock, which ``trio.current_time()`` reads.
* Seed sources and the ``acquire`` of a ``LeaseQuorum`` run in Trio. Signals are left to the program.
* If the thread already runs Trio, entering a block raises ``RuntimeError``, except in an asyncio service.
* On Windows, the default loop cannot watch the socket, so Trio reads it.

After the import of this module, a Trio program can ``import trio_asyncio``, which otherwise fails since Python 3.14.
``open_loop``, ``run``, ``aio_as_trio``, ``trio_as_aio``, ``allow_asyncio`` and the ``run_*`` functions work. But Trio
code has no running asyncio loop, so create futures and tasks with the loop's methods, or inside ``aio_as_trio``.
Outside of Trio, asyncio keeps its own loop.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from typing import Any, Final, cast

import rpcnet
from rpcnet._asyncio.bridge import running_loop
from rpcnet._asyncio.guest import bridge_here
from rpcnet._asyncio.host import run_in_host
from rpcnet._asyncio.managers import BridgedBlock
from rpcnet._asyncio.middleware import middleware
from rpcnet._asyncio.timeouts import timeout
from rpcnet._asyncio.trio_asyncio_import import enable_trio_asyncio
from rpcnet._asyncio.views import call, passed, shown
from rpcnet._clients.scatter.function import is_function, name_of
from rpcnet._clients.scatter.scatter import awaitable_of
from rpcnet._util.concurrency.threads import in_asyncio_task
from rpcnet._util.hidden import HiddenText

__all__ = [
    "ClusterClient",
    "Node",
    "Server",
    "connect",
    "connect_cluster",
    "current_call",
    "current_node",
    "middleware",
    "save_file",
    "scatter",
    "timeout",
]

enable_trio_asyncio()


def _block[**P, T](opener: Callable[P, AbstractAsyncContextManager[T]]) -> Callable[P, AbstractAsyncContextManager[T]]:
    """Return an asyncio version of a function that opens a context manager."""

    @functools.wraps(opener, updated=())
    def open_block(*args: P.args, **kwargs: P.kwargs) -> AbstractAsyncContextManager[T]:
        if isinstance(store := kwargs.get("store"), str):  # A URL may have a password, which no frame may show.
            store = kwargs["store"] = HiddenText(store)
        running_loop()  # Outside of asyncio, this raises an error that says what to use instead.
        # `BridgedBlock` enters the context manager in Trio. `shown` wraps the object that the manager yields, so that
        # asyncio can await its methods.
        return BridgedBlock(lambda: opener(*args, **kwargs), None, shown)

    return open_block


def _function[F: Callable[..., Any]](function: F) -> F:
    """Return an asyncio version of a function."""

    @functools.wraps(function, updated=())
    def call_function(*args: Any, **kwargs: Any) -> Any:
        # The *bridge* connects this thread's asyncio loop with its Trio run. `call` converts arguments and result.
        return call(bridge_here(), function, *args, **kwargs)

    return cast("F", call_function)


def _with_asyncio_jobs[F: Callable[..., Any]](scatter: F) -> F:
    """Let ``scatter`` take an asyncio function. ``scatter`` runs in Trio, so each call has to move back to asyncio."""

    @functools.wraps(scatter, updated=())
    def scatter_here(method: Any, *args: Any, **kwargs: Any) -> Any:
        bridge = bridge_here()

        async def job(item: object) -> object:
            """In Trio: run ``method(item)`` in a task of the asyncio loop, which is Trio's host."""
            return await run_in_host(bridge, functools.partial(awaitable_of, method, item))

        job.__qualname__ = name_of(method)
        # Only an asyncio function needs `job`. The method of a stub runs in Trio anyway. To tell them apart, `passed`
        # removes the wrapper that makes a stub's method awaitable in asyncio.
        is_asyncio_function = in_asyncio_task() and is_function(passed(method))
        return scatter(job if is_asyncio_function else method, *args, **kwargs)

    return cast("F", scatter_here)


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
current_call: Final = rpcnet.current_call
"""The call that is being served, in an asyncio handler: :func:`rpcnet.current_call`."""
current_node: Final = rpcnet.current_node
"""The node that serves the current service: :func:`rpcnet.current_node`."""
save_file: Final = _function(rpcnet.save_file)
"""Save a stream of bytes as a file: :func:`rpcnet.save_file`."""
scatter: Final = _with_asyncio_jobs(_function(rpcnet.scatter))
"""Call a method or an asyncio function for each of many items: :func:`rpcnet.scatter`."""
