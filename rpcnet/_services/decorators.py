"""Methods under other decorators than ``@rpc``.

The rules of this file:

* A plain wrapper around an ``async def`` either returns the coroutine, as most do, or runs it in an event loop of its
  own, and blocks. So it is called in a thread until it has returned a coroutine once, and directly from then on.
* A decorator that does not use ``functools.wraps`` hides the mark of ``@rpc``. The marked function is found in the
  closure or the attributes of the wrapper, so that the method does not vanish without an error.
"""

from __future__ import annotations

import contextlib
import functools
import inspect
import types
from collections.abc import AsyncIterable, Callable, Iterator
from typing import Any

from rpcnet._services.direct import answers_with_stream
from rpcnet._util.threads import in_asyncio_task, run_in_thread

_MAX_DECORATORS = 4
"""How many decorators without ``functools.wraps`` are searched for the function below them."""


def awaitable(function: Any, *, asyncio: bool) -> Any:
    """Return an ``async def`` for a plain wrapper around one; other functions are returned unchanged.

    Args:
        function: the method, with its decorators.
        asyncio: whether it runs under asyncio, and so cannot use Trio's threads.
    """
    is_plain = not inspect.iscoroutinefunction(function) and not answers_with_stream(function)
    if not is_plain or not inspect.iscoroutinefunction(inspect.unwrap(function, stop=inspect.iscoroutinefunction)):
        return function
    may_block = not asyncio

    @functools.wraps(function)
    async def call(*args: Any, **kwargs: Any) -> Any:
        nonlocal may_block
        has_stream = any(isinstance(value, AsyncIterable) for value in (*args, *kwargs.values()))
        if may_block and not has_stream and not in_asyncio_task():
            (result,) = await run_in_thread(lambda: [function(*args, **kwargs)])  # Trio rejects a bare coroutine
        else:
            result = function(*args, **kwargs)
        if not inspect.isawaitable(result):
            return result
        may_block = False
        return await result

    return call


def hidden_functions(member: object, name: str, depth: int = _MAX_DECORATORS) -> Iterator[Callable[..., Any]]:
    """Yield the functions with a qualified name that the wrappers of a class's member refer to."""
    for inner in referents(member) if depth else ():
        if isinstance(inner, types.FunctionType) and inner.__qualname__ == name:
            yield inner
        if callable(inner) and not isinstance(inner, type):
            yield from hidden_functions(inner, name, depth - 1)


def referents(wrapper: object) -> Iterator[object]:
    """Yield the objects in the closure or the attributes of a wrapper."""
    if isinstance(wrapper, types.FunctionType):
        for cell in wrapper.__closure__ or ():
            with contextlib.suppress(ValueError):  # a variable without a value
                yield cell.cell_contents
    elif isinstance(wrapper, property):
        yield wrapper.fget
    elif not isinstance(wrapper, type):
        with contextlib.suppress(AttributeError):  # not vars(): a proxy would run its own code
            yield from list(object.__getattribute__(wrapper, "__dict__").values())
