"""Hooks: a cheap kind of middleware, which can neither wait nor see the result of a call.

Ordinary middleware is an ``async def``, so each call needs a task for it, and copies of the values that it could
change. A hook needs neither. It is a plain function that runs before the call, or a generator that yields once around
the call::

    @rpcnet.hook
    def timed(call):
        start = time.monotonic()  # `enter_hooks` runs this part
        try:
            yield  # the call runs here
        finally:
            record(time.monotonic() - start)  # `leave_hooks` runs this part

Clients and servers call :func:`enter_hooks` and :func:`leave_hooks` directly, as steps in the life cycle of a call.

The rules of this file:

* A hook runs in the thread of the event loop, but in no particular task. A hook that has yielded is resumed exactly
  once.
* The error of the call is raised at the ``yield``. A hook can replace the error, but cannot suppress it.
* If the call is cancelled, the hook gets ``CallCancelled`` or ``DeadlineExceeded`` instead of Trio's or asyncio's
  exception. It cannot replace that error.
* A hook that returns or yields a value fails its call, because its author may have meant that value as a refusal.
* A hook also works as ordinary middleware. So hooks and other middleware can be mixed in a list, and run in its order.
"""

from __future__ import annotations

import inspect
import logging
import math
import sys
from collections.abc import Callable, Iterator, Sequence
from itertools import takewhile
from types import CoroutineType, FunctionType, GeneratorType, MethodType
from typing import Any, TypeAlias, overload

import trio

from rpcnet._util.trio_internals import innermost_scope
from rpcnet.errors import CallCancelled, ConfigError, DeadlineExceeded, StatusError

from .middleware import NEEDS_ASYNCIO, Call, Middleware, Proceed

log = logging.getLogger("rpcnet.rpc")
OpenHooks: TypeAlias = list["GeneratorType[object, None, object]"]
"""The hooks of a call that have yielded, the outermost first."""
_CLOCKS_DIFFER = 0.002
"""Seconds by which asyncio may cancel a call before its deadline has passed on Trio's clock."""


class Hook:
    """The base of hooks. A subclass with its own ``__call__`` is ordinary middleware."""

    def _around(self, call: Any, /) -> Iterator[None] | None:
        """Run the hook itself: return None, or a generator that yields once around the call."""
        raise NotImplementedError

    async def __call__(self, call: Call, proceed: Proceed) -> object:
        """Run around one call, as ordinary middleware."""
        opened = enter_hooks((self,), call)
        try:
            result = await proceed()
        except BaseException as error:
            leave_hooks(opened, error, call.deadline)
            raise
        if opened:
            leave_hooks(opened)
        return result


@overload
def hook[C: Call](function: Callable[[C], Iterator[None] | None], /) -> Middleware[C]: ...
@overload
def hook[C: Call](function: Callable[[Any, C], Iterator[None] | None], /) -> Middleware[C]: ...
def hook(function: Callable[..., Iterator[None] | None], /) -> Middleware[Any]:
    """Make middleware from a plain function that runs before a call, or from a generator that yields once around it.

    The function or method gets the call, and refuses it by raising. It runs in the event loop, so it must not block.
    The error of the call is raised at the ``yield``; the result is not available. In return, a hook costs neither a
    task nor a copy of a value.

    * Context. A hook runs in the thread of the event loop, in no particular task. If it yields, it is resumed exactly
      once, with the same context variables.
    * Errors. A hook can change or replace the error of the call, but not suppress it. If a hook raises an error after a
      successful call, that error replaces the result.
    * Cancellation is raised at the ``yield`` as ``CallCancelled`` or ``DeadlineExceeded``, or as ``Unavailable`` if the
      server stops. A hook cannot replace it.
    * Mistakes fail the call: returning or yielding a value other than None, yielding twice, and yielding inside a
      cancel scope.
    * Arguments must only be read, not changed. ``call.arguments`` usually decodes them again on each access, even at
      the client. Each decoding runs their validators.
    * Serialization. If arguments cannot be encoded, or a result cannot be decoded, a client's hooks see that as the
      error of the call. If a result cannot be encoded, the hooks at the start of a server's list, before any async
      middleware, see that error.
    * Cost. Hooks can be cheaper than async middleware, because they need no task and no copy of the arguments. That
      holds for the hooks at the start of a server's list, and for a client's list that has only hooks. So if the order
      does not matter, list your hooks first. Any other hook costs as much as async middleware. So do a client's hooks
      in calls with streams, and in the JSON calls of a gateway.

    Raises:
        ConfigError: the argument is async, or is not a function.
    """
    candidate: object = function  # As an `object`, so that mypy does not take the checks below for redundant.
    if isinstance(candidate, Hook) and is_hook(candidate):
        return candidate
    if not callable(candidate) or _is_async(candidate) or _is_async(type(candidate).__call__):
        raise ConfigError(
            f"hook: {candidate!r}: must be a plain def (call); to wait, write an async def (call, proceed)"
        )
    return _FunctionHook(function)


def _is_async(function: object) -> bool:
    return inspect.iscoroutinefunction(function) or inspect.isasyncgenfunction(function)


class _FunctionHook(Hook):
    """What ``@hook`` returns: a hook whose ``_around`` is the decorated function."""

    def __init__(self, function: Callable[..., Iterator[None] | None]) -> None:
        # This is `self._around = function`: the attribute of the instance hides the method `_around` of the class.
        vars(self).update(_around=function, __module__=getattr(function, "__module__", __name__))
        self.__doc__ = function.__doc__

    @property
    def __rpcnet_hook_function__(self) -> object:
        """The decorated function, whose signature ``check_middleware`` checks.

        ``functools.wraps`` copies the attributes of an instance, but no property. So a wrapper around this hook, which
        is ordinary middleware, does not get this mark of a hook.
        """
        return self._around

    def __repr__(self) -> str:
        return f"<rpcnet hook {_name_of(self)}>"

    def __get__(self, instance: object, owner: type | None = None) -> _FunctionHook:
        """Bind a method, as the function would without the decorator."""
        function: object = self._around
        if instance is None or not isinstance(function, FunctionType):
            return self
        return _FunctionHook(MethodType(function, instance))

    def __reduce__(self) -> str | tuple[Any, ...]:
        """Support pickling, which is needed because blocking clients can be pickled with their middleware."""
        name = _name_of(self)
        if getattr(sys.modules.get(self.__module__), name, None) is self:
            # The hook has replaced its function in the module, so pickle could not find the function by its name.
            return name
        return hook, (self._around,)


def _name_of(middleware: Hook) -> str:
    function = middleware._around  # noqa: SLF001 - private only for users
    return getattr(function, "__qualname__", type(function).__name__)  # A repr could reveal a token.


def is_hook(middleware: object) -> bool:
    """Return whether middleware is a pure hook. A wrapper around a hook, or a subclass with ``__call__``, is not."""
    # Only the subclasses of `Hook` that do not override `__call__` have this very function.
    return type(middleware).__call__ is Hook.__call__


def leading_hooks(middleware: Sequence[Any]) -> tuple[Hook, ...]:
    """Return the hooks at the start of a list of middleware."""
    return tuple(takewhile(is_hook, middleware))


def split_for_asyncio[C: Call](
    middleware: Sequence[Middleware[C]],
) -> tuple[Sequence[Middleware[C]], Sequence[Middleware[C]]]:
    """Split a list of middleware into an outer part that needs a Trio task, and an inner part for an asyncio task.

    The inner part is the longest tail of the list that consists of hooks and of middleware written for asyncio. It
    contains the asyncio functions themselves, without the wrappers through which Trio would call them.
    """
    inner: list[Middleware[C]] = []
    for layer in reversed(middleware):
        # `rpcnet.ext.asyncio.middleware` returns a wrapper whose attribute `NEEDS_ASYNCIO` is that wrapper itself. If
        # the application decorates the wrapper, `functools.wraps` copies the attribute to the decorator's function.
        # That function may use Trio, and must not be unwrapped. It fails this test, as its attribute is not itself.
        if getattr(layer, NEEDS_ASYNCIO, None) is layer:
            inner.insert(0, layer.__wrapped__)
        elif is_hook(layer):
            inner.insert(0, layer)
        else:
            break
    return middleware[: len(middleware) - len(inner)], tuple(inner)


def enter_hooks(hooks: Sequence[Hook], call: Call) -> OpenHooks:
    """Run hooks up to their ``yield``, and return the generators that :func:`leave_hooks` has to resume.

    If a hook raises, the hooks before it are resumed with its error.
    """
    opened: OpenHooks = []
    try:
        for current_hook in hooks:
            returned = current_hook._around(call)  # noqa: SLF001 - private only for users
            if returned is not None:
                _start_generator(current_hook, returned, opened)
    except BaseException as error:
        leave_hooks(opened, error)
        raise
    return opened


def _start_generator(current_hook: Hook, returned: object, opened: OpenHooks) -> None:
    """Run the generator that a hook has returned up to its ``yield``, and add it to ``opened`` if it gets there."""
    if not isinstance(returned, GeneratorType):
        if isinstance(returned, CoroutineType):
            returned.close()  # Otherwise Python would warn that it was never awaited.
        raise _unexpected(_name_of(current_hook), "returned", returned)
    scope = innermost_scope()
    if _step(returned, None):  # A generator that ends without yielding has nothing to do after the call.
        opened.append(returned)  # Before the check, so that `enter_hooks` resumes this hook too if the check fails.
        # A cancel scope must be left in the task that has entered it, but a hook may later be resumed in another task.
        # So the error below is thrown into the hook right away, which makes the hook leave its scope in this task.
        if innermost_scope() is not scope:
            name = _name_of(current_hook)
            raise RuntimeError(f"the hook {name} yields inside a cancel scope; write an async def (call, proceed)")


def _step(generator: GeneratorType[object, None, object], error: BaseException | None) -> bool:
    """Resume a hook, with ``error`` if there is one. Return True if the hook has yielded, and False if it has ended."""
    try:
        value = generator.send(None) if error is None else generator.throw(error)
    except StopIteration as stop:
        if stop.value is None:
            return False
        raise _unexpected(generator.__qualname__, "returned", stop.value) from None
    finally:
        del error  # its traceback refers to this frame
    if value is not None:
        generator.close()
        raise _unexpected(generator.__qualname__, "yielded", value)
    return True


def _unexpected(name: str, verb: str, value: object) -> TypeError:
    return TypeError(f"the hook {name} {verb} {type(value).__name__} instead of None; to refuse a call, raise an error")


def leave_hooks(opened: OpenHooks, error: BaseException | None = None, deadline: float = math.inf) -> None:
    """Resume hooks with the outcome of their call, the innermost first.

    If a hook raises a different error, the outer hooks get that error, and this function raises it. The original
    ``error`` is not raised here; that is left to the caller. ``deadline`` is the call's deadline, which decides what
    error the hooks get if the call was cancelled. This function empties ``opened``, so no hook is resumed twice.
    """
    if error is not None and _is_cancellation(error):
        cancel_hooks(opened, deadline)  # It calls this function again, with a status in place of the cancellation.
        return
    current_error = error
    traceback = None if error is None else error.__traceback__
    while opened:
        generator = opened.pop()
        try:
            # A hook that swallows the error and ends leaves `current_error` as it is, so it cannot suppress the error.
            if _step(generator, current_error):
                generator.close()
                current_error = RuntimeError(f"the hook {generator.__qualname__} yields more than once")
        except BaseException as raised:  # noqa: BLE001 - it becomes the error of the call
            current_error = raised
    if error is not None:
        # Remove the frames of the hooks from the traceback. `with_traceback` changes the error in place, and works even
        # for a frozen class, which would refuse an assignment to __traceback__.
        error.with_traceback(traceback)
    try:
        if current_error is not None and current_error is not error:
            raise current_error
    finally:
        del current_error  # its traceback refers to this frame


def cancel_hooks(opened: OpenHooks, deadline: float, status: Exception | None = None) -> None:
    """Resume the hooks of a cancelled call with the error ``status``, which they cannot replace.

    By default, the error is ``DeadlineExceeded`` if the deadline has passed, and otherwise ``CallCancelled``.

    Of the errors that the hooks raise, only ``KeyboardInterrupt`` is passed on. A ``StatusError`` is ignored, and any
    other error, even ``SystemExit``, is logged.
    """
    if status is None:
        is_late = trio.lowlevel.in_trio_run() and trio.current_time() >= deadline - _CLOCKS_DIFFER
        status = DeadlineExceeded("the caller's deadline passed") if is_late else CallCancelled("the caller gave up")
    try:
        leave_hooks(opened, status)
    except StatusError:
        pass  # A hook that translates all errors into statuses has done nothing wrong.
    except KeyboardInterrupt:
        raise
    except BaseException:
        log.exception("a hook has failed after its call was cancelled")


def _is_cancellation(error: BaseException) -> bool:
    if isinstance(error, BaseExceptionGroup):
        return all(map(_is_cancellation, error.exceptions))
    # asyncio is not imported for this check. The empty tuple matches nothing.
    asyncio_cancelled = getattr(sys.modules.get("asyncio"), "CancelledError", ())
    return isinstance(error, (trio.Cancelled, GeneratorExit, asyncio_cancelled))
