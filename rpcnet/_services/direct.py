"""Local calls: what happens when code calls a method with ``@rpc`` on the service object itself, without a network.

Code should work in the same way with a stub and with the real object, for example in a test. On a stub, every method is
awaited, or entered with ``async with`` if it returns a stream. So ``@rpc`` uses :func:`direct` to wrap the methods that
would not behave like that. A *plain* function is one that is written with ``def``, and may block::

    async def f(self) -> int                  await service.f()                   not wrapped
    def f(self) -> int                        await service.f()                   runs in a thread
    async def f(self) -> AsyncIterator[int]   async with service.f() as values:   runs in a task of its own
    def f(self) -> Iterator[int]              async with service.f() as values:   runs in a thread

A server does not use the wrapper. It gets the original function from :func:`written`.

The rules of this file:

* An async generator runs in a task of its own, one step for each item that the reader requests. So the generator may
  keep cancel scopes and nurseries open across its yields, and a reader that stops waiting for an item can ask again.
* A plain generator also runs one step for each requested item. A plain function that reads a stream can be given an
  async iterable.
* Leaving the ``async with`` block ends the generator. A running step is cancelled, and then the generator has
  ``CLOSE_TIMEOUT`` to close. An error of the generator is raised in place of the next item, without an exception group.
* If the caller is an asyncio task, an async generator runs in that task, and a plain function in a thread of asyncio.
  A plain function that takes or returns a stream cannot be called from asyncio, and raises ``RuntimeError``.
* Code in a thread without an event loop cannot await. For such a caller, a plain function runs immediately, as if it
  were not decorated; see ``_caller_cannot_await``.

In an asyncio service, ``trio.from_thread.run`` fails, because the method needs asyncio. Store ``self.loop =
asyncio.get_running_loop()`` in ``__aenter__``, and write ``asyncio.run_coroutine_threadsafe(self.fetch(),
self.loop).result()`` in the plain handler. Inside ``__init__``, a call of a plain method returns a coroutine.
"""

from __future__ import annotations

import functools
import inspect
import sys
import threading
from collections.abc import AsyncIterable, AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from types import SimpleNamespace
from typing import Any

import trio

from rpcnet._types.fields import evaluate_hints
from rpcnet._types.levels import is_plain_stream, is_stream
from rpcnet._util.blocks import Block
from rpcnet._util.concurrency.threads import Portal, in_asyncio_task, in_event_loop, run_in_thread, run_with_portal
from rpcnet._util.introspection import own_annotations
from rpcnet._util.trio_internals import is_worker_thread

from .thread_streams import ValuesForThread, one_by_one, values_from_thread

CLOSE_TIMEOUT = 5.0
"""Seconds that the ``finally`` blocks of an abandoned generator may take."""

_WRITTEN = "__rpcnet_written__"
"""The attribute of a wrapper that holds ``(wrapper, original function)``.

``functools.wraps`` copies the attribute to any further wrapper. So the pair includes the wrapper: if the pair is found
on a different function, another decorator was applied on top.
"""


def direct(function: Callable[..., Any], *, streams: bool | None = None) -> Callable[..., Any]:
    """Wrap a method for local calls. An ``async def`` with a single result needs no wrapper, and is returned as it is.

    Args:
        function: the original function.
        streams: whether the function's result is a stream. With None, the annotation decides.
    """
    if streams is None:
        streams = answers_with_stream(function)
    # `streams` is still None if the annotation names something that is not defined yet. An `async def` then counts as
    # having a single result. For a `def`, the wrapper reads the annotation again when it is called.
    if inspect.iscoroutinefunction(function) and not streams:
        return function

    usage = f"async with service.{function.__name__}(...) as values:"

    @functools.wraps(function)
    def call(*args: Any, **kwargs: Any) -> Any:
        nonlocal streams
        if streams is None:  # The annotation could not be read when the class was defined.
            streams = answers_with_stream(function)
        start = functools.partial(function, *args, **kwargs)
        # A method with a single result only gets here if it is plain, because an `async def` was returned above.
        has_single_result = not streams
        is_plain = has_single_result or streams_from_thread(function)
        if is_plain and _caller_cannot_await():
            return start()
        if has_single_result:
            # No event loop may be running yet, so this coroutine chooses between Trio and asyncio when it is awaited.
            return _in_thread(start)
        if in_asyncio_task():
            return _in_asyncio(start, streams=True)
        # `Block` wraps a context manager, and shows `usage` to a user who forgets the `async with`.
        if is_plain:
            return Block(values_from_thread(_with_plain_streams(start)), usage)
        return Block(_open_in_new_task(start), usage)

    setattr(call, _WRITTEN, (call, function))
    return call


def _caller_cannot_await() -> bool:
    """Return whether the current code is certainly synchronous, so that a plain function should run immediately.

    * Code in an event loop can await.
    * Code in the main thread may be about to start a loop, as in ``asyncio.run(service.f())``, so it needs a coroutine.
      The exception is a handler that a worker process runs in its main thread; ``is_worker_thread`` is true for it.
    * Code in any other thread cannot await.
    """
    if in_event_loop():
        return False
    return threading.current_thread() is not threading.main_thread() or is_worker_thread()


def _has_async_argument(call: functools.partial[Any]) -> bool:
    """Return whether one of the arguments of a call is an async stream."""
    return any(isinstance(value, AsyncIterable) for value in (*call.args, *call.keywords.values()))


async def _in_thread(start: functools.partial[Any]) -> Any:
    """Run a plain function in a thread of whichever event loop awaits it."""
    if in_asyncio_task():
        return await _in_asyncio(start, streams=False)
    if _has_async_argument(start):
        return await run_with_portal(_with_plain_streams(start))
    return await run_in_thread(start)


def _in_asyncio(start: functools.partial[Any], *, streams: bool) -> Any:
    """Make a local call from an asyncio task. Return a context manager for a stream, and otherwise a coroutine."""
    if streams and not streams_from_thread(start.func):
        return _open_in_this_task(start)
    if streams or _has_async_argument(start):
        raise RuntimeError(
            f"{start.func.__qualname__} is a plain def with a stream: from asyncio, call it through a stub"
        )
    return sys.modules["asyncio"].to_thread(start)  # The caller has imported asyncio, so this file need not.


@asynccontextmanager
async def _open_in_this_task(start: Callable[[], Any]) -> AsyncIterator[AsyncIterator[Any]]:
    """Yield the async iterator that ``start`` returns, and close it at the end of the block."""
    iterator = await _begin(start)
    try:
        yield iterator
    finally:
        await close_iterator(iterator)


def written(function: Callable[..., Any]) -> Callable[..., Any]:
    """Return a method as its author wrote it: the function inside the wrapper of :func:`direct`, if it has one."""
    wrapper, inner = getattr(function, _WRITTEN, (None, None))
    return inner if inner is not None and wrapper is function else function


def is_covered(function: Callable[..., Any]) -> bool:
    """Return whether another decorator was applied on top of the wrapper of :func:`direct`, and so hides it."""
    wrapper, _ = getattr(function, _WRITTEN, (function, None))  # A function without the attribute hides nothing.
    return wrapper is not function


def answers_with_stream(function: Callable[..., Any]) -> bool | None:
    """Return whether a function's result is a stream; None if its annotation contains an undefined name."""
    deciding = _deciding_function(function)
    if inspect.isasyncgenfunction(deciding) or inspect.isgeneratorfunction(deciding):
        return True
    try:
        return is_stream(_result_of(function))
    except NameError:
        return None


def streams_from_thread(function: Callable[..., Any]) -> bool:
    """Return whether a function whose result is a stream runs in a thread.

    That is so for a generator, and for a ``def`` whose annotation is a plain stream, such as ``Iterator[int]``. A
    ``def`` that returns an async iterator runs in the event loop.
    """
    if inspect.iscoroutinefunction(function) or inspect.isasyncgenfunction(function):
        return False
    try:
        return inspect.isgeneratorfunction(_deciding_function(function)) or is_plain_stream(_result_of(function))
    except NameError:
        return False


def _deciding_function(function: Callable[..., Any]) -> Any:
    """Return the function that shows whether the result of a decorated method is a stream.

    That is the outermost wrapper if it has a return annotation or is a generator itself. Otherwise it is the function
    below all decorators. For example, an unannotated generator below a plain wrapper is still a stream.
    """
    is_generator = inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function)
    if "return" in own_annotations(function) or is_generator:
        return function
    return inspect.unwrap(function)


def _result_of(function: Callable[..., Any]) -> Any:
    """Return the annotation of a function's result; None if it cannot be read.

    Raises:
        NameError: the annotation contains an undefined name.
    """
    # This stand-in has no other annotations, so it does not matter whether the parameters can be evaluated yet.
    holder = SimpleNamespace(__annotations__={"return": own_annotations(function).get("return", Any)})
    try:
        return evaluate_hints(holder, globalns=getattr(inspect.unwrap(function), "__globals__", {}))["return"]
    except TypeError, SyntaxError:
        return None  # @service reports what is wrong with the annotation.


def _with_plain_streams(call: functools.partial[Any]) -> Callable[[Portal], Any]:
    """Return a function that makes a call in a thread, with its async arguments converted to plain iterators.

    That function takes a ``Portal``, through which the iterators fetch their values from Trio.
    """

    def start(portal: Portal) -> Any:
        def plain(value: Any) -> Any:
            return ValuesForThread(portal, one_by_one(value)) if isinstance(value, AsyncIterable) else value

        return call.func(*map(plain, call.args), **{name: plain(value) for name, value in call.keywords.items()})

    return start


@asynccontextmanager
async def _open_in_new_task(start: Callable[[], Any]) -> AsyncIterator[AsyncIterator[Any]]:
    """Run an async generator in a child task, and yield an iterator over its values.

    The nursery would wrap errors in an exception group. So they are caught, and raised after the nursery has closed.
    """
    values = _Values()
    block_error: BaseException | None = None
    generator_error: BaseException | None = None
    try:
        async with trio.open_nursery() as nursery:
            await nursery.start(values.run, start)
            try:
                yield values
            except BaseException as error:  # noqa: BLE001 - raised again below, outside the nursery
                block_error = error
            values.leave()
            nursery.cancel_scope.cancel("the stream was left")
    except BaseExceptionGroup as group:
        generator_error = group.exceptions[0]  # The only child has failed while it started or closed the generator.
    except trio.Cancelled as cancelled:
        # The caller was cancelled from outside, and the nursery has raised that. An error of the block goes first.
        block_error = block_error or cancelled
    # Raise whichever error there is. With both, `finally` raises the generator's error, and Python makes the block's
    # error its `__context__`.
    try:
        if block_error is not None:
            raise block_error
    finally:
        if generator_error is not None:
            raise generator_error


class _Values(AsyncIterator[Any]):
    """The values of one stream. The reader sends a request for each value, and the generator's task replies.

    The reader's task runs :meth:`__anext__`, and the generator's task runs :meth:`run`. The states are::

        state               _has_open_request   _has_reader   a further read
        idle                False               False         sends a request, and waits for the reply
        reading             True                True          raises BusyResourceError
        read was cancelled  True                False         waits for the reply to the earlier request

    A reply leads back to "idle". Once ``_is_over`` is set, a further read raises ``StopAsyncIteration``.
    """

    def __init__(self) -> None:
        self._send_request, self._requests = trio.open_memory_channel[None](1)
        # A reply is (value, None) or (None, error).
        self._send_reply, self._replies = trio.open_memory_channel[tuple[Any, Exception | None]](1)
        self._has_open_request = False
        """Whether a reply is still due. It may be for an earlier read, which was cancelled."""
        self._has_reader = False
        """Whether a task is waiting in ``__anext__``."""
        self._is_over = False
        """Whether the stream has ended or failed, or the reader has left its block."""

    def leave(self) -> None:
        """Stop giving values to readers."""
        self._is_over = True

    async def __anext__(self) -> Any:
        """Return the next value. A checkpoint; cancelling it loses no value."""
        if self._has_reader:
            raise trio.BusyResourceError("another task reads this stream")
        if self._is_over:
            await trio.lowlevel.checkpoint()
            raise StopAsyncIteration
        if not self._has_open_request:
            self._send_request.send_nowait(None)
            self._has_open_request = True
        self._has_reader = True
        try:
            value, error = await self._replies.receive()
        finally:
            self._has_reader = False
        self._has_open_request = False
        if error is not None:
            self._is_over = True
            raise error
        return value

    async def run(self, start: Callable[[], Any], *, task_status: trio.TaskStatus[None]) -> None:
        """Run the generator, one step per request, until it ends or the reader leaves."""
        # This scope only limits the time for closing. It must be opened now, because the generator may keep scopes of
        # its own open across its yields, and inner scopes have to be left first.
        with trio.CancelScope() as scope:
            iterator = await _begin(start)
            try:
                task_status.started()
                # This loop only ends with an exception: the generator's end or error, or the cancellation after
                # `leave`. There is at most one open request, so the reply always fits into its channel.
                async for _ in self._requests:
                    self._send_reply.send_nowait((await anext(iterator), None))
            except Exception as error:
                if self._is_over:
                    raise  # The reader has left, so the error is raised at the end of its block.
                self._send_reply.send_nowait((None, error))  # The error may also be StopAsyncIteration.
            finally:
                scope.deadline = trio.current_time() + CLOSE_TIMEOUT
                scope.shield = True
                await close_iterator(iterator)


async def _begin(start: Callable[[], Any]) -> AsyncIterator[Any]:
    """Call a method that returns an async iterable, or a coroutine that returns one, and return its iterator."""
    result = start()
    if inspect.isawaitable(result):
        result = await result
    if not isinstance(result, AsyncIterable):
        raise TypeError(f"expected an async iterator, got {type(result).__name__}")
    return aiter(result)


async def close_iterator(iterator: object) -> None:
    """Close an iterator of the application, if it can be closed. A checkpoint only if its ``aclose`` is one.

    A generator that keeps a nursery open across its yields raises a group with the ``GeneratorExit`` of the closing.
    That is not an error, but anything else in the group is.
    """
    close = getattr(iterator, "aclose", None)
    if close is not None:
        with suppress(GeneratorExit):  # also inside a group
            await close()
