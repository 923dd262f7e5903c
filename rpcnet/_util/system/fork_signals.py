"""Sets signal handlers that the forks of an application do not inherit.

A child of ``multiprocessing`` would inherit rpcnet's handler of SIGTERM, and then ``Process.terminate()`` would not end
it.

The rules of this file:

* In a fork, rpcnet's handlers are replaced by the usual handlers. A handler that the application has set stays.
* The signals are blocked during the fork, because Python drops a signal that arrives before the child has run its
  hooks.
"""

from __future__ import annotations

import os
import signal
import sys
import threading
from collections.abc import Callable
from typing import Any

_handlers: dict[int, tuple[object, Any]] = {}
"""By signal: rpcnet's handler, and the usual handler that forks get instead."""
_forking = threading.local()
"""Has the signal mask that the forking thread had before the fork."""


def handle_except_in_forks(number: int, handler: Callable[[int, Any], object], usual: Any = None) -> Any:
    """Set the handler of a signal. Return the handler that forks get instead: ``usual``, or else the old handler."""
    if sys.platform != "win32" and not _handlers:
        os.register_at_fork(before=_block, after_in_parent=_unblock, after_in_child=_restore)
    before = signal.signal(number, handler)
    for_forks = before if usual is None else usual
    _handlers[number] = handler, for_forks
    return for_forks


def has_own_handler(number: int) -> bool:
    """Return whether a signal still has the handler that :func:`handle_except_in_forks` has set."""
    return number in _handlers and signal.getsignal(number) is _handlers[number][0]


if sys.platform != "win32":  # pragma: no branch: for mypy

    def _block() -> None:
        _forking.mask = signal.pthread_sigmask(signal.SIG_BLOCK, _handlers)

    def _unblock() -> None:
        signal.pthread_sigmask(signal.SIG_SETMASK, _forking.mask)

    def _restore() -> None:
        for number, (_, usual) in _handlers.items():
            if has_own_handler(number):
                signal.signal(number, usual)
                signal.set_wakeup_fd(-1)  # it belongs to the event loop of the parent
        _unblock()
