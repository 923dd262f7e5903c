"""The context variables of a handler, such as the call that it serves.

They are in this lowest layer so that every layer can read them. The classes here stand in for types of higher layers,
which this file must not import. A *plain* handler is a ``def`` handler, which runs in a thread.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

if TYPE_CHECKING:
    from trio.lowlevel import TrioToken

_NEVER = float("inf")
RunSoon = Callable[[Callable[[], object]], None]
"""Calls a function in a run of Trio, from any thread, or raises ``trio.RunFinishedError``."""


class ServedCall(Protocol):
    """What every layer may know about the call that a handler serves."""

    deadline: float
    """The caller's deadline, in Trio time; infinity if there is none."""
    context: Any
    """The result of ``rpcnet.current_call()``, created on demand."""


class AnyStub:
    """The base class of all stubs, by which the layers below the clients recognize a stub."""


class CallableFromAsyncio:
    """The base class of a stub's methods, through which the layers below the clients can call them from asyncio."""

    def from_asyncio(self, bridge: Any, args: tuple[object, ...], kwargs: Mapping[str, object]) -> Any:
        """Make the call from an asyncio task, given its ``AsyncioBridge``."""
        raise NotImplementedError


class ServingRun(NamedTuple):
    """The Trio run in which a call is served, for the thread of a plain ``def`` handler."""

    token: TrioToken
    now: Callable[[], float]
    """Returns the time of the run's clock. Any thread may call it."""
    thread: int
    """The id of the thread of the run's event loop."""
    pid: int
    has_real_threads: bool
    """False in a simulation."""
    run_soon: RunSoon


serving_run: ContextVar[ServingRun | None] = ContextVar("rpcnet serving run", default=None)
"""The run of the current handler; the same for all calls of a node."""

served_call: ContextVar[ServedCall | None] = ContextVar("rpcnet served call", default=None)
"""The call that the current handler serves; calls made by the handler inherit its deadline."""

call_maker: ContextVar[Callable[[Any], Any] | None] = ContextVar("rpcnet call maker", default=None)
"""Creates the result of ``rpcnet.current_call()`` for a served call; the same for all calls of a node."""

call_depth: ContextVar[int] = ContextVar("rpcnet depth", default=0)
"""How many plain handlers, on any node, may be waiting for a call that is made now."""

while_calling: ContextVar[Callable[[], AbstractContextManager[None]]] = ContextVar("rpcnet wait", default=nullcontext)
"""Returns the context manager in which a plain handler's thread waits for a call, so that nested calls can run."""

own_node: ContextVar[Any] = ContextVar("rpcnet own node", default=None)
"""The node or server whose services the current task or thread belongs to."""

is_exiting: ContextVar[bool] = ContextVar("rpcnet exiting", default=False)
"""Whether the current code runs for the ``__exit__`` or ``__aexit__`` of a service."""

entering_runners: set[object] = set()
"""The tasks, and the ids of the threads, that are inside the ``__enter__`` or ``__aenter__`` of a service."""

current_bridge: ContextVar[Any] = ContextVar("rpcnet asyncio bridge", default=None)
"""The ``AsyncioBridge`` of the asyncio service or middleware that the current task belongs to; None outside of them."""

COPY_ARGUMENTS = "__rpcnet_copy_arguments__"
"""The name of an attribute of functions that send their arguments later, in a Trio task.

Its value is a function that copies the ``args`` and ``kwargs``.
"""

logged_as: ContextVar[str] = ContextVar("rpcnet logged as", default="")
"""The name of the node, server or client that the current task belongs to, for the log."""


def inherited_deadline() -> float:
    """Return the deadline of the call that is being served, in Trio time; infinity if there is none."""
    call = served_call.get()
    return _NEVER if call is None else call.deadline


@contextmanager
def detached() -> Iterator[None]:
    """Detach the code inside from the call that is being served.

    Calls made inside do not inherit its deadline. Neither do tasks started inside, in a nursery that outlives the
    handler: ``with rpcnet.detached(): nursery.start_soon(audit, entry)``. The handler itself still ends with its call:
    whatever it awaits directly is cancelled too.
    """
    token = served_call.set(None)
    try:
        yield
    finally:
        served_call.reset(token)


@contextmanager
def entering(runner: object) -> Iterator[Callable[[], None]]:
    """Keep a task or the id of a thread in ``entering_runners``, until the block ends or calls the given function."""
    entering_runners.add(runner)
    try:
        yield lambda: entering_runners.discard(runner)
    finally:
        entering_runners.discard(runner)
