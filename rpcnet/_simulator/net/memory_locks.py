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
* An explicit ``acquire()`` may also be waiting for a real thread, as in ``Future.result``. So each of its tries waits
  for a moment of real time. ``with lock:`` does not.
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
        for kind in (type(threading.Lock()), type(threading.RLock())):
            shares = {"acquire": _REAL_SHARE, "__enter__": 0.0}
            stack.callback(_set_methods, kind, {name: vars(kind)[name] for name in shares})
            _set_methods(kind, {name: _trying(kind.acquire, give_way, share) for name, share in shares.items()})
        yield


def _trying(real: Callable[..., bool], give_way: Callable[[float], bool], real_share: float) -> Callable[..., bool]:
    def acquire(lock: object, blocking: bool = True, timeout: float = -1) -> bool:  # noqa: FBT001, FBT002 - as Python's
        if not blocking:
            return real(lock, blocking, timeout)
        pause = _FIRST_PAUSE
        left = math.inf if timeout < 0 else timeout
        while not real(lock, blocking, min(pause, left) * real_share):
            if left <= 0:
                return False
            if not give_way(min(pause, left)):
                return real(lock, blocking, -1 if timeout < 0 else left)
            pause, left = min(2 * pause, _LONGEST_PAUSE), max(left - pause, 0.0)
        return True

    return acquire


def _set_methods(kind: type, methods: Mapping[str, Any]) -> None:
    signature = ctypes.PYFUNCTYPE(ctypes.py_object, ctypes.py_object, ctypes.c_void_p)
    signature(("PyObject_GenericGetDict", ctypes.pythonapi))(kind, None).update(methods)
    ctypes.pythonapi.PyType_Modified(ctypes.py_object(kind))
