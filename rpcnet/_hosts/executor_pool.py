"""The pool of an executor, whose node can be asked to wait until the worker processes have exited.

A task may hand its output to a thread, and return. Python waits for such a thread when the worker process exits. But a
node that closes only waits a few seconds for its processes, and a host's connection closes just as quickly. So the
*script*, the user's program, first calls :meth:`Workers.finish` on each node, and only closes when those calls are
over. The call works alike on the script's machine and on a host, and it ends if the host or the script is lost.
"""

from __future__ import annotations

import math
from collections.abc import AsyncGenerator, Mapping
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, cast

from rpcnet._assembly.local_pool import LocalPool
from rpcnet.config import NodeConfig
from rpcnet.services import rpc, service

if TYPE_CHECKING:
    from rpcnet._assembly.pools import ProcessPools
    from rpcnet._net.security.identity import Security
    from rpcnet._processes.supervisor import PoolSupervisor
    from rpcnet.node import Node


@service(name="ExecutorWorkers")
class Workers:
    """Runs in the node of an executor, beside the pool."""

    supervisor: PoolSupervisor
    """Runs the worker processes. It is set once the node has started."""

    @rpc
    async def finish(self) -> None:
        """Let all worker processes exit, however long that takes. Cancelling the call kills them."""
        try:
            await self.supervisor._stop_all(math.inf)  # noqa: SLF001 - a pool and its supervisor are one component
        finally:
            for process in self.supervisor._processes:  # noqa: SLF001 - as above
                process.kill("was killed, because the script has not waited for its exit")


class ExecutorPool(LocalPool):
    """The worker processes of an executor."""

    @asynccontextmanager
    async def served(
        self, security: Security, config: NodeConfig, name: str = "local", tags: Mapping[str, str] | None = None
    ) -> AsyncGenerator[Node]:
        """Like ``LocalPool.served``, but the node also serves :class:`Workers`."""
        from rpcnet.node import Node  # noqa: PLC0415 - must not be imported before the fork server starts

        workers = Workers()
        async with (
            self._launcher.started(),
            Node(name, services=[self, workers], tags=tags, security=security, config=config) as node,
        ):
            pools = cast("ProcessPools", node._assembly._processes)  # noqa: SLF001 - private only for users
            [workers.supervisor] = pools._supervisors  # noqa: SLF001 - as above
            yield node
