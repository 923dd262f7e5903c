"""Puts the parts of a worker process together: its services, the socket to its node, and a client of the cluster.

A worker process is a child of a node with a ``ProcessPool``. It has no port for incoming calls. The node forwards calls
to it over a socket, and it runs them with the same handlers as a node would. ``run_worker.py`` is its main program.

The start is a dialogue over that socket::

    node                                 worker process
    START, with the settings     -->     imports the application, and enters the services
                                 <--     ENTERED, with the descriptions of the services
    adds the methods to its table,
    and starts its own tasks
    NODE_RUNS                    -->     connects its client to the node, and gets the list of members
                                 <--     READY
    forwards calls               -->

The process makes its own calls as a client of the cluster, with the name and the id of its node. So other services see
the node as the caller, with its tags.

The node and the process may run different releases, if rpcnet was upgraded on disk while the node was running. The
setting ``"version"`` is the version of the node's side of this protocol.
"""

from __future__ import annotations

import pickle
from collections.abc import AsyncGenerator, Mapping, Sequence
from contextlib import asynccontextmanager
from types import MappingProxyType
from typing import TYPE_CHECKING, Any

import attrs
import trio

from rpcnet._builtin.cluster import Cluster
from rpcnet._builtin.health import HealthState
from rpcnet._core.handover import STORED_PREFIX
from rpcnet._core.registry.readiness import ALL_SERVICES
from rpcnet._core.schemas.contracts import contract_of
from rpcnet._handlers.arguments import home_of_validators
from rpcnet._handlers.handler_table import HandlerTable, place_of
from rpcnet._handlers.handlers import Handler
from rpcnet._handlers.processes.app_metrics import Family
from rpcnet._handlers.service_lifetimes import ServiceLifetimes
from rpcnet._json.app_arguments import converted_arguments
from rpcnet._json.services import JsonService, write_json_service
from rpcnet._net.quic.engines import native_codec
from rpcnet._net.rpc.incoming_call import IncomingCall
from rpcnet._net.security.identity import import_security
from rpcnet._processes.app_metrics import AppMetrics
from rpcnet._processes.claims import ClaimHolder
from rpcnet._processes.described import Described, describe
from rpcnet._processes.homes import Homes
from rpcnet._processes.json_descriptions import JsonDescriber
from rpcnet._processes.logs import log_for_node, offer_own_log
from rpcnet._processes.process_socket import CANNOT_FOLLOW, Message, ProcessSocket
from rpcnet._processes.random_states import random_states
from rpcnet._processes.serving import ProcessServer, header_of, report_trace
from rpcnet._processes.wear import Wear
from rpcnet._services.application import Arguments, import_middleware, make_services
from rpcnet._services.code import code_of, stamps
from rpcnet._services.loaded import exclusive_methods_of
from rpcnet._util.app_context import AppContext, app_context
from rpcnet._util.concurrency.threads import enter_run
from rpcnet._util.context import logged_as, own_node
from rpcnet._util.hidden import Hidden
from rpcnet._util.log_text import trace_id_of
from rpcnet.call import CallHost, Peer, ServerCall
from rpcnet.client import ClientHost, ClusterClient
from rpcnet.config import HIGHEST_MESSAGE_BYTES, RpcConfig
from rpcnet.errors import ConfigError, JoinError
from rpcnet.services import definition_of

from .client import ClientAssembly
from .common import check_seeds

if TYPE_CHECKING:
    from rpcnet._processes.keys.handover_link import NodeLink

_OF_THE_CLIENT = ("stub", "open_nursery", "workers", "registry", "events")
"""The attributes of a node that :class:`ParentNode` takes from the client of the worker process."""


def warm_up() -> None:
    """Fill the caches that every worker process needs, whatever it serves.

    The fork server calls this once, and the worker processes that are forked from it inherit the caches.
    """
    write_json_service(JsonService())
    contract = contract_of(definition_of(Cluster))  # Through this service, the process follows its node's registry.
    contract.codecs(RpcConfig().max_depth, HIGHEST_MESSAGE_BYTES, native_codec())
    _ = contract.hashes  # Reading the property computes and caches it.


async def services_of_pool(
    app: str, found: object, arguments: Hidden[bytes], homes: Homes | None = None
) -> list[object]:
    """Create the service objects of a pool.

    Args:
        app: the name of the application.
        found: the imported object that the name refers to.
        arguments: the pickled arguments for its class or factory. ``Hidden`` keeps them out of reprs.
        homes: knows the main thread of a worker process, in which the objects are then created; None to create them in
            the current thread.
    """

    def load() -> Arguments:
        unpickled = Hidden(pickle.loads(arguments.reveal()))  # noqa: S301 - from the node, which has started this process
        return converted_arguments(app, found, unpickled)

    if homes is None:
        return await make_services(app, found, load())
    return await make_services(app, found, homes.in_main_thread(load), homes.in_main_thread)


class ParentNode:
    """The result of ``current_node()`` in a worker process: the parts of a node that a handler can use from there."""

    # These are set when the client is opened. If the parent is a standalone server, there is no `id` and no `client`.
    name: str
    address: str
    id: str
    client: ClusterClient

    def __init__(self, health: HealthState) -> None:
        self.health = health

    def __repr__(self) -> str:
        return f"<rpcnet.Node {vars(self).get('name')!r}, seen from a worker process>"

    @property
    def tags(self) -> Mapping[str, str]:
        """The node's current tags."""
        node = self.client.registry.get(self.id)
        return {} if node is None else node.tags

    def _client_host(self) -> ClientHost:
        return self.client._host  # noqa: SLF001 - a client and its node are one component

    def __getattr__(self, name: str) -> Any:
        """Delegate some attributes to the client. For any other, raise an error that lists what is available."""
        has_client = "client" in vars(self)
        if has_client and name in _OF_THE_CLIENT:
            return getattr(self.client, name)
        available = list(vars(self))
        if has_client:
            available += ["tags", *_OF_THE_CLIENT]
        raise AttributeError(f"in a worker process, the node has no {name!r}, only {', '.join(available)}")


class _ForwardedCall(ServerCall):
    """A call that the node has forwarded. Its header names the original caller, whom the node has verified."""

    @property
    def peer(self) -> Peer:
        """The caller."""
        header = header_of(self._incoming)
        return Peer(header.peer_name, header.peer_id, MappingProxyType(header.peer_tags), header.peer_address)

    def _note_trace(self, trace_id: int) -> None:
        """Record the call's trace id for the log, and also send it to the node if necessary."""
        # The node writes the access log. It already knows a trace id that has arrived in the call's metadata.
        if self._host.config.access_log and f"{trace_id:032x}" != trace_id_of(self.metadata.get("traceparent", "")):
            report_trace(self._incoming, trace_id)
        super()._note_trace(trace_id)


@attrs.frozen(eq=False)
class _ProcessCallHost(CallHost):
    """Gives each handler its context, as in a node. But the caller is named by the node, and not by a connection."""

    def call_of(self, call: IncomingCall, handler: Handler) -> ServerCall:
        return _ForwardedCall(self, call, handler)

    def tags_of(self, call: IncomingCall) -> Mapping[str, str] | None:
        header = header_of(call)
        return header.peer_tags if header.peer_id else None  # The node only sends the id of a member.

    def is_periodic(self, call: IncomingCall) -> bool:
        """Return whether a call of a periodic method comes from the node's own schedule, and so may run."""
        return True  # The node only forwards a call of a periodic method if its own schedule has made that call.


class WorkerProcessAssembly:
    """The parts of a worker process.

    Its *table* has a handler for each method, and its *server* receives calls from the node and runs these handlers.

    Args:
        services: the service objects.
        settings: the argument of ``Message.START``, with the credentials in a ``Hidden``.
        sock: the connection with the node.
        claims: says whether this process may still start a call that it has received. The node may have taken the call
            back, to give it to another process.
        homes: gives a service that needs it a *home*: one thread that runs all of its code, often the main thread.
    """

    def __init__(
        self,
        services: Sequence[object],
        settings: Mapping[str, Any],
        sock: ProcessSocket,
        claims: ClaimHolder,
        homes: Homes,
    ) -> None:
        self._services = services
        self._socket = sock
        self._homes = homes
        self._name = settings["name"]
        self._exit_timeout: float = settings["drain_timeout"]
        """Seconds that the service objects have for leaving, unless ``Message.STOP`` says otherwise."""
        self._reports_leaving = False
        """Whether the node wants to know when this process begins and ends to leave its services."""
        config = RpcConfig(**settings["rpc"])
        self._config = config
        self._client_middleware = homes.in_main_thread(lambda: import_middleware(settings["client_middleware"]))
        self._draining = trio.Event()
        self._node_runs = trio.Event()
        self._health = HealthState(lambda: self._draining)
        self._node = ParentNode(self._health)
        # What the client needs to act in the node's name: its addresses, ids and credentials; see `_open_client`.
        self._about_node: Mapping[str, Any] = settings["node"]
        self._services_of_node: list[str] = []
        """The names of all services of the node. The list is filled in place later, because the client holds it."""

        # Build the table of handlers. The node identifies the callers, so the CallHost's `find`, its second argument,
        # looks up no members.
        now = trio.lowlevel.current_clock().current_time
        host = _ProcessCallHost(self._node, lambda _: None, lambda: self._draining, config, now)
        self._host = host
        middleware = homes.in_main_thread(lambda: import_middleware(settings["middleware"]))
        validator_home = home_of_validators(services, homes.home_of)  # The thread for the arguments' validators.
        # The table is not "complete": the node may have further services, which `method_limits` may also name.
        self._table = HandlerTable(
            services, config, host, middleware, is_complete=False, home_of=homes.home_of, validator_home=validator_home
        )
        self._health.know(self._table.service_names)
        self._link_keys()

        # After too many calls, or with too much memory, the process asks the node to replace it.
        wear = Wear(settings["max_calls"], settings["max_memory_bytes"], lambda *why: sock.tell(Message.WORN_OUT, why))
        self._server = ProcessServer(sock, claims, self._table, config, self._handle_message, wear=wear)
        self._metrics = AppMetrics(self._client_middleware, is_merged=True)
        self._metrics_wanted = trio.Semaphore(0)
        """Counts the node's requests for metrics that have not been answered."""
        self._describer = JsonDescriber(self._table.definitions, sock)
        self._serving = trio.CancelScope()
        """Cancelling this scope stops the process."""
        self._crash: Exception | None = None
        """The error that a service has raised after its start. :meth:`run` raises it at the end."""

    def _link_keys(self) -> None:
        """Let exclusive and stored values get their keys from the node, and give stored values the node's store."""
        self._link: NodeLink | None = None
        loaded = self._table.loaded
        if not loaded.lines:
            return
        if loaded.stored is not None:
            if "directory" not in self._about_node:  # Only a node of 0.13.0 lacks this. Delete it after 0.14.0.
                raise ConfigError("@rpcnet.stored needs a node of this release; restart the node")
            loaded.stored.use_store(self._about_node["store"], self._about_node["directory"])
        from rpcnet._processes.keys.handover_link import NodeLink  # noqa: PLC0415 - most programs have no exclusive values

        self._link = NodeLink(self._socket, loaded)

    async def run(self, inspection: int, parts: int) -> None:
        """Enter the services, serve until the node says stop or is gone, and leave the services.

        Args:
            inspection: the file descriptor through which the node asks which calls are running.
            parts: the file descriptor through which the node passes large arguments that several calls share.
        """
        self._health.thread = enter_run()  # Only this thread may set the health.
        # Set the context that the services and their handlers inherit. It includes all context variables that the
        # application has set while it was imported.
        logged_as.set(self._name)
        inherited_context = AppContext(takes_all=True)
        app_context.set(inherited_context)
        inherited_context.note()
        own_node.set(self._node)
        lifetimes = ServiceLifetimes(self._services, self._table)
        # The last argument runs while the services are being entered. A node answers health checks in that time, but
        # this process has nothing to do.
        entered = lifetimes.entered(self._on_crash, lambda: self._exit_timeout, trio.sleep_forever)
        # If the application has chosen a stack size for threads, handlers in the main thread get that size too.
        self._homes.widen_main_stack()
        async with self._open_client() as client, entered:
            self._homes.widen_main_stack()  # Again, because `__enter__` may have set `threading.stack_size`.
            # The services have been entered. Tell the node about this process, and then serve its calls.
            offer_own_log(self._socket)  # If the application has set up logging here, the node may log through it.
            # The node warns if several processes would draw the same random numbers.
            self._socket.tell(Message.RANDOM_STATES, random_states(self._services))
            self._socket.tell(Message.ENTERED, list(map(self._describe, self._services)))
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._join_node, client)
                nursery.start_soon(self._describer.run)
                nursery.start_soon(self._send_metrics_on_request)
                with self._serving:
                    # Without a client, there are no outgoing calls to count, and `dict` returns no counters.
                    count_calls = dict if client is None else self._count_client
                    await self._server.run(inspection, parts, count_calls)
                nursery.cancel_scope.cancel()
            await self._send_metrics()  # The final values.
            self._report_leaving(is_leaving=True)
        self._report_leaving(is_leaving=False)
        if self._crash is not None:
            raise self._crash

    def _report_leaving(self, *, is_leaving: bool) -> None:
        if self._reports_leaving:
            self._socket.tell(Message.STOP, is_leaving)

    def _describe(self, service: object) -> Described:
        """Return the description of a service for the node, with the *place* of each method: task, thread or batch."""
        definition = definition_of(service)
        places = {name: place_of(service, method) for name, method in definition.methods.items()}
        methods = exclusive_methods_of(type(service), definition.name)
        exclusive = {name: loader.save is not None for loader, name in methods.items()}
        if (stored := self._table.loaded.stored) is not None:
            exclusive |= {STORED_PREFIX + name: True for name in stored.names_of(service)}
        return {**describe(definition), "places": places, "exclusive": exclusive}

    def _count_client(self) -> dict[str, Any]:
        """Return the counters of the calls that this process has made, for the node's statistics."""
        return attrs.asdict(self._node.client.statistics())

    def _on_crash(self, error: Exception) -> None:
        self._crash = error
        self._serving.cancel()

    def _handle_message(self, message: Message, argument: Any) -> None:
        """Handle a message of the node that is not part of a call."""
        if message is Message.NODE_RUNS:
            self._services_of_node += argument.get("services", ())
            self._node_runs.set()
        elif message is Message.LOG:
            log_for_node(self._socket, *argument)
        elif message is Message.DESCRIBE_JSON:
            self._describer.take(*argument)
        elif message is Message.DRAIN:
            self._drain(argument)
        elif message is Message.METRICS:
            self._metrics_wanted.release()
        elif message is Message.HANDOVER and self._link is not None:
            self._link.take(argument)
        else:  # Message.STOP
            if argument is not None:
                self._exit_timeout = argument
                self._reports_leaving = True
            if self._link is None:
                self._serving.cancel()
            else:  # The keys must not pass to another process before their saves and commits have ended.
                self._link.stop(then=self._serving.cancel)

    def _drain(self, argument: Any) -> None:
        """Begin to drain, which means to finish the running calls before this process ends.

        If the whole node drains, also refuse the waiting calls that should go to other nodes. The argument of
        ``Message.DRAIN`` tells the cases apart::

            a false value           only this process is being replaced
            [elsewhere, seconds]    the node drains: the services that other nodes have, and the time until the end
        """
        self._draining.set()
        if not argument:
            return  # This process is only being replaced, so it finishes all of its calls.
        # `hand_back` refuses the waiting calls of the services in `elsewhere`, so that their callers try other nodes.
        self._table.hand_back(self._name, *argument)

    async def _send_metrics_on_request(self) -> None:
        while True:
            await self._metrics_wanted.acquire()
            await self._send_metrics()

    async def _send_metrics(self) -> None:
        """Send the application's own metrics to the node, which exports them for all of its processes."""
        collected = await self._metrics.collect()
        # `collected` is None if the application does not use `prometheus_client`.
        families = collected and [Family.of(metric) for metric in collected]
        self._socket.tell(Message.METRICS, families)

    @asynccontextmanager
    async def _open_client(self) -> AsyncGenerator[ClientAssembly | None]:
        """Give ``current_node()`` its client, so that services can create stubs while they start.

        The client only connects when the node runs. The result is None if the parent is a standalone server.
        """
        about = self._about_node
        node = self._node
        node.name = self._name
        node.address = about["address"]
        if about["security"].reveal() is None:  # A standalone server sends no credentials, because it makes no calls.
            yield None
            return
        node.id = about["id"]
        assembly = ClientAssembly(
            name=self._name,
            security=import_security(about["security"].reveal()),
            config=self._config,
            retry=None,
            middleware=self._client_middleware,
            node=(about["id"], about["boot_id"]),
            services=self._services_of_node,
            hooks=self._host._client_hooks(),  # noqa: SLF001 - private only for users
        )
        seeds = check_seeds([about["local_address"]])  # The client learns about the cluster from its own node.
        async with assembly.connect_cluster(seeds, begins_after=self._node_runs) as node.client:
            # The calls that wait in this client appear in the node's metrics.
            node.client._caller.waiting.is_exported = True  # noqa: SLF001 - a client and its node are one component
            yield assembly

    async def _join_node(self, client: ClientAssembly | None) -> None:
        """Wait until the node runs and the client knows the cluster, and then report that this process is ready."""
        if client is None:
            await self._node_runs.wait()
        else:
            try:
                await client.wait_following()
            except JoinError as error:
                # Only the node knows whether it has refused the connection because it drains. So report the error, and
                # wait for `Message.STOP`. Raising would end the process with code 1, which means that work was lost.
                self._socket.tell(Message.FAILED, (False, f"{CANNOT_FOLLOW}: {error}"))
                return
        await self._report_readiness()

    async def _report_readiness(self) -> None:
        """Tell the node that this process is ready. Then report which services are not ready, whenever that changes."""
        # `code` has the hashes of the application's modules, and the stamps are the sizes and times of their files.
        # With these, the node knows which version of the code runs here, and can notice later edits.
        code = code_of(self._services, is_worker=True)
        self._socket.tell(Message.READY, (code, stamps()))
        reported: tuple[str, ...] = ()
        while True:
            await self._health.wait_not_ready_changed(reported)
            reported = self._health.not_ready()
            # `ALL_SERVICES` means all services of this process. The node may have others, so send the names instead.
            self._socket.tell(Message.HEALTH, self._table.service_names if ALL_SERVICES in reported else reported)
