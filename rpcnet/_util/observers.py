"""The points at which a simulation watches nodes and calls. Real nodes have no observer.

A simulation runs all its nodes in one run of Trio. A *process* here is a simulated process, which can be paused or
killed. An *endpoint* is the part of a node or a client that makes and serves calls.

The objects that pass through here belong to higher layers, so only the implementations in ``rpcnet.testing`` name their
types. An observer must not raise.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from typing import Any, NamedTuple, Protocol

import trio


class CallObserver(Protocol):
    """Watches the calls that one endpoint makes and serves."""

    def on_attempt(self, attempt: Any, *, is_first: bool) -> None:
        """Note an ``Attempt`` of a call before it is sent. The attempt may have found no peer."""

    def add_expiry(self, at: float, expire: Callable[[], None]) -> Any:
        """Call ``expire`` at a time, like ``Expiries.add``, but with a timer of the calling process.

        The endpoint's own timer would not do, because a scenario may make calls through a node that is paused.
        """

    def on_start(self, call: Any, method: Any) -> None:
        """Note that the handler of an ``IncomingCall`` is about to start, given its ``MethodDefinition``."""

    def on_error(self, call: Any, error: BaseException) -> None:
        """Note an exception that the handler did not declare."""

    def on_end(self, call: Any, answer: bytes | Exception | None) -> None:
        """Note the end of the handler; the answer is None if its caller has cancelled it."""


class RunObserver(NamedTuple):
    """Watches what the tasks of a simulation open."""

    on_endpoint: Callable[[Any], CallObserver]
    """Returns the observer for a new ``Endpoint``."""
    on_node: Callable[[Any, str], None]
    """Notes that a ``Node`` is ``"joining"``, ``"open"`` or ``"closed"``."""
    background: Callable[[], trio.Nursery]
    """Returns a nursery that ends with the calling process."""
    open_asyncio_loop: Callable[[], AbstractAsyncContextManager[Any]]
    """Runs a simulated loop in the calling process, and provides its ``AsyncioBridge``."""


run_observer: trio.lowlevel.RunVar[RunObserver | None] = trio.lowlevel.RunVar("rpcnet observer", None)


def _current() -> RunObserver | None:
    return run_observer.get() if trio.lowlevel.in_trio_run() else None


def observer_for(endpoint: object) -> CallObserver | None:
    """Return the observer for a new endpoint; None outside a simulation."""
    observer = _current()
    return None if observer is None else observer.on_endpoint(endpoint)


def background_nursery() -> trio.Nursery:
    """Return a nursery that ends with the calling simulated process."""
    if (observer := _current()) is None:
        raise RuntimeError("this is not a simulated cluster")
    return observer.background()


def report_node(node: object, state: str) -> None:
    """Tell a simulation the new state of a node."""
    if (observer := _current()) is not None:
        observer.on_node(node, state)
