"""Decides which node runs a periodic method that must run on only one node of the cluster.

There is no election. Every node applies the same rule to its list of members, and so comes to the same choice.

The rules of this file:

* A node lists its periodic methods in a tag, which nodes of all versions relay. So a node whose version or
  implementation of the service lacks the method is never chosen.
* The node that started first is chosen, so a newcomer does not replace it. Nodes that are not ready
  (``readiness.py``) are only chosen if no node is ready.
* A *halted* node, whose side of a partition may not continue, runs no periodic method, and is never chosen.
* A node whose link flaps leaves its methods out of its tag for a while (``periodic_rest.py``).
* A suspected node stays chosen until it is declared failed. It may still be running the method, because it does not
  suspect itself.
* A node lists in another tag the runs that must finish before another node starts the method: all of its runs while
  it drains before a stop, and otherwise the runs that ``periodic_calls.py`` announces.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping

from rpcnet.events import NodeInfo

from .readiness import is_ready, ready_first

PERIODIC_TAG = "rpcnet.periodic"
"""The tag whose value is the full names of a node's periodic methods, with commas between them."""
RUNNING_TAG = "rpcnet.running"
"""The tag with the methods whose runs a node announces."""


def with_periodic(tags: Mapping[str, str], offered: Collection[str], running: Collection[str] = ()) -> dict[str, str]:
    """Return a node's tags with the methods that it offers and those that it runs, in place of any earlier lists."""
    lists = {PERIODIC_TAG: offered, RUNNING_TAG: running}
    other_tags = {name: value for name, value in tags.items() if name not in lists}
    return other_tags | {tag: ",".join(sorted(methods)) for tag, methods in lists.items() if methods}


def _listed(node: NodeInfo, tag: str) -> list[str]:
    return node.tags.get(tag, "").split(",")


def is_finishing(nodes: Iterable[NodeInfo], method: str, own_id: str) -> bool:
    """Return whether another node than ``own_id`` has announced a run of a method."""
    return any(node.is_usable and node.id != own_id and method in _listed(node, RUNNING_TAG) for node in nodes)


def chosen_node(serving: Iterable[NodeInfo], method: str) -> NodeInfo | None:
    """Return the node that runs a method, given the usable nodes with its service; None if none has the method."""
    able = tuple([node for node in serving if not node.is_halted and method in _listed(node, PERIODIC_TAG)])
    service, _, _ = method.partition(".")
    # A boot id is the time at which the node started.
    return min(ready_first(able, service), key=lambda node: (node.boot_id, node.name), default=None)


def has_substitute(serving: Iterable[NodeInfo], method: str, own_id: str) -> bool:
    """Return whether a ready node would be chosen for a method if the node ``own_id`` does not offer it."""
    chosen = chosen_node([node for node in serving if node.id != own_id], method)
    service, _, _ = method.partition(".")
    return chosen is not None and is_ready(chosen, service)
