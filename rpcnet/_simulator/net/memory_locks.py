"""Let a simulated thread end its turn while it waits for a lock.

A thread that sleeps inside ``with lock:`` ends its turn, and keeps the lock. If the next thread really waited for that
lock, the whole simulation would stand still. So it tries the lock, sleeps in virtual time, and tries again.

The rules of this file:

* Many locks are older than the run, so replacing ``threading.Lock`` is not enough. The methods of the built-in types
  are replaced, through the C API because Python has no other way. Semaphores, conditions and queues use these too.
* A thread really waits if no other simulated thread can hold the lock.
* ``acquire`` may also wait for a real thread, as in ``Future.result``. So each try takes a moment of real time.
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
_REAL_SHARE = 0.1
"""The real time that ``acquire`` waits, relative to the virtual pause that follows."""


@contextmanager
def locks_take_turns(give_way: Callable[[float], bool]) -> Iterator[None]:
    """Change how locks are acquired inside the block.

    Args:
        give_way: lets other threads run for some seconds; returns False if the caller should really wait.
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
