"""An application with arrays, which needs no numpy."""

from __future__ import annotations

import array
import os
from typing import Any

import rpcnet


@rpcnet.service
class Numbers:
    @rpcnet.rpc
    async def echo(self, tenant: str, values: array.array, buffer: memoryview) -> tuple[bytes, bytes]:
        return values.tobytes(), bytes(buffer)

    @rpcnet.rpc
    def pid(self) -> int:
        import numpy as np  # noqa: F401, PLC0415 - for the methods below

        return os.getpid()

    @rpcnet.rpc
    def total(self, values: Any) -> float:
        return float(values.sum())

    @rpcnet.rpc
    def count_to(self, count: int) -> Any:
        import numpy as np  # noqa: PLC0415 - as above

        return np.arange(count, dtype=float)
