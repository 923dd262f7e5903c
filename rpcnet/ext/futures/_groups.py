"""The tasks of one ``submit`` or one ``map``: which of them form the next chunk, and where their outcomes go.

The rules of this file:

* A chunk aims at ``CHUNK_SECONDS``, judging by the latest one. With many workers it is longer, because each call costs
  the script about 1.5 ms under one GIL.
* A chunk has at most one worker's share of the waiting tasks, so the last ones spread over all workers. This is guided
  self-scheduling (Polychronopoulos and Kuck, 1987).
* The tasks that a chunk returns go first.
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Callable
from concurrent.futures import CancelledError, Future
from typing import TYPE_CHECKING, Any, NamedTuple, TypeAlias

from rpcnet._core.codec.shared_parts import SHARED_BYTES

from ._blocks import Repeats
from ._pickles import Pickle
from ._script.functions import FunctionPickles
from ._script.picklers import Contents, TaskPickler
from ._service import Limits, Reply, call
from ._warnings.unread import Failures
from ._warnings.watches import Setting

if TYPE_CHECKING:
    from rpcnet._clients.verdicts import Verdict

POLL_INTERVAL = 0.1
"""A signal that another thread receives does not end a wait of the main thread."""
CHUNK_SECONDS = 0.15
_SECONDS_PER_WORKER = 0.01
_OVERRUN = 1.5
"""A chunk that is only a little longer than planned should not cost another call."""
_MAX_TASKS = 10_000
_CHUNK_BYTES = 2 << 20
"""Of arguments or of results. Sending this much takes as long as the call itself."""
_MAX_CHUNK_BYTES = 32 << 20
"""The same if the application has chosen the number of tasks."""
_MAX_COPIED_BYTES = 16 << 20
"""Of arrays in the function that cannot be mapped. More cost as much as a call, whose only task needs no copy."""

Outcome: TypeAlias = Pickle | Callable[[], BaseException]
"""A result, or a function that makes the exception."""


class FirstRun(NamedTuple):
    """How a task has failed before its second run."""

    host: str
    summary: str
    error: Outcome
    verdict: Verdict | None


class Task(NamedTuple):
    """One call of a function."""

    position: int
    arguments: Pickle
    """A tuple; or a list of its own function or None, that tuple, and the keywords."""
    supplement: tuple[int, ...] | None = None
    """The position of a further pickle of the function that it needs."""
    refused_by: frozenset[str] = frozenset()
    """The hosts that cannot load it, or have failed it."""
    is_alone: bool = False
    """Whether its chunk was lost, so that it may be the one that crashes, or whether this is its second run."""
    needs_function: bool = False
    """Whether it has met a worker that had not kept its function."""
    first_run: FirstRun | None = None
    lost_calls: int = 0
    submitted_at: int = 0
    """With a mirror, the moment whose files it needs."""

    def for_sending(self, *, in_files: bool) -> Task:
        """Return the task that a call must keep until it ends, because it holds the files."""
        if self.arguments.size < SHARED_BYTES:
            return self
        return self._replace(arguments=self.arguments.for_sending(in_files=in_files))


def value_of(outcome: Outcome) -> Any:
    """Return the result of a task, or raise its exception."""
    if not isinstance(outcome, Pickle):
        raise outcome()
    try:
        return outcome.load()
    except Exception as error:
        error.add_note("the task has run, but its result cannot be loaded")
        raise


class Batch:
    """One ``submit``, one ``map`` or one call of joblib. Its tasks do not need each other's files."""

    has_begun = False
    """Whether the mirror knows of its first task."""


class Group:
    """Tasks with the same function. The lock of the dispatcher guards all that changes."""

    def __init__(self, function: FunctionPickles, contents: Contents, chunksize: int | None) -> None:
        self.function = function
        """A ``map`` replaces it before it adds tasks that need further supplements."""
        self.contents = contents
        self.settings: list[Setting] = []
        self.failures = Failures()
        self.pickling_seconds = 0.0
        """What the function has cost the script, until the first reply."""
        self.waiting: list[Task] = []
        """A heap."""
        self.refused_by: frozenset[str] = frozenset()
        """The nodes that cannot load the function."""
        self.batch = Batch()
        """The same for all groups of one call of joblib."""
        self.is_queued = False
        self.is_cancelled = False
        self._chunksize = chunksize
        self._task_seconds = math.inf
        self._result_bytes = 1.0
        self._copied_bytes = 0

    def limits(self, workers: int) -> Limits:
        """Return when a worker must return the rest of a chunk."""
        if self._chunksize is not None:
            return Limits(math.inf, _MAX_CHUNK_BYTES)
        return Limits(_OVERRUN * chunk_seconds(workers), 2 * _CHUNK_BYTES)

    def take(self, workers: int, before: float = math.inf) -> list[Task]:
        """Remove the tasks of the next chunk, of those submitted before a moment, and return them."""
        count = self._count(workers)
        room = _CHUNK_BYTES if self._chunksize is None else _MAX_CHUNK_BYTES
        tasks = [first := heapq.heappop(self.waiting)]
        room -= first.arguments.size
        while len(tasks) < count and self.waiting and not first.is_alone and self.waiting[0].submitted_at < before:
            following = self.waiting[0]
            room -= following.arguments.size
            if room < 0 or following.is_alone or following.refused_by != first.refused_by:
                break
            tasks.append(heapq.heappop(self.waiting))
        return tasks

    def _count(self, workers: int) -> int:
        if self._chunksize is not None:
            return self._chunksize
        if self._copied_bytes > _MAX_COPIED_BYTES:
            return 1
        in_time = round(chunk_seconds(workers) / self._task_seconds)
        return min(in_time, int(_CHUNK_BYTES / self._result_bytes), -(-len(self.waiting) // workers), _MAX_TASKS)

    def measure(self, reply: Reply, results: list[Pickle]) -> None:
        """Learn from a chunk how long the tasks take, and how large their results are."""
        self._task_seconds = max(reply.seconds / len(results), 1e-7)
        self._copied_bytes = reply.copied_bytes
        self._result_bytes = sum([each.size for each in results]) / len(results)

    def count_waiting(self) -> int:
        """Return how many tasks are still to be sent."""
        return 0 if self.is_cancelled else len(self.waiting)

    def start(self) -> bool:
        """Note that a chunk is about to be sent, and return whether it is still wanted."""
        return True

    def finish(self, outcomes: dict[int, Outcome]) -> None:
        """Pass on the outcomes of some tasks, by position. It may run callbacks, so the lock is not held."""
        raise NotImplementedError

    def cancel(self, tasks: list[Task]) -> None:
        """End tasks that will not be sent, or whose calls were cancelled. The lock is not held."""
        self.finish({task.position: CancelledError for task in tasks})


def chunk_seconds(workers: int) -> float:
    """Return how long a chunk should run."""
    return max(CHUNK_SECONDS, workers * _SECONDS_PER_WORKER)


CALL = FunctionPickles((TaskPickler().pickled(call),))


class Submission(Group):
    """The task of a ``submit``."""

    def __init__(self, future: Future[Any]) -> None:
        super().__init__(CALL, Contents(), 1)
        self.repeats: Repeats | None = None
        """Its values, until the next task has been pickled or this one has ended."""
        self._future = future
        self.size = 0
        """The bytes of its pickle."""

    @property
    def seconds_if_small(self) -> float | None:
        """How long it has run in the worker; None if it has not, or if sending it may have taken longer."""
        is_small = self.size + self._result_bytes < _CHUNK_BYTES
        return self._task_seconds if is_small and self._task_seconds < math.inf else None

    def count_waiting(self) -> int:
        return 0 if self._future.cancelled() else super().count_waiting()

    def start(self) -> bool:
        return self._future.running() or self._future.set_running_or_notify_cancel()

    def finish(self, outcomes: dict[int, Outcome]) -> None:
        self.repeats = None
        if not outcomes or not self.start():
            return
        if not isinstance(outcome := outcomes[0], Pickle):
            self._future.set_exception(outcome())
            return
        try:
            value = value_of(outcome)
        except BaseException as error:  # noqa: BLE001 - loading runs code of the application
            self._future.set_exception(error.with_traceback(None))
        else:
            self._future.set_result(value)

    def cancel(self, tasks: list[Task]) -> None:
        if tasks:
            self._future.cancel()
        super().cancel(tasks)
