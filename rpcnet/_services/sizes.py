"""Estimates whether a service is quick to describe.

A description is the schema of a service, as reflection returns it. Building the description of a service with many
types would block the event loop, so the users of this file only do that right away for a small service.
"""

from __future__ import annotations

from rpcnet._types.annotations import parts

from .definitions import ServiceDefinition

_FEW_TYPES = 50
"""A service with at most this many types in its methods is described about as quickly as a thread is started."""


def is_small(definition: ServiceDefinition) -> bool:
    """Return whether a service has so few types that it may be described in the event loop."""
    count = 0
    for method in definition.methods.values():
        parameter_types = [parameter.annotation for parameter in method.parameters]
        annotations = (method.result, method.requests, *method.raises, *parameter_types)
        count += len({part for annotation in annotations for part in parts(annotation)})
        if count > _FEW_TYPES:
            return False
    return True
