"""Finds the nodes that serve a service, and fetches its description from them, for ``rpcnet call`` and ``schema``.

A *description* is the contract of a service or a method as plain data, which a node's ``Reflection`` service returns.
During a rolling upgrade, nodes return different descriptions for the same name. Each distinct one is a ``Version``.

A node is *eligible* if the options ``--node`` and ``--where`` allow the command to ask it. ``Members`` stands for all
eligible nodes. ``_asking.py`` creates it, and often has a connection to one of these nodes open already: the *first*
node. A *built-in* service, such as ``rpcnet.Health``, exists on every node, and its name begins with ``rpcnet.``.

The rules of this file:

* The first node is asked first. The other nodes are looked up only if the first node cannot answer, or if the command
  needs all nodes, because each of them costs a connection.
* Each version is reported once, with the nodes that serve it.
"""

from __future__ import annotations

import json
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Mapping, Sequence
from typing import Any, Protocol

import msgspec
import trio

import rpcnet
from rpcnet.services import BUILTIN_PREFIX


class StubMaker(Protocol):
    """Creates stubs that call the node."""

    def __call__[T](self, service: Callable[..., T], /, *, metadata: Mapping[str, str] | None = None) -> T:
        """Return a stub of a service."""


async def described(stub_of: StubMaker, name: str) -> dict[str, Any]:
    """Return a node's description of a service or a method. A checkpoint.

    Raises:
        Unimplemented: the node has no such service or method; the message lists what it has.
    """
    reflection = stub_of(rpcnet.Reflection)
    try:
        return await reflection.describe(name)
    except rpcnet.NotFound as error:
        problem = error.message
    # If the service exists and only the method is wrong, list the methods of the service.
    for service in await reflection.services():
        if name.startswith(f"{service.name}."):
            method = name.removeprefix(f"{service.name}.")
            problem = f"{service.name} has no method {method!r}; it has: {', '.join(service.methods)}"
    raise rpcnet.Unimplemented(problem)


_AT_ONCE = 16
"""The number of nodes to ask concurrently."""


class Member(msgspec.Struct, frozen=True, eq=False):
    """A node that can be asked."""

    name: str
    stub_of: StubMaker
    """Creates stubs that call this node."""
    services: tuple[str, ...] | None = None
    """The names of the node's services according to gossip, without the built-in services; None if unknown."""
    balanced: StubMaker | None = None
    """Creates stubs that balance calls over all eligible nodes; None if the command names a single node."""

    async def own_services(self) -> Sequence[str]:
        """Return the names of the node's services, except built-in ones. A checkpoint if the node has to be asked."""
        if self.services is not None:
            return self.services
        services = await self.stub_of(rpcnet.Reflection).services()
        return [service.name for service in services if not service.name.startswith(BUILTIN_PREFIX)]


class Version(msgspec.Struct, frozen=True, eq=False):
    """One version of a service or of a method."""

    name: str
    """The requested name."""
    description: dict[str, Any]
    """The description that the nodes have returned."""
    members: list[Member]
    """The nodes that serve this version."""

    @property
    def nodes(self) -> list[str]:
        """The names of the nodes, sorted."""
        return sorted(member.name for member in self.members)


class Members:
    """The nodes that a command may ask.

    Args:
        first: the node to which the command is already connected, if any.
        find: looks up all eligible nodes, the most suitable first. It is called at most once.
    """

    def __init__(self, first: Member | None, find: Callable[[], Awaitable[Sequence[Member]]]) -> None:
        self._first = first
        self._find = find
        self._found: Sequence[Member] | None = None

    async def all(self) -> Sequence[Member]:
        """Return all eligible nodes, the most suitable first."""
        if self._found is None:
            self._found = await self._find()
        return self._found

    async def balanced(self, method: str) -> StubMaker | None:
        """Return a maker of stubs that balance calls over the eligible nodes.

        None means that the caller should keep calling the node that has described the method.
        """
        if method.startswith(BUILTIN_PREFIX):
            return None  # A built-in method is about its own node.
        members = _serving(await self.all(), method)
        if self._first is not None and [member.name for member in members] == [self._first.name]:
            # Keep the open connection. The node's advertised address may be unreachable from here, as in a container.
            return None
        return members[0].balanced  # All members have the same value here.

    async def versions(self, name: str | None) -> list[Version]:
        """Return the descriptions of a service, a method or, without a name, of all services. A checkpoint.

        Raises:
            Unimplemented: no node serves that name.
            RpcNetError: no node could be asked.
        """
        if name is not None and name.startswith(BUILTIN_PREFIX):
            return [version async for version in self.each_version(name)]  # This asks only one node.
        return await _ask_all(_serving(await self.all(), name), name)

    async def each_version(self, name: str) -> AsyncGenerator[Version]:
        """Yield the versions of a method. The other nodes are only asked if the caller wants more than one version.

        The first version comes from the connected node, or else from the most suitable node. A built-in service is
        about its own node, so no other node is asked for it.

        Raises:
            Unimplemented: no node serves the method.
        """
        first = self._first or _serving(await self.all(), name)[0]
        refusal = None  # The error of the first node. It is only raised if there is no other node to ask.
        try:
            description = await described(first.stub_of, name)
        except (rpcnet.Unimplemented, rpcnet.Unavailable) as error:
            refusal = error
        else:
            yield Version(name, description, [first])

        # The code below only runs if the first node has failed, or if the caller asks for a further version.
        others = [] if name.startswith(BUILTIN_PREFIX) else await self._others(first, name, refusal)
        if others:
            for version in await _ask_all(others, name):
                yield version
        elif refusal is not None:
            raise refusal

    async def _others(self, first: Member, name: str, refusal: rpcnet.StatusError | None) -> Sequence[Member]:
        """Return the other nodes that may serve a method. ``refusal`` is the error of the first node, if it had one."""
        try:
            return [member for member in _serving(await self.all(), name) if member.name != first.name]
        except rpcnet.Unimplemented:
            # `_serving` raises if, according to gossip, no node serves the name.
            if refusal is None:
                raise
            return []  # The caller raises the error of the first node, which is more helpful.


def _serving(members: Sequence[Member], name: str | None) -> Sequence[Member]:
    """Return the nodes that may serve a service or a method; all nodes for None or for a built-in service.

    Raises:
        Unimplemented: no node serves that name.
    """
    if name is None or name.startswith(BUILTIN_PREFIX):
        return members
    # `name` is "Service" or "Service.method". With the added dots, the service "Shop" does not match "ShopAdmin".
    candidates = [
        member
        for member in members
        if member.services is None or any(f"{name}.".startswith(f"{service}.") for service in member.services)
    ]
    if not candidates:
        services = sorted({service for member in members for service in member.services or ()})
        listed = ", ".join(services) or "nothing but the built-in services"
        raise rpcnet.Unimplemented(f"no node serves {name!r}; there is: {listed}")
    return candidates


async def _ask_all(members: Iterable[Member], name: str | None) -> list[Version]:
    """Ask several nodes concurrently, and return each version once, sorted by name and version.

    Without a name, each node is asked for all its services. Errors are only raised if no node has answered.
    """
    versions: dict[str, Version] = {}
    errors: list[rpcnet.RpcNetError] = []
    limit = trio.CapacityLimiter(_AT_ONCE)

    async def ask(member: Member) -> None:
        async with limit:
            try:
                names = await member.own_services() if name is None else [name]
                for asked_name in names:
                    description = await described(member.stub_of, asked_name)
                    # Nodes whose descriptions are equal get the same key, and so share one `Version`.
                    key = json.dumps([asked_name, description], sort_keys=True, default=str)
                    versions.setdefault(key, Version(asked_name, description, [])).members.append(member)
            except rpcnet.RpcNetError as error:
                errors.append(error)

    async with trio.open_nursery() as nursery:
        for member in members:
            nursery.start_soon(ask, member)
    if errors and not versions:
        # Prefer `Unimplemented`, whose message lists what the node does serve.
        raise next((error for error in errors if isinstance(error, rpcnet.Unimplemented)), errors[0])
    return sorted(
        versions.values(), key=lambda version: (version.name, version.description.get("version", 0), version.nodes)
    )
