"""A *group* holds the tasks of one ``submit`` or one ``map``. It forms their chunks, and receives their outcomes.

A *task* is one call of the user's function, and its *outcome* is a result or an exception. A remote call costs far more
than a short task, so the dispatcher (``_dispatcher.py``) sends several tasks in one call, as a *chunk*. A chunk that is
too long would leave other workers idle at the end. The rules of this file:

* A chunk should run for ``CHUNK_SECONDS``, judging by how long the tasks of the latest chunk took. For example, tasks
  of 1 ms go in chunks of 150. The first chunk has one task, because nothing has been measured yet.
* A chunk has at most one worker's share of the waiting tasks, so the last tasks spread over all workers. This is guided
  self-scheduling (Polychronopoulos and Kuck, 1987).
* A worker may return the rest of a chunk without running it. Those tasks are sent before all later tasks, because the
  waiting tasks are a heap that is ordered by position.
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Callable, Iterator
from concurrent.futures import CancelledError, Future
from typing import TYPE_CHECKING, Any, NamedTuple, TypeAlias

from rpcnet._core.codec.shared_parts import SHARED_BYTES

from ._blocks import Repeats
from ._files import FileRange
from ._pickles import Pickle
from ._script.functions import FunctionPickles
from ._script.picklers import Contents, TaskPickler
from ._script.state import Surroundings
from ._script.streams import CallSeeds, TaskSeeds
from ._service import Limits, Reply, call
from ._warnings.unread import Failures

if TYPE_CHECKING:
    from rpcnet._clients.jobs.verdicts import Verdict

POLL_INTERVAL = 0.1
"""The longest single wait for a result, in seconds. Waiting in steps lets the main thread notice Ctrl-C, which does not
wake it if another thread receives the signal."""
CHUNK_SECONDS = 0.15
_SECONDS_PER_WORKER = 0.01
"""A chunk should also run for at least this long, multiplied by the number of workers. Each call costs the user's
program (the *script*) about 1.5 ms under its one GIL, so many workers need longer chunks to stay busy."""
_OVERRUN = 1.5
"""A worker stops a chunk after this multiple of its planned time. A slightly longer chunk should not cost another
call."""
_MAX_TASKS = 10_000
"""The most tasks in a chunk, unless the application has chosen a ``chunksize``."""
_CHUNK_BYTES = 2 << 20
"""The limit for the arguments of a chunk, and for its results. Sending this much takes as long as the call itself."""
_MAX_CHUNK_BYTES = 32 << 20
"""Replaces ``_CHUNK_BYTES`` if the application has chosen a ``chunksize``."""
_MAX_COPIED_BYTES = 16 << 20
"""If the worker has to copy more bytes of the function's arrays than this for each task, every task is sent alone.

Each task needs its own copy of those arrays. Unless they are in files that it can map, the worker makes that copy for
all tasks of a chunk but the last, which uses the arrays that the call has brought. Beyond this size, a copy costs as
much as a call."""

NO_SURROUNDINGS = Surroundings()

Outcome: TypeAlias = Pickle | Callable[[], BaseException]
"""A result, or a function that makes the exception."""


class FirstRun(NamedTuple):
    """How a task has failed on one host, before it gets a second run on another host."""

    host: str
    summary: str
    """The class and the message of the exception."""
    error: Outcome
    """The outcome that the task gets if there is no host for its second run."""
    verdict: Verdict | None
    """Tells the client's scheduler, which pauses hosts that keep failing, whether this run counts as a failure."""


class Task(NamedTuple):
    """One call of a function."""

    position: int
    """The index of the task in its group. Tasks are ordered by it."""
    arguments: Pickle
    """The pickle of either the tuple ``args`` for the group's function, or the list ``[function, args, kwargs]``. In
    such a list, a function of None means the group's function."""
    supplement: tuple[int, ...] | None = None
    """The indices of further pickles in ``Group.function`` that this task needs, which are called *supplements*. For
    example, an item of a ``map`` may be an object of a class of the script that the function's own pickle lacks."""
    seeds: TaskSeeds | None = None
    """What the worker needs to give the task its own random numbers; None if the task has no generator."""
    refused_by: frozenset[str] = frozenset()
    """The hosts that cannot load the task, or on which its first run has failed."""
    is_alone: bool = False
    """Whether the task needs a chunk of its own: it is suspected of a crash, or this is its second run."""
    needs_function: bool = False
    """Whether the call must include the function, because a worker has returned the task for lack of it."""
    first_run: FirstRun | None = None
    """Set if this is the second run of the task."""
    lost_calls: int = 0
    """How many calls with this task have been lost."""
    submitted_at: int = 0
    """With ``mirror=``: the moment of submission on the mirror's clock. The task needs the files of that moment."""

    def for_sending(self, *, in_files: bool) -> Task:
        """Return the task in the form that is sent. Keep it until the call ends, because it holds its files open.

        With ``in_files``, the long parts of the pickle are put into files where possible, and otherwise into memory.
        """
        if self.arguments.size < SHARED_BYTES:  # A short pickle is sent as it is.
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


def changed_inputs(
    function: FunctionPickles, tasks: list[Task], outcomes: dict[int, Outcome]
) -> Iterator[tuple[int, str]]:
    """Yield the position and an error message for each result whose task may have read a changed file.

    A huge memmap is not copied when its task is submitted, so its file must stay as it is until the task has ended.
    """
    common = [buffer for pickled in function.pickles for buffer in pickled.buffers if isinstance(buffer, FileRange)]
    for task in tasks if common else [task for task in tasks if task.arguments.buffers]:
        for buffer in (*common, *task.arguments.buffers):
            has_result = isinstance(outcomes.get(task.position), Pickle)
            if has_result and isinstance(buffer, FileRange) and buffer.file.has_changed():
                problem = f"{buffer.file.path} has changed while a task was using its memmap"
                yield task.position, f"{problem}; wait for the tasks first, or write to a new file"
                break


class Batch:
    """Identifies one ``submit``, one ``map`` or one call of joblib.

    With ``mirror=``, a task gets the files that earlier batches have written. But the tasks of one batch do not need
    each other's files. The mirror tells the two cases apart by comparing the ``Batch`` objects of groups.
    """

    has_begun = False
    """Whether the mirror, which copies files to the hosts, has been told of the first task of the batch."""


class Jobs(NamedTuple):
    """Says which jobs of a call of joblib a task has."""

    batch: Batch
    seeds: CallSeeds
    position: int
    """How many jobs of that call precede those of the task."""


class Group:
    """Tasks with the same function. The lock of the dispatcher guards all mutable attributes."""

    def __init__(self, function: FunctionPickles, contents: Contents, chunksize: int | None) -> None:
        self.function = function
        """The pickles of the function. A ``map`` replaces this value when its items need further supplements."""
        self.contents = contents
        """The classes, globals and modules of the script that the pickles of the group refer to."""
        self.surroundings = NO_SURROUNDINGS
        """What the tasks must see of the script beside their pickles, such as the settings of its modules."""
        self.failures = Failures()
        """Counts the failed tasks, for a warning if the script never reads their results."""
        self.pickling_seconds = 0.0
        """The time that the script has spent on pickling the function. The dispatcher counts this time towards the
        first reply, for the warning that copying takes longer than the tasks, and then resets it to 0."""
        self.waiting: list[Task] = []
        """The tasks that are still to be sent, as a heap."""
        self.refused_by: frozenset[str] = frozenset()
        """The hosts that cannot load the function."""
        self.batch = Batch()
        """All groups of one call of joblib share their batch."""
        self.is_queued = False
        """Whether the group is in the dispatcher's queue."""
        self.is_cancelled = False
        """Whether the waiting tasks are no longer to be sent."""
        self._chunksize = chunksize
        # Measurements for one task, from the latest chunk. The initial values lead to a first chunk of one task.
        self._task_seconds = math.inf
        self._result_bytes = 1.0
        self._copied_bytes = 0  # The size of the function's arrays that the worker copies; see `_MAX_COPIED_BYTES`.

    def limits(self, workers: int) -> Limits:
        """Return the time and the size of results after which a worker must return the rest of a chunk."""
        if self._chunksize is not None:
            return Limits(math.inf, _MAX_CHUNK_BYTES)
        return Limits(_OVERRUN * chunk_seconds(workers), 2 * _CHUNK_BYTES)

    def take(self, workers: int, before: float = math.inf) -> list[Task]:
        """Remove and return the tasks of the next chunk. There must be a waiting task.

        Args:
            workers: the number of worker processes.
            before: a limit for ``Task.submitted_at``. With ``mirror=``, later tasks need files that have not been
                sent yet. The caller has checked this for the first task, which is always taken.
        """
        count = self._count(workers)
        room = _CHUNK_BYTES if self._chunksize is None else _MAX_CHUNK_BYTES
        first = heapq.heappop(self.waiting)
        tasks = [first]
        room -= first.arguments.size
        while len(tasks) < count and self.waiting and not first.is_alone and self.waiting[0].submitted_at < before:
            following = self.waiting[0]
            room -= following.arguments.size
            # The tasks of a chunk go to one host together, so they must all avoid the same hosts.
            if room < 0 or following.is_alone or following.refused_by != first.refused_by:
                break
            tasks.append(heapq.heappop(self.waiting))
        return tasks

    def _count(self, workers: int) -> int:
        """Return how many tasks the next chunk should have. The result may be 0; ``take`` still takes one task."""
        if self._chunksize is not None:
            return self._chunksize
        if self._copied_bytes > _MAX_COPIED_BYTES:
            return 1
        by_time = round(chunk_seconds(workers) / self._task_seconds)
        by_result_size = int(_CHUNK_BYTES / self._result_bytes)
        share_of_one_worker = math.ceil(len(self.waiting) / workers)
        return min(by_time, by_result_size, share_of_one_worker, _MAX_TASKS)

    def measure(self, reply: Reply, results: list[Pickle]) -> None:
        """Learn from a chunk how long the tasks take, and how large their results are."""
        self._task_seconds = max(reply.seconds / len(results), 1e-7)
        self._copied_bytes = reply.copied_bytes
        self._result_bytes = sum([result.size for result in results]) / len(results)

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
"""The function of a ``submit`` group: the pickle of ``call(function, args, kwargs)``. So the user's function travels as
the first argument of the task. This is not used with ``keep_globals=True``, where workers keep the function loaded."""


class Submission(Group):
    """The group of a ``submit``, which has a single task, and sets its future."""

    def __init__(self, future: Future[Any]) -> None:
        super().__init__(CALL, Contents(), 1)  # The chunk size is 1.
        self.repeats: Repeats | None = None
        """The values in the task's long pickle. If the next task has them too, both pickles can share memory. This is
        reset to None when the next task has been pickled, or when this task has ended."""
        self._future = future
        self.generators: dict[int, object] = {}
        """With ``keep_globals``: the random generators in the task's arguments that get streams, by their serials."""
        self.size = 0
        """The size of the task's pickle in bytes."""

    @property
    def seconds_if_small(self) -> float | None:
        """How long the task has run in its worker, for sizing joblib's batches.

        None if the task has not run, or has so much data that sending it may have taken longer than running it.
        """
        is_small = self.size + self._result_bytes < _CHUNK_BYTES
        return self._task_seconds if is_small and self._task_seconds < math.inf else None

    def count_waiting(self) -> int:
        return 0 if self._future.cancelled() else super().count_waiting()

    def start(self) -> bool:
        # This is called again if the task is sent again, and from `finish`. A future may only be set to running once.
        return self._future.running() or self._future.set_running_or_notify_cancel()

    def finish(self, outcomes: dict[int, Outcome]) -> None:
        self.repeats = None
        # The future must be running before it gets its outcome. `start` returns False if the user has cancelled it.
        if not outcomes or not self.start():
            return
        if not isinstance(outcome := outcomes[0], Pickle):  # The only task has the position 0.
            self._future.set_exception(outcome())
            return
        try:
            value = value_of(outcome)
        except BaseException as error:  # noqa: BLE001 - loading runs code of the application
            self._future.set_exception(error.with_traceback(None))
        else:
            self._future.set_result(value)

    def cancel(self, tasks: list[Task]) -> None:
        # `Future.cancel` has no effect on a running future. The base class then gives that future a `CancelledError`.
        if tasks:
            self._future.cancel()
        super().cancel(tasks)
