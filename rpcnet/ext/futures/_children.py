"""Fails a task that sends one of the script's functions or classes to a child process that lacks it.

A child of ``multiprocessing`` only has these definitions if it is forked. Any other child would die while it loads one.
Its work would then be lost, and ``Pool.map`` would wait for the result forever.

Forking by default would avoid the error. But only the user knows whether the task's libraries survive a fork.
"""

from __future__ import annotations

import pickle
import sys
from collections.abc import Callable, Iterable
from concurrent.futures.process import _SafeQueue
from contextlib import suppress
from contextvars import ContextVar
from functools import wraps
from inspect import signature
from multiprocessing.context import get_spawning_popen
from multiprocessing.pool import Pool
from multiprocessing.queues import Queue
from pickle import PicklingError
from typing import Any

from ._script.scopes import MAIN

_NOT_IMPORTABLE = (
    "a process that a task starts cannot import {}, because the script defines it; move it to a module, "
    'or fork the process: call multiprocessing.set_start_method("fork") at the top of the script'
)
_is_sending_to_unforked_pool = ContextVar("is_sending_to_unforked_pool", default=False)
_is_sending_to_unforked_executor = ContextVar("is_sending_to_unforked_executor", default=False)
refusals: set[str] = set()
"""The errors for the work that the current task or the initializer could not send to a pool.

A pool only raises an error when the result is read, and a task need not read it. So the task also fails when it
returns.
"""


def refuse_definitions_that_children_lack() -> None:
    """Fail a task that pickles one of the script's definitions for a new child or a pool that is not forked.

    Other pickles pass, because the reader of a queue or a pipe is unknown, and may be the script's own manager.
    """
    script = vars(sys.modules[MAIN])
    # `pickle` looks a definition up before it writes its name. cloudpickle and dill send its code, without a lookup.
    find = script["__getattr__"]

    def find_unless_receiver_lacks_it(name: str) -> object:
        definition = find(name)
        if _is_sending_to_unforked_pool.get():
            refusals.add(_NOT_IMPORTABLE.format(name))
            raise PicklingError(_NOT_IMPORTABLE.format(name))
        # An error in this thread could hang the executor's `shutdown(cancel_futures=True)`. The child dies instead,
        # and the executor notices that.
        if _is_sending_to_unforked_executor.get():
            refusals.add(_NOT_IMPORTABLE.format(name))
        # `multiprocessing` only sets this while it pickles a new child, and it never pickles a forked child.
        if get_spawning_popen() is not None:
            raise PicklingError(_NOT_IMPORTABLE.format(name))
        return definition

    script["__getattr__"] = find_unless_receiver_lacks_it
    _mark_sending_to_unforked_pools()
    for method in ("apply_async", "map_async", "starmap_async"):
        _check_function_early(method)
    _mark_sending_to_unforked_executors()


def _mark_sending_to_unforked_pools() -> None:
    """Wrap the function of the thread in which each ``Pool`` pickles and sends its work."""
    handle_tasks = Pool._handle_tasks  # type: ignore[attr-defined]  # noqa: SLF001

    def handle_marked_tasks(queue: Any, put: Callable[[Any], None], results: Any, children: Any, cache: Any) -> None:
        is_unforked = _are_unforked(children)

        # Only `put` is marked, because the thread also runs the user's iterator, which may load pickles of its own.
        def marked_put(work: object) -> None:
            with _is_sending_to_unforked_pool.set(is_unforked):
                put(work)

        handle_tasks(queue, marked_put, results, children, cache)

    Pool._handle_tasks = staticmethod(handle_marked_tasks)  # type: ignore[attr-defined]  # noqa: SLF001


def _are_unforked(children: Iterable[object]) -> bool:
    """Return whether the children of a ``Pool`` are processes that were not forked."""
    # The children of a `ThreadPool` are threads, which have no `_popen`.
    launchers = [getattr(child, "_popen", None) for child in children]
    return any(getattr(launcher, "method", None) in ("spawn", "forkserver") for launcher in launchers)


def _check_function_early(method: str) -> None:
    """Let a method of ``Pool`` raise immediately if its function is refused, and it only has a ``callback``.

    The pool never calls the ``callback`` of work that it could not send. Without an ``error_callback``, a task that
    waits for that call would never end.
    """
    submit = getattr(Pool, method)
    parameters = signature(submit)

    @wraps(submit)
    def checked_submit(pool: Any, /, *args: Any, **kwargs: Any) -> Any:
        given = parameters.bind(pool, *args, **kwargs).arguments
        has_only_callback = given.get("callback") is not None and given.get("error_callback") is None
        # A subclass may have another pickler.
        if has_only_callback and type(pool) is Pool and _are_unforked(vars(pool)["_pool"]):
            # The pool reports other errors itself. Its own pickler would duplicate descriptors for a receiver.
            with _is_sending_to_unforked_pool.set(True), suppress(Exception):
                pickle.dumps(given["func"])
            if refusals:
                raise PicklingError(min(refusals))
        return submit(pool, *args, **kwargs)

    setattr(Pool, method, checked_submit)


def _mark_sending_to_unforked_executors() -> None:
    """Wrap the function of the thread in which each ``ProcessPoolExecutor`` pickles and sends its work."""
    feed = Queue._feed  # type: ignore[attr-defined]  # noqa: SLF001

    # Every `multiprocessing.Queue` has such a thread. An executor's thread reports errors to a `_SafeQueue`.
    def marked_feed(*args: Any) -> None:
        *_, on_error, semaphore = args
        is_of_executor = isinstance(getattr(on_error, "__self__", None), _SafeQueue)
        with _is_sending_to_unforked_executor.set(is_of_executor and not semaphore._is_fork_ctx):  # noqa: SLF001
            feed(*args)

    Queue._feed = staticmethod(marked_feed)  # type: ignore[attr-defined]  # noqa: SLF001
