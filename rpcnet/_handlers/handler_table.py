"""The methods that a node serves: maps method numbers to bound handlers."""

from __future__ import annotations

import functools
import types
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from typing import TYPE_CHECKING, Any, TypeVar

import attrs
import trio

from rpcnet._core.calls.bodies import MethodEntry, ServiceEntry
from rpcnet._core.calls.call_meter import CallMeter, MethodCalls
from rpcnet._core.contracts.contracts import contract_of
from rpcnet._core.contracts.values import MethodCodec
from rpcnet._json.bodies import read_head
from rpcnet._json.styles import Style
from rpcnet._net.quic.engines import native_codec
from rpcnet._net.rpc.server_session import IncomingCall
from rpcnet._services.batched import batching_of
from rpcnet._services.binding import by_position
from rpcnet._services.direct import written
from rpcnet._util.middleware import NEEDS_ASYNCIO, Call, Middleware, check_middleware
from rpcnet._util.threads import run_in_thread
from rpcnet.config import RpcConfig
from rpcnet.errors import ConfigError
from rpcnet.service import (
    BUILTIN_PREFIX,
    Kind,
    MethodDefinition,
    ServiceDefinition,
    Shape,
    definition_of,
    implementation_of,
)

from .asyncio_hints import warn_of_asyncio
from .batcher import Batcher, check_limits_for_batches
from .capture import Capture, Copying, Encoding
from .handlers import (
    Handler,
    Host,
    Invoke,
    RunLimit,
    answering,
    direct,
    guard_of,
    limited,
    streaming,
    streaming_in_thread,
    threaded,
    unchanged,
    waiting_for_thread,
    with_middleware,
)
from .thread_pool import ThreadPool

if TYPE_CHECKING:
    from .asyncio_handlers import AsyncioLoop

T = TypeVar("T")
InMiddleware = Callable[[Callable[[Capture[Any]], Invoke[Any]], Encoding], Invoke[bytes]]
"""Puts the node's middleware around a handler, given a function that makes the handler for a way to capture."""
MakeHandler = Callable[[MethodCodec, InMiddleware], Handler]


class HandlerTable:
    """All methods that a node serves, numbered in the order of their services.

    Args:
        services: the service objects; two with the same name raise :class:`ConfigError`.
        config: limits for values and threads.
        host: the node or server, which provides what handlers may know about a call.
        middleware: runs around every call, the outermost first.
        is_complete: whether these are all services of the node, so that ``method_limits`` can be checked.
    """

    def __init__(
        self,
        services: Sequence[object],
        config: RpcConfig,
        host: Host,
        middleware: Iterable[Middleware[Any]] = (),
        *,
        is_complete: bool = True,
    ) -> None:
        self._handlers: dict[int, Handler] = {}
        self.get: Callable[[int], Handler | None] = self._handlers.get
        """Returns the handler for a method number; None if there is none."""
        self._makers: dict[int, Callable[[MethodCodec], Handler]] = {}
        self._for_json: dict[tuple[int, Style], Handler] = {}
        self._entries: list[ServiceEntry] = []
        self._definitions: list[ServiceDefinition] = []
        self._config = config
        self._host = host
        self._middleware = check_middleware(middleware)
        self.threads = ThreadPool(config)
        """The threads of the plain ``def`` handlers."""
        self.batchers: dict[str, Batcher] = {}
        """The queues of the batched methods, by name."""
        self.asyncio: AsyncioLoop | None = None
        """The loop of the asyncio handlers and middleware; None if there are none."""
        if any(hasattr(each, NEEDS_ASYNCIO) for each in self._middleware):
            self._middleware = (self._asyncio_loop("a middleware").provide, *self._middleware)
        self._watchers = RunLimit("what every node serves as a stream", config.max_watchers, "max_watchers")
        self._limits = {
            name: RunLimit(name, most, "method_limits") for name, most in (config.method_limits or {}).items()
        }
        for service in services:
            self.add(service)
        if is_complete:
            self.check_limits()

    def check_limits(self) -> None:
        """Raise ConfigError if ``method_limits`` names something that is not served."""
        served = {name for entry in self._entries for name in (entry.name, *_names_of(entry))}
        for name in self._limits:
            if name not in served:
                raise ConfigError(
                    f"RpcConfig.method_limits: {name!r} is not served here: no service or method has this name"
                )

    def add_forwarded(
        self, definition: ServiceDefinition, hashes: Mapping[str, str], makers: Mapping[str, MakeHandler]
    ) -> None:
        """Serve a service of worker processes; only before the first call.

        Args:
            definition: the service as they have described it.
            hashes: of the schema of each method, by name.
            makers: return the handler of each method.
        """
        self._check_name(definition)
        methods: list[MethodEntry] = []
        codecs = contract_of(definition).codecs(self._config.max_depth, self._config.max_message_bytes, native_codec())
        for name, method in definition.methods.items():
            methods.append(MethodEntry(name, len(self._handlers), method.idempotent, method.shape, hashes[name]))
            make = functools.partial(self._forwarding, makers[name])
            self._serve(make(codecs[name]), make)
        self._definitions.append(definition)
        self._entries.append(ServiceEntry(definition.name, definition.version, tuple(methods)))

    def _forwarding(self, make: MakeHandler, codec: MethodCodec) -> Handler:
        handler = make(codec, functools.partial(self._inside, self._middleware))
        limits = self._limits_of(handler)
        return limited(handler, limits) if limits else handler

    def _check_name(self, definition: ServiceDefinition) -> None:
        if any(entry.name == definition.name for entry in self._entries):
            raise ConfigError(f"services: two services are named {definition.name!r}")

    def __len__(self) -> int:
        """Return the number of methods."""
        return len(self._handlers)

    def add(self, service: object, middleware: Sequence[Middleware[Any]] = ()) -> None:
        """Serve a service object, with middleware of its own inside that of the node; only before the first call."""
        if isinstance(service, type):
            raise ConfigError(f"services: {service.__name__} is a class; pass an object, {service.__name__}()")
        definition = definition_of(service)
        self._check_name(definition)
        warn_of_asyncio(service, definition)
        if definition.asyncio and isinstance(service, AbstractAsyncContextManager):
            self._asyncio_loop(definition.name)
        methods: list[MethodEntry] = []
        contract = contract_of(definition)
        codecs = contract.codecs(self._config.max_depth, self._config.max_message_bytes, native_codec())
        for name, method in definition.methods.items():
            methods.append(
                MethodEntry(name, len(self._handlers), method.idempotent, method.shape, contract.hashes[name])
            )
            handler = self._handler(service, method, codecs[name], middleware)
            if (other := codecs[name].without_unset()) is not None:
                guard = handler.guard or (lambda _: None)  # only guarded calls look at their caller
                handler = attrs.evolve(
                    handler, guard=guard, without_unset=self._handler(service, method, other, middleware)
                )
            self._serve(handler, functools.partial(self._handler, service, method, middleware=middleware))
        self._definitions.append(definition)
        self._entries.append(ServiceEntry(definition.name, definition.version, tuple(methods)))

    def _serve(self, handler: Handler, make: Callable[[MethodCodec], Handler]) -> None:
        """Give a handler the next number; ``make`` returns the same handler with another codec."""
        if not handler.is_builtin:
            self._makers[len(self._handlers)] = make
        self._handlers[len(self._handlers)] = handler

    def for_json(self, call: IncomingCall) -> Handler | None:
        """Return the handler that answers a call with JSON; None if the call does not ask for that."""
        head = read_head(call.body)
        if head is None or call.number not in self._makers:
            return None
        key, config = (call.number, head[0]), self._config
        if key not in self._for_json:
            from rpcnet._json.node_codec import NodeCodec  # noqa: PLC0415 - most programs have no gateway

            method, size = self._handlers[call.number].codec.definition, config.max_message_bytes
            codec = NodeCodec(method, head[0], max_depth=config.max_depth, max_bytes=size, engine=native_codec())
            self._for_json[key] = self._makers[call.number](codec)
        return self._for_json[key]

    def _handler(
        self, service: object, method: MethodDefinition, codec: MethodCodec, middleware: Sequence[Middleware[Any]]
    ) -> Handler:
        function, encoding = implementation_of(service, method), Encoding(codec)
        is_builtin = method.service_name.startswith(BUILTIN_PREFIX)
        middleware = () if is_builtin else self._middleware_with(middleware)
        if (batcher := self._batcher(service, method)) is not None:
            method = attrs.evolve(method, kind=Kind.ASYNC)  # its calls wait in Trio
        is_bare = batcher is None and not middleware and method.shape is Shape.UNARY

        def running(capture: Capture[T]) -> Invoke[T]:
            if batcher is not None:
                return functools.partial(batcher.invoke, capture)
            return self._running(method, codec, function, capture, is_bare=is_bare)

        invoke = answering(self._inside(middleware, running, encoding))
        handler = Handler(method, codec, None, invoke, guard_of(method, self._host), encode=unchanged)
        if is_bare and method.kind is Kind.THREAD:
            handler = attrs.evolve(handler, may_batch=True)
        elif is_bare and method.kind is Kind.ASYNCIO and not codec.returns_buffers:
            handler = attrs.evolve(handler, in_asyncio=function)
        limits = self._limits_of(handler)
        if limits:
            return limited(handler, limits)
        if is_bare and method.kind is Kind.ASYNC and not (codec.returns_buffers or codec.returns_containers):
            handler = attrs.evolve(handler, method=function, encode=codec.encode_result)
        return handler

    def _running(
        self,
        method: MethodDefinition,
        codec: MethodCodec,
        function: Callable[..., Any],
        capture: Capture[T],
        *,
        is_bare: bool,
    ) -> Invoke[T]:
        """Return a function that runs a method of any kind and shape."""
        window, is_unary = self._config.stream_window_bytes, method.shape is Shape.UNARY
        if method.kind is Kind.ASYNCIO:
            return self._asyncio_loop(method.full_name).invoking(method, codec, function, capture, window)
        if method.kind is not Kind.THREAD:
            return direct(function, capture) if is_unary else streaming(method, codec, function, capture, window)
        if is_unary:
            invoke = threaded(function, capture, self.threads, is_bare=is_bare)
        else:
            invoke = streaming_in_thread(method, codec, function, capture, window, limiter=self.threads.limiter)
        return waiting_for_thread(invoke, method, self.threads)

    def _inside(
        self, middleware: Sequence[Middleware[Any]], running: Callable[[Capture[Any]], Invoke[Any]], encoding: Encoding
    ) -> Invoke[bytes]:
        """Return a function that runs a handler inside any middleware."""
        if not middleware:
            return running(encoding)
        return with_middleware(running(Copying()), middleware, encoding, self.call_of)

    def _batcher(self, service: object, method: MethodDefinition) -> Batcher | None:
        """Return the queue of a batched method; None for other methods."""
        name, batching = method.full_name, batching_of(written(getattr(type(service), method.name)))
        if batching is not None and name not in self.batchers:
            check_limits_for_batches(method, batching, self._config)
            function, place = by_position(types.MethodType(batching.function, service), method), None
            if method.kind is Kind.THREAD:
                place = functools.partial(run_in_thread, limiter=trio.CapacityLimiter(1))
            elif method.kind is Kind.ASYNCIO:
                place = functools.partial(self._asyncio_loop(name).run)
            self.batchers[name] = Batcher(method, batching, function, place)
        return self.batchers.get(name)

    def _asyncio_loop(self, user: str) -> AsyncioLoop:
        from .asyncio_handlers import AsyncioLoop  # noqa: PLC0415 - Trio programs do not import asyncio

        self.asyncio = self.asyncio or AsyncioLoop(user)
        return self.asyncio

    def _middleware_with(self, more: Sequence[Middleware[Any]]) -> Sequence[Middleware[Any]]:
        """Return the middleware of the node, and that of a service inside it."""
        if any(hasattr(each, NEEDS_ASYNCIO) for each in more):
            more = (self._asyncio_loop("a middleware").provide, *more)
        return (*self._middleware, *more)

    def _limits_of(self, handler: Handler) -> tuple[RunLimit, ...]:
        method = handler.definition
        if handler.is_builtin:
            return (self._watchers,) if method.shape.streams_results else ()
        return tuple([self._limits[name] for name in (method.service_name, method.full_name) if name in self._limits])

    @property
    def contexts(self) -> tuple[AbstractAsyncContextManager[None], ...]:
        """Context managers to enter before calls are served, and to leave after the last one."""
        return () if self.asyncio is None else (self.asyncio.open(),)

    @property
    def definitions(self) -> tuple[ServiceDefinition, ...]:
        """The services as their classes declare them."""
        return tuple(self._definitions)

    @property
    def entries(self) -> tuple[ServiceEntry, ...]:
        """The table as sent in HELLO."""
        return tuple(self._entries)

    def waiting_calls(self, queued: Iterable[IncomingCall]) -> dict[str, int]:
        """Return how many calls wait for each service that is not built in, given those in the port's queue."""
        found = Counter[str]()
        for number in (*(call.number for call in queued), *self.threads.waiting_numbers()):
            if (handler := self.get(number)) is not None:
                found[handler.definition.service_name] += 1
        for name, batcher in self.batchers.items():
            found[name.rpartition(".")[0]] += batcher.statistics().waiting
        return {service: found[service] for service in self.service_names}

    def new_meter(self) -> CallMeter[int]:
        """Return a new meter for calls of these methods."""
        return CallMeter(range(len(self)))

    def metered(self, meter: CallMeter[int] | None) -> dict[str, MethodCalls]:
        """Return the counts of a meter, by method name."""
        return {} if meter is None else meter.calls(lambda number: self._handlers[number].definition.full_name)

    @property
    def service_names(self) -> tuple[str, ...]:
        """The sorted names of the services without the built-in ones, as sent by gossip."""
        return tuple(sorted(entry.name for entry in self._entries if not entry.name.startswith(BUILTIN_PREFIX)))

    def call_of(self, call: IncomingCall) -> Call:
        """Return what a handler and middleware see of a call to one of these methods; one object per call.

        Raises:
            InvalidArgument: its metadata is malformed.
            ResourceExhausted: its metadata is too large.
        """
        seen = call.context
        if not isinstance(seen, Call):
            seen = call.context = self._host.call_of(call, self.for_json(call) or self._handlers[call.number])
        return seen


def _names_of(entry: ServiceEntry) -> list[str]:
    return [f"{entry.name}.{method.name}" for method in entry.methods]
