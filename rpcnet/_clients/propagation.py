"""Passes metadata, such as a request id, from the call that a handler serves to the calls that the handler makes.

:class:`Propagation` is a *hook*, a simple middleware that only runs before and after a call. It is in the clients of a
node with ``propagate_metadata``. If a handler is called with ``{"request-id": "7"}``, its own calls then have that too.

The rules of this file:

* Metadata must not leak into another cluster. So only a node's own clients have this hook, and it only reads calls that
  the same node serves. Nodes are compared as objects for this, because names need not differ between clusters.
* Nothing is passed on to a built-in service, or after the served call has ended. Code that serves no single call has
  nothing to pass on: the handler of a batch, a loader, or a periodic method.
* This hook is the outermost middleware, so that other middleware sees the values and can remove them. A value that the
  stub sets itself is not overwritten.
* If it is the only hook, nothing else looks at the values. They are then encoded once for all calls of a handler; see
  :meth:`Propagation.applied_to`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping

from rpcnet._middleware.hooks import Hook
from rpcnet.errors import StatusError
from rpcnet.services import BUILTIN_PREFIX

from .middleware import ClientCall
from .targets import Target


class Propagation(Hook):
    """Adds metadata to outgoing calls.

    Args:
        inherited: yields the keys and values that the current task may pass on, given the outgoing call's own metadata.
        encoded: returns all metadata that the current task may pass on, encoded.
    """

    def __init__(
        self, inherited: Callable[[Mapping[str, str]], Iterator[tuple[str, str]]], encoded: Callable[[], bytes]
    ) -> None:
        self._inherited = inherited
        self._encoded = encoded

    def applied_to(self, target: Target) -> Target | None:
        """Return the target with the metadata that the hook would add; None if the hook itself has to run.

        This is the fast path. The target describes the call, and has its metadata in encoded form.
        """
        if target.is_builtin:
            return target
        try:
            metadata = self._encoded()
        except StatusError:
            return None  # the hook will raise the same error, and so fail the call
        if not metadata:
            return target
        if target.metadata:
            return None  # the hook must merge the stub's metadata with the inherited metadata
        return target.changed(metadata=metadata)

    def _around(self, call: ClientCall) -> None:
        """Add the inherited values to a call that is about to be made. This is the hook itself."""
        if not call.method.startswith(BUILTIN_PREFIX):
            for key, value in self._inherited(call.metadata):
                call.metadata.setdefault(key, value)
