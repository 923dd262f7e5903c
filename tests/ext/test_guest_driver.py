"""On Linux, the asyncio loop waits for the events of its Trio guest. Elsewhere, Trio's own thread does."""

import asyncio
import socket
import sys

import pytest
import trio

from _asyncio_loops import in_loops
from rpcnet._asyncio.guest import Guest

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs epoll")


async def threads_for_waiting(monkeypatch):
    """Wake an idle guest in every possible way, and return how often it has waited in a thread."""
    started, start = [], trio._core._run.start_thread_soon
    monkeypatch.setattr(trio._core._run, "start_thread_soon", lambda *work: started.append(start(*work)))
    guest, later = await Guest.acquire(), asyncio.get_running_loop().call_later
    event, scope, (reader, writer) = trio.Event(), trio.CancelScope(), socket.socketpair()

    async def until_deadline():
        with scope:
            await trio.sleep_forever()

    try:
        await guest.call(trio.sleep, 0.005)
        await guest.call(trio.to_thread.run_sync, int)
        later(0.005, event.set)
        await guest.call(event.wait)
        later(0.005, writer.send, b"x")
        await guest.call(trio.lowlevel.wait_readable, reader)
        later(0.005, lambda: setattr(scope, "deadline", trio.current_time() + 0.005))
        await guest.call(until_deadline)
        await asyncio.sleep(0.005)
    finally:
        await guest.release()
        reader.close()
        writer.close()
    return len(started)


@in_loops("asyncio", "uvloop")
async def test_no_thread_waits(monkeypatch):
    for _ in range(2):  # the second run gets the same descriptor
        assert await threads_for_waiting(monkeypatch) == 0


@in_loops("without-readers")
async def test_a_thread_waits_if_the_loop_cannot(monkeypatch):
    assert await threads_for_waiting(monkeypatch) > 0


@in_loops("asyncio")
async def test_a_thread_waits_if_trio_lacks_a_name(monkeypatch):
    monkeypatch.setattr("rpcnet._util.trio_internals._run", object())
    assert await threads_for_waiting(monkeypatch) > 0
