"""The dashboard: the cluster as a node sees it, live in a browser.

The data flows through the files of this package in this order:

* ``watcher.py`` polls the built-in service ``Admin`` of the nodes.
* ``figures.py`` turns the counters of calls into rates, and ``services.py`` turns these into tables.
* ``board.py`` holds everything that is shown, and computes what each open page has not seen yet.
* ``web.py`` sends these differences to the browser, and ``server.py`` opens the port. The page is in ``assets/``.

The dashboard needs the optional packages of the extra ``dashboard``. They are only imported when it is started.
"""

from __future__ import annotations

import functools
from collections.abc import Awaitable, Callable

from rpcnet.errors import ConfigError

from .watcher import ClusterSource

__all__ = ["ClusterSource", "dashboard_task"]


def dashboard_task(bind: str) -> Callable[..., Awaitable[None]]:
    """Check that a dashboard can be served, and return its task, for ``await nursery.start(task, source)``.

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
