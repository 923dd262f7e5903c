"""Tell the services that are quick to describe from the others."""

from __future__ import annotations

from rpcnet._types.annotations import parts

from .definitions import ServiceDefinition

_FEW_TYPES = 50
"""A service with at most so many types in its methods is described about as quickly as a thread is started."""


def is_small(definition: ServiceDefinition) -> bool:
    """Return whether a service may be described in the event loop."""
    count = 0
    for method in definition.methods.values():
        annotations = (method.result, method.requests, *method.raises, *(one.annotation for one in method.parameters))
        count += len({part for annotation in annotations for part in parts(annotation)})
        if count > _FEW_TYPES:
            return False
    return True
