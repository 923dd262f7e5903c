"""Keeps a simulation from deadlocking when a simulated thread waits for a lock.

Simulated threads take *turns* (``memory_threads.py``): only one thread runs at a time, until it sleeps or needs Trio.
A thread that sleeps inside ``with lock:`` ends its turn, and keeps the lock. If the next thread really waited for that
lock, its turn would never end, and the whole simulation would stand still. So that thread polls instead: it tries the
lock, sleeps in virtual time so that the holder can continue, and tries again.

The rules of this file:

* Many locks were created before the run, so replacing the class ``threading.Lock`` is not enough. The methods of the
  built-in lock types are replaced, through the C API because Python has no other way. Semaphores, conditions and queues
  are built on these locks, so they are covered too.
* If no other simulated thread can hold the lock, the thread really waits.
* An explicit ``acquire()`` may be waiting for an ordinary thread outside the simulation, as in ``Future.result``. That
  thread needs real time to make progress, so each try of ``acquire()`` also blocks for a moment of real time. The tries
  of ``with lock:`` do not block.
"""

from __future__ import annotations

import ctypes
import math
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from typing import Any

_FIRST_PAUSE = 0.001
_LONGEST_PAUSE = 0.05
"""The range of the virtual pause between two tries, in seconds. The pause doubles after each try."""
_REAL_SHARE = 0.1
"""The real time that ``acquire`` waits, relative to the virtual pause that follows."""


@contextmanager
def locks_take_turns(give_way: Callable[[float], bool]) -> Iterator[None]:
    """Change how locks are acquired inside the block.

    Args:
        give_way: lets the other simulated threads run for some seconds. It returns False if none of them can hold the
            lock, so that the caller should really wait.
    """
    with ExitStack() as stack:
        for lock_type in (type(threading.Lock()), type(threading.RLock())):
            polling_methods = {
                "acquire": _polling(lock_type.acquire, give_way, _REAL_SHARE),
                "__enter__": _polling(lock_type.acquire, give_way, 0.0),
            }
            original_methods = {name: vars(lock_type)[name] for name in polling_methods}
            stack.callback(_set_methods, lock_type, original_methods)
            _set_methods(lock_type, polling_methods)
        yield


def _polling(real: Callable[..., bool], give_way: Callable[[float], bool], real_share: float) -> Callable[..., bool]:
    """Return a replacement for ``real``, the original ``acquire``, that polls instead of blocking.

    Each try blocks in real time for the fraction ``real_share`` of the virtual pause that follows it.
    """

    def acquire(lock: object, blocking: bool = True, timeout: float = -1) -> bool:  # noqa: FBT001, FBT002 - as Python's
        if not blocking:
            return real(lock, blocking, timeout)
        pause = _FIRST_PAUSE
        seconds_left = math.inf if timeout < 0 else timeout
        while not real(lock, blocking, min(pause, seconds_left) * real_share):
            if seconds_left <= 0:
                return False
            if not give_way(min(pause, seconds_left)):
                # No simulated thread can release the lock, so really wait for the rest of the timeout.
                return real(lock, blocking, -1 if timeout < 0 else seconds_left)
            seconds_left = max(seconds_left - pause, 0.0)
            pause = min(2 * pause, _LONGEST_PAUSE)
        return True

    return acquire


def _set_methods(builtin_type: type, methods: Mapping[str, Any]) -> None:
    """Replace methods of a built-in type, for which ``setattr`` raises TypeError."""
    # Call the C function `PyObject_GenericGetDict(object, context)`.
    signature = ctypes.PYFUNCTYPE(ctypes.py_object, ctypes.py_object, ctypes.c_void_p)
    get_dict = signature(("PyObject_GenericGetDict", ctypes.pythonapi))
    get_dict(builtin_type, None).update(methods)  # This is the real dict behind the read-only `__dict__`.
    ctypes.pythonapi.PyType_Modified(ctypes.py_object(builtin_type))  # Invalidate the interpreter's method cache.
