"""Local calls of the methods of a service object, without a network.

The rules of this file:

* Decorated methods are used in the same way on a stub and on the service object: a plain ``def`` is awaited, and runs
  in a thread; a method that returns a stream is entered with ``async with``.
* The generator of a stream runs in its own task, one step for each requested item. So it may keep scopes and nurseries
  open across its yields, and a reader that stops waiting for an item can ask again.
* A plain generator runs in a thread, also one step for each requested item. A plain function that reads a stream can be
  given an async iterable.
* Leaving the block ends the generator: a running step is cancelled, then the generator is closed, within
  ``CLOSE_TIMEOUT``. Errors are raised without a group, in place of the next item.
* In an asyncio task, an async generator runs in the task of its reader, and a plain function in a thread of asyncio.
* Code in a thread without a loop cannot await, so for it a plain function runs at once, as if it were not decorated. In
  the main thread, a call without an event loop returns a coroutine, because ``asyncio.run`` may be about to start one.
  That does not apply while the main thread of a worker process runs a handler.
* The wrapper keeps the original function, which the server runs.
"""

from __future__ import annotations

import functools
import inspect
import sys
import threading
from collections.abc import AsyncIterable, AsyncIterator, Callable
from contextlib import asynccontextmanager
from types import SimpleNamespace
from typing import Any

import trio

from rpcnet._types.annotations import is_plain_stream, is_stream
from rpcnet._types.fields import evaluate_hints
from rpcnet._util.blocks import Block
from rpcnet._util.introspection import own_annotations
from rpcnet._util.threads import Portal, in_asyncio_task, in_event_loop, run_in_thread, run_with_portal
from rpcnet._util.trio_internals import is_worker_thread

from .thread_streams import ValuesForThread, one_by_one, values_from_thread

CLOSE_TIMEOUT = 5.0
"""Seconds that the ``finally`` blocks of an abandoned generator may take."""

_WRITTEN = "__rpcnet_written__"


def direct(function: Callable[..., Any], *, streams: bool | None = None) -> Callable[..., Any]:
    """Return what callers of the service object see for a marked function: the function itself if it can be awaited.

    Args:
        function: the original function.
        streams: whether its result is a stream; None to find out when its annotation can be read.
    """
    if streams is None:
        streams = answers_with_stream(function)
    if inspect.iscoroutinefunction(function) and not streams:
        return function

    usage = f"async with service.{function.__name__}(...) as values:"

    @functools.wraps(function)
    def call(*args: Any, **kwargs: Any) -> Any:
        nonlocal streams
        if streams is None:
            streams = answers_with_stream(function)
        start = functools.partial(function, *args, **kwargs)
        is_plain = not streams or streams_from_thread(function)
        if is_plain and _in_plain_code():
            return start()
        if not streams:
            return _in_thread(start)
        if in_asyncio_task():
            return _in_asyncio(start, streams=True)
        return Block(values_from_thread(_with_plain_streams(start)) if is_plain else _open(start), usage)

    setattr(call, _WRITTEN, (call, function))
    return call


def _in_plain_code() -> bool:
    return not in_event_loop() and (threading.current_thread() is not threading.main_thread() or is_worker_thread())


async def _in_thread(start: functools.partial[Any]) -> Any:
    """Run a plain function in a thread of whichever event loop awaits it."""
    if in_asyncio_task():
        return await _in_asyncio(start, streams=False)
    if any(isinstance(value, AsyncIterable) for value in (*start.args, *start.keywords.values())):
        return await run_with_portal(_with_plain_streams(start))
    return await run_in_thread(start)


def _in_asyncio(start: functools.partial[Any], *, streams: bool) -> Any:
    """Make a local call in an asyncio task."""
    if streams and not streams_from_thread(start.func):
        return _open_in_this_task(start)
    if streams or any(isinstance(value, AsyncIterable) for value in (*start.args, *start.keywords.values())):
        raise RuntimeError(
            f"{start.func.__qualname__} is a plain def with a stream: from asyncio, call it through a stub"
        )
    return sys.modules["asyncio"].to_thread(start)


@asynccontextmanager
async def _open_in_this_task(start: Callable[[], Any]) -> AsyncIterator[AsyncIterator[Any]]:
    iterator = await _begin(start)
    try:
        yield iterator
    finally:
        await close_iterator(iterator)


def written(function: Callable[..., Any]) -> Callable[..., Any]:
    """Return the original function for an attribute of the class."""
    wrapper, inner = getattr(function, _WRITTEN, (None, None))
    return inner if inner is not None and wrapper is function else function


def is_covered(function: Callable[..., Any]) -> bool:
    """Return whether another decorator was applied after the wrapper, and hides it."""
    return getattr(function, _WRITTEN, (function,))[0] is not function


def answers_with_stream(function: Callable[..., Any]) -> bool | None:
    """Return whether a function's result is a stream; None if its annotation contains an undefined name."""
    if inspect.isasyncgenfunction(_acting(function)) or inspect.isgeneratorfunction(_acting(function)):
        return True
    try:
        return is_stream(_result_of(function))
    except NameError:
        return None


def streams_from_thread(function: Callable[..., Any]) -> bool:
    """Return whether a function whose result is a stream runs in a thread."""
    if inspect.iscoroutinefunction(function) or inspect.isasyncgenfunction(function):
        return False
    try:
        return inspect.isgeneratorfunction(_acting(function)) or is_plain_stream(_result_of(function))
    except NameError:
        return False


def _acting(function: Callable[..., Any]) -> Any:
    """Return the function that shows whether a result is a stream: without an annotation, that below the decorators."""
    is_known = "return" in own_annotations(function) or inspect.isgeneratorfunction(function)
    return function if is_known or inspect.isasyncgenfunction(function) else inspect.unwrap(function)


def _result_of(function: Callable[..., Any]) -> Any:
    """Return the annotation of a function's result; None if it cannot be read.

    Raises:
        NameError: it contains an undefined name.
    """
    holder = SimpleNamespace(__annotations__={"return": own_annotations(function).get("return", Any)})
    try:
        return evaluate_hints(holder, globalns=getattr(inspect.unwrap(function), "__globals__", {}))["return"]
    except (TypeError, SyntaxError):
        return None  # the class decorator reports what is wrong


def _with_plain_streams(call: functools.partial[Any]) -> Callable[[Portal], Any]:
    """Return a function that makes a call in a thread, with plain iterators in place of async ones."""

    def start(portal: Portal) -> Any:
        def plain(value: Any) -> Any:
            return ValuesForThread(portal, one_by_one(value)) if isinstance(value, AsyncIterable) else value

        return call.func(*map(plain, call.args), **{name: plain(value) for name, value in call.keywords.items()})

    return start


@asynccontextmanager
async def _open(start: Callable[[], Any]) -> AsyncIterator[AsyncIterator[Any]]:
    values = _Values()
    failure: BaseException | None = None
    ending: BaseException | None = None
    try:
        async with trio.open_nursery() as nursery:
            await nursery.start(values.run, start)
            try:
                yield values
            except BaseException as error:  # noqa: BLE001 - raised again below, outside the nursery
                failure = error
            values.leave()
            nursery.cancel_scope.cancel("the stream was left")
    except BaseExceptionGroup as group:
        ending = group.exceptions[0]  # the only child's, from its start or its end
    except trio.Cancelled as cancelled:
        failure = failure or cancelled
    try:
        if failure is not None:
            raise failure
    finally:
        if ending is not None:
            raise ending


class _Values(AsyncIterator[Any]):
    """The values of one stream: one task runs the generator, and a reader requests the values."""

    def __init__(self) -> None:
        self._ask, self._asked = trio.open_memory_channel[None](1)
        self._give, self._given = trio.open_memory_channel[tuple[Any, Exception | None]](1)
        self._is_asked = self._is_read = self._is_over = False

    def leave(self) -> None:
        """Stop giving values to readers."""
        self._is_over = True

    async def __anext__(self) -> Any:
        """Return the next value. A checkpoint; cancelling it loses no value."""
        if self._is_read:
            raise trio.BusyResourceError("another task reads this stream")
        if self._is_over:
            await trio.lowlevel.checkpoint()
            raise StopAsyncIteration
        if not self._is_asked:
            self._ask.send_nowait(None)
            self._is_asked = True
        self._is_read = True
        try:
            value, error = await self._given.receive()
        finally:
            self._is_read = False
        self._is_asked = False
        if error is not None:
            self._is_over = True
            raise error
        return value

    async def run(self, start: Callable[[], Any], *, task_status: trio.TaskStatus[None]) -> None:
        """Run the generator, one step per request, until it ends or the reader leaves."""
        # The scope encloses those of the generator, which may stay open across its yields and must be left first.
        with trio.CancelScope() as scope:
            iterator = await _begin(start)
            try:
                task_status.started()
                async for _ in self._asked:
                    self._give.send_nowait((await anext(iterator), None))
            except Exception as error:  # the reader gets it, including StopAsyncIteration
                if self._is_over:
                    raise
                self._give.send_nowait((None, error))
            finally:
                scope.deadline = trio.current_time() + CLOSE_TIMEOUT
                scope.shield = True
                await close_iterator(iterator)


async def _begin(start: Callable[[], Any]) -> AsyncIterator[Any]:
    found = start()
    if inspect.isawaitable(found):
        found = await found
    if not isinstance(found, AsyncIterable):
        raise TypeError(f"expected an async iterator, got {type(found).__name__}")
    return aiter(found)


async def close_iterator(iterator: object) -> None:
    """Close an iterator of the application, if it can be closed. A checkpoint only if its ``aclose`` is one.

    A generator that keeps a nursery open across its yields raises a group with the ``GeneratorExit`` of the closing.
    That is not an error, but anything else in the group is.
    """
    close = getattr(iterator, "aclose", None)
    if close is not None:
        try:
            await close()
        except* GeneratorExit:
            pass
