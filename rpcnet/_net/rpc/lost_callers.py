"""Finds the callers whose process has ended, so that their handlers are cancelled.

When a process dies, the kernel closes its TCP connections. It does nothing for QUIC, except to report "port closed"
(ICMP port unreachable) when a datagram arrives. Such a report alone proves little: it can be forged or late, and a NAT
or a relay sends it for the former address of a caller that is alive.

The rules of this file:

* A caller pings while it waits for calls, and its HELLO says how long it may be silent. It is *overdue* when it has
  been silent for longer. A running caller is never overdue, even if its address changes, so it costs no datagram here.
* An overdue caller is pinged. Silence alone ends nothing here, because a paused process keeps its port and its calls.
* Reports count only for an overdue caller, and only if they continue for a while, as at a client. Any packet of the
  caller, from any address, cancels them.
* Nothing here runs for each call, and nothing has a timer: the task that measures the load calls ``check``.
"""

from __future__ import annotations

import math
from collections.abc import Collection

import attrs

from rpcnet._net.addresses import Address
from rpcnet._net.ports import DatagramPort
from rpcnet._net.pump import PortPump

from .client_session import REFUSED_FOR
from .server_session import ServerSession
from .session import CLOSE_PEER_FAILED

_CHECK_INTERVAL = 0.5
_MARGIN = 1.0
"""Seconds by which the ping of a running caller may be late."""
_UNANNOUNCED_SILENCE = 10.0
"""Versions up to 0.9.0 announce no silence. Behind a relay, they wait this long for a new tunnel by default."""
_REPORT_LIFETIME = 3.0
"""Seconds after which a report that no other report has confirmed is stale. Linux sends one report per second."""
_ROUNDING = 1e-5


@attrs.define(eq=False)
class _Overdue:
    """A caller that has been pinged, and has not answered yet."""

    silent_since: float
    """The start of its idle timeout, after the ping. Only a packet of the caller moves it."""
    reported_at: float = -math.inf
    """When the first of the recent reports arrived."""


class LostCallers:
    """Closes the connections of a port whose callers have died.

    Args:
        port: the port.
        pump: its pump.
        sessions: the serving sides of its connections; the owner keeps the collection up to date.
    """

    def __init__(self, port: DatagramPort, pump: PortPump, sessions: Collection[ServerSession]) -> None:
        self._port = port
        self._pump = pump
        self._sessions = sessions
        self._overdue: dict[ServerSession, _Overdue] = {}
        self._check_at = -math.inf

    def check(self, now: float) -> None:
        """Probe the callers that are overdue, unless the last check was a moment ago."""
        if now < self._check_at:
            return
        self._check_at = now + _CHECK_INTERVAL
        for session in list(self._sessions):
            if not (session.calls_in_flight and session.link.is_ready):
                self.forget(session)
            elif self._is_still_overdue(session):
                self._probe_port(session)
            elif self._is_late(session, now):
                self._ping(session)
                self._probe_port(session)

    def on_refused(self, address: Address, at: float) -> None:
        """Take a report that the port at an address is closed."""
        for session, overdue in list(self._overdue.items()):
            if session.far_end != address or not self._is_still_overdue(session):
                continue
            reported_for = at - overdue.reported_at
            if reported_for > _REPORT_LIFETIME:
                overdue.reported_at = at
            elif reported_for >= REFUSED_FOR:
                session.close(CLOSE_PEER_FAILED, "no process listens at its address any more")

    def forget(self, session: ServerSession) -> None:
        """Stop probing a caller."""
        self._overdue.pop(session, None)

    def _is_late(self, session: ServerSession, now: float) -> bool:
        announced = None if session.peer_hello is None else session.peer_hello.max_silence
        return now - self._silent_since(session) > (announced or _UNANNOUNCED_SILENCE) + _MARGIN

    def _is_still_overdue(self, session: ServerSession) -> bool:
        """Return whether a caller was pinged and has been silent since; forget the ping if it has answered."""
        overdue = self._overdue.get(session)
        if overdue is None:
            return False
        has_answered = self._silent_since(session) > overdue.silent_since + _ROUNDING
        if has_answered:
            self.forget(session)
        return not has_answered

    def _ping(self, session: ServerSession) -> None:
        session.link.ping()
        # The first packet that needs an answer restarts the idle timeout (RFC 9000, 10.1), so send it before looking.
        self._pump.flush()
        if session.link.is_ready:
            self._overdue[session] = _Overdue(self._silent_since(session))

    def _probe_port(self, session: ServerSession) -> None:
        """Give the caller's host a reason to report. QUIC repeats its ping only with exponential backoff."""
        self._port.send([(b"", session.link.address)])

    def _silent_since(self, session: ServerSession) -> float:
        engine = session.link.engine
        now = self._pump.clock.current_time()
        return now + engine.idle_time_left(now) - engine.idle_timeout
