"""A nursery whose children run on other nodes, with the semantics of a Trio nursery.

For example::

    async with node.open_nursery() as nursery:
        task = nursery.start_soon(Hashing.digest, chunk)
    print(task.result())

The rules of this file:

* Each child is a local task in a Trio nursery, and waits for a handler on another node. So Trio itself determines when
  the block ends, what is cancelled, and how errors are raised. Cancellation and deadlines reach the handler with the
  call.
* The client chooses the node for each child, and restarts a child on another node if its node dies.
* A child ends when its handler has ended, even if it is cancelled; a handler has ``cleanup_timeout`` seconds for that.
* A remote method cannot get a ``task_status``. For ``start``, it is an async generator instead: it yields one value to
  report that it has started, and then goes on working.
* The deadline of a task that waits in ``start`` is not sent with the call, because the child outlives the wait.
"""

import math
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Coroutine
from contextlib import AbstractAsyncContextManager, asynccontextmanager, nullcontext
from functools import partial
from threading import get_ident
from typing import Any, overload

import msgspec
import trio

from rpcnet._net.rpc.cancelled_calls import Cleanup
from rpcnet._util.blocks import Block
from rpcnet._util.checks import check_whole, is_number
from rpcnet._util.concurrency.threads import check_run, check_thread
from rpcnet._util.tracebacks import clear_own_frames
from rpcnet.errors import ConfigError
from rpcnet.selectors import Selector

from .argument_copies import sends_arguments
from .captured import ArgumentCopies
from .remote_methods import NamedByClass, StreamNamedByClass, StubMaker, remote_method
from .stubs import RemoteMethod


class ChildSettings(msgspec.Struct, frozen=True, eq=False):
    """Settings that are shared by all children of a nursery."""

    limiter: AbstractAsyncContextManager[object]
    """Entered by a child in order to run; limits the concurrency."""
    cleanup_timeout: float
    """Seconds that the handler of a cancelled child has to end."""

    async def run[T](self, call: Callable[[], Awaitable[T]]) -> T:
        """Make a child's call when it may start, and return when the handler has ended, whatever ended the call."""
        cleanup = Cleanup(self.cleanup_timeout)  # collects the cancelled calls whose handlers are still running
        cleanup.open()  # This applies to the calls that the current task makes from now on.
        async with self.limiter:
            try:
                return await call()
            except BaseException:
                await cleanup.wait()
                raise


class RemoteTask[T]:
    """One child of a :class:`ClusterNursery`: a handler that runs on another node."""

    def __init__(self, method: str) -> None:
        self.method = method
        """The method that runs, ``"service.method"``."""
        self.cancel_scope: trio.CancelScope = trio.CancelScope()
        """Cancels only this child, which is not a failure. A deadline set before the next checkpoint is sent along."""
        self._thread = get_ident()
        self._ended = trio.Event()
        self._values: list[T] = []
        """Empty until the child has a result, which may be None."""
        self._error: BaseException | None = None

    def __repr__(self) -> str:
        """Return the method and the state."""
        return f"<rpcnet.RemoteTask {self.method}, which {self._state}>"

    @property
    def is_done(self) -> bool:
        """Whether there is a result."""
        return bool(self._values)

    @property
    def _state(self) -> str:
        if self._values:
            return "is done"
        if not self._ended.is_set():
            return "runs"
        return "was cancelled" if self._error is None else f"failed with {type(self._error).__name__}"

    def result(self) -> T:
        """Return the result.

        Raises:
            RuntimeError: there is none. If the child has failed, its error is the cause.
        """
        if not self._values:
            raise RuntimeError(f"{self.method} has no result: it {self._state}") from self._error
        return self._values[0]

    async def wait(self) -> T:
        """Wait for the end of the child and return the result. A checkpoint; cancelling does not affect the child.

        Raises:
            RuntimeError: the child was cancelled, or has failed. A failure cancels the nursery, including tasks that
                wait inside its block.
        """
        check_run(self._thread)
        await self._ended.wait()
        await trio.lowlevel.checkpoint()  # if the child has failed, the nursery's cancellation is raised here
        return self.result()

    async def _run(self, call: Callable[[], Awaitable[T]], settings: ChildSettings) -> None:
        """Make the call in the child's task, and store its outcome. An error also goes on to the nursery."""
        try:
            with self.cancel_scope:
                self._values.append(await settings.run(call))
        except Exception as error:
            self._error = error
            raise
        finally:
            self._ended.set()


class StartingChild:
    """A child during ``start``, while the caller waits for its first value.

    Args:
        method: the name of the method, for errors.
    """

    def __init__(self, method: str) -> None:
        self._method = method
        self._settled = trio.Event()
        """Set when the child has yielded its first value, or has ended."""
        self._values: list[Any] = []
        """Empty until the child has yielded its first value, which may be None."""
        self._error: Exception | None = None
        """The error with which the child has ended before its first value. :meth:`wait` raises it."""
        self._scope = trio.CancelScope()
        """Surrounds the child. :meth:`wait` cancels it if the caller of ``start`` is cancelled."""

    async def wait(self) -> Any:
        """Return the first value of the child; cancelling this cancels the child."""
        try:
            await self._settled.wait()
        except trio.Cancelled:
            self._scope.cancel()
            raise
        if self._error is not None:
            try:
                raise self._error
            finally:
                self._error = None  # its traceback refers to this object
        if not self._values:
            await trio.lowlevel.checkpoint()  # if the nursery was cancelled around both, the cancellation strikes here
            raise RuntimeError(f"{self._method} was cancelled before it had started")
        return self._values[0]

    async def run(
        self, call: Callable[[], AbstractAsyncContextManager[AsyncIterator[object]]], settings: ChildSettings
    ) -> None:
        """Run the child; an error before its first value is raised in ``start``, a later one in the nursery."""
        try:
            with self._scope:
                await settings.run(partial(self._listen, call))
        except Exception as error:
            # If the child has started, or the caller of `start` has given up, nobody waits for the error any more.
            if self._values or self._scope.cancel_called:
                raise
            self._error = error
        finally:
            self._settled.set()

    async def _listen(self, call: Callable[[], AbstractAsyncContextManager[AsyncIterator[object]]]) -> None:
        """Read the child's stream to its end, and store its only value."""
        async with call() as values:
            async for value in values:
                if self._values:
                    raise RuntimeError(f"{self._method} yielded a second value: it may yield one, when it has started")
                self._values.append(value)
                self._settled.set()
        if not self._values:
            raise RuntimeError(f"{self._method} ended without reporting that it had started: it has to yield a value")


_MAX_METHODS = 256


class ClusterNursery:
    """A nursery whose children run on other nodes; made by :meth:`Node.open_nursery`.

    If the arguments of a cancelled child are larger than ``lane_limit_bytes``, its handler is cancelled too, but the
    block does not wait for it. A child of :meth:`start` is not retried once a node has accepted it, because whatever it
    has started is lost with that node.
    """

    def __init__(self, nursery: trio.Nursery, stub_of: StubMaker, where: Selector, settings: ChildSettings) -> None:
        self._thread = get_ident()
        self._nursery = nursery
        self._stub_of = stub_of
        self._where = where
        self._settings = settings
        self._methods: dict[object, RemoteMethod] = {}
        """The cache of :meth:`_remote`."""
        self._copies = ArgumentCopies()
        """Keeps the arguments of each child as they were when the child was requested."""

    def __repr__(self) -> str:
        """Return the number of children."""
        return f"<rpcnet.ClusterNursery with {len(self._nursery.child_tasks)} children>"

    @property
    def cancel_scope(self) -> trio.CancelScope:
        """The scope around the block and all children, on all nodes; its deadline applies to all of them."""
        return self._nursery.cancel_scope

    @overload
    def start_soon[**P, T](
        self,
        method: NamedByClass[P, T],
        /,
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> RemoteTask[T]: ...
    @overload
    def start_soon[**P, T](
        self, method: Callable[P, Coroutine[Any, Any, T]], /, *args: P.args, **kwargs: P.kwargs
    ) -> RemoteTask[T]: ...
    def start_soon(self, method: Callable[..., Any], /, *args: Any, **kwargs: Any) -> RemoteTask[Any]:
        """Run a method on another node as a child of this nursery, and return immediately.

        ``task = nursery.start_soon(Hashing.digest, chunk)``. The node is chosen when the child starts, at the next
        checkpoint. The result is available as ``task.result()`` after the block, or with ``await task.wait()``.

        Args:
            method: a method of a service class, or of a stub; for a stub's method, the selectors of both the stub and
                the nursery apply.
            args: the arguments of the method. They are sent as they are now, even if they change later.
            kwargs: its keyword arguments.

        Raises:
            InvalidArgument: the arguments do not match the annotations of the method.
            ConfigError: it is not a method of a service, or its result is a stream.
            RuntimeError: the nursery is closed.
        """
        remote = self._remote(method)
        if remote.target.shape.streams_results:
            raise ConfigError(f"{remote.name} returns a stream: use `await nursery.start(...)`, or enter it yourself")
        call = self._copies.capture(remote, (args, kwargs))
        task: RemoteTask[Any] = RemoteTask(remote.name)
        # The child runs `task._run(call.start, settings)`. `_copies.run` does that, and then releases the call's share
        # of the memory for copied arguments.
        self._nursery.start_soon(self._copies.run, task._run, call, self._settings, name=remote.name)  # noqa: SLF001 - one component
        return task

    @overload
    async def start[**P, T](
        self,
        method: StreamNamedByClass[P, T],
        /,
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> T: ...
    @overload
    async def start[**P, T](
        self,
        method: Callable[P, AbstractAsyncContextManager[AsyncIterator[T]]],
        /,
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> T: ...
    @sends_arguments
    async def start(self, method: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Run a method on another node as a child of this nursery, and wait until it reports that it has started.

        ``port = await nursery.start(Proxy.serve, "example.org")``. The method is an async generator that yields once:
        the value reports that it has started, and is returned here. Then it continues until it returns. A checkpoint;
        cancelling it cancels the child if that has not started yet.

        Args:
            method: a method of a service class, or of a stub, whose result is a stream.
            args: the arguments of the method.
            kwargs: its keyword arguments.

        Raises:
            InvalidArgument: the arguments do not match the annotations of the method.
            ConfigError: it is not a method of a service, or its result is not a stream.
            RuntimeError: the child ended without reporting that it had started, or the nursery is closed.
            RpcNetError: the child failed before it had started; the nursery is not affected.
        """
        remote = self._remote(method)
        if not remote.target.shape.streams_results:
            raise ConfigError(
                f"{remote.name} cannot report that it has started: only an async generator can, by yielding a value"
            )
        call = self._copies.capture(remote, (args, kwargs), caller_waits=True)
        starting = StartingChild(remote.name)
        # As in `start_soon`, the child runs `starting.run(call.start, settings)`.
        self._nursery.start_soon(self._copies.run, starting.run, call, self._settings, name=remote.name)
        return await starting.wait()

    def _remote(self, method: Callable[..., Any]) -> RemoteMethod:
        """Return the remote method for what was passed to ``start_soon`` or ``start``, with the nursery's selector."""
        check_thread(self._thread)
        remote = self._methods.get(method)
        if remote is None:
            if len(self._methods) >= _MAX_METHODS:  # happens if each child gets a new stub
                self._methods.clear()
            remote = self._methods[method] = remote_method(method, self._stub_of).narrowed(self._where)
        return remote


def check_concurrency(concurrency: object) -> None:
    """Check a limit for concurrent calls.

    Raises:
        ConfigError: it is not a valid number.
    """
    check_whole("concurrency", concurrency, 1)


def open_cluster_nursery(
    stub_of: StubMaker, where: Selector, concurrency: int | None, cleanup_timeout: float, *, thread: int
) -> AbstractAsyncContextManager[ClusterNursery]:
    """Open a nursery whose children run on other nodes.

    Args:
        stub_of: makes the stubs for methods that are named by their service class.
        where: a selector over the tags of the nodes.
        concurrency: how many children run at once; None for all.
        cleanup_timeout: seconds that the handlers of cancelled children have to end.
        thread: the thread of the Trio run that the client belongs to.

    Raises:
        ConfigError: a number is out of range.
    """
    if concurrency is not None:
        check_concurrency(concurrency)
    _check_timeout(cleanup_timeout)
    limiter = nullcontext() if concurrency is None else trio.Semaphore(concurrency)
    opened = _opened(stub_of, where, ChildSettings(limiter, cleanup_timeout))
    return Block(opened, "async with node.open_nursery() as nursery:", thread)


def _check_timeout(timeout: object) -> None:
    if not is_number(timeout) or not 0 <= timeout < math.inf:
        raise ConfigError(f"cleanup_timeout = {timeout!r}: must be a number of seconds from 0")


@asynccontextmanager
async def _opened(stub_of: StubMaker, where: Selector, settings: ChildSettings) -> AsyncGenerator[ClusterNursery]:
    try:
        async with trio.open_nursery() as nursery:
            yield ClusterNursery(nursery, stub_of, where, settings)
    except BaseException as error:
        clear_own_frames(error)  # Otherwise a reference cycle could keep the arguments of the children in memory.
        raise
