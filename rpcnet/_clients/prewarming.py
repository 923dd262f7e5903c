"""Opens connections to workers before they are needed, and keeps them open during a ``keep_warm`` block.

The first call to a worker then need not wait for a handshake.

The rules of this file:

* Connections to the matching workers are kept open, up to a limit; see ``_core/balancing/warm_policy.py``.
* A worker that joins is connected immediately, even if another one is slow to answer. An unreachable worker is left to
  the normal reconnection. Failures are not reported here: the next call reports them.
* Outside the block, nothing is kept open: an unused connection is closed after ``idle_timeout``.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager

import msgspec
import trio

from rpcnet._core.balancing.warm_policy import WarmPolicy, choose_warm_nodes
from rpcnet._net.endpoint import Endpoint
from rpcnet._tasks.channels.subscriptions import EventStream
from rpcnet.errors import RpcNetError
from rpcnet.events import NodeInfo

_GATHER = 0.5
"""Seconds for which events are collected before they are processed, because workers often join together."""


class ConnectionPrewarmer(msgspec.Struct, frozen=True, eq=False):
    """The connections that a client keeps open, over all its blocks."""

    endpoint: Endpoint
    """Owns the connections."""
    blocks: dict[WarmBlock, None] = msgspec.field(default_factory=dict)
    """The ``keep_warm`` blocks that are open."""

    def kept(self) -> int:
        """Return how many open connections are kept by a block."""
        wanted = {(node.address, node.name): None for block in self.blocks for node in block.chosen()}
        return sum(self.endpoint.session(*key) is not None for key in wanted)


class WarmBlock(msgspec.Struct, frozen=True, eq=False, kw_only=True):
    """Keeps connections to the workers of one service open."""

    prewarmer: ConnectionPrewarmer
    """Shared by all blocks of the client."""
    workers: Callable[[], tuple[NodeInfo, ...]]
    """Returns the workers that match."""
    subscribe: Callable[[], AbstractAsyncContextManager[EventStream]]
    """Subscribes to the events of nodes."""
    policy: WarmPolicy
    """How many connections to keep, and how they are opened."""
    interval: float
    """Seconds without events after which the connections are checked; less than the idle timeout."""
    salt: int
    """Makes different clients choose different workers."""
    _dialling: set[str] = msgspec.field(default_factory=set)
    """The ids of the workers that are being dialled."""

    @asynccontextmanager
    async def kept(self) -> AsyncGenerator[None]:
        """Keep connections open during a block, which starts when the first ones are open, or after ``max_wait``."""
        outcome: list[BaseException] = []  # the error that has ended the block, if any
        ready = trio.Event()
        self.prewarmer.blocks[self] = None
        try:
            async with trio.open_nursery() as nursery:
                try:
                    nursery.start_soon(self._run, ready)
                    with trio.move_on_after(self.policy.max_wait):
                        await ready.wait()
                    yield
                except BaseException as error:  # noqa: BLE001 - raised again below, without a group
                    outcome.append(error)
                nursery.cancel_scope.shield = True  # so that only the error that ended the block is raised
                nursery.cancel_scope.cancel()
        finally:
            del self.prewarmer.blocks[self]
        if outcome:
            raise outcome[0]

    def chosen(self) -> tuple[NodeInfo, ...]:
        """Return the workers to keep connections to."""
        return choose_warm_nodes(self.workers(), self.policy.max_connections, self.salt)

    async def _run(self, ready: trio.Event) -> None:
        """Open the first connections. Then check them after each change of the cluster, and at every interval."""
        limiter = trio.CapacityLimiter(self.policy.max_dials)
        async with self.subscribe() as events, trio.open_nursery() as nursery:
            nursery.start_soon(self._begin, ready, limiter)
            while True:
                # Wait for an event, and then for the further events that follow it closely.
                with trio.move_on_after(self.interval):
                    if await anext(events, None) is None:
                        return  # the node has stopped
                with trio.move_on_after(_GATHER):
                    while await anext(events, None) is not None:
                        pass
                self._open_session(nursery, limiter)

    async def _begin(self, ready: trio.Event, limiter: trio.CapacityLimiter) -> None:
        """Open the first connections, and set ``ready`` when all of these dials have ended."""
        async with trio.open_nursery() as nursery:
            self._open_session(nursery, limiter)
        ready.set()

    def _open_session(self, nursery: trio.Nursery, limiter: trio.CapacityLimiter) -> None:
        """Keep the open connections alive, and open the missing ones."""
        endpoint = self.prewarmer.endpoint
        for node in self.chosen():
            session = endpoint.session(node.address, node.name)
            if session is not None:
                session.link.ping()  # The traffic keeps the connection from reaching its idle timeout.
            elif node.id not in self._dialling and not endpoint.avoids(node.address, node.name):
                self._dialling.add(node.id)
                nursery.start_soon(self._dial, node, limiter)

    async def _dial(self, node: NodeInfo, limiter: trio.CapacityLimiter) -> None:
        try:
            async with limiter:
                await self.prewarmer.endpoint.connect(node.address, node.name)
        except RpcNetError:
            return
        finally:
            self._dialling.remove(node.id)
