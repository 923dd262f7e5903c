"""The places where OpenTelemetry and Sentry attach to all nodes and clients of a process.

The extensions set them, so that no lower layer imports either library.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from contextvars import ContextVar
from logging import LogRecord
from pathlib import Path
from typing import Any, Protocol, TypeAlias

import attrs

from .middleware import Middleware

Layers: TypeAlias = tuple[Middleware[Any], ...]


@attrs.define(eq=False)
class Instruments:
    """What the extensions have attached."""

    middleware: Callable[[Sequence[Middleware[Any]]], Layers] = tuple
    """Returns the middleware of a new client or service, given that of the application."""
    forwarding_middleware: Callable[[Sequence[Middleware[Any]]], Layers] = tuple
    """The same for a node's side of the methods of its worker processes."""
    report: Callable[[LogRecord], object] | None = None
    """Gets the failure of a handler if the logger for it is disabled."""


instruments = Instruments()


class BatchTracer(Protocol):
    """Creates the spans of batches."""

    def __call__(self, method: str, size: int, spans: Sequence[Any], /) -> AbstractContextManager[object]:
        """Return the block in which a batch runs, given the spans of its calls."""


served_span: ContextVar[tuple[BatchTracer, object] | None] = ContextVar("rpcnet served span", default=None)
"""The tracer and the span of the call that is being served; None if it is not traced."""


def auto_instrumentation_path() -> str | None:
    """Return the entry of ``PYTHONPATH`` with which ``opentelemetry-instrument`` has started this process, or None."""
    directory = Path(getattr(sys.modules.get("sitecustomize"), "__file__", None) or "").parent
    is_theirs = directory.parts[-3:] == ("opentelemetry", "instrumentation", "auto_instrumentation")
    return str(directory) if is_theirs else None
