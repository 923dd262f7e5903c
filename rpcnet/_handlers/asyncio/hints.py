"""Recognizes code that uses asyncio but runs in Trio, because its service lacks ``asyncio=True``.

Such code fails with errors like "no running event loop", which do not say what to change. This file adds that hint.

The rules of this file:

* At startup, the bytecode of each method is searched. That only finds direct uses: a call of a function of asyncio, or
  an asyncio lock or queue in an attribute of the service. Such a use is only logged, because it may be correct: the
  method may pass the work to another loop.
* Any other use of asyncio fails when it first waits. The hint is then added to its error, as a note.
"""

from __future__ import annotations

import dis
import inspect
import logging
import sys
import types
from collections.abc import Iterator
from itertools import pairwise

from rpcnet._middleware.middleware import sole_error
from rpcnet.services import Kind, ServiceDefinition

log = logging.getLogger("rpcnet.rpc")

HINT = (
    "code that uses asyncio runs in Trio here: declare its service with @rpcnet.service(asyncio=True), or mark its "
    "middleware with @rpcnet.ext.asyncio.middleware"
)
_SYMPTOMS = (
    "no running event loop",
    "no current event loop",
    "trio.run received unrecognized yield message",
    "should be used inside a task",
    "cannot determine the parent task",
)
"""Parts of the messages with which code for asyncio fails in a Trio task."""
_NEED_A_LOOP = frozenset(
    {
        *("sleep", "gather", "wait", "wait_for", "as_completed", "timeout", "timeout_at", "shield", "to_thread"),
        *("create_task", "TaskGroup", "open_connection", "create_subprocess_exec", "create_subprocess_shell"),
    }
)
"""The names in ``asyncio`` that only work inside its loop."""
_WAITING_METHODS = {"Queue": {"get", "put", "join"}, "Event": {"wait"}}
"""Classes of asyncio that need the loop only in these methods."""
_LOCKS = ("Lock", "Semaphore", "Condition")
"""Classes of asyncio for which any use counts."""


def lacks_asyncio(error: BaseException) -> bool:
    """Return whether an error says that asyncio was used outside an asyncio task."""
    error = sole_error(error)
    return type(error) in (RuntimeError, TypeError) and any(symptom in str(error) for symptom in _SYMPTOMS)


def add_hint(error: BaseException, where: str = "") -> None:
    """Add a note that recommends ``asyncio=True`` to an error, if the error looks as if that is missing."""
    if lacks_asyncio(error):
        error.add_note(f"{where}: {HINT}" if where else HINT)


def warn_of_asyncio(service: object, definition: ServiceDefinition) -> None:
    """Log the first method of a service that visibly uses asyncio, and would run in Trio."""
    if "asyncio" not in sys.modules or definition.asyncio or definition.is_builtin:
        return
    names = [name for name, method in definition.methods.items() if method.kind is Kind.ASYNC]
    for name in (*names, "__aenter__", "__aexit__"):
        function = inspect.unwrap(getattr(type(service), name, len))  # `len` stands in for a missing method
        used = next(_uses(function, service), None) if isinstance(function, types.FunctionType) else None
        if used is not None:
            log.warning(
                "%s.%s uses asyncio.%s, but runs in Trio: declare the service with @rpcnet.service(asyncio=True)",
                *(definition.name, name, used),
            )
            return


def _uses(function: types.FunctionType, service: object) -> Iterator[str]:
    """Yield the names in asyncio that a function uses, and that need a running loop."""
    asyncio = sys.modules["asyncio"]
    names = set(function.__code__.co_names)
    if names & {"trio_asyncio", "aio_as_trio", "run_aio_coroutine", "run_coroutine_threadsafe"}:
        return  # the function passes its work to another loop on purpose
    for load, following in pairwise(dis.get_instructions(function)):
        loaded = function.__globals__.get(load.argval) if load.opname == "LOAD_GLOBAL" else None
        if loaded is asyncio and following.argval in _NEED_A_LOOP:  # as in `asyncio.sleep(1)`
            yield following.argval
        elif loaded is not None:  # as in `sleep(1)`, after `from asyncio import sleep`
            yield from (name for name in sorted(_NEED_A_LOOP) if loaded is getattr(asyncio, name, None))
        elif load.opname == "LOAD_ATTR":  # as in `self.lock` or `self.queue.get()`
            value = getattr(service, "__dict__", {}).get(load.argval)
            yield from (kind for kind in _LOCKS if isinstance(value, getattr(asyncio, kind)))
            for kind, methods in _WAITING_METHODS.items():
                if isinstance(value, getattr(asyncio, kind)) and following.argval in methods:
                    yield kind
