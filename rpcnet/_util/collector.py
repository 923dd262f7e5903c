"""Keeps the garbage collector from examining the same modules again and again while they are imported.

An import creates about 100,000 objects that live as long as the process. The collector examines each object once in
every generation, and again at every full collection, which adds up to a tenth of the import's time.

Only the first examination finds garbage: attrs replaces each class by a copy with slots, and the original class is a
reference cycle. So the youngest generation is still collected, and only the older ones pause. Disabling the collector
would be a little quicker, but the process would keep 4 MB of these classes.
"""

from __future__ import annotations

import gc
from collections.abc import Iterator
from contextlib import contextmanager

_NEVER = 1_000_000_007
"""A threshold that no import reaches, and that no application is likely to choose."""


@contextmanager
def importing() -> Iterator[None]:
    """Pause the collection of the older generations during a block that imports many of our own modules.

    The end of the block may postpone the next full collection, so do not use this in code that runs repeatedly.
    """
    young, middle, old = gc.get_threshold()
    if middle == _NEVER:
        # A surrounding block, or a block in another thread, has paused the collection and will resume it.
        yield
        return
    gc.set_threshold(young, _NEVER, old)
    try:
        yield
    finally:
        _, young_collections, _ = gc.get_count()
        # With the usual threshold, the next collection would examine all that the import has left. Skip that.
        survivors_are_due = young_collections > middle
        if survivors_are_due:
            _promote_survivors()
        # Another thread of the application may have chosen its own thresholds meanwhile.
        if gc.get_threshold()[1] == _NEVER:
            gc.set_threshold(young, middle, old)


def _promote_survivors() -> None:
    """Move all objects to the oldest generation without examining them."""
    if gc.get_freeze_count():
        return  # Unfreezing would undo the application's own `gc.freeze()`.
    gc.freeze()
    gc.unfreeze()
