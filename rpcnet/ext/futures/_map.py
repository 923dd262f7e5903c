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
from typing import Any

from ._dispatcher import POLL_INTERVAL, Dispatcher
from ._errors import is_ctrl_c
from ._groups import Group, Outcome, Task, value_of
from ._pickles import TaskPickler, check_size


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
        self._function_pickler = TaskPickler()  # it keeps the function's classes alive
        pickled = self._function_pickler.pickled(function).captured(in_files=dispatcher.uses_files)
        super().__init__(pickled, TaskPickler(has_table=True), chunksize)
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
        return self._results(until, None if self._items is None else owner)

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
        self._items = None
        self._outcomes.clear()
        if is_ctrl_c(error):
            self._dispatcher.cancel(kills=True)
        self._dispatcher.cancel([self])

    def _take_later_items(self) -> None:
        """Refill the buffer. An error of the iterable, or a shutdown, is raised after the results before it."""
        try:
            self._take_items()
        except Exception as error:  # noqa: BLE001 - raised in its turn
            self._items, self._outcomes[self._taken] = None, _returning(error)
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
                self._items = None

    def _pickle(self, args: tuple[Any, ...], tasks: list[Task]) -> None:
        try:
            pickled = self.pickler.pickled(args)
            check_size(pickled.size + self.function.size)
        except Exception as error:  # noqa: BLE001 - pickling runs code of the application
            error.add_note("the arguments of the task cannot be pickled")
            self._outcomes[self._taken] = _returning(error)
        else:
            tasks.append(Task(self._taken, pickled.captured(in_files=self._dispatcher.uses_files)))

    def _add(self, tasks: list[Task]) -> None:
        try:
            if tasks:
                self._dispatcher.add(self, tasks)
        except RuntimeError as error:
            self.finish(dict.fromkeys([task.position for task in tasks], _returning(error)))
            raise


def _returning(error: BaseException) -> Callable[[], BaseException]:
    return lambda: error
