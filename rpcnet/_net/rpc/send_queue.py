"""Decides when the senders on one connection may pass their messages to QUIC.

QUIC buffers whatever it is given until the peer acknowledges it. Without a limit, a fast sender would fill the memory,
and every other call would wait behind its data. So each session has a :class:`SendQueue`, in which the *senders* wait:
the values of streaming calls, and large requests. A *permit* is the permission to send one value or request.

The rules of this file:

* A sender waits while the unacknowledged bytes exceed the limit. The limit is normally the *watermark*
  (``send_watermark_bytes``). A fast network with a long round trip needs more than that in flight, so there the limit
  grows to twice the bytes in flight, up to a fixed bound.
* Waiting senders take turns. Whenever acknowledgements make room, the first sender in line sends, even if a sender that
  did not have to wait has used the room meanwhile.
* Streaming calls keep the connection at its limit for as long as they last, which would delay every new request. So
  between two permits, requests may overtake the waiting senders, with up to a quarter of the watermark.
"""

from __future__ import annotations

import trio

from rpcnet._core.calls.flow import MAX_GROWTH_FACTOR
from rpcnet._net.quic.endpoint import QuicLink


class SendQueue:
    """The senders that wait on one connection.

    Args:
        watermark: the lowest limit, in bytes.
        growth: the bytes by which the limit may grow.
    """

    __slots__ = ("_calls", "_capacity", "_first", "_highest", "_is_closed", "_overtaken", "_waiting", "_watermark")

    def __init__(self, watermark: int, growth: int) -> None:
        self._watermark = watermark
        self._highest = min(watermark + growth, watermark * MAX_GROWTH_FACTOR)
        self._first = trio.StrictFIFOLock()
        """Held by the first sender in line. The other senders wait for this lock."""
        self._capacity = trio.lowlevel.ParkingLot()
        """Where the first sender waits for acknowledgements."""
        self._waiting = 0
        """The number of all waiting senders."""
        self._calls = 0
        """How many of the waiting senders are requests. A request does not overtake another request."""
        self._overtaken = 0
        """The bytes of the requests that have overtaken since the last permit."""
        self._is_closed = False

    def __len__(self) -> int:
        return self._waiting

    def limit(self, link: QuicLink) -> int:
        """Return the number of unacknowledged bytes above which senders wait."""
        return max(self._watermark, min(2 * link.engine.bytes_in_flight, self._highest))

    def is_full(self, link: QuicLink) -> bool:
        """Return whether more than the limit is unacknowledged."""
        buffered = link.buffered_bytes
        return buffered > self._watermark and buffered > self.limit(link)

    async def wait_to_call(self, link: QuicLink, size: int) -> None:
        """Wait until a request of this size may be sent. A checkpoint only if it waits."""
        # Nobody waits and there is room, so send immediately.
        if not self._waiting and not self.is_full(link):
            self._overtaken = 0
            return
        # Overtake the waiting values of streaming calls, if the allowance since the last permit is not used up.
        if not self._calls and self._overtaken + size <= self._watermark // 4:
            self._overtaken += size
            return
        self._calls += 1
        try:
            await self.wait(link)
        finally:
            self._calls -= 1

    async def wait(self, link: QuicLink) -> None:
        """Wait for a permit, which must be used before the next checkpoint. A checkpoint only if it waits."""
        if self._is_closed or not (self._waiting or self.is_full(link)):
            return
        self._waiting += 1
        try:
            # The next sender gets the lock when this method returns, but only runs at this task's next checkpoint.
            # This task has sent by then, so the next sender sees how much room is really left.
            async with self._first:
                if self._must_wait(link):
                    link.awaits_progress = True  # At the next acknowledgement, the session will call `serve`.
                    await self._capacity.park()
                self._overtaken = 0
        finally:
            self._waiting -= 1

    def _must_wait(self, link: QuicLink) -> bool:
        return not self._is_closed and self.is_full(link)

    def serve(self, link: QuicLink) -> None:
        """Give the first sender a permit if there is room."""
        if self._capacity and not self.is_full(link):
            self._capacity.unpark()

    def close(self) -> None:
        """Wake all senders, because the connection has ended."""
        self._is_closed = True
        self._capacity.unpark()
