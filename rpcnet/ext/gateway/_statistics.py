"""The counters of a gateway."""

from __future__ import annotations

from collections.abc import Mapping

import attrs

from rpcnet._core.calls.call_meter import MethodCalls


@attrs.frozen(kw_only=True)
class GatewayStatistics:
    """What a gateway has done, and what it is doing."""

    requests: Mapping[str, MethodCalls] = attrs.field(hash=False)
    """The finished requests, by ``"Service.method"``. Those that reached no method count as ``"other"``."""
    running: int
    """The requests in progress, including those that wait."""
    waiting: Mapping[str, int] = attrs.field(hash=False)
    """The requests that wait for a worker, for each exposed service."""
    shed: int
    """How many requests were refused because of ``max_requests``, or because their clients would have given up."""
    workers: Mapping[str, int] = attrs.field(hash=False)
    """How many nodes offer each exposed service."""
    avoided: tuple[tuple[str, str, str], ...] = ()
    """For each node that the gateway avoids: the node's name, the method and the reason."""
    spill_overs: int = 0
    """How many attempts went to another node than the owner of their key, because the owner was overloaded."""
