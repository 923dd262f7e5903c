"""Decides in which threads the services of a worker process live.

The rules of this file:

* A *plain* service has no async method, and no ``__aenter__``. With ``concurrency=1`` it has a *home*: one thread for
  its constructor, ``__enter__``, its calls and ``__exit__``.
* If all services are plain, the first home is the main thread, and the event loop runs in another one. Otherwise the
  event loop keeps the main thread, because async code may need signals too.
* What a factory returns is unknown until the loop runs, so all services that have been declared count.
* All other code of the application's start runs in the main thread, wherever the loop is.
"""

from __future__ import annotations

import inspect
import threading
from collections.abc import Callable, Sequence
from contextlib import AbstractAsyncContextManager
from contextvars import copy_context
from typing import TypeVar

from outcome import Outcome, capture

from rpcnet._services.definitions import declared_services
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
        main = self._main = HomeThread()
        outcomes: list[Outcome[T]] = []

        def run() -> None:
            outcomes.append(capture(run_loop))
            if main.is_busy:
                on_stuck(outcomes[0])
            main.stop()

        threading.Thread(target=copy_context().run, args=(run,), name="rpcnet event loop", daemon=True).start()
        main.serve()
        return outcomes.pop().unwrap()

    def in_main_thread(self, function: Callable[[], T]) -> T:
        """Call a function of the application's start."""
        return function() if self._main is None else self._main.call_blocking(function)

    def create(self, maker: object, call: Callable[[], T]) -> T:
        """Call a service class in its future home, or a factory in the main thread."""
        if not (isinstance(maker, type) and _needs_home(maker)):
            return self.in_main_thread(call)
        home = self._free_home(maker)
        service = home.call_blocking(call)
        self._homes[id(service)] = home
        return service

    def home_of(self, service: object) -> HomeThread | None:
        """Return the home of a service object; None if it needs none."""
        if id(service) not in self._homes and _needs_home(service):  # from a factory, or from the import
            self._homes[id(service)] = self._free_home(type(service))
        return self._homes.get(id(service))

    def _free_home(self, cls: type) -> HomeThread:
        """Return a thread of its own for a service, which may call another one in the same process."""
        if self._main is not None and self._main not in self._homes.values():
            return self._main
        home = HomeThread()
        home.start(f"rpcnet {cls.__name__}")
        return home


def wants_main_thread(application: object) -> bool:
    """Return whether a service, its class, a sequence of these or a factory should get the main thread."""
    services = (
        list(application) if isinstance(application, Sequence) and not _is_service(application) else [application]
    )
    if callable(application) and not (_is_service(application) or inspect.iscoroutinefunction(application)):
        services = [cls for cls in declared_services if not definition_of(cls).is_builtin]
    return all(_is_service(each) and _is_plain(each) for each in services) and any(map(_needs_home, services))


def _is_service(found: object) -> bool:
    return hasattr(found, "__rpcnet_service__")


def _is_plain(service: object) -> bool:
    cls = service if isinstance(service, type) else type(service)
    kinds = {method.kind for method in definition_of(service).methods.values()}
    return kinds <= {Kind.THREAD} and not issubclass(cls, AbstractAsyncContextManager)


def _needs_home(service: object) -> bool:
    return definition_of(service).concurrency == 1 and _is_plain(service)
