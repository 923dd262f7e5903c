"""``ClusterExecutor.map``: turns the items of the iterables into tasks, and yields their results in order.

A map is a ``Group``: a set of tasks with one function, which the executor's dispatcher (``_dispatcher.py``) sends to
the workers, several tasks (a *chunk*) at a time. The dispatcher's thread stores their *outcomes* (results or
exceptions) here. Everything else happens in the application's thread.

These attributes come from ``Group``:

* ``function`` has the pickles of the function, and ``contents`` lists the globals, classes and modules that they use.
* ``failures`` counts the failed tasks, for a warning if the application never reads their results.
* ``surroundings`` has the variables of modules that the application has changed, and that the tasks use.
* ``_chunksize`` is the argument ``chunksize``, and never changes.

The rules of this file:

* The thread that calls ``map`` or reads its results takes the items. It pickles each item before it takes the next,
  so an iterable may change and reuse one object.
* That thread also unpickles each result, when the result is read. So results that wait are compact, and loading them
  does not delay the dispatcher.
* If an item cannot be pickled, that error becomes its outcome.

Each item has a *position*, counted from 0, and goes through these steps:

1. ``_take_items`` takes the item, pickles it and gives its task to the dispatcher. ``_taken`` counts these items.
2. ``finish`` stores the task's outcome in ``_outcomes``. Outcomes arrive in any order.
3. ``_results`` yields the result, in the order of the positions. ``_read`` counts these items.

The *buffer* consists of the ``_taken - _read`` items that are taken but not yet read.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import islice
from queue import Empty, SimpleQueue
from typing import TYPE_CHECKING, Any

from ._blocks import Repeats
from ._errors import is_ctrl_c, summary_of
from ._groups import POLL_INTERVAL, Group, Outcome, Task, value_of
from ._pickles import check_size
from ._script.functions import FunctionPickler, ItemPickler
from ._script.generators import GeneratorCopies, has_global_generator
from ._script.picklers import Contents
from ._script.streams import CallSeeds, Key, Seed, TaskSeeds, next_seeds
from ._script.type_hints import despite_annotations
from ._warnings.remedies import explain_pickling

if TYPE_CHECKING:
    from ._dispatcher import Dispatcher


class Map(Group):
    """Calls a function with each tuple of arguments.

    Args:
        dispatcher: runs the tasks.
        function: the function, which is pickled immediately.
        items: a tuple of arguments for each task.
        chunksize: how many tasks are sent in one call; None to adapt that number to their duration.
        buffersize: the most items that are taken before their results are read; ``math.inf`` for no limit.
    """

    def __init__(
        self,
        dispatcher: Dispatcher,
        function: Callable[..., Any],
        items: Iterator[tuple[Any, ...]],
        chunksize: int | None,
        buffersize: float,
    ) -> None:
        # Pickle the function once, for all tasks. The pickler fills `contents`, and has the pickles in its `result`.
        contents = Contents()
        begun = time.perf_counter()
        try:
            # With `keep_globals`, the executor reuses the pickle from an earlier use of the same function.
            make_pickler = dispatcher.remembered.pickler if dispatcher.keeps_globals else FunctionPickler
            # This calls `make_pickler(function, contents, in_files=...)`, with these additions:
            # * If pickling fails, `despite_annotations` tries again with annotations as text.
            # * If the function is a `partial` that holds a global random generator, `in_function` puts in a copy.
            # * `in_files` says whether long buffers may reach the workers as files in memory.
            pickler = despite_annotations(
                make_pickler, GeneratorCopies().in_function(function), contents, in_files=dispatcher.uses_files
            )
        except Exception as error:
            explain_pickling(error, contents)
            raise
        super().__init__(pickler.result, contents, chunksize)
        self.pickling_seconds = time.perf_counter() - begun  # The dispatcher adds this to the time spent on copying.
        self._pickler = ItemPickler(pickler)
        self._repeats: Repeats | None = None
        """The values in the previous item; None unless its pickle was long. This saves memory.

        A thousand items may contain the same large model. Waiting pickles store their equal pieces only once
        (``_blocks.py``), but the pieces are only equal if the model has the same offset in each pickle. So the values
        that an item shares with the previous item are pickled first.
        """
        self._checked_imports = -1
        """The length of ``contents.imported`` when ``surroundings`` was last collected; -1 before that."""
        self._call_seeds = CallSeeds(dispatcher.script.generators)
        self._seeds: dict[Key, Seed] = self._call_seeds.of(contents.generators)
        """The seeds of the random generators that the items have in common."""
        self._seeded = len(contents.generators)
        """How many of ``contents.generators`` are in ``_seeds``. The classes of later items may add generators."""
        self._dispatcher = dispatcher
        self._items: Iterator[tuple[Any, ...]] | None = items
        """None once no further items will be taken."""
        self._buffersize = buffersize
        self._taken = 0
        """How many items have been taken, and so the position of the next task."""
        self._read = 0
        """How many results have been read."""
        self._outcomes: dict[int, Outcome] = {}
        """The outcomes that have not been read yet, by position."""
        self._news: SimpleQueue[None] = SimpleQueue()
        """Wakes the reader when outcomes have arrived."""

    def finish(self, outcomes: dict[int, Outcome]) -> None:
        """Store the outcomes of tasks by their positions, and wake the reader. The dispatcher's thread calls this."""
        self._outcomes.update(outcomes)
        if self._news.empty():
            self._news.put(None)

    def results(self, timeout: float | None, owner: object) -> Iterator[Any]:
        """Take the first items, and return the iterator over the results.

        If items remain, the iterator keeps ``owner`` alive. That is the executor, which shuts down when it is
        collected.
        """
        until = math.inf if timeout is None else time.monotonic() + timeout
        try:
            self._take_items()
        except BaseException as error:
            self._abandon(error)
            raise
        results = self._results(until, None if self._items is None else owner)
        self.failures.read_through(results)  # If this iterator is dropped unread, the executor warns of failed tasks.
        return results

    def _results(self, until: float, _owner: object) -> Iterator[Any]:
        """Yield the results in order. ``until`` is the deadline, and ``_owner`` is only here to be kept alive."""
        try:
            while self._read < self._taken:
                while self._read not in self._outcomes:
                    self._wait(until)
                self._read += 1  # This makes room in the buffer, so that workers get more tasks during the `yield`.
                if self._items is not None:
                    self._take_later_items()
                yield value_of(self._outcomes.pop(self._read - 1))
        except BaseException as error:
            self._abandon(error)
            raise

    def _wait(self, until: float) -> None:
        """Wait briefly for further outcomes, or raise ``TimeoutError`` if the time ``until`` has passed."""
        if self._dispatcher.is_inherited:  # In a forked child, no outcome would ever arrive, so raise an error.
            self._dispatcher.check_open()
        if (left := until - time.monotonic()) <= 0:
            raise TimeoutError
        with suppress(Empty):
            self._news.get(timeout=min(left, POLL_INTERVAL))

    def _abandon(self, error: BaseException) -> None:
        """Cancel the unsent tasks, because the iterator ends with ``error``. Ctrl-C also stops all running tasks."""
        self.failures.is_read = True  # The application has seen an error, or wants no further results.
        self._end_items()
        self._outcomes.clear()
        if is_ctrl_c(error):
            self._dispatcher.cancel(kills=True)  # Without a list of groups, this affects all tasks of the executor.
        self._dispatcher.cancel([self])

    def _take_later_items(self) -> None:
        """Refill the buffer.

        If the iterable raises or the executor is shut down, that error becomes the last outcome.
        """
        try:
            self._take_items()
        except Exception as error:  # noqa: BLE001 - raised in order
            self._end_items()
            self._outcomes[self._taken] = _returning(error)
            self._taken += 1

    def _take_items(self) -> None:
        """Take items while the buffer has room for a whole chunk."""
        count = int(min(self._chunksize or 1, self._buffersize))  # How many items are taken at a time.
        while self._items is not None and self._taken - self._read + count <= self._buffersize:
            tasks: list[Task] = []
            end = self._taken + count
            try:
                for args in islice(self._items, count):
                    self._pickle(args, tasks)
                    self._taken += 1
            finally:
                self._add(tasks)  # Even if the iterable has raised, the items before that error must run.
            if self._taken < end:  # The iterable is exhausted.
                self._end_items()

    def _end_items(self) -> None:
        """Take no further items, and release what was needed to pickle them."""
        self._items = self._repeats = None
        vars(self).pop("_pickler", None)  # The pickler keeps all objects of the function alive.

    def _pickle(self, args: tuple[Any, ...], tasks: list[Task]) -> None:
        """Append the task for an item to ``tasks``, or record the error of pickling as the item's outcome."""
        try:
            if has_global_generator(args):  # The generator of `random` or numpy travels as a copy, with its state.
                args = tuple(map(GeneratorCopies().of, args))
            # `put_first` only changes the order inside the pickle. Unpickling `ordered` still gives `args`.
            ordered = args if self._repeats is None else self._repeats.put_first(args)
            # If the item needs classes that the function's pickle lacks, the function gains a further pickle with them.
            # `supplement` then says which of the function's pickles this task must load.
            pickled, supplement = despite_annotations(self._pickler.item, ordered)
            self.function = self._pickler.function.result
            check_size(pickled.size + self.function.size)
            if len(self.contents.imported) != self._checked_imports:  # The item refers to further modules.
                self.surroundings = self._dispatcher.surroundings(self.contents)
                self._checked_imports = len(self.contents.imported)
        except Exception as error:  # noqa: BLE001 - pickling runs code of the application
            error.add_note("the arguments of the task cannot be pickled")
            if not self.failures.first:  # The iterator ends at the first error, so later errors need no explanation.
                explain_pickling(error, self.contents)
            self._dispatcher.note_failure(self, summary_of(error))  # This counts it in `failures` and the statistics.
            self._outcomes[self._taken] = _returning(error)
            return
        self._repeats = Repeats(args) if pickled.has_long_stream else None
        has_generators = self._seeds or self.contents.generators or self._pickler.generators
        tasks.append(Task(self._taken, pickled, supplement, self._seeds_of_item() if has_generators else None))

    def _seeds_of_item(self) -> TaskSeeds:
        """Return the seeds for the item that has just been pickled."""
        if len(self.contents.generators) != self._seeded:
            self._seeded = len(self.contents.generators)
            self._seeds = self._call_seeds.of(self.contents.generators)
        seeds = self._seeds
        if self._pickler.generators:
            seeds = seeds | next_seeds(self._pickler.generators)
            self._pickler.generators.clear()
        return TaskSeeds(self._taken, seeds)

    def _add(self, tasks: list[Task]) -> None:
        """Give tasks to the dispatcher, which raises ``RuntimeError`` if the executor is shut down.

        The tasks already count as taken, so they get that error as their outcome; otherwise the reader would wait for
        them forever. The error is also raised, so that no further items are taken.
        """
        try:
            if tasks:
                self._dispatcher.add(self, tasks)
        except RuntimeError as error:
            self.finish(dict.fromkeys([task.position for task in tasks], _returning(error)))
            raise


def _returning(error: BaseException) -> Callable[[], BaseException]:
    """Return an exception as an ``Outcome``. The outcome of a failed task is a function that makes its exception."""
    return lambda: error
