"""The built-in service that describes the services of a node, for clients that do not have their classes.

``rpcnet call`` and the gateway use it, for example. The methods are documented on the base class, ``Reflection`` in
``_core/builtin_contracts.py``.

Describing a large service takes long. So a description is computed in a thread, and only once. It is then cached on the
service's *contract*, the object that holds the schemas of its methods.

The service also reports which version of the application's code runs here, as *digests*: short hashes of its files.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Any, Protocol

import trio

from rpcnet._core.builtin_contracts import Reflection, ServiceSummary
from rpcnet._core.schemas.contracts import contract_of
from rpcnet._json.styles import Style
from rpcnet._services.code import Code
from rpcnet._services.sizes import is_small
from rpcnet._util.concurrency.threads import run_in_thread
from rpcnet.errors import NotFound
from rpcnet.services import ServiceDefinition


class CodeListing(Protocol):
    """Returns the versions of the application's code that the node and its worker processes run, by their digests.

    With ``also_earlier``, the result includes the versions of processes that have recently been replaced.
    """

    def __call__(self, *, also_earlier: bool = False) -> Mapping[int, Code]: ...


class ReflectionService(Reflection):
    """The implementation of ``rpcnet.Reflection``.

    Args:
        served: returns the services of the node.
        code: returns the versions of the code in the node's processes.
    """

    def __init__(self, served: Callable[[], Iterable[ServiceDefinition]], code: CodeListing) -> None:
        self._served = served
        self._code = code
        self._describing = trio.Lock()

    @property
    def _definitions(self) -> dict[str, ServiceDefinition]:
        return {definition.name: definition for definition in self._served()}

    async def services(self) -> list[ServiceSummary]:
        definitions = sorted(self._definitions.values(), key=lambda definition: definition.name)
        return [ServiceSummary(service.name, service.version, sorted(service.methods)) for service in definitions]

    async def describe(self, name: str) -> dict[str, Any]:
        # The name is "service" or "service.method". But the names of built-in services contain a dot too.
        service_name = name
        method = None
        if name not in self._definitions:
            service_name, _, method = name.rpartition(".")
        definition = self._definitions.get(service_name)
        if definition is None or (method is not None and method not in definition.methods):
            raise NotFound(f"{name!r} is not served here; available: {', '.join(sorted(self._definitions))}")
        contract = contract_of(definition)

        def compute() -> dict[str, Any]:
            return contract.describe() if method is None else dict(contract.descriptions[method])

        if name not in contract.reflected and is_small(definition):
            contract.reflected[name] = compute()  # This is quicker than starting a thread.
        return await self._cached(contract.reflected, name, compute)

    async def describe_json(self, name: str, style: str) -> dict[str, Any]:
        # The style says how values are written as JSON. The HTTP gateway asks for this description.
        definition = self._definitions.get(name)
        if definition is None or style not in [known_style.value for known_style in Style]:
            raise NotFound(f"{name!r} is not served here in the style {style!r:.40}")
        from rpcnet._json.describing import describe_json  # noqa: PLC0415 - most programs have no gateway

        contract = contract_of(definition)
        cache = contract.json_descriptions
        if style not in cache and contract.fetch_json_description is not None:
            # The service runs in worker processes, and only they have its classes.
            return await contract.fetch_json_description(style)
        return await self._cached(cache, style, lambda: describe_json(definition, Style(style)))

    async def code_digests(self) -> list[str]:
        return sorted(f"{digest:08x}" for digest in self._code())

    async def describe_code(self, digest: str) -> dict[str, dict[str, str]]:
        for known_digest, code in self._code(also_earlier=True).items():
            if f"{known_digest:08x}" == digest:
                return {"services": dict(code.services), "files": dict(code.files)}
        raise NotFound(f"no process here has had the code {digest!r:.40} lately")

    async def _cached(
        self, cache: dict[str, dict[str, Any]], key: str, compute: Callable[[], dict[str, Any]]
    ) -> dict[str, Any]:
        """Return a description from a cache. If it is missing, compute it in a thread first."""
        if key not in cache:
            async with self._describing:
                if key not in cache:  # Another call may have computed it while this call waited for the lock.
                    # The thread itself stores the result, so that it is kept even if the caller has given up.
                    await run_in_thread(lambda: cache.setdefault(key, compute()))
        return cache[key]
