"""Finds the callers whose process has ended, so that their handlers are cancelled.

When a process dies, the kernel closes its TCP connections. It does nothing for QUIC, except to report "port closed"
(ICMP port unreachable) when a datagram arrives. Such a report alone proves little: it can be forged or late, and a NAT
or a relay sends it for the former address of a caller that is alive.

So a server looks for a dead caller in these steps:

1. A caller pings while it waits for calls, and announces in its HELLO (its first frame) how long it may be silent. It
   is *overdue* when it has been silent for longer. A caller that runs and reaches the server is never overdue.
2. The server *probes* the port of an overdue caller with an empty datagram, to provoke a report. Silence alone ends
   nothing here, because a paused process keeps its port and its calls.
3. After the first report, the server pings the caller. Any packet of the caller, from any address, cancels the reports.
4. If the reports continue for ``REFUSED_FOR`` seconds, the server closes the connection.

A caller that waits for calls is therefore in one of three states. Any packet from the caller returns it to the first::

    state       how it is stored                        what a report does
    on time     not in `_overdue`                       nothing
    overdue     in `_overdue`, without a recent report  makes the caller reported, and sends the ping
    reported    in `_overdue`, with a recent report     closes the connection, if `REFUSED_FOR` has passed

A reported caller is merely overdue again when its first report is older than ``_REPORT_LIFETIME``.

No code here sees the caller's packets. Instead, each packet restarts the connection's idle timeout, so a caller has
answered if that timeout now has a later start than the start that is stored in ``_Overdue.silent_since``.

Datagrams to a lost host of the same subnet wait for ARP, and occupy the send buffer that all connections share. So the
probes are limited, and a caller without a report gets no ping, because QUIC would retransmit the ping.

Nothing here runs for each call, and nothing has a timer: the task that measures the load calls ``check``.

The method has these limits:

* A slow stream from the server can double the time, because its first value after the caller's death restarts the wait.
* Linux sends about one report per second to another host (``net.ipv4.icmp_ratelimit``). If many callers on one host die
  together, each additional caller takes about two seconds longer to notice. The same limit delays a client's reports
  about a dead server by up to 10 seconds, if its host has many connections to that server. To prevent that, share one
  client, or lower the setting on the server's host.
* A forked child of a Trio or asyncio caller keeps the port open. If the parent dies first, it is only silent.
* A caller behind a relay is only silent too, because its port is also closed while it runs without a tunnel.
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Collection

import msgspec

from rpcnet._net.addresses import Address
from rpcnet._net.ports import DatagramPort
from rpcnet._net.pump import PortPump

from .liveness import REFUSED_FOR
from .server_session import ServerSession
from .session import CLOSE_PEER_FAILED

_CHECK_INTERVAL = 0.5
_MAX_PROBES = 16
"""How many callers without a report each check probes.

A probe to a lost host stays in the send buffer while ARP waits, for 3 seconds. At this rate, such probes occupy a sixth
of Linux's usual send buffer.
"""
_MARGIN = 1.0
"""Seconds by which the ping of a running caller may be late."""
_REPORT_LIFETIME = 3.0
"""Seconds within which a second report must confirm the first; a report after that time starts anew.

Linux sends only one report per second, and a confirmation only counts ``REFUSED_FOR`` seconds after the first report.
This time must be well above both, or no report could ever be confirmed.
"""
_ROUNDING = 1e-5
"""Seconds by which two computations of the same time may differ."""


class _Overdue(msgspec.Struct, eq=False):
    """A caller that has been silent for longer than it announced."""

    silent_since: float
    """When the connection's idle timeout began. If it has restarted since, the caller has sent a packet."""
    probed_at: float = -math.inf
    reported_at: float = -math.inf
    """When the first report arrived. Further reports do not move this time until it is stale."""

    def has_recent_report(self, now: float) -> bool:
        return now - self.reported_at <= _REPORT_LIFETIME


class LostCallers:
    """Closes the connections of a port whose callers have died.

    Args:
        port: the port.
        pump: reads the port and sends its output.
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
        self._find_overdue(now)
        reported = [session for session, overdue in self._overdue.items() if overdue.has_recent_report(now)]
        unreported = [session for session, overdue in self._overdue.items() if not overdue.has_recent_report(now)]
        in_turn = heapq.nsmallest(_MAX_PROBES, unreported, key=lambda session: self._overdue[session].probed_at)
        # A host limits the rate of its reports, and answers the first probes. Confirming a report is worth more than
        # getting a first report, so the reported callers come first.
        for session in reported + in_turn:
            self._overdue[session].probed_at = now
            self._port.send([(b"", session.link.address)])

    def on_refused(self, address: Address, at: float) -> None:
        """Take a report that the port at an address is closed."""
        # `far_end` is the address that `check` probes, but is None until the caller has been verified.
        for session in [session for session in self._overdue if session.far_end == address]:
            if not self._is_still_overdue(session):
                continue
            overdue = self._overdue[session]
            if not overdue.has_recent_report(at):
                overdue.reported_at = at
                self._ping(session, overdue)
            elif at - overdue.reported_at >= REFUSED_FOR:
                session.close(CLOSE_PEER_FAILED, "no process listens at its address any more")

    def forget(self, session: ServerSession) -> None:
        """Stop probing a caller."""
        self._overdue.pop(session, None)

    def _find_overdue(self, now: float) -> None:
        """Update ``_overdue``: add the callers that have become overdue, and drop callers that wait for no call."""
        for session in self._sessions:
            is_waiting = session.calls_in_flight and session.link.is_ready and not session.link.has_ended
            if not is_waiting:
                self.forget(session)
            elif not self._is_still_overdue(session) and self._is_late(session, now):
                self._overdue[session] = _Overdue(self._silent_since(session))

    def _is_late(self, session: ServerSession, now: float) -> bool:
        """Return whether a caller has been silent for longer than it announced."""
        announced = None if session.peer_hello is None else session.peer_hello.max_silence
        if announced is None:
            # A caller behind a relay announces nothing, because its port is closed for as long as it has no tunnel.
            return False
        return now - self._silent_since(session) > announced + _MARGIN

    def _is_still_overdue(self, session: ServerSession) -> bool:
        """Return whether a caller was overdue and has been silent since; forget the caller if it has answered."""
        overdue = self._overdue.get(session)
        if overdue is None:
            return False
        has_answered = self._silent_since(session) > overdue.silent_since + _ROUNDING
        if has_answered:
            self.forget(session)
        return not has_answered

    def _ping(self, session: ServerSession, overdue: _Overdue) -> None:
        session.link.ping()
        # Sending the ping may restart the idle timeout, which would look like an answer. So send the ping now, and
        # store the new start of the timeout.
        self._pump.flush()
        overdue.silent_since = self._silent_since(session)

    def _silent_since(self, session: ServerSession) -> float:
        """Return when the idle timeout began.

        Each packet of the caller restarts that timeout. Afterwards the server restarts it once more, when it first
        sends a packet that must be acknowledged (RFC 9000, 10.1). The silence then seems shorter than it is, which only
        delays the detection of a dead caller.
        """
        engine = session.link.engine
        now = self._pump.clock.current_time()
        return now + engine.idle_time_left(now) - engine.idle_timeout
