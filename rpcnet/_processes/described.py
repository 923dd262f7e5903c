"""The services of a worker process as plain data, from which the node serves them without importing their code."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from types import MappingProxyType
from typing import Any

import attrs

from rpcnet._core.schemas.contracts import contract_of, described_service, use_description
from rpcnet._core.schemas.schema import describe_service
from rpcnet._json.describing import describe_json
from rpcnet._json.styles import Style
from rpcnet._services.definitions import Schedule
from rpcnet._services.periodic import periodic_definition
from rpcnet._services.sizes import is_small
from rpcnet._types.annotations import Forwarded
from rpcnet.selectors import Selector
from rpcnet.service import ServiceDefinition, definition_of

Described = Mapping[str, Any]
"""The description of a service, of its JSON and its periodic methods, and each method's hash and who may call it."""


def describe(definition: ServiceDefinition) -> Described:
    """Describe a service that this worker process runs. The node fetches the JSON of a large one on demand."""
    allow = {name: str(method.allow) for name, method in definition.methods.items() if method.allow is not None}
    styles = list(Style) if is_small(definition) else []
    json = {style.value: describe_json(definition, style) for style in styles}
    return {
        **describe_service(definition),
        "hashes": dict(contract_of(definition).hashes),
        "allow": allow,
        "concurrency": {name: method.concurrency for name, method in definition.methods.items()},
        "service_concurrency": definition.concurrency,
        "json": json,
        "periodic": {name: _fields(each.schedule) for name, each in definition.periodic.items() if each.schedule},
    }


def _fields(schedule: Schedule) -> tuple[object, ...]:
    """Leave out a missing timeout, which a node that started before an upgrade of rpcnet does not know."""
    return attrs.astuple(schedule, filter=lambda _, value: value is not None)


def definition_from(described: Described) -> ServiceDefinition:
    """Return a definition whose values are not converted: they are plain data, as for Any."""
    methods = {}
    for name, description in described["methods"].items():
        allow = described["allow"].get(name)
        method = definition_of(described_service(description)).methods[name]
        parameters = tuple(attrs.evolve(parameter, annotation=Forwarded) for parameter in method.parameters)
        methods[name] = attrs.evolve(
            method,
            parameters=parameters,
            allow=None if allow is None else Selector.parse(allow),
            concurrency=described.get("concurrency", {}).get(name),
            service_concurrency=described.get("service_concurrency"),
        )
    schedules = described.get("periodic", {}).items()
    periodic = {name: periodic_definition(described["name"], name, Schedule(*fields)) for name, fields in schedules}
    contract = type(described["name"], (), {})
    definition = ServiceDefinition(
        described["name"], described["version"], MappingProxyType(methods), contract, periodic=periodic
    )
    use_descriptions(definition, described)
    return definition


def use_descriptions(definition: ServiceDefinition, described: Described) -> None:
    """Describe a service as a worker process does. A reload can change docstrings, aliases and constraints."""
    fetch = contract_of(definition).fetch_json_description
    use_description(definition, described["methods"])
    contract = contract_of(definition)
    contract.json_descriptions = dict(described.get("json", {}))
    contract.fetch_json_description = fetch


def changes(served: Sequence[Described], offered: Sequence[Described]) -> list[str]:
    """Return the methods in which two worker processes differ for the node or its callers."""
    old = _methods(served) | _periodic(served)
    new = _methods(offered) | _periodic(offered)
    return sorted(name for name in old | new if old.get(name) != new.get(name))


def _methods(services: Iterable[Described]) -> dict[str, object]:
    return {
        f"{service['name']}.{name}": (
            place,
            service["hashes"][name],
            service["allow"].get(name),
            method["idempotent"],
            method.get("key"),
            service.get("concurrency", {}).get(name),
            service.get("service_concurrency"),
        )
        for place, service in enumerate(services)
        for name, method in service["methods"].items()
    }


def _periodic(services: Iterable[Described]) -> dict[str, object]:
    return {
        f"{service['name']}.{name}": (place, *schedule)
        for place, service in enumerate(services)
        for name, schedule in service.get("periodic", {}).items()
    }
