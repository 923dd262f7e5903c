"""``@rpcnet.around_calls``: code of a service that runs before and after each handler, in the handler's thread or task.

Middleware runs in the event loop. That is the wrong place for setup that belongs to the thread of a plain ``def``
handler, such as a thread-local database session. A method with ``@around_calls`` runs where the handler runs::

    @rpcnet.around_calls
    def transaction(self):
        with self.database.begin():
            yield  # The handler runs here.

A plain method of this sort surrounds the plain handlers, and an async method surrounds the async handlers. It may
replace the error of a handler, but cannot suppress it, because the call would then have no result.
"""

from __future__ import annotations

import inspect
import types
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    ExitStack,
    asynccontextmanager,
    contextmanager,
)
from functools import partial
from typing import Any

import msgspec

from rpcnet._util.introspection import signature_of
from rpcnet.errors import CallCancelled, ConfigError

from .definitions import Kind, ServiceDefinition

_Block = Iterator[None] | AsyncIterator[None] | AbstractContextManager[Any] | AbstractAsyncContextManager[Any]
Around = Callable[[], AbstractContextManager[object]]
"""Returns the context manager that surrounds one call of a plain ``def``."""
AsyncAround = Sequence[Callable[[], AbstractAsyncContextManager[object]]]
"""Functions that return the context managers that surround one call of an ``async def``; the outermost first."""
_MARK = "__rpcnet_around_calls__"


class AroundCalls(msgspec.Struct, frozen=True):
    """What surrounds the handlers of a service object."""

    in_thread: Around | None = None
    """Surrounds the plain handlers; None if nothing does."""
    in_task: AsyncAround = ()
    """Surrounds the async handlers."""


def around_calls[F: Callable[[Any], _Block]](method: F) -> F:
    """Mark a method of a service that runs around each call, in the thread or task of the handler.

    The method is a generator that yields once, as for ``contextlib.contextmanager``. An ``async def`` surrounds the
    service's async handlers. A plain ``def`` surrounds the plain handlers, and may also return a context manager. The
    method surrounds a whole stream, and a whole batch. An exception of the handler is raised at the ``yield``; it can
    be replaced, but not suppressed. Several such methods nest in the order of their definition, with the methods of
    base classes outermost.

    It runs inside all middleware, also around a periodic run. In Trio, shield any cleanup that awaits.

    * If the method itself raises, for example because a commit fails, the call fails. For a batch, all calls of the
      batch fail.
    * rpcnet takes a snapshot of the handler's result before the method continues after its ``yield``, and sends the
      result after the method has ended. The values of a stream are sent earlier.
    * If the result cannot be serialized, the error is raised at the ``yield``. For a batch, all its calls then fail. If
      the node has middleware, this check costs a second serialization.
    * The method does not see an exception that a batch returns as the result of one call. Nor does it see a later
      failure of middleware or the network.

    Raises:
        ConfigError: the method is async but does not yield, or has other parameters than ``self``.
    """
    if not inspect.isfunction(method):
        raise ConfigError(f"around_calls: {method!r} is not a method written with def")
    if inspect.iscoroutinefunction(inspect.unwrap(method)):
        raise ConfigError(f"{method.__qualname__}: an async def with @around_calls must yield once")
    if len(signature_of(method).parameters) != 1:
        raise ConfigError(f"{method.__qualname__}: a method with @around_calls takes only self")
    setattr(method, _MARK, True)
    return method


def around_of(service: object, definition: ServiceDefinition) -> AroundCalls:
    """Return what surrounds the handlers of a service object.

    Raises:
        ConfigError: the service has methods with ``@around_calls``, but none of them would run for some handler.
    """
    # Find the names of the marked methods, with those of base classes first. Then look the methods up by name, so that
    # an override is called in place of the method that has the decorator.
    bases = reversed(type(service).__mro__)
    marked = (name for base in bases for name, member in vars(base).copy().items() if _is_marked(member))
    methods: list[types.MethodType] = [getattr(service, name) for name in dict.fromkeys(marked)]
    plain_methods = [method for method in methods if not _is_async(method)]
    async_methods = [method for method in methods if _is_async(method)]
    has_both_sorts = bool(plain_methods and async_methods)
    if methods and not has_both_sorts:
        _refuse_skipped_handlers(definition, methods[0].__name__, is_plain=bool(plain_methods))
    # A plain method that is not a generator returns a context manager itself.
    blocks: list[Around] = [
        contextmanager(method) if inspect.isgeneratorfunction(method) else method for method in plain_methods
    ]
    in_task = [partial(_async_block, method) for method in async_methods]
    return AroundCalls(partial(_nested, blocks) if blocks else None, in_task)


def _refuse_skipped_handlers(definition: ServiceDefinition, name: str, *, is_plain: bool) -> None:
    """Refuse the handlers that nothing surrounds, in a service whose methods with ``@around_calls`` are of one sort.

    Such a method may check the caller, or begin a transaction. Only its author knows whether a handler can do without.

    Args:
        definition: the service.
        name: the first method with ``@around_calls``.
        is_plain: True if all of these methods are plain, and False if all are async.

    Raises:
        ConfigError: a handler is not surrounded.
    """
    handlers = (*definition.methods.values(), *definition.periodic.values())
    # Only the handlers that run in a thread count as plain.
    if is_plain:
        skipped = [handler.name for handler in handlers if handler.kind is not Kind.THREAD]
    else:
        skipped = [handler.name for handler in handlers if handler.kind is Kind.THREAD]
    if not skipped:
        return
    surrounded = "plain def" if is_plain else "async def"
    needed = "an async def" if is_plain else "a plain def"
    problem = f"{definition.name}: @around_calls only surrounds {surrounded} methods here"
    if len(skipped) == len(handlers):
        raise ConfigError(f"{problem}, and there are none; write {name} as {needed} that yields")
    raise ConfigError(
        f"{problem}, so {name} would not run for {', '.join(skipped)}; add {needed} with @around_calls, which may just "
        "yield"
    )


def _is_async(method: types.MethodType) -> bool:
    return inspect.isasyncgenfunction(method) or inspect.isasyncgenfunction(inspect.unwrap(method))


def _async_block(method: types.MethodType) -> AbstractAsyncContextManager[object]:
    """Call an async method with ``@around_calls``, and return its result as a context manager."""
    result = method()
    if isinstance(result, AbstractAsyncContextManager):
        return result  # The method is already decorated with @asynccontextmanager.
    return asynccontextmanager(lambda: result)()  # `result` is an async generator that has not started yet.


def _is_marked(member: object) -> bool:
    return inspect.isfunction(member) and hasattr(member, _MARK)


@contextmanager
def _nested(blocks: list[Around]) -> Iterator[None]:
    """Enter several context managers, the first one outermost. None of them can suppress an error of the body."""
    raised: list[BaseException] = []
    try:
        with ExitStack() as stack:
            try:
                for block in blocks:
                    stack.enter_context(block())
                yield
            except BaseException as error:
                raised.append(error)
                raise
        if raised:  # A context manager has suppressed the error. But the handler has no result, so raise it again.
            raise raised[0]
    finally:
        raised.clear()  # The traceback of the error refers to this frame.


async def run_inside[T](blocks: AsyncAround, function: Callable[[], Awaitable[T]]) -> T:
    """Await a function inside several context managers, the first one outermost. None of them can suppress an error."""
    if not blocks:
        return await function()
    raised: list[Exception] = []
    try:
        async with blocks[0]():
            try:
                return await run_inside(blocks[1:], function)
            except Exception as error:
                raised.append(error)
                raise
        # This line is only reached if the context manager has suppressed an exception, so there is no result. If that
        # was an error, raise it again. Otherwise it was a cancellation, as from a `move_on_after` around the method's
        # `yield`. `trio.Cancelled` must not be raised outside of the scope that has caught it, so use `CallCancelled`.
        raise raised[0] if raised else CallCancelled("a method with @around_calls has cancelled the handler")
    finally:
        raised.clear()  # The traceback of the error refers to this frame.
