"""The model of ``examples/embeddings`` under FastAPI and LitServe, each with two worker processes.

``embeddings.py`` runs ``python benchmarks/peers/embedding_peers.py fastapi|litserve PORT``. Both answer the same
request as ``rpcnet gateway``.
"""

import sys
from pathlib import Path
from typing import Any

import litserve
import uvicorn
from fastapi import Body, FastAPI

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from examples.embeddings.model import Model

PATH = "/Embedder/embed"


def fastapi_app() -> FastAPI:
    """Return the application of one uvicorn worker. FastAPI has no batching."""
    app, model = FastAPI(), Model()

    @app.post(PATH)
    def embed(text: str = Body(embed=True)) -> list[float]:
        return model([text])[0].tolist()

    return app


class Embedder(litserve.LitAPI):
    """The same for LitServe, with batches."""

    def setup(self, device: str) -> None:
        """Load the model."""
        self.model = Model()

    def decode_request(self, request: dict[str, str]) -> str:
        """Return the text of a request."""
        return request["text"]

    def predict(self, texts: list[str]) -> list[Any]:
        """Return the vectors of a batch."""
        return list(self.model(texts))

    def encode_response(self, output: Any) -> list[float]:
        """Return a vector as JSON."""
        return output.tolist()


if __name__ == "__main__":
    peer, port = sys.argv[1], int(sys.argv[2])
    if peer == "fastapi":
        uvicorn.run("embedding_peers:fastapi_app", factory=True, port=port, workers=2, log_level="warning")
    else:
        api = Embedder(max_batch_size=32, batch_timeout=0.002, api_path=PATH)
        server = litserve.LitServer(api, accelerator="cpu", devices=1, workers_per_device=2)
        server.run("127.0.0.1", port, num_api_servers=1, log_level="warning", generate_client_file=False)
