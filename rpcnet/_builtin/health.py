"""The health of a node: its application sets it through ``node.health``, and clients read it from ``rpcnet.Health``.

As in Kubernetes, there are two questions. A node is *live* if its process works at all, and need not be restarted. It
is *ready* if it should get calls now. Readiness can also be set for a single service. A node that *drains* is shutting
down and rejects new calls, so it is never ready.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterable

import trio

from rpcnet._core.builtin_contracts import Health, HealthStatus
from rpcnet._core.registry.readiness import ALL_SERVICES
from rpcnet._net.security.health_datagrams import HealthFlags
from rpcnet._util.concurrency.threads import check_thread
from rpcnet.errors import ConfigError, NotFound
from rpcnet.services import rpc


class HealthState:
    """Where an application reports its health; ``node.health``.

    Args:
        draining: returns the event that is set when the node rejects new calls.
    """

    def __init__(self, draining: Callable[[], trio.Event]) -> None:
        self._ready = {"": True}
        """Whether each service is ready, by its name. The empty name stands for the whole node."""
        self._is_live = True
        self._is_expired = False
        self._draining = draining
        self._changed = trio.Event()
        self.is_starting: bool = False
        """Whether the service objects are being entered; the node is live then, but not ready."""
        self.thread: int | None = None
        """The thread of the node's Trio run, once it runs."""

    def know(self, services: Iterable[str]) -> None:
        """Register the names of the node's services, so that their health can be set and read. They start as ready."""
        self._ready.update(dict.fromkeys(services, True))

    def set_ready(self, ready: bool, service: str = "") -> None:  # noqa: FBT001 - set_ready(False) is clear enough
        """Set whether this node should get calls. Balancing prefers ready nodes, but calls are not rejected.

        Args:
            ready: whether the node or the service is ready.
            service: the name of one of the node's services; by default, the whole node.

        Raises:
            ConfigError: the node has no such service.
        """
        self._check_thread()
        if service not in self._ready:
            raise ConfigError(f"health: there is no service {service!r} here")
        self._ready[service] = ready
        self._notify()

    def set_live(self, live: bool) -> None:  # noqa: FBT001 - as above
        """Set whether the process works at all; if not, an orchestrator that checks this should restart it."""
        self._check_thread()
        self._is_live = live
        self._notify()

    def note_certificate(self, *, is_expired: bool) -> None:
        """Record whether the node's certificate has expired. If so, the node is not ready, whatever else is set."""
        if is_expired != self._is_expired:
            self._is_expired = is_expired
            self._notify()

    @property
    def _is_node_ready(self) -> bool:
        return self._is_live and self._ready[""] and not self._is_expired

    @property
    def is_live(self) -> bool:
        """The value that :meth:`set_live` has set. Unlike :meth:`status`, this can be read before the node runs."""
        return self._is_live

    def status(self, service: str = "") -> HealthStatus:
        """Return the health of the node or of one of its services.

        Raises:
            NotFound: the node has no such service.
        """
        if service not in self._ready:
            raise NotFound(f"there is no service {service!r} here")
        draining = self._draining().is_set()
        ready = self._is_node_ready and self._ready[service] and not (draining or self.is_starting)
        return HealthStatus(live=self._is_live, ready=ready, draining=draining)

    def not_ready(self) -> tuple[str, ...]:
        """Return the services that the application has marked as not ready; ``("*",)`` for the whole node."""
        if not self._is_node_ready:
            return (ALL_SERVICES,)
        return tuple([service for service, is_ready in self._ready.items() if not is_ready])

    async def wait_not_ready_changed(self, known: tuple[str, ...]) -> None:
        """Wait until :meth:`not_ready` returns something other than ``known``. A checkpoint only if it waits."""
        while self.not_ready() == known:
            await self._changed.wait()

    def flags(self, service: str = "") -> HealthFlags:
        """Return :meth:`status` as flags, for the answer to a health check that arrives as a single datagram."""
        try:
            status = self.status(service)
        except NotFound:
            return HealthFlags.UNKNOWN_SERVICE
        return HealthFlags.of(live=status.live, ready=status.ready, draining=status.draining)

    async def wait_changed(self) -> None:
        """Wait until the health changes or the node drains. A checkpoint."""
        async with trio.open_nursery() as nursery:
            for event in (self._changed, self._draining()):
                nursery.start_soon(_cancel_when_set, event, nursery.cancel_scope)

    def _check_thread(self) -> None:
        if self.thread is not None:
            check_thread(self.thread)

    def _notify(self) -> None:
        """Wake all tasks that wait for a change."""
        self._changed.set()
        self._changed = trio.Event()


async def _cancel_when_set(event: trio.Event, scope: trio.CancelScope) -> None:
    await event.wait()
    scope.cancel()


class HealthService(Health):
    """The implementation of ``rpcnet.Health``.

    Args:
        state: where the application reports its health.
    """

    def __init__(self, state: HealthState) -> None:
        self._state = state

    async def check(self, service: str = "") -> HealthStatus:
        return self._state.status(service)

    @rpc(idempotent=True)
    async def watch(self, service: str = "") -> AsyncIterator[HealthStatus]:
        last = self._state.status(service)
        yield last
        while not last.draining:
            await self._state.wait_changed()
            status = self._state.status(service)
            if status != last:
                last = status
                yield last
