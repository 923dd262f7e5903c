"""The service of ``serving.py`` in LitServe, which starts one worker process for each endpoint."""

import json
from collections.abc import AsyncIterator, Iterator
from typing import Any

import litserve
from harness import serving_models as models


class Echo(litserve.LitAPI):
    """Returns the text of a request."""

    def decode_request(self, request: dict[str, str]) -> str:
        return request["text"]

    def predict(self, text: str) -> str:
        return text


class Batch(Echo):
    """Runs the synthetic model."""

    def predict(self, texts: list[str]) -> list[list[float]]:
        return models.batch(texts)


class Model(Echo):
    """Runs the real model."""

    def predict(self, texts: list[str]) -> list[list[float]]:
        return models.model(texts).tolist()


class Burst(Echo):
    """Streams from a plain generator, one request after the other."""

    def predict(self, text: str) -> Iterator[str]:
        yield from models.plain_burst()

    def encode_response(self, words: Iterator[str]) -> Any:
        for word in words:
            yield f"data: {json.dumps(word)}\n\n"


class Paced(litserve.LitAPI):
    """Streams from an async generator, so that requests run concurrently."""

    async def decode_request(self, request: dict[str, str]) -> str:
        return request["text"]

    async def predict(self, text: str) -> AsyncIterator[str]:
        async for word in models.paced():
            yield word

    async def encode_response(self, words: AsyncIterator[str]) -> Any:
        async for word in words:
            yield f"data: {json.dumps(word)}\n\n"


if __name__ == "__main__":
    batching = {"max_batch_size": models.MAX_BATCH, "batch_timeout": 0.001}
    endpoints = [
        Echo(api_path="/Models/echo"),
        Batch(api_path="/Models/batch", **batching),
        Model(api_path="/Models/model", **batching),
        Burst(api_path="/Models/burst", stream=True),
        Paced(api_path="/Models/paced", stream=True, enable_async=True),
    ]
    server = litserve.LitServer(endpoints, accelerator="cpu", fast_queue=True)
    server.run(
        "127.0.0.1",
        models.PORT,
        num_api_servers=1,
        log_level="warning",
        generate_client_file=False,
        timeout_keep_alive=75,
    )
