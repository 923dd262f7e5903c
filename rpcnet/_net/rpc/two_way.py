"""Lets one connection between two nodes carry the calls of both, whichever node has dialled (opened) it.

A session handles the calls of one direction, so a two-way connection has two sessions at each end::

                        the node that has dialled        the node that was dialled
    calls *forth*       DialledSession              ->   ServerSession
    calls *back*        ServerSession               <-   ReverseClientSession

At each end, a :class:`TwoWay` receives the events of the QUIC connection (the *link*), and routes them to the sessions.

The rules of this file:

* The id of a stream shows whose calls it carries. A caller opens only bidirectional streams, and a server opens only
  unidirectional streams, each for one large result.
* Each direction has its own lanes (the streams that small calls share), its own limits, and its own GOAWAY frame, with
  which a server stops accepting calls.
* Both directions share the QUIC connection, and end with it. They also share its one exchange of HELLO frames, in which
  each side describes itself.
* The sessions for calls back are created with the first such call, because most connections never carry one.
* The dialling side allows calls back with a TWO_WAY frame, as soon as it knows that the other side is a node: from the
  HELLO of this connection, or already from the HELLO of an earlier connection.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress

from rpcnet._core.calls.bodies import Hello
from rpcnet._core.calls.framing import FrameKind
from rpcnet._core.scheduling.messages import Demand
from rpcnet._net.pump import PortPump
from rpcnet._net.quic.endpoint import LinkClosed, QuicLink
from rpcnet.config import RpcConfig
from rpcnet.errors import ProtocolError, Unavailable

from .call_stream import CallStream
from .client_session import ClientSession
from .session import Session

_BACK = (1, 2)
"""The two lowest bits of the id of a stream that belongs to a call back (RFC 9000, 2.1).

1 is a bidirectional stream of the side that was dialled, and 2 is a unidirectional stream of the side that has dialled.
"""


class TwoWay:
    """The handler of a two-way link, which passes each event to the session whose calls it concerns.

    Args:
        forth: handles the calls of the side that dialled.
        open_back: a factory for the session that handles the calls of the other side. The method :meth:`open_back`
            calls this factory only once, and keeps the session.
    """

    __slots__ = ("_back", "_forth", "_open_back")

    def __init__(self, forth: Session, open_back: Callable[[], Session]) -> None:
        self._forth = forth
        self._open_back = open_back
        self._back: Session | None = None

    def open_back(self) -> Session:
        """Return the session that handles the calls of the side that was dialled, and create it if necessary."""
        if self._back is None:
            self._back = self._open_back()
        return self._back

    def _of(self, stream_id: int) -> Session:
        """Return the session to which a stream belongs."""
        return self.open_back() if stream_id & 3 in _BACK else self._forth

    def link_ready(self, link: QuicLink) -> None:
        """Do nothing: the link was ready before the connection became two-way."""

    def link_data(self, link: QuicLink, stream_id: int, data: bytes, end: bool) -> None:  # noqa: FBT001
        # This repeats `_of`, to save function calls on the path of every call.
        session = (self._back or self.open_back()) if stream_id & 3 in _BACK else self._forth
        session.link_data(link, stream_id, data, end)

    def link_reset(self, link: QuicLink, stream_id: int, code: int) -> None:
        self._of(stream_id).link_reset(link, stream_id, code)

    def link_stopped(self, link: QuicLink, stream_id: int, code: int) -> None:
        self._of(stream_id).link_stopped(link, stream_id, code)

    def link_progress(self, link: QuicLink) -> None:
        self._forth.link_progress(link)
        if self._back is not None:
            self._back.link_progress(link)

    def link_closed(self, link: QuicLink, reason: LinkClosed) -> None:
        """Handle the end of the connection, which ends both directions."""
        self._forth.link_closed(link, reason)
        if self._back is not None:
            self._back.link_closed(link, reason)


class ReverseClientSession(ClientSession):
    """Makes calls on a connection that the other node has dialled.

    Args:
        server: the session that receives the calls of the other node.
        pump: reads the UDP port and sends its output.
        config: limits.
        hello: this side's HELLO.
        is_draining: whether the other node has already said that it accepts no new calls.
        on_end: called when the connection has ended.
    """

    def __init__(
        self,
        server: Session,
        pump: PortPump,
        config: RpcConfig,
        hello: Hello,
        *,
        is_draining: bool,
        on_end: Callable[[ClientSession], object],
    ) -> None:
        super().__init__(pump, config, hello, on_end=lambda: on_end(self))
        self.share(server, server.peer_hello)
        if self.peer_hello is not None:
            self.learn(self.peer_hello)
        self.is_two_way = True
        self.is_draining = is_draining
        self.set_open()
        # From now on, the link has two sessions, so a `TwoWay` must route its events. A `TwoWay` only reports progress
        # and the end of the link to a back session that it has opened. This session exists already, so open it now.
        handler = TwoWay(server, lambda: self)
        self.link.handler = handler
        handler.open_back()

    @property
    def has_called(self) -> bool:
        """Whether this side has made any calls."""
        return bool(self._lanes)

    async def call(
        self, kind: FrameKind, number: int, body: bytes, timeout_ms: int, *, even_draining: bool = False
    ) -> bytes:
        """Call a unary method; see :class:`ClientSession`."""
        self._prepare()
        return await super().call(kind, number, body, timeout_ms, even_draining=even_draining)

    async def open_call(
        self, kind: FrameKind, number: int, body: bytes, timeout_ms: int, *, even_draining: bool = False
    ) -> CallStream:
        """Call a streaming method; see :class:`ClientSession`."""
        self._prepare()
        return await super().open_call(kind, number, body, timeout_ms, even_draining=even_draining)

    def _send_demand(self, number: int, demand: Demand) -> None:
        with suppress(Unavailable):  # the connection is closed
            self._prepare()
        super()._send_demand(number, demand)

    def _prepare(self) -> None:
        """Open the lanes before the first call.

        This does nothing if the lanes are open already, or cannot be opened because the link is not ready or the peer's
        HELLO is unknown. If the connection is closing, the call then waits for its end, and fails.
        """
        if self._lanes or not self.link.is_ready or self.peer_hello is None:
            return
        try:
            self.open_lanes(self.peer_hello)
        except ProtocolError as error:
            self.fail(error)
            raise Unavailable(str(error), never_ran=True) from None
