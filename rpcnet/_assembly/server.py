"""Checks the settings of a server, assembles its parts, and runs them; ``_assembly/node.py`` does the same for a node.

``rpcnet.Server`` and ``rpcnet.Node`` import this file, and with it nearly all of rpcnet, when a program creates the
first of them. A program that only refers to the classes does not load it.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractAsyncContextManager
from random import Random
from types import TracebackType
from typing import Any, ClassVar, Generic, TypedDict, TypeVar, Unpack

import trio

from rpcnet._builtin.health import HealthService, HealthState
from rpcnet._builtin.reflection import ReflectionService
from rpcnet._core.calls.bodies import Hello
from rpcnet._core.calls.call_meter import MethodCalls
from rpcnet._handlers.handler_table import HandlerTable
from rpcnet._handlers.service_lifetimes import ServiceLifetimes
from rpcnet._net.addresses import check_setting
from rpcnet._net.endpoint import Endpoint, Role
from rpcnet._net.environment import current_environment
from rpcnet._net.ports import Environment, PortStatistics
from rpcnet._net.pump import PumpStatistics
from rpcnet._net.quic.endpoint import EndpointStatistics
from rpcnet._net.security.identity import Security
from rpcnet._net.security.sealing import SealingStatistics
from rpcnet._tasks.bus import Bus
from rpcnet._tasks.lifetime import serving
from rpcnet._tasks.supervisor import Supervisor
from rpcnet._util.middleware import Middleware
from rpcnet._util.threads import check_run, enter_run
from rpcnet.call import CallHost, ServerCall
from rpcnet.config import NodeConfig, RpcConfig
from rpcnet.errors import ConfigError
from rpcnet.events import NodeInfo

from .common import advertised, checked, checked_config, checked_security, child, hello_of, random_name
from .server_parts import ServerParts

__all__ = [
    "Assembly",
    "EndpointStatistics",
    "HealthState",
    "MethodCalls",
    "PortStatistics",
    "PumpStatistics",
    "SealingStatistics",
    "Security",
    "ServerAssembly",
    "ServerCall",
    "ServerSettings",
]

P = TypeVar("P", bound=ServerParts)


class ServerSettings(TypedDict):
    """The arguments that ``Server`` and ``Node`` have in common."""

    name: str | None
    bind: str
    advertise: str | None
    services: Iterable[object]
    middleware: Iterable[Middleware[ServerCall]]
    security: Security | None


class Assembly(ABC, Generic[P]):
    """The settings of a server or node and, after it was entered, its running parts.

    Args:
        owner: the public object, which handlers get.
        config: limits and timeouts.
        bus: connects the tasks.
        builtin: built-in service objects that not every server has.
        find_node: looks up a member of the cluster by its id.
        settings: the arguments of the public object.
    """

    kind: ClassVar[str]
    """What it is, for errors."""

    def __init__(
        self,
        owner: object,
        config: NodeConfig,
        bus: Bus,
        *,
        builtin: Sequence[object] = (),
        find_node: Callable[[str], NodeInfo | None] = lambda _: None,
        **settings: Unpack[ServerSettings],
    ) -> None:
        self.name = settings["name"]
        self.config = config
        self._bind, self._advertise = settings["bind"], settings["advertise"]
        check_setting("bind", self._bind, is_dialled=False)
        if self._advertise is not None:
            check_setting("advertise", self._advertise, is_dialled=True)
        self._security = checked_security(settings["security"])
        self._services = list(checked("services", settings["services"], Iterable))
        self.health = HealthState(self._draining)
        everywhere = [HealthService(self.health), ReflectionService(lambda: self._table.definitions)]
        host = CallHost(owner, find_node, self._draining, config.rpc)
        self._table = HandlerTable([*self._services, *everywhere, *builtin], config.rpc, host, settings["middleware"])
        self.health.know(self._table.service_names)
        self._said: Hello | None = None
        self._bus = bus
        self._supervisor = Supervisor(config.supervision, bus)
        self.parts: P | None = None
        self._lifetime: AbstractAsyncContextManager[None] | None = None
        self._is_entered = False

    def _draining(self) -> trio.Event:
        return self.running.endpoint.draining

    @property
    def running(self) -> P:
        """The running parts.

        Raises:
            RuntimeError: it does not run.
        """
        if self.parts is None:
            raise RuntimeError(f"the {self.kind} is not running: use it inside its `async with` block")
        return self.parts

    @property
    def here(self) -> P:
        """The running parts, for methods that must be called in the run of Trio that entered the block."""
        parts = self.running
        check_run(parts.endpoint.pump.thread)
        return parts

    async def enter(self) -> None:
        """Bind the port, start the tasks and, for a node, join."""
        thread = enter_run()
        if self._is_entered:
            raise RuntimeError(f"a {self.kind} can be entered once; create a new one to start again")
        self._is_entered = True
        self.health.thread = thread
        environment = current_environment()
        security = self._security or Security.default()
        security.check_bind(self._bind)
        self.parts = parts = await self._assemble(environment, security)
        self._before_start()
        self._lifetime = serving(parts, parts.enter, parts.name)
        try:
            await self._lifetime.__aenter__()
        except BaseException:
            parts.close()
            raise

    async def exit(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> bool | None:
        """Drain, say goodbye and close."""
        if self._lifetime is None:
            raise RuntimeError(f"the {self.kind} was not entered")
        check_run(self.running.endpoint.pump.thread)
        return await self._lifetime.__aexit__(kind, error, traceback)

    @abstractmethod
    async def _assemble(self, environment: Environment, security: Security) -> P:
        """Open the port, and return the parts that will run."""

    def _before_start(self) -> None:
        """Prepare what the service objects may use while they are entered."""

    @abstractmethod
    def _hello(self) -> Hello:
        """Return the first message on a new connection."""

    async def _open(
        self, environment: Environment, security: Security, name: str, rng: Random, **options: Any
    ) -> tuple[Endpoint, str]:
        """Bind the port, and return it with the address that others connect to."""
        port = await environment.bind(self._bind)
        try:
            address = self._advertise or await advertised(port.local_address, environment)
            endpoint = Endpoint(
                port,
                environment=environment,
                security=security,
                name=name,
                config=self.config.rpc,
                hello=self._hello,
                rng=child(rng),
                health=self.health.flags,
                **options,
            )
        except BaseException:
            port.close()
            raise
        return endpoint, address

    def _common_parts(self, endpoint: Endpoint, name: str, address: str, rng: Random) -> dict[str, Any]:
        """Return the parts that servers and nodes have in common."""
        return {
            "name": name,
            "address": address,
            "bus": self._bus,
            "supervisor": self._supervisor,
            "endpoint": endpoint,
            "table": self._table,
            "lifetimes": ServiceLifetimes(self._services, self._table.contexts),
            "health": self.health,
            "config": self.config,
            "rng": rng,
        }

    def counters(self) -> dict[str, Any]:
        """Return the counters that servers and nodes have in common."""
        endpoint = self.running.endpoint
        return {
            "port": endpoint.port_statistics(),
            "pump": endpoint.pump.statistics(),
            "quic": endpoint.quic_statistics(),
            "sealing": endpoint.sealing_statistics(),
            "active_calls": endpoint.calls.active,
            "shed_calls": endpoint.calls.shed,
            "served": self._table.metered(endpoint.calls.meter),
        }


class ServerAssembly(Assembly[ServerParts]):
    """The settings and parts of a server.

    Args:
        owner: the public object. The other arguments are those of :class:`Server`.
    """

    kind = "server"

    def __init__(
        self, owner: object, config: RpcConfig | None, drain_timeout: float, **settings: Unpack[ServerSettings]
    ) -> None:
        try:
            node_config = NodeConfig(rpc=checked_config(config), drain_timeout=drain_timeout)
        except ConfigError as error:
            raise ConfigError(str(error).removeprefix("NodeConfig.")) from None
        super().__init__(owner, node_config, Bus(node_config.supervision.inbox_size), **settings)

    async def _assemble(self, environment: Environment, security: Security) -> ServerParts:
        rng = environment.rng()
        if self.name is None:
            self.name = security.name or random_name(environment.hostname(), rng)
        security.check_name(self.name)
        endpoint, address = await self._open(environment, security, self.name, rng, role=Role.SERVER)
        return ServerParts(**self._common_parts(endpoint, self.name, address, rng))

    def _hello(self) -> Hello:
        if self._said is None:
            self._said = hello_of(self.config.rpc, services=self._table.entries)
        return self._said
