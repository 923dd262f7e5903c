"""The gateway: HTTP and JSON on one side, the cluster on the other, in a single event loop."""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import socket
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass
from typing import Annotated, TypedDict

import attrs
import uvicorn
from fastapi import Depends, FastAPI, Header, HTTPException, Request
from fastapi.responses import StreamingResponse

import rpcnet
import rpcnet.ext.asyncio

from . import SEEDS
from .errors import add_error_handlers
from .worker import Factors, Numbers

PATIENCE = 10.0
"""Seconds within which a request is answered, whatever happens to the workers."""
WORKER_PATIENCE = 5.0
"""Seconds that a request waits if there is no worker."""


class State(TypedDict):
    """The state that lives as long as the application."""

    node: rpcnet.Node


def make_app(seeds: Sequence[str]) -> FastAPI:
    """Return the application.

    Args:
        seeds: some nodes of the cluster, which need not be running yet.
    """

    @contextlib.asynccontextmanager
    async def lifespan(_: FastAPI) -> AsyncIterator[State]:
        config = attrs.evolve(rpcnet.NodeConfig.local(), join="background")
        async with rpcnet.ext.asyncio.Node(seeds=seeds, config=config) as node:
            yield State(node=node)

    app = FastAPI(title="Numbers", lifespan=lifespan)
    add_error_handlers(app)
    app.get("/factors/{number}")(factors)
    app.get("/primes")(primes)
    app.get("/health")(health)
    return app


def node_of(request: Request) -> rpcnet.Node:
    """Return the node of the application."""
    node: rpcnet.Node = request.state.node
    return node


Cluster = Annotated[rpcnet.Node, Depends(node_of)]


async def factors(number: int, cluster: Cluster, request: Request) -> Factors:
    """Factor a number."""
    async with limited(request):
        return await cluster.stub(Numbers, wait_for_worker=WORKER_PATIENCE).factor(number)


@dataclass(frozen=True)
class Primes:
    """A stream of primes that has started."""

    first: int
    rest: AsyncIterator[int]
    """All following ones."""


async def open_primes(
    cluster: Cluster, above: int = 0, last_event_id: Annotated[int | None, Header()] = None
) -> AsyncIterator[Primes]:
    """Open the stream, and close it when the response has ended.

    The response starts only after the first value has arrived, so that an error still gets its own HTTP status.
    ``last_event_id`` is the header with which a browser that reconnects names the last prime that it has received.
    """
    async with cluster.stub(Numbers).primes(above if last_event_id is None else last_event_id) as values:
        yield Primes(await anext(values), values)


async def primes(found: Annotated[Primes, Depends(open_primes)]) -> StreamingResponse:
    """Send the primes above a number as server-sent events, until the client disconnects.

    If the worker is lost, the response ends. A browser's ``EventSource`` then reconnects automatically, and sends the
    id of the last event that it received.
    """

    async def events() -> AsyncIterator[str]:
        yield event(found.first)
        with contextlib.suppress(rpcnet.RpcNetError):
            async for value in found.rest:
                yield event(value)

    return StreamingResponse(events(), media_type="text/event-stream")


def event(value: int) -> str:
    """Return a server-sent event whose value is also its id."""
    return f"id: {value}\ndata: {value}\n\n"


async def health(cluster: Cluster) -> dict[str, int]:
    """Return the number of workers, or 503 if there are none, so that a load balancer uses another gateway."""
    workers = cluster.workers.worker_count()
    if not workers:
        raise HTTPException(503, "there are no workers")
    return {"workers": workers}


@contextlib.asynccontextmanager
async def limited(request: Request) -> AsyncIterator[None]:
    """End a block after ``PATIENCE`` seconds, or when the client disconnects.

    The call in the block is then cancelled on the worker, too. For streams, FastAPI itself handles disconnections.
    """

    async def watch() -> None:
        while (await request.receive())["type"] != "http.disconnect":
            pass
        scope.reschedule(0)  # in the past, so that the block ends now

    # `scope` has no limit of its own, and only serves `watch`. rpcnet's timeout also sends its deadline to the worker.
    async with asyncio.timeout(None) as scope, rpcnet.ext.asyncio.timeout(PATIENCE):
        watcher = asyncio.create_task(watch())
        try:
            yield
        finally:
            watcher.cancel()


class Server(uvicorn.Server):
    """A uvicorn server that prints its address once it serves."""

    async def startup(self, sockets: list[socket.socket] | None = None) -> None:
        """Start, and print the address."""
        await super().startup(sockets)
        host, port = self.servers[0].sockets[0].getsockname()[:2]
        print(f"gateway serves at http://{host}:{port}", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--host", default="127.0.0.1", help="address for HTTP (%(default)s)")
    parser.add_argument("--port", type=int, default=8000, help="port for HTTP (%(default)s)")
    parser.add_argument("--seeds", nargs="+", default=SEEDS, help="some nodes of the cluster (%(default)s)")
    options = parser.parse_args()
    config = uvicorn.Config(
        make_app(options.seeds),
        host=options.host,
        port=options.port,
        log_level="warning",
        timeout_graceful_shutdown=5,  # otherwise open streams of browsers would never end
    )
    with contextlib.suppress(KeyboardInterrupt):  # uvicorn raises it again after a graceful shutdown
        Server(config).run()


if __name__ == "__main__":
    main()
