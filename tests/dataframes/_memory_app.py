"""A service that measures its worker process while it has a frame."""

from pathlib import Path

import polars as pl

import rpcnet


@rpcnet.service(concurrency=1)
class Memory:
    @rpcnet.rpc
    def private_bytes(self, frame: pl.DataFrame) -> int:
        return 1024 * int(Path("/proc/self/status").read_text().split("RssAnon:")[1].split()[0])
