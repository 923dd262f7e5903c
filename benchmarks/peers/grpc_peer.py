"""grpc.aio over TLS.

Handlers are generic and pass bytes through, so no stubs are generated and no time is spent on protobuf: only grpc's own
cost is measured.
"""

from __future__ import annotations

import asyncio
import struct
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Any

import grpc
import grpc.aio
import numpy as np
from harness.measure import Usage, usage
from harness.peering import AsyncioLoop, Client, Gate, Loop, Settings, check, messages
from harness.program import announce, main
from numpy.typing import NDArray

_PAIR = struct.Struct("!QQ")
_MOST_WAITING = 1 << 16
"""By default, a server refuses calls at random once a thousand are waiting."""
_SIZES = [("grpc.max_receive_message_length", -1), ("grpc.max_send_message_length", -1)]
"""By default, messages are limited to 4 MiB."""


class GrpcClient:
    """One channel."""

    def __init__(self, channel: Any) -> None:
        self._echo = channel.unary_unary("/bench.Echo/Echo")
        self._usage = channel.unary_unary("/bench.Echo/Usage")
        self._hold = channel.unary_unary("/bench.Echo/Hold")
        self._count = channel.unary_stream("/bench.Echo/Count")
        self._total = channel.stream_unary("/bench.Echo/Total")
        self._echo_all = channel.stream_stream("/bench.Echo/EchoAll")

    async def echo(self, data: bytes) -> bytes:
        answer: bytes = await self._echo(data)
        return answer

    async def usage(self) -> Usage:
        return Usage.unpack(await self._usage(b""))

    async def hold(self, number: int, everybody: int) -> int:
        return int.from_bytes(await self._hold(_PAIR.pack(number, everybody)), "big")

    @asynccontextmanager
    async def count(self, count: int, size: int) -> AsyncIterator[AsyncIterator[bytes]]:
        yield aiter(self._count(_PAIR.pack(count, size)))

    async def total(self, chunks: AsyncIterator[bytes]) -> int:
        return int.from_bytes(await self._total(chunks), "big")

    async def echo_array(self, values: NDArray[np.float64]) -> NDArray[np.float64]:
        """Return the echo as a writable array."""
        return np.frombuffer(await self._echo(values.tobytes()), values.dtype).copy()

    @asynccontextmanager
    async def echo_all(self, chunks: AsyncIterator[bytes]) -> AsyncIterator[AsyncIterator[bytes]]:
        yield aiter(self._echo_all(chunks))


class GrpcPeer:
    """grpc.aio on both sides."""

    def __init__(self, settings: Settings, loop: Loop) -> None:
        self._settings = settings
        self._gate = Gate(loop.event)
        self._files = {path.name: path.read_bytes() for path in settings.directory.iterdir()}

    async def serve(self) -> None:
        files = self._files
        limits = ("grpc.server.max_pending_requests", "grpc.server.max_pending_requests_hard_limit")
        server = grpc.aio.server(options=[*_SIZES, *((limit, _MOST_WAITING) for limit in limits)])
        handlers = {
            "Echo": grpc.unary_unary_rpc_method_handler(self._echo),
            "Usage": grpc.unary_unary_rpc_method_handler(self._usage),
            "Hold": grpc.unary_unary_rpc_method_handler(self._hold),
            "Count": grpc.unary_stream_rpc_method_handler(self._count),
            "Total": grpc.stream_unary_rpc_method_handler(self._total),
            "EchoAll": grpc.stream_stream_rpc_method_handler(self._echo_all),
        }
        server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler("bench.Echo", handlers),))
        credentials = grpc.ssl_server_credentials(
            [(files["server.key"], files["server.pem"])],
            root_certificates=files["ca.pem"],
            require_client_auth=True,
        )
        port = server.add_secure_port(f"{self._settings.host}:0", credentials)
        await server.start()
        announce(f"{self._settings.host}:{port}")
        await server.wait_for_termination()

    @asynccontextmanager
    async def connect(self) -> AsyncIterator[GrpcClient]:
        """Open a channel that shares its connection with no other."""
        files = self._files
        credentials = grpc.ssl_channel_credentials(
            root_certificates=files["ca.pem"], private_key=files["client.key"], certificate_chain=files["client.pem"]
        )
        options = [*_SIZES, ("grpc.use_local_subchannel_pool", 1)]
        async with grpc.aio.secure_channel(self._settings.address, credentials, options=options) as channel:
            yield GrpcClient(channel)

    @asynccontextmanager
    async def dialling(
        self, *, resume: bool = False
    ) -> AsyncIterator[Callable[[], AbstractAsyncContextManager[GrpcClient]]]:
        """Prepare to open many connections, without resumption."""
        assert not resume
        yield self.connect

    async def echo_each(self, client: Client, items: Sequence[bytes], in_flight: int) -> Sequence[bytes]:
        limit = asyncio.Semaphore(in_flight)

        async def call(item: bytes) -> bytes:
            async with limit:
                return await client.echo(item)

        return await asyncio.gather(*map(call, items))

    async def _echo(self, request: bytes, _context: Any) -> bytes:
        return request

    async def _usage(self, _request: bytes, _context: Any) -> bytes:
        return usage().pack()

    async def _hold(self, request: bytes, _context: Any) -> bytes:
        number, everybody = _PAIR.unpack(request)
        await self._gate.pass_through(everybody)
        return int(number).to_bytes(8, "big")

    async def _count(self, request: bytes, _context: Any) -> AsyncIterator[bytes]:
        count, size = _PAIR.unpack(request)
        async for chunk in messages(count, size):
            yield chunk

    async def _total(self, chunks: AsyncIterator[bytes], _context: Any) -> bytes:
        number = 0
        async for chunk in chunks:
            check(number, chunk)
            number += 1
        return number.to_bytes(8, "big")

    async def _echo_all(self, chunks: AsyncIterator[bytes], _context: Any) -> AsyncIterator[bytes]:
        async for chunk in chunks:
            yield chunk


if __name__ == "__main__":
    main(GrpcPeer, AsyncioLoop(), __doc__)
