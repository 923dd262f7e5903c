"""Definitions of services, methods and parameters, as values.

The rules of this file:

* ``_services/signatures.py`` reads a definition from a class once, and it is immutable.
* The shape and the annotations are the contract, and are sent to other nodes. The kind describes one implementation and
  is not sent: a contract may use ``async def``, and its implementation a plain ``def`` that runs in a thread.
"""

from __future__ import annotations

import enum
from collections.abc import Mapping
from typing import Any
from weakref import WeakSet

import attrs

from rpcnet.errors import ApplicationError
from rpcnet.selectors import Selector

from .keys import KeyRule

BUILTIN_PREFIX = "rpcnet."
"""The prefix of built-in services; the names of other services contain no dot."""

declared_services: WeakSet[type] = WeakSet()
"""The classes that have been declared as services in this process."""
asyncio_services: WeakSet[type] = WeakSet()
"""The classes that have been declared with ``asyncio=True`` in this process."""
service_functions: WeakSet[object] = WeakSet()
"""The functions of all declared classes, including those that no module has by name."""


class Shape(enum.Enum):
    """Which sides of a call are streams."""

    UNARY = "unary"
    """One request, one result."""
    SERVER_STREAMING = "server streaming"
    """One request, any number of results."""
    CLIENT_STREAMING = "client streaming"
    """Any number of request items, one result."""
    BIDIRECTIONAL = "bidirectional"
    """Any number of request items, any number of results."""

    @classmethod
    def of(cls, *, requests: bool, results: bool) -> Shape:
        """Return the shape for a call with a stream of requests, of results, of both or of none."""
        if requests:
            return cls.BIDIRECTIONAL if results else cls.CLIENT_STREAMING
        return cls.SERVER_STREAMING if results else cls.UNARY

    @property
    def streams_requests(self) -> bool:
        """Whether the caller sends a stream of items."""
        return self in (Shape.CLIENT_STREAMING, Shape.BIDIRECTIONAL)

    @property
    def streams_results(self) -> bool:
        """Whether the caller gets a stream of items."""
        return self in (Shape.SERVER_STREAMING, Shape.BIDIRECTIONAL)


class Kind(enum.Enum):
    """How a handler is written, which determines where it runs."""

    ASYNC = "async"
    """An ``async def``, an async generator, or a function that returns an async iterator; runs in Trio."""
    THREAD = "thread"
    """A plain ``def``, which may be a generator; runs in a thread."""
    ASYNCIO = "asyncio"
    """The same in a service with ``asyncio=True``, or marked with ``@rpc(asyncio=True)``; runs in an asyncio task."""


class Requirement(enum.Enum):
    """The marker for a parameter without a default."""

    REQUIRED = "required"
    """The caller must pass the parameter."""


@attrs.frozen
class Parameter:
    """One parameter of a method."""

    name: str
    """The name, for keyword arguments and for errors."""
    annotation: Any
    """The resolved annotation."""
    default: Any = Requirement.REQUIRED
    """The default, an ``attrs.Factory`` for it, or ``Requirement.REQUIRED``."""

    @property
    def is_required(self) -> bool:
        """Whether the caller must pass it."""
        return self.default is Requirement.REQUIRED

    def make_default(self) -> Any:
        """Return the default for one call."""
        default = self.default
        return default.factory() if isinstance(default, attrs.Factory) else default  # type: ignore[arg-type]


@attrs.frozen
class Schedule:
    """The options of ``@periodic``."""

    every: float
    """Seconds between the starts of two runs."""
    on_each: bool
    """Whether each node with the service runs the method, and not only one."""
    timeout: float | None = None
    """Seconds from the start of a run to its deadline."""


@attrs.frozen
class MethodDefinition:
    """One method of a service, as its class declares it."""

    name: str
    """The name of the method."""
    service_name: str
    """The name of the service it belongs to."""
    shape: Shape
    """Which sides are streams."""
    parameters: tuple[Parameter, ...]
    """The parameters after ``self``, in order, without a stream parameter."""
    result: Any
    """The resolved annotation of the result, or of one item if the results are a stream."""
    idempotent: bool
    """Whether running it twice is harmless, so that a call may be retried."""
    kind: Kind = Kind.ASYNC
    """How the handler is written."""
    raises: tuple[type[ApplicationError], ...] = ()
    """The declared errors, which callers can catch by class."""
    allow: Selector | None = None
    """A selector for the tags of allowed callers; None if every client may call it."""
    requests: Any | None = None
    """The resolved annotation of one request item; None if the requests are not a stream."""
    requests_name: str = ""
    """The name of the stream parameter."""
    requests_index: int | None = None
    """The position of the stream parameter."""
    first_keyword: int | None = None
    """The position of the first keyword-only parameter. Such arguments are sent by position, like the others."""
    key: KeyRule | None = None
    """Where its calls have their key; None if it declares none."""
    annotations: Mapping[str, Any] = attrs.field(factory=dict, eq=False, repr=False)
    """The annotations with all their metadata, by the name of the parameter or ``"return"``; of a stream, its item."""
    doc: str = attrs.field(default="", eq=False, repr=False)
    """The docstring."""
    schedule: Schedule | None = attrs.field(default=None, kw_only=True)
    """When its node calls it; None unless it is periodic."""
    concurrency: int | None = attrs.field(default=None, kw_only=True)
    """How many of its calls may run concurrently in one process. Like the kind, it is not a part of the contract."""
    service_concurrency: int | None = attrs.field(default=None, kw_only=True)
    """The same for all methods of its service together. :attr:`concurrency` is then at most this."""
    timeout: float | None = attrs.field(default=None, kw_only=True)
    """Seconds that its handler may run; not a part of the contract either."""

    def written(self, name: str) -> Any:
        """Return an entry of :attr:`annotations`; ``Any`` if the method is only known from a description."""
        return self.annotations.get(name, Any)

    @property
    def names(self) -> tuple[str, ...]:
        """The names of all parameters after ``self``, in order, including a stream parameter."""
        names = [parameter.name for parameter in self.parameters]
        if self.requests_index is not None:
            names.insert(self.requests_index, self.requests_name)
        return tuple(names)

    @property
    def least_arguments(self) -> int:
        """How many arguments every call sends: all up to the last required one."""
        return max((number for number, one in enumerate(self.parameters, 1) if one.is_required), default=0)

    @property
    def full_name(self) -> str:
        """The full name, ``"service.method"``."""
        return f"{self.service_name}.{self.name}"


@attrs.frozen
class ServiceDefinition:
    """A service, as its class declares it."""

    name: str
    """The name that nodes advertise."""
    version: int
    """The version of the contract, for people; calls do not compare it."""
    methods: Mapping[str, MethodDefinition] = attrs.field(hash=False)
    """The methods by name, sorted."""
    contract: type
    """The decorated class."""
    asyncio: bool = False
    """Whether its async methods, ``__aenter__`` and ``__aexit__`` run under asyncio."""
    enter: bool | None = None
    """Whether the node enters its objects as context managers; None to guess."""
    periodic: Mapping[str, MethodDefinition] = attrs.field(factory=dict, hash=False)
    """The periodic methods by name, sorted. They are not a part of the contract."""
    concurrency: int | None = attrs.field(default=None, kw_only=True)
    """How many calls of its methods may run concurrently in one process; not a part of the contract either."""

    @property
    def is_builtin(self) -> bool:
        """Whether every node serves it, so that it is not advertised."""
        return self.name.startswith(BUILTIN_PREFIX)
