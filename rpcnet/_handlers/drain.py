"""The drain of a node that stops: the time for which it still waits for its calls, before it cancels them.

A call that is cut off may have done half of its work, whereas a call that never ran can be repeated on any node. So
every queue asks :class:`Drain` before it starts a call, and refuses a call that is not expected to end in time.
"""

from __future__ import annotations

import math

import msgspec
import trio

_TIME_TO_ANSWER = 0.05
"""Seconds that must remain after a handler has ended, to send its answer."""


class Drain(msgspec.Struct, eq=False):
    """The drain of one server. In a worker process, this describes the drain of the node that owns the process."""

    own_name: str = ""
    """The name of the node, by which its own calls are recognized."""
    ends_at: float = math.inf
    """When the running calls are cancelled; infinity until the node stops."""

    @property
    def has_end(self) -> bool:
        """Whether the node stops, so that calls can be too late."""
        return self.ends_at != math.inf

    def is_too_late(self, caller: str | None, seconds: float) -> bool:
        """Return whether a call that is expected to take ``seconds`` must not start now. ``caller`` is a node's name.

        The node's own calls are never too late, because its running handlers depend on them.
        """
        return caller != self.own_name and trio.current_time() + seconds + _TIME_TO_ANSWER > self.ends_at
