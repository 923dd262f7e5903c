"""Long results arrive as they were when the handler returned, and are copied only if that is necessary."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import attrs
import numpy as np
import pytest
import trio
from _quic_engines import pytest_generate_tests, quic_engine  # noqa: F401

import rpcnet
from rpcnet._core.codec import typed_arrays
from rpcnet._handlers.capture import Encoding

COUNT = 200_000
CONFIG = rpcnet.RpcConfig(send_watermark_bytes=64 << 10)
KEPT: list[np.ndarray] = []
"""What the handlers still refer to after they have returned it."""


@attrs.frozen
class Frame:
    pixels: np.ndarray


def numbers(is_kept: bool) -> np.ndarray:
    """Return an array that can be changed afterwards if it is kept."""
    pixels = np.arange(COUNT)
    if is_kept:
        KEPT.append(pixels)
    return pixels


@rpcnet.service
class Frames:
    @rpcnet.rpc
    async def array(self, is_kept: bool) -> np.ndarray:
        return numbers(is_kept)

    @rpcnet.rpc
    async def later(self, is_kept: bool) -> np.ndarray:
        await trio.lowlevel.checkpoint()
        return numbers(is_kept)

    @rpcnet.rpc
    async def frames(self, is_kept: bool) -> list[Frame]:
        return [Frame(numbers(is_kept))]

    @rpcnet.rpc
    async def view(self, is_kept: bool) -> memoryview:
        return memoryview(numbers(is_kept)).cast("B")

    @rpcnet.rpc
    async def buffer(self, is_kept: bool) -> bytearray:
        data = bytearray(np.arange(COUNT))
        if is_kept:
            KEPT.append(np.frombuffer(data, np.int64))
        return data

    @rpcnet.rpc
    def in_thread(self, is_kept: bool) -> np.ndarray:
        return numbers(is_kept)

    @rpcnet.rpc
    def from_stream(self, is_kept: Iterator[bool]) -> np.ndarray:
        return numbers(any(is_kept))


@pytest.fixture
async def copied(monkeypatch: pytest.MonkeyPatch) -> list[bool]:
    """Whether each long result had to be copied. What handlers have kept is changed while the results are sent."""
    found: list[bool] = []
    token, find, capture = trio.lowlevel.current_trio_token(), typed_arrays.owned_buffers, Encoding.result

    def owned_buffers(value: list[object], buffers: Any) -> list[bool]:
        owned = find(value, buffers)
        found.append(not all(owned))
        return owned

    def capture_and_change(*arguments: Any) -> object:
        captured = capture(*arguments)
        while KEPT:
            token.run_sync_soon(KEPT.pop().fill, 0)
        return captured

    monkeypatch.setattr(Encoding, "result", capture_and_change)
    monkeypatch.setattr(typed_arrays, "owned_buffers", owned_buffers)
    return found


@pytest.mark.slow
@pytest.mark.parametrize("name", ["array", "later", "frames", "view", "buffer", "in_thread", "from_stream"])
async def test_a_result_arrives_as_it_was_returned(name: str, copied: list[bool]) -> None:
    async with rpcnet.Server([Frames()], config=CONFIG) as server, rpcnet.connect(server.address) as connection:
        for is_kept in (False, True):
            argument: Any = [is_kept] if name == "from_stream" else is_kept
            found: Any = await getattr(connection.stub(Frames), name)(argument)
            pixels = found[0].pixels if name == "frames" else np.frombuffer(found, np.int64)
            assert np.array_equal(pixels, np.arange(COUNT))
    assert copied == [False, True]
