"""Which node runs a periodic method.

The rules of this file:

* A node lists its periodic methods in a tag, which nodes of all versions relay. So a node whose version or
  implementation of the service lacks the method is never chosen.
* The turn belongs to the node that started first, so a newcomer does not take it. Ready nodes come first.
* A halted node runs no method, so it has no turn.
* A suspected node keeps its turn until it has failed. It may be running the method, and does not suspect itself.
* A draining node lists the runs that it is finishing in another tag. No node starts these methods meanwhile.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping

from rpcnet.events import NodeInfo

from .readiness import ready_first

PERIODIC_TAG = "rpcnet.periodic"
"""Its value is the full names of methods, with commas between them."""
RUNNING_TAG = "rpcnet.running"
"""Replaces it while a node drains. Its name is no longer, so the tags stay within their limit."""


def with_periodic(tags: Mapping[str, str], methods: Collection[str], tag: str = PERIODIC_TAG) -> dict[str, str]:
    """Return a node's tags with the methods that run on one node only."""
    own = {name: value for name, value in tags.items() if name not in (PERIODIC_TAG, RUNNING_TAG)}
    return {**own, tag: ",".join(sorted(methods))} if methods else own


def _listed(node: NodeInfo, tag: str) -> list[str]:
    return node.tags.get(tag, "").split(",")


def is_finishing(nodes: Iterable[NodeInfo], method: str) -> bool:
    """Return whether a draining node is still running a method."""
    return any(node.is_usable and method in _listed(node, RUNNING_TAG) for node in nodes)


def chosen_node(serving: Iterable[NodeInfo], method: str) -> NodeInfo | None:
    """Return the node that runs a method, given the usable nodes with its service; None if none has the method."""
    able = tuple([node for node in serving if not node.is_halted and method in _listed(node, PERIODIC_TAG)])
    return min(ready_first(able, method.partition(".")[0]), key=lambda node: (node.boot_id, node.name), default=None)
