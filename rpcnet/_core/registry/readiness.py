"""Readiness in a cluster: a node that should get no calls says so in a tag, and balancing prefers the others.

It is a tag because nodes of all versions relay tags, to members and to clients. The node still advertises its services,
so it gets the calls that no other node can take.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Protocol

from rpcnet.events import NodeInfo
from rpcnet.services import BUILTIN_PREFIX

NOT_READY_TAG = "rpcnet.not_ready"
"""The tag whose value is ``ALL_SERVICES``, or the names of the services that are not ready, separated by commas."""
ALL_SERVICES = "*"


class Tagged(Protocol):
    """A node, or a report about one."""

    @property
    def tags(self) -> Mapping[str, str]:
        """Its tags."""


def with_readiness(tags: Mapping[str, str], not_ready: Collection[str]) -> dict[str, str]:
    """Return a node's tags with ``not_ready``, which are names of services or ``ALL_SERVICES``, as the tag's value."""
    other_tags = {name: value for name, value in tags.items() if name != NOT_READY_TAG}
    return {**other_tags, NOT_READY_TAG: ",".join(sorted(not_ready))} if not_ready else other_tags


def is_ready(node: Tagged, service: str | None) -> bool:
    """Return whether a node should get calls of a service. With ``service=None``, only ``ALL_SERVICES`` denies that."""
    listed = node.tags.get(NOT_READY_TAG)
    if listed is None or (service is not None and service.startswith(BUILTIN_PREFIX)):
        # Built-in services, such as health, are always ready.
        return True
    return listed != ALL_SERVICES and service not in listed.split(",")


def ready_first(nodes: tuple[NodeInfo, ...], service: str | None) -> tuple[NodeInfo, ...]:
    """Return the nodes that are ready for a service; all of them if none is."""
    ready = tuple([node for node in nodes if is_ready(node, service)])
    return ready if 0 < len(ready) < len(nodes) else nodes
