"""The places where OpenTelemetry and Sentry attach to all nodes and clients of a process.

The extensions for these libraries set the fields of the global ``instruments``. Nodes and clients only read those
fields, so no layer below the extensions has to import either library.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from contextvars import ContextVar
from logging import LogRecord
from pathlib import Path
from typing import Any, Protocol, TypeAlias

import msgspec

from .middleware import Middleware

Layers: TypeAlias = tuple[Middleware[Any], ...]


class Instruments(msgspec.Struct, eq=False):
    """What the extensions have attached."""

    middleware: Callable[[Sequence[Middleware[Any]]], Layers] = tuple
    """Takes the application's middleware for a new client or service, and returns the middleware to use instead.

    An extension adds its own middleware in this way. The default, ``tuple``, adds nothing.
    """
    forwarding_middleware: Callable[[Sequence[Middleware[Any]]], Layers] = tuple
    """Like ``middleware``, for the calls that a node only forwards to its worker processes."""
    report: Callable[[LogRecord], object] | None = None
    """Receives the log record of a handler's failure if the logger is disabled, so that the failure is not lost."""


instruments = Instruments()


class BatchTracer(Protocol):
    """Creates the tracing span for a *batch*: several calls of a method with ``@batched`` that run together."""

    def __call__(self, method: str, size: int, spans: Sequence[Any], /) -> AbstractContextManager[object]:
        """Return the context manager in which a batch runs, given the spans of the calls in the batch."""


served_span: ContextVar[tuple[BatchTracer, object] | None] = ContextVar("rpcnet served span", default=None)
"""The tracer and the span of the call that is being served; None if it is not traced."""


def auto_instrumentation_path() -> str | None:
    """Return the entry of ``PYTHONPATH`` with which ``opentelemetry-instrument`` has started this process, or None."""
    # That command adds a directory with a `sitecustomize.py` to the path, which Python imports when it starts.
    directory = Path(getattr(sys.modules.get("sitecustomize"), "__file__", None) or "").parent
    is_opentelemetry = directory.parts[-3:] == ("opentelemetry", "instrumentation", "auto_instrumentation")
    return str(directory) if is_opentelemetry else None
