"""The model of ``examples/embeddings`` under LitServe, with two worker processes.

``embeddings.py`` runs this program with a port as its argument. It answers the same request as ``rpcnet gateway``.
"""

import sys
from pathlib import Path
from typing import Any

import litserve

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from examples.embeddings.model import Model

PATH = "/Embedder/embed"


class Embedder(litserve.LitAPI):
    """Serves the model in batches."""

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
    # LitServe 0.2.19 fails to start if mcp is installed without fastmcp, as with the extra `interop`.
    litserve.server._MCP_AVAILABLE = False  # noqa: SLF001
    api = Embedder(max_batch_size=32, batch_timeout=0.002, api_path=PATH)
    server = litserve.LitServer(api, accelerator="cpu", devices=1, workers_per_device=2)
    server.run("127.0.0.1", int(sys.argv[1]), num_api_servers=1, log_level="warning", generate_client_file=False)
