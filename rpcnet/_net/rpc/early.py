"""The dialling side of a connection that sends calls before the server's HELLO has arrived.

A call needs the server's HELLO, the first frame of a connection, which lists the numbers of its methods and its limits.
Waiting for the handshake and then for HELLO costs two round trips. A client that has been connected to the same server
process before can save them: it *assumes* that the server's HELLO will be the same as last time. Calls that are sent on
that assumption are *early*.

The rules of this file:

* The TLS session ticket of an earlier connection is stored together with the server's HELLO. With a ticket, calls go
  out in the very first packets (0-RTT; RFC 8446, 2.3). An attacker can replay such data, so only calls that may run
  twice are sent early.
* Without a ticket, early calls go out with the end of the handshake, if the server's certificate shows that the server
  is the same process as before; see ``on_ready``. Here too, a call that must not run twice waits for HELLO.
* The server's new HELLO must promise the same methods and limits as the assumed HELLO. It always does, because a
  restarted server accepts none of the old tickets, and has another certificate.
* A server that rejects early data has not processed it. The callers get :class:`EarlyDataLost`, and call again.

The connection calls the methods of the session in this order:

1. ``link_early``, at the start of the dial, but only with a ticket.
2. ``link_early_lost``, if the server rejects the early data.
3. ``on_ready``, when the handshake is complete. In the base class, this method sends this side's HELLO.
4. ``on_hello``, when the server's HELLO has arrived. The session is then *open*.
"""

from __future__ import annotations

from collections.abc import Callable

import trio

from rpcnet._core.calls.bodies import Hello
from rpcnet._core.codec.shared_parts import Layout
from rpcnet._net.pump import PortPump
from rpcnet._net.quic.endpoint import LinkClosed, QuicLink
from rpcnet.config import RpcConfig
from rpcnet.errors import ProtocolError, Unavailable

from .client_session import ClientSession, LargeCall


class EarlyDataLost(Unavailable):
    """An early call will get no response, and should be sent again.

    The call may have run. A slow dial starts a second handshake, and if that one succeeds first, the first connection
    is abandoned, although the server may have received its early calls.
    """


class EarlyClientSession(ClientSession):
    """The dialling side of one connection, which may send early data."""

    def __init__(self, pump: PortPump, config: RpcConfig, hello: Hello, *, on_end: Callable[[], object]) -> None:
        super().__init__(pump, config, hello, on_end=on_end)
        self._assumed: Hello | None = None
        """The server's HELLO from an earlier connection, if calls are being sent on the strength of it."""
        self._decided = trio.Event()
        """Wakes :meth:`wait_early` when the connection has become early, open or closed.

        ``link_early`` need not set it, because it runs at the start of the dial, before any task waits.
        """
        self.may_assume: bool = True
        """Whether calls may be sent before the server's HELLO at all.

        ``dialling.py`` clears this for a second handshake, and after trouble with the server, which may be draining.
        ``link_early`` is not called then.
        """

    @property
    def is_early(self) -> bool:
        """Whether calls that may run twice can be sent before the server has answered."""
        return self._assumed is not None and not self._opened.is_set()  # `_opened` is also set by a close.

    async def wait_early(self) -> None:
        """Wait until the connection :attr:`is_early`, or open, or closed. A checkpoint only if it has to wait."""
        if not (self._opened.is_set() or self.is_early):
            await self._decided.wait()

    async def _call_with_parts(self, call: LargeCall, layout: Layout) -> bytes:
        # A request with long, repeated arguments (*parts*) is not sent early. Parts cannot be uploaded before the
        # handshake is complete, so every early call would carry its own copy of them. This error makes the caller
        # send the call again.
        if self.is_early:
            raise EarlyDataLost("a long request waits for the handshake", never_ran=True)
        return await super()._call_with_parts(call, layout)

    def link_early(self, link: QuicLink) -> None:
        """Begin to send 0-RTT data, with the server's HELLO from the last connection."""
        self._link = link
        if isinstance(link.remembered, Hello):
            super().on_ready()  # Send this side's HELLO as early data too.
            self._assume(link.remembered)

    def _assume(self, hello: Hello) -> None:
        """Prepare for calls as if this HELLO had arrived: store its methods and limits, and open streams for calls."""
        self.learn(hello)
        self.open_lanes(hello)
        self._assumed = hello

    def link_early_lost(self, link: QuicLink) -> None:
        """Fail the early calls, which the server has rejected."""
        self.drop_early_data("what was sent before the handshake was not looked at", never_ran=True)

    def drop_early_data(self, why: str, *, never_ran: bool) -> None:
        """Forget all early output, and fail the waiting calls."""
        if self._assumed is None:
            return
        self._assumed = None
        # Drop the base class's open streams, unsent frames and long messages, and end the waits for cancelled calls.
        self._streams.clear()
        self._output.clear()
        self._long.clear()
        self._cancelled.end_all()
        self._cancelled_streams.end_all()
        for waiter in self._calls.end_all():
            waiter.fail(EarlyDataLost(why, never_ran=never_ran))

    def on_ready(self) -> None:
        """Send HELLO, unless it was sent early, and allow early calls if the server is known."""
        if self._assumed is None:
            super().on_ready()
            # `remembered` is the HELLO of the last connection to the same process. `_control` is negative if sending
            # this side's HELLO has failed.
            known = self.link.remembered if self.may_assume and self._control >= 0 else None
            # Early calls may overtake this side's HELLO. The server keeps them until then.
            if isinstance(known, Hello):
                self._assume(known)
                # If both sides are nodes, offer calls back now, so that the offer travels together with HELLO.
                self.allow_calls_back(known)
                # Postpone sending until the woken callers have written, so that their calls share HELLO's packets.
                self._pump.expect_writers()
                self._decided.set()

    def allow_calls_back(self, hello: Hello) -> None:
        """Allow the server to call on this connection too, if its HELLO shows that it may; see ``DialledSession``."""

    def on_hello(self, hello: Hello) -> None:
        """Wake all callers, and remember the server's HELLO for the next connection."""
        self.link.remember(hello)
        if self._assumed is None:
            super().on_hello(hello)
        elif _promises(hello) == _promises(self._assumed):
            self.set_open()
        else:
            raise ProtocolError("HELLO frame: it says something else than on an earlier connection")

    def set_open(self) -> None:
        """Wake the callers that wait for the connection."""
        super().set_open()
        self._decided.set()

    def on_closed(self, reason: LinkClosed) -> None:
        """Fail every call."""
        super().on_closed(reason)
        self._decided.set()


def _promises(hello: Hello) -> tuple[object, ...]:
    """Return the fields of a HELLO on which early calls rely."""
    return (
        hello.boot_id,
        hello.services,
        hello.max_calls,
        hello.max_message_bytes,
        hello.max_request_bytes,
        hello.stream_window_bytes,
    )
