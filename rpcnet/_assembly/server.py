"""The object behind ``rpcnet.Server``: checks its settings, puts its parts together, and runs them.

A node is a server with more parts. So ``NodeAssembly`` in ``node.py`` is a subclass. The methods that do little or
nothing here exist for that subclass to override.

The words of this file:

* The *service objects* are the application's instances of service classes. To *enter* and to *leave* one means to call
  its ``__aenter__`` and ``__aexit__``, or ``__enter__`` and ``__exit__``.
* The *table of handlers* has an entry for each method that the server serves.
* A *supervised* task is watched by a supervisor, which decides whether to restart the task after a crash.
* A *pool* is a ``ProcessPool``: its services run in worker processes, and the server forwards their calls.
* To *drain* means to reject new calls, and to wait for the calls that have been accepted.
* To *hand back* a waiting call means to refuse it before it has started, so that its caller can safely send it to
  another node.

The life of a server, and the attribute that records each step::

       method      what happens                                          recorded in
    1  __init__    check the settings, and build the table of handlers
    2  enter       refuse to be entered a second time                    _is_entered
    3  _assemble   choose the name, and bind the port                    _has_bound_port
    4  run         enter the service objects, and start the tasks        _has_started
                   ... a node joins; the body of the user's block runs ...
    5  begin_stop  start counting `drain_timeout`                        _stop_began_at
    6  leave       drain, until `drain_timeout` is over at the latest    _drain_seconds
    7  goodbye     close the connections
    8  run         is cancelled: end the tasks, leave the service objects, and close the port

None of these attributes is ever reset. ``enter`` drives steps 2 to 4, and ``exit`` drives steps 5 to 8. Both use
``serving`` from ``lifetime.py``, which keeps ``run`` going in a background task. When the user's block ends,
``serving`` calls ``goodbye`` (which calls ``leave``, which calls ``begin_stop``), and then cancels ``run``. Steps 5 and
6 may also come earlier, inside the block, and are then not repeated.

The rules of this file:

* The service objects are entered before the tasks start, and left after the tasks have ended.
* While the service objects are being entered, the port only answers health checks, so that a slow start does not look
  like a dead process.
* A shutdown has one ``drain_timeout`` in total. Running calls use it first. The service objects get the rest for
  leaving, but at least ``CLEANUP_TIMEOUT``. After a signal, ``rpcnet run`` lifts their limit.
* A server that is killed in a simulation skips steps 5 to 7, and gives the service objects no time for leaving.
"""

from __future__ import annotations

import logging
import math
import os
from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractAsyncContextManager
from functools import partial
from pathlib import Path
from random import Random
from types import TracebackType
from typing import TYPE_CHECKING, Any, ClassVar, Final, Self, TypedDict, Unpack

import trio

from rpcnet._builtin.health import HealthService, HealthState
from rpcnet._builtin.reflection import ReflectionService
from rpcnet._core.calls.bodies import Hello
from rpcnet._handlers.abandoning import CLEANUP_TIMEOUT
from rpcnet._handlers.access_log import log_call
from rpcnet._handlers.call_listing import CallListing, list_calls
from rpcnet._handlers.handler_table import HandlerTable
from rpcnet._handlers.periodic_calls import PeriodicCalls
from rpcnet._handlers.service_lifetimes import Manager, ServiceLifetimes
from rpcnet._middleware.middleware import Middleware
from rpcnet._net.addresses import check_setting
from rpcnet._net.endpoint import Endpoint, Role
from rpcnet._net.environment import current_environment, is_simulated
from rpcnet._net.ports import Environment
from rpcnet._net.security.identity import Security, default_name, has_expired
from rpcnet._net.variables import read_variable
from rpcnet._services.code import Code, code_of
from rpcnet._tasks.bus import Bus
from rpcnet._tasks.channels.snapshots import nodes_of
from rpcnet._tasks.rpc_server import RpcServerTask
from rpcnet._tasks.supervisor import NodeTask, Supervisor
from rpcnet._util.app_context import AppContext, app_context
from rpcnet._util.checks import checked
from rpcnet._util.concurrency.threads import check_run, enter_run
from rpcnet._util.context import own_node
from rpcnet._util.logs import configure_logs
from rpcnet._util.randomness import child
from rpcnet.call import CallHost, ServerCall
from rpcnet.config import NodeConfig, RpcConfig
from rpcnet.errors import ConfigError, FailedPrecondition
from rpcnet.events import NodeInfo
from rpcnet.processes import ProcessPool
from rpcnet.services import MethodDefinition

from .common import advertised, checked_config, checked_security, checked_store, hello_of
from .lifetime import serving

if TYPE_CHECKING:
    from rpcnet._processes.app_metrics import Part
    from rpcnet._store.connections import Store

    from .alarms import Alarms
    from .handover import ClusterSide, Handovers
    from .pools import ProcessPools

log = logging.getLogger("rpcnet.node")
# The limits of the time between two checks of the certificate's expiry, in seconds.
_MIN_EXPIRY_INTERVAL = 1.0
_MAX_EXPIRY_INTERVAL = 10.0
_HAND_BACK_INTERVAL = 0.5
"""The maximum seconds between two rounds of handing back calls during a drain."""
_BACKLOG_TIME = 1.0
"""Seconds within which callers notice a drain, and send the calls that have been waiting in their own queues."""
_REFUSAL_TIME = 0.05
"""Seconds for sending the last refusals, after a drain has timed out."""
_MAX_UPLOAD_TIME = 10.0
"""The longest time for refusing the requests that keep arriving after a drain.

It comes on top of the service objects' time, and must fit into the 20 s that a shutdown may take beyond its timeout.
"""
# Two special values for the argument of `ServerAssembly._hand_back`.
_NO_SERVICES: Final = ()
"""No other node is known to have any service, so only the calls that would not finish in time are refused."""
_TIME_IS_UP: Final = None
"""The drain has timed out, so waiting calls are refused whether or not another node has their service."""
_CONNECTIONS_PER_PROCESS = 32
"""Connections that the node reserves for each worker process.

A process only needs two. But the connections of crashed processes stay open until their idle timeout.
"""


class ServerSettings(TypedDict):
    """The arguments that ``Server`` and ``Node`` have in common."""

    name: str | None
    bind: str
    advertise: str | None
    services: Iterable[object]
    middleware: Iterable[Middleware[ServerCall]]
    security: Security | None
    store: str | os.PathLike[str] | None


def server_config(config: RpcConfig | None, drain_timeout: float) -> NodeConfig:
    """Return the settings of a standalone server.

    Raises:
        ConfigError: a setting is wrong.
    """
    if checked_config(config).propagate_metadata:
        raise ConfigError("RpcConfig.propagate_metadata: needs a Node, because a Server has no clients of its own")
    try:
        return NodeConfig(rpc=checked_config(config), drain_timeout=drain_timeout)
    except ConfigError as error:
        # The user has passed `drain_timeout` directly, and has never seen a NodeConfig.
        raise ConfigError(str(error).removeprefix("NodeConfig.")) from None


class ServerAssembly:
    """The settings and the parts of a server: a port, a supervised RPC server, and the service objects.

    Args:
        owner: the public ``Server`` or ``Node``, which handlers get from ``current_node()``.
        config: limits and timeouts.
        bus: connects the tasks; by default a new one.
        builtin: further built-in service objects, in addition to health and reflection.
        find_node: looks up a member of the cluster by its id.
        settings: the arguments of the public object.
    """

    kind: ClassVar[str] = "server"
    """What error messages call this object."""

    # These exist once the port is bound. Other files read them as `assembly.running.name`, which checks that first.
    name: str
    address: str
    endpoint: Endpoint
    """The port with its QUIC connections. ``endpoint.calls`` is the queue of incoming calls."""
    rng: Random
    read_clock: Callable[[], float]
    """Returns the Trio time of this server, in any task or thread."""

    lifetimes: ServiceLifetimes | None = None
    """Enters and leaves the service objects; None until :meth:`run` has prepared them."""
    _handovers: Handovers | None = None
    """Decides which process has the key of an exclusive or stored value; None without such values."""
    _cached_hello: Hello | None = None
    _directory = ""
    """What a relative path of the store is relative to, in worker processes too."""
    waits_for_services = False
    """Whether the service objects may take any time to exit, because whoever stops the process can kill it."""

    # The table of handlers has the application's services and the built-in ones. When `health`, `_host` and the
    # built-in services are created, the endpoint, the clock and the table do not exist yet. So these parts get
    # functions that look them up later.
    def __init__(
        self,
        owner: object,
        config: NodeConfig,
        *,
        bus: Bus | None = None,
        builtin: Sequence[object] = (),
        find_node: Callable[[str], NodeInfo | None] = lambda _: None,
        **settings: Unpack[ServerSettings],
    ) -> None:
        self._owner = owner
        self._given_name = settings["name"]
        self.config = config
        self._bind = settings["bind"]
        self._advertise = settings["advertise"]
        check_setting("bind", self._bind, is_dialled=False)
        if self._advertise is not None:
            check_setting("advertise", self._advertise, is_dialled=True)
        self._security = checked_security(settings["security"])
        self._store_setting = checked_store(settings["store"])
        entries = list(checked("services", settings["services"], Iterable))
        self.pools = tuple(entry for entry in entries if isinstance(entry, ProcessPool))
        self._services = [entry for entry in entries if not isinstance(entry, ProcessPool)]

        self.health = HealthState(self._draining)
        standard = [HealthService(self.health), ReflectionService(lambda: self.table.definitions, self._list_code)]
        configure_logs(config.rpc.log_metadata)
        self._host = CallHost(owner, find_node, self._draining, config.rpc, self._now)
        """Gives each handler its context: the server, the caller and the clock."""
        served = [*self._services, *standard, *builtin]
        # The methods of a pool are only added to the table when its worker processes have started.
        self.table = HandlerTable(served, config.rpc, self._host, settings["middleware"], is_complete=not self.pools)
        self.health.know(self.table.service_names)
        self._processes = self._create_pools()
        """Runs the worker processes of all ``pools``; None if there is no pool."""
        self._own_code: dict[int, Code] = {}
        """The version of the application's code in this process, by its digest (a short hash); at most one entry."""
        self.on_reload: Callable[[], None] = self._reload_pools
        """Begins a reload that ``rpcnet reload`` has asked for. ``rpcnet run`` sets one that rereads its settings."""

        self.bus = Bus(config.supervision.inbox_size) if bus is None else bus
        self.supervisor = Supervisor(config.supervision, self.bus)

        self.is_killed = False
        """Whether to skip the goodbye, as if the process were killed; for simulations."""
        self.is_command = False
        """Whether ``rpcnet run`` or ``rpcnet agent`` runs the server, instead of a program of the user."""
        self._lifetime: AbstractAsyncContextManager[None] | None = None
        """The result of ``serving``, which :meth:`enter` enters and :meth:`exit` exits."""
        self._periodic: PeriodicCalls | None = None
        """Calls the methods with ``@periodic``; None until the tasks are created."""

        # How far the server has come in its life; see the table at the top of this file.
        self._is_entered = False
        self._has_bound_port = False
        self._has_started = False
        self._stop_began_at: float | None = None
        """When the shutdown began, from which ``drain_timeout`` counts; None before :meth:`begin_stop`."""
        self._drain_seconds: float | None = None
        """How much of ``drain_timeout`` the calls have used; None until :meth:`leave` has finished."""

    def _create_pools(self) -> ProcessPools | None:
        """Return the object that runs the worker processes; None if the services include no ``ProcessPool``."""
        if not self.pools:
            return None
        from . import pools  # noqa: PLC0415 - most programs have none

        return pools.ProcessPools(
            self.pools,
            self.table,
            self._host,
            self.health,
            self._on_table_complete,
            is_ready_elsewhere=self._is_ready_elsewhere,
        )

    def describe(self) -> str:
        """Return the name and the address, for a repr."""
        return f"{self.name!r} at {self.address}" if self._has_bound_port else f"{self._given_name!r} not running"

    def _draining(self) -> trio.Event:
        """Return the event that is set when the drain begins."""
        return self.running.endpoint.draining

    def _now(self) -> float:
        return self.read_clock()

    @property
    def running(self) -> Self:
        """This object, after checking that the port has been bound. The check still passes after a shutdown.

        Raises:
            RuntimeError: the server has not been entered.
        """
        if not self._has_bound_port:
            raise RuntimeError(f"the {self.kind} is not running: use it inside its `async with` block")
        return self

    @property
    def here(self) -> Self:
        """Like ``running``, but also checks that the caller is in the Trio run that has entered the server."""
        check_run(self.running.endpoint.pump.thread)
        return self

    # --- entering and leaving the block

    async def enter(self) -> None:
        """Bind the port, start the tasks and, for a node, join."""
        thread = enter_run()
        if self._is_entered:
            raise RuntimeError(f"a {self.kind} can be entered once; create a new one to start again")
        self._is_entered = True
        self.health.thread = thread
        environment = current_environment()
        security = self._security = self._security or Security.default()
        security.check_bind(self._bind)
        self.rng = environment.rng()
        # In a simulation, each node has its own clock, which may drift. A test may read that clock from a task with
        # another time, so a simulated environment provides it as `simulated_time`. The protocol `Environment` cannot
        # require that method, because applications implement the protocol too.
        trio_time = trio.lowlevel.current_clock().current_time
        self.read_clock = getattr(environment, "simulated_time", trio_time)

        self._find_store()
        await self._assemble(environment, security)
        self._has_bound_port = True
        try:
            if not self.pools:
                self._prepare_handovers()
        except BaseException:  # For example, the store needs a package that is missing.
            self.close()
            raise
        self._before_start()

        self._lifetime = serving(self, self._after_start, self.name)
        # `run` and the handlers get a clean context, without the context variables of this task. `AppContext` saves the
        # variables that handlers inherit nevertheless: the settings of `decimal` and numpy, or all variables of the
        # application if an rpcnet command runs the process.
        inherited_context = AppContext(takes_all=self.is_command)
        inherited_context.note()
        token = app_context.set(inherited_context)
        try:
            await self._lifetime.__aenter__()  # Starts `run` in the background, and then awaits `_after_start`.
        except BaseException:
            self.close()
            raise
        finally:
            app_context.reset(token)

    def _find_store(self) -> None:
        """Complete the setting of the store from the process, and give it to the stored values of this process."""
        if not is_simulated():  # A simulation has stores of its own.
            self._store_setting = self._store_setting or checked_store(read_variable("RPCNET_STORE") or None)
            if self._store_setting is not None:
                self._directory = str(Path.cwd())
        if self.table.loaded.stored is not None:
            self.table.loaded.stored.use_store(self._store_setting, self._directory)

    async def exit(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> bool | None:
        """Drain, close the connections, and leave the service objects. The arguments are as for ``__aexit__``."""
        if self._lifetime is None:
            raise RuntimeError(f"the {self.kind} was not entered")
        check_run(self.running.endpoint.pump.thread)
        return await self._lifetime.__aexit__(kind, error, traceback)

    async def _assemble(self, environment: Environment, security: Security) -> None:
        """Choose the name, open the port, and create the parts that need them."""
        given_name = self._given_name
        self.name = default_name(security, environment.hostname(), self.rng) if given_name is None else given_name
        security.check_name(self.name)
        await self._open(environment, security, role=Role.SERVER)

    def _before_start(self) -> None:
        """Prepare what the service objects may use while they are entered."""

    async def _after_start(self) -> None:
        """Run between the start of the tasks and the body of the block."""
        await trio.lowlevel.checkpoint()

    def _hello(self) -> Hello:
        """Return the first message on a new connection. It is built on first use, when all methods are known."""
        if self._cached_hello is None:
            self._cached_hello = hello_of(self.config.rpc, services=self.table.entries)
        return self._cached_hello

    async def _open(self, environment: Environment, security: Security, **options: Any) -> None:
        """Bind the port, and find the address that others connect to."""
        port = await environment.bind(self._bind)
        try:
            self.address = self._advertise or await advertised(port.local_address, environment)
            self.endpoint = Endpoint(
                port,
                environment=environment,
                security=security,
                name=self.name,
                config=self.config.rpc,
                hello=self._hello,
                rng=child(self.rng),
                health=self.health.flags,
                **options,
            )
        except BaseException:
            port.close()
            raise

    # --- running

    async def run(
        self,
        on_crash: Callable[[Exception], None],
        *,
        task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Enter the service objects, and run the port and the tasks until cancelled; then close the port.

        Args:
            on_crash: is called with an error that ends the server. The error is not raised, so that the server can
                still drain.
            task_status: is told when all tasks have started.
        """
        own_node.set(self._owner)
        try:
            lifetimes = await self._prepare_services()
            self.lifetimes = lifetimes
            async with (
                lifetimes.entered(on_crash, self._exit_timeout, self._answer_while_starting, self._fail_late_calls),
                trio.open_nursery() as nursery,
            ):
                self._start_access_log()
                if self._security is not None and self._security.expires_at < math.inf:
                    nursery.start_soon(self._watch_expiry, self._security, name="rpcnet certificate expiry")
                await nursery.start(self.endpoint.run)
                for name, task_factory in self._tasks().items():
                    await nursery.start(self._supervise, name, task_factory, on_crash, name=f"rpcnet {name}")
                if self._handovers is not None:
                    nursery.start_soon(self._handovers.run, name="rpcnet handovers")
                if self._processes is not None:
                    await self._processes.begin(self._for_processes(), self._handovers)
                await self._start_more(nursery)
                self._has_started = True
                task_status.started()
                # The nursery now waits for its tasks, which run until this method is cancelled.
        finally:
            self.close()

    async def _prepare_services(self) -> ServiceLifetimes:
        """Note the version of the code, and return what ``run`` must enter: service objects and worker processes."""
        code = None if is_simulated() else code_of(self._services)
        if code is not None:
            self._own_code[code.digest] = code
            self.endpoint.calls.code = code.digest  # Every result carries this digest.

        if self._processes is None:
            return ServiceLifetimes(self._services, self.table)
        if is_simulated():  # A simulation cannot start processes, so the services of the pools run in the node.
            pool_services = await self._processes.load_here()
            self._find_store()
            return ServiceLifetimes([*pool_services, *self._services], self.table)
        self.endpoint.reserve_connections(_CONNECTIONS_PER_PROCESS * self._processes.n_processes)
        # This context manager keeps the worker processes running. It is entered before the service objects.
        pools_manager = self._processes.running(self.name, self.config, self.endpoint.draining, self._for_processes())
        # The worker processes of an executor have no service that could be saving data when they exit.
        is_executor = all(pool._is_executor for pool in self.pools)  # noqa: SLF001 - private only for users
        name = "" if is_executor else "the worker processes"
        return ServiceLifetimes(self._services, self.table, [Manager(pools_manager, name)])

    def _list_code(self, *, also_earlier: bool = False) -> dict[int, Code]:
        """Return the versions of the code in this process and in its worker processes, by digest.

        ``also_earlier`` includes the versions of worker processes that no longer take calls, as after a reload.
        """
        return self._own_code | ({} if self._processes is None else self._processes.code(also_earlier=also_earlier))

    def _reload_pools(self) -> None:
        for pool in self.pools:
            pool.reload()

    async def reload(self, *, wait: bool) -> list[str]:
        """Replace the worker processes, and return the digests of their code; see ``Admin.reload``."""
        if self._processes is None or not self._processes.are_running:
            raise FailedPrecondition(f"{self.name} has no worker processes; restart it to run new code")
        self.on_reload()  # This only begins the reload.
        if wait:
            await self._processes.wait_reloaded()
        return sorted(f"{digest:08x}" for digest in self._processes.code())

    @trio.lowlevel.enable_ki_protection
    async def _watch_expiry(self, security: Security) -> None:
        """Report the server as not ready while its certificate is expired, until cancelled."""
        wall_clock = current_environment().wall_clock
        while True:
            self.health.note_certificate(is_expired=has_expired(security, trio.current_time(), wall_clock()))
            remaining = security.expires_at - wall_clock()
            await trio.sleep(min(max(remaining, _MIN_EXPIRY_INTERVAL), _MAX_EXPIRY_INTERVAL))

    def _start_access_log(self) -> None:
        if self.config.rpc.access_log:
            configure_logs((), has_access_log=True)
            self.measure_calls()  # The log is written from the measurement of each finished call.
            self.endpoint.calls.on_measured = partial(log_call, self.name, self.table)

    def _on_table_complete(self) -> None:
        """Finish the setup that depends on all services, now that the pools have added theirs to the table."""
        self.table.check_limits()
        self.health.know(self.table.service_names)
        self._prepare_handovers()

    def _prepare_handovers(self) -> None:
        """Prepare the handover of keys if any service has exclusive or stored values, now that all are known."""
        lines = self.table.loaded.lines
        names = {*lines, *(() if self._processes is None else self._processes.handover_names)}
        if not names:
            return
        from .handover import Handovers  # noqa: PLC0415 - most programs have no such values

        cluster = self._cluster_side()
        self._handovers = Handovers(names, lines, self.config, self.read_clock, cluster)
        if cluster is not None:
            self.table.add(self._handovers.service())

    def _cluster_side(self) -> ClusterSide | None:
        """Return what the handover of keys needs from a cluster. A standalone server has none."""
        return None

    def _is_ready_elsewhere(self, service: str) -> bool:
        """Return whether another node is ready for a service. A standalone server knows no other nodes."""
        return False

    def _for_processes(self) -> dict[str, object]:
        """Return what worker processes learn about this server."""
        return {"address": self.address, "store": self._store_setting, "directory": self._directory}

    async def _answer_while_starting(self) -> None:
        """Answer health checks, and nothing else, while the service objects are being entered."""
        self.health.is_starting = True
        try:
            await self.endpoint.pump.answer_health_checks()
        finally:
            self.health.is_starting = False

    async def _start_more(self, nursery: trio.Nursery) -> None:
        """Start additional tasks, which are not supervised. Only a node has such tasks."""

    def _tasks(self) -> dict[str, Callable[[bool], NodeTask]]:
        """Return a factory for each supervised task, by name; the argument says whether it is a restart."""
        self._periodic = PeriodicCalls(
            self.endpoint,
            self._hello().node_id,
            self.address,
            drain_timeout=self.config.drain_timeout,
            is_writable=self._is_writable,
            is_chosen=self._is_chosen,
            is_replaced=self._is_replaced,
            announce_runs=self._announce,
        )
        if self.table.alarms and self._handovers is not None:
            self._handovers.alarms = self._create_alarms(self._periodic, self._handovers)
        return {
            "RPC server": lambda _: RpcServerTask(
                bus=self.bus,
                endpoint=self.endpoint,
                table=self.table,
                config=self.config,
                rng=child(self.rng),
                periodic=self._periodic,
            )
        }

    def _create_alarms(self, calls: PeriodicCalls, handovers: Handovers) -> Alarms:
        from .alarms import Alarms  # noqa: PLC0415 - most programs have no alarms

        return Alarms(
            self.table.alarms,
            self._store(),
            max_threads=self.config.rpc.max_threads,
            calls=calls,
            draining=self.endpoint.draining,
            owner_of=self._other_owner,
            stub=handovers.stub,
        )

    def _store(self) -> Store:
        """Return the store, for what this process does with it besides serving stored values."""
        from rpcnet._store.connections import Store  # noqa: PLC0415 - most programs have no stored values

        return Store(self._store_setting, self._directory, "@rpcnet.stored")

    def _other_owner(self, service: str, key: str) -> str | None:
        """Return the id of the node that owns a key; None if that is this one, as it always is for a server."""
        return None

    async def _announce(self) -> None:
        """Tell the cluster which periodic methods still run here. A standalone server has no cluster."""

    def _is_writable(self) -> bool:
        """Return False if a partition forbids this node to run periodic methods."""
        return True

    def _is_chosen(self, method: MethodDefinition) -> bool:
        """Return whether this node should run a periodic method. A standalone server should, once it has started."""
        return self._has_started

    def _is_replaced(self, method: MethodDefinition) -> bool:
        """Return whether another node runs a periodic method, and this node is not chosen for it."""
        return False

    def _exit_timeout(self) -> float:
        """Return the seconds that the service objects have for leaving."""
        if self.is_killed:
            return 0.0
        return math.inf if self.waits_for_services else self._usual_exit_timeout()

    def _usual_exit_timeout(self) -> float:
        used_by_calls = self._drain_seconds or 0.0
        return max(self.config.drain_timeout - used_by_calls, CLEANUP_TIMEOUT)

    async def _fail_late_calls(self) -> None:
        """Fail the calls through this stopped server, once its services have had their usual time for leaving.

        An exit without a time limit would otherwise wait forever for a background task that makes such a call.
        """
        await trio.sleep(self._usual_exit_timeout())
        self.endpoint.fail_calls()

    async def _supervise(
        self,
        name: str,
        make: Callable[[bool], NodeTask],
        on_crash: Callable[[Exception], None],
        *,
        task_status: trio.TaskStatus[None],
    ) -> None:
        """Run a task under the supervisor. If the supervisor gives up, report that as a crash of the whole server."""
        try:
            await self.supervisor.supervise(name, make, task_status=task_status)
        except Exception as error:
            log.exception("the %s task of %s is given up", name, self.name)
            on_crash(error)
        finally:
            if name == "membership":  # Only a node has this task.
                self.bus.close()  # Nobody would ever reply to the commands that wait for this task.

    # --- draining and closing

    async def drain(self) -> None:
        """Reject new calls, and wait until the accepted calls have been answered. There is no timeout here.

        The application may call this without a shutdown. In a shutdown, :meth:`leave` calls it and adds the timeout.

        One kind of new call is still accepted for a while. If a method with ``concurrency`` is busy, further calls wait
        at their callers, in a *backlog*. When the drain begins, some of these calls may already be on their way. The
        RPC server accepts them as long as their method is in the set ``table.awaited``.
        """
        backlogs_end = trio.current_time() + min(_BACKLOG_TIME, self.config.drain_timeout / 2)

        def expects_backlog() -> bool:
            """Return whether calls from a backlog may still arrive."""
            return bool(self.table.awaited) and trio.current_time() < backlogs_end

        # 1. Hand back only the calls that would not finish in time. Other nodes may be stopping too, which is only
        #    known after `_HAND_BACK_INTERVAL`, so assume that none of them can take a call. This first round also fills
        #    `table.awaited` with the methods that are busy now.
        self._hand_back(elsewhere=_NO_SERVICES)

        # 2. Reject new calls. The timeout is for a node, which waits here for its membership task.
        with trio.move_on_after(self.config.leave_timeout):
            await self._begin_draining()

        # 3. Wait for the accepted calls and for the backlogs. Interrupt the wait after each interval, to hand back the
        #    waiting calls that other nodes can take.
        while self.endpoint.calls.active or expects_backlog():
            with trio.move_on_after(_HAND_BACK_INTERVAL):
                await self.endpoint.calls.wait_idle()
                if self.table.awaited:
                    await trio.sleep_until(backlogs_end)
            self._hand_back(elsewhere=self._services_of_other_nodes())

        # 4. Reject the calls from backlogs too.
        self.table.awaited.clear()

        # 5. The handlers have ended. Wait until their answers have reached the callers.
        await self.endpoint.wait_answered(max_silence=self.config.leave_timeout)
        await trio.lowlevel.checkpoint()

    def _services_of_other_nodes(self) -> list[str]:
        """Return the names of the services that other usable nodes have, as far as this node knows."""
        other_nodes = [node for node in nodes_of(self.bus) if node.name != self.name and node.is_usable]
        return sorted({service for node in other_nodes for service in node.services})

    def _hand_back(self, elsewhere: Sequence[str] | None) -> None:
        """Refuse the waiting calls that another node can serve, or that would not finish before the drain ends.

        Args:
            elsewhere: the services that other nodes have. With ``_TIME_IS_UP``, calls are refused even if no other node
                has their service.
        """
        # A drain without a shutdown has no time limit, so `seconds_left` is then infinite.
        began_at = math.inf if self._stop_began_at is None else self._stop_began_at
        seconds_left = began_at + self.config.drain_timeout - trio.current_time()
        self.table.hand_back(self.name, elsewhere, seconds_left)
        if self._processes is not None:
            for process in self._processes.processes():
                process.hand_back(elsewhere, seconds_left)

    async def _begin_draining(self) -> None:
        """Reject new calls, and notify the callers. A checkpoint."""
        self.endpoint.drain()
        await trio.lowlevel.checkpoint()

    def begin_stop(self) -> float:
        """Start the ``drain_timeout`` of the shutdown, unless it has started already. Return the time of its start."""
        if self._stop_began_at is None:
            self._stop_began_at = trio.current_time()
        return self._stop_began_at

    async def leave(self) -> None:
        """Drain, for at most ``drain_timeout`` from the start of the shutdown. After one success, this does nothing.

        The name comes from a node, which extends this method to leave its cluster. The service objects stay entered.
        """
        has_drained = self._drain_seconds is not None
        began_at = self.begin_stop()
        if not has_drained:
            await self._drain_in_time(began_at)
        if self._handovers is not None:
            await self._handovers.leave(began_at + self.config.drain_timeout)
            self._drain_seconds = trio.current_time() - began_at

    async def _drain_in_time(self, began_at: float) -> None:
        """Drain until ``drain_timeout`` has passed since a time, and then refuse what still waits or arrives."""
        with trio.move_on_at(began_at + self.config.drain_timeout):
            await self.drain()
        if self.endpoint.calls.active:
            # Refuse the calls that still wait, so that their callers learn that these calls never ran.
            self._hand_back(elsewhere=_TIME_IS_UP)
            await trio.sleep(min(_REFUSAL_TIME, self.config.drain_timeout))
        self._drain_seconds = trio.current_time() - began_at
        # This wait is not part of `_drain_seconds`, so that a slow caller cannot take the service objects' time.
        seconds_left = max(self.config.drain_timeout - self._drain_seconds, _REFUSAL_TIME)
        with trio.move_on_after(min(seconds_left, _MAX_UPLOAD_TIME)):
            await self.endpoint.refuse_uploads(max_silence=self.config.leave_timeout)

    async def goodbye(self) -> None:
        """Drain unless that has been done, and close all connections. A node also leaves its cluster."""
        if self._has_started and not self.is_killed:
            await self.leave()
            self.endpoint.close_connections()

    def close(self) -> None:
        """Close the port."""
        self.endpoint.close()

    # --- counters

    def measure_calls(self) -> None:
        """Count calls by method from now on; calling it again has no effect."""
        if self.endpoint.calls.meter is None:
            self.endpoint.calls.meter = self.table.new_meter()

    async def metrics_of_processes(self) -> list[Part]:
        """Return the application's own metrics in the worker processes, if there are any."""
        return [] if self._processes is None else await self._processes.app_metrics()

    async def list_calls(
        self, *, older_than: float, limit: int, stacks: bool, each_method: bool = False
    ) -> CallListing:
        """Return the oldest running and waiting calls. A checkpoint."""
        queued = self.endpoint.calls.waiting
        processes = [] if self._processes is None else self._processes.processes()
        return await list_calls(
            self.table, queued, processes, older_than=older_than, limit=limit, stacks=stacks, each_method=each_method
        )

    def counters(self) -> dict[str, Any]:
        """Return the counters that servers and nodes have in common."""
        endpoint = self.running.endpoint
        counters = {
            "port": endpoint.port_statistics(),
            "pump": endpoint.pump.statistics(),
            "quic": endpoint.quic_statistics(),
            "sealing": endpoint.sealing_statistics(),
            "active_calls": endpoint.calls.active,
            "shed_calls": endpoint.calls.shed,
            "waiting_calls": self.table.waiting_calls(endpoint.calls.waiting),
            "running_calls": self.table.running_calls(),
            "slots": self.table.service_slots(),
            "batches": {name: batcher.statistics() for name, batcher in self.table.batchers.items()},
            "loaded": self.table.loaded.statistics(),
            "processes": (),  # `add_counters` below fills this in, if there are worker processes.
            "served": self.table.metered(endpoint.calls.meter),
        }
        if self._processes is not None:
            self._processes.add_counters(counters)
        if self._handovers is not None:
            counters["store"] = self._handovers.store_statistics(self.table.loaded.stored)
        return counters
