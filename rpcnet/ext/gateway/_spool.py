"""A *spool* holds a download in a temporary file until it is complete, so that its length can be sent before it.

HTTP/1.0, which nginx speaks to its upstreams by default, has no chunks. A body without a length ends when the
connection is closed, so a download that fails would look complete.

Only a mounted gateway needs a spool, because ``rpcnet gateway`` resets the connection instead. The files may take 1 GiB
together; beyond that, the status is 505. A mounted gateway also keeps downloads from being compressed, which would hide
a failure.
"""

from __future__ import annotations

import asyncio
import contextlib
import tempfile
from collections.abc import Iterator
from typing import IO

from rpcnet.errors import Status

from ._errors import HttpError

MAX_SPOOL_BYTES = 1 << 30
"""The size of all spools of a gateway together. nginx allows as much for the temporary file of one response."""
_BLOCK_BYTES = 256 << 10
"""How much is written or read at a time. Each such step runs in a thread."""


class Spools:
    """The spools of one gateway."""

    def __init__(self) -> None:
        self.size = 0
        """The bytes in all open spools together."""

    @contextlib.contextmanager
    def open(self) -> Iterator[Spool]:
        """Yield an empty spool, whose file is removed at the end of the block."""
        with tempfile.TemporaryFile() as file:
            spool = Spool(self, file)
            try:
                yield spool
            finally:
                self.size -= spool.size


class Spool:
    """One download. It is written, rewound, and then read."""

    def __init__(self, spools: Spools, file: IO[bytes]) -> None:
        self._spools = spools
        self._file = file
        self._unwritten = bytearray()
        self.size = 0

    async def write(self, block: bytes) -> None:
        """Add a block.

        Raises:
            HttpError: the spools are full.
        """
        if self._spools.size + len(block) > MAX_SPOOL_BYTES:
            message = (
                f"downloads over HTTP/1.0 are limited to {MAX_SPOOL_BYTES} bytes together; "
                "use HTTP/1.1, in nginx with 'proxy_http_version 1.1'"
            )
            raise HttpError(Status.RESOURCE_EXHAUSTED, message, 505)
        self._spools.size += len(block)
        self.size += len(block)
        self._unwritten += block
        if len(self._unwritten) >= _BLOCK_BYTES:
            await self._flush()

    async def rewind(self) -> None:
        """End the writing."""
        await self._flush()
        await asyncio.to_thread(self._file.seek, 0)

    async def read(self) -> bytes:
        """Return the next block, or empty bytes at the end."""
        return await asyncio.to_thread(self._file.read, _BLOCK_BYTES)

    async def _flush(self) -> None:
        data = self._unwritten
        self._unwritten = bytearray()
        await asyncio.to_thread(self._file.write, data)
