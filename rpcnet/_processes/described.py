"""Describes the services of a worker process as plain data, so that the node can serve them without importing them.

A worker process calls :func:`describe` for each service, and sends the results to its node. The node builds its own
service definitions from the descriptions of the first process (:func:`definition_from`). It compares the descriptions
of every later process with them (:func:`changes`), because a node cannot change its methods while it runs.

A service's *contract* is the schema of its methods, on which callers rely. Its *JSON description* says how its values
look in JSON, for HTTP gateways; there is one description for each ``Style`` of JSON.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from types import MappingProxyType
from typing import Any

import attrs

from rpcnet._core.schemas.contracts import contract_of, described_service, use_description
from rpcnet._core.schemas.schema import describe_service
from rpcnet._json.describing import describe_json
from rpcnet._json.styles import Style
from rpcnet._services.definitions import Kind, Schedule
from rpcnet._services.periodic import periodic_definition
from rpcnet._services.sizes import is_small
from rpcnet._types.annotations import Forwarded
from rpcnet.selectors import Selector
from rpcnet.services import ServiceDefinition, definition_of

Described = Mapping[str, Any]
"""What :func:`describe` returns: the schema of a service, with its JSON description, schedules and access rules."""


def describe(definition: ServiceDefinition) -> Described:
    """Describe a service that this worker process runs.

    The JSON description of a large service is left out. The node fetches it on demand; see ``json_descriptions.py``.
    """
    allow = {name: str(method.allow) for name, method in definition.methods.items() if method.allow is not None}
    styles = list(Style) if is_small(definition) else []
    json = {style.value: describe_json(definition, style) for style in styles}
    return {
        **describe_service(definition),
        "hashes": dict(contract_of(definition).hashes),
        "allow": allow,
        "concurrency": {name: method.concurrency for name, method in definition.methods.items()},
        "service_concurrency": definition.concurrency,
        "end_if_moved": [name for name, method in definition.methods.items() if method.end_if_moved],
        "json": json,
        "periodic": {name: _fields(method.schedule) for name, method in definition.periodic.items() if method.schedule},
        "plain": [name for name, method in definition.periodic.items() if method.kind is Kind.THREAD],
    }


def _fields(schedule: Schedule) -> tuple[object, ...]:
    """Return the fields of a schedule as a tuple, without the last fields if they are None.

    At a reload, a node of 0.13.0 compares this tuple with the tuple from its first worker process, which has that form.
    """
    fields = attrs.astuple(schedule)
    while fields[-1] is None:
        fields = fields[:-1]
    return fields


def definition_from(described: Described) -> ServiceDefinition:
    """Return the node's definition of a described service.

    The node only passes calls on, and does not have the application's types. So the parameters of this definition are
    not converted, and stay plain data, as with ``Any``.
    """
    methods = {}
    for name, description in described["methods"].items():
        allow = described["allow"].get(name)
        method = definition_of(described_service(description)).methods[name]
        parameters = tuple(attrs.evolve(parameter, annotation=Forwarded) for parameter in method.parameters)
        methods[name] = attrs.evolve(
            method,
            parameters=parameters,
            allow=None if allow is None else Selector.parse(allow),
            concurrency=described["concurrency"][name],
            service_concurrency=described["service_concurrency"],
            end_if_moved=name in described["end_if_moved"],
        )
    periodic = {}
    for name, fields in described["periodic"].items():
        kind = Kind.THREAD if name in described.get("plain", ()) else Kind.ASYNC
        periodic[name] = periodic_definition(described["name"], name, Schedule(*fields), kind)
    contract = type(described["name"], (), {})  # an empty stand-in for the class of the service
    definition = ServiceDefinition(
        described["name"], described["version"], MappingProxyType(methods), contract, periodic=periodic
    )
    use_descriptions(definition, described)
    return definition


def use_descriptions(definition: ServiceDefinition, described: Described) -> None:
    """Make the node describe a service to its callers exactly as a worker process does.

    This is repeated for each new process, because a reload can change docstrings, aliases and constraints.
    """
    fetch = contract_of(definition).fetch_json_description  # `use_description` replaces the contract, so keep this
    use_description(definition, described["methods"])
    contract = contract_of(definition)
    contract.json_descriptions = dict(described["json"])
    contract.fetch_json_description = fetch


def changes(served: Sequence[Described], offered: Sequence[Described]) -> list[str]:
    """Return the full names of the methods in which a new worker process differs from what the node serves.

    Args:
        served: the services that the node serves.
        offered: the services of the new process.
    """
    old = _methods(served) | _periodic(served) | _exclusive(served)
    new = _methods(offered) | _periodic(offered) | _exclusive(offered)
    return sorted(name for name in old | new if old.get(name) != new.get(name))


def _methods(services: Iterable[Described]) -> dict[str, object]:
    """Return, by full method name, all properties of a method on which the node or its callers rely."""
    return {
        f"{service['name']}.{name}": (
            position,
            service["hashes"][name],
            service["allow"].get(name),
            method["idempotent"],
            method.get("key"),
            service["concurrency"][name],
            service["service_concurrency"],
            name in service["end_if_moved"],
        )
        for position, service in enumerate(services)
        for name, method in service["methods"].items()
    }


def _periodic(services: Iterable[Described]) -> dict[str, object]:
    """Return, by full method name, the position of the service and the schedule of each periodic method."""
    return {
        f"{service['name']}.{name}": (position, *schedule)
        for position, service in enumerate(services)
        for name, schedule in service["periodic"].items()
    }


def _exclusive(services: Iterable[Described]) -> dict[str, object]:
    """Return, by full method name, whether each exclusive method saves its values. Stored names are included."""
    return {name: saves for service in services for name, saves in service["exclusive"].items()}
