"""Hooks: middleware that neither waits nor gets the result, so that a call needs no task and no copy for it.

The rules of this file:

* A hook runs in the thread of the event loop, in no particular task. One that has yielded is resumed exactly once.
* The error of the call is raised at the ``yield``. A hook can replace it, but not suppress it.
* A cancellation arrives as a status, and cannot be replaced.
* A hook that returns or yields a value fails its call, because its author may have meant to refuse that.
* A hook is also ordinary middleware, so the order of a list always holds.
"""

from __future__ import annotations

import inspect
import logging
import math
import sys
from collections.abc import Callable, Iterator, Sequence
from itertools import takewhile
from types import CoroutineType, FunctionType, GeneratorType, MethodType
from typing import Any, TypeAlias, TypeVar, overload

import trio

from rpcnet._util.trio_internals import innermost_scope
from rpcnet.errors import CallCancelled, ConfigError, DeadlineExceeded, StatusError

from .middleware import NEEDS_ASYNCIO, Call, Middleware, Proceed

log = logging.getLogger("rpcnet.rpc")
C = TypeVar("C", bound=Call)
OpenHooks: TypeAlias = list["GeneratorType[object, None, object]"]
"""The hooks of a call that have yielded, the outermost first."""
_CLOCKS_DIFFER = 0.002
"""By so many seconds, asyncio may cancel a call before its deadline."""


class Hook:
    """The base of hooks. A subclass with its own ``__call__`` is ordinary middleware."""

    def _around(self, call: Any, /) -> Iterator[None] | None:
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
def hook(function: Callable[[C], Iterator[None] | None], /) -> Middleware[C]: ...
@overload
def hook(function: Callable[[Any, C], Iterator[None] | None], /) -> Middleware[C]: ...
def hook(function: Callable[..., Iterator[None] | None], /) -> Middleware[Any]:
    """Make middleware from a plain function that runs before a call, or from a generator that yields once around it.

    The function or method gets the call, and refuses it by raising. It runs in the event loop, so it must not block.
    The error of the call is raised at the ``yield``; the result is not available. In return, a hook costs neither a
    task nor a copy of a value.

    Raises:
        ConfigError: the argument is async, or is not a function.
    """
    given: object = function
    if isinstance(given, Hook) and is_hook(given):
        return given
    if not callable(given) or _is_async(given) or _is_async(type(given).__call__):
        raise ConfigError(f"hook: {given!r}: must be a plain def (call); to wait, write an async def (call, proceed)")
    return _FunctionHook(function)


def _is_async(function: object) -> bool:
    return inspect.iscoroutinefunction(function) or inspect.isasyncgenfunction(function)


class _FunctionHook(Hook):
    def __init__(self, function: Callable[..., Iterator[None] | None]) -> None:
        vars(self).update(_around=function, __module__=getattr(function, "__module__", __name__))
        self.__doc__ = function.__doc__

    @property
    def __rpcnet_hook_function__(self) -> object:
        """See ``HOOK_FUNCTION``. Unlike an attribute, it is not copied to a wrapper."""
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
        """Pickle by name if the hook has taken the name of its function; blocking clients can be pickled."""
        name = _name_of(self)
        return name if getattr(sys.modules.get(self.__module__), name, None) is self else (hook, (self._around,))


def _name_of(each: Hook) -> str:
    function = each._around  # noqa: SLF001 - private only for users
    return getattr(function, "__qualname__", type(function).__name__)  # a repr could show a token


def is_hook(middleware: object) -> bool:
    """Return whether middleware is nothing but a hook. A wrapper around one is not."""
    return type(middleware).__call__ is Hook.__call__


def leading_hooks(middleware: Sequence[Any]) -> tuple[Hook, ...]:
    """Return the hooks at the start of a list of middleware."""
    return tuple(takewhile(is_hook, middleware))


def split_for_asyncio(middleware: Sequence[Middleware[C]]) -> tuple[Sequence[Middleware[C]], Sequence[Middleware[C]]]:
    """Return the middleware that needs Trio or is outside of such, and the rest as an asyncio task runs it."""
    inner: list[Middleware[C]] = []
    for each in reversed(middleware):
        if getattr(each, NEEDS_ASYNCIO, None) is each:  # a decorator copies the attribute, but may use Trio
            inner.insert(0, each.__wrapped__)
        elif is_hook(each):
            inner.insert(0, each)
        else:
            break
    return middleware[: len(middleware) - len(inner)], tuple(inner)


def enter_hooks(hooks: Sequence[Hook], call: Call) -> OpenHooks:
    """Run hooks up to their ``yield``. If one raises, those before it are left with its error."""
    opened: OpenHooks = []
    try:
        for each in hooks:
            if (returned := each._around(call)) is not None:  # noqa: SLF001 - private only for users
                _open(each, returned, opened)
    except BaseException as error:
        leave_hooks(opened, error)
        raise
    return opened


def _open(each: Hook, returned: object, opened: OpenHooks) -> None:
    if not isinstance(returned, GeneratorType):
        if isinstance(returned, CoroutineType):
            returned.close()
        raise _unexpected(_name_of(each), "returned", returned)
    scope = innermost_scope()
    if _step(returned, None):
        opened.append(returned)
        if innermost_scope() is not scope:
            name = _name_of(each)
            raise RuntimeError(f"the hook {name} yields inside a cancel scope; write an async def (call, proceed)")


def _step(generator: GeneratorType[object, None, object], error: BaseException | None) -> bool:
    """Run a hook until it yields or ends, and return whether it has yielded."""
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
    """Resume hooks with the outcome of their call, the innermost first. If an error replaces it, raise that."""
    if error is not None and _is_cancellation(error):
        cancel_hooks(opened, deadline)
        return
    latest = error
    traceback = None if error is None else error.__traceback__
    while opened:
        generator = opened.pop()
        try:
            if _step(generator, latest):
                generator.close()
                latest = RuntimeError(f"the hook {generator.__qualname__} yields more than once")
        except BaseException as raised:  # noqa: BLE001 - it becomes the error of the call
            latest = raised
    if error is not None:
        error.with_traceback(traceback)  # without the frames of hooks; a frozen class would refuse an assignment
    try:
        if latest is not None and latest is not error:
            raise latest
    finally:
        del latest  # its traceback refers to this frame


def cancel_hooks(opened: OpenHooks, deadline: float, status: Exception | None = None) -> None:
    """Resume the hooks of a cancelled call with a status that they cannot replace; by default, the deadline decides."""
    if status is None:
        is_late = trio.lowlevel.in_trio_run() and trio.current_time() >= deadline - _CLOCKS_DIFFER
        status = DeadlineExceeded("the caller's deadline passed") if is_late else CallCancelled("the caller gave up")
    try:
        leave_hooks(opened, status)
    except StatusError:
        pass  # a hook that translates all errors has done nothing wrong
    except KeyboardInterrupt:
        raise
    except BaseException:
        log.exception("a hook has failed after its call was cancelled")


def _is_cancellation(error: BaseException) -> bool:
    if isinstance(error, BaseExceptionGroup):
        return all(map(_is_cancellation, error.exceptions))
    return isinstance(error, (trio.Cancelled, GeneratorExit, getattr(sys.modules.get("asyncio"), "CancelledError", ())))
