"""Holds member records that may be outdated, until the nodes that they describe have confirmed them.

A record which says that an unlisted node is alive would add that node to the table. If the record is old, it would
revive a node that has gone, and an old record in one node's memory would revive it again and again. So
``record_intake.py`` only accepts such a record while it is fresh, and puts all others here.

The rules of this file:

* A record that waits here is neither listed nor passed on.
* The node that the record describes is pinged three times, at growing intervals. If the node answers, the record is
  accepted. If it does not, the record is dropped.
* The table is bounded: further old records are ignored. A later comparison of tables will bring them up again.
"""

from __future__ import annotations

import msgspec

from .members import MemberRecord, supersedes
from .messages import FIRST_CHECK_SEQ

_MAX_CHECKS = 1024
_PAUSES = (1.0, 5.0, 25.0)  # Seconds to wait for an answer after each ping.
_MOST_PINGS = 8  # The most pings that one call of ``due`` asks for.


class Check(msgspec.Struct, eq=False):
    """A record that waits for an answer from the node that it describes."""

    record: MemberRecord
    seq: int
    """The sequence number of the pings."""
    due_at: float
    """When to ping again, or to drop the record."""
    asked: int = 0
    """How many pings were sent."""


class UnverifiedRecords:
    """The records that are not accepted yet."""

    def __init__(self) -> None:
        self._checks: dict[str, Check] = {}
        self._count = 0

    def __len__(self) -> int:
        return len(self._checks)

    def __contains__(self, node_id: object) -> bool:
        return node_id in self._checks

    def add(self, record: MemberRecord, now: float) -> None:
        """Add a record; of two records about one node, the newer one is kept."""
        known = self._checks.get(record.id)
        if known is not None:
            if supersedes(record, known.record):
                known.record = record
        elif len(self._checks) < _MAX_CHECKS:
            # The answer's sequence number tells a check from a probe, so the count wraps within the range for checks.
            seq = FIRST_CHECK_SEQ | (self._count & 0x3FFF_FFFF)
            self._count += 1
            self._checks[record.id] = Check(record, seq, now)

    def settle(self, node_id: str) -> MemberRecord | None:
        """Remove and return the record of a node that has answered; None if no record of that node waits."""
        check = self._checks.pop(node_id, None)
        return None if check is None else check.record

    def next_timer(self) -> float | None:
        """Return when :meth:`due` should be called."""
        return min(check.due_at for check in self._checks.values()) if self._checks else None

    def due(self, now: float) -> list[Check]:
        """Return the records whose nodes must be pinged now, a few at a time; drop a record after its last ping."""
        asking: list[Check] = []
        for check in list(self._checks.values()):
            if check.due_at > now or len(asking) == _MOST_PINGS:
                continue
            if check.asked == len(_PAUSES):
                del self._checks[check.record.id]
                continue
            check.due_at = now + _PAUSES[check.asked]
            check.asked += 1
            asking.append(check)
        return asking
