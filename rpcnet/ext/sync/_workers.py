"""Worker processes that belong to a blocking client.

The rules of this file:

* They are the ``ProcessPool`` of an ordinary node, which runs in a thread of this program. The client is an ordinary
  one too, so a call does here what it does in a cluster.
* The node has a secret of its own, which is in no file and no variable. So no other program can join it or call it.
* The time of both stands still while the program does, so that neither takes the other for dead; see ``_pauses.py``.
* The client closes first. That cancels its jobs, so the node has nothing to wait for.
"""

from __future__ import annotations

import secrets
import sys
from collections.abc import AsyncGenerator, Iterable, Mapping
from contextlib import asynccontextmanager
from functools import partial
from typing import NoReturn

import attrs

import rpcnet
from rpcnet import ClientCall, ConfigError, Middleware, ProcessPool, RetryPolicy, RpcConfig, Security
from rpcnet._assembly.common import checked_config
from rpcnet._net.security.identity import import_security
from rpcnet._services.application import check_not_importing
from rpcnet._util.hidden import hides_variables
from rpcnet._util.middleware import check_middleware
from rpcnet._util.threads import current_turn
from rpcnet.config import HIGHEST_MESSAGE_BYTES

from ._clients import ClusterClient, OwnConnection
from ._jobs import NEVER
from ._threads import ClientThread, Opener

_PEER = "local workers"
_DEFAULTS = RpcConfig(blocked_warning=3600.0)
"""The node would blame a handler whenever the program itself holds the GIL."""


class _LocalPool(ProcessPool):
    """A pool for a person who waits: the first batch uses all cores, and Ctrl-C frees them."""

    _waits_for_all = True
    _passes_warning_filters = True
    _kill_cancelled_after = 1.0

    @asynccontextmanager
    async def served(self, security: Security, config: RpcConfig) -> AsyncGenerator[str, None]:
        """Start the processes and then their node, and yield its address."""
        from rpcnet._handlers.processes.launching import EagerLauncher  # noqa: PLC0415 - other clients do not need it

        self._launcher = EagerLauncher(self.app, self.workers, self._roots)
        async with (
            self._launcher.started(),
            rpcnet.Node("local", services=[self], security=security, config=rpcnet.NodeConfig(rpc=config)) as node,
        ):
            yield node.address


class _OwnWorkers(OwnConnection):
    """A connection with a node that ends with it."""

    _skips_pauses = True

    def __init__(self, opener: Opener, node: ClientThread) -> None:
        super().__init__(opener, _PEER)
        self._node = node

    def _abandon(self) -> None:
        super()._abandon()
        self._node.stop()

    def __getstate__(self) -> NoReturn:
        raise TypeError("a client from start_workers() belongs to its program and cannot be pickled")

    def close(self) -> None:
        try:
            super().close()
        finally:
            self._node.stop()
        if not sys.is_finalizing():
            self._node.join()


def _local_config(given: RpcConfig | None) -> RpcConfig:
    """Return the settings of both sides. The usual limit of messages protects a node from other programs."""
    config = checked_config(given or _DEFAULTS)
    if config.max_message_bytes == _DEFAULTS.max_message_bytes:
        config = attrs.evolve(config, max_message_bytes=HIGHEST_MESSAGE_BYTES)
    return attrs.evolve(config, tracebacks=True)


@hides_variables
def start_workers(
    *services: type,
    workers: int | None = None,
    arguments: Mapping[str, object] | None = None,
    max_calls: int | None = None,
    max_memory_bytes: int | None = None,
    timeout: float | None = None,
    config: RpcConfig | None = None,
    retry: RetryPolicy | None = None,
    middleware: Iterable[Middleware[ClientCall]] = (),
) -> ClusterClient:
    """Start worker processes on this machine, wait for them, and return a client like that of :func:`connect_cluster`.

    ``with start_workers(Jobs) as cluster: ...``. The processes end when the client closes, and at the latest with the
    program. The error of a job has its traceback. A cancelled job that goes on for a second is killed with its process.

    Args:
        services: service classes; each process creates an object of each. If one is defined in the running script, the
            processes import that, so this call must be below ``if __name__ == "__main__":``.
        workers: how many processes; by default one for each core that this program may use.
        arguments: keyword arguments for the constructor of a single class.
        max_calls: calls after which a process is replaced, which fails no call; None for no limit.
        max_memory_bytes: resident memory above which a process is replaced in the same way; None for no limit.
        timeout: seconds that a call may take, unless its stub has another; by default there is no limit.
        config: limits and timeouts of the client and of the workers. ``tracebacks`` is always on, and
            ``max_message_bytes`` is 1 GiB instead of its usual default.
        retry: when a failed attempt is retried; default ``RetryPolicy()``.
        middleware: runs in the client, around every call.

    Raises:
        ConfigError: an argument is wrong, a class cannot be imported, or this is Windows.
        NodeCrashed: no process could start; the message has the traceback.
    """
    check_not_importing()
    if current_turn() is not None:
        raise ConfigError("a simulation cannot start processes: give the services to one of its nodes")
    if not services or not all(isinstance(each, type) for each in services):
        raise ConfigError("start_workers takes service classes, as in start_workers(Jobs, workers=4, arguments={...})")
    pool = _LocalPool(
        services,
        workers="auto" if workers is None else workers,
        arguments=arguments,
        max_calls=max_calls,
        max_memory_bytes=max_memory_bytes,
    )
    config = _local_config(config)
    security = import_security({"material": secrets.token_bytes(32), "cluster": "local", "loopback_only": True})
    connect = partial(
        rpcnet.connect_cluster, security=security, config=config, retry=retry, middleware=check_middleware(middleware)
    )
    connect(["127.0.0.1:1"])  # checks the arguments, and connects to nothing
    thread = ClientThread(partial(pool.served, security, config), _PEER, skips_pauses=True)
    source = _OwnWorkers(lambda: connect([thread.opened(NEVER)[1]]), thread)
    client = ClusterClient(source, timeout, config)
    try:
        thread.start()
        thread.opened(NEVER)
        source.opened(NEVER)
    except BaseException:
        client.close()
        raise
    return client
