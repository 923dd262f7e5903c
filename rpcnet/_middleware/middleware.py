"""Middleware: functions that run around a call, in clients and in servers.

A middleware is an ``async def middleware(call, proceed)``. ``await proceed()`` runs the rest of the call: the next
middleware in the list, and finally the handler or, in a client, the remote call. This file defines these types, chains
a list of middleware, and checks the lists that users pass.

The rules of this file:

* A middleware lasts as long as its call, even if the call is a stream.
* A middleware calls ``proceed`` once or not at all. If it does not proceed, it must return a result of its own or raise
  an error. If the results are a stream, it can only raise.
* Errors are passed on unchanged, except that an exception group with a single error is replaced by that error. Such a
  group only comes from a nursery in a middleware, and the caller expects the error itself.

What the author of middleware notices:

* Order on a server. A call first passes ``allow=`` and the server's limits, then the list, then decoding and
  validation, and then reaches the handler. So invalid arguments raise ``InvalidArgument`` inside the middleware: from
  ``proceed()``, at a hook's ``yield``, or when the middleware reads the arguments. A gateway also checks a request
  against the published schema before it makes the call.
* Result. ``proceed()`` returns the result, or None after the last value of a stream. What the middleware returns or
  raises becomes the result or error of the call.
* Copies. Middleware gets its own copy of the arguments. At the server, it also gets a copy of the result or the
  declared error. So middleware may await, or change these values, without affecting the program's objects. Copying
  takes longer than encoding, which is noticeable with thousands of objects. Objects with a ``__del__``, and objects of
  classes that cannot be sent, are not copied.
* Short-circuiting. Call ``proceed()`` at most once, in the middleware's own task. A middleware that does not call
  ``proceed()`` must return a result itself, or raise. If the method returns a stream, such a middleware can only raise.
"""

import inspect
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from typing import Any, Protocol

from rpcnet.errors import ConfigError

NEEDS_ASYNCIO = "__rpcnet_needs_asyncio__"
"""The attribute that marks the wrapper around middleware that is written for asyncio.

Its value is the wrapper itself. ``functools.wraps`` copies attributes, so only the value identifies the real wrapper.
"""
HOOK_FUNCTION = "__rpcnet_hook_function__"
"""The attribute that holds the function of a *hook*: simpler middleware, written as ``def (call)`` with ``@hook``."""
Step = Callable[[], Awaitable[Any]]
"""A middleware whose arguments are already bound."""


class Proceed(Protocol):
    """The second argument of a middleware: ``await proceed()`` runs the rest of the call, once."""

    async def __call__(self) -> Any:
        """Run the rest and return its result; None if the results are a stream, after the last of them."""


class Call(ABC):
    """A call as middleware sees it, in a client or a server."""

    @property
    @abstractmethod
    def method(self) -> str:
        """The method that is called, ``"service.method"``."""

    @property
    @abstractmethod
    def arguments(self) -> Mapping[str, object]:
        """The arguments by name, except for a stream and for the arguments that the caller omitted."""

    @property
    @abstractmethod
    def metadata(self) -> Mapping[str, str]:
        """The string keys and values that are sent with the call."""

    @property
    @abstractmethod
    def deadline(self) -> float:
        """The caller's deadline, in Trio time; infinity if there is none."""

    async def _hand_over(self, run: Callable[[Step], Awaitable[Any]], step: Step) -> Any:
        """Await ``run(step)``, which runs a middleware in an asyncio task, and return the result.

        A server's call overrides this method, to copy the outcome before it leaves that task.
        """
        return await run(step)

    def __repr__(self) -> str:
        """Return the name of the method."""
        return f"<rpcnet.{type(self).__name__} of {self.method}>"


class Middleware[C: Call](Protocol):
    """An async function that runs around calls.

    ``result = await proceed()`` runs the rest: the next middleware and finally the handler or, in a client, the call
    itself. It returns the result; None if the results are a stream, after the last of them. The middleware's return
    value is the result of the call, and an exception that it raises is the error of the call. It proceeds once, in its
    own task, or not at all.
    """

    async def __call__(self, call: C, proceed: Proceed, /) -> Any:
        """Run around one call and return its result."""


def chained[C: Call](middleware: Sequence[Middleware[C]], call: C, innermost: Proceed) -> Proceed:
    """Return a function that runs a call through middleware, the outermost first."""
    return _Rest(middleware, call, innermost).proceed


class _Rest:
    """The rest of a call: the middleware that has not run yet, and the innermost function that it surrounds."""

    __slots__ = ("_call", "_innermost", "_is_used", "_middleware")

    def __init__(self, middleware: Sequence[Middleware[Any]], call: Call, innermost: Proceed) -> None:
        self._middleware = middleware
        self._call = call
        self._innermost = innermost
        self._is_used = False

    async def proceed(self) -> Any:
        """Run the next middleware, which gets the rest after itself as its ``proceed``; or else the innermost step."""
        if self._is_used:
            raise RuntimeError("a middleware can proceed once")
        self._is_used = True
        if not self._middleware:
            return await self._innermost()
        return await self._middleware[0](self._call, _Rest(self._middleware[1:], self._call, self._innermost).proceed)


def check_middleware[C: Call](
    middleware: Iterable[Middleware[C]], name: str = "middleware"
) -> tuple[Middleware[C], ...]:
    """Return middleware as a tuple, after checking it.

    Args:
        middleware: the value of the setting.
        name: the name of the setting.

    Raises:
        ConfigError: the value is not a sequence of functions, or one of the functions would fail every call.
    """
    if callable(middleware) or not isinstance(middleware, Iterable):
        raise ConfigError(f"{name} = {middleware!r}: must be a list of async functions (call, proceed)")
    layers = tuple(middleware)
    for index, layer in enumerate(layers):
        if not callable(layer):
            raise ConfigError(f"{name}[{index}] = {layer!r}: must be an async function (call, proceed)")
        _check_signature(layer, f"{name}[{index}]")
    return layers


def _check_signature(layer: Any, where: str) -> None:
    """Reject a hook that does not take ``(call)``, and other middleware that does not take ``(call, proceed)``."""
    if hasattr(type(layer), HOOK_FUNCTION):  # It was made by `@hook`, so check the user's function inside it.
        function = getattr(layer, HOOK_FUNCTION)
        is_valid = _takes(function, 1) and not inspect.isclass(function)
    else:
        # The wrapper for asyncio middleware always has the right signature, so check the function inside it.
        is_asyncio_wrapper = getattr(layer, NEEDS_ASYNCIO, None) is layer
        function = layer.__wrapped__ if is_asyncio_wrapper else layer
        is_valid = _takes(function, 2) and not inspect.isasyncgenfunction(function)
    if not is_valid:
        name = getattr(function, "__qualname__", type(function).__name__)  # A repr could reveal a token.
        raise ConfigError(
            f"{where} = {name}: must be an async def (call, proceed) that returns, or a plain def (call) with "
            "@rpcnet.hook; for a class or its method, create an object first"
        )


def _takes(function: Callable[..., object], count: int) -> bool:
    """Return whether a function accepts ``count`` positional arguments; True if its signature cannot be read."""
    try:
        signature = inspect.signature(function, follow_wrapped=False)  # A decorator may add arguments.
    except TypeError, ValueError, NameError:  # The function is written in C, or has lazy annotations.
        return True
    try:
        signature.bind(*range(count))
    except TypeError:
        return False
    return True


def sole_error(error: BaseException) -> BaseException:
    """Return the only error in a group, however deeply nested; any other error is returned unchanged."""
    inner = error
    while isinstance(inner, BaseExceptionGroup) and len(inner.exceptions) == 1:
        inner = inner.exceptions[0]
    return error if isinstance(inner, BaseExceptionGroup) else inner
