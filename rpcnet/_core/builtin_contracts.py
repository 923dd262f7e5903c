"""The contracts of the public built-in services: health, reflection and the list of gossip keys.

The implementations are in ``_builtin``.
"""

# Annotations are not postponed in this file. They are read late, when the public classes claim to be from `rpcnet`.
from collections.abc import AsyncIterator
from typing import Any

import attrs

from rpcnet._util.by_fields import ByFields
from rpcnet.services import rpc, service


@attrs.frozen(eq=False, repr=False)
class HealthStatus(ByFields):
    """The health of a node or of one of its services."""

    live: bool
    """Whether the process works at all; if not, an orchestrator should restart it."""
    ready: bool
    """Whether it should get calls: it is not draining, and the application has not marked it as not ready."""
    draining: bool
    """Whether it rejects new calls because it is about to stop."""


@service(name="rpcnet.Health")
class Health:
    """The built-in service that reports the health of a node or server; ``stub(rpcnet.Health, node=...)``.

    Every node and every server has it, even while draining. The application sets readiness with ``node.health``.
    """

    @rpc(idempotent=True)
    async def check(self, service: str = "") -> HealthStatus:
        """Return the health of the node, or of one of its services.

        Raises:
            NotFound: the node has no such service.
        """
        raise NotImplementedError

    @rpc(idempotent=True)
    async def watch(self, service: str = "") -> AsyncIterator[HealthStatus]:
        """Return the current health, and again after each change; ends when the node starts draining.

        Raises:
            NotFound: the node has no such service.
        """
        raise NotImplementedError


@attrs.frozen(eq=False, repr=False)
class ServiceSummary(ByFields):
    """One service of a node."""

    name: str
    """The name of the service."""
    version: int
    """The version that its author declared."""
    methods: list[str]
    """The names of its methods, sorted."""


@service(name="rpcnet.Reflection")
class Reflection:
    """The built-in service that describes the services of a node or server; ``stub(rpcnet.Reflection, node=...)``.

    Every node and every server has it, even while draining. It includes the built-in services.
    """

    @rpc(idempotent=True)
    async def services(self) -> list[ServiceSummary]:
        """Return all services, sorted by name."""
        raise NotImplementedError

    @rpc(idempotent=True)
    async def describe(self, name: str) -> dict[str, Any]:
        """Return the description of a service, or of one method for ``"service.method"``, as plain data.

        Raises:
            NotFound: there is no such service or method.
        """
        raise NotImplementedError

    @rpc(idempotent=True)
    async def describe_json(self, name: str, style: str) -> dict[str, Any]:
        """Return what a gateway needs to know about the JSON of a service, as plain data.

        Args:
            name: the name of the service.
            style: ``"rpcnet"`` or ``"fastapi"``.

        Raises:
            NotFound: there is no such service or style.
        """
        raise NotImplementedError

    @rpc(idempotent=True)
    async def code_digests(self) -> list[str]:
        """Return the digests of the application's code in the processes that take calls, sorted."""
        raise NotImplementedError

    @rpc(idempotent=True)
    async def describe_code(self, digest: str) -> dict[str, dict[str, str]]:
        """Return what a digest stands for: the classes of the ``"services"``, and the digests of the ``"files"``.

        Raises:
            NotFound: no process of the node has had this code lately.
        """
        raise NotImplementedError


@attrs.frozen(eq=False, repr=False)
class KeyInfo(ByFields):
    """Public information about a key for membership datagrams."""

    key_id: int
    """The id that datagrams use."""
    fingerprint: str
    """16 hexadecimal digits; nodes with the same key report the same ones."""
    is_in_use: bool
    """Whether the node seals datagrams with it."""


@attrs.frozen(eq=False, repr=False)
class KeyListing(ByFields):
    """Public information about the key ring of a node."""

    changes: int
    """How often the ring has changed since the configured one; of two rings, the one with more changes wins."""
    keys: list[KeyInfo]
    """Its keys, starting with the one in use."""


@service(name="rpcnet.Keys")
class Keys:
    """The built-in service that lists the keys of a node; ``stub(rpcnet.Keys, node=...)``.

    Every node has it, even while draining. Ids and fingerprints do not reveal a key, so every client may read them.
    Members of the cluster change keys with ``node.keys``, and operators with :class:`Admin`.
    """

    @rpc(idempotent=True)
    async def list(self) -> KeyListing:
        """Return public information about the node's keys."""
        raise NotImplementedError
