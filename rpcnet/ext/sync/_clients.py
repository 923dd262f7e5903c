"""Blocking clients and their stubs.

A blocking client wraps an async client, which runs in Trio in another thread. A :class:`Source` provides that async
client, together with the *bridge* through which a thread hands work to it. For example, in ``stub.embed("tea")``::

    `Method.bind` asks the source for the async client, which connects if necessary, and finds its method `embed`
    `Method.__call__` encodes the argument, passes the call through the bridge, and sleeps until it has ended

In this file, ``until`` is a deadline.

The rules of this file:

* Making a client or a stub checks its arguments, and neither starts a thread nor uses the network.
* A stub outlives connections: it makes a new async stub whenever its client has connected again, as after a fork.
* Stubs that have no option but a timeout share their methods, which the client caches. Stubs with other options are not
  cached, so that a client does not keep every routing key and all metadata that it has ever seen.
* A pickle or a copy holds the arguments that made the object, and nothing of its connection. A ``Security`` among these
  arguments refuses to be pickled or copied.
"""

from __future__ import annotations

import sys
import types
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator, Mapping
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from functools import partial
from typing import Any, Concatenate, Literal, NoReturn, ParamSpec, Protocol, Self, TypeAlias, TypeVar, overload

from rpcnet._clients.captured import prepare_call
from rpcnet._clients.lazy_stubs import MAX_SERVICES, stub_class
from rpcnet._clients.remote_methods import remote_method
from rpcnet._clients.statistics import ClientStatistics
from rpcnet._clients.stubs import RemoteMethod
from rpcnet._clients.timeouts import checked_timeout
from rpcnet._core.calls.bodies import encode_metadata
from rpcnet._util.concurrency.threads import current_serving_run, current_turn
from rpcnet._util.context import serving_run
from rpcnet.config import RpcConfig
from rpcnet.connection import ConnectionStatistics
from rpcnet.errors import ConfigError, Unavailable
from rpcnet.events import NodeInfo
from rpcnet.selectors import Selector
from rpcnet.services import MethodDefinition, ServiceDefinition, Shape, contract_of_method, definition_of

from ._calls import Stream, UnaryCall, call_with_requests
from ._jobs import BridgedTask, ThreadBridge, TurnBridge, check_not_finalizing, deadline_after
from ._simulated import SimulatedClients
from ._threads import ClientThread, Opener, process

P = ParamSpec("P")
R = TypeVar("R")
_Awaited: TypeAlias = Callable[Concatenate[Any, P], Coroutine[Any, Any, R]]
_Streamed: TypeAlias = Callable[Concatenate[Any, P], AbstractAsyncContextManager[AsyncIterator[R]]]
_ANYBODY = Selector()
"""The empty selector, which matches every node."""
_UNARY = Shape.UNARY  # looking up the member of an enum is slow
_MAX_METHODS = 1024
"""The most methods that a client caches for ``call``."""


class Source(Protocol):
    """Provides the async client or node behind a blocking client."""

    def opened(self, until: float) -> tuple[ThreadBridge, Any]:
        """Return the bridge to the client's Trio run, and the client itself. Connect if necessary, up to a deadline."""

    def close(self) -> None:
        """Close the async client, if it belongs to the blocking client."""


class OwnConnection:
    """Opens an async client in a thread when it is needed, once in each process.

    Args:
        opener: returns the async context manager that opens the async client.
        peer: what it connects to, for errors.
    """

    _simulated: SimulatedClients | None = None
    """The async clients in a simulation, where no thread is started."""
    _skips_pauses = False
    """Whether the client's clock stands still while the program is suspended; see ``_pauses.py``.

    That is only safe if the server's clock stands still too. The timers of any other server go on during the pause.
    """
    _is_finalizing = staticmethod(sys.is_finalizing)
    """For ``__del__``, which may run when the globals of modules have been cleared."""

    def __init__(self, opener: Opener, peer: str) -> None:
        self._opener = opener
        self._peer = peer
        self._thread: ClientThread | None = None
        self._is_closed = False

    def __str__(self) -> str:
        return self._peer

    def __del__(self) -> None:
        if not self._is_finalizing():
            self._abandon()

    def _abandon(self) -> None:
        """Begin to close a connection that nobody refers to."""
        if self._thread is not None:
            self._thread.stop()

    def __getstate__(self) -> dict[str, object]:
        return vars(self) | {"_thread": None, "_simulated": None}  # a pickle or a copy connects on its own

    def opened(self, until: float) -> tuple[ThreadBridge, Any]:
        if (turn := current_turn()) is not None:  # a simulation, in which the client runs in the simulation's own loop
            return turn.run(self._opened_in_simulation, until)
        thread = self._thread
        if thread is None or not thread.is_usable:
            check_not_finalizing()
            thread = self._start_thread()
            if self._is_closed:  # `close` may have come too early to see this thread
                thread.stop()  # type: ignore[unreachable, unused-ignore]  # another thread sets it
        return thread.opened(until)

    def _start_thread(self) -> ClientThread:
        """Return a usable thread, which is new unless another caller has just started one."""
        lock = process().lock
        try:
            lock.acquire()  # On Python 3.14, `with` keeps the lock if a signal handler raises right after this step.
            if self._is_closed:
                raise Unavailable("the client has been closed", never_ran=True)
            thread = self._thread
            if thread is None or not thread.is_usable:
                thread = ClientThread(self._opener, self._peer, skips_pauses=self._skips_pauses)
                thread.start()
                self._thread = thread
            return thread
        finally:
            try:  # noqa: SIM105 - a signal handler could run inside `suppress`, before the release
                lock.release()
            except RuntimeError:
                pass  # The wait for the lock was interrupted.

    async def _opened_in_simulation(self, until: float) -> tuple[ThreadBridge, Any]:
        if self._is_closed:
            raise Unavailable("the client has been closed", never_ran=True)
        self._simulated = self._simulated or SimulatedClients(self._opener)
        run = current_serving_run()
        return TurnBridge(run), await self._simulated.opened(until)

    def close(self) -> None:
        if sys.is_finalizing():  # the thread has been stopped
            return
        # No lock is taken here. This may be a finalizer, in a thread for which the holder of the lock is waiting.
        self._is_closed = True
        if self._simulated is not None:
            self._simulated.close()
        if self._thread is not None:
            self._thread.stop()
            self._thread.join()


class ServingNode:
    """The client of the node whose handler runs in the current thread.

    Raises:
        RuntimeError: the thread runs no handler.
    """

    def __init__(self, client: object) -> None:
        bridge = serving_bridge()
        if bridge is None:
            raise RuntimeError("this thread does not belong to a service of a node")
        self._opened = bridge, client

    def __str__(self) -> str:
        return "this node"

    def __getstate__(self) -> NoReturn:
        raise TypeError("a client from current_node() belongs to its process and cannot be pickled")

    def opened(self, until: float) -> tuple[ThreadBridge, Any]:
        return self._opened

    def close(self) -> None:
        pass


def serving_bridge() -> ThreadBridge | None:
    """Return the bridge to the node whose handler runs in the current thread; None if the thread runs no handler."""
    run = serving_run.get()
    if run is None:
        return None
    return (ThreadBridge if run.has_real_threads else TurnBridge)(run)  # `TurnBridge` is for simulations


class _Binding:
    """The options of a stub, and the async stub that was last made from them."""

    def __init__(self, source: Source, service: Any, timeout: float | None, options: Mapping[str, Any]) -> None:
        self.source = source
        self.timeout = timeout
        self.options = options
        self._service = service
        self._latest: tuple[object, object] = None, None
        """The async client, and its stub. They are one tuple, so that threads replace both atomically."""

    def __getstate__(self) -> dict[str, object]:
        return vars(self) | {"_latest": (None, None)}

    def stub_of(self, client: Any) -> object:
        """Return the async stub with these options. It is made anew when the async client has been replaced."""
        made_by, stub = self._latest
        if made_by is not client:
            stub = client.stub(self._service, **self.options)
            self._latest = client, stub
        return stub


class Method:
    """A method of a blocking stub."""

    def __init__(self, binding: _Binding, definition: MethodDefinition, where: Selector = _ANYBODY) -> None:
        self.definition = definition
        self._binding = binding
        self.timeout: float | None = binding.timeout
        self._where = where
        self._latest: tuple[object, RemoteMethod] | None = None
        """The async client of the latest call, and its method."""

    def __repr__(self) -> str:
        return f"<rpcnet blocking method {self.definition.full_name}>"

    def __getstate__(self) -> dict[str, object]:
        return vars(self) | {"_latest": None}

    def __call__(self, /, *args: object, **kwargs: object) -> Any:
        is_streaming = self.definition.shape is not _UNARY
        if is_streaming and self.definition.shape.streams_results:
            return Stream(self.bind, args, kwargs)
        bridge, remote, until = self.bind()
        if is_streaming:
            return call_with_requests(bridge, remote, until, args, kwargs)
        request = prepare_call(remote, args, kwargs)  # the encoded arguments, or an async function that makes the call
        if callable(request):  # the call needs a Trio task, for example because of middleware
            return BridgedTask(bridge, remote.name, until, partial(request, None)).run()
        return UnaryCall(bridge, remote, request, until).run()

    def bind(self) -> tuple[ThreadBridge, RemoteMethod, float]:
        """Begin a call: connect if necessary, and return the bridge to the run, the async method and the deadline."""
        binding = self._binding
        latest = self._latest
        until = deadline_after(binding.timeout)
        bridge, client = binding.source.opened(until)
        bridge.check()  # This raises if the wait would never end, as in the thread of the Trio run itself.
        # The async method belongs to one async client, so it is looked up again after a reconnect or a fork.
        if latest is None or latest[0] is not client:
            remote = remote_method(getattr(binding.stub_of(client), self.definition.name))
            latest = self._latest = client, remote.narrowed(self._where)
        return bridge, latest[1], until

    def narrowed(self, where: Selector) -> Method:
        """Return the method restricted to nodes that match another selector as well.

        Raises:
            ConfigError: it is a method of a single server.
        """
        if where.terms and "where" not in self._binding.options:  # the stubs of a cluster always have this option
            name = self.definition.full_name
            raise ConfigError(f"where = {str(where)!r}: {name} is called through a connection with one server")
        return Method(self._binding, self.definition, where)


class _Methods(dict[str, Method]):
    """The methods of a service with one set of options, by name. Each is made when it is first looked up."""

    def __init__(self, binding: _Binding, definition: ServiceDefinition) -> None:
        self._binding = binding
        self._definition = definition
        self.stub_class = stub_class(definition.name, tuple(definition.methods))

    def __missing__(self, name: str) -> Method:
        method = self[name] = Method(self._binding, self._definition.methods[name])
        return method


def _service_of(method: object) -> tuple[type, str]:
    """Return the service class and the name of a method that is given as in ``Hashing.digest``."""
    if not isinstance(method, types.FunctionType):
        raise ConfigError(f"method = {method!r:.100}: must be a method of a service class, as in Hashing.digest")
    return contract_of_method(method), method.__name__


async def _read_statistics(client: Any) -> Any:
    """Return the statistics of an async client. This is async so that it runs in the client's own thread."""
    return client.statistics()


class _Client:
    """What both kinds of blocking clients can do."""

    def __init__(self, source: Source, timeout: float | None, config: RpcConfig | None) -> None:
        self._source = source
        self._timeout = checked_timeout(timeout)
        self._config = config
        self._methods: dict[object, Method] = {}
        """The methods that :meth:`call` has used, by the function of the service class."""
        self._shared: dict[tuple[int, float | None], _Methods] = {}
        """The shared methods, by the ``id`` of the definition, which the entry keeps alive, and by the timeout."""

    def __getstate__(self) -> dict[str, object]:
        # The keys of `_shared` are ids of objects, which mean nothing in another process.
        return vars(self) | {"_shared": {}}

    def __repr__(self) -> str:
        """Return what it connects to."""
        return f"<rpcnet.ext.sync.{type(self).__name__} of {self._source}>"

    def __enter__(self) -> Self:
        """Return the client, which still connects at its first call."""
        return self

    def __exit__(self, *error: object) -> None:
        """Close the client."""
        self.close()

    def close(self) -> None:
        """Close the connections. Running calls and later ones fail with ``Unavailable``."""
        self._source.close()

    def stub(self, service: Callable[..., object]) -> Any:
        """Return a stub. Each subclass implements this, with options of its own."""
        raise NotImplementedError

    @overload
    def call(self, method: str, /, *args: object) -> Any: ...
    @overload
    def call[**P, R](self, method: _Awaited[P, R], /, *args: P.args, **kwargs: P.kwargs) -> R: ...
    @overload
    def call[**P, R](
        self, method: _Streamed[P, R], /, *args: P.args, **kwargs: P.kwargs
    ) -> AbstractContextManager[Iterator[R], None]: ...
    def call(self, method: Any, /, *args: Any, **kwargs: Any) -> Any:
        """Call a method in a way that type checkers understand: ``client.call(Embedder.embed, "tea")``.

        The call has the client's timeout. ``method()`` sets another one, and the other options of a stub.

        Args:
            method: a method of a service class, or a name such as ``"service.method"`` to call without the contract.
            args: the arguments.
            kwargs: the keyword arguments.

        Raises:
            RpcNetError: the call failed.
        """
        if isinstance(method, str):
            if kwargs:
                raise ConfigError(f"{method}: a call by name takes its arguments by position")
            return self._run(method, lambda client: self._call_by_name(client, method, args))
        bound = self._methods.get(method)
        if bound is None:
            service, name = _service_of(method)
            if len(self._methods) >= _MAX_METHODS:
                self._methods.clear()
            bound = self._methods[method] = getattr(self.stub(service), name)
        return bound(*args, **kwargs)

    def _call_by_name(self, client: Any, method: str, args: tuple[object, ...]) -> Any:
        """Return the coroutine with which the async client calls a method by its name. Subclasses implement this."""
        raise NotImplementedError

    def _run(self, name: str, function: Callable[[Any], Any]) -> Any:
        """Run an async function that takes the async client, and wait for its result. ``name`` is for errors."""
        until = deadline_after(self._timeout)
        bridge, client = self._source.opened(until)
        bridge.check()
        return BridgedTask(bridge, name, until, partial(function, client)).run()

    def _stub(
        self, service: Callable[..., object], timeout: float | None, options: dict[str, Any], *, is_shared: bool
    ) -> Any:
        """Return a new stub. ``is_shared`` says that it has no option but a timeout, so its methods may be cached."""
        definition = definition_of(service)
        options["metadata"] = metadata = dict(options["metadata"] or {})  # The caller may change its own dict later.
        if metadata and self._config is not None:
            encode_metadata(metadata, self._config.max_metadata_bytes)  # only to raise now if the metadata is invalid
        timeout = self._timeout if timeout is None else checked_timeout(timeout)
        methods = self._shared.get((id(definition), timeout)) if is_shared else None
        if methods is None:
            # Keep only the class, because a service object should not live as long as the client.
            cls = service if isinstance(service, type) else type(service)
            methods = _Methods(_Binding(self._source, cls, timeout, options), definition)
            if is_shared:
                if len(self._shared) >= MAX_SERVICES:
                    self._shared.clear()  # unlike dropping the oldest entry, this is atomic
                self._shared[id(definition), timeout] = methods
        return methods.stub_class(methods.__getitem__)  # the stub looks each method up by name, on its first use


class Connection(_Client):
    """A blocking client of one server; made by :func:`connect`."""

    def stub(
        self, service: Callable[..., object], *, timeout: float | None = None, metadata: Mapping[str, str] | None = None
    ) -> Any:
        """Return a proxy with the service's methods, each of which calls the server and waits for its answer.

        Args:
            service: a class, protocol or abstract class decorated with :func:`rpcnet.service`.
            timeout: seconds that each call may take, which the server also learns; default that of the client.
            metadata: text by name, sent with every call.

        Raises:
            ConfigError: an argument is wrong.
        """
        return self._stub(service, timeout, {"metadata": metadata}, is_shared=not metadata)

    @overload
    def method[**P, R](
        self, method: _Awaited[P, R], /, *, timeout: float | None = None, metadata: Mapping[str, str] | None = None
    ) -> Callable[P, R]: ...
    @overload
    def method[**P, R](
        self, method: _Streamed[P, R], /, *, timeout: float | None = None, metadata: Mapping[str, str] | None = None
    ) -> Callable[P, AbstractContextManager[Iterator[R], None]]: ...
    def method(self, method: Any, /, **options: Any) -> Any:
        """Return one method of a stub with its type: ``connection.method(Embedder.embed, timeout=5)``."""
        service, name = _service_of(method)
        return getattr(self.stub(service, **options), name)

    def statistics(self) -> ConnectionStatistics:
        """Return the counters of this client; connect if necessary."""
        counters: ConnectionStatistics = self._run("reading the statistics", _read_statistics)
        return counters

    def _call_by_name(self, client: Any, method: str, args: tuple[object, ...]) -> Any:
        return client.call(method, *args)


class _Workers:
    """What a blocking client has of :class:`rpcnet.WorkerRegistry`."""

    def __init__(self, run: Callable[[str, Callable[[Any], Any]], Any]) -> None:
        self._run = run

    def owners(
        self, service: Callable[..., object] | str, key: object, where: str | Selector = ""
    ) -> tuple[NodeInfo, ...]:
        """Return the owners of a key, as :meth:`rpcnet.WorkerRegistry.owners` does; connect if necessary."""

        async def read(client: Any) -> Any:
            return client.workers.owners(service, key, where)

        owners: tuple[NodeInfo, ...] = self._run("reading the owners of a key", read)
        return owners


class ClusterClient(_Client):
    """A blocking client of a cluster; made by :func:`connect_cluster` and :func:`current_node`."""

    @property
    def workers(self) -> _Workers:
        """Has the method ``owners`` of :class:`rpcnet.WorkerRegistry`: ``client.workers.owners(Chat, "lobby")``."""
        return _Workers(self._run)

    def stub(
        self,
        service: Callable[..., object],
        *,
        timeout: float | None = None,
        where: str | Selector = "",
        node: str | None = None,
        key: str | None = None,
        wait_for_worker: float = 0.0,
        metadata: Mapping[str, str] | None = None,
    ) -> Any:
        """Return a proxy with the service's methods, each of which calls a worker and waits for its answer.

        Args:
            service: a class, protocol or abstract class decorated with :func:`rpcnet.service`.
            timeout: seconds that each call may take, which the worker also learns; default that of the client.
            where: a selector over the tags of the workers.
            node: the name or id of a single node to call.
            key: calls with the same key go to the same process; it takes the place of a declared one.
            wait_for_worker: seconds to wait while no worker matches; 0 raises immediately.
            metadata: text by name, sent with every call.

        Raises:
            ConfigError: an argument is wrong.
        """
        is_shared = where == "" and node is None and key is None and wait_for_worker == 0 and not metadata
        if where != "":
            where = Selector.parse(where)
        options = {"where": where, "node": node, "key": key, "wait_for_worker": wait_for_worker, "metadata": metadata}
        return self._stub(service, timeout, options, is_shared=is_shared)

    @overload
    def method[**P, R](
        self,
        method: _Awaited[P, R],
        /,
        *,
        timeout: float | None = None,
        where: str | Selector = "",
        node: str | None = None,
        key: str | None = None,
        wait_for_worker: float = 0.0,
        metadata: Mapping[str, str] | None = None,
    ) -> Callable[P, R]: ...
    @overload
    def method[**P, R](
        self,
        method: _Streamed[P, R],
        /,
        *,
        timeout: float | None = None,
        where: str | Selector = "",
        node: str | None = None,
        key: str | None = None,
        wait_for_worker: float = 0.0,
        metadata: Mapping[str, str] | None = None,
    ) -> Callable[P, AbstractContextManager[Iterator[R], None]]: ...
    def method(self, method: Any, /, **options: Any) -> Any:
        """Return one method of a stub with its type: ``cluster.method(Embedder.embed, timeout=5)``."""
        service, name = _service_of(method)
        return getattr(self.stub(service, **options), name)

    def call_all_workers(
        self,
        method: str | Callable[..., object],
        /,
        *args: object,
        where: str | Selector = "",
        within: float | None = None,
        concurrency: int = 256,
        processes: Literal["one", "all"] | None = None,
    ) -> dict[NodeInfo, Any]:
        """Call a method on every matching worker; see :meth:`rpcnet.ClusterClient.call_all_workers`."""
        answers: dict[NodeInfo, Any] = self._run(
            getattr(method, "__qualname__", str(method)),
            lambda client: client.call_all_workers(
                method, *args, where=where, within=within, concurrency=concurrency, processes=processes
            ),
        )
        return answers

    def nodes(self) -> tuple[NodeInfo, ...]:
        """Return every node with its state and metadata, as this client sees it; connect if necessary."""

        async def read(client: Any) -> tuple[NodeInfo, ...]:
            return tuple(client.registry.snapshot().nodes)

        nodes: tuple[NodeInfo, ...] = self._run("reading the registry", read)
        return nodes

    def statistics(self) -> ClientStatistics:
        """Return the counters of this client; connect if necessary."""
        counters: ClientStatistics = self._run("reading the statistics", _read_statistics)
        return counters

    def _call_by_name(self, client: Any, method: str, args: tuple[object, ...]) -> Any:
        return client.call_worker(method, *args)
