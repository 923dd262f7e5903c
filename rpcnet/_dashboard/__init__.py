"""The dashboard: the cluster as a node sees it, live in a browser.

The rule of this file: nothing of the extra ``dashboard`` is imported until a dashboard is started.
"""

from __future__ import annotations

import functools
from collections.abc import Awaitable, Callable

from rpcnet.errors import ConfigError

from .watcher import ClusterSource

__all__ = ["ClusterSource", "dashboard_task"]


def dashboard_task(bind: str) -> Callable[..., Awaitable[None]]:
    """Check that a dashboard can be served, and return the task: ``await nursery.start(serve, source)``.

    Args:
        bind: ``"host:port"``; port 0 picks a free one.

    Raises:
        ConfigError: the address is invalid, other machines can reach it and there is no token, or the extra is missing.
    """
    try:
        from .server import check_dashboard, serve_dashboard  # noqa: PLC0415 - an extra
    except ModuleNotFoundError as error:
        raise ConfigError(f"the dashboard needs {error.name}: pip install h11 starlette") from None
    return functools.partial(serve_dashboard, bind, check_dashboard(bind))
