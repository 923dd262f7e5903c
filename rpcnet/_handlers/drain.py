"""How long a node that stops still waits for its calls.

A call that is cut off may have done half of its work, but one that never ran can be repeated on any node. So every
queue asks before it starts a call, and hands it back if it is not expected to end in time.
"""

from __future__ import annotations

import math

import attrs
import trio

_TIME_TO_ANSWER = 0.05


@attrs.define(eq=False)
class Drain:
    """The drain of one server, or of the node of a worker process."""

    own_name: str = ""
    ends_at: float = math.inf
    """When the running calls are cancelled; infinity until the node stops."""

    @property
    def has_end(self) -> bool:
        """Whether the node stops, so that calls can be too late."""
        return self.ends_at != math.inf

    def is_too_late(self, caller: str | None, seconds: float) -> bool:
        """Return whether a call of some length must not start now. The node's own calls are parts of running ones."""
        return caller != self.own_name and trio.current_time() + seconds + _TIME_TO_ANSWER > self.ends_at
