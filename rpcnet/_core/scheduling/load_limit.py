"""Client-side load shedding: limits on a client's calls in flight per worker, and on its waiting calls.

This file only has the settings. The calls wait in ``backlog.py``.
"""

from __future__ import annotations

import attrs

from rpcnet._util.checks import between


@attrs.frozen(kw_only=True)
class LoadLimit:
    """How many calls a client has in flight on each worker, and how many may wait."""

    max_in_flight: int = attrs.field(default=100, validator=between(1, 1_000_000))
    """Calls from this client on one worker at once, including streams and retries."""
    max_waiting: int = attrs.field(default=1000, validator=between(0, 1_000_000))
    """Calls that may wait while all matching workers are full; others fail with ``ResourceExhausted`` immediately."""
    max_wait: float = attrs.field(default=5.0, validator=between(0, 3600))
    """Seconds that a call may wait before it fails with ``ResourceExhausted``."""
