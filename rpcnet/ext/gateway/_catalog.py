"""The catalog of the exposed methods, as the workers of the cluster describe them.

The gateway has no code of the services. It asks each *worker* (a node that offers an exposed service) for the service's
description, through reflection. During a rolling upgrade, workers give different descriptions, so a method can have
several *versions*. A request tries them in order, until one accepts its arguments (``_exchange.py``).

For example, the first request for ``Shop.order`` finds two workers, and starts a task that asks each of them. If one
has ``order(item)`` of version 1 and the other has ``order(item, count)`` of version 2, there are two versions, and
version 2 is tried first. Later requests use these descriptions without asking.

The rules of this file:

* A name that is not exposed is never looked up, and only exposed methods get a stub.
* A node that reloads its worker processes can change a description without any event in the cluster. So the oldest
  descriptions are *renewed* (fetched again) for the OpenAPI document, and for a request that no version accepts. Until
  that succeeds, the old descriptions stay in use.
* A service without workers keeps its last descriptions, so that its methods are unavailable rather than unknown.

Unless the service's ``version`` is raised, the newest version is the one that the gateway has seen last. Middleware may
see an invalid request twice for each version.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Coroutine, Iterable, Mapping
from contextvars import copy_context
from typing import Any, NamedTuple

import attrs

import rpcnet
import rpcnet.ext.asyncio
from rpcnet._asyncio.views import passed
from rpcnet._json.descriptions import Unreadable, read_service
from rpcnet._json.services import read_json_service
from rpcnet._json.styles import Style
from rpcnet.services import BUILTIN_PREFIX
from rpcnet.statistics import ClientStatistics

from ._errors import log
from ._methods import Method

_AT_ONCE = 16
"""The number of workers to ask concurrently."""
_DESCRIBE_TIMEOUT = 10.0
_RETRY_INTERVAL = 2.0
"""Seconds after which a worker that has not answered is asked again."""
_RENEW_INTERVAL = 5.0
"""The least seconds between two renewals."""
_RENEW_WAIT = 1.0
"""Seconds for which a renewal may delay requests."""
_LOST_AFTER = 10.0
"""Seconds without any reachable node after which the cluster counts as lost. A quick restart takes less time."""


class Exposure:
    """The services and methods that a gateway offers.

    Raises:
        ConfigError: there is no name, or a name is malformed or belongs to a built-in service.
    """

    def __init__(self, names: Iterable[str]) -> None:
        if isinstance(names, str):
            raise rpcnet.ConfigError(f"expose = {names!r}: must be a list of names")
        self._names = frozenset(map(_checked_name, names))
        if not self._names:
            raise rpcnet.ConfigError("expose: name at least one service or method")
        self.services = frozenset(name.partition(".")[0] for name in self._names)

    def includes(self, service: str, method: str) -> bool:
        """Return whether a method is exposed."""
        return service in self.services and (service in self._names or f"{service}.{method}" in self._names)


def _checked_name(name: object) -> str:
    if isinstance(name, str) and name.startswith(BUILTIN_PREFIX):
        raise rpcnet.ConfigError(f"expose {name!r}: built-in services cannot be exposed")
    if not isinstance(name, str) or not all(part.isidentifier() for part in name.split(".", 1)):
        raise rpcnet.ConfigError(f"expose {name!r}: write 'Service' or 'Service.method'")
    return name


class _Rank(NamedTuple):
    """The key for sorting the versions of a service. The highest rank is tried first."""

    number: int
    """The version number that the service declares."""
    appearance: int
    """Counts up with each new description that the gateway gets."""


@attrs.frozen(eq=False)
class _Version:
    """One version of a service."""

    description: Mapping[str, Any]
    json: Mapping[str, Any]
    """The description of the service's JSON."""
    rank: _Rank
    methods: Mapping[str, Method]
    """The exposed methods."""


class _Worker(NamedTuple):
    """One exposed service on one node. After a restart, the node has another ``boot_id``, and is asked again."""

    service: str
    node_id: str
    boot_id: int


class Catalog:
    """Follows the descriptions of the exposed services.

    Each worker is in one of three dicts. ``_refresh`` removes the worker from all of them when it has gone::

        dict         the worker                  moves on
        _asking      is being asked (`_ask`)     to `_described` if it answers, and otherwise to `_retry_at`
        _retry_at    has failed to answer        to `_asking`, at the first `_refresh` after its retry is due
        _described   has answered                never; a renewal only replaces its description

    Requests need this information by service. So after each change, ``_sort_versions`` derives ``_versions`` and
    ``_running`` from ``_described``.
    """

    def __init__(self, cluster: rpcnet.ClusterClient, exposure: Exposure, style: Style) -> None:
        self._style = style
        self._context = copy_context()
        """The context variables for the background tasks, which must not inherit those of a request."""
        self._cluster = cluster
        # `passed` removes the wrapper through which asyncio uses a Trio object. Each request reads the registry, and
        # the wrapper is too slow for that.
        self._registry: rpcnet.NodeRegistry = passed(cluster.registry)
        self._exposure = exposure
        self._nodes: tuple[rpcnet.NodeInfo, ...] = ()
        """The nodes at the last refresh. The registry returns the same tuple until something changes."""
        self._described: dict[_Worker, _Version] = {}
        """What each worker has answered. The next worker to be renewed comes first."""
        self._renewing: list[asyncio.Task[None]] = []
        """The tasks of the latest renewal, which has begun at ``_renewed_at``."""
        self._renewed_at = asyncio.get_running_loop().time()
        self._asking: dict[_Worker, asyncio.Task[None]] = {}
        """The workers that are being asked for the first time."""
        self._tasks: set[asyncio.Task[None]] = set()
        """All background tasks that have not ended, for :meth:`aclose`."""
        self._retry_at: dict[_Worker, float] = {}
        """The workers that have failed to answer, and when to ask them again."""
        self._versions: dict[str, list[_Version]] = {}
        """The versions of each service, in the order in which to try them."""
        self._running: set[str] = set()
        """The services with a worker in ``_described``. Other services in ``_versions`` have lost their workers."""
        self._slots = asyncio.Semaphore(_AT_ONCE)
        """Limits how many workers are asked for their first description concurrently."""
        self._appearances = itertools.count()
        """Provides ``_Rank.appearance``."""
        self._is_closed = False

    def known_versions(self, service: str, method: str) -> list[Method]:
        """Return the versions of a method that running workers have described, the newest first."""
        self._refresh()
        return self._methods(service, method) if service in self._running else []

    async def versions(self, service: str, method: str, *, complete: bool = False) -> list[Method]:
        """Return the versions of a method, the newest first, or an empty list if the method does not exist.

        Args:
            service: the name of an exposed service.
            method: the name of the method.
            complete: whether to wait for new workers and renewed descriptions, even if some versions are known.

        Raises:
            NoWorkers: no worker has ever described the service.
        """
        if complete:
            await self._renew_oldest()
        self._refresh()
        # Wait for the workers that are being asked. Unless `complete`, the first usable version is enough.
        while tasks := self._tasks_for(service):
            if not complete and service in self._running and self._methods(service, method):
                break
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        if service not in self._versions:
            raise rpcnet.NoWorkers(f"no worker has described {service}")
        return self._methods(service, method)

    def _methods(self, service: str, method: str) -> list[Method]:
        """Return the known versions of a method."""
        return [version.methods[method] for version in self._versions[service] if method in version.methods]

    def other_workers(self, method: Method) -> list[rpcnet.NodeInfo]:
        """Return the workers of a method's service that have not described this version; empty if no worker has."""
        self._refresh()
        service = method.description.service
        own_ids = {
            worker.node_id
            for worker, version in self._described.items()
            if version.methods.get(method.description.name) is method
        }
        if not own_ids:
            return []
        return [node for node in self._nodes if service in node.services and node.is_usable and node.id not in own_ids]

    async def newest(self) -> list[Method]:
        """Return the newest version of every exposed method, sorted by name, for the OpenAPI document."""
        await self._renew_oldest()
        self._refresh()
        if self._asking:
            await asyncio.wait(self._asking.values())
        by_name = {  # Newer versions come later, and overwrite older versions.
            method.description.full_name: method
            for versions in self._versions.values()
            for version in reversed(versions)
            for method in version.methods.values()
        }
        return [by_name[name] for name in sorted(by_name)]

    def client_statistics(self) -> ClientStatistics:
        """Return the counters of the gateway's client."""
        client: rpcnet.ClusterClient = passed(self._cluster)
        return client.statistics()

    def has_lost_cluster(self) -> bool:
        """Return whether no node has been reachable for a while, so that nobody can report that a worker has gone."""
        client: rpcnet.ClusterClient = passed(self._cluster)
        return client._host.unreachable_for() >= _LOST_AFTER  # noqa: SLF001 - a part of the same package

    def workers(self) -> set[_Worker]:
        """Return each exposed service of each node that can receive calls."""
        return {
            _Worker(service, node.id, node.boot_id)
            for node in self._registry.nodes()
            for service in node.services
            if node.is_usable and service in self._exposure.services
        }

    async def aclose(self) -> None:
        """Stop asking workers."""
        self._is_closed = True
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def _tasks_for(self, service: str) -> list[asyncio.Task[None]]:
        """Return the tasks that are asking the workers of a service for the first time."""
        return [task for worker, task in self._asking.items() if worker.service == service and not task.done()]

    def _refresh(self) -> None:
        """Forget the workers that are gone. Start asking new workers, and workers whose retry is due."""
        nodes = self._registry.nodes()
        # Each request gets here. There is nothing to do unless the nodes have changed, or a retry is due.
        if self._is_closed:
            return
        are_nodes_unchanged = nodes is self._nodes
        if are_nodes_unchanged and not self._retry_at:
            return
        now = asyncio.get_running_loop().time()
        if are_nodes_unchanged and min(self._retry_at.values()) > now:
            return
        self._nodes = nodes
        workers = self.workers()
        self._described = {worker: version for worker, version in self._described.items() if worker in workers}
        # A worker whose retry is due leaves `_retry_at` here, so that the last loop below asks it again.
        self._retry_at = {worker: at for worker, at in self._retry_at.items() if worker in workers and at > now}
        for worker in self._asking.keys() - workers:
            self._asking.pop(worker).cancel()
        for worker in workers.difference(self._described, self._asking, self._retry_at):
            self._asking[worker] = self._start(self._ask(worker))
        self._sort_versions()

    def _start(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Run a coroutine in a background task, which :meth:`aclose` cancels."""
        task = asyncio.create_task(work, context=self._context.copy())  # it belongs to no request
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def _renew_oldest(self) -> None:
        """Renew some descriptions, at most once in ``_RENEW_INTERVAL``, and wait briefly for the answers."""
        now = asyncio.get_running_loop().time()
        self._renewing = [task for task in self._renewing if not task.done()]
        is_due = now >= self._renewed_at + _RENEW_INTERVAL
        if is_due and not self._renewing and not self._is_closed:
            self._renewed_at = now
            for worker in list(self._described)[:_AT_ONCE]:
                self._described[worker] = self._described.pop(worker)  # Move it to the end.
                self._renewing.append(self._start(self._renew(worker)))
        # All requests share one wait, which ends `_RENEW_WAIT` after the start of the renewal.
        if self._renewing and (seconds := self._renewed_at + _RENEW_WAIT - now) > 0:
            await asyncio.wait(self._renewing, timeout=seconds)

    async def _renew(self, worker: _Worker) -> None:
        """Fetch the description of a worker again. If that fails, the old description stays in use."""
        try:
            version = await self._describe(worker)
        except Exception as error:  # noqa: BLE001 - one worker must not stop the gateway
            log.info("node %s has not described %s again: %r", worker.node_id, worker.service, error)
            return
        if worker in self._described:  # Otherwise the worker has gone meanwhile.
            self._described[worker] = version
            self._sort_versions()

    async def _describe(self, worker: _Worker) -> _Version:
        """Fetch a worker's two descriptions of its service: the schemas, and their JSON."""
        async with rpcnet.ext.asyncio.timeout(_DESCRIBE_TIMEOUT):
            reflection = passed(self._cluster).stub(rpcnet.Reflection, node=worker.node_id)
            # The application's middleware is meant for the calls of users, and might ask for a user's token.
            call = self._cluster._call_without_middleware  # noqa: SLF001 - a part of the same package
            description = await call(reflection.describe, worker.service)
            json = await call(reflection.describe_json, worker.service, self._style.value)
        return self._version(worker.service, description, json)

    async def _ask(self, worker: _Worker) -> None:
        """Get the first description of a worker, or schedule a retry."""
        try:
            async with self._slots:
                self._described[worker] = await self._describe(worker)
        except Exception as error:  # noqa: BLE001 - one worker must not stop the gateway
            log.warning("node %s has not described %s: %r", worker.node_id, worker.service, error)
            self._retry_at[worker] = asyncio.get_running_loop().time() + _RETRY_INTERVAL
        self._asking.pop(worker, None)
        self._sort_versions()

    def _version(self, name: str, description: Mapping[str, Any], json: Mapping[str, Any]) -> _Version:
        """Return the version for a worker's description of a service. Equal descriptions share one version."""
        for known in self._versions.get(name, ()):
            if known.description == description and known.json == json:
                return known
        service = read_service(description)
        if service.name != name or any(method.service != name for method in service.methods.values()):
            raise Unreadable(f"the node was asked for {name}, but describes another service")
        json_service = read_json_service(json)
        methods = {
            method: Method(self._cluster, schema, description["methods"][method], json_service, self._style)
            for method, schema in service.methods.items()
            if self._exposure.includes(name, method)
        }
        rank = _Rank(service.version, next(self._appearances))
        return _Version(description, json, rank, methods)

    def _sort_versions(self) -> None:
        """Recompute the versions of each service from the answers of the running workers."""
        running: dict[str, set[_Version]] = {}
        for worker, version in self._described.items():
            running.setdefault(worker.service, set()).add(version)
        self._running = set(running)
        # A service that has lost all its workers is not in `running`, and so keeps its last versions.
        for service, versions in running.items():
            self._versions[service] = sorted(versions, key=lambda version: version.rank, reverse=True)
