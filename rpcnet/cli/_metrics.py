"""The HTTP endpoint of the option ``--metrics``. The extra ``prometheus`` is imported only if the option is used."""

from __future__ import annotations

import functools
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager

import rpcnet


@contextmanager
def needing_prometheus(setting: str) -> Iterator[None]:
    """Turn a failed import inside the block into a ``ConfigError`` that names the option and says what to install."""
    try:
        yield
    except ModuleNotFoundError as error:
        text = f"{setting} needs {error.name}: pip install prometheus-client h11 starlette"
        raise rpcnet.ConfigError(text) from None


@asynccontextmanager
async def metrics_endpoint(setting: str, bind: str) -> AsyncGenerator[Callable[..., Awaitable[None]]]:
    """Bind the address for Prometheus, and yield ``serve``, the async function that answers its requests.

    ``await nursery.start(serve, node)`` returns the URL. Binding is a separate step, so that a mistake in the address
    is found before a node has joined its cluster.

    Args:
        setting: the name of the option, for error messages.
        bind: ``"host:port"``, of TCP; port 0 picks a free one.

    Raises:
        ConfigError: the address is invalid or cannot be bound, or the extra is missing.
    """
    with needing_prometheus(setting):
        from rpcnet.ext.prometheus._exporter import HttpListener, serve_at  # noqa: PLC0415 - an extra
    listener = await HttpListener.open(setting, bind)
    try:
        yield functools.partial(serve_at, listener)
    finally:
        listener.close()
