"""Resolves the methods that the application passes to ``scatter`` or to a cluster nursery, such as ``Hashing.digest``.

The rules of this file:

* A method can be named by its class, ``Hashing.digest``, or by a stub, ``node.stub(Hashing).digest``. The first form
  only says what to call, and the code that gets it chooses the nodes. A stub's method determines the nodes too.
* If both the call and the stub have a selector, a node must match both.
* Arguments are checked where the method is named, so that the traceback shows the line with the mistake.
"""

from __future__ import annotations

import inspect
import types
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import AbstractAsyncContextManager
from typing import Any, Protocol, TypeAlias

from rpcnet.errors import ConfigError
from rpcnet.services import contract_of_method

from .stubs import RemoteMethod

StubMaker: TypeAlias = Callable[[type], object]
"""Makes the stub of a service, given its class."""


class NamedByClass[**P, T](Protocol):
    """The type of ``Hashing.digest`` for type checkers, if it is awaited.

    The first parameter is named ``self``. That distinguishes such a function from a stub's method, whose first
    parameter is an ordinary argument.
    """

    def __call__(this, self: Any, *args: P.args, **kwargs: P.kwargs) -> Coroutine[Any, Any, T]:  # noqa: N805
        """Call it."""


class StreamNamedByClass[**P, T](Protocol):
    """The type of ``Feed.news`` for type checkers, if its result is a stream."""

    def __call__(
        this,  # noqa: N805
        self: Any,
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> AbstractAsyncContextManager[AsyncIterator[T]]:
        """Call it."""


def remote_method(method: object, stub_of: StubMaker | None = None) -> RemoteMethod:
    """Return the remote method for a function that the application passes.

    Args:
        method: the method of a stub or, with ``stub_of``, of a service class.
        stub_of: makes the stub for a method of a service class.

    Raises:
        ConfigError: it is neither kind of method. The message says what it is, and what to pass instead.
    """
    if isinstance(method, RemoteMethod):
        return method
    if isinstance(method, types.MethodType):
        name = method.__qualname__
        raise ConfigError(f"{name} is a method of a local object: pass the method of the class, or of a stub")
    if not isinstance(method, types.FunctionType):
        raise ConfigError(f"method = {method!r:.100}: must be a method of a service, as in Hashing.digest")
    if isinstance(inner := inspect.unwrap(method), RemoteMethod):
        raise ConfigError(f"a wrapper around {inner.name} would not run: pass the stub's method, and use middleware")
    contract = contract_of_method(method)
    if stub_of is None:
        raise ConfigError(
            f"{method.__qualname__} does not say which nodes to call: pass the method of a stub, as in stub.method"
        )
    return remote_method(getattr(stub_of(contract), method.__name__))
