"""The decorators ``@rpcnet.service`` and ``@rpcnet.rpc``, which turn a class into a service.

The decorated class is the *contract* of the service: its marked methods and their annotations say what callers may
send and what they get back. The decorators work in two steps. ``@rpc`` stores its options on the function, as a *mark*.
``@service`` then finds the marked methods, checks them with the help of ``_services/signatures.py``, and stores a
:class:`ServiceDefinition` on the class. Stubs and servers get that definition from :func:`definition_of`.

A *local call* is a call on the service object itself. It looks like a call on a stub: a plain ``def`` is awaited, and a
method that returns a stream is entered with ``async with``. For that, a method gets up to two wrappers, in this order:

1. ``awaitable(function)`` wraps an ``async def`` that another decorator has hidden behind a plain ``def``, and makes it
   async again. Any other function is returned as it is.
2. ``direct(function)`` adds the *wrapper for local calls*. An ``async def`` with a single result is returned as it is.
   ``written(wrapper)`` removes this wrapper, so ``written(function) is function`` means that there is none.

``@rpc`` applies both. An override without ``@rpc`` gets them later: both from ``@service`` if its class is decorated,
and otherwise only the first, from :func:`definition_of`.

The rules of this file:

* No further decorator may be put on top of the wrapper for local calls. ``is_covered`` detects such a decorator.
* Anything unsupported is rejected when the class is defined, not at the first call. The error names the class, the
  method and the parameter.
* A subclass of a decorated class, protocol or abstract class serves the inherited contract, and may implement each
  method in its own way (``def``, ``async def``, ...). If the subclass is decorated too, it has a contract of its own,
  which consists of the inherited methods and its own.
* The option ``allow``, which restricts the callers, can only become stricter: an override, decorated or not, cannot
  open a method to more callers.
"""

from __future__ import annotations

import functools
import logging
import types
from collections.abc import AsyncIterable, AsyncIterator, Callable, Coroutine, Iterator, Sequence
from contextlib import AbstractAsyncContextManager
from typing import Any, Literal, Protocol, TypeAlias, TypeVar, overload
from weakref import WeakSet

import attrs
import msgspec

from ._services.batched import batching_of
from ._services.binding import by_position
from ._services.decorators import awaitable, hidden_functions
from ._services.definitions import (
    BUILTIN_PREFIX,
    Kind,
    MethodDefinition,
    Parameter,
    Requirement,
    ServiceDefinition,
    Shape,
    asyncio_services,
    declared_services,
    service_functions,
)
from ._services.direct import direct, is_covered, written
from ._services.loaded import LOADER
from ._services.periodic import periodic_methods
from ._services.plain_lifetime import count_entries
from ._services.scopes import names_in
from ._services.signatures import Mark, both, check_name, check_override, define, is_ours
from ._util.checks import check_whole, is_number
from .errors import ApplicationError, ConfigError
from .selectors import Selector

__all__ = [
    "BUILTIN_PREFIX",
    "Kind",
    "MethodDefinition",
    "Parameter",
    "Requirement",
    "ServiceDefinition",
    "Shape",
    "contract_of_method",
    "definition_of",
    "implementation_of",
    "rpc",
    "service",
]

R = TypeVar("R")
_Stream: TypeAlias = AbstractAsyncContextManager[AsyncIterator[R]]

_MARK = "__rpcnet_rpc__"
"""The attribute of a method that holds its ``Mark``: the options of ``@rpc``."""
_DEFINITION = "__rpcnet_service__"
"""The attribute of a decorated class that holds its ``ServiceDefinition``. Subclasses inherit it."""
_SERVED = "__rpcnet_served__"
"""The attribute of an undecorated subclass that caches its definition, adjusted to its overrides."""
_CONTRACTS = "__rpcnet_contracts__"
"""The attribute of a method that holds the decorated classes to which the method belongs."""
_MAX_CONCURRENCY = 1_000_000


# The overloads go from specific to general: an async generator is also a function that returns something.


class _Decorator(Protocol):
    """How ``@rpc(...)`` changes the type of a method."""

    @overload
    def __call__[**P, R](  # type: ignore[overload-overlap]
        self, method: Callable[P, AsyncIterable[R]], /
    ) -> Callable[P, _Stream[R]]: ...
    @overload
    def __call__[**P, R](  # type: ignore[overload-overlap]
        self, method: Callable[P, Coroutine[Any, Any, AsyncIterable[R]]], /
    ) -> Callable[P, _Stream[R]]: ...
    @overload
    def __call__[**P, R](  # type: ignore[overload-overlap]
        self, method: Callable[P, Iterator[R]], /
    ) -> Callable[P, _Stream[R]]: ...
    @overload
    def __call__[**P, R](
        self, method: Callable[P, Coroutine[Any, Any, R]], /
    ) -> Callable[P, Coroutine[Any, Any, R]]: ...
    @overload
    def __call__[**P, R](self, method: Callable[P, R], /) -> Callable[P, Coroutine[Any, Any, R]]: ...


class _AsyncioDecorator(Protocol):
    """How ``@rpc(asyncio=True)`` changes the type of a method."""

    def __call__[**P, R](
        self, method: Callable[P, Coroutine[Any, Any, R]], /
    ) -> Callable[P, Coroutine[Any, Any, R]]: ...


@overload
def rpc[**P, R](  # type: ignore[overload-overlap]
    method: Callable[P, AsyncIterable[R]], /
) -> Callable[P, _Stream[R]]: ...
@overload
def rpc[**P, R](  # type: ignore[overload-overlap]
    method: Callable[P, Coroutine[Any, Any, AsyncIterable[R]]], /
) -> Callable[P, _Stream[R]]: ...
@overload
def rpc[**P, R](  # type: ignore[overload-overlap]
    method: Callable[P, Iterator[R]], /
) -> Callable[P, _Stream[R]]: ...
@overload
def rpc[**P, R](method: Callable[P, Coroutine[Any, Any, R]], /) -> Callable[P, Coroutine[Any, Any, R]]: ...
@overload
def rpc[**P, R](method: Callable[P, R], /) -> Callable[P, Coroutine[Any, Any, R]]: ...
@overload
def rpc(
    *,
    idempotent: bool = False,
    raises: Sequence[type[ApplicationError]] = (),
    asyncio: Literal[False] | None = None,
    allow: str | Selector | None = None,
    key: str | None = None,
    spill_over: float | None = None,
    end_if_moved: bool | None = None,
    concurrency: int | None = None,
    timeout: float | None = None,
) -> _Decorator: ...
@overload
def rpc(
    *,
    idempotent: bool = False,
    raises: Sequence[type[ApplicationError]] = (),
    asyncio: Literal[True],
    allow: str | Selector | None = None,
    key: str | None = None,
    spill_over: float | None = None,
    end_if_moved: bool | None = None,
    concurrency: int | None = None,
    timeout: float | None = None,
) -> _AsyncioDecorator: ...


def rpc(
    method: Callable[..., Any] | None = None,
    /,
    *,
    idempotent: bool = False,
    raises: Sequence[type[ApplicationError]] = (),
    asyncio: bool | None = None,
    allow: str | Selector | None = None,
    key: str | None = None,
    spill_over: float | None = None,
    end_if_moved: bool | None = None,
    concurrency: int | None = None,
    timeout: float | None = None,
) -> Callable[..., Any]:
    """Mark a method of a service as callable from other nodes.

    Used as ``@rpc`` or as ``@rpc(idempotent=True)``. Without an annotation, a value must be plain data.

    ==============================================  =================================================================
    definition                                      call
    ==============================================  =================================================================
    ``async def f(self, n: int) -> int``            ``await stub.f(7)``
    ``def f(self, n: int) -> int``                  ``await stub.f(7)``; it runs in a thread
    ``async def f(self) -> AsyncIterator[int]``     ``async with stub.f() as values: async for value in values: ...``
    ``def f(self) -> Iterator[int]``                the same; it runs in a thread
    ``async def f(self, n: AsyncIterator[int])``    ``await stub.f(any_iterable)``, async or not
    ``def f(self, n: Iterator[int])``               the same; it runs in a thread
    ==============================================  =================================================================

    A stream is an async generator, or a function, ``async`` or not, that returns an async iterator. In a thread, it is
    a generator, or a function that returns an iterator. Callers see no difference. The method is called in the same way
    on the service object itself; nothing is converted or sent then. But if code in a thread, such as a plain handler,
    calls a plain ``def`` of the object, the method runs immediately and returns its result. A method with
    ``asyncio=True`` is not wrapped: called on the object itself, it needs an asyncio loop.

    Args:
        method: the method.
        idempotent: whether running the method twice is harmless, so that a call with an unknown outcome may be retried.
        raises: the :class:`ApplicationError` classes that callers can catch; their names must differ.
        asyncio: whether this one method, an ``async def`` without streams, runs in an asyncio task. For a whole
            service, use the flag of :func:`service`. In such a service, False only logs a warning.
        allow: a selector over the tags of the members that may call; other callers get ``PermissionDenied``.
        key: the name of a parameter, or of a field as in ``"order.customer"``. Calls with the same value there go to
            the same process, the key's owner. While the owner is alive and reachable, they never run elsewhere.
        spill_over: by how many calls the owner of a key may exceed twice the average of the other owners, before calls
            go to the next owner, which lacks the key's state. By default they never do. 8 suits a cache.
        end_if_moved: whether a call ends with ``Unavailable`` when its key gets another node or worker process, so that
            a subscriber can call again. A stream of results whose key never spills over must say True or False.
        concurrency: how many calls of the method may run concurrently in each process. Further calls wait at their
            callers until some node can start them. It is not a part of the contract, so an override may change it.
        timeout: seconds that the handler may run; waiting for a slot, a thread or a batch does not count. It is then
            cancelled, and the caller gets ``DeadlineExceeded``. An override may change this too.

    Raises:
        ConfigError: the decorated object is not a plain function, or an option is invalid.
    """
    mark = functools.partial(_mark, idempotent=idempotent, raises=raises, asyncio=asyncio, allow=allow)
    mark = functools.partial(mark, key=key, spill_over=spill_over, end_if_moved=end_if_moved)
    mark = functools.partial(mark, concurrency=concurrency, timeout=timeout)
    return mark if method is None else mark(method)


def _mark(
    method: object,
    *,
    idempotent: bool,
    raises: Any,
    asyncio: bool | None,
    allow: Any,
    key: Any,
    spill_over: Any,
    end_if_moved: bool | None,
    concurrency: Any,
    timeout: Any,
) -> Callable[..., Any]:
    """Check the options of ``@rpc``, store them on the method, and return the function that replaces the method."""
    if not isinstance(method, types.FunctionType):
        raise ConfigError(f"rpc: {method!r} is not a method written with def")
    name = method.__qualname__
    if hasattr(method, LOADER):
        raise ConfigError(f"{name}: @loaded must be its only decorator of rpcnet")
    declines_asyncio = asyncio is False  # As opposed to None, which means that the option was not given.
    if asyncio is None:
        asyncio = False
    flags = {"idempotent": idempotent, "asyncio": asyncio}
    if end_if_moved is not None:
        flags["end_if_moved"] = end_if_moved
    for option, value in flags.items():
        if not isinstance(value, bool):
            raise ConfigError(f"rpc: {option} = {value!r} of {name}: must be True or False")
    if not isinstance(raises, (list, tuple)) or not all(map(_is_declarable, raises)):
        raise ConfigError(f"rpc: raises = {raises!r} of {name}: must be a list of subclasses of ApplicationError")
    try:
        selector = None if allow is None else Selector.parse(allow)
    except ConfigError as error:
        raise ConfigError(f"rpc: allow of {name}: {error}") from None
    if concurrency is not None:
        check_whole(f"rpc: {name}: concurrency", concurrency, 1, _MAX_CONCURRENCY)
    if timeout is not None and not (is_number(timeout) and timeout > 0):
        raise ConfigError(f"rpc: {name}: timeout = {timeout!r}: must be a positive number of seconds, or None")
    if timeout is not None:
        timeout = float(timeout)
    mark = Mark(
        idempotent,
        tuple(raises),
        asyncio,
        selector,
        key,
        spill_over,
        declines_asyncio,
        concurrency,
        timeout,
        end_if_moved,
    )
    setattr(method, _MARK, mark)
    # `awaitable` may run another decorator's plain `def` in a thread of Trio, unless the method runs under asyncio.
    return direct(awaitable(method, asyncio=asyncio))


def _is_declarable(error: object) -> bool:
    return isinstance(error, type) and issubclass(error, ApplicationError) and error is not ApplicationError


@overload
def service[C: type[Any]](cls: C, /) -> C: ...


@overload
def service[C: type[Any]](
    *,
    name: str | None = None,
    version: int = 1,
    asyncio: bool | None = None,
    enter: bool | None = None,
    concurrency: int | None = None,
) -> Callable[[C], C]: ...


def service(
    cls: Any = None,
    /,
    *,
    name: str | None = None,
    version: int = 1,
    asyncio: bool | None = None,
    enter: bool | None = None,
    concurrency: int | None = None,
) -> Any:
    """Declare a class, a protocol or an abstract class as the contract of a service.

    Used as ``@service`` or as ``@service(name=..., version=...)``. It returns the same class, with the new attribute
    ``__rpcnet_service__``.

    Without ``enter=``, the node does not call ``__enter__`` if a method or its decorator uses ``with self``, or if the
    program has already entered the object. It misses a ``with`` in a helper function, and an ``__enter__`` that only a
    subclass has. If an object has both ``__aenter__`` and ``__enter__``, the node only calls ``__aenter__``.

    The implementation only needs to repeat ``@rpcnet.rpc`` for type checkers, on the methods whose type the decorator
    changes: a method that returns a stream, and a plain ``def``.

    Args:
        cls: the class, with at least one method marked with :func:`rpc` or :func:`rpcnet.periodic`.
        name: the name that nodes advertise; default the name of the class.
        version: the version of the contract, from 1.
        asyncio: whether the service is written for asyncio: its ``async def`` methods, ``__aenter__`` and ``__aexit__``
            then run in asyncio tasks. Callers see no difference. By default as in the base class, and otherwise False.
        enter: whether the node enters a service object that is a context manager. By default as in the base class. If
            no class sets it, the node enters the object, with one exception: the object has no ``__aenter__``, and the
            application seems to call its ``__enter__`` itself.
        concurrency: how many calls of all its methods together may run concurrently in each process. Further calls
            wait at their callers until some node can start them. By default as in the base class, and otherwise
            unlimited. Periodic methods do not count, and batched ones are not allowed.

    Raises:
        ConfigError: a name, a signature or an annotation is not supported; the message names the class, method,
            parameter and rule.
    """
    declare = functools.partial(
        _declare, name=name, version=version, asyncio=asyncio, enter=enter, concurrency=concurrency
    )
    return declare if cls is None else declare(cls)


def _declare(cls: Any, *, name: str | None, version: Any, asyncio: Any, enter: Any, concurrency: Any) -> type:
    """Do the work of ``@service``: build the definition of a class, store it on the class, and return the class."""
    if not isinstance(cls, type):
        raise ConfigError(f"service: {cls!r} is not a class")
    service_name = cls.__name__ if name is None else name
    is_builtin = is_ours(cls) and service_name == f"{BUILTIN_PREFIX}{cls.__name__}"
    if not is_builtin:  # Only the names of built-in services may contain a dot.
        check_name(service_name, f"service {cls.__name__}: name")
    check_whole(f"service {cls.__name__}: version", version, 1)
    if is_builtin and _DEFINITION not in vars(cls):
        _declare_later(cls, service_name, version)
        return cls

    # An option that is not given is inherited from a decorated base class, if there is one.
    inherited = None if is_builtin else getattr(cls, _DEFINITION, None)
    if asyncio is None:
        asyncio = getattr(inherited, "asyncio", False)
    if not isinstance(asyncio, bool):
        raise ConfigError(f"service {cls.__name__}: asyncio = {asyncio!r}: must be True or False")
    if enter is None:
        enter = getattr(inherited, "enter", None)
    elif not isinstance(enter, bool):
        raise ConfigError(f"service {cls.__name__}: enter = {enter!r}: must be True or False")
    if concurrency is None:
        concurrency = getattr(inherited, "concurrency", None)

    # Read and check the methods.
    marks = _marked_methods(cls)
    functions = {method: _make_awaitable(cls, method, asyncio=mark.asyncio) for method, mark in marks.items()}
    periodic = periodic_methods(cls, service_name, marks, asyncio=asyncio)
    if not marks and not periodic:
        raise ConfigError(f"service {cls.__name__}: no method is marked with @rpcnet.rpc")
    names = names_in(cls)  # Further names that annotations may use, such as nested classes.
    methods = {
        method: define(cls, service_name, method, functions[method], marks[method], names) for method in sorted(marks)
    }
    methods = _with_service_concurrency(cls, methods, concurrency)

    # Prepare the class for use, and register it.
    for method, definition in methods.items():
        _adopt_method(cls, functions[method], definition)
    count_entries(cls)  # So that a node can tell whether the application has entered an object itself.
    # Remember all functions of this class. A node warns of a marked function that is in no service class.
    members = vars(cls).copy().values()
    service_functions.update(written(member) for member in members if type(member) is types.FunctionType)
    if asyncio:
        methods = _under_asyncio(cls, methods)
        asyncio_services.add(cls)
    declared = ServiceDefinition(
        service_name, version, types.MappingProxyType(methods), cls, asyncio, enter, periodic, concurrency=concurrency
    )
    setattr(cls, _DEFINITION, declared)
    declared_services.add(cls)
    return cls


def _declare_later(cls: type, name: str, version: int) -> None:
    """Postpone the work of ``@service`` for a built-in contract, because most processes never need its definition."""
    setattr(cls, _DEFINITION, _LateDefinition(cls, name, version))
    for method in _marked_methods(cls):
        vars(getattr(cls, method)).setdefault(_CONTRACTS, WeakSet()).add(cls)


class _LateDefinition:
    """A descriptor that replaces itself with the definition of a built-in contract when it is first read."""

    def __init__(self, contract: type, name: str, version: int) -> None:
        self._contract = contract
        self._name = name
        self._version = version

    def __get__(self, instance: object, owner: type | None = None) -> ServiceDefinition:
        _declare(self._contract, name=self._name, version=self._version, asyncio=None, enter=None, concurrency=None)
        return definition_of(self._contract)


def _adopt_method(cls: type, function: Callable[..., Any], method: MethodDefinition) -> None:
    """Prepare a method of a decorated class for local calls, and record on the method that it belongs to the class."""
    if written(function) is function:  # The function has no wrapper for local calls.
        # For example, a subclass overrides a method with a plain `def`, and omits @rpc. Callers still await that
        # method, so it gets its wrapper here. `direct` returns the function itself if it needs none.
        wrapper = direct(function, streams=method.shape.streams_results)
        if wrapper is not function:
            setattr(cls, method.name, wrapper)
    # `contract_of_method` reads this set. A class that inherits the method adds itself to the same set.
    vars(getattr(cls, method.name)).setdefault(_CONTRACTS, WeakSet()).add(cls)


def _with_service_concurrency(
    cls: type, methods: dict[str, MethodDefinition], slots: int | None
) -> dict[str, MethodDefinition]:
    """Apply ``@service(concurrency=slots)``: all methods share these slots, so no method can have more of its own."""
    if slots is None:
        return methods
    check_whole(f"service {cls.__name__}: concurrency", slots, 1, _MAX_CONCURRENCY)
    if not methods:
        raise ConfigError(f"service {cls.__name__}: concurrency has no effect, because periodic methods take no slot")
    for name in methods:
        if batching_of(written(getattr(cls, name))) is not None:
            raise ConfigError(
                f"{cls.__name__}.{name}: the service's concurrency cannot be combined with @batched, which runs one "
                "batch at a time; move the method to another service"
            )
    return {
        name: attrs.evolve(method, concurrency=min(method.concurrency or slots, slots), service_concurrency=slots)
        for name, method in methods.items()
    }


def _under_asyncio(cls: type, methods: dict[str, MethodDefinition]) -> dict[str, MethodDefinition]:
    """Apply ``@service(asyncio=True)``: the async methods run in asyncio tasks instead of Trio tasks."""
    for name, method in methods.items():
        if method.kind is not Kind.ASYNC:
            continue
        mark = _mark_of(getattr(cls, name))
        if mark is not None and mark.declines_asyncio:
            logging.getLogger("rpcnet.rpc").warning(
                "%s runs in asyncio like its service, despite @rpc(asyncio=False): remove that argument, or move the "
                "method to a service without asyncio=True",
                method.full_name,
            )
    return {
        name: attrs.evolve(method, kind=Kind.ASYNCIO) if method.kind is Kind.ASYNC else method
        for name, method in methods.items()
    }


def definition_of(service: object) -> ServiceDefinition:
    """Return the definition of a service class, or of the class of a service object.

    A subclass that implements a contract without being decorated has the definition of the contract, adjusted to its
    overrides. For example, an override may be a plain ``def`` where the contract has an ``async def``.

    Raises:
        ConfigError: neither the class nor a base class is decorated with :func:`service`, or an override does not fit
            the contract.
    """
    cls = service if isinstance(service, type) else type(service)
    definition = getattr(cls, _DEFINITION, None)
    if not isinstance(definition, ServiceDefinition):
        raise ConfigError(f"{cls.__name__} is not a service: decorate the class with @rpcnet.service")
    if cls is definition.contract:
        return definition
    served = vars(cls).get(_SERVED)
    if not isinstance(served, ServiceDefinition):
        served = _definition_with_overrides(cls, definition)
        # This adds a member to the class while another thread may be reading the class. That is why every loop over
        # the members of a service iterates over a copy.
        setattr(cls, _SERVED, served)
    return served


def is_rpc_method(function: object) -> bool:
    """Return whether a function is an RPC method of a service class, or of one of its objects."""
    return hasattr(function, _CONTRACTS)


def contract_of_method(function: types.FunctionType) -> type:
    """Return the decorated class that a method belongs to, such as ``Hashing`` for ``Hashing.digest``.

    Raises:
        ConfigError: the function belongs to no decorated class, or to several because one inherits it from another.
    """
    name = function.__qualname__
    contracts = sorted(vars(function).get(_CONTRACTS, ()), key=lambda cls: len(cls.__mro__))
    if not contracts:
        raise ConfigError(f"{name} is not a method of a class decorated with @rpcnet.service, marked with @rpcnet.rpc")
    if len(contracts) > 1:
        names = " and ".join(contract.__name__ for contract in contracts)
        raise ConfigError(f"{name} belongs to the services {names}: name the method of a stub of one of them")
    contract: type = contracts[0]
    return contract


def implementation_of(service: object, method: MethodDefinition) -> Callable[..., Any]:
    """Return the bound method of a service object as its author wrote it, which is what a server runs.

    It takes all arguments by position. Depending on the kind and shape in the definition, it returns a coroutine, an
    async generator, an async iterator or, in a thread, the result.
    """
    member = getattr(service, method.name)
    function = getattr(member, "__func__", None)
    if function is None:  # The attribute is not a bound method.
        return by_position(member, method)
    original = written(function)
    if original is not function:  # Skip the wrapper that @rpc has added for local calls.
        member = types.MethodType(original, member.__self__)
    return by_position(member, method)


def _make_awaitable(cls: type, name: str, *, asyncio: bool) -> Any:
    """Return a method of a class, after making sure that it can be awaited if it wraps an ``async def``.

    If the method is a plain wrapper around an ``async def``, it is replaced in the class with an async wrapper.
    """
    member = getattr(cls, name)
    # Skip a method that has the wrapper for local calls, because @rpc has already applied `awaitable` to it.
    # Also skip a covered method, which has a further decorator above @rpc, because the later checks reject it.
    if isinstance(member, types.FunctionType) and written(member) is member and not is_covered(member):
        replaced = awaitable(member, asyncio=asyncio)
        if replaced is not member:
            setattr(cls, name, replaced)
    return getattr(cls, name)


def _definition_with_overrides(cls: type, definition: ServiceDefinition) -> ServiceDefinition:
    """Return the definition of a contract as an undecorated subclass implements it, after checking the overrides."""
    methods = {name: _method_with_override(cls, definition, method) for name, method in definition.methods.items()}
    methods = _with_service_concurrency(cls, methods, definition.concurrency)
    if definition.asyncio:
        methods = _under_asyncio(cls, methods)
    periodic = periodic_methods(cls, definition.name, methods, asyncio=definition.asyncio)
    if methods == definition.methods and periodic == definition.periodic:
        return definition
    return attrs.evolve(definition, methods=types.MappingProxyType(methods), periodic=periodic)


def _method_with_override(cls: type, definition: ServiceDefinition, method: MethodDefinition) -> MethodDefinition:
    """Return the definition of one method of a contract as an undecorated subclass implements it."""
    name = method.name
    contract = definition.contract
    # Collect the marks of all overrides, beginning with the most derived class.
    classes_before_contract = cls.__mro__[: cls.__mro__.index(contract)]
    overriding_classes = [base for base in classes_before_contract if name in vars(base)]
    if not overriding_classes:
        return method
    # A mark also counts if a decorator above it hides it, so that its `allow` is not lost. (`@service` rejects a hidden
    # mark instead; see `_marked_methods`.)
    marks_or_none = (_mark_of(vars(base)[name]) or _hidden_mark(base, name) for base in overriding_classes)
    marks = [mark for mark in marks_or_none if mark is not None]
    if definition.asyncio:
        # The contract's async methods have `Kind.ASYNCIO` here, which would force the override to be an `async def`.
        # That is right for `@rpc(asyncio=True)`, but an asyncio service may have methods of any kind. So check the
        # override as if the service had no flag. `_definition_with_overrides` applies the flag afterwards.
        method = attrs.evolve(method, kind=Kind.ASYNC)
    # The nearest mark decides whether the override runs in asyncio. Without a mark, it runs as the contract's does.
    _make_awaitable(cls, name, asyncio=marks[0].asyncio if marks else method.kind is Kind.ASYNCIO)
    return check_override(cls, contract, method, marks)


def _mark_of(member: object) -> Mark | None:
    mark = getattr(getattr(member, "__func__", member), _MARK, None)
    return mark if isinstance(mark, Mark) else None


def _hidden_mark(cls: type, name: str) -> Mark | None:
    """Return the mark of a method that a decorator without ``functools.wraps`` hides; None if there is none."""
    hidden = hidden_functions(vars(cls)[name], f"{cls.__qualname__}.{name}")
    return next(filter(None, map(_mark_of, hidden)), None)


def _marked_methods(cls: type) -> dict[str, Mark]:
    """Return the mark of each marked method, by name. An override without a mark keeps the mark of the original."""
    marks: dict[str, Mark] = {}
    defined: dict[str, Any] = {}  # The most derived override of each marked method.
    # Go from the base classes to the class itself, so that each override is applied after what it overrides.
    for base in reversed(cls.__mro__):
        for name, member in vars(base).copy().items():
            mark = _mark_of(member)
            if mark is not None:
                # The new mark replaces the inherited one, but keeps its limits. Both selectors of `allow` apply.
                inherited = marks.get(name, Mark())
                marks[name] = msgspec.structs.replace(
                    mark,
                    allow=both(inherited.allow, mark.allow),
                    concurrency=mark.concurrency or inherited.concurrency,
                    timeout=mark.timeout or inherited.timeout,
                )
            elif _hidden_mark(base, name) is not None:
                raise ConfigError(f"{base.__name__}.{name}: there is another decorator above @rpc; put @rpc on top")
            if name in marks:
                defined[name] = member
    for name, member in defined.items():
        if not isinstance(member, types.FunctionType):
            raise ConfigError(f"{cls.__name__}.{name}: an rpc must be a plain method, not {type(member).__name__}")
    return marks
