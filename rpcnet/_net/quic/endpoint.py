"""All QUIC connections of one UDP port: opens and accepts them, verifies their peers, and moves their packets.

A :class:`QuicEndpoint` has no task, and never waits. The *pump*, which reads the port (``pump.py``), drives it in
*cycles* of three steps::

    receive(datagram)   for each datagram: the engine decrypts it and queues events; the link is now *touched*
    settle()            passes the events of the touched links to their handlers, which may write; a link with
                        something to send is *dirty*
    flush()             sends the packets of the dirty links

A *link* is one connection (``link.py``), and its *handler* is the session that gets its events. An *engine* is an
implementation of QUIC: the native engine, or the Python engine on aioquic. Each engine has a subclass, which knows how
datagrams find their connection and how events arrive. A peer is *verified* when its certificate has been checked;
``link.verified`` is None until then. A link is *dialled* if this side has opened it, and *accepted* otherwise. Only an
accepted link has a *claim*, with which ``admission.py`` counts it towards the limits on connections.

These attributes of a link say how far it is from its end. Each is None until it is set::

    state      attributes           set by                             what a flush does
    open       none                                                    sends the pending data
    closing    closing              link.close                         sends unacknowledged data, then the close
    given up   closing and reason   _close_unused, _time_out           sends only the close
    ended      engine.ended         the engine (any cause), _break     calls _finish, which tells the handler
    closed     closed               _finish                            skips the link

Only a handshake is *given up*, and its handler later gets ``reason``. If the peer closes, or if the link has been idle
for too long, the link goes directly from open to ended.

The datagram that closes a link may be lost. A peer that keeps sending is then answered in three stages:

1. During the *closing period* (RFC 9000, 10.2.1), the link keeps its connection ids, and ``_repeat_close`` answers.
2. Afterwards the link is forgotten. If it was verified, ``_closed_connections`` keeps its ids and its close for a
   while, and ``_answer_unknown`` sends that close. A link that has been idle for too long begins at this stage.
3. Finally, ``_answer_unknown`` can only send a stateless reset.

The rules of this file:

* Nothing happens between the three steps, so the pump decides how much work shares one flush.
* A handler gets no events from an unverified peer. An accepted connection gets its handler only after verification, and
  until then the handler of a dialled connection can only hear of its end. The one exception is *early data* (0-RTT),
  for which a session ticket of an earlier connection identifies the peer; see ``_begin_early``.
* An error in the engine or in a handler ends only the link that caused it.
* Every link ends with exactly one ``link_closed``.
"""

from __future__ import annotations

import ipaddress
import logging
import math
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable
from functools import lru_cache
from typing import Any

import trio

from rpcnet._core.timers import Timers
from rpcnet._net.addresses import Address, format_address
from rpcnet._net.ports import DatagramPort
from rpcnet.config import RpcConfig

from .admission import Admission
from .close import (
    CLOSE_HANDSHAKE_TIMEOUT,
    CLOSE_IDLE,
    CLOSE_INTERNAL_ERROR,
    CLOSE_TOO_MANY,
    CLOSE_UNAUTHENTICATED,
    CloseKind,
    LinkClosed,
    clip_message,
    describe_end,
)
from .closed_connections import ClosedConnections
from .connection import Connection, Ended, id_in_long_header
from .link import (
    NEVER,
    DialKey,
    EarlyLinkHandler,
    EndpointIdentity,
    LinkHandler,
    LinkStatistics,
    QuicLink,
    StreamsExhausted,
)
from .refusal import refusal
from .resets import StatelessResets
from .statistics import EndpointCounters, EndpointStatistics
from .tickets import Ticket

__all__ = [
    "CLOSE_HANDSHAKE_TIMEOUT",
    "CLOSE_IDLE",
    "CLOSE_TOO_MANY",
    "CLOSE_UNAUTHENTICATED",
    "CloseKind",
    "EarlyLinkHandler",
    "EndpointStatistics",
    "LinkClosed",
    "LinkHandler",
    "LinkStatistics",
    "QuicEndpoint",
    "QuicLink",
    "StreamsExhausted",
]

SOON = 0.001
"""If a link's timer is due within this many seconds anyway, it is not moved, which saves asking the engine."""
_SHORTEST_SLEEP = 0.0001
_MAX_CLOSE_REPEATS = 8
_CLOSE_TIMER_STEP = 0.05
"""Closed links are forgotten at multiples of this many seconds, so that many of them share one wake-up."""
_LOG_INTERVAL = 10.0
"""The least number of seconds between two log records with the same format string."""
_INTERNAL_ERROR = 0x01  # RFC 9000, 20.1
_NO_ROOM = "no connection for %s: %s"

log = logging.getLogger("rpcnet.quic")


@lru_cache(maxsize=1024)
def _plain(host: str) -> str:
    """Return the usual form of an IP address."""
    return str(ipaddress.ip_address(host))


def _is_closing(link: QuicLink) -> bool:
    return link.closing is not None


class QuicEndpoint(ABC):
    """All QUIC connections of one port; :func:`~rpcnet._net.quic.engines.open_endpoint` creates one.

    Args:
        port: sends the datagrams, and knows how large they may be.
        identity: proves this node's identity and verifies that of others.
        config: limits and timeouts.
        accept: returns the handler of a connection that another node opened, after verification.
        accept_early: like ``accept``, for a peer that is identified by a ticket and sends before the handshake is
            complete; None without support for early data.
        clock: returns the time on the scale of the ``now`` arguments, for output that takes several bursts.
        machine: distinguishes this machine from others; see ``resets.py``.
    """

    engine: str
    """The name of the engine."""

    def __init__(
        self,
        port: DatagramPort,
        identity: EndpointIdentity[Any],
        config: RpcConfig,
        accept: Callable[[QuicLink], LinkHandler],
        *,
        accept_early: Callable[[QuicLink], EarlyLinkHandler] | None = None,
        clock: Callable[[], float] = trio.current_time,
        machine: str = "",
    ) -> None:
        self.on_dirty: Callable[[], None] | None = None
        """Called when the first link has something to send, so that the pump flushes."""
        self.held: deque[tuple[bytes, Address]] = deque()
        """Datagrams that a subclass's :meth:`read_open` has read but not processed. Its :meth:`reader` returns them.

        This is unrelated to ``link.held``, which has the events that wait for the end of a handshake.
        """
        self.read_directly: int = 0
        """Datagrams that :meth:`read_open` has processed."""
        self.next_due: float = NEVER
        """No timer is due before this time, so it may be too early, but never too late.

        The pump calls :meth:`next_timer` for the exact time only if this time is before the pump's own timer.
        """
        self._port = port
        self._config = config
        self._accept = accept
        self._accept_early = accept_early
        self._clock = clock
        self._identity = identity
        self._admission = Admission(config)
        self._links: dict[QuicLink, None] = {}
        """The links that have not ended."""
        self._routes: dict[bytes, QuicLink] = {}
        """The link for each connection id. With the native engine, only links that have ended are in here."""
        self._touched: list[QuicLink] = []
        """The links that have events for the next :meth:`settle`."""
        self._dirty: list[QuicLink] = []
        """The links that have output for the next :meth:`flush`."""
        self._timers = Timers[QuicLink]()
        """One timer for each link. For an ended link, it marks the end of the closing period; see ``_finish``."""
        self._closed_connections = ClosedConnections(config.idle_timeout)
        self._resets = StatelessResets(identity.security.reset_key(f"{machine} {port.local_address}"))
        self._is_closed = False
        self._log_at: dict[str, float] = {}
        """When each format string may be logged again."""
        self._count = EndpointCounters()

    # --- methods for the owner

    def dial(
        self,
        address: Address,
        handler: LinkHandler,
        *,
        expected_name: str | None,
        now: float,
        early: EarlyLinkHandler | None = None,
    ) -> QuicLink:
        """Open a connection; ``link_ready`` or ``link_closed`` follows within ``connect_timeout``.

        Args:
            address: IP address and port.
            handler: receives the callbacks.
            expected_name: the name that the peer must prove; None for any member of the cluster.
            now: the current time.
            early: ``handler`` again, if it can start before the handshake is complete. If there is a ticket for the
                peer that allows early data, ``link_early`` is called before this method returns.
        """
        host = _plain(address[0])
        key: DialKey = (host, address[1], expected_name)
        max_bytes = self._port.max_datagram_bytes(host)
        configuration = self._identity.configuration(is_client=True, max_datagram_bytes=max_bytes)
        ticket = self._identity.ticket_for(key)
        is_early = early is not None and self._config.early_data
        # The link and its engine refer to each other, so the link gets a function that creates the engine for it.
        link = QuicLink(
            lambda link: self._connect(link, configuration, (host, address[1]), ticket, early=is_early, now=now),
            handler,
            self._mark_dirty,
            deadline=now + self._config.connect_timeout,
            expected_name=expected_name,
        )
        link.dial_key = key
        link.ticket = ticket
        link.early_handler = early
        self._links[link] = None
        self._mark_dirty(link)
        if early is not None and link.engine.can_send_early:
            link.is_early = True
            self._count.early += 1
            early.link_early(link)
        return link

    @abstractmethod
    def _connect(
        self, link: QuicLink, configuration: Any, address: Address, ticket: Ticket | None, *, early: bool, now: float
    ) -> Connection:
        """Return a new connection to an address, which presents the ticket and sends early data if it may."""

    def read_open(self, now: float) -> bool:
        """Begin a cycle: process waiting datagrams of open connections, if the engine can read the port itself.

        Returns whether there may be more to read, with :meth:`reader`. The default is for an engine that cannot.
        """
        return True

    def reader(self, now: float) -> Callable[[], tuple[bytes, Address] | None]:
        """Return a function that reads the port for the rest of the cycle, like :meth:`DatagramPort.receive`."""
        return self._port.receive

    @abstractmethod
    def receive(self, data: bytes, source: Address, now: float) -> None:
        """Process one datagram; its events wait for :meth:`settle`. Datagrams of unknown connections are dropped."""

    @abstractmethod
    def awaits(self, data: bytes) -> bool:
        """Return whether a datagram's connection id belongs to a handshake in progress that may receive more."""

    def settle(self, now: float) -> None:
        """Pass the new events of all links to their handlers."""
        touched = self._touched
        if not touched:
            return
        self._touched = []
        for link in touched:
            link.touched = False
            if link.closed is None:
                try:
                    self._settle(link, now)
                except Exception:
                    # If the link is closed by now, the error has come from its handler's `link_closed`. That error is
                    # raised, because tasks that wait for the link would wait forever. Any other error ends the link.
                    if link.closed is not None:
                        raise
                    self._end_unhandled(link)

    def flush(self, now: float) -> int:
        """Send all pending output; return how many datagrams the port accepted.

        Links that are closing come last. Nobody waits for them, and the peers of the other links can answer meanwhile.
        """
        dirty = self._dirty
        if not dirty:
            return 0
        self._dirty = []
        if len(dirty) > 1:
            dirty.sort(key=_is_closing)
        sent = 0
        for link in dirty:
            link.dirty = False
            if link.closed is None:
                sent += self._flush(link, now)
        return sent

    def next_timer(self) -> float | None:
        """Return when :meth:`on_timer` is due; None if no timer is set."""
        at = self._timers.next()
        self.next_due = NEVER if at is None else at
        return at

    def on_timer(self, now: float) -> None:
        """Handle all timers that are due; their output waits for :meth:`flush`."""
        while (due := self._timers.pop(now)) is not None:
            link = due[0]
            link.wake_at = NEVER
            if link.closed is None:
                self._wake(link, now)
            else:
                # The closing period is over, so the link is forgotten. Only its ids and the datagrams of its close are
                # kept, with which `_answer_unknown` answers a verified peer that still sends.
                if link.verified is not None:
                    self._closed_connections.keep(link.cids, link.close_packets, now)
                self._forget(link)
        self.settle(now)

    def close(self, now: float, code: int, message: str) -> None:
        """Close every link and accept no new ones."""
        self._is_closed = True
        for link in list(self._links):
            link.close(code, message)
        self.flush(now)

    def refresh_credentials(self) -> None:
        """Check the files of the certificate, so that a process that opens no connection is warned of its expiry."""
        self._identity.security.refresh(self._clock(), self._identity.wall_clock())

    def statistics(self) -> EndpointStatistics:
        admission = self._admission
        return self._count.snapshot(
            self.engine,
            read_directly=self.read_directly,
            links=len(self._links),
            accepted=admission.accepted,
            handshaking=admission.handshaking,
        )

    # --- input

    def _touch(self, link: QuicLink) -> None:
        """Note that a link has events for :meth:`settle`."""
        if not link.touched:
            link.touched = True
            self._touched.append(link)

    def _answer_unknown(self, connection_id: bytes, reset: bytes | None, source: Address, now: float) -> None:
        """Answer a datagram with a short header whose connection does not exist, if it once existed at this port.

        The answer is the close of that connection if it is still known. Otherwise it is ``reset``, if there is one.
        That is a *stateless reset* (RFC 9000, 10.3), which tells a peer of an earlier process at this port that its
        connection is gone.
        """
        self._count.unknown_connection += 1
        close_packets = self._closed_connections.again(connection_id, now)
        if close_packets:
            self._port.send(close_packets)
        elif reset is not None and self._resets.may_send(now):
            self._count.resets += 1
            self._port.send([(reset, source)])

    def _refuse_connection(self, data: bytes, source: Address, now: float, *, is_delayed: bool) -> None:
        """Answer the first packet of a client for which there is no room, with the limit that it has reached.

        With ``is_delayed``, the client will probably get in when it repeats its packet. It is then told only after it
        has tried for a while.
        """
        reason = self._admission.reason
        self._warn(_NO_ROOM, format_address(source), reason)
        if is_delayed and not self._admission.has_waited(id_in_long_header(data), now):
            return
        answer = refusal(data, reason) if self._admission.may_answer(now) else None
        if answer is not None:
            self._port.send([(answer, source)])

    def _add_accepted(
        self, make_engine: Callable[[QuicLink], Connection], source: Address, now: float, *, is_proved: bool
    ) -> QuicLink:
        """Create the link for a connection that a peer opens.

        ``is_proved`` says that the peer has shown that it owns its address, by returning the token of a Retry packet.
        """
        link = QuicLink(make_engine, None, self._mark_dirty, deadline=now + self._config.connect_timeout)
        self._links[link] = None
        link.claim = self._admission.begin(source, now, is_proved=is_proved)
        return link

    # --- events

    @abstractmethod
    def _settle(self, link: QuicLink, now: float) -> None:
        """Handle all events of a link's connection. Then schedule its next flush, or set its timer."""

    @abstractmethod
    def _deliver_event(self, link: QuicLink, handler: LinkHandler, event: Any) -> None:
        """Pass one event of a stream to a handler."""

    def _end_unhandled(self, link: QuicLink) -> None:
        """Close a link whose handler has raised an exception; the remaining events are dropped."""
        self._count.engine_errors += 1
        text = "closing the connection with %s after an internal error"
        self._log(logging.ERROR, text, format_address(link.address), with_traceback=True)
        link.close(CLOSE_INTERNAL_ERROR, "internal error")

    def reserve_connections(self, name: str, count: int) -> None:
        """Accept ``count`` connections beyond the limits from peers that prove this name."""
        self._admission.reserved[name] = count

    def _begin_early(self, link: QuicLink, event: object) -> None:
        """Handle an event of a link that has no handler yet, because its peer sends before the handshake is complete.

        An attacker can replay such early data, so it goes only to a handler that supports it. If there is one, and the
        peer's ticket is valid, the link gets its handler now. Otherwise this event and all later events are held until
        the handshake is complete, which an attacker cannot achieve with replayed packets.
        """
        # The event must also be held in two further cases:
        # * The link is beyond the limits on connections, so it would be refused after its handshake.
        # * An earlier event is waiting in `link.held`, and this event must not overtake it.
        is_within_limits = link.claim is None or self._admission.is_within_limits(link.claim)
        name = self._early_name(link) if is_within_limits and not link.held else None
        if self._accept_early is None or name is None:
            link.held.append(event)
            return
        link.peer_name = name
        link.is_early = True
        self._count.early += 1
        link.handler = handler = self._accept_early(link)
        handler.link_early(link)
        self._deliver_event(link, handler, event)

    def _early_name(self, link: QuicLink) -> str | None:
        """Return the peer's name according to its ticket; None if the ticket's certificates are no longer valid."""
        try:
            return self._identity.prove(link).name
        except Exception:  # noqa: BLE001 - the end of the handshake reports why
            return None

    def _authenticate(self, link: QuicLink) -> None:
        """Verify the peer at the end of the handshake. Then either start the link's handler, or close the link."""
        try:
            verified = self._identity.prove(link)
        except Exception as error:  # noqa: BLE001 - any peer that cannot be verified is rejected
            self._refuse(link, str(error))
            return
        if link.expected_name is not None and link.expected_name != verified.name:
            self._refuse(link, f"{format_address(link.address)} is node {verified.name!r}, not {link.expected_name!r}")
            return
        link.verified = verified
        link.peer_name = verified.name
        link.is_early = False
        # Only an accepted link has a claim, and counts towards the limits of connections.
        if link.claim is not None and not self._admission.verify(link.claim, verified.name):
            reason = self._admission.reason
            self._count.refused += 1
            self._warn(_NO_ROOM, format_address(link.address), reason)
            self._close_unused(link, reason, CLOSE_TOO_MANY, CloseKind.CLOSED)
            return
        self._count.established += 1
        if link.engine.is_resumed:
            self._count.resumed += 1
        # At first a peer may open only a few streams (128 of each kind with aioquic), which is enough for the permanent
        # streams. Only a verified peer may open more, because one frame can open all allowed streams, and each stream
        # costs over a KiB.
        link.engine.allow_more_streams(self._config.max_calls_per_connection)
        if link.new_ticket is not None:
            # The engine has already sent the peer a ticket for its next connection. That ticket is valid from now on.
            self._identity.give(link.new_ticket, verified)
        self._finish_early_data(link)

    def _finish_early_data(self, link: QuicLink) -> None:
        """Tell the handler of a verified link that it is ready, and deliver the events that were held until now.

        This is the last step of every successful handshake, with or without early data.
        """
        if link.early_handler is not None and link.engine.lost_early:  # The peer has not taken this side's early data.
            self._count.early_lost += 1
            link.early_handler.link_early_lost(link)
        if link.handler is None:
            link.handler = self._accept(link)
        link.handler.link_ready(link)
        held = link.held
        link.held = []
        for event in held:
            if link.is_ready:  # The handler may close the link while it handles an event.
                self._deliver_event(link, link.handler, event)

    def _refuse(self, link: QuicLink, why: str) -> None:
        """Close a link whose peer could not be verified."""
        self._close_unused(link, why, CLOSE_UNAUTHENTICATED, CloseKind.UNAUTHENTICATED)
        self._warn("refused %s: %s", format_address(link.address), why)

    def _close_unused(self, link: QuicLink, why: str, code: int, kind: CloseKind) -> None:
        """Close a link that never became ready. Its next flush sends the close, and no data."""
        link.reason = LinkClosed(code, why, by_peer=False, kind=kind)
        link.closing = (code, why)

    # --- output

    def send_at_once(self, link: QuicLink, stream_id: int, data: bytes, now: float) -> bool:
        """Write to a stream and send, in one step of the engine; return False if that is impossible.

        This default is for an engine without such a fast path. The caller then writes and flushes as usual.
        """
        return False

    def _flush_soon(self, link: QuicLink, now: float) -> None:
        """Flush a link together with the others. During the handshake, flush it now: no handler can add any data."""
        if link.verified is None:
            self._flush(link, now)
        else:
            self._mark_dirty(link)

    def _mark_dirty(self, link: QuicLink) -> None:
        link.dirty = True
        self._dirty.append(link)
        if len(self._dirty) == 1 and self.on_dirty is not None:
            self.on_dirty()

    def _flush(self, link: QuicLink, now: float) -> int:
        """Send a link's output and perhaps its close; return how many datagrams the port has accepted."""
        if link.touched and link.verified is None and link.closing is None:
            return 0  # Its input may have completed the handshake. `settle` verifies the peer first, and then flushes.
        engine = link.engine
        sent = 0
        try:
            if engine.ended is None:
                # First the data: always if the link is open, never if it was given up (`reason`), and if it is closing,
                # only while some data is unacknowledged.
                if link.reason is None and (link.closing is None or engine.unacknowledged_bytes):
                    sent = self._send_paced(engine, now)
                # Then the close, unless the connection has ended while the data was sent.
                if link.closing is not None and engine.ended is None:
                    code, message = link.closing
                    engine.close(code, None, clip_message(message))
                    link.close_packets = engine.datagrams_to_send(now)
                    sent += self._port.send(link.close_packets)
        except Exception:  # noqa: BLE001 - an error in the engine affects only this link
            self._break(link)
        if engine.ended is not None:
            self._finish(link, engine.ended)
        elif link.wake_at > now + SOON:  # A timer that is about to fire anyway is left as it is.
            self._arm(link, now)
        return sent

    def _send_paced(self, engine: Connection, now: float) -> int:
        """Send bursts until the pacer, which spreads packets over time, asks for a pause.

        Returns how many datagrams the port has accepted.
        """
        send = self._port.send
        datagrams = engine.datagrams_to_send(now)
        sent = 0
        while datagrams:
            sent += send(datagrams)
            paced_until = engine.paced_until
            if paced_until is None or engine.ended is not None:  # None: no packets are waiting for the pacer.
                break
            now = self._clock()  # Sending has taken time, so the pacer's pause may be over already.
            if paced_until > now:
                break
            datagrams = engine.datagrams_to_send(now)
        return sent

    def _repeat_close(self, link: QuicLink) -> None:
        """Send the close of an ended link again, a limited number of times, because its peer still sends."""
        if link.close_packets and link.close_repeats_left:
            link.close_repeats_left -= 1
            self._port.send(link.close_packets)

    # --- timers

    def _arm(self, link: QuicLink, now: float) -> None:
        """Set a link's timer to the time that its engine asks for."""
        at = link.engine.get_timer()
        if at is not None:
            self._wake_by(link, at, now)

    def _wake_by(self, link: QuicLink, at: float, now: float) -> None:
        """Make sure that a link is woken by the time ``at``, or by the deadline of its handshake."""
        if link.verified is None:
            at = min(at, link.deadline)
        at = max(at, now + _SHORTEST_SLEEP)
        if at < link.wake_at:
            self._set_timer(link, at)

    def _set_timer(self, link: QuicLink, at: float) -> None:
        self.next_due = min(self.next_due, at)
        link.wake_at = at
        self._timers.set(link, at)

    def _wake(self, link: QuicLink, now: float) -> None:
        """Handle the timer of an open link: the deadline of its handshake, its idle timeout, or the engine's timer."""
        engine = link.engine
        if link.verified is None and link.closing is None and now >= link.deadline:
            self._time_out(link)
        else:
            at = engine.get_timer()
            if at is None or at > now:  # the timer has moved meanwhile
                self._arm(link, now)
                return
            try:
                # After the idle timeout, the close is not sent now. It is kept in case the peer sends again.
                if link.verified is not None and engine.is_idle(now):
                    self._closed_connections.keep(link.cids, engine.end_idle(now), now)
                else:
                    engine.handle_timer(now)
            except Exception:  # noqa: BLE001 - an error in the engine affects only this link
                self._break(link)
            self._touch(link)
        # The next flush sends the close or the engine's packets, and sets the timer again.
        if not link.dirty:
            self._mark_dirty(link)

    def _time_out(self, link: QuicLink) -> None:
        """Give up a handshake that has passed its deadline."""
        message = f"no handshake with {format_address(link.address)} within {self._config.connect_timeout:g} s"
        link.reason = LinkClosed(CLOSE_HANDSHAKE_TIMEOUT, message, by_peer=False, kind=CloseKind.HANDSHAKE_FAILED)
        link.closing = (CLOSE_HANDSHAKE_TIMEOUT, message)

    # --- the end

    def _break(self, link: QuicLink) -> None:
        """End a link silently, because its engine has raised the exception that is being handled."""
        self._count.engine_errors += 1
        self._warn("the QUIC engine failed on a connection with %s", format_address(link.address), with_traceback=True)
        if link.engine.ended is None:
            message = "the QUIC engine failed on this connection"
            link.engine.ended = Ended(
                _INTERNAL_ERROR, is_application=False, message=message, by_peer=False, is_silent=True
            )

    def _finish(self, link: QuicLink, ended: Ended) -> None:
        """Remove a link whose connection has ended, and tell its handler why."""
        was_verified = link.verified is not None
        # Without `was_ready`, the end is described as a failed handshake. A deliberate close by this side (`closing`)
        # is no such failure, even if the peer was never verified.
        reason = link.reason or describe_end(
            ended,
            format_address(link.address),
            was_ready=was_verified or link.closing is not None,
            had_backlog=link.buffered_bytes > 0,
        )
        self._drop(link, reason)
        if not was_verified:
            if reason.kind is CloseKind.UNAUTHENTICATED:
                self._count.unauthenticated += 1
            else:
                self._count.handshakes_failed += 1
        if link.close_packets:
            # This side has sent a close, so the closing period begins. It lasts until the engine's timer, when
            # `on_timer` forgets the link. Without such a timer, the handshake's deadline is used, even if it is past.
            link.close_repeats_left = _MAX_CLOSE_REPEATS
            at = link.engine.get_timer() or link.deadline
            self._set_timer(link, math.ceil(at / _CLOSE_TIMER_STEP) * _CLOSE_TIMER_STEP)
        else:
            self._timers.cancel(link)
            self._forget(link)
        # The earliest timer may be later now. A time in the past makes the pump ask `next_timer` again.
        self.next_due = 0.0
        if link.handler is not None:
            link.handler.link_closed(link, reason)

    def _drop(self, link: QuicLink, reason: LinkClosed) -> None:
        """Mark a link as closed, and stop counting it towards the limits."""
        link.closed = reason
        del self._links[link]
        if link.claim is not None:
            self._admission.end(link.claim)

    def _forget(self, link: QuicLink) -> None:
        """Remove the connection ids of a link from the routes."""
        for cid in list(link.cids):
            self._unroute(link, cid)

    def _route_to(self, link: QuicLink) -> Callable[[bytes], None]:
        """Return a function with which an engine registers the connection ids of a link."""

        def route(cid: bytes) -> None:
            if cid not in self._routes:
                self._routes[cid] = link
                link.cids[cid] = None

        return route

    def _unroute(self, link: QuicLink, cid: bytes) -> None:
        if cid in link.cids:
            del link.cids[cid]
            del self._routes[cid]

    def _warn(self, message: str, *args: object, with_traceback: bool = False) -> None:
        self._log(logging.WARNING, message, *args, with_traceback=with_traceback)

    def _log(self, level: int, message: str, *args: object, with_traceback: bool) -> None:
        """Log a message, unless the same format string was logged recently. Strangers must not fill the log."""
        now = self._clock()
        if now >= self._log_at.get(message, -NEVER):
            self._log_at[message] = now + _LOG_INTERVAL
            log.log(level, message, *args, exc_info=with_traceback)
