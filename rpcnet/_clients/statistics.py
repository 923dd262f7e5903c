"""Frozen counters of clients.

An *attempt* is one try of a call on one node. A client *ejects* a node that fails or is slow: it avoids the node for a
while.
"""

from __future__ import annotations

from collections.abc import Mapping

import attrs

from rpcnet._util.by_fields import ByFields


@attrs.frozen(eq=False, repr=False)
class NodeCalls(ByFields):
    """A client's attempts on one node."""

    active: int
    """Attempts in flight."""
    done: int
    """Attempts that returned a result."""
    failed: int
    """Attempts that failed."""


@attrs.frozen
class ClientStatistics:
    """Counters of a client since it was created."""

    calls: int
    """Calls started."""
    retries: int
    """Attempts after the first one of a call, without hedges."""
    failures: int
    """Calls that ended with an error."""
    per_node: Mapping[str, NodeCalls] = attrs.field(hash=False)
    """Attempts by node id. About 4096 nodes at most; the oldest entries are dropped."""
    hedges: int = 0
    """Extra attempts, made because another attempt of the same call was slow; not counted as retries."""
    hedges_won: int = 0
    """Hedges that returned the result."""
    ejected: tuple[str, ...] = ()
    """The ids of the currently ejected nodes, which only get a few trial calls; in order of ejection."""
    ejections: int = 0
    """How often a node has been ejected."""
    waiting: int = 0
    """Calls that are waiting because all matching workers are at their limit."""
    shed: int = 0
    """Calls that were rejected before anything was sent, because all matching workers were at their limit."""
    cold: int = 0
    """Attempts that first had to wait for a connection."""
    warm: int = 0
    """Open connections that ``keep_warm`` maintains."""
    waiting_calls: Mapping[str, int] = attrs.field(factory=dict, hash=False)
    """Calls that wait for a worker to appear or to have a free slot, by service; services without any are missing."""
    reported_calls: Mapping[str, int] = attrs.field(factory=dict, hash=False, kw_only=True)
    """The part of ``waiting_calls`` that is reported to a worker, which counts it among its own ``waiting_calls``."""
    avoided: tuple[tuple[str, str, str], ...] = ()
    """For each ejected node: its name, the method that avoids it or ``"*"`` for all methods, and the reason."""
    waiting_reasons: Mapping[str, int] = attrs.field(factory=dict, hash=False, kw_only=True)
    """The number of waiting calls, and of items that ``scatter`` has not read yet, by reason. See "Troubleshooting"."""
    spill_overs: int = attrs.field(default=0, kw_only=True)
    """Attempts that went to another node than the owner of their key, because the owner was overloaded."""


# The classes are public in `rpcnet.statistics`, but are defined here because that module imports the parts of a node.
NodeCalls.__module__ = ClientStatistics.__module__ = "rpcnet.statistics"
