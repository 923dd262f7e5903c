"""``call_plain``, with which a test without async code calls a plain ``def`` of a service object.

A method of a service may be a plain ``def``, which a node runs in a thread. So that async code can call such a method,
rpcnet wraps it: in the main thread, the wrapper returns an awaitable instead of the result. In another thread, the
method runs directly. So ``call_plain`` runs the method in a thread of its own, and waits for that thread.
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import AsyncIterator, Callable, Coroutine, Generator, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractAsyncContextManager, contextmanager
from contextvars import copy_context
from typing import Any, overload

from rpcnet._services.direct import answers_with_stream, streams_from_thread, written


@overload
def call_plain[**P, R](method: Callable[P, Coroutine[Any, Any, R]], /, *args: P.args, **kwargs: P.kwargs) -> R: ...
@overload
def call_plain[**P, R](
    method: Callable[P, AbstractAsyncContextManager[AsyncIterator[R]]], /, *args: P.args, **kwargs: P.kwargs
) -> Generator[R]: ...


def call_plain(method: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Run a plain ``def`` of a service object in a thread; return its result, or an iterator over its stream.

    ``assert call_plain(Shop().order, "tea") == 3``. Nothing is converted or sent. The method can call other plain
    methods of services, as it does in a node.

    Raises:
        TypeError: the method is async.
    """
    function = written(getattr(method, "__func__", method))  # The function as the user wrote it, without the wrapper.
    streams = answers_with_stream(function)
    # Reject an `async def`, and a streaming method that does not produce its values in a thread.
    if inspect.iscoroutinefunction(function) or (streams and not streams_from_thread(function)):
        raise TypeError(f"{function.__qualname__} is not a plain def: call it in an async test")
    start = functools.partial(method, *args, **kwargs)
    if streams:
        return _values_of(start)
    with _one_thread() as run:
        return run(start)


@contextmanager
def _one_thread() -> Generator[Callable[..., Any]]:
    """Yield ``run(function, *args)``, which calls a function, always in the same thread and context, and waits."""
    in_context: Callable[..., Any] = copy_context().run
    with ThreadPoolExecutor(1) as thread:
        yield lambda *call: thread.submit(in_context, *call).result()


def _values_of[R](start: Callable[[], Iterable[R]]) -> Generator[R]:
    """Yield the values of a streaming method. Every step of its generator runs in the same thread."""
    with _one_thread() as run:
        iterator = run(lambda: iter(start()))
        end = object()
        try:
            while (value := run(next, iterator, end)) is not end:
                yield value
        finally:
            if hasattr(iterator, "close"):
                run(iterator.close)
