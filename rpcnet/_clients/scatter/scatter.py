"""``rpcnet.scatter``: calls a method or a function for each of many items; the results are an async iterator.

Two tasks take part. The *calling task* (:meth:`ManyCalls.run`) takes the items and makes the calls. The *reader* is the
application's task, which iterates over :class:`ScatterResults`. Between them is the *window* (``window.py``), which
limits the items in progress, and keeps an ``ItemRecord`` with the state of each::

    items -> calling task -> window.add -> the call -> window.finish -> window.take -> reader

The window's *farm* (``farm.py``) follows how many calls the workers can take, which decides the size of the window. A
worker has a *slot* for each call that it can run at a time.

The rules of this file:

* The calling task never outlives the ``async with`` block. Leaving the block cancels the running calls.
* An item is only taken when the window has room for it. So a slow reader stops new calls, and memory is bounded.
* For a method, an item is encoded or copied before the next item is taken, because a generator may fill one buffer
  again and again. A function gets the item itself, and runs in a task of its own.
* A plain iterator may block, so it runs in a thread, which takes as many items in one go as there is room for. In
  a simulation nothing blocks, and taking items costs no virtual time.
* A small call over an existing connection has no task of its own, and the reader wakes once for all responses that
  arrive together. A call that needs more, such as a connection, a retry or middleware, gets a task.
* An error that ends the ``scatter`` cancels the running calls, but not the block. The reader gets the error when it
  asks for the next result. Errors are not wrapped in an exception group.
"""

import inspect
import logging
import math
from abc import ABC, abstractmethod
from collections.abc import (
    AsyncGenerator,
    AsyncIterable,
    AsyncIterator,
    Awaitable,
    Callable,
    Coroutine,
    Iterable,
    Iterator,
)
from contextlib import AbstractAsyncContextManager
from contextvars import Context, copy_context
from functools import partial
from itertools import count
from threading import get_ident
from types import TracebackType
from typing import Any, Literal, overload

import trio
from trio.lowlevel import ParkingLot

from rpcnet._clients.attempt import ENCODED, UNFINISHED, Attempt
from rpcnet._clients.captured import prepare_call
from rpcnet._clients.remote_methods import remote_method
from rpcnet._clients.stubs import RemoteMethod
from rpcnet._core.balancing.resilience import RetryPolicy
from rpcnet._core.codec.bulky import Bulky
from rpcnet._core.codec.shared_parts import expect_repeats
from rpcnet._net.rpc.codec_threads import prepare_encoding
from rpcnet._net.rpc.stream_values import CHUNK, converting_at_source, each_of, iterating
from rpcnet._services.thread_streams import is_in_memory, may_move_to_thread, values_from_thread
from rpcnet._util.blocks import AsyncOnlyStream
from rpcnet._util.concurrency.threads import check_run, has_real_threads
from rpcnet._util.context import inherited_deadline
from rpcnet.errors import ConfigError, RpcNetError
from rpcnet.selectors import Selector

from .farm import current_farm
from .function import ScatteredFunction, check_no_retry, is_function, name_of, without_arguments
from .window import ItemRecord, LatestResult, ScatterWindow

logger = logging.getLogger("rpcnet.client")
_CALLS_PER_BURST = 32
"""How many calls are sent together. With half of the default window, the workers answer one half while this process
prepares the other half. With a whole window, both sides would wait for each other in turn."""
_IN_THREAD = (
    "scatter runs a plain iterator in a thread; if it needs the event loop, pass an async generator or in_thread=False"
)


class ManyCalls(ABC):
    """The calls for many items, shared by the task that makes them and the reader of the results.

    Each of the two tasks has one place where it waits::

        task          waits in     for                                  woken by
        reader        `_readable`  its next result                      `_on_result`
                                   the end of the `scatter`             `_end`
        calling task  `_capacity`  room in the window                   `take`, `_on_result`, `_on_supply_change`
                                   after the last item: no `_pending`   `_MethodCalls._on_end`

    The end, ``_is_over``, comes when :meth:`run` ends. If the window has failed, ``_stop_if_failed`` declares the end
    earlier, so that the reader gets the error while the calls are still being cancelled.

    Args:
        name: the name of the method or function.
        thread: the thread of the Trio run.
        window: the items in progress.
        in_thread: whether a plain iterator runs in a thread; None to guess.
    """

    def __init__(self, name: str, thread: int, window: ScatterWindow, *, in_thread: bool | None) -> None:
        self.name: str = name
        self.thread: int = thread
        self.window: ScatterWindow = window
        self._in_thread = in_thread
        self._is_over = False
        self._pending: dict[Attempt[Any], ItemRecord] = {}
        """The calls in flight that have no task."""
        self._readable = ParkingLot()
        """Where the reader waits for a result."""
        self._capacity = ParkingLot()
        """Where the calling task waits for room in the window."""
        self._is_calling_task_parked = False
        """Whether the calling task waits in ``_capacity``."""
        self._nursery: trio.Nursery | None = None
        self._context: Context | None = None
        """The context in which the tasks of calls start."""
        self._is_in_memory = False
        """Whether the items are a collection such as a list, so that taking one runs no code of the application."""

    # --- implemented by subclasses

    @abstractmethod
    def _watch_farm(self) -> None:
        """Let the farm, which follows the capacity of the workers, know what is called."""

    @abstractmethod
    def _begin(self, record: ItemRecord, deadline: float) -> None:
        """Start the call of an item."""

    def _record_for(self, item: object, may_block: bool = False) -> ItemRecord:  # noqa: FBT001, FBT002 - for speed
        """Return the record of an item. ``may_block`` is True outside the event loop."""
        return ItemRecord(item)

    # --- for the reader

    async def wait(self) -> None:
        """Wait until the next result is ready, or the ``scatter`` has ended. A checkpoint."""
        await trio.lowlevel.checkpoint()
        while not (self.window.is_ready or self._is_over):
            await self._readable.park()

    def take(self) -> ItemRecord | None:
        """Return the next item if it has a result, and wake the calling task, which now has room for another item."""
        record = self.window.take()
        if record is None:
            self._stop_if_failed()  # `take` also decodes the result, and an error in that may have ended the `scatter`.
        elif self._is_calling_task_parked:
            self._wake_calling_task()
        return record

    # --- the calling task

    async def run(self, items: list[Any]) -> None:
        """Make the call of every item; return when all are done, or at the first error.

        Args:
            items: a list whose only entry is the iterable. The code that iterates removes the entry, so that this task
                keeps no reference to a plain generator. The thread that runs the generator then has the last reference,
                unless the application keeps one too, and so the generator is closed in that thread.
        """
        self.window.farm.on_change = self._on_supply_change
        self._context = copy_context()
        self._context.run(self._watch_farm)
        try:
            async with trio.open_nursery() as self._nursery:
                try:
                    await self._take_items(items)
                    while self._pending:
                        await self._wait_for_capacity()
                except Exception as error:  # noqa: BLE001 - the reader gets it
                    self.window.abort(error)
                    self._stop_if_failed()
                finally:
                    for attempt in self._pending:
                        attempt.cancel()
                    self._pending.clear()
        finally:
            self.window.farm.close()
            self._end()

    async def _take_items(self, items: list[Any]) -> None:
        """Make the calls, in the way that suits the kind of iterable."""
        if isinstance(items[0], AsyncIterable):
            # Usually this returns `_record_for` unchanged. But an asyncio generator runs in another task, and could
            # change an item before this task gets it. So that task is made to call `_record_for` as soon as an item is
            # yielded, and the returned function only converts the items that have no record yet.
            record_for = converting_at_source(items[0], self._record_for)
            await self._call_each(self._counted(items), record_for)
        elif is_in_memory(items[0]):
            self._is_in_memory = True
            await self._call_each(each_of(self._counted(items)), self._record_for)
        elif not has_real_threads() or not self._uses_thread(items[0]):
            await self._call_each(_with_checkpoints(self._counted(items)), self._record_for)
        else:
            # The thread takes as many items in one go as the window has room for. If it is stuck in the iterator when
            # the `scatter` ends, it is abandoned.
            async with values_from_thread(
                lambda _: self._records_in_thread(items),
                may_abandon=True,
                wanted=lambda: self.window.room,
                is_large=self.window.is_large,
            ) as records:
                await self._call_each(records, lambda record: record)  # the thread has already made the records

    def _counted(self, items: list[Any]) -> Any:
        """Remove the iterable from its list and return it.

        This also makes the window count the items, if the iterable has a length. ``len`` may block, so call this
        method in the thread that iterates.
        """
        self.window.count_items()
        return items.pop()

    def _uses_thread(self, items: object) -> bool:
        """Return whether a plain iterator runs in a thread. If it is guessed to need the event loop, log that."""
        if self._in_thread is not None:
            return self._in_thread
        if may_move_to_thread(items):
            return True
        logger.info(
            "scatter takes the items for %s in the event loop, because they seem to use Trio or sqlite3; "
            "in_thread=True or False decides that instead",
            self.name,
        )
        return False

    def _records_in_thread(self, items: list[Any]) -> Iterator[ItemRecord]:
        """Take the items, and yield the record of each. This runs in a thread."""
        try:
            yield from (self._record_in_thread(item) for item in self._counted(items))
        except RuntimeError as error:  # Trio and others report the wrong thread in this way
            error.add_note(_IN_THREAD)
            raise

    def _record_in_thread(self, item: object) -> ItemRecord:
        return self._record_for(item, may_block=True)

    async def _call_each(self, values: AsyncIterable[Any], record_for: Callable[[Any], ItemRecord]) -> None:
        """Start a call for each value, and wait whenever the window is full.

        The calls are started in *bursts* of up to ``_CALLS_PER_BURST``, which are sent together.
        """
        async with iterating(values) as iterator:
            window = self.window
            left_in_burst = _CALLS_PER_BURST
            # The deadline of the calls can only change while a generator runs, or while this task waits. So items that
            # are in memory reuse the deadline until the next wait, which resets it to None.
            deadline = None
            async for value in iterator:
                record = record_for(value)
                if record.prepare is not None:  # The item is too bulky to encode here. A thread makes its real record.
                    deadline = None
                    item = record.item
                    record = await record.prepare()
                    record.item = item  # the thread has only seen a copy
                if deadline is None or not self._is_in_memory:
                    deadline = min(trio.current_effective_deadline(), inherited_deadline())
                window.add(record)
                self._begin(record, deadline)
                if window.has_failed:  # the cancellation would only arrive at the next checkpoint
                    return
                left_in_burst -= 1
                if window.room > 0 and left_in_burst:
                    continue

                # The burst is over. Yield to the scheduler, so that the calls are sent.
                if window.room > 0:
                    await trio.lowlevel.checkpoint()
                while window.room <= 0:
                    await self._wait_for_capacity()
                left_in_burst = _CALLS_PER_BURST
                deadline = None

    async def _wait_for_capacity(self) -> None:
        """Wait until there may be room, or all calls have ended."""
        self._is_calling_task_parked = True
        await self._capacity.park()

    def _wake_calling_task(self) -> None:
        self._is_calling_task_parked = False
        self._capacity.unpark_all()

    def _on_supply_change(self) -> None:
        """Wake the calling task, because the capacity of the workers may have changed."""
        if get_ident() == self.thread:  # if a function uses a blocking client, that client's thread calls this too
            self._wake_calling_task()

    def _on_result(self) -> None:
        """Wake the reader if its next result is there, and the calling task if the window has room."""
        if self.window.is_ready:
            self._readable.unpark_all()
        if self._is_calling_task_parked and self.window.room > 0:
            self._wake_calling_task()

    async def _call(self, record: ItemRecord, call: Callable[[], Awaitable[object]]) -> None:
        """Run a call that has a task of its own, and store its outcome."""
        try:
            if self.window.finish(record, await call()):  # True if the reader may have a result, or there is more room.
                self._on_result()
        except Exception as error:  # noqa: BLE001 - the reader gets it
            self._end_with_error(record, error)

    def _start(self, function: Any, *args: Any) -> None:
        """Start a task in the context of the calling task, wherever this is called from."""
        if self._nursery is not None and self._context is not None:
            self._context.run(partial(self._nursery.start_soon, name=self.name), function, *args)

    # --- errors and the end

    def _end_with_error(self, record: ItemRecord, error: Exception) -> None:
        self.window.fail(record, error)
        self._stop_if_failed()
        self._on_result()

    def _stop_if_failed(self) -> None:
        """If an error has ended the ``scatter``, wake the reader, and cancel the calling task and all calls."""
        if self.window.has_failed and not self._is_over:
            self._end()
            self.cancel_queued()
            if self._nursery is not None:
                self._nursery.cancel_scope.cancel()

    def cancel_queued(self) -> None:
        """Cancel the calls that wait for a worker's slot.

        The calling task cancels them too, but only after it has closed the iterator of the items. That may be slow, and
        the calls could start meanwhile.
        """
        for attempt in self._pending:
            if attempt.leave_queue is not None:  # This is only set for an attempt that is queued.
                attempt.cancel()

    def _end(self) -> None:
        self._is_over = True
        self._readable.unpark_all()


class _MethodCalls(ManyCalls):
    """The calls of a stub's method. ``fixed`` is the ``functools.partial`` with their common arguments, if any."""

    def __init__(
        self, remote: RemoteMethod, fixed: partial[Any] | None, window: ScatterWindow, *, in_thread: bool | None
    ) -> None:
        super().__init__(remote.name, remote.caller.thread, window, in_thread=in_thread)
        self.remote = remote
        self._caller = remote.caller
        self._target = remote.target
        self._decode = remote.target.codec.decode_result
        self._args, self._kwargs = ((), {}) if fixed is None else (fixed.args, fixed.keywords)
        # Each item is one call, so the window can adapt its size to the method's slots and timeout.
        window.expect_method(remote.target.timeout, remote.caller.pump.clock.current_time)

    def _watch_farm(self) -> None:
        self.window.farm.note(self._caller, self._target, math.inf)  # Infinity means that every item calls the method.

    def _record_for(self, item: object, may_block: bool = False) -> ItemRecord:  # noqa: FBT001, FBT002 - for speed
        """Return the record of an item, with its request. For a bulky item, its ``prepare`` leaves this to a thread."""
        try:
            # The last argument says whether the item may change before it is sent, as the buffer of a generator may.
            request = prepare_call(self.remote, (*self._args, item), self._kwargs, may_block, not self._is_in_memory)
        except Bulky:
            return ItemRecord(item, prepare=prepare_encoding(self._record_in_thread, item))
        except Exception as error:  # noqa: BLE001 - the reader gets it
            # A variable for the record would form a cycle with the error's traceback.
            return ItemRecord(item, error=error)
        if type(request) is not bytes:  # It has long parts, such as arrays, or is a function that makes the call.
            # All arguments but the item, whose index is `len(self._args)`, will occur again in every request.
            expect_repeats(request, len(self._args))
        return ItemRecord(item, request)

    def _begin(self, record: ItemRecord, deadline: float) -> None:
        """Start the call of an item, without a task if possible."""
        if record.error is not None:
            self._end_with_error(record, record.error)
        elif callable(record.request):  # the call needs a task, for example because of middleware
            # `record.watch` sees each attempt, and notes which worker has returned the result.
            self._start(self._call, record, partial(record.request, record.watch))
        else:
            attempt = self._caller.start_call(self._target, record.request, deadline, self._on_end)
            # If the attempt is in flight, `_on_end` gets its outcome. Otherwise it could not start without waiting.
            if attempt.is_in_flight:
                self._pending[attempt] = record
            else:
                self._continue_in_task(record, attempt)

    def _continue_in_task(self, record: ItemRecord, attempt: Attempt[Any]) -> None:
        """Give a task to a call that has to wait for a worker, a connection or a retry."""

        async def finish() -> object:
            result = await self._caller.finish(attempt)
            record.peer = attempt.latest_peer
            return result

        self._start(self._call, record, finish)

    def _on_end(self, attempt: Attempt[Any]) -> None:
        """Handle the end of an attempt, which is one try of a call.

        This runs in the code that reads the packets of all connections, so it must not raise.
        """
        record = self._pending.pop(attempt)
        if attempt.result is not None:
            record.peer = attempt.peer
        try:
            # This returns `UNFINISHED`, `ENCODED` or the result. `defers` asks it to leave the decoding to the reader.
            value = attempt.complete(defers=True)
        except BaseException as error:  # noqa: BLE001 - raised in a task
            attempt.raised = error  # `Caller.finish` ends the call with this error.
            value = UNFINISHED
        if value is UNFINISHED:  # it has failed, or needs a task for another reason
            self._continue_in_task(record, attempt)
        elif value is ENCODED:  # the reader decodes it
            if self.window.finish(record, attempt.result, self._decode):
                self._on_result()
        elif self.window.finish(record, value):
            self._on_result()
        # After the last item, the calling task waits until no call is pending.
        if self._is_calling_task_parked and not self._pending:
            self._wake_calling_task()


class _FunctionCalls(ManyCalls):
    """The calls of an async function of the application."""

    def __init__(self, function: ScatteredFunction, window: ScatterWindow, *, in_thread: bool | None) -> None:
        super().__init__(function.name, get_ident(), window, in_thread=in_thread)
        self._function = function

    def _watch_farm(self) -> None:
        current_farm.set(self.window.farm)  # The calls that the function makes find the farm here, and report to it.

    def _begin(self, record: ItemRecord, deadline: float) -> None:
        self._function.budget.deposit()  # each item earns a share of a retry
        self._start(self._call, record, partial(self._with_retries, record.item))

    async def _with_retries(self, item: object) -> object:
        await trio.lowlevel.checkpoint_if_cancelled()
        attempts = count(1)
        while True:
            try:
                return await awaitable_of(self._function.call, item)
            except Exception as error:
                if (delay := self._function.backoff(error, next(attempts))) is None:
                    raise
            await trio.sleep(delay)


def awaitable_of(function: Callable[[Any], object], item: object) -> Awaitable[object]:
    """Call a function, and raise ``TypeError`` unless it is async. For a lambda, only the result shows that."""
    if not inspect.isawaitable(result := function(item)):
        raise TypeError(f"{name_of(function)} is not async: pass an async function, or use rpcnet.ext.sync.scatter")
    return result


async def _with_checkpoints(items: Iterable[object]) -> AsyncGenerator[object]:
    for item in items:
        yield item
        await trio.lowlevel.checkpoint()


class ScatterResults[T, R](AsyncIterator[R], LatestResult[T]):
    """The results of :func:`scatter`: an async iterator.

    An error is raised where the next result is read, with a note that has the index of its item. An error of the
    iterable always ends the iteration. A deadline around the block applies to all calls. A deadline around a single
    step only ends the wait for the next result, and no result is lost.

    Leaving the block closes the items if they are an async iterator, or a plain generator to which nothing else refers.
    If a generator is busy for more than 0.2 seconds, it finishes its item in the background.
    """

    def __init__(self, calls: ManyCalls) -> None:
        self._calls = calls
        self._window = calls.window
        self._left = CHUNK
        """How many more results may be returned before the next checkpoint."""
        self._is_reader_waiting = False
        """Whether a task is waiting for the next result."""

    def __repr__(self) -> str:
        """Return the name of the method or function."""
        return f"<rpcnet results of {self._calls.name}>"

    async def __anext__(self) -> R:
        """Return the next result. A checkpoint at least every 64 results; cancelling loses none.

        Raises:
            RpcNetError: a call has failed, and errors are not returned as results. No results follow.
        """
        check_run(self._calls.thread)
        if self._is_reader_waiting:
            raise trio.BusyResourceError("another task reads these results")
        # Take a result that is ready without a checkpoint, unless one is due. Otherwise wait, which is a checkpoint.
        record = self._calls.take() if self._left else None
        if record is not None:
            self._left -= 1
        else:
            self._is_reader_waiting = True
            try:
                await self._calls.wait()
            finally:
                self._is_reader_waiting = False
            self._left = CHUNK
            record = self._calls.take()
            if record is None:  # The `scatter` is over, either with an error or because all results have been read.
                self._window.raise_error()
                raise StopAsyncIteration
        result: R = record.result
        return result


class _Scatter[T, R](AsyncOnlyStream, AbstractAsyncContextManager[ScatterResults[T, R]]):
    """The block in which results are read."""

    _usage = "async with rpcnet.scatter(...) as results:"

    def __init__(self, calls: ManyCalls, items: Iterable[T] | AsyncIterable[T]) -> None:
        self._calls = calls
        self._items = [items]  # in a list, from which `ManyCalls.run` removes them
        self._manager: AbstractAsyncContextManager[trio.Nursery] | None = None
        self._nursery: trio.Nursery | None = None

    async def __aenter__(self) -> ScatterResults[T, R]:
        """Start the calls. Not a checkpoint."""
        if self._manager is not None:
            raise RuntimeError("results can be entered once; call scatter again")
        check_run(self._calls.thread)
        self._manager = trio.open_nursery()
        self._nursery = await self._manager.__aenter__()
        self._nursery.start_soon(self._calls.run, self._items, name=f"scatter {self._calls.name}")
        return ScatterResults(self._calls)

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> bool:
        """Cancel running calls. A checkpoint."""
        if self._manager is None or self._nursery is None:
            raise RuntimeError("the results were not entered")
        check_run(self._calls.thread)
        self._nursery.cancel_scope.cancel()
        self._calls.cancel_queued()
        code = self._calls.window.farm.code
        try:
            # The nursery is not told of the block's own error, so that it does not wrap that error in a group.
            await self._manager.__aexit__(None, None, None)
            # The `scatter` may still be asking its workers which version of the code they run. `code.warn` below logs
            # any difference; see `code.py`.
            if error is None and code.is_asking:
                await code.wait_for_answers()
        except BaseExceptionGroup as group:  # Ctrl-C or sys.exit() in the task of a function
            exits: BaseException | None = group.subgroup((KeyboardInterrupt, SystemExit))
            # Raise the first such exception on its own.
            while isinstance(exits, BaseExceptionGroup):
                exits = exits.exceptions[0]
            raise exits or group from None
        finally:
            self._calls.window.forget_error()  # The frames of an unread error would form a cycle with the window.
            code.warn()
        return False


@overload
def scatter[T, R](
    method: Callable[[T], Coroutine[Any, Any, R]],
    items: Iterable[T] | AsyncIterable[T],
    *,
    where: str | Selector = "",
    concurrency: int | None = None,
    ordered: bool = True,
    return_errors: Literal[False] = False,
    in_thread: bool | None = None,
    retry: RetryPolicy | None = None,
) -> AbstractAsyncContextManager[ScatterResults[T, R]]: ...
@overload
def scatter[T, R](
    method: Callable[[T], Coroutine[Any, Any, R]],
    items: Iterable[T] | AsyncIterable[T],
    *,
    where: str | Selector = "",
    concurrency: int | None = None,
    ordered: bool = True,
    return_errors: Literal[True],
    in_thread: bool | None = None,
    retry: RetryPolicy | None = None,
) -> AbstractAsyncContextManager[ScatterResults[T, R | RpcNetError]]: ...
def scatter[T, R](
    method: Callable[[T], Coroutine[Any, Any, R]],
    items: Iterable[T] | AsyncIterable[T],
    *,
    where: str | Selector = "",
    concurrency: int | None = None,
    ordered: bool = True,
    return_errors: bool = False,
    in_thread: bool | None = None,
    retry: RetryPolicy | None = None,
) -> AbstractAsyncContextManager[ScatterResults[T, Any]]:
    """Call a method or a function for each of many items, on many workers, and iterate over the results.

    ``async with rpcnet.scatter(node.stub(Hashing).digest, chunks) as digests: async for digest in digests: ...``. Items
    are taken as results are read, so a slow reader stops new calls. ``digests.item`` is the item of the latest result,
    and ``digests.worker`` the node that returned it. Leaving the block cancels running calls; errors are raised without
    a group.

    Args:
        method: a method of a stub that takes one argument. ``functools.partial(stub.resize, width=320)`` sets others.
            Or an async function that takes an item and makes any calls; it runs in this process.
        items: the arguments, one per call; there may be any number. A plain iterator runs in a thread, so it may
            block. A method gets each as it was when it was yielded.
        where: a selector over the tags of the workers, in addition to that of the stub.
        concurrency: the maximum number of items with a running call or an unread result. By default 64, or enough to
            fill all workers if their method declares ``concurrency``; one slow item then does not stop the others, and
            large items or a timeout make it smaller.
        ordered: whether results come in the order of the items; otherwise, they come as calls end, so that a slow call
            does not delay the others.
        return_errors: whether the :class:`RpcNetError` of a call is returned as its result; otherwise, the first error
            cancels the rest and is raised.
        in_thread: whether a plain iterator runs in a thread, or in the event loop, which it must not block then. By
            default it runs in a thread, unless it is seen to use Trio or ``sqlite3``.
        retry: repeats the whole function after a transient error, such as :class:`Unavailable`. By default, it runs
            once. The calls of a method follow the policy of their client instead.

    Raises:
        ConfigError: an argument is wrong; raised by the call itself, before ``async with``.
    """
    if not (in_thread is None or isinstance(in_thread, bool)):
        raise ConfigError(f"in_thread = {in_thread!r}: must be True, False or None")
    if in_thread and hasattr(items, "__aiter__"):
        raise ConfigError("in_thread=True is for a plain iterator; an async one runs in the event loop")
    if not hasattr(items, "__aiter__") and not hasattr(items, "__iter__"):
        items = iter(items)  # raises the usual TypeError; an __iter__ is only called later, because it may block
    window = ScatterWindow(items, concurrency, ordered=ordered, return_errors=return_errors)
    if is_function(method):
        return _Scatter(_FunctionCalls(ScatteredFunction(method, where, retry), window, in_thread=in_thread), items)
    remote = remote_method(without_arguments(method)).narrowed(Selector.parse(where))
    remote.check_unary()
    check_no_retry(retry)
    # The method of a stub may itself be a subclass of `partial`, but only the application's has common arguments.
    fixed = method if isinstance(method, partial) and not isinstance(method, RemoteMethod) else None
    return _Scatter(_MethodCalls(remote, fixed, window, in_thread=in_thread), items)
