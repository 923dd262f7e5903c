"""Copes with the application's own decorators on the methods of a service.

Such a decorator replaces the method with a wrapper, which causes two problems:

* A plain ``def`` wrapper around an ``async def`` may do one of two things. Most wrappers return the coroutine. But some
  run the coroutine in an event loop of their own, and block. Since that cannot be known in advance, :func:`awaitable`
  calls the wrapper in a thread until it has returned a coroutine once, and directly from then on.
* A decorator that does not use ``functools.wraps`` hides the attribute with which ``@rpc`` marks a method. The method
  would vanish from the service without an error. So :func:`hidden_functions` searches the closure or the attributes of
  the wrapper for the marked function, and ``@service`` reports the mistake.
"""

from __future__ import annotations

import contextlib
import functools
import inspect
import types
from collections.abc import AsyncIterable, Callable, Iterator
from typing import Any

from rpcnet._services.direct import answers_with_stream
from rpcnet._util.concurrency.threads import in_asyncio_task, run_in_thread

_MAX_DECORATORS = 4
"""How many decorators without ``functools.wraps`` are searched for the function below them."""


def awaitable(function: Any, *, asyncio: bool) -> Any:
    """If a function is a plain wrapper around an ``async def``, return an async version; otherwise the function itself.

    Args:
        function: the method, with its decorators.
        asyncio: whether the method runs under asyncio, and so cannot use Trio's threads.
    """
    if inspect.iscoroutinefunction(function) or answers_with_stream(function):
        return function
    wraps_async_def = inspect.iscoroutinefunction(inspect.unwrap(function, stop=inspect.iscoroutinefunction))
    if not wraps_async_def:
        return function
    # The wrapper may block, so it needs a thread until it has returned an awaitable once.
    needs_thread = not asyncio

    @functools.wraps(function)
    async def call(*args: Any, **kwargs: Any) -> Any:
        nonlocal needs_thread
        # An async stream among the arguments, or an asyncio caller, rules out Trio's threads.
        has_stream = any(isinstance(value, AsyncIterable) for value in (*args, *kwargs.values()))
        if needs_thread and not has_stream and not in_asyncio_task():
            # The result is wrapped in a list, because Trio raises an error if a thread returns a coroutine.
            (result,) = await run_in_thread(lambda: [function(*args, **kwargs)])
        else:
            result = function(*args, **kwargs)
        if not inspect.isawaitable(result):
            return result
        needs_thread = False  # The wrapper passes the coroutine on, so later calls need no thread.
        return await result

    return call


def hidden_functions(member: object, name: str, depth: int = _MAX_DECORATORS) -> Iterator[Callable[..., Any]]:
    """Yield the functions with the qualified name ``name`` that are hidden inside the wrappers of a class's member.

    The search follows the references of at most ``depth`` nested wrappers.
    """
    if not depth:
        return
    for inner in referents(member):
        if isinstance(inner, types.FunctionType) and inner.__qualname__ == name:
            yield inner
        if callable(inner) and not isinstance(inner, type):
            yield from hidden_functions(inner, name, depth - 1)


def referents(wrapper: object) -> Iterator[object]:
    """Yield the objects in the closure or the attributes of a wrapper."""
    if isinstance(wrapper, types.FunctionType):
        for cell in wrapper.__closure__ or ():
            with contextlib.suppress(ValueError):  # The variable has no value yet.
                yield cell.cell_contents
    elif isinstance(wrapper, property):
        yield wrapper.fget
    elif not isinstance(wrapper, type):
        # `vars(wrapper)` would run the `__getattribute__` of a proxy object. The error means there is no `__dict__`.
        with contextlib.suppress(AttributeError):
            yield from list(object.__getattribute__(wrapper, "__dict__").values())
