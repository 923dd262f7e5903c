"""``rpcnet.connect_cluster``: a client of a cluster, for programs that are not members.

Such a program only needs a *seed*, the address of any node. From there it learns about the *workers*, which are the
nodes that serve a service. This file checks the arguments. ``_assembly/client.py`` builds and runs the client.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import AbstractAsyncContextManager
from typing import Any, Literal

from ._assembly.client import ClientAssembly
from ._assembly.common import check_seeds_or_relays
from ._clients.middleware import ClientCall
from ._core.balancing.balancing import LoadBalancingStrategy
from ._core.balancing.breaker import CircuitBreaker
from ._core.balancing.hedging import HedgePolicy
from ._core.balancing.resilience import RetryPolicy
from ._core.scheduling.load_limit import LoadLimit
from ._middleware.middleware import Middleware
from ._net.relay.urls import RelayUrl
from ._net.security.identity import Security
from ._net.seeds.seeds import Seed, SeedSource
from ._util.blocks import Block
from ._util.checks import policy_or_none
from .client import ClusterClient
from .config import RpcConfig
from .errors import ConfigError

__all__ = ["connect_cluster"]


def _check_arguments(
    seeds: Sequence[str | SeedSource], join: object, hedge: Any, breaker: Any, limit: Any
) -> tuple[list[Seed], list[RelayUrl]]:
    """Check the arguments that the client would only use once it is entered, and return the seeds and relays."""
    checked_seeds, relays = check_seeds_or_relays(seeds)
    if not checked_seeds and not relays:
        raise ConfigError("seeds: must name at least one node")
    if join not in ("required", "background"):
        raise ConfigError(f"join = {join!r}: must be 'required' or 'background'")
    policy_or_none("hedge", hedge, HedgePolicy)
    policy_or_none("breaker", breaker, CircuitBreaker)
    policy_or_none("limit", limit, LoadLimit)
    return checked_seeds, relays


def connect_cluster(
    seeds: Sequence[str | SeedSource],
    *,
    join: Literal["required", "background"] = "required",
    name: str | None = None,
    security: Security | None = None,
    config: RpcConfig | None = None,
    balancing: LoadBalancingStrategy | None = None,
    retry: RetryPolicy | None = None,
    hedge: HedgePolicy | None = None,
    breaker: CircuitBreaker | None = None,
    limit: LoadLimit | None = None,
    middleware: Iterable[Middleware[ClientCall]] = (),
) -> AbstractAsyncContextManager[ClusterClient]:
    """Open a client of a cluster without becoming a member of it.

    ``async with rpcnet.connect_cluster(["10.0.0.1:7946"]) as client: printing = client.stub(Printing)``. The client
    works like the client of a node: it sees every node with its services, balances, retries and avoids suspected nodes.
    But it is invisible to the cluster: it takes no part in gossip, is not probed, and uses its own UDP port only for
    outgoing connections.

    Entering is a checkpoint. It tries the seeds in order, starting the next one after half a second. The client then
    *follows* the first node that answers: that node sends its list of members, and every later change. When the node
    drains, dies or becomes unreachable, the client follows another node that it knows to be alive, or else a seed.
    Until it finds one, it keeps calling the nodes that it last knew. Leaving closes all connections without waiting.

    When a node fails, calls to it end as soon as the followed node reports the failure, or after
    ``config.silence_timeout``; calls that are safe to repeat are retried on other nodes. An unreachable node is
    reconnected in the background, while calls go to others.

    Args:
        seeds: where to find nodes: addresses, ``"host:port"``, and everything else that :class:`Node` accepts. Names,
            files and other sources are queried while entering, and every 30 seconds after that. A slow source gets 15
            seconds, but the other seeds are tried after ``config.connect_timeout`` at the latest. All nodes must use
            the same address family, IPv4 or IPv6, which is detected while entering. Alternatively, the list may consist
            only of relays: ``"ws://host:port"`` or ``"wss://host"``.
        join: with ``"background"``, entering succeeds without a seed. Calls raise ``NoWorkers`` until a seed answers.
        name: the name in the client's certificate; by default that of :meth:`Security.files`, or else a random name.
        security: the credentials and what is verified; default :meth:`Security.default`.
        config: limits and timeouts.
        balancing: chooses among the matching workers; by default the owner of a key, and otherwise the least busy.
        retry: when a failed attempt is retried; default ``RetryPolicy()``.
        hedge: when a slow call is also sent to a second worker; default never.
        breaker: avoids a worker after a fixed number of failures; by default, only if it fails more than the others.
        limit: how many calls may be in flight on each worker, and how many may wait; default the workers' own limits.
        middleware: runs around every call, the outermost first; see :class:`Middleware`.

    Raises:
        ConfigError: an argument is wrong; raised by the call itself, before ``async with``.
        SecurityError: the security settings do not permit this address or this name.
        JoinError: no seed could be followed, and ``join`` is ``"required"``; the message has each seed's answer.
        NodeCrashed: the client failed internally, which is a bug.
    """
    checked = _check_arguments(seeds, join, hedge, breaker, limit)  # The seeds and the relays.
    assembly = ClientAssembly(name=name, security=security, config=config, retry=retry, middleware=middleware)
    opened = assembly.connect_cluster(
        *checked, is_required=join == "required", balancing=balancing, hedge=hedge, breaker=breaker, limit=limit
    )
    return Block(opened, "async with rpcnet.connect_cluster(...) as client:")
