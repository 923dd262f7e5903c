"""A standalone server: services at an address, without a cluster.

This file is the public interface. It delegates to the server's *assembly* (``_assembly/server.py``), which builds and
runs the parts. To *drain* means to reject new calls and to wait for the running ones. A *slot* is room for one running
call.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping
from types import TracebackType
from typing import TYPE_CHECKING, Self

import attrs

from ._middleware.middleware import Middleware
from ._util.blocks import AsyncOnly
from ._util.hidden import hides_variables
from ._util.late_imports import import_late, late_types
from .config import NodeConfig, RpcConfig
from .processes import ProcessStatistics

if TYPE_CHECKING:
    from ._assembly.server import ServerAssembly
    from ._builtin.health import HealthState
    from ._core.calls.batch_meter import BatchStatistics
    from ._core.calls.call_meter import MethodCalls
    from ._net.ports import PortStatistics
    from ._net.pump import PumpStatistics
    from ._net.quic.endpoint import EndpointStatistics
    from ._net.security.identity import Security
    from ._net.security.sealing import SealingStatistics
    from ._services.loaded import LoadedStatistics
    from ._store.statistics import StoreStatistics
    from .call import ServerCall

__all__ = ["Server", "ServerStatistics"]

# The imports for type checkers would load nearly all of rpcnet. At run time, forward references replace them, so that
# `typing.get_type_hints()` still works for the classes of this file.
if not TYPE_CHECKING:
    globals().update(
        late_types(
            "_assembly.server.ServerAssembly",
            "_builtin.health.HealthState",
            "_core.calls.batch_meter.BatchStatistics",
            "_core.calls.call_meter.MethodCalls",
            "_net.ports.PortStatistics",
            "_net.pump.PumpStatistics",
            "_net.quic.endpoint.EndpointStatistics",
            "_net.security.identity.Security",
            "_net.security.sealing.SealingStatistics",
            "_services.loaded.LoadedStatistics",
            "_store.statistics.StoreStatistics",
            "call.ServerCall",
        )
    )


@attrs.frozen(kw_only=True)
class ServerStatistics:
    """Counters of a server since it was entered."""

    restarts: int
    """How often the task that runs the handlers was restarted."""
    port: PortStatistics
    """The counters of the UDP port."""
    pump: PumpStatistics
    """Datagrams that were read from the port, and datagrams that were dropped because no connection matched."""
    quic: EndpointStatistics
    """The counters of the QUIC connections."""
    sealing: SealingStatistics
    """Membership datagrams, which a server rejects, by reason."""
    active_calls: int
    """Calls that are queued or running."""
    shed_calls: int
    """Calls rejected because the server was full."""
    served: Mapping[str, MethodCalls] = attrs.field(hash=False)
    """Finished calls, by method; empty until :meth:`Server.measure_calls`."""
    waiting_calls: Mapping[str, int] = attrs.field(factory=dict, hash=False)
    """By service, the calls that wait for the event loop, a slot, a thread or a batch.

    This includes the calls that wait at their callers, if the callers have reported them to this server.
    """
    running_calls: Mapping[str, int] = attrs.field(factory=dict, hash=False, kw_only=True)
    """Incoming calls whose handlers run, by service."""
    slots: Mapping[str, int] = attrs.field(factory=dict, hash=False, kw_only=True)
    """By service, how many calls can run concurrently.

    These are the slots of the service's methods with ``concurrency``. For a service without such methods, they are the
    slots that it shares with other services, such as threads.
    """
    batches: Mapping[str, BatchStatistics] = attrs.field(factory=dict, hash=False)
    """The batches of the methods with ``@batched``, by method."""
    loaded: Mapping[str, LoadedStatistics] = attrs.field(factory=dict, hash=False)
    """The values of the methods with ``@loaded``, and the keys of the methods with ``@stored``, by method."""
    store: StoreStatistics | None = None
    """The commits and reads of the methods with ``@stored``; None without such methods."""
    processes: tuple[ProcessStatistics, ...] = ()
    """The worker processes of the server's pools."""


class Server(AsyncOnly):
    """Serves calls at an address, without a cluster; ``async with`` starts it and drains it at the end of the block.

    ``async with rpcnet.Server([Greeter()]) as server: await trio.sleep_forever()`` is a complete server program.
    Clients connect with :func:`rpcnet.connect`. A server handles calls exactly as a node does, with deadlines,
    cancellation, streams, middleware, draining and supervision. It does not join a cluster: clients need its address,
    and membership datagrams sent to its port are dropped and counted.

    Entering binds the port and returns when the server accepts calls. Leaving drains it (running calls get
    ``drain_timeout`` seconds) and closes it, in bounded time, even if the block is cancelled. Exceptions of the block
    are not wrapped in a group. Services that are async context managers are entered before the first call and left
    after the last one, as in :class:`Node`.

    Args:
        services: objects of classes decorated with :func:`rpcnet.service`.
        name: the name in the server's certificate, at most 128 characters; default ``"<hostname>-<6 random letters>"``
            or, with :meth:`Security.files`, the one in the given certificate.
        bind: the UDP address; port 0 picks a free one. ``"0.0.0.0:7000"`` and ``"[::]:7000"`` bind all IPv4 and all
            IPv6 addresses.
        advertise: the address that clients use, if it differs from ``bind``; only affects :attr:`address`.
        middleware: runs around every call, the outermost first; see :class:`Middleware`.
        security: who may call; default :meth:`Security.default`. Gossip keys are not needed.
        config: limits of the RPC layer, the same as for clients and nodes.
        drain_timeout: seconds that running calls get to finish when the block ends, from 0 to 3600.
        store: where the values of methods with :func:`rpcnet.stored` are kept: the path of a SQLite file, or a URL such
            as ``"postgresql://user@host/database"``, with the extra ``postgresql``. By default ``RPCNET_STORE``.

    Raises:
        ConfigError: an argument is wrong, or the port is taken; the message names it.
        SecurityError: the security settings do not permit this address or this name.
        NodeCrashed: the task that runs the handlers failed too often, or a service object failed.
    """

    _usage = "async with rpcnet.Server(...) as server:"

    @hides_variables  # The URL of a store may have a password.
    def __init__(
        self,
        services: Iterable[object],
        *,
        name: str | None = None,
        bind: str = "127.0.0.1:0",
        advertise: str | None = None,
        middleware: Iterable[Middleware[ServerCall]] = (),
        security: Security | None = None,
        config: RpcConfig | None = None,
        drain_timeout: float = NodeConfig().drain_timeout,
        store: str | os.PathLike[str] | None = None,
    ) -> None:
        # The assembly imports nearly all of rpcnet. It is only imported now, so that `import rpcnet` stays quick.
        self._assembly: ServerAssembly = import_late("_assembly.server.ServerAssembly")(
            self,
            import_late("_assembly.server.server_config")(config, drain_timeout),
            name=name,
            bind=bind,
            advertise=advertise,
            services=services,
            middleware=middleware,
            security=security,
            store=store,
        )

    def __repr__(self) -> str:
        """Return the name, and the address if the server was entered."""
        return f"<rpcnet.{type(self).__name__} {self._assembly.describe()}>"

    async def __aenter__(self) -> Self:
        """Bind the port and start serving."""
        await self._assembly.enter()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> bool | None:
        """Drain and close."""
        return await self._assembly.exit(kind, error, traceback)

    @property
    def _running(self) -> ServerAssembly:
        """The assembly, for uses that require the server to have been entered."""
        return self._assembly.running

    def _kill(self) -> None:
        """Skip the goodbye at the end of the block, as if the process were killed; for simulations."""
        self._assembly.is_killed = True

    @property
    def name(self) -> str:
        """The server's name, as proved by its certificate."""
        return self._running.name

    @property
    def address(self) -> str:
        """The address that clients connect to, ``"host:port"``."""
        return self._running.address

    @property
    def config(self) -> RpcConfig:
        """The limits of the RPC layer."""
        return self._assembly.config.rpc

    @property
    def health(self) -> HealthState:
        """Where the application reports its health; clients read it from the service :class:`rpcnet.Health`."""
        return self._assembly.health

    async def drain(self) -> None:
        """Reject new calls, notify the clients, and wait until running calls have sent their answers. A checkpoint.

        There is no timeout; set one with ``with trio.move_on_after(30): await server.drain()``. Cancelling only stops
        the wait: new calls are still rejected, until the block has ended.
        """
        await self._assembly.here.drain()  # `here` raises unless this is the Trio run that has entered the server.

    def measure_calls(self) -> None:
        """Start counting calls by method, with their durations; see :meth:`Node.measure_calls`."""
        self._running.measure_calls()

    def statistics(self) -> ServerStatistics:
        """Return a frozen copy of the server's counters."""
        restarts = self._running.supervisor.restarts
        return ServerStatistics(restarts=sum(restarts.values()), **self._assembly.counters())
