"""``open_local_cluster`` and ``local_cluster``: real nodes on the loopback interface, instead of a simulation.

``open_local_cluster`` is for async tests, in asyncio or Trio, and runs the nodes in the event loop of the test.
``local_cluster`` is for plain test functions, and runs the nodes in a thread that ends with its block.

The rules of this file:

* The block is entered only when every node sees all the others, and knows their services.
* The test calls through a client that is not a member of the cluster, so the test can stop any of the nodes.
* Unless the test passes ``store=``, the nodes share a temporary store. A test must not change the store that
  ``RPCNET_STORE`` names, or see the values of another test.
"""

from __future__ import annotations

import threading
from collections.abc import AsyncGenerator, Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    asynccontextmanager,
    contextmanager,
    suppress,
)
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Any, TypeAlias, overload

import trio

import rpcnet
from rpcnet._handlers.serving_loop import run_serving
from rpcnet._middleware.middleware import sole_error
from rpcnet._util.checks import is_whole_number
from rpcnet._util.concurrency.threads import in_asyncio_task

from ._nodes import unknown_services

if TYPE_CHECKING:
    from rpcnet.ext import sync
    from rpcnet.ext.sync._clients import _Awaited, _Streamed

Services: TypeAlias = Callable[[str], Iterable[object]]
"""Returns the service objects of a node, given the node's name."""
_START_TIMEOUT = 60.0
_POLL_INTERVAL = 0.01


class _Nodes:
    """The nodes of a local cluster. Each node runs in a Trio task of its own, so that it can be stopped alone."""

    def __init__(self, count: int, services: Services, options: dict[str, Any]) -> None:
        if not is_whole_number(count) or count < 1:
            raise rpcnet.ConfigError(f"count = {count!r}: must be a whole number from 1")
        if not callable(services):
            raise rpcnet.ConfigError("services: must be a function, as in services=lambda name: [Greeter()]")
        self.services: list[list[object]] = [list(services(f"n{index}")) for index in range(count)]
        self.options = options
        self.nodes: list[rpcnet.Node] = []
        self.addresses: list[str] = []
        # For each node, an event that tells it to stop, and an event that says that it has stopped.
        self._stopping = [trio.Event() for _ in range(count)]
        self._stopped = [trio.Event() for _ in range(count)]

    @asynccontextmanager
    async def running(self) -> AsyncGenerator[None]:
        """Run the nodes for the duration of a block. A single error is raised without a group."""
        try:
            async with self._options_with_store() as options, trio.open_nursery() as nursery:
                for index in range(len(self.services)):
                    await nursery.start(self._run, index, options)
                with trio.fail_after(_START_TIMEOUT):
                    for node in self.nodes:
                        await node.registry.wait_for(len(self.nodes))
                        while unknown_services(node, self.nodes):  # noqa: ASYNC110 - it is rare, and short
                            await trio.sleep(_POLL_INTERVAL)
                yield
                # If the block raises, the nursery cancels the nodes instead.
                for event in self._stopping:
                    event.set()
        except BaseExceptionGroup as group:
            error = sole_error(group)
        else:
            return
        raise error  # Outside of the `except`, so that the group does not become the error's context.

    @asynccontextmanager
    async def _options_with_store(self) -> AsyncGenerator[dict[str, Any]]:
        """Yield the arguments of the nodes."""
        if self.options.get("store") is not None:
            yield self.options
            return
        # Windows cannot remove a file that the thread of a cancelled request still has open.
        with TemporaryDirectory(prefix="rpcnet-store-", ignore_cleanup_errors=True) as directory:
            path = Path(directory, "store.db")
            path.touch()  # noqa: ASYNC240 - A node warns if it creates the file.
            yield self.options | {"store": path}

    async def stop(self, index: int) -> None:
        self._stopping[index].set()
        await self._stopped[index].wait()

    async def _run(self, index: int, options: dict[str, Any], *, task_status: trio.TaskStatus[None]) -> None:
        """Run one node until it is told to stop. It reports that it has started once the node is open."""
        seeds = self.addresses[:1]  # The first node founds the cluster, and the others join through it.
        services = self.services[index]
        async with rpcnet.Node(f"n{index}", seeds=seeds, services=services, **options) as node:
            self.nodes.append(node)
            self.addresses.append(node.address)
            task_status.started()
            await self._stopping[index].wait()
        self._stopped[index].set()


class LocalCluster:
    """Real nodes in the loop of a test, and a client of them; see :func:`open_local_cluster`."""

    def __init__(self, nodes: _Nodes, client: rpcnet.ClusterClient, wrap: Callable[[rpcnet.Node], Any]) -> None:
        self._nodes = nodes
        self.nodes: Sequence[rpcnet.Node] = tuple(map(wrap, nodes.nodes))
        """The nodes, including those that have been stopped."""
        self.addresses: Sequence[str] = tuple(nodes.addresses)
        """The addresses of the nodes, as seeds for the code under test."""
        self.client: rpcnet.ClusterClient = client
        """A client that is not a member."""

    def stub[S](self, service: Callable[..., S], **options: Any) -> S:
        """Return a stub of the client, with the options of :meth:`rpcnet.ClusterClient.stub`."""
        return self.client.stub(service, **options)

    async def stop(self, index: int) -> None:
        """Let a node drain and leave, and wait until it has ended."""
        await self._nodes.stop(index)


def open_local_cluster(
    count: int, *, services: Services = lambda _: (), **options: Any
) -> AbstractAsyncContextManager[LocalCluster]:
    """Run real nodes on ``127.0.0.1`` for the duration of an ``async with`` block, in asyncio or in Trio.

    Args:
        count: the number of nodes. They are named n0, n1 and so on.
        services: takes the name of a node, and returns its service objects.
        options: further arguments of every :class:`rpcnet.Node`; the client gets ``security`` too. Without ``store``,
            the nodes share a SQLite file that is removed afterwards, whatever ``RPCNET_STORE`` says.

    Raises:
        ConfigError: an argument is wrong.
    """
    nodes = _Nodes(count, services, options)

    @asynccontextmanager
    async def opened(wrap: Callable[[rpcnet.Node], Any]) -> AsyncGenerator[LocalCluster]:
        """Run the nodes and the client in Trio. ``wrap`` converts each node to the object that the test gets."""
        async with nodes.running(), rpcnet.connect_cluster(nodes.addresses, security=options.get("security")) as client:
            yield LocalCluster(nodes, client, wrap)

    if not in_asyncio_task():
        return opened(lambda node: node)
    from rpcnet._asyncio import guest, managers, views  # noqa: PLC0415 - Trio programs do not import asyncio

    # The test runs in asyncio, but the nodes need Trio. So `BridgedBlock` enters `opened` in a Trio guest run on the
    # test's loop, and the test gets *views*: proxies of the nodes and the client, whose methods asyncio can await.
    # None selects the bridge to Trio of the running loop, and `views.shown` adapts the yielded cluster to asyncio.
    return managers.BridgedBlock(lambda: opened(lambda node: views.View(node, guest.bridge_here())), None, views.shown)


class BlockingLocalCluster:
    """Real nodes in another thread, and a blocking client of them; see :func:`local_cluster`."""

    def __init__(self, nodes: _Nodes, token: trio.lowlevel.TrioToken, client: sync.ClusterClient) -> None:
        self._nodes = nodes
        self._token = token
        self.addresses: Sequence[str] = tuple(nodes.addresses)
        """The addresses of the nodes, as seeds for the code under test."""
        self.client: sync.ClusterClient = client
        """A blocking client that is not a member."""

    @overload
    def method[**P, R](self, method: _Awaited[P, R], /, **options: Any) -> Callable[P, R]: ...
    @overload
    def method[**P, R](
        self, method: _Streamed[P, R], /, **options: Any
    ) -> Callable[P, AbstractContextManager[Iterator[R], None]]: ...
    def method(self, method: Any, /, **options: Any) -> Any:
        """Return one method of a stub with its type, as :meth:`rpcnet.ext.sync.ClusterClient.method` does."""
        return self.client.method(method, **options)

    @overload
    def call(self, method: str, /, *args: object) -> Any: ...
    @overload
    def call[**P, R](self, method: _Awaited[P, R], /, *args: P.args, **kwargs: P.kwargs) -> R: ...
    @overload
    def call[**P, R](
        self, method: _Streamed[P, R], /, *args: P.args, **kwargs: P.kwargs
    ) -> AbstractContextManager[Iterator[R], None]: ...
    def call(self, method: Any, /, *args: Any, **kwargs: Any) -> Any:
        """Call a method through the client: ``cluster.call(Embedder.embed, "tea")``."""
        return self.client.call(method, *args, **kwargs)

    def stub(self, service: Callable[..., object], **options: Any) -> Any:
        """Return a blocking stub of the client, with the options of :meth:`rpcnet.ext.sync.ClusterClient.stub`."""
        return self.client.stub(service, **options)

    def stop(self, index: int) -> None:
        """Let a node drain and leave, and wait until it has ended."""
        trio.from_thread.run(self._nodes.stop, index, trio_token=self._token)


@contextmanager
def local_cluster(count: int, *, services: Services = lambda _: (), **options: Any) -> Iterator[BlockingLocalCluster]:
    """Run real nodes on ``127.0.0.1`` for the duration of a ``with`` block, in another thread.

    The arguments are those of :func:`open_local_cluster`. If a node fails, the end of the block raises its error.
    """
    from rpcnet.ext.sync import connect_cluster  # noqa: PLC0415 - only for tests that use it

    nodes = _Nodes(count, services, options)
    with _in_thread(nodes) as token, connect_cluster(nodes.addresses, security=options.get("security")) as client:
        yield BlockingLocalCluster(nodes, token, client)


@contextmanager
def _in_thread(nodes: _Nodes) -> Iterator[trio.lowlevel.TrioToken]:
    """Run the nodes in a thread for the duration of a block, and yield the token of that thread's Trio run."""
    # `started` gets the token, or the error that has prevented the start. After a start, `ended` gets the outcome
    # of the run. The test's thread sets `leave`, through the token, to stop the nodes.
    started: Future[trio.lowlevel.TrioToken] = Future()
    ended: Future[None] = Future()
    leave = trio.Event()

    async def serve() -> None:
        async with nodes.running():
            started.set_result(trio.lowlevel.current_trio_token())
            await leave.wait()

    def run() -> None:
        try:
            ended.set_result(run_serving(serve, nodes.services))  # Like `trio.run`, plus asyncio if a service needs it.
        except BaseException as error:  # noqa: BLE001 - raised in the thread of the test
            if started.done():
                ended.set_exception(error)
            else:
                started.set_exception(error)

    thread = threading.Thread(target=run, name="rpcnet local cluster", daemon=True)
    thread.start()
    if started.exception() is not None:  # This waits until the nodes have started or failed.
        thread.join()
    token = started.result()  # If the start has failed, this raises its error, after the thread has ended.
    try:
        yield token
    finally:
        with suppress(trio.RunFinishedError):  # The run is already over if a node has failed.
            token.run_sync_soon(leave.set)
        thread.join()
        ended.result()  # Raise the error of a node that has failed.
