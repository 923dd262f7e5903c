"""Warm connections: which workers a client connects to before it calls them.

The first call to a worker would otherwise wait for a handshake. If there are more workers than connections, each client
picks a different subset, by hashing the worker ids with a salt of its own. So a client keeps its subset while these
workers are there, all clients together cover all workers, and no worker has connections from all clients.
"""

from __future__ import annotations

from hashlib import blake2b
from heapq import nsmallest

import attrs

from rpcnet._util.checks import between
from rpcnet.events import NodeInfo


@attrs.frozen(kw_only=True)
class WarmPolicy:
    """How many connections are opened before they are needed, and how.

    Each warm connection costs memory on both sides, and a few datagrams in each third of ``idle_timeout``. If there are
    more workers than ``max_connections``, each client keeps a different selection, so name yours with ``where``.
    """

    max_connections: int = attrs.field(default=32, validator=between(1, 4096))
    """Connections that are kept open. If there are more workers, each client picks a different subset."""
    max_dials: int = attrs.field(default=16, validator=between(1, 4096))
    """Concurrent handshakes. A thousand at once would delay each other, and all calls."""
    max_wait: float = attrs.field(default=5.0, validator=between(0, 300))
    """Seconds for which entering ``keep_warm`` waits for the first connections; the rest follow in the background."""


def choose_warm_nodes(nodes: tuple[NodeInfo, ...], most: int, salt: int) -> tuple[NodeInfo, ...]:
    """Return the workers that a client keeps connections to.

    Args:
        nodes: the workers that match.
        most: the largest number of connections.
        salt: differs between clients.
    """
    if len(nodes) <= most:
        return nodes

    def score(node: NodeInfo) -> bytes:
        return blake2b(f"{salt} {node.id}".encode(), digest_size=8).digest()

    return tuple(nsmallest(most, nodes, key=score))
