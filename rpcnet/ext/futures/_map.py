"""The tasks of a ``map``, and the iterator over their results.

The rules of this file:

* The thread that calls ``map`` or reads its results takes the items, and pickles each before it takes the next.
* That thread also loads each result when it is read. So results that wait are compact, and delay no other task.
* An item that cannot be pickled has that error as its outcome.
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
from ._script.type_hints import despite_annotations
from ._warnings.remedies import explain_pickling

if TYPE_CHECKING:
    from ._dispatcher import Dispatcher


class Map(Group):
    """Calls a function with each tuple of arguments.

    Args:
        dispatcher: runs the tasks.
        function: is pickled now.
        items: the arguments.
        chunksize: None to choose it for each chunk.
        buffersize: the most items that are taken before their results are read.
    """

    def __init__(
        self,
        dispatcher: Dispatcher,
        function: Callable[..., Any],
        items: Iterator[tuple[Any, ...]],
        chunksize: int | None,
        buffersize: float,
    ) -> None:
        contents = Contents()
        begun = time.perf_counter()
        try:
            make = dispatcher.remembered.pickler if dispatcher.keeps_globals else FunctionPickler
            pickler = despite_annotations(
                make, GeneratorCopies().in_function(function), contents, in_files=dispatcher.uses_files
            )
        except Exception as error:
            explain_pickling(error, contents)
            raise
        super().__init__(pickler.result, contents, chunksize)
        self.pickling_seconds = time.perf_counter() - begun
        self._pickler = ItemPickler(pickler)
        self._repeats: Repeats | None = None
        self._checked_imports = -1
        self._dispatcher = dispatcher
        self._items: Iterator[tuple[Any, ...]] | None = items
        self._buffersize = buffersize
        self._taken = self._read = 0
        self._outcomes: dict[int, Outcome] = {}
        self._news: SimpleQueue[None] = SimpleQueue()

    def finish(self, outcomes: dict[int, Outcome]) -> None:
        self._outcomes.update(outcomes)
        if self._news.empty():
            self._news.put(None)

    def results(self, timeout: float | None, owner: object) -> Iterator[Any]:
        """Take the first items, and return the iterator. While it can take more, it keeps their executor alive."""
        until = math.inf if timeout is None else time.monotonic() + timeout
        try:
            self._take_items()
        except BaseException as error:
            self._abandon(error)
            raise
        results = self._results(until, None if self._items is None else owner)
        self.failures.read_through(results)
        return results

    def _results(self, until: float, _owner: object) -> Iterator[Any]:
        try:
            while self._read < self._taken:
                while self._read not in self._outcomes:
                    self._wait(until)
                self._read += 1
                if self._items is not None:
                    self._take_later_items()
                yield value_of(self._outcomes.pop(self._read - 1))
        except BaseException as error:
            self._abandon(error)
            raise

    def _wait(self, until: float) -> None:
        if self._dispatcher.is_inherited:
            self._dispatcher.check_open()
        if (left := until - time.monotonic()) <= 0:
            raise TimeoutError
        with suppress(Empty):
            self._news.get(timeout=min(left, POLL_INTERVAL))

    def _abandon(self, error: BaseException) -> None:
        self.failures.is_read = True  # or the script wants no further results
        self._end_items()
        self._outcomes.clear()
        if is_ctrl_c(error):
            self._dispatcher.cancel(kills=True)
        self._dispatcher.cancel([self])

    def _take_later_items(self) -> None:
        """Refill the buffer. An error of the iterable, or a shutdown, is raised after the results before it."""
        try:
            self._take_items()
        except Exception as error:  # noqa: BLE001 - raised in its turn
            self._end_items()
            self._outcomes[self._taken] = _returning(error)
            self._taken += 1

    def _take_items(self) -> None:
        """Take items while the buffer has room for a whole chunk."""
        count = int(min(self._chunksize or 1, self._buffersize))
        while self._items is not None and self._taken - self._read + count <= self._buffersize:
            tasks: list[Task] = []
            end = self._taken + count
            try:
                for args in islice(self._items, count):
                    self._pickle(args, tasks)
                    self._taken += 1
            finally:
                self._add(tasks)
            if self._taken < end:
                self._end_items()

    def _end_items(self) -> None:
        self._items = self._repeats = None
        vars(self).pop("_pickler", None)  # it keeps the objects of the function alive

    def _pickle(self, args: tuple[Any, ...], tasks: list[Task]) -> None:
        try:
            if has_global_generator(args):
                args = tuple(map(GeneratorCopies().of, args))
            ordered = args if self._repeats is None else self._repeats.put_first(args)
            pickled, supplement = despite_annotations(self._pickler.item, ordered)
            self.function = self._pickler.function.result
            check_size(pickled.size + self.function.size)
        except Exception as error:  # noqa: BLE001 - pickling runs code of the application
            error.add_note("the arguments of the task cannot be pickled")
            if not self.failures.first:  # the iterator raises no later one
                explain_pickling(error, self.contents)
            self._dispatcher.note_failure(self, summary_of(error))
            self._outcomes[self._taken] = _returning(error)
            return
        self._repeats = Repeats(args) if pickled.has_long_stream else None
        if len(self.contents.imported) != self._checked_imports:
            self._checked_imports = len(self.contents.imported)
            self.settings = self._dispatcher.advisor.check_modules(self.contents)
        tasks.append(Task(self._taken, pickled, supplement))

    def _add(self, tasks: list[Task]) -> None:
        try:
            if tasks:
                self._dispatcher.add(self, tasks)
        except RuntimeError as error:
            self.finish(dict.fromkeys([task.position for task in tasks], _returning(error)))
            raise


def _returning(error: BaseException) -> Callable[[], BaseException]:
    return lambda: error
