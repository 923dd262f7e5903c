"""Context variables of a handler, such as the call that it serves."""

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
    """A stub, as the layers below the clients know it."""


class CallableFromAsyncio:
    """A method of a stub, as the layers below the clients know it."""

    def from_asyncio(self, bridge: Any, args: tuple[object, ...], kwargs: Mapping[str, object]) -> Any:
        """Make the call from an asyncio task, given its ``AsyncioBridge``."""
        raise NotImplementedError


class ServingRun(NamedTuple):
    """The Trio run in which a call is served, for the thread of a plain ``def`` handler."""

    token: TrioToken
    now: Callable[[], float]
    """Returns its time, in any thread."""
    thread: int
    pid: int
    has_real_threads: bool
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
"""Returns the block in which the thread of a plain handler waits for a call, so that nested ones can run."""

own_node: ContextVar[Any] = ContextVar("rpcnet own node", default=None)
"""The node or server whose services the current task or thread belongs to."""

current_bridge: ContextVar[Any] = ContextVar("rpcnet asyncio bridge", default=None)
"""The ``AsyncioBridge`` of the asyncio service or middleware that the current task belongs to; None outside of them."""

COPY_ARGUMENTS = "__rpcnet_copy_arguments__"
"""The attribute of a function that sends its arguments in a Trio task: copies its ``args`` and ``kwargs``."""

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
