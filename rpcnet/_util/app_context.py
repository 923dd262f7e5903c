"""Passes the context variables that an application sets at its start on to its handlers.

Handlers run in a clean context, so that they inherit nothing from the place where the node was opened. But an
application that sets the precision of ``decimal`` at its start expects that in its handlers too. So such variables
reach a handler in three steps:

1. ``AppContext.note`` records them when the server starts, and again after each service has been entered.
2. ``AppContext.apply`` sets them in a clean context, such as the *base* context of all handlers.
3. ``copier_of(base)`` returns the function that copies the base context for each call.

The rules of this file:

* If rpcnet runs the process, as with ``rpcnet run`` and in worker processes, handlers get all variables that were set
  while the application was imported, and while its services were created and entered.
* Any other program may open a node anywhere, even while it serves a request. Handlers then only get the settings of
  ``decimal`` and numpy, because these affect results.
* The context of ``decimal`` is mutable, so each call gets a copy. That costs nothing as long as it is the default.
* The scopes of Sentry, the error reporter, are mutable too. So each call gets *forks* of them, which are copies, with a
  trace of its own. So does each run of a ``@batched`` or ``@loaded`` method. That costs nothing without Sentry.
"""

from __future__ import annotations

import decimal
import sys
from collections.abc import Callable, Iterator
from contextvars import Context, ContextVar, copy_context
from typing import Any

_OF_RUNNERS = ("rpcnet ", "current_async_library_cvar", "trio_aio_loop")
"""The prefixes of the variables that belong to a task or an event loop, and not to the application."""


class AppContext:
    """The variables of one server.

    Args:
        takes_all: whether rpcnet runs the process, so that all variables are passed on.
    """

    def __init__(self, *, takes_all: bool) -> None:
        self._takes_all = takes_all
        self._noted: dict[ContextVar[Any], list[object]] = {}
        """The values that each variable has had, the current one last."""

    def note(self) -> None:
        """Note the values of the current context.

        Several tasks and threads call this, each with its own context. One of them may still have an inherited value
        that another has replaced since. So a value that was noted before is skipped, and the newer value stays.
        """
        for variable, value in copy_context().items():
            is_numeric = isinstance(value, decimal.Context) or variable.name.startswith("numpy.")
            is_passed_on = is_numeric or (self._takes_all and not variable.name.startswith(_OF_RUNNERS))
            if is_passed_on:
                values = self._noted.setdefault(variable, [])
                if not any(value is earlier for earlier in values):
                    values.append(value)

    def apply(self) -> None:
        """Set the variables in the current context."""
        app_context.set(self)
        for variable, (*_, value) in list(self._noted.items()):  # the latest value of each variable
            if not isinstance(value, decimal.Context):
                variable.set(value)
            elif _settings(value) != _settings(decimal.DefaultContext):
                # A default `decimal` context stays unset, so that calls need not copy it.
                variable.set(value.copy())
        _fork_sentry_scopes()


app_context: ContextVar[AppContext | None] = ContextVar("rpcnet application context", default=None)
"""The variables of the server to which the current task belongs."""


def note_app_context() -> None:
    """Let handlers see what the code that has just started a service has set."""
    if (current := app_context.get()) is not None:
        current.note()


def copier_of(base: Context) -> Callable[[], Context]:
    """Return a function that copies a context for one call, with copies of its mutable values."""
    copiers = list(_sentry_copiers(base))
    copiers += [(variable, decimal.Context.copy) for variable in base if isinstance(base[variable], decimal.Context)]
    # The server's own tasks keep changing the values in `base`, so take a snapshot now, and copy that for each call.
    snapshots = [(variable, copier(base[variable]), copier) for variable, copier in copiers]

    def set_copies() -> None:
        for variable, snapshot, copier in snapshots:
            variable.set(copier(snapshot))

    def copy() -> Context:
        context = base.copy()
        context.run(set_copies)
        return context

    return copy if snapshots else base.copy


def _sentry() -> Any:
    """Return Sentry's SDK if the application has imported version 2 or newer, or else None."""
    sentry = sys.modules.get("sentry_sdk")
    return sentry if hasattr(sentry, "is_initialized") else None


def _fork_sentry_scopes() -> None:
    """Give the current context its own copies of Sentry's scopes."""
    if (sentry := _sentry()) is not None and sentry.is_initialized():
        # These getters create the scopes if they are missing. If a handler's thread created them later, the code that
        # logs the handler's error would not see them.
        sentry.Scope.get_isolation_scope()
        sentry.Scope.get_current_scope()
    for variable, copier in _sentry_copiers(copy_context()):
        variable.set(copier(variable.get()))


def _sentry_copiers(context: Context) -> Iterator[tuple[ContextVar[Any], Callable[[Any], object]]]:
    """Yield the variables that have one of Sentry's scopes, each with the function that copies it."""
    if (sentry := _sentry()) is not None:
        for variable, value in context.items():
            if isinstance(value, sentry.Scope):
                if variable.name == "isolation_scope":
                    yield variable, _fork_with_new_trace
                else:
                    yield variable, sentry.Scope.fork


def _fork_with_new_trace(scope: Any) -> object:
    forked = scope.fork()
    forked.set_new_propagation_context()
    return forked


def _settings(context: decimal.Context) -> tuple[object, ...]:
    """Return the settings of a ``decimal`` context, without the flags that calculations set."""
    traps = dict(context.traps)
    return context.prec, context.rounding, context.Emin, context.Emax, context.capitals, context.clamp, traps
