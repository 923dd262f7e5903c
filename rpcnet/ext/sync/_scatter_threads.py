"""The threads in which a blocking ``scatter`` runs a function of the application.

``scatter(function, items)`` calls the function for many items concurrently, while the *reading thread* iterates over
the results. ``_scatter.py`` makes one :class:`FunctionCall` for each item. That is a ``Job`` (``_jobs.py``), which
reports its end through a *mailbox*, the queue on which the reading thread sleeps. The *farm* tells the ``scatter`` how
much work its workers can take.

A cancellation reaches a function in three steps:

1. Before the function's thread sleeps, in a call of the blocking client or in a backoff, it calls
   ``FunctionCall._check``. That method remembers the mailbox on which the thread is about to sleep. This is the
   thread's own mailbox, not the mailbox of the reading thread.
2. ``FunctionCall.cancel`` marks the job as over, and wakes the thread through the remembered mailbox.
3. The thread calls ``_check`` again, which now raises :class:`ScatterCancelled`.

The rules of this file:

* Each running item has a thread, with the context variables of the thread that reads the results.
* A thread cannot be interrupted. Cancelling raises :class:`ScatterCancelled` in its current or next call of the
  blocking client, and the ``with`` block of the ``scatter`` waits until the function has ended.
* In a simulation, only one thread runs at a time, when it has its *turn*. These threads then take turns too.
"""

from __future__ import annotations

import inspect
import os
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext, suppress
from functools import partial
from itertools import count
from queue import Empty

from rpcnet._clients.scatter.farm import Farm, current_farm
from rpcnet._clients.scatter.function import ScatteredFunction
from rpcnet._util.concurrency.threads import current_turn, run_with_portal
from rpcnet._util.context import while_calling
from rpcnet._util.garbage import watch_collections

from ._jobs import NEVER, Job, Mailbox, ThreadBridge, before_waiting, new_mailbox


class ScatterCancelled(BaseException):
    """Ends a function whose ``scatter`` has ended. Like ``trio.Cancelled``, it passes ``except Exception``."""


class FunctionThreads(ThreadBridge):
    """Starts jobs in a pool of threads.

    Other jobs are submitted to a ``ThreadBridge``, which starts them in Trio. This class takes the place of that
    bridge, so that ``scatter`` treats all jobs alike.
    """

    def __init__(self, function: ScatteredFunction, farm: Farm, max_threads: int) -> None:
        watch_collections()  # The base class must know when the garbage collector runs, and not wait then.
        self.function = function
        self.farm = farm
        # There is no Trio run, so only these attributes of the base class are set.
        self._thread = 0  # The id of the Trio thread, which must never wait for a job. No thread has the id 0.
        self._pid = os.getpid()  # The base class notices a fork by this.
        self.clock = None
        self._executor = ThreadPoolExecutor(max_threads, f"rpcnet scatter {function.name}")
        self._simulated = 0
        """How many functions are running in a simulation."""
        self._ended = new_mailbox()
        """Wakes :meth:`join` when one of those functions has ended."""

    def submit(self, job: Job) -> None:
        """Start a job in a thread of the pool or, in a simulation, in a simulated thread."""
        self.function.budget.deposit()  # retries are limited to a share of all items, so each item adds to their budget
        if (turn := current_turn()) is None or turn.task.parent_nursery is None:
            self._executor.submit(job.start)
        else:
            self._simulated += 1
            # A simulated thread needs a Trio task. That task becomes a sibling of the reading thread's task.
            turn.run_soon(partial(turn.task.parent_nursery.start_soon, self._simulate, job))

    async def _simulate(self, job: Job) -> None:
        """Run a job in a simulated thread, and wait for it in Trio."""
        try:
            await run_with_portal(lambda _: job.start())
        finally:
            self._simulated -= 1
            self._ended.put(None)

    def stop(self) -> None:
        """Let each thread end after its function, without waiting for that."""
        self._executor.shutdown(wait=False)

    def join(self) -> None:
        """Wait until all functions have ended."""
        self._executor.shutdown()
        while self._simulated:
            self._ended.get(timeout=NEVER)


class FunctionCall(Job):
    """The function for one item, with its retries."""

    def __init__(self, threads: FunctionThreads, item: object, mailbox: Mailbox) -> None:
        super().__init__(threads, threads.function.name, NEVER, mailbox)  # `NEVER` is infinity: there is no deadline.
        self._function = threads.function
        self._farm = threads.farm
        self._item = item
        self._awaited: Mailbox | None = None
        """The mailbox on which the function's thread has last waited, through which a cancellation wakes it."""

    def cancel(self) -> None:
        """Mark the job as over, and wake its thread, whose next :meth:`_check` raises ``ScatterCancelled``."""
        self.is_over = True
        if self._awaited is not None:
            self._awaited.put(None)

    # --- in its thread

    def start(self) -> None:
        try:
            # `_context` has the reading thread's variables. Use a copy, because `_with_retries` stores a method of this
            # job in it, which would make a reference cycle.
            self.succeed(self._context.copy().run(self._with_retries))
        except BaseException as error:  # noqa: BLE001 - the reader gets it
            self.fail(error)

    def _with_retries(self) -> object:
        """Call the function, and repeat it after a transient error if its policy allows that."""
        current_farm.set(self._farm)  # the function's calls tell the farm which methods they use
        before_waiting.set(self._check)  # the function's calls check for a cancellation
        # If the reading thread runs a handler, its `while_calling` lets nested calls run while that thread waits for a
        # call. This thread does not count towards the node's `max_threads`, so it switches the inherited hook off.
        while_calling.set(nullcontext)
        for attempt in count(1):
            self._check(None)
            try:
                result = self._function.call(self._item)
                break
            except Exception as error:
                if (delay := self._function.backoff(error, attempt)) is None:
                    raise
            # Sleep for the backoff on a mailbox, so that a cancellation ends the sleep.
            mailbox = new_mailbox()
            self._check(mailbox)
            with suppress(Empty):
                mailbox.get(timeout=delay)
        if inspect.iscoroutine(result):
            result.close()
            raise TypeError(f"{self.name} is async: use rpcnet.scatter or rpcnet.ext.asyncio.scatter")
        return result

    def _check(self, awaited: Mailbox | None) -> None:
        """Raise if the function has been cancelled. ``awaited`` is the mailbox on which it is about to wait, if any."""
        if awaited is not None:
            # Set this before the check below. A `cancel` that comes after the check then finds the mailbox to wake.
            self._awaited = awaited
        if self.is_over:
            raise ScatterCancelled
