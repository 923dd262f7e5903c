"""The parts that serve calls: an open port, a supervised RPC server, and the service objects.

The rules of this file:

* Service objects are entered first and left last. In between, the port is open and the tasks run. While they are
  entered, the port only answers health checks, so that a slow start does not look like a dead process.
* A killed server skips the goodbye.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from random import Random

import attrs
import trio

from rpcnet._builtin.health import HealthState
from rpcnet._handlers.handler_table import HandlerTable
from rpcnet._handlers.service_lifetimes import ServiceLifetimes
from rpcnet._net.endpoint import Endpoint
from rpcnet._tasks.bus import Bus
from rpcnet._tasks.rpc_server import RpcServerTask
from rpcnet._tasks.supervisor import NodeTask, Supervisor
from rpcnet.config import NodeConfig

from .common import child

log = logging.getLogger("rpcnet.node")


@attrs.define(eq=False, kw_only=True)
class ServerParts:
    """The parts of a running server; those of a node are a subclass."""

    name: str
    address: str
    bus: Bus
    supervisor: Supervisor
    endpoint: Endpoint
    table: HandlerTable
    lifetimes: ServiceLifetimes
    health: HealthState
    config: NodeConfig
    rng: Random
    is_killed: bool = False
    _has_started: bool = False
    _has_drained: bool = False

    async def run(
        self,
        on_crash: Callable[[Exception], None],
        *,
        task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Enter the service objects, and run the port and the tasks until cancelled; then close the port."""
        try:
            async with (
                self.lifetimes.entered(on_crash, self._exit_timeout, self._answer_while_starting),
                trio.open_nursery() as nursery,
            ):
                await nursery.start(self.endpoint.run)
                for name, make in self.tasks().items():
                    await nursery.start(self._supervise, name, make, on_crash)
                await self.start_more(nursery)
                self._has_started = True
                task_status.started()
        finally:
            self.close()

    async def _answer_while_starting(self) -> None:
        self.health.is_starting = True
        try:
            await self.endpoint.pump.answer_health_checks()
        finally:
            self.health.is_starting = False

    def measure_calls(self) -> None:
        """Count calls by method from now on; calling it again has no effect."""
        if self.endpoint.calls.meter is None:
            self.endpoint.calls.meter = self.table.new_meter()

    async def start_more(self, nursery: trio.Nursery) -> None:
        """Start additional tasks, which are not supervised."""

    def tasks(self) -> dict[str, Callable[[bool], NodeTask]]:
        """Return a factory for each supervised task, by name; the argument says whether it is a restart."""
        return {
            "RPC server": lambda _: RpcServerTask(
                bus=self.bus, endpoint=self.endpoint, table=self.table, config=self.config, rng=child(self.rng)
            )
        }

    def _exit_timeout(self) -> float:
        return 0.0 if self.is_killed else self.config.drain_timeout

    async def _supervise(
        self,
        name: str,
        make: Callable[[bool], NodeTask],
        on_crash: Callable[[Exception], None],
        *,
        task_status: trio.TaskStatus[None],
    ) -> None:
        try:
            await self.supervisor.supervise(name, make, task_status=task_status)
        except Exception as error:
            log.exception("the %s task of %s is given up", name, self.name)
            on_crash(error)
        finally:
            if name == "membership":
                self.bus.close()

    async def enter(self) -> None:
        """Run between the start of the tasks and the body of the block."""
        await trio.lowlevel.checkpoint()

    async def drain(self) -> None:
        """Reject new calls, and wait until running calls have sent their answers; has no timeout of its own."""
        with trio.move_on_after(self.config.leave_timeout):
            await self.begin_draining()
        await self.endpoint.calls.wait_idle()
        await self.endpoint.wait_answered(self.config.leave_timeout)
        await trio.lowlevel.checkpoint()

    async def begin_draining(self) -> None:
        """Reject new calls, and notify the callers. A checkpoint."""
        self.endpoint.drain()
        await trio.lowlevel.checkpoint()

    async def leave(self) -> None:
        """Drain, within ``drain_timeout``; repeated only if it was cancelled."""
        if not self._has_drained:
            with trio.move_on_after(self.config.drain_timeout):
                await self.drain()
            self._has_drained = True

    async def goodbye(self) -> None:
        """Leave unless that has been done, and close all connections."""
        if self._has_started and not self.is_killed:
            await self.leave()
            self.endpoint.close_connections()

    def close(self) -> None:
        """Close the port."""
        self.endpoint.close()
