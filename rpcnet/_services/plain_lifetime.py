"""Enters and leaves service objects that are ordinary context managers, with ``__enter__`` and ``__exit__``.

A node enters each service object before it serves calls, and leaves the object at its end. The synchronous methods may
block, so this file turns such an object into an async context manager that runs them in a thread.

The rules of this file:

* Both methods run in the same thread, because a database connection may have to be closed where it was opened.
* A service in a worker process may have a *home thread*, in which all of its code runs. Then both methods run there.
  If a cancelled handler has not ended and still occupies the home thread, ``__exit__`` runs in a new thread instead.
* An object that also has ``__aenter__`` is only entered with that method.
* ``@service(enter=...)`` says whether the node enters an object. Without that option, the node guesses, and logs its
  guess. It does not enter an object that the application seems to enter itself. That is the case if the object is
  already inside a ``with`` block, or if its methods or their decorators contain ``with self``, as for a lock or a
  transaction.
"""

from __future__ import annotations

import dis
import functools
import inspect
import logging
import threading
from collections import Counter
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    AsyncExitStack,
    ExitStack,
    asynccontextmanager,
)
from contextvars import copy_context
from itertools import pairwise
from typing import Any

import trio

from rpcnet._util.app_context import note_app_context
from rpcnet._util.concurrency.home_thread import HomeThread
from rpcnet._util.concurrency.threads import Portal, run_with_portal
from rpcnet._util.context import entering, is_exiting
from rpcnet.errors import ConfigError

log = logging.getLogger("rpcnet.node")
_entered: Counter[int] = Counter()
"""How often each service object, by its id, has been entered and not left."""


def lifetime_of(service: Any, home: HomeThread | None = None) -> AbstractAsyncContextManager[Any] | None:
    """Return the async context manager with which a node starts and stops a service object; None if it needs none.

    Raises:
        ConfigError: the service has ``enter=True``, but the object is not a context manager.
    """
    enter = service.__rpcnet_service__.enter  # The option of @service: True, False or None.
    name = type(service).__name__
    if isinstance(service, AbstractAsyncContextManager):
        return None if enter is False else service
    if not isinstance(service, AbstractContextManager):
        if enter:
            raise ConfigError(f"service {name}: enter = True, but it has neither __enter__ nor __aenter__")
        return None
    if enter is None:
        enter = not _is_entered_by_application(service)
        verb = "calls" if enter else "does not call"
        log.info("the node %s %s.__enter__; to change that, write @rpcnet.service(enter=%s)", verb, name, not enter)
    return _in_thread(service, home) if enter else None


def _is_entered_by_application(service: object) -> bool:
    """Guess whether the application enters an object itself: it has done so, or a method contains ``with self``."""
    # Each class's dict is copied, because a node that starts in another thread may store a definition on the class.
    members = (member for cls in type(service).__mro__ for member in vars(cls).copy().values())
    return id(service) in _entered or any(map(_enters_self, members))


def count_entries(cls: Any) -> None:
    """Wrap ``__enter__`` and ``__exit__`` of a class, to record which objects are inside a block; for ``@service``."""
    if not issubclass(cls, AbstractContextManager) or issubclass(cls, AbstractAsyncContextManager):
        return
    enter = cls.__enter__
    leave = cls.__exit__

    @functools.wraps(enter)
    def counting_enter(self: Any) -> Any:
        result = enter(self)
        _entered[id(self)] += 1
        return result

    @functools.wraps(leave)
    def counting_exit(self: Any, *error: Any) -> Any:
        _entered[id(self)] -= 1  # This goes below 0 if `__exit__` is called without `__enter__`.
        if _entered[id(self)] <= 0:
            del _entered[id(self)]
        return leave(self, *error)

    cls.__enter__ = counting_enter
    cls.__exit__ = counting_exit


def _enters_self(member: object) -> bool:
    """Return whether a method, or a decorator around it, contains ``with self``."""
    if not inspect.isfunction(member):
        return False
    # Go down through the decorators, and stop at the first function that has such a block.
    return _has_with_self(inspect.unwrap(member, stop=_has_with_self))


def _has_with_self(function: object) -> bool:
    """Return whether the bytecode of a function loads its first parameter, and then begins a ``with`` block on it."""
    code = getattr(function, "__code__", None)
    if code is None:
        return False
    first_parameter = code.co_varnames[:1]  # Empty if the function has no variables.
    # Some versions of Python put a COPY between loading the variable and beginning the block.
    instructions = [instruction for instruction in dis.get_instructions(code) if instruction.opname != "COPY"]
    return any(
        _begins_with_block(following) and _loaded_variable(load) in first_parameter
        for load, following in pairwise(instructions)
    )


def _begins_with_block(instruction: dis.Instruction) -> bool:
    return instruction.opname == "LOAD_SPECIAL" and instruction.argrepr == "__exit__"


def _loaded_variable(instruction: dis.Instruction) -> object:
    """Return the name of the local variable that an instruction loads; None for any other instruction."""
    if "LOAD_FAST" not in instruction.opname and instruction.opname != "LOAD_DEREF":
        return None
    # A combined instruction such as LOAD_FAST_LOAD_FAST has two names. The last one ends up on top of the stack.
    return instruction.argval[-1] if isinstance(instruction.argval, tuple) else instruction.argval


@asynccontextmanager
async def _in_thread(service: AbstractContextManager[Any], home: HomeThread | None) -> AsyncGenerator[None]:
    """Enter a service object in a thread, and leave it in the same thread at the end of the block.

    Without a home thread, a new thread runs ``with service:`` and waits inside that block::

        this task                      the thread (`live`)
        waits for `entered`            calls `__enter__`, and then blocks in `stay`, which sets `entered`
        yields; the node serves
        sets `leaving`                 returns from `stay`, and calls `__exit__`
    """
    entered = trio.Event()  # Also set if entering has failed.
    leaving = trio.Event()
    errors: list[BaseException] = []
    """The errors of `__enter__`, of the block and of `__exit__`, in their order. The error of the block appears twice
    if it passes through `__exit__`, which is harmless, because only the last error is raised."""

    async def stay() -> None:
        """Wait while the service is in use. Then raise the error of the block, so that ``__exit__`` sees it."""
        entered.set()
        # A cancellation must not end the wait, because the objects that were entered later have to be left first.
        with trio.CancelScope(shield=True):
            await leaving.wait()
        if errors:
            raise errors[0]

    def live(portal: Portal) -> None:
        """Run the whole life of the service. This is the function of the thread."""
        with entering(threading.get_ident()) as note_entered, service:
            note_entered()
            note_app_context()  # Record the context variables that `__enter__` has set.
            try:
                portal.run(stay)  # Like `trio.from_thread.run`.
            finally:
                is_exiting.set(True)

    async def run() -> None:
        try:
            await (run_with_portal(live) if home is None else _live_at_home(service, home, stay))
        except Exception as error:  # noqa: BLE001 - raised below, without a group
            errors.append(error)
        finally:
            entered.set()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(run, name=f"lifetime of {type(service).__name__}")
        try:
            await entered.wait()
            if not errors:  # Otherwise `__enter__` has failed, and its error is raised below, without a block.
                yield
        except Exception as error:  # noqa: BLE001 - as above
            errors.append(error)
        finally:
            leaving.set()
    if errors:
        raise errors[-1]  # An error of `__exit__` comes after the error of the block, and replaces it.


async def _live_at_home(
    service: AbstractContextManager[Any], home: HomeThread, stay: Callable[[], Awaitable[None]]
) -> None:
    """Enter a service object in its home thread, await ``stay``, and leave the object.

    ``stay`` is awaited in this task, so that the home thread is free to run handlers in the meantime.
    """
    # Both methods run in one context, because `__exit__` may reset a context variable that `__enter__` has set.
    context = copy_context()
    entered = ExitStack()

    def enter() -> None:
        with entering(threading.get_ident()):
            entered.enter_context(service)
        note_app_context()

    async def leave(*error: Any) -> bool | None:
        context.run(is_exiting.set, True)  # noqa: FBT003 - positional only
        thread = home
        if home.is_busy:  # A cancelled handler is still running there.
            thread = HomeThread()
            thread.start(f"rpcnet exit of {type(service).__name__}")
        return await thread.run(context.run, entered.__exit__, *error)

    # If the task is cancelled already, do not enter the service at all. Once it is entered, `leave` is certain to run.
    await trio.lowlevel.checkpoint_if_cancelled()
    async with AsyncExitStack() as stack:
        await home.run(context.run, enter)
        stack.push_async_exit(leave)
        await stay()
