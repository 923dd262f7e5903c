"""The context variables that an application sets when it starts, and that its handlers therefore see.

The rules of this file:

* If rpcnet runs the process, as with ``rpcnet run`` and in worker processes, these are all that were set while the
  application was imported and its services were created and entered.
* A program may open a node anywhere, even while it serves a request. Then they are only the settings of ``decimal`` and
  numpy, which decide results.
* The context of ``decimal`` is changed in place, so each call gets a copy. That costs nothing while it is the default.
"""

from __future__ import annotations

import decimal
from collections.abc import Callable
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


app_context: ContextVar[AppContext | None] = ContextVar("rpcnet application context", default=None)
"""That of the server to which the current task belongs."""


def note_app_context() -> None:
    """Let handlers see what the code that has just started a service has set."""
    if (found := app_context.get()) is not None:
        found.note()


def copier_of(base: Context) -> Callable[[], Context]:
    """Return a function that copies a context for one call."""
    changing = [(variable, value) for variable, value in base.items() if isinstance(value, decimal.Context)]

    def copy() -> Context:
        context = base.copy()
        for variable, value in changing:
            context.run(variable.set, value.copy())
        return context

    return copy if changing else base.copy


def _settings(context: decimal.Context) -> tuple[object, ...]:
    traps = dict(context.traps)
    return context.prec, context.rounding, context.Emin, context.Emax, context.capitals, context.clamp, traps
