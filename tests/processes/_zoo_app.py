"""An application with room for one model in each process. Its methods return the process and the number of the load."""

from __future__ import annotations

import itertools
import os

import rpcnet

_loads = itertools.count()


@rpcnet.service
class Zoo:
    @rpcnet.loaded()
    def model(self, name: str) -> tuple[int, int]:
        return os.getpid(), next(_loads)

    @rpcnet.rpc(key="model", spill_over=8)
    def run(self, model: str) -> tuple[int, int]:
        with self.model(model) as load:
            return load

    @rpcnet.rpc(key="model", spill_over=8)
    @rpcnet.batched()
    def run_batched(self, model: list[str]) -> list[tuple[int, int]]:
        return [self.run(model[0])] * len(model)

    @rpcnet.rpc(key="model")
    def run_in_place(self, model: str) -> tuple[int, int]:
        return self.run(model)

    @rpcnet.rpc(key="conversation", spill_over=8)
    def chat(self, conversation: str, model: str) -> tuple[int, int]:
        return self.run(model)

    @rpcnet.rpc(key="model", spill_over=1)
    def run_and_spill(self, model: str) -> tuple[int, int]:
        return self.run(model)
