"""Records that this process has lost work of the application, so that it does not report success when it exits.

A loaded value that was not closed, for example, is logged, and the node goes on stopping. But a process manager only
sees the exit code. So ``rpcnet run`` and worker processes ask here before they exit, and then exit with 1.
"""

from __future__ import annotations

from collections.abc import Callable

_losses = 0


def note_lost_work() -> None:
    """Record a loss, which the caller has logged. Any thread may call this."""
    global _losses  # noqa: PLW0603 - a process has one exit code
    _losses += 1


def watch_lost_work() -> Callable[[], bool]:
    """Return a function that tells whether this process has lost work since this call."""
    earlier_losses = _losses
    return lambda: _losses != earlier_losses
