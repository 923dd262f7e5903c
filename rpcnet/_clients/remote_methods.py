"""References to remote methods: resolves a function that the application passes, such as ``Hashing.digest``.

The rules of this file:

* A method is named by its class, ``Hashing.digest``, or by a stub, ``node.stub(Hashing).digest``. A class only
  determines what is called, and the code that calls it chooses the nodes. A stub's method determines both.
* Selectors are combined: both the one given for the call and that of the stub must match.
* Arguments are checked where the method is named, so that the traceback shows the line with the mistake.
"""

from __future__ import annotations

import types
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import AbstractAsyncContextManager
from typing import Any, ParamSpec, Protocol, TypeAlias, TypeVar

import attrs

from rpcnet.config import RpcConfig
from rpcnet.errors import ConfigError
from rpcnet.selectors import Selector
from rpcnet.service import Shape, contract_of_method

from .caller import Caller
from .one_peer import OnePeerCaller
from .stubs import MADE_OF, caller_of
from .targets import Target

_P = ParamSpec("_P")
_T_co = TypeVar("_T_co", covariant=True)

StubMaker: TypeAlias = Callable[[type], object]
"""Makes the stub of a service, given its class."""


class NamedByClass(Protocol[_P, _T_co]):
    """The type of ``Hashing.digest`` for type checkers, if it is awaited.

    The first parameter is called ``self``, which distinguishes it from a stub's method, where the first one is an
    argument.
    """

    def __call__(this, self: Any, *args: _P.args, **kwargs: _P.kwargs) -> Coroutine[Any, Any, _T_co]:  # noqa: N805
        """Call it."""


class StreamNamedByClass(Protocol[_P, _T_co]):
    """The type of ``Feed.news`` for type checkers, if its result is a stream."""

    def __call__(
        this,  # noqa: N805
        self: Any,
        *args: _P.args,
        **kwargs: _P.kwargs,
    ) -> AbstractAsyncContextManager[AsyncIterator[_T_co]]:
        """Call it."""


@attrs.frozen(eq=False)
class RemoteMethod:
    """A method of a stub, with the settings of the stub."""

    caller: Caller[Any]
    """Chooses the peer."""
    target: Target
    """What is called, and where."""
    config: RpcConfig
    """Limits."""
    call: Callable[..., Any] = attrs.field(init=False)
    """Makes the call, as the stub does."""

    @call.default
    def _make_call(self) -> Callable[..., Any]:
        return caller_of(self.caller, self.target, self.config)

    @property
    def name(self) -> str:
        """The full name, ``"service.method"``."""
        return self.target.full_name

    @property
    def has_layers(self) -> bool:
        """Whether a call needs :attr:`call`, because of middleware, hedging, a timeout or streams."""
        return self.caller.has_layers(self.target)

    def narrowed(self, where: Selector) -> RemoteMethod:
        """Return the method restricted to nodes that match another selector as well.

        Raises:
            ConfigError: it is a method of a single server, where a selector has no meaning.
        """
        if not where.terms:
            return self
        if isinstance(self.caller, OnePeerCaller):
            raise ConfigError(f"where = {str(where)!r}: {self.name} is called through a connection with one server")
        both = Selector(self.target.where.terms + where.terms)
        return attrs.evolve(self, target=attrs.evolve(self.target, where=both))

    def check_unary(self) -> None:
        """Check that the method has no streams.

        Raises:
            ConfigError: it has one.
        """
        shape = self.target.shape
        if shape is not Shape.UNARY:
            raise ConfigError(f"{self.name} is {shape.value}: this requires a method without streams")


def remote_method(method: object, stub_of: StubMaker | None = None) -> RemoteMethod:
    """Return the remote method for a function that the application passes.

    Args:
        method: the method of a stub or, with ``stub_of``, of a service class.
        stub_of: makes the stub for a method of a service class.

    Raises:
        ConfigError: it is neither; the message says what it is, and what to pass instead.
    """
    made_of = getattr(method, MADE_OF, None)
    if made_of is not None:
        return RemoteMethod(*made_of)
    if isinstance(method, types.MethodType):
        name = method.__qualname__
        raise ConfigError(f"{name} is a method of a local object: pass the method of the class, or of a stub")
    if not isinstance(method, types.FunctionType):
        raise ConfigError(f"method = {method!r:.100}: must be a method of a service, as in Hashing.digest")
    contract = contract_of_method(method)
    if stub_of is None:
        raise ConfigError(
            f"{method.__qualname__} does not say which nodes to call: pass the method of a stub, as in stub.method"
        )
    return remote_method(getattr(stub_of(contract), method.__name__))
