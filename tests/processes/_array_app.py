"""An application with arrays, which needs no numpy."""

from __future__ import annotations

import array

import rpcnet


@rpcnet.service
class Numbers:
    @rpcnet.rpc
    async def echo(self, tenant: str, values: array.array, buffer: memoryview) -> tuple[bytes, bytes]:
        return values.tobytes(), bytes(buffer)
