"""The model of ``examples/embeddings`` under FastAPI, with two worker processes.

``embeddings.py`` runs this program with a port as its argument. It answers the same request as ``rpcnet gateway``.
"""

import sys
from pathlib import Path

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


if __name__ == "__main__":
    uvicorn.run("embedding_fastapi:fastapi_app", factory=True, port=int(sys.argv[1]), workers=2, log_level="warning")
