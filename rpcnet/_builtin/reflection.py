"""The built-in service that describes the services of a node."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

from rpcnet._core.builtin_contracts import Reflection, ServiceSummary
from rpcnet._core.schemas.contracts import contract_of
from rpcnet._json.styles import Style
from rpcnet._util.threads import run_in_thread
from rpcnet.errors import NotFound
from rpcnet.service import ServiceDefinition, rpc


class ReflectionService(Reflection):
    """The implementation of ``rpcnet.Reflection``.

    Args:
        served: returns the services of the node.
    """

    def __init__(self, served: Callable[[], Iterable[ServiceDefinition]]) -> None:
        self._served = served

    @property
    def _definitions(self) -> dict[str, ServiceDefinition]:
        return {definition.name: definition for definition in self._served()}

    @rpc(idempotent=True)
    async def services(self) -> list[ServiceSummary]:
        found = sorted(self._definitions.values(), key=lambda definition: definition.name)
        return [ServiceSummary(each.name, each.version, sorted(each.methods)) for each in found]

    @rpc(idempotent=True)
    async def describe(self, name: str) -> dict[str, Any]:
        definition = self._definitions.get(name)
        if definition is not None:
            return contract_of(definition).describe()
        service_name, _, method = name.rpartition(".")
        definition = self._definitions.get(service_name)
        if definition is None or method not in definition.methods:
            raise NotFound(f"{name!r} is not served here; available: {', '.join(sorted(self._definitions))}")
        return dict(contract_of(definition).descriptions[method])

    @rpc(idempotent=True)
    async def describe_json(self, name: str, style: str) -> dict[str, Any]:
        definition = self._definitions.get(name)
        if definition is None or style not in [one.value for one in Style]:
            raise NotFound(f"{name!r} is not served here in the style {style!r:.40}")
        described = contract_of(definition).json_descriptions
        if style not in described:
            from rpcnet._json.describing import describe_json  # noqa: PLC0415 - most programs have no gateway

            described[style] = await run_in_thread(describe_json, definition, Style(style))
        return described[style]
