"""The context variables that an application sets when it starts, and that its handlers therefore see.

The rules of this file:

* If rpcnet runs the process, as with ``rpcnet run`` and in worker processes, these are all that were set while the
  application was imported and its services were created and entered.
* A program may open a node anywhere, even while it serves a request. Then they are only the settings of ``decimal`` and
  numpy, which decide results.
* The context of ``decimal`` is changed in place, so each call gets a copy. That costs nothing while it is the default.
* Sentry's scopes are changed in place too, so each call, batch and load gets forks of them, with a trace of its own.
  That costs nothing in a program that does not import Sentry.
"""

from __future__ import annotations

import decimal
import sys
from collections.abc import Callable, Iterator
from contextvars import Context, ContextVar, copy_context
from typing import Any

_OF_RUNNERS = ("rpcnet ", "current_async_library_cvar", "trio_aio_loop")
"""How the names of variables begin that belong to a task, not to the application."""


class AppContext:
    """The variables of one server.

    Args:
        takes_all: whether rpcnet runs the process.
    """

    def __init__(self, *, takes_all: bool) -> None:
        self._takes_all = takes_all
        self._noted: dict[ContextVar[Any], list[object]] = {}
        """The values that each variable has had, the current one last."""

    def note(self) -> None:
        """Take the values of the current context, except those that it has only inherited from a noted one."""
        for variable, value in copy_context().items():
            is_numeric = isinstance(value, decimal.Context) or variable.name.startswith("numpy.")
            if is_numeric or (self._takes_all and not variable.name.startswith(_OF_RUNNERS)):
                values = self._noted.setdefault(variable, [])
                if not any(value is earlier for earlier in values):
                    values.append(value)

    def apply(self) -> None:
        """Set the variables in the current context."""
        app_context.set(self)
        for variable, (*_, value) in list(self._noted.items()):
            if not isinstance(value, decimal.Context):
                variable.set(value)
            elif _settings(value) != _settings(decimal.DefaultContext):
                variable.set(value.copy())
        _fork_sentry_scopes()


app_context: ContextVar[AppContext | None] = ContextVar("rpcnet application context", default=None)
"""That of the server to which the current task belongs."""


def note_app_context() -> None:
    """Let handlers see what the code that has just started a service has set."""
    if (found := app_context.get()) is not None:
        found.note()


def copier_of(base: Context) -> Callable[[], Context]:
    """Return a function that copies a context for one call."""
    copiers = list(_sentry_copiers(base))
    copiers += [(variable, decimal.Context.copy) for variable in base if isinstance(base[variable], decimal.Context)]
    # The tasks of the server go on changing the values in the base, so calls start from a copy.
    changing = [(variable, copier(base[variable]), copier) for variable, copier in copiers]

    def set_copies() -> None:
        for variable, value, copier in changing:
            variable.set(copier(value))

    def copy() -> Context:
        context = base.copy()
        context.run(set_copies)
        return context

    return copy if changing else base.copy


def _sentry() -> Any:
    """Return Sentry's SDK if the application has imported version 2 or newer, or else None."""
    sentry = sys.modules.get("sentry_sdk")
    return sentry if hasattr(sentry, "is_initialized") else None


def _fork_sentry_scopes() -> None:
    if (sentry := _sentry()) is not None and sentry.is_initialized():
        # Create missing scopes now. Created in a handler's thread, they would be unknown where its error is logged.
        sentry.Scope.get_isolation_scope()
        sentry.Scope.get_current_scope()
    for variable, copier in _sentry_copiers(copy_context()):
        variable.set(copier(variable.get()))


def _sentry_copiers(context: Context) -> Iterator[tuple[ContextVar[Any], Callable[[Any], object]]]:
    """Yield the variables that have one of Sentry's scopes, each with the function that copies it."""
    if (sentry := _sentry()) is not None:
        for variable, value in context.items():
            if isinstance(value, sentry.Scope):
                yield variable, _fork_with_new_trace if variable.name == "isolation_scope" else sentry.Scope.fork


def _fork_with_new_trace(scope: Any) -> object:
    forked = scope.fork()
    forked.set_new_propagation_context()
    return forked


def _settings(context: decimal.Context) -> tuple[object, ...]:
    traps = dict(context.traps)
    return context.prec, context.rounding, context.Emin, context.Emax, context.capitals, context.clamp, traps
