"""Circuit breakers: fixed numbers of failures that eject a node for all methods, whatever its peers do.

A client with a :class:`CircuitBreaker` policy *ejects* a node that keeps failing: it sends the node no calls for a
pause, and then a *trial* call. This file decides when; ``ejections.py`` keeps the ejected nodes and times their trials.

The rules of this file:

* A node is ejected after a number of failures in a row, or when too large a share of its calls fails within a window.
* Only errors that concern the node count as failures: it is gone, full, or too slow. Errors from handlers do not count,
  not even ``Internal``: otherwise one call that crashes every handler would eject all nodes.
* When the pause is over, the node gets ``probes`` trial calls. A successful trial brings the node back; a failed one
  ejects it for twice as long. A success does not reset the doubling, which lasts as long as the node is tracked.
* Only nodes that failed recently are tracked. A record belongs to a *boot id*, which changes whenever the node starts,
  so a restarted process has a clean record.
"""

from __future__ import annotations

import enum
import math

import attrs
import msgspec

from rpcnet._util.checks import between
from rpcnet.errors import (
    CallCancelled,
    ConfigError,
    DeadlineExceeded,
    ResourceExhausted,
    StatusError,
    Unauthenticated,
    Unavailable,
)
from rpcnet.events import NodeInfo

from .ejections import ALL_METHODS, Ejection, Ejections, Reason, Tie

_MAX_WATCHED = 4096
_MAX_DOUBLINGS = 32

_Key = tuple[str, int]
"""Node id and boot id."""


@attrs.frozen(kw_only=True)
class CircuitBreaker:
    """When a node that fails calls is ejected, and for how long.

    An attempt counts as a failure if it ends with ``Unavailable`` or at its deadline, or if it is refused before it
    reaches a handler. The deadline of a stream only counts before its first value, or while its requests wait to be
    accepted. Any other response of a handler is a success, even ``Internal``. A cancelled attempt is neither.

    If no other worker is left, ejected nodes are called anyway. Calls with ``node=`` ignore the breaker. Outlier
    detection stays on, may eject a node sooner, and uses ``ejection``, ``max_ejection``, ``probes`` and ``max_ejected``
    too.
    """

    failures: int = attrs.field(default=5, validator=between(1, 1_000_000))
    """Consecutive failures after which a node is ejected."""
    failure_ratio: float = attrs.field(default=0.5, validator=between(0.01, 1))
    """A node is ejected when at least this share of its calls within ``window`` fails."""
    min_calls: int = attrs.field(default=20, validator=between(1, 1_000_000))
    """Calls within ``window`` below which the share is ignored."""
    window: float = attrs.field(default=10.0, validator=between(0.1, 3600))
    """Seconds over which the share is measured, beginning with a node's first failure."""
    ejection: float = attrs.field(default=5.0, validator=between(0.01, 3600))
    """Seconds for which a node gets no calls after its first ejection; doubled each time it fails again."""
    max_ejection: float = attrs.field(default=60.0, validator=between(0.01, 86400))
    """The upper limit of the doubled time, in seconds; not below ``ejection``."""
    probes: int = attrs.field(default=1, validator=between(1, 1000))
    """Calls that probe an ejected node when its time is up; as many again an ejection later if none of them ends."""
    max_ejected: float = attrs.field(default=0.5, validator=between(0, 1))
    """The largest share of the workers for a call that is skipped. One may always be, unless it is the only one."""

    def __attrs_post_init__(self) -> None:
        """Check the fields against each other."""
        if self.max_ejection < self.ejection:
            raise ConfigError(
                f"CircuitBreaker.max_ejection = {self.max_ejection}: must not be below ejection = {self.ejection}"
            )


class Verdict(enum.Enum):
    """What the outcome of an attempt says about its node."""

    SUCCEEDED = "succeeded"
    FAILED = "failed"
    """The node is unreachable, full or too slow."""
    UNKNOWN = "unknown"
    """Nothing, because the caller gave up, the call's key has moved, or the error arose in the caller's own process."""


def verdict_on(error: StatusError | None) -> Verdict:
    """Return what the outcome of an attempt says about the node; ``error`` is None if the attempt had a result."""
    if isinstance(error, (Unavailable, DeadlineExceeded)):  # These count even if the client has raised them itself.
        return Verdict.UNKNOWN if error.key_has_moved else Verdict.FAILED
    if isinstance(error, CallCancelled) or (error is not None and error.is_local):
        return Verdict.UNKNOWN
    if isinstance(error, (ResourceExhausted, Unauthenticated)) and error.never_ran:
        # The node has turned the call away before any handler ran: it is full, or is not the expected node.
        return Verdict.FAILED
    return Verdict.SUCCEEDED  # A result, or an error from a handler, shows that the node works.


class _Record(msgspec.Struct, eq=False):
    """The recent outcomes of a node that has failed."""

    window_begun: float
    """When the current half of the window began."""
    failed_at: float
    """When a call last failed."""
    in_a_row: int = 0
    # The counts of the current half of the window, and of the half before it.
    calls: int = 0
    failures: int = 0
    earlier_calls: int = 0
    earlier_failures: int = 0
    ejections: int = 0
    """How often the node was ejected; each time doubles the pause."""


class Breakers:
    """Tracks the nodes that fail the calls of one client."""

    def __init__(self, policy: CircuitBreaker, ejections: Ejections) -> None:
        self._policy = policy
        self._ejections = ejections
        self._records: dict[_Key, _Record] = {}

    def end(self, node: NodeInfo, verdict: Verdict, begun: float, now: float) -> None:
        """Record the outcome of an attempt that began at ``begun``, and eject or restore its node.

        | the node    | the attempt | after a success  | after a failure                          |
        | ----------- | ----------- | ---------------- | ---------------------------------------- |
        | not ejected | any         | only counted     | counted; ejected if it fails too often   |
        | ejected     | a trial     | restored         | ejected again, for twice as long         |
        | ejected     | not a trial | not counted      | not counted                              |
        """
        if verdict is Verdict.UNKNOWN or (verdict is Verdict.SUCCEEDED and not self._records):
            return
        key = (node.id, node.boot_id)

        # Find the node's record. Only a failure creates one.
        if verdict is Verdict.FAILED:
            self._forget(now)
            record = self._records.pop(key, None) or _Record(now, now)
            self._records[key] = record  # keeps the records sorted by latest failure
        elif (known := self._records.get(key)) is not None:
            record = known
        else:
            return  # A success of a node without recent failures.

        # Count the outcome. For an ejected node, only a trial counts, and that trial alone decides.
        ejection = self._ejections.get(node, ALL_METHODS)
        # A call is not a trial if it began before the ejection, or if no trial has begun yet, as an infinite
        # ``restored_at`` shows. In the second case, the call only went to this node for lack of another worker.
        is_ignored = ejection is not None and (begun < ejection.since or ejection.restored_at == math.inf)
        if is_ignored:
            return
        self._count(record, verdict, now)
        if verdict is Verdict.SUCCEEDED:
            if ejection is not None:
                self._ejections.restore(ejection, now)
        elif ejection is not None or self._fails_too_often(record):
            # A trial has failed, or the breaker trips. The counts start again.
            record.ejections += 1
            record.in_a_row = record.calls = record.failures = record.earlier_calls = record.earlier_failures = 0
            pause = self._pause_of(record)
            # ``Tie.JOB_RETRY`` makes all calls avoid the node, except the calls whose key never spills over.
            # A node whose trial does not end is restored after a while. ``fails_after`` makes that wait longer for a
            # node that takes long to fail.
            self._ejections.add(
                Ejection(node, ALL_METHODS, Reason.BREAKER, now, pause, fails_after=now - begun, breaks=Tie.JOB_RETRY)
            )

    def _count(self, record: _Record, verdict: Verdict, now: float) -> None:
        """Count a call in the window, which is kept in two halves so that old calls expire."""
        half = self._policy.window / 2
        passed = int((now - record.window_begun) / half)  # How many halves have ended.
        if passed:
            is_next = passed == 1
            record.earlier_calls = record.calls if is_next else 0
            record.earlier_failures = record.failures if is_next else 0
            record.calls = record.failures = 0
            record.window_begun += passed * half
        record.calls += 1
        if verdict is Verdict.FAILED:
            record.failures += 1
            record.in_a_row += 1
            record.failed_at = now
        else:
            record.in_a_row = 0

    def _fails_too_often(self, record: _Record) -> bool:
        policy = self._policy
        calls = record.calls + record.earlier_calls
        failures = record.failures + record.earlier_failures
        return record.in_a_row >= policy.failures or (
            calls >= policy.min_calls and failures >= policy.failure_ratio * calls
        )

    def _pause_of(self, record: _Record) -> float:
        """Return the seconds for which a node is ejected this time."""
        policy = self._policy
        return min(policy.max_ejection, policy.ejection * 2.0 ** min(record.ejections - 1, _MAX_DOUBLINGS))

    def _forget(self, now: float) -> None:
        """Drop the nodes whose last failure is long ago, and the least recent ones if there are still too many."""
        # After its last failure, a record is kept for the window plus twice the longest pause.
        keep_since = now - self._policy.window - 2 * self._policy.max_ejection
        while self._records:
            key, record = next(iter(self._records.items()))
            if record.failed_at >= keep_since and len(self._records) < _MAX_WATCHED:
                return
            del self._records[key]
