"""Signal handlers that the forks of an application do not inherit, so that ``Process.terminate()`` ends them.

The rules of this file:

* A fork gets the usual handler only in place of one of ours. One that the application has set stays.
* The signals are blocked during the fork, because Python drops those that arrive before the child has run its hooks.
"""

from __future__ import annotations

import os
import signal
import sys
import threading
from collections.abc import Callable
from typing import Any

_handlers: dict[int, tuple[object, Any]] = {}
"""Our handler of each signal, and the usual one."""
_forking = threading.local()


def handle_except_in_forks(number: int, handler: Callable[[int, Any], object], usual: Any = None) -> Any:
    """Set the handler of a signal, and return the one that forks get instead: ``usual``, or else the previous one."""
    if sys.platform != "win32" and not _handlers:
        os.register_at_fork(before=_block, after_in_parent=_unblock, after_in_child=_restore)
    before = signal.signal(number, handler)
    _handlers[number] = handler, before if usual is None else usual
    return _handlers[number][1]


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
