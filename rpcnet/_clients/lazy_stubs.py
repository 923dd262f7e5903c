"""The object that ``stub()`` returns, for async and blocking clients alike.

A handler makes a stub for each call, as in ``current_node().stub(Store).product(sku)``, so the cost of a stub must not
depend on the number of its methods. There are two kinds of stubs:

* ``stub()`` returns a :class:`LazyStub`, which starts without methods. Its class is a subclass that :func:`stub_class`
  creates for the service.
* Copying or unpickling a lazy stub gives a plain :class:`Stub`, which holds all of its methods from the start.

The rules of this file:

* A lazy stub makes a method when that method is first used, and keeps it as an ordinary attribute.
* Every stub is a new object, so patching one stub changes no other stub.
* ``vars``, ``dir``, copies, protocols and mocks must see all methods. Some of these tools look without running any
  code, so ``__getattr__`` would not do. Instead, each service gets a class with a descriptor for each method.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping
from typing import Any

from rpcnet._util.context import AnyStub

MAX_SERVICES = 256
"""For how many services a process caches the classes of stubs, and a client caches the prepared methods."""


class Stub(AnyStub):
    """A typed proxy of a service; it has the service's methods and nothing else."""

    def __init__(self, service: str, methods: Mapping[str, object]) -> None:
        self.__dict__.update(methods)
        self.__service = service

    def __repr__(self) -> str:
        """Return the service's name."""
        return f"<rpcnet stub of {self.__service}>"


class LazyStub(Stub):
    """A stub that makes its methods on demand; see :func:`stub_class`.

    Args:
        make_method: returns a method, given its name.
    """

    # The slot keeps `_make_method` out of `__dict__`, and so out of `vars(stub)` and of copies. A stub still has a
    # `__dict__` for its methods, because the base class has no slots.
    __slots__ = ("_make_method",)
    _service: str
    """The name of the service."""
    _names: tuple[str, ...]
    """The names of its methods."""

    def __init__(self, make_method: Callable[[str], object]) -> None:
        self._make_method = make_method

    def __repr__(self) -> str:
        return f"<rpcnet stub of {self._service}>"

    @property
    def __dict__(self) -> dict[str, Any]:  # type: ignore[override]
        """The attributes, including the methods that have not been used yet."""
        for name in self._names:
            getattr(self, name)  # The first access makes the method, and stores it as an attribute.
        return super().__dict__

    def __reduce__(self) -> tuple[object, ...]:
        """Copy or pickle it as a plain stub, because its own class cannot be imported."""
        # The copy starts as a `Stub` without methods, and then receives `vars(self)` as its attributes.
        return Stub, (self._service, {}), vars(self)


class _UnusedMethod(functools.partial[Any]):
    """A descriptor that makes a method at its first use.

    ``Mock(spec=stub)`` asks ``iscoroutinefunction`` which methods are async. Newer versions of Python do not run
    ``__get__`` for that, and so ask about the descriptor itself. For a ``partial``, ``iscoroutinefunction`` examines
    the wrapped function. So the descriptor is a ``partial`` of ``_awaited`` if the method is async, and otherwise of
    ``_plain``.
    """

    def __set_name__(self, owner: type, name: str) -> None:
        self._name = name

    def __get__(self, stub: LazyStub | None, owner: type | None = None) -> Any:  # type: ignore[override]
        if stub is None:
            return self
        method = stub._make_method(self._name)  # noqa: SLF001 - public names belong to the service
        setattr(stub, self._name, method)  # The attribute hides this descriptor from now on.
        return method


# What the descriptors wrap: one stand-in for plain methods, and one for async methods.
def _plain(*_args: object, **_kwargs: object) -> None:
    raise TypeError("call this method on a stub, not on its class")


async def _awaited(*_args: object, **_kwargs: object) -> None:
    _plain()


@functools.lru_cache(MAX_SERVICES)
def stub_class(service: str, names: tuple[str, ...], awaited: frozenset[str] = frozenset()) -> type[LazyStub]:
    """Return the class for the stubs of a service, given the names of all its methods and of the async ones."""
    methods = {name: _UnusedMethod(_awaited if name in awaited else _plain) for name in names}
    return type("Stub", (LazyStub,), {**methods, "__doc__": Stub.__doc__, "_service": service, "_names": names})
