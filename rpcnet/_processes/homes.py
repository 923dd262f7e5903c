"""Decides in which threads the services of a worker process live.

The rules of this file:

* The application's start always runs in the main thread, because it may set signal handlers: the import, a factory and
  all constructors.
* A *plain* service has no async handler, and no ``__aenter__``. With ``concurrency=1`` it has a *home*: one thread for
  ``__enter__``, its calls and ``__exit__``.
* The event loop keeps the main thread if it runs code of the application, which may need signals too, or an object of
  the start that belongs to its thread. Otherwise the first home is the main thread, and the loop runs in another one.
* What a factory returns is unknown until the loop runs, so all services that have been declared count.
* The main thread gets the stack that the application has chosen for threads, because it runs handlers in their place.
* A thread is a daemon if the one that creates it is. Handlers run in daemons everywhere else, so the main thread
  pretends to be one for them. Otherwise an endless thread of a job would keep the process from exiting.
"""

from __future__ import annotations

import inspect
import sys
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractAsyncContextManager, contextmanager, suppress
from contextvars import copy_context
from typing import TypeVar

from outcome import Outcome, capture

from rpcnet._services.definitions import declared_services
from rpcnet._services.loaded import loaders_of
from rpcnet._util.home_thread import HomeThread
from rpcnet.service import Kind, definition_of

T = TypeVar("T")


class Homes:
    """The home threads of one worker process."""

    def __init__(self) -> None:
        self._main: HomeThread | None = None
        """None while the event loop runs in the main thread."""
        self._homes: dict[int, HomeThread] = {}
        """By the ``id()`` of the service object."""

    def run_loop_aside(self, run_loop: Callable[[], T], on_stuck: Callable[[Outcome[T]], object]) -> T:
        """Run the event loop in a new thread, and serve as a home in this one, the main thread, until it has ended.

        Args:
            run_loop: runs the event loop.
            on_stuck: gets its outcome, in its thread, if it has abandoned a handler that keeps this one from returning.
        """
        main = self._main = HomeThread(is_main=True)
        outcomes: list[Outcome[T]] = []

        def run() -> None:
            outcomes.append(capture(run_loop))
            if main.is_busy:
                on_stuck(outcomes[0])
            main.stop()

        threading.Thread(target=copy_context().run, args=(run,), name="rpcnet event loop", daemon=True).start()
        with _main_thread_as(daemon=True):
            main.serve()
        return outcomes.pop().unwrap()

    def in_main_thread(self, function: Callable[[], T]) -> T:
        """Call a function of the application's start."""
        return function() if self._main is None else self._main.call_blocking(_main_thread_as(daemon=False)(function))

    def widen_main_stack(self) -> None:
        """Apply ``threading.stack_size`` to the main thread if that is a home. Linux lets its stack grow on demand."""
        if sys.platform == "linux" and self._main is not None:
            import resource  # noqa: PLC0415 - not on Windows

            threading.stack_size(size := threading.stack_size())  # reading it resets it
            soft, hard = resource.getrlimit(resource.RLIMIT_STACK)
            if soft != resource.RLIM_INFINITY and soft < size:
                allowed = size if hard == resource.RLIM_INFINITY else min(size, hard)
                with suppress(OSError, ValueError):  # a sandbox may forbid it
                    resource.setrlimit(resource.RLIMIT_STACK, (allowed, hard))

    def home_of(self, service: object) -> HomeThread | None:
        """Return the home of a service object; None if it needs none."""
        if id(service) not in self._homes and _needs_home(service):
            self._homes[id(service)] = self._free_home(type(service))
        return self._homes.get(id(service))

    def _free_home(self, cls: type) -> HomeThread:
        """Return a thread of its own for a service, which may call another one in the same process."""
        if self._main is not None and self._main not in self._homes.values():
            return self._main
        home = HomeThread()
        home.start(f"rpcnet {cls.__name__}")
        return home


@contextmanager
def _main_thread_as(*, daemon: bool) -> Iterator[None]:
    """Set the default for the threads that the main thread creates. The public setter refuses a running thread."""
    variables = vars(threading.main_thread())
    before, variables["_daemonic"] = threading.main_thread().daemon, daemon
    try:
        yield
    finally:
        variables["_daemonic"] = before


def wants_main_thread(application: object) -> bool:
    """Return whether a service, its class, a sequence of these or a factory should get the main thread."""
    services = (
        list(application) if isinstance(application, Sequence) and not _is_service(application) else [application]
    )
    if callable(application) and not (_is_service(application) or inspect.iscoroutinefunction(application)):
        services = [cls for cls in declared_services if not definition_of(cls).is_builtin]
    return all(_is_service(each) and not _needs_loop(each) for each in services) and any(map(_needs_home, services))


def _is_service(found: object) -> bool:
    return hasattr(found, "__rpcnet_service__")


def _class_of(service: object) -> type:
    return service if isinstance(service, type) else type(service)


def _is_plain(service: object) -> bool:
    kinds = {method.kind for method in definition_of(service).methods.values()}
    return kinds <= {Kind.THREAD} and not issubclass(_class_of(service), AbstractAsyncContextManager)


def _needs_loop(service: object) -> bool:
    """Return whether the event loop runs any method of a service."""
    return (
        not _is_plain(service)
        or any(method.kind is not Kind.THREAD for method in definition_of(service).periodic.values())
        or any(loader.is_async for loader in loaders_of(_class_of(service)))
    )


def _needs_home(service: object) -> bool:
    return definition_of(service).concurrency == 1 and _is_plain(service)
