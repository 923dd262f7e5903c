"""Turns texts into vectors: ``rpcnet run examples.embeddings.embedder:Embedder --workers 2``."""

from typing import Self

import numpy as np
from numpy.typing import NDArray

import rpcnet

from .model import Model


@rpcnet.service
class Embedder:
    """Texts with a similar meaning get similar vectors."""

    def __enter__(self) -> Self:
        self.model = Model()  # the node gets no calls until this has returned
        return self

    def __exit__(self, *error: object) -> None:
        del self.model

    @rpcnet.rpc(idempotent=True)
    @rpcnet.batched(max_size=32)
    def embed(self, text: list[str]) -> list[NDArray[np.float32]]:
        """Return the vector of a text: 384 numbers, with length 1."""
        return list(self.model(text))
