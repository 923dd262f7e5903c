"""Redialling: when to connect to an unreachable address again.

To *dial* is to open a connection. A client that dialled a dead address for every call would waste time and datagrams,
so it waits with exponential backoff, and prefers other nodes in the meantime.

The rules of this file:

* An address is unreachable from a failed dial until the next successful one. The pause after each failure doubles from
  ``reconnect_min`` to ``reconnect_max``, minus a random part of up to half, so that clients that lost the same server
  do not all return at once.
* Only failed dials count. A working connection that was lost is redialled immediately.
* Memory is bounded. The address that failed longest ago is forgotten first, and may then be dialled.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import TYPE_CHECKING

import msgspec

from rpcnet._util.bounded_dict import BoundedDict
from rpcnet.errors import RpcNetError

if TYPE_CHECKING:
    from random import Random

    from .ejections import Nodes

DialKey = tuple[str, str | None]
"""An address, and the name of the node that must answer there; None for any node."""

_MAX_REMEMBERED = 4096
_MAX_SETS = 32
_MAX_DOUBLINGS = 32


class _Failure(msgspec.Struct, eq=False):
    """The latest failure to reach an address."""

    count: int
    """How many dials have failed in a row."""
    again_at: float
    """When the address may be dialled again."""
    error: RpcNetError


class Redialling:
    """Remembers which addresses could not be reached.

    Args:
        shortest: the longest pause after the first failure, in seconds.
        longest: the limit to which the pause grows, in seconds.
        rng: the source of jitter.
    """

    def __init__(self, shortest: float, longest: float, rng: Random) -> None:
        self._shortest = shortest
        self._longest = longest
        self._rng = rng
        self._failures: BoundedDict[DialKey, _Failure] = BoundedDict(_MAX_REMEMBERED)
        self.unreachable: Collection[DialKey] = self._failures
        """A live view of the addresses whose last dial failed; usually empty."""
        self._divided: BoundedDict[int, tuple[Nodes, Nodes, Nodes]] = BoundedDict(_MAX_SETS)
        """Cached results of :meth:`divide`, by the id of a tuple: (that tuple, its reachable nodes, the others)."""

    def divide(self, nodes: Nodes) -> tuple[Nodes, Nodes]:
        """Return the reachable and the unreachable nodes; the same tuples as long as nothing changes."""
        known = self._divided.get(id(nodes))
        if known is None:  # The entry holds the tuple, which keeps its id from being reused.
            lost = tuple([node for node in nodes if (node.address, node.name) in self._failures])
            reachable = tuple([node for node in nodes if (node.address, node.name) not in self._failures])
            known = self._divided[id(nodes)] = (nodes, reachable if lost else nodes, lost)
        return known[1:]

    def pause(self, key: DialKey, now: float) -> float:
        """Return the remaining pause of an address in seconds; 0 if it may be dialled."""
        failure = self._failures.get(key)
        return 0.0 if failure is None else max(0.0, failure.again_at - now)

    def failures(self, key: DialKey) -> int:
        """Return how many dials of an address have failed in a row."""
        failure = self._failures.get(key)
        return 0 if failure is None else failure.count

    def error(self, key: DialKey) -> RpcNetError | None:
        """Return why the last dial of an address failed; None if it succeeded."""
        failure = self._failures.get(key)
        return None if failure is None else failure.error

    def failed(self, key: DialKey, error: RpcNetError, now: float) -> None:
        """Record a failed dial."""
        before = self._failures.get(key)
        count = 1 if before is None else before.count + 1
        longest = min(self._longest, self._shortest * 2.0 ** min(count - 1, _MAX_DOUBLINGS))
        pause = longest * (0.5 + self._rng.random() / 2)
        self._failures.renew(key, _Failure(count, now + pause, error))
        self._divided.clear()

    def succeeded(self, key: DialKey) -> None:
        """Record a successful dial."""
        if self._failures.pop(key, None) is not None:
            self._divided.clear()

    def forget(self, name: str) -> None:
        """Forget every failure to reach the node with this name, because another node may use the name from now on."""
        addresses = [address for address, node_name in self._failures if node_name == name]
        for address in addresses:
            self.succeeded((address, name))
