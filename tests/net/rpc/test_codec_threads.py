"""Which messages share a thread for decoding, and how a long message defers full garbage collections."""

from __future__ import annotations

import gc
import sys
import threading
import weakref

import pytest
import trio

from _stepping import PATIENCE
from rpcnet._net.rpc import codec_threads
from rpcnet._net.rpc.codec_threads import decode_in_thread

LONG = bytes(9 << 20)
pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def nothing_is_frozen():
    gc.unfreeze()
    yield
    gc.collect()
    gc.freeze()  # as conftest.py has left it


def many_objects(_body: bytes) -> list[list[int]]:
    return [[] for _ in range(200_000)]


async def test_no_full_collection_is_due_after_a_long_message() -> None:
    thresholds = gc.get_threshold()
    await decode_in_thread(many_objects, LONG)
    assert gc.get_count()[2] <= 1
    assert (gc.get_threshold(), gc.get_freeze_count()) == (thresholds, 0)


async def test_objects_that_the_application_has_frozen_stay_frozen() -> None:
    gc.freeze()
    await decode_in_thread(many_objects, LONG)
    assert gc.get_freeze_count() > 0


async def test_a_short_message_does_not_wait_for_a_longer_one() -> None:
    has_started = trio.Event()
    may_end = threading.Event()

    def decode_slowly(_body: bytes) -> None:
        trio.from_thread.run_sync(has_started.set)
        assert may_end.wait(PATIENCE)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(decode_in_thread, decode_slowly, bytes(1 << 20))
        await has_started.wait()
        assert await decode_in_thread(len, bytes(9_000)) == 9_000
        may_end.set()


class Cycle:
    def __init__(self, blocks: int) -> None:
        self.itself, self.content = self, [object() for _ in range(blocks)]


@pytest.mark.release
async def test_the_cycles_in_a_series_of_long_messages_are_freed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(codec_threads, "_usual_blocks", 0)
    blocks = sys.getallocatedblocks()
    messages = [weakref.ref(await decode_in_thread(lambda _: Cycle(blocks), LONG)) for _ in range(4)]
    assert messages[0]() is None
