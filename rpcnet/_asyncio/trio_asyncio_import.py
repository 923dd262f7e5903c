"""Imports trio-asyncio, whose last release was written for Python 3.13, and adapts it to today's asyncio.

* Its import needs two classes that asyncio no longer has under their names. They exist only during the import.
* Its import replaces the loop policy and several functions of asyncio, for the whole process. That is undone, so the
  other loops of a program stay as they are.
* asyncio now runs a task only while the task's loop is the running loop of the thread. So a loop of trio-asyncio
  becomes the running loop for each step of the Trio tasks that run its callbacks.
* Since Python 3.15, a transport names the context in which the callbacks of its socket run.
* Its ``run_in_executor`` only accepts its own executor. Any other executor gets the method of asyncio's loops.
"""

from __future__ import annotations

import asyncio
import functools
import importlib
import sys
import threading
import types
import warnings
from collections.abc import Callable, Coroutine, Generator, Iterator
from contextlib import contextmanager
from contextvars import Context
from typing import Any

import outcome

_RUN_CALLBACKS = ("_main_loop", "_main_loop_exit", "_io_task")
"""The async methods of trio-asyncio's loop that run callbacks."""
_REPLACED = (
    "_get_running_loop",
    "current_task",
    "get_event_loop",
    "get_event_loop_policy",
    "get_running_loop",
    "new_event_loop",
    "set_event_loop",
    "set_event_loop_policy",
)
"""The functions of asyncio that trio-asyncio replaces."""

_Method = Callable[..., Coroutine[Any, Any, Any]]
_importing = threading.Lock()
"""Keeps the Trio run of another thread from using the module before it is adapted."""


def import_trio_asyncio() -> Any:
    """Return the module ``trio_asyncio``.

    Raises:
        ImportError: it is not installed.
    """
    with _importing:
        if sys.modules.get("trio_asyncio") is None:
            with _former_asyncio():
                module = importlib.import_module("trio_asyncio")
            _adapt_loops(module)
        return sys.modules["trio_asyncio"]


def _adapt_loops(trio_asyncio: Any) -> None:
    """Replace the methods of trio-asyncio's loops that need it."""
    loop_class = trio_asyncio.BaseTrioEventLoop
    for name in _RUN_CALLBACKS:
        setattr(loop_class, name, _in_running_loop(getattr(loop_class, name)))
    for name in ("_add_reader", "_add_writer"):
        setattr(loop_class, name, _with_context(getattr(loop_class, name)))
    run_in_trio_thread = loop_class.run_in_executor

    def run_in_executor(loop: asyncio.BaseEventLoop, executor: Any, func: Callable[..., Any], *args: object) -> Any:
        if executor is None or isinstance(executor, trio_asyncio.TrioExecutor):
            return run_in_trio_thread(loop, executor, func, *args)
        return asyncio.BaseEventLoop.run_in_executor(loop, executor, func, *args)

    loop_class.run_in_executor = run_in_executor


@contextmanager
def _former_asyncio() -> Iterator[None]:
    """Give asyncio its former names for a block, and then undo what the block has replaced."""
    package = vars(asyncio)
    events = vars(asyncio.events)
    namespaces = (package, events, vars(asyncio.tasks))
    originals = [(names, name, names[name]) for names in namespaces for name in _REPLACED if name in names]
    policy = events["_event_loop_policy"]
    events["BaseDefaultEventLoopPolicy"] = events["_BaseDefaultEventLoopPolicy"]
    package["AbstractChildWatcher"] = object  # The loop waits for child processes without its subclass.
    try:
        with warnings.catch_warnings(action="ignore", category=DeprecationWarning):  # about policies
            yield
    finally:
        del events["BaseDefaultEventLoopPolicy"], package["AbstractChildWatcher"]
        events["_event_loop_policy"] = policy
        for names, name, original in originals:
            names[name] = original


def _with_context(add: Callable[..., Any]) -> Callable[..., Any]:
    """Return a method that adds the callback of a socket like the given one, but also takes the callback's context."""

    def adapted(loop: asyncio.AbstractEventLoop, fd: int, *call: object, context: Context | None = None) -> Any:
        return add(loop, fd, *call) if context is None else add(loop, fd, context.run, *call)

    return adapted


def _in_running_loop(method: _Method) -> _Method:
    """Return a method that behaves like the given one, but whose loop is the running loop while it is not suspended."""

    @functools.wraps(method)
    async def adapted(loop: asyncio.AbstractEventLoop, /, *args: object, **kwargs: object) -> Any:
        return await _run_steps(loop, method(loop, *args, **kwargs))

    return adapted


@types.coroutine
def _run_steps(loop: asyncio.AbstractEventLoop, coroutine: Coroutine[Any, Any, Any]) -> Generator[Any, Any, Any]:
    """Await a coroutine of Trio, and make the loop the running loop from each of its resumptions to the next wait."""
    resumption: outcome.Outcome[Any] = outcome.Value(None)
    while True:
        outer = asyncio._get_running_loop()  # noqa: SLF001 - documented, in spite of its name
        asyncio._set_running_loop(loop)  # noqa: SLF001 - as above
        try:
            request: object = resumption.send(coroutine)  # type: ignore[arg-type]  # A coroutine has `send` and `throw` too.
        except StopIteration as end:
            return end.value
        finally:
            asyncio._set_running_loop(outer)  # noqa: SLF001 - as above
        try:
            resumption = outcome.Value((yield request))
        except BaseException as error:  # noqa: BLE001 - passed on to the coroutine
            resumption = outcome.Error(error)
