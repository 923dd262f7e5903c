"""Connects the ``ProcessPool`` entries among the services of a node or server with the rest of that node.

Each pool gets a ``PoolSupervisor``, which starts its worker processes and replaces them when they fail. The node does
not import the application of a pool. So it only learns the pool's methods when the first worker process describes them,
and then adds a ``Forwarder`` for each method to its table of handlers. A forwarder is a handler that passes each call
on to one of the worker processes.
"""

from __future__ import annotations

import sys
from collections.abc import AsyncGenerator, Callable, Iterable, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from typing import Any

import attrs
import trio

from rpcnet._builtin.health import HealthState
from rpcnet._clients.statistics import ClientStatistics, NodeCalls
from rpcnet._handlers.handler_table import HandlerTable
from rpcnet._handlers.handlers import Owner
from rpcnet._processes.app_metrics import Part
from rpcnet._processes.counters import total_client
from rpcnet._processes.described import Described, definition_from
from rpcnet._processes.forwarding import Forwarder
from rpcnet._processes.launching import Launcher
from rpcnet._processes.node_log import NodeLog
from rpcnet._processes.process import KeeperOfProcesses, WorkerProcess
from rpcnet._processes.supervisor import PoolSupervisor
from rpcnet._services.application import (
    ApplicationConfigError,
    ApplicationFailure,
    check_not_importing,
    import_middleware,
    import_pool,
)
from rpcnet._services.code import Code
from rpcnet.config import NodeConfig
from rpcnet.errors import ConfigError, FailedPrecondition, NodeCrashed
from rpcnet.processes import ProcessPool

from .worker_process import services_of_pool


class ProcessPools:
    """All pools of one node.

    Args:
        pools: the settings of the pools.
        table: the node's table of handlers, to which the methods of the pools are added.
        owner: tells the forwarders who has made a call.
        health: is told whether the services of the pools are ready.
        on_complete: is called when the table has all methods.
        is_ready_elsewhere: returns whether another node is ready for a service.
    """

    def __init__(
        self,
        pools: Iterable[ProcessPool],
        table: HandlerTable,
        owner: Owner,
        health: HealthState,
        on_complete: Callable[[], None],
        *,
        is_ready_elsewhere: Callable[[str], bool],
    ) -> None:
        self.pools = tuple(pools)
        self.n_processes = sum(pool.workers for pool in self.pools)
        self._table = table
        self._owner = owner
        self._health = health
        self._on_complete = on_complete
        self._is_ready_elsewhere = is_ready_elsewhere
        self._supervisors: list[PoolSupervisor] = []
        self.handover_names: set[str] = set()
        """The names under which the worker processes hand the keys of exclusive and stored values over."""

    async def load_here(self) -> list[object]:
        """Load the applications into this process, for a simulation, and return their service objects."""
        loaded: list[object] = []
        for pool in self.pools:
            try:
                services = await services_of_pool(pool.app, import_pool(pool.app), pool._arguments)  # noqa: SLF001
                middleware = import_middleware(pool.middleware)
            except ApplicationConfigError as error:
                raise ConfigError(str(error)) from None
            except ApplicationFailure as failure:
                raise NodeCrashed(f"{pool.app} has failed:\n{failure}") from failure.__cause__
            for service in services:
                self._table.add(service, middleware, pool_size=pool._simulated_workers)  # noqa: SLF001
            loaded += services
        self._on_complete()
        return loaded

    @asynccontextmanager
    async def running(
        self, name: str, config: NodeConfig, draining: trio.Event, about_node: Mapping[str, object]
    ) -> AsyncGenerator[None]:
        """Run the worker processes for the duration of a block, which begins when each pool has its first process.

        Args:
            name: the name of the node.
            config: the node's settings.
            draining: is set when the node begins to shut down, and rejects new calls.
            about_node: what the worker processes learn about the node, such as its address and its credentials.
        """
        if sys.platform == "win32":
            raise ConfigError("worker processes need Linux or macOS; on Windows, start one node per processor instead")
        check_not_importing()
        token = trio.lowlevel.current_trio_token()
        async with AsyncExitStack() as stack:
            for pool in self.pools:
                supervisor = PoolSupervisor(
                    pool,
                    name,
                    config,
                    launcher=pool._launcher or Launcher(pool.app, self.n_processes, pool._roots),  # noqa: SLF001
                    about_node=about_node,
                    draining=draining,
                    on_described=self._add_methods,
                    # The node replaces `table.offer_slots` when it begins to serve, so it is looked up at each call.
                    offer_slots=lambda: self._table.offer_slots(),  # noqa: PLW0108 - see above
                    review_keys=self._table.moved_keys.review,
                    set_ready=self._health.set_ready,
                    is_ready_elsewhere=self._is_ready_elsewhere,
                )
                self._supervisors.append(supervisor)
                # `ProcessPool.reload` may be called from any thread, so it reaches the supervisor through the token.
                reload = partial(token.run_sync_soon, supervisor.reload)
                listeners = pool._on_reload  # noqa: SLF001
                listeners.append(reload)
                stack.callback(listeners.remove, reload)
                # If the application configures logging in the worker processes, the node's own records may go there
                # too. `_node_handler` is the log handler whose records `NodeLog` then diverts to a worker process.
                log_handler = pool._node_handler  # noqa: SLF001
                if log_handler is not None:
                    stack.enter_context(NodeLog(log_handler, supervisor.running_processes).diverting())
                await stack.enter_async_context(supervisor.running())  # This waits until `_add_methods` has run.
            self._on_complete()
            yield

    def _add_methods(self, supervisor: PoolSupervisor, services: Sequence[Described]) -> None:
        """Add the methods that a worker process has described to the node's table, each with a forwarder."""
        # The node names a method to a worker process by a number. Both count the methods of all services in this order.
        number = 0
        for described in services:
            definition = definition_from(described)
            self.handover_names.update(described["exclusive"])
            forwarders = {}
            supervisor.definitions.append(definition)
            for name, method in {**definition.methods, **definition.periodic}.items():
                # Where the method runs in the worker process, such as in a task or in a thread.
                place = described.get("places", {}).get(name, "task")
                forwarders[name] = Forwarder(
                    supervisor, number, method, self._owner, place, timeouts=self._table.timeouts
                )
                number += 1
            self._table.add_forwarded(definition, described["hashes"], forwarders)

    async def begin(self, node: Mapping[str, object], keeper: KeeperOfProcesses | None) -> None:
        """Tell the worker processes that the node runs, and wait until each pool takes calls.

        ``keeper`` decides which process has the key of an exclusive or stored value; None if there are no such values.
        """
        for supervisor in self._supervisors:
            supervisor.keeper = keeper
        for supervisor in self._supervisors:
            # The processes have received the other facts about the node, such as the credentials, at their start.
            await supervisor.begin({"services": node.get("services", ())})

    async def app_metrics(self) -> list[Part]:
        """Return the application's metrics in the worker processes. A checkpoint."""
        async with trio.open_nursery() as nursery:
            for supervisor in self._supervisors:
                nursery.start_soon(supervisor.fetch_metrics)
        return [part for supervisor in self._supervisors for part in supervisor.metrics()]

    def processes(self) -> list[WorkerProcess]:
        """Return the worker processes of all pools."""
        return [process for supervisor in self._supervisors for process in supervisor.processes]

    @property
    def are_running(self) -> bool:
        """Whether there are worker processes, which a simulation does not have."""
        return bool(self._supervisors)

    def code(self, *, also_earlier: bool = False) -> dict[int, Code]:
        """Return the versions of the code in the worker processes, by digest (a short hash of the source files).

        Only processes that take calls count, unless ``also_earlier`` asks for the versions of earlier processes too.
        """
        versions: dict[int, Code] = {}
        for supervisor in self._supervisors:
            versions.update(supervisor.code(also_earlier=also_earlier))
        return versions

    async def wait_reloaded(self) -> None:
        """Wait for the end of the reload that was just asked for. A checkpoint.

        Raises:
            FailedPrecondition: a pool still has old code; the message says why.
        """
        # `ProcessPool.reload` reaches its supervisor through `run_sync_soon`, whose calls run in order. So once this
        # event is set, the reload has begun.
        requested = trio.Event()
        trio.lowlevel.current_trio_token().run_sync_soon(requested.set)
        await requested.wait()
        problems = []
        for supervisor in self._supervisors:
            problem = await supervisor.wait_reloaded()
            if problem:
                problems.append(problem)
        if problems:
            raise FailedPrecondition("; ".join(problems))

    def with_their_calls(self, own: ClientStatistics) -> ClientStatistics:
        """Return the counters of the node's own client, added to the counters of the worker processes' clients."""
        clients = [attrs.asdict(own), *(supervisor.client() for supervisor in self._supervisors)]
        # The second argument is for the counters of processes that have ended. Each supervisor has added those already.
        counts = dict(total_client(clients, []))
        counts["per_node"] = {node_id: NodeCalls(**attempts) for node_id, attempts in counts["per_node"].items()}
        return ClientStatistics(**counts)

    def add_counters(self, counters: dict[str, Any]) -> None:
        """Add the state and the counters of the worker processes to the counters of their node, in place."""
        for supervisor in self._supervisors:
            counters["processes"] += tuple(supervisor.statistics())
            counters["batches"].update(supervisor.batches())
            counters["loaded"].update(supervisor.loaded())
            # The node has counted every forwarded call as running. But some of them still wait, for a worker process or
            # inside one, so these are moved to the waiting calls.
            for service, count in supervisor.waiting_calls().items():
                counters["waiting_calls"][service] += count
                counters["running_calls"][service] = max(0, counters["running_calls"][service] - count)
