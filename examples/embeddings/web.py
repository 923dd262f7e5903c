"""A Flask application that compares two texts: ``flask --app examples.embeddings.web run``."""

import os

from flask import Flask, request

import rpcnet
import rpcnet.ext.sync

from .embedder import Embedder

app = Flask(__name__)
cluster = rpcnet.ext.sync.connect_cluster(os.environ.get("RPCNET_SEEDS", "127.0.0.1:7946").split(","))
embedder = cluster.stub(Embedder, timeout=30)


@app.get("/similarity")
def similarity() -> dict[str, float]:
    first = embedder.embed(request.args["a"])
    second = embedder.embed(request.args["b"])
    return {"similarity": round(float(first @ second), 4)}


@app.errorhandler(rpcnet.StatusError)
def unavailable(error: rpcnet.StatusError) -> tuple[dict[str, str], int]:
    app.logger.warning("the embedder has failed: %s", error)
    return {"error": error.status.name}, 503
