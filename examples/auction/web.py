"""The web page and the gateway: ``python -m examples.auction.web SEED...``."""

import argparse
import asyncio
import contextlib
import socket
from pathlib import Path

import uvicorn
from fastapi import FastAPI
from fastapi.responses import FileResponse

import rpcnet.ext.asyncio
from rpcnet.ext.gateway import Gateway

gateway = Gateway(expose=["Auctions"], json_style="fastapi")
app = FastAPI(openapi_url=None)
app.mount("/rpc", gateway)


@app.get("/")
def page() -> FileResponse:
    return FileResponse(Path(__file__).with_name("page.html"))


async def serve(seeds: list[str], port: int) -> None:
    with socket.create_server(("127.0.0.1", port)) as listener:
        async with rpcnet.ext.asyncio.connect_cluster(seeds) as cluster, gateway.serving(cluster):
            print(f"the page serves at http://127.0.0.1:{listener.getsockname()[1]}/", flush=True)
            # The streams of open pages never end by themselves.
            await uvicorn.Server(uvicorn.Config(app, log_level="warning", timeout_graceful_shutdown=1)).serve(
                [listener]
            )


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("seeds", nargs="+", metavar="SEED", help="the address of a node")
    parser.add_argument("--port", type=int, default=8000, help="port for HTTP (%(default)s)")
    arguments = parser.parse_args()
    with contextlib.suppress(KeyboardInterrupt):
        asyncio.run(serve(arguments.seeds, arguments.port))
