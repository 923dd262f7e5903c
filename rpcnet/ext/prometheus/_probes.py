"""Liveness and readiness over HTTP, for Kubernetes and load balancers; the paths are those of Kubernetes itself."""

from __future__ import annotations

from collections.abc import Callable

from starlette.requests import Request
from starlette.responses import PlainTextResponse
from starlette.routing import Route

from rpcnet._builtin.health import HealthState
from rpcnet.errors import NotFound


def probe_routes(health: HealthState, has_started: Callable[[], bool]) -> list[Route]:
    """Return ``/livez`` and ``/readyz``, which answer 200 or 503.

    Args:
        health: the health of a node or a server.
        has_started: returns whether the node's ``async with`` block has been entered. Before that, it is not ready.
    """

    async def live(_: Request) -> PlainTextResponse:
        return PlainTextResponse("live\n") if health.is_live else PlainTextResponse("not live\n", 503)

    async def ready(request: Request) -> PlainTextResponse:
        if not has_started():
            return PlainTextResponse("starting\n", 503)
        try:
            status = health.status(request.query_params.get("service", ""))
        except NotFound:
            return PlainTextResponse("no such service\n", 404)
        if status.ready:
            return PlainTextResponse("ready\n")
        return PlainTextResponse("draining\n" if status.draining else "not ready\n", 503)

    return [Route("/livez", live), Route("/readyz", ready)]
