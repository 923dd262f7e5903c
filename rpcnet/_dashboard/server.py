"""Serves the dashboard over HTTP, at an address of its own.

The rules of this file:

* Without a token, the dashboard may only listen on a loopback address, so that other machines cannot reach it.
* An error in a running dashboard only causes a line in the log, because it must not affect the node that it shows.
"""

from __future__ import annotations

import logging

import trio

from rpcnet._core.addresses import check_setting, is_loopback, parse_address
from rpcnet._net.http import HttpListener
from rpcnet._net.variables import read_variable
from rpcnet._util.hidden import Hidden, hides_variables
from rpcnet.errors import ConfigError

from .watcher import ClusterSource, Watcher
from .web import application

TOKEN_VARIABLE = "RPCNET_DASHBOARD_TOKEN"  # noqa: S105 - the name of the variable
_SHORTEST_TOKEN = 16

log = logging.getLogger("rpcnet.dashboard")


@hides_variables
def check_dashboard(bind: str) -> Hidden[str | None]:
    """Check the address of a dashboard, and return its token from the environment; None if there is no token.

    Args:
        bind: the address to serve the dashboard at.

    Raises:
        ConfigError: the address is invalid, or other machines can reach it and the token is missing or too short.
    """
    check_setting("dashboard", bind, is_dialled=False)
    token = read_variable(TOKEN_VARIABLE)
    if token is None:
        if not is_loopback(parse_address(bind)[0]):
            raise ConfigError(f"dashboard = {bind!r}: others can reach this address: set {TOKEN_VARIABLE}")
    elif len(token) < _SHORTEST_TOKEN or not token.isascii() or not token.isprintable() or " " in token:
        raise ConfigError(f"{TOKEN_VARIABLE}: must be at least {_SHORTEST_TOKEN} printable ASCII characters, no spaces")
    return Hidden(token)


async def serve_dashboard(
    bind: str,
    token: Hidden[str | None],
    source: ClusterSource,
    *,
    task_status: trio.TaskStatus[str] = trio.TASK_STATUS_IGNORED,
) -> None:
    """Serve the dashboard until cancelled, and report its URL as soon as it is reachable.

    Args:
        bind: ``"host:port"``; port 0 picks a free one.
        token: the result of :func:`check_dashboard`.
        source: provides the data about the cluster.
        task_status: gets the URL.

    Raises:
        ConfigError: the address cannot be bound.
    """
    listener = await HttpListener.open("dashboard", bind)
    watcher = Watcher(source)
    try:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(watcher.run)
            nursery.start_soon(listener.serve, application(watcher, token.reveal()))
            task_status.started(listener.url)
    except Exception:
        log.exception("the dashboard at %s has stopped", bind)
