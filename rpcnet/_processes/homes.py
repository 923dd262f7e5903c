"""Decides in which threads the services of a worker process live.

Some objects only work in the thread that has created them, and signal handlers can only be set in the main thread.
So a simple service should find the same conditions as in a script. A service is *plain* if it has no async handler and
no ``__aenter__``. A plain service with ``concurrency=1`` gets a *home*: a single thread that runs its ``__enter__``,
all its calls and its ``__exit__``. If possible, the home is the main thread.

The rules of this file:

* The application's start always runs in the main thread, because it may set signal handlers. The start consists of
  the import, the factory and all constructors.
* If the event loop runs no code of the application, the first home is the main thread, and the loop runs in another
  thread. Otherwise the loop keeps the main thread, because that code may need signals too, or an object that the start
  has created in the main thread.
"""

from __future__ import annotations

import inspect
import sys
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractAsyncContextManager, contextmanager, suppress
from contextvars import copy_context

from outcome import Outcome, capture

from rpcnet._services.definitions import declared_services
from rpcnet._services.loaded import loaders_of
from rpcnet._util.concurrency.home_thread import HomeThread
from rpcnet.services import Kind, definition_of


class Homes:
    """The home threads of one worker process."""

    def __init__(self) -> None:
        self._main: HomeThread | None = None
        """The main thread as a home; None while the event loop runs in the main thread."""
        self._homes: dict[int, HomeThread] = {}
        """By the ``id()`` of the service object."""

    def run_loop_aside[T](self, run_loop: Callable[[], T], on_stuck: Callable[[Outcome[T]], object]) -> T:
        """Run the event loop in a new thread. Until the loop has ended, the calling main thread serves as a home.

        Args:
            run_loop: runs the event loop.
            on_stuck: is called if the loop has ended, but an abandoned handler keeps the main thread from returning.
                It gets the outcome of ``run_loop``, and runs in the loop's thread.
        """
        main = self._main = HomeThread(is_main=True)
        outcomes: list[Outcome[T]] = []

        def run() -> None:
            outcomes.append(capture(run_loop))
            if main.is_busy:
                on_stuck(outcomes[0])
            main.stop()

        threading.Thread(target=copy_context().run, args=(run,), name="rpcnet event loop", daemon=True).start()
        # A new thread is a daemon if its creator is a daemon. Everywhere else, handlers run in daemon threads, so the
        # main thread pretends to be one. Otherwise an endless thread of a handler would keep the process from exiting.
        with _main_thread_as(daemon=True):
            main.serve()
        return outcomes.pop().unwrap()

    def in_main_thread[T](self, function: Callable[[], T]) -> T:
        """Call a function of the application's start in the main thread, and return its result."""
        if self._main is None:
            return function()
        # Threads that the start creates are not daemons, as in a script.
        as_in_script = _main_thread_as(daemon=False)(function)
        return self._main.call_blocking(as_in_script)

    def widen_main_stack(self) -> None:
        """Apply the application's ``threading.stack_size`` to the main thread, if that thread is a home.

        The main thread then runs handlers that would otherwise run in threads with that stack size. On Linux, its stack
        grows on demand, so raising the limit is enough.
        """
        if sys.platform == "linux" and self._main is not None:
            import resource  # noqa: PLC0415 - not on Windows

            size = threading.stack_size()
            threading.stack_size(size)  # reading the size has reset it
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
        """Return a thread that is no other service's home, because services in one process may call each other."""
        if self._main is not None and self._main not in self._homes.values():
            return self._main
        home = HomeThread()
        home.start(f"rpcnet {cls.__name__}")
        return home


@contextmanager
def _main_thread_as(*, daemon: bool) -> Iterator[None]:
    """Set whether the threads that the main thread creates during the block are daemons by default.

    This writes a private attribute, because the public setter refuses a running thread.
    """
    variables = vars(threading.main_thread())
    before = threading.main_thread().daemon
    variables["_daemonic"] = daemon
    try:
        yield
    finally:
        variables["_daemonic"] = before


def wants_main_thread(application: object) -> bool:
    """Return whether the main thread should be a home, so that the event loop must run in another thread.

    Args:
        application: a service, its class, a sequence of services or classes, or a factory.
    """
    if _is_service(application):
        services = [application]
    elif callable(application) and not inspect.iscoroutinefunction(application):
        # The decision is needed before the factory is called, and the factory may return any declared service.
        services = [cls for cls in declared_services if not definition_of(cls).is_builtin]
    elif isinstance(application, Sequence):
        services = list(application)
    else:
        return False  # For example, an async factory runs in the event loop.
    loop_is_unused = all(_is_service(service) and not _needs_loop(service) for service in services)
    return loop_is_unused and any(map(_needs_home, services))


def _is_service(candidate: object) -> bool:
    return hasattr(candidate, "__rpcnet_service__")


def _class_of(service: object) -> type:
    return service if isinstance(service, type) else type(service)


def _is_plain(service: object) -> bool:
    """Return whether all handlers of a service run in threads, and the service has no ``__aenter__``."""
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
