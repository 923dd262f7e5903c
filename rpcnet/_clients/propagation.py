"""Metadata that follows a request from the call that a handler serves to the calls that it makes.

The rules of this file:

* Only the clients of a node have this hook, and it only reads calls that the same node serves. The identity of objects
  decides that, because any cluster can have any name.
* Nothing is passed on to a built-in service, or once the call has ended. A batch, a loader and a periodic method serve
  no call with metadata.
* It is the outermost middleware, so that others see the values and can remove them. The stub's own values stay.
* If it is the only hook, nothing else looks at the values, so all calls of a handler share their encoding.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping

from rpcnet._middleware.hooks import Hook
from rpcnet.errors import StatusError
from rpcnet.service import BUILTIN_PREFIX

from .middleware import ClientCall
from .targets import Target


class Propagation(Hook):
    """Adds metadata to outgoing calls.

    Args:
        inherited: yields the keys and values that the current task may pass on, given the call's own.
        encoded: returns all of them, encoded.
    """

    def __init__(
        self, inherited: Callable[[Mapping[str, str]], Iterator[tuple[str, str]]], encoded: Callable[[], bytes]
    ) -> None:
        self._inherited = inherited
        self._encoded = encoded

    def applied_to(self, target: Target) -> Target | None:
        """Return the target with the metadata that the hook would add; None if the hook itself has to run."""
        if target.is_builtin:
            return target
        try:
            metadata = self._encoded()
        except StatusError:
            return None  # the hook fails the call
        if not metadata:
            return target
        if target.metadata:
            return None  # the two must be merged
        return target.changed(metadata=metadata)

    def _around(self, call: ClientCall) -> None:
        if not call.method.startswith(BUILTIN_PREFIX):
            for key, value in self._inherited(call.metadata):
                call.metadata.setdefault(key, value)
