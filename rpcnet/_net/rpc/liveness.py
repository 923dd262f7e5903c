"""Detects a server that no longer answers while calls wait for it. The endpoint runs the checks periodically."""

from __future__ import annotations

from .session import Session

LIVENESS_CHECKS = 4
"""How often a caller pings within ``silence_timeout``."""
REFUSED_FOR = 0.3
"""Seconds for which reports of a closed port must continue before they count. QUIC retransmits meanwhile."""


class LivenessCheck:
    """Detects that the server of one connection has stopped acknowledging packets.

    Only a QUIC acknowledgement counts as an answer. Data does not: if a path is broken in one direction, results may
    still arrive while nothing reaches the server.

    The round-trip time or the session's ``progress`` changes with each acknowledgement, even that of a ping. So if the
    pair ``(rtt, progress)`` is the same as before, the server has acknowledged nothing in between.
    """

    __slots__ = ("_last", "_refused", "_silent_ticks")

    def __init__(self) -> None:
        self._silent_ticks = 0
        self._last: tuple[float, int] | None = None
        """The pair at the last check; None if no call waited then."""
        self._refused: tuple[float, tuple[float, int]] | None = None
        """When the first of the current reports of a closed port arrived, and the pair at that time."""

    def check(self, session: Session, *, has_waiting_calls: bool) -> int:
        """Ping the server if calls wait for it; return how many checks in a row found no acknowledgement."""
        if not has_waiting_calls:
            self._silent_ticks = 0
            self._last = None
            return 0
        state = session.link.statistics()
        last = self._last
        self._last = (state.rtt, session.progress)
        is_answered = last is None or self._last != last or not state.bytes_in_flight
        self._silent_ticks = 0 if is_answered else self._silent_ticks + 1
        session.link.ping()
        return self._silent_ticks

    def is_refused(self, session: Session, now: float) -> bool:
        """Record an ICMP report that the server's port is closed. Return whether the reports are credible by now.

        Such reports can be forged, and a server may be restarting. So the reports count only if they continue for
        ``REFUSED_FOR`` seconds without any acknowledgement.
        """
        if not session.calls_in_flight:
            self._refused = None
            return False
        state = (session.link.statistics().rtt, session.progress)
        if self._refused is None or self._refused[1] != state:
            self._refused = (now, state)
            session.link.ping()
            return False
        return now - self._refused[0] >= REFUSED_FOR
