"""Finds the environment that a node runs in: the real machine, unless a simulation has replaced it.

An :class:`Environment` provides sockets, DNS, files and randomness; see ``ports.py``. A simulation sets an environment
for the whole Trio run, so that nodes need no argument for it. It also sets a separate environment for the tasks of each
simulated host, which takes precedence.
"""

from __future__ import annotations

from contextvars import Context, ContextVar

import trio

from rpcnet._net.udp.udp import RealEnvironment
from rpcnet._util.app_context import app_context
from rpcnet._util.concurrency.threads import set_thread_runner
from rpcnet._util.context import logged_as, own_node

from .ports import Environment

_REAL: Environment = RealEnvironment()
_environment: trio.lowlevel.RunVar[Environment] = trio.lowlevel.RunVar("rpcnet environment", _REAL)  # Of the run.
_here: ContextVar[Environment] = ContextVar("rpcnet environment")  # Of the current task, if it has its own.


def current_environment() -> Environment:
    """Return this task's own environment if it has one, or else the environment of this Trio run."""
    try:
        return _here.get()
    except LookupError:
        return _environment.get()


def is_simulated() -> bool:
    """Return whether this task runs in a simulation."""
    # An environment that an application has written may lack the attribute.
    return getattr(current_environment(), "is_simulated", False)


def environment_of_run() -> Environment:
    """Return the environment of this Trio run, even if this task has its own."""
    return _environment.get()


def clean_context() -> Context:
    """Return a context for work that must not inherit the context variables of the current task.

    Only these are carried over: the name under which the task logs, its node, its own environment if it has one, and
    the variables that the application has set when it started (``app_context``).
    """
    context = Context()
    context.run(logged_as.set, logged_as.get())
    app_variables = app_context.get()
    if app_variables is not None:
        context.run(app_variables.apply)
    context.run(own_node.set, own_node.get())
    here = _here.get(None)
    if here is not None:
        context.run(_here.set, here)
    return context


def set_environment(environment: Environment) -> None:
    """Use ``environment`` for every node that is created in this Trio run from now on."""
    _environment.set(environment)
    set_thread_runner(environment.run_in_thread)


def set_environment_here(environment: Environment) -> None:
    """Use ``environment`` for every node that is entered in this task, or in tasks that it starts from now on."""
    _here.set(environment)
