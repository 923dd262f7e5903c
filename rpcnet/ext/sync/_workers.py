"""``start_workers``: starts worker processes that belong to a blocking client, and end with it.

``with start_workers(Jobs) as cluster`` starts three things: the worker processes, a node that passes calls on to them,
and a client of that node. The node and the client each run in a ``ClientThread`` of this program.

The rules of this file:

* The node and the client are ordinary ones, so a call behaves here as it does in a cluster.
* The node has a secret of its own, which is in no file and no environment variable. So no other program can call it.
* The clocks of the node and the client stand still while the program does, so that neither takes the other for dead;
  see ``_pauses.py``.
* The client closes first. That cancels its calls, so the node has nothing to wait for.
* With ``hosts``, the workers run on other machines. Each of those has such a node, and this program has only the
  client; see ``_hosts/``.

While the program is suspended, as by Ctrl-Z, or holds the GIL, running jobs go on and their results wait. Such a pause
does not count towards the timeouts of waiting calls (``_pauses.py``). A job that itself runs beyond its timeout still
fails, and a call that a handler makes through its node during the pause can fail too.
"""

from __future__ import annotations

import os
import secrets
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, NoReturn

import attrs

import rpcnet
from rpcnet import ClientCall, ConfigError, Middleware, NodeConfig, RetryPolicy, RpcConfig, Security
from rpcnet._assembly.common import checked_config
from rpcnet._assembly.local_pool import LocalPool, check_may_start
from rpcnet._hosts.host import Host
from rpcnet._hosts.variables import Env, Variables
from rpcnet._middleware.middleware import check_middleware
from rpcnet._net.security.identity import import_security
from rpcnet._util.hidden import hides_variables
from rpcnet.config import HIGHEST_MESSAGE_BYTES

from ._clients import ClusterClient, OwnConnection
from ._jobs import NEVER, ThreadBridge
from ._threads import ClientThread, Opener

_PEER = "local workers"
_NO_PICKLE = "a client from start_workers() belongs to its program and cannot be pickled"
_DEFAULTS = RpcConfig(blocked_warning=3600.0, max_message_bytes=HIGHEST_MESSAGE_BYTES)
"""The default config, because two of the usual limits make no sense here.

The node would warn that a handler blocks it whenever the program itself holds the GIL. And it needs no protection from
large messages, because no other program can send to it.
"""


class _OwnWorkers(OwnConnection):
    """A connection with the local node of the workers. Closing it also stops that node."""

    _skips_pauses = True  # The client's clock stands still while the program is suspended, as the node's does.

    def __init__(self, opener: Opener, node: ClientThread) -> None:
        super().__init__(opener, _PEER)
        self._node = node

    def _abandon(self) -> None:
        """Begin to close the client and the node, without waiting, because nothing refers to them any more."""
        super()._abandon()
        self._node.stop()

    def __getstate__(self) -> NoReturn:
        raise TypeError(_NO_PICKLE)

    def opened(self, until: float) -> tuple[ThreadBridge, Any]:
        """Return the bridge and the async client. The node's own thread may not call, because it has to answer."""
        self._node.check_not_current()
        return super().opened(until)

    def close(self) -> None:
        try:
            super().close()
        finally:
            self._node.stop()
        if not sys.is_finalizing():  # Python has stopped the node's thread then, so it would never end.
            self._node.join()


class _OwnHosts(OwnConnection):
    """A connection with workers on other hosts, which it starts when it opens, and stops when it closes."""

    _skips_pauses = True

    def __init__(self, opener: Opener) -> None:
        super().__init__(opener, "hosts")
        self._pid = os.getpid()

    def __getstate__(self) -> NoReturn:
        raise TypeError(_NO_PICKLE)

    def opened(self, until: float) -> tuple[ThreadBridge, Any]:
        if os.getpid() != self._pid:  # it would start all hosts once more
            raise ConfigError("a forked process cannot call the hosts of its parent: use threads instead")
        return super().opened(until)


@hides_variables
def start_workers(
    *services: type,
    workers: int | None = None,
    arguments: Mapping[str, object] | None = None,
    max_calls: int | None = None,
    max_memory_bytes: int | None = None,
    warning_filters: bool = False,
    env: Env | None = None,
    hosts: Iterable[str | Host] | None = None,
    install: bool | Sequence[str] = False,
    include: Iterable[str | os.PathLike[str]] = (),
    exclude: Iterable[str] = (),
    timeout: float | None = None,
    config: RpcConfig | None = None,
    retry: RetryPolicy | None = None,
    middleware: Iterable[Middleware[ClientCall]] = (),
) -> ClusterClient:
    """Start worker processes, wait for them, and return a client like that of :func:`connect_cluster`.

    ``with start_workers(Jobs) as cluster: ...``. The processes end when the client closes, and at the latest with the
    program. The error of a job has its traceback. A cancelled job that goes on for a second is killed with its process.

    Args:
        services: service classes; each process creates an object of each. If one is defined in the running script, the
            processes import that, so this call must be below ``if __name__ == "__main__":``.
        workers: how many processes, on each host; by default one for each core that may be used.
        arguments: keyword arguments for the constructor of a single class.
        max_calls: calls after which a process is replaced, which fails no call; None for no limit.
        max_memory_bytes: resident memory above which a process is replaced in the same way; None for no limit.
        warning_filters: whether jobs get this program's warning filters, so that ``"error"`` fails them too.
        env: further environment variables of the processes. A list has one value for each, and gives their number.
        hosts: the machines to use in place of this one: destinations of ssh, ``"localhost"``, or :class:`Host`. Each
            gets a copy of the program's code. One that does not start is logged and left out.
        install: whether pip installs the program's packages on the hosts; a list also adds or replaces requirements.
        include: further files, directories and glob patterns to copy to the hosts.
        exclude: patterns as in ``.gitignore``, for files that the hosts must not get.
        timeout: seconds that a call may take, unless its stub has another; by default there is no limit.
        config: limits and timeouts of the client and of the workers. ``tracebacks`` is always on. Without it,
            ``max_message_bytes`` is 1 GiB.
        retry: when a failed attempt is retried; default ``RetryPolicy()``.
        middleware: runs in the client, around every call.

    Raises:
        ConfigError: an argument is wrong, a class cannot be imported, or this is Windows.
        NodeCrashed: no process or no host could start; the message says why.
    """
    _check_start(services)
    variables = Variables(env)
    count = workers if workers is not None else (variables.workers or "auto")  # a list in `env` gives the number
    limits: dict[str, Any] = {"max_calls": max_calls, "max_memory_bytes": max_memory_bytes}
    pool = LocalPool(services, workers=count, arguments=arguments, warning_filters=warning_filters, **limits)
    client_options: dict[str, Any] = {"timeout": timeout, "config": config, "retry": retry}
    client_options["middleware"] = check_middleware(middleware)
    if hosts is not None:
        plan = {"workers": workers, "variables": variables, "install": install, "include": include, "exclude": exclude}
        return start_on_hosts(pool, hosts, plan, **client_options)
    variables.check_workers(pool.workers)
    # `launching` starts the fork server of the processes now, and stops it again if the node cannot be opened.
    with pool.launching(variables.of_worker):
        return start_here(pool, **client_options)


def start_here(
    pool: LocalPool, *, timeout: float | None = None, config: RpcConfig | None = None, **settings: Any
) -> ClusterClient:
    """Start the node of a pool, and return its client. Call this inside ``pool.launching()``.

    ``settings`` are further arguments of ``connect_cluster``.
    """
    config = _pool_config(config)
    security = _new_security()
    connect: Callable[..., Any] = partial(rpcnet.connect_cluster, security=security, config=config, **settings)
    # Check the arguments now, before any thread starts. The result is never entered, so this connects to nothing.
    connect(["127.0.0.1:1"])
    thread = ClientThread(partial(pool.served, security, NodeConfig(rpc=config)), _PEER, skips_pauses=True)
    # `thread.opened` returns the bridge and the node. The client connects to the address of that node.
    source = _OwnWorkers(lambda: connect([thread.opened(NEVER)[1].address]), thread)
    client = ClusterClient(source, timeout, config)
    # Start the node's thread, wait until the node is open, and then wait until the client has connected.
    return _opened(client, thread.start, partial(thread.opened, NEVER), partial(source.opened, NEVER))


def start_on_hosts(
    pool: LocalPool,
    hosts: Iterable[str | Host],
    plan_options: Mapping[str, Any],
    *,
    timeout: float | None = None,
    config: RpcConfig | None = None,
    retry: RetryPolicy | None = None,
    middleware: tuple[Middleware[ClientCall], ...] = (),
) -> ClusterClient:
    """Start a copy of a pool on each host, with any options of ``make_plan``, and return their client."""
    from rpcnet._hosts.client import HostsAssembly, make_plan  # noqa: PLC0415 - other clients do not need it

    config = _pool_config(config)
    security = _new_security()
    plan = make_plan(hosts, pool, security, config, **plan_options)
    assembly = HostsAssembly(name=None, security=security, config=plan.config, retry=retry, middleware=middleware)
    source = _OwnHosts(partial(assembly.start_hosts, plan))
    return _opened(ClusterClient(source, timeout, config), partial(source.opened, NEVER))


def _check_start(services: tuple[type, ...]) -> None:
    check_may_start()
    if not services or not all(isinstance(service, type) for service in services):
        raise ConfigError("start_workers takes service classes, as in start_workers(Jobs, workers=4, arguments={...})")


def _pool_config(config: RpcConfig | None) -> RpcConfig:
    """Return the config of the node and the client. The errors of jobs always have their tracebacks."""
    return attrs.evolve(checked_config(config or _DEFAULTS), tracebacks=True)


def _new_security() -> Security:
    """Return a new random secret for one node and its client."""
    return import_security({"material": secrets.token_bytes(32), "cluster": "local", "loopback_only": True})


def _opened(client: ClusterClient, *steps: Callable[[], object]) -> ClusterClient:
    """Run the steps that start a client, and return the client. If a step fails, close the client."""
    try:
        for step in steps:
            step()
    except BaseException:
        client.close()
        raise
    return client
