"""The checks and the retries for a ``scatter`` that calls a function of the application instead of a stub's method.

In this file, the *job* is what was passed to ``scatter``: a function or a method. Both the Trio ``scatter`` and the
blocking ``scatter`` use this code, so nothing here waits.

A function is repeated after ``Unavailable``, ``NoWorkers`` and a refusal under overload, also inside an exception
group, but not after ``DeadlineExceeded`` or a declared error. With ``return_errors``, only an ``RpcNetError`` is a
result; any other exception, or a group, ends the iteration. The window of a function starts with 64 items, however
large they are, because its workers are only known after the first calls. That window ignores timeouts.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from random import Random
from typing import Any

from rpcnet._clients.stubs import RemoteMethod
from rpcnet._core.balancing.resilience import RetryBudget, RetryPolicy, may_retry
from rpcnet.errors import ConfigError, NoWorkers
from rpcnet.selectors import Selector
from rpcnet.services import is_rpc_method


def without_arguments(job: object) -> Any:
    """Return the function inside a ``functools.partial``; anything else is returned unchanged."""
    return job.func if isinstance(job, partial) and not isinstance(job, RemoteMethod) else job


def is_function(job: object) -> bool:
    """Return whether a job is the application's own function, and not a method of an async stub or of a service."""
    inner = without_arguments(job)
    return callable(inner) and not isinstance(inner, RemoteMethod) and not is_rpc_method(inner)


def name_of(job: object) -> str:
    """Return the name of a function, without the arguments that its repr may show."""
    inner = without_arguments(job)
    return getattr(inner, "__qualname__", type(inner).__name__)


def check_no_retry(retry: object) -> None:
    """Raise ``ConfigError`` if ``retry=`` was passed for a stub's method."""
    if retry is not None:
        raise ConfigError("retry= repeats a function; the calls of a stub's method follow the retry= of their client")


class ScatteredFunction:
    """A function with its retry policy. All items share one retry budget.

    Raises:
        ConfigError: an argument of ``scatter`` is invalid for a function.
    """

    def __init__(self, function: Callable[[Any], Any], where: str | Selector, retry: object) -> None:
        self.call: Callable[[Any], Any] = function
        self.name: str = name_of(function)
        if Selector.parse(where).terms:
            raise ConfigError(f"where = {str(where)!r}: {self.name} is a function; pass the selector to its stubs")
        if not (retry is None or isinstance(retry, RetryPolicy)):
            raise ConfigError(f"retry = {retry!r:.100}: must be a RetryPolicy or None")
        self._policy = retry or RetryPolicy(max_attempts=1)
        self.budget: RetryBudget = RetryBudget(self._policy)
        self._rng = Random(0)

    def backoff(self, error: Exception, failures: int) -> float | None:
        """Return the seconds to wait before an item that has failed so often is repeated; None to report the error."""
        if failures < self._policy.max_attempts and _is_transient(error) and self.budget.withdraw():
            return self._rng.random() * self._policy.backoff(failures)
        return None


def _is_transient(error: Exception) -> bool:
    """Return whether an error of the function may go away if the function runs again."""
    if isinstance(error, ExceptionGroup):  # the function makes its calls in a task group
        return all(map(_is_transient, error.exceptions))
    return isinstance(error, NoWorkers) or may_retry(error, idempotent=True)
