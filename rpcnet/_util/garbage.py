"""Tells whether the garbage collector is running the current code.

If a generator is dropped inside a ``with`` block, and is part of a reference cycle, the collector leaves that block. It
does so in whichever thread happens to allocate memory, with all the locks that this thread holds. So the block must not
wait for another thread then: it may have interrupted that very thread, or hold a lock that the thread needs.

``GeneratorExit`` does not identify this case. A program that closes the generator itself may rely on the wait, and a
``__del__`` method leaves its blocks without an exception.
"""

from __future__ import annotations

import gc
import threading
from functools import cache, partial

# The collector calls its callbacks with "start" or "stop", and a new dictionary each time. Our callbacks must be
# built-in functions: in a function written in Python, a pending KeyboardInterrupt would be raised, and then ignored.
# So the two objects below merely store the arguments, with `setattr` and `Exception.__init__`.
_calls_in_thread = threading.local()
"""The dictionaries of the latest calls in each thread, as the attributes ``start`` and ``stop``."""
_latest_call = Exception("stop", {})
"""Never raised. Its ``__init__`` stores the arguments of the latest call in any thread."""


@cache
def watch_collections() -> None:
    """Make :func:`is_collecting` work from now on. An import alone must not change the collector."""
    gc.callbacks.append(partial(setattr, _calls_in_thread))
    gc.callbacks.append(partial(Exception.__init__, _latest_call))


def is_collecting() -> bool:
    """Return whether a collection has started in the current thread, and has not stopped."""
    # If the dictionary of this thread's latest "start" is that of the latest call anywhere, no "stop" has followed.
    own_start = getattr(_calls_in_thread, "start", None)
    return own_start is _latest_call.args[1]
