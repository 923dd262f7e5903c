"""The web page, the gateway, and OpenAI's routes: ``uvicorn examples.chat_model.web:app``."""

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from fastapi import FastAPI
from fastapi.responses import FileResponse

import rpcnet.ext.asyncio
from rpcnet.ext.gateway import Gateway

from . import openai_routes
from .chat import Chat

gateway = Gateway(expose=["Chat"], json_style="fastapi", wait_for_worker=30, token=os.environ.get("CHAT_API_KEY"))


@asynccontextmanager
async def lifespan(_: FastAPI) -> AsyncIterator[None]:
    seeds = os.environ.get("RPCNET_SEEDS", "127.0.0.1:7946").split(",")
    async with rpcnet.ext.asyncio.connect_cluster(seeds) as cluster, gateway.serving(cluster):
        openai_routes.app.state.chat = cluster.stub(Chat, wait_for_worker=30)
        yield


app = FastAPI(lifespan=lifespan, openapi_url=None)
app.mount("/rpc", gateway)
app.mount("/v1", gateway.guard(openai_routes.app))


@app.get("/")
def page() -> FileResponse:
    """Return the page. It has no data and asks for the API key, so it needs none."""
    return FileResponse(Path(__file__).with_name("page.html"))
