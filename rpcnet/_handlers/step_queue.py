"""Lets handlers that compute after a wait take turns, so that the node reads its port between them.

Trio runs all tasks that are ready before it looks at a socket again. So a hundred handlers that wake together and
compute for 50 ms each would stop the node for five seconds. It would refuse no call, and answer no *probe*, with which
other nodes check that it is alive.

A *step* of a handler is the code between two of its suspensions. When a step has been long, the next step of the same
method first pauses for a few iterations of the scheduler, in which the port is read. Such handlers wait for each other
in the order in which they woke. Methods without long steps never wait.

``running.py`` runs the steps, and uses :class:`StepQueue` in this order:

1. After a long step, ``on_long_step`` adds the kind of that step to ``steps``, and asks for a pause.
2. Before a step whose kind is in ``steps``, the handler calls ``wait``, which queues it and makes that pause.
3. If ``wait`` finds neither a request for a pause nor a queue, the long steps have stopped. It then empties ``steps``.
"""

from __future__ import annotations

from collections.abc import Hashable

import trio

LONG_STEP = 0.002
"""Seconds above which a step is long. Compared with such a step, a pause to read the port costs little."""
SLICE_SECONDS = 0.01
"""Seconds after which a dispatcher, which starts the handlers of waiting calls one after another, must pause."""
SLICE_CALLS = 256
"""The number of calls after which a dispatcher must pause."""
_PAUSE_ITERATIONS = 4
"""The iterations of Trio's scheduler that it takes to read a probe and answer it."""


async def pause() -> None:
    """Yield to the scheduler for long enough that the node can read a probe of another node, and answer it."""
    for _ in range(_PAUSE_ITERATIONS):
        await trio.lowlevel.checkpoint()


class StepQueue:
    """The queue of the handlers that are about to compute."""

    def __init__(self) -> None:
        self.steps: set[Hashable] = set()
        """The kinds of steps that have been long lately, before which a handler must call :meth:`wait`.

        Each method has two kinds: its first steps, and its later steps.
        """
        self._lock = trio.StrictFIFOLock()
        self._needs_pause = False
        """Whether a long step has ended since the last pause."""

    def on_long_step(self, kind: Hashable) -> None:
        """Record that a step of a handler has occupied the event loop for longer than ``LONG_STEP``."""
        self.steps.add(kind)
        self._needs_pause = True

    async def wait(self) -> None:
        """Wait until a handler may take its next step. It cannot be cancelled."""
        if not self._needs_pause and not self._lock.locked():  # no long step since the last pause, and nobody queues
            self.steps.clear()
            return
        # The handler is about to be resumed with a value, which a cancellation here would lose.
        with trio.CancelScope(shield=True):
            async with self._lock:
                if self._needs_pause:
                    await pause()
                    self._needs_pause = False
