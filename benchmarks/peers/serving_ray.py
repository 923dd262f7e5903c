"""The service of ``serving.py`` in Ray Serve: one replica, without an access log and without FastAPI's routing."""

import asyncio
import json
import sys
from pathlib import Path

import pydantic_core
import ray
from harness import serving_models as models
from ray import serve
from starlette.requests import Request
from starlette.responses import JSONResponse, Response, StreamingResponse


@serve.deployment(max_ongoing_requests=1000, logging_config={"enable_access_log": False})
class Models:
    """Answers the same requests as ``rpcnet gateway``."""

    def __init__(self, *, has_fast_json: bool) -> None:
        self._has_fast_json = has_fast_json

    @serve.batch(max_batch_size=models.MAX_BATCH, batch_wait_timeout_s=0)
    async def batch(self, texts: list[str]) -> list[list[float]]:
        return await asyncio.to_thread(models.batch, texts)

    @serve.batch(max_batch_size=models.MAX_BATCH, batch_wait_timeout_s=0)
    async def model(self, texts: list[str]) -> list[list[float]]:
        return (await asyncio.to_thread(models.model, texts)).tolist()

    async def __call__(self, request: Request) -> Response:
        text, method = (await request.json())["text"], request.scope["path"].removeprefix("/Models/")
        if method == "echo":
            return JSONResponse(text)
        if method in ("batch", "model"):
            vector = await getattr(self, method)(text)
            if self._has_fast_json:
                return Response(pydantic_core.to_json(vector), media_type="application/json")
            return JSONResponse(vector)
        words = getattr(models, method)()
        if method.startswith("plain"):
            return StreamingResponse(f"data: {json.dumps(word)}\n\n" for word in words)
        return StreamingResponse(f"data: {json.dumps(word)}\n\n" async for word in words)


if __name__ == "__main__":
    ray.init("local", include_dashboard=False, object_store_memory=100_000_000, _temp_dir=str(Path.cwd()))
    serve.start(http_options={"port": models.PORT})
    serve.run(Models.bind(has_fast_json="json" in sys.argv[1]), blocking=True)
