"""A blocking client for scripts, notebooks, Django, Flask and plain ``def`` handlers.

    cluster = rpcnet.ext.sync.connect_cluster(["10.0.0.1:7946"])
    embedder = cluster.stub(Embedder, timeout=5)
    vector = embedder.embed("tea")

A client connects at its first call and closes when the program ends, so it can be created at module level. Any number
of threads can share it, and a forked child makes connections of its own.

A few rules apply to rarer programs:

* A client also closes when nothing refers to it or its stubs any more. Calls that still run when it closes raise
  ``Unavailable``, and so does a call from ``__del__`` after the program has ended.
* A client has one thread, and on Linux about six file descriptors. Middleware is written for Trio. It runs in that
  thread, and sees the context variables of the calling thread. If it catches the error of a stream, or ends the stream
  with ``trio.move_on_after``, the rest of the stream's ``with`` block is skipped.
* The calling thread iterates over the items of ``scatter`` and over the requests of a streaming call, so they can come
  from a database cursor. Only the requests of a bidirectional call are taken in another thread. A timeout cannot
  interrupt an iterator that blocks.
* A forked child never sends anything on the connections of its parent, and cannot read the parent's open streams. If a
  client is connected during a fork, Python emits a ``DeprecationWarning`` about the client's thread,
  although that thread is paused for the fork.
* The garbage collector may end a ``with`` block in any thread, as when it closes a half-read generator. The block of a
  stream, a ``scatter``, a client or an executor then does not wait for its calls or threads to end. Make no new call in
  ``__del__``, or in the ``finally`` of such a generator: in the client's own thread, it raises ``RuntimeError``.
* In a thread that runs asyncio, as in a notebook, a call blocks the loop.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Sequence
from contextlib import closing, nullcontext
from functools import partial
from typing import Any

import rpcnet
from rpcnet._util.collector import importing

with importing():  # This pauses the garbage collection of older objects during the imports.
    from rpcnet import (
        CircuitBreaker,
        ClientCall,
        HedgePolicy,
        LoadBalancingStrategy,
        LoadLimit,
        Middleware,
        RetryPolicy,
        RpcConfig,
        Security,
        SeedSource,
    )
    from rpcnet._clients.timeouts import CallTimeout
    from rpcnet._hosts.host import Host
    from rpcnet._middleware.middleware import check_middleware
    from rpcnet._util.context import own_node, serving_run

    from ._calls import CallerIterator
    from ._clients import ClusterClient, Connection, OwnConnection, ServingNode, serving_bridge
    from ._jobs import NEVER, BridgedTask
    from ._scatter import ScatterResults, scatter

    # This import must not wait for the first use of `start_workers`. It gives the script its second module name, which
    # the pickles from the workers of an earlier run need; see `_services/scripts.py`.
    from ._workers import start_workers

__all__ = [
    "CallTimeout",
    "ClusterClient",
    "Connection",
    "Host",
    "ScatterResults",
    "connect",
    "connect_cluster",
    "current_node",
    "save_file",
    "scatter",
    "start_workers",
]

# Tracebacks, reprs and pickles should name the public path.
for _public in (CallTimeout, ClusterClient, Connection, Host, ScatterResults, scatter, start_workers):
    _public.__module__ = __name__


def connect(
    address: str,
    *,
    timeout: float | None = None,
    name: str | None = None,
    server: str | None = None,
    security: Security | None = None,
    config: RpcConfig | None = None,
    retry: RetryPolicy | None = None,
    middleware: Iterable[Middleware[ClientCall]] = (),
) -> Connection:
    """Return a blocking client of one server, which connects at its first call.

    ``timeout`` is the number of seconds that a call may take, unless its stub has another; by default there is no
    limit. The other arguments are those of :func:`rpcnet.connect`.

    Raises:
        ConfigError: an argument is wrong.
    """
    opener = partial(
        rpcnet.connect,
        address,
        name=name,
        server=server,
        security=security,
        config=config,
        retry=retry,
        middleware=check_middleware(middleware),
    )
    opener()  # This only checks the arguments. Nothing connects, because the context manager is not entered.
    return Connection(OwnConnection(opener, address), timeout, config or RpcConfig())


def connect_cluster(
    seeds: Sequence[str | SeedSource],
    *,
    timeout: float | None = None,
    name: str | None = None,
    security: Security | None = None,
    config: RpcConfig | None = None,
    balancing: LoadBalancingStrategy | None = None,
    retry: RetryPolicy | None = None,
    hedge: HedgePolicy | None = None,
    breaker: CircuitBreaker | None = None,
    limit: LoadLimit | None = None,
    middleware: Iterable[Middleware[ClientCall]] = (),
) -> ClusterClient:
    """Return a blocking client of a cluster, which connects at its first call.

    If no seed answers, that call fails with ``Unavailable``, and the next one tries again. ``timeout`` is the number of
    seconds that a call may take, unless its stub has another; by default there is no limit. The other arguments are
    those of :func:`rpcnet.connect_cluster`.

    Raises:
        ConfigError: an argument is wrong.
    """
    opener = partial(
        rpcnet.connect_cluster,
        seeds,
        name=name,
        security=security,
        config=config,
        balancing=balancing,
        retry=retry,
        hedge=hedge,
        breaker=breaker,
        limit=limit,
        middleware=check_middleware(middleware),
    )
    opener()  # This only checks the arguments. Nothing connects, because the context manager is not entered.
    return ClusterClient(OwnConnection(opener, ", ".join(map(str, seeds))), timeout, config or RpcConfig())


def current_node() -> ClusterClient:
    """Return a blocking client that calls through the node of the current plain handler or ``__enter__``.

    ``rpcnet.ext.sync.current_node().stub(Prices).of(item)``. It needs no seeds, and the other nodes see this node as
    the caller. Closing it has no effect.

    Raises:
        RuntimeError: this is not a handler of a node.
    """
    node = own_node.get() or rpcnet.current_node()  # Without a node, the second call raises the RuntimeError.
    client = getattr(node, "client", None)
    if client is None:
        raise RuntimeError("a Server is not part of a cluster: use rpcnet.ext.sync.connect or connect_cluster")
    # All handlers share one blocking client, and with it the methods that it has prepared.
    blocking: ClusterClient | None = client._blocking  # noqa: SLF001 - private only for users
    if blocking is None or serving_run.get() is None:  # Without a `serving_run`, this thread runs no handler.
        # Such a thread must not get the shared client, so `ServingNode` raises RuntimeError for it.
        serving_node = ServingNode(client)
        blocking = client._blocking = ClusterClient(serving_node, None, None)  # noqa: SLF001 - as above
    return blocking


def save_file(
    path: str | os.PathLike[str],
    blocks: Iterable[bytes],
    *,
    start: int = 0,
    sha256: str | None = None,
    progress: Callable[[int], object] | None = None,
) -> None:
    """Save a stream of bytes, such as the results of a call or the requests of a handler, as a file.

    The arguments, the errors and the partial file are those of :func:`rpcnet.save_file`. The calling thread takes the
    blocks and calls ``progress``.
    """

    # Two threads share the work:
    # * A Trio thread runs `save` as a *job*. It reads the blocks from `taken`, and calls `report`.
    # * This thread waits in `job.run`. Meanwhile it calls the functions that arrive in the job's *mailbox*, which is
    #   how the user's `blocks` and `progress` run in this thread.
    # `job` and `taken` are created below, before either of these two functions is called.
    def report(position: int) -> None:
        if progress is not None:
            job.mailbox.put(partial(progress, position))

    def save() -> Any:
        return rpcnet.save_file(path, taken, start=start, sha256=sha256, progress=report)

    # `own` connects to nothing. It only provides a Trio thread, which is not started unless `own.opened` is called.
    with closing(OwnConnection(nullcontext, "no server")) as own:
        # A *bridge* starts jobs in a Trio thread. A handler uses the bridge to its own node, because there a transfer
        # can replace an earlier transfer of the same file that has stalled. `NEVER` means no deadline.
        bridge = serving_bridge() or own.opened(NEVER)[0]
        bridge.check()  # This raises if waiting would never end, as in the Trio thread itself.
        job = BridgedTask(bridge, "save_file", NEVER, save)
        with CallerIterator(job, blocks) as taken:  # lets Trio read `blocks`, which this thread iterates for it
            job.run()
        while not job.mailbox.empty():  # Deliver the last reports of progress.
            job.wait()  # This calls the next function in the mailbox.
