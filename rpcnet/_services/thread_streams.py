"""Streams between Trio tasks and plain ``def`` functions, which run in threads.

There are two directions:

* :class:`ValuesForThread` lets a function in a thread iterate over values that come from a Trio task.
* :func:`values_from_thread` runs a generator or another iterator in a thread, and lets a Trio task, the *reader*,
  iterate over its values. The iterator belongs either to a handler, or to a caller that sends a stream.

In both directions, the thread reaches Trio through a ``Portal``, which works like ``trio.from_thread``.

The rules of this file:

* An iterator stays in one thread from its first value to its last, so it may use objects that belong to a thread, such
  as a database cursor. For all that time, it occupies one of the node's threads.
* The thread notices a cancellation between two values. The generator is then closed, also in its thread.
* A caller's iterator may wait for its next value forever, as ``iter(queue.get, None)`` does. Its thread is then
  abandoned, so that the call can end (``may_abandon``). A handler's thread is never abandoned, because it counts
  towards the node's limit of threads.

:func:`values_from_thread` has two modes, which differ in how far the thread may run ahead of the reader:

* With ``encode``, the thread serializes each value. Waking the other side costs more than a small value does. So the
  thread may run up to ``AHEAD_BYTES`` ahead, and wakes the reader only once for all values that are ready.
* Without ``encode``, the reader gets the objects themselves. The thread only computes them when the reader asks,
  because a generator may change a value after it has yielded it.
"""

from __future__ import annotations

import array
import gc
import inspect
import sys
import types
from collections import deque
from collections.abc import (
    AsyncGenerator,
    AsyncIterable,
    AsyncIterator,
    Awaitable,
    Callable,
    Iterable,
    Iterator,
    Sequence,
)
from contextlib import asynccontextmanager, nullcontext, suppress
from typing import Any

import trio

from rpcnet._types.arrays import is_array
from rpcnet._util.concurrency.threads import Portal, ThreadSource, has_real_threads, run_abandonable, run_with_portal
from rpcnet._util.tracebacks import clear_own_frames
from rpcnet.files import blocks_of, opened_file

from .around import Around

AHEAD_BYTES = 64 << 10
"""How far the thread may be ahead of the reader, in serialized bytes. It continues when half of them are read."""
_OVERHEAD = 64
"""Bytes that each value counts in addition to its length, so that the number of tiny values is limited too."""
_NEXT_VALUE_TIMEOUT = 0.2
"""Seconds that an iterator has to return its next value after its reader has left, before it is abandoned."""
CLOSE_TIMEOUT = 5.0
"""Seconds that an iterator has to close itself."""
_MAX_SEARCHED = 200
"""The most objects that :func:`may_move_to_thread` looks at."""
# One example of each built-in collection, from which `_IN_MEMORY` takes the types.
_COLLECTIONS: tuple[Any, ...] = ([], (), range(0), set(), frozenset(), deque(), array.array("b"), {}, "", b"")
_VIEWS: tuple[Any, ...] = ({}.keys(), {}.values(), {}.items())
_IN_MEMORY = frozenset(
    type(values).__iter__ for collection in _COLLECTIONS + _VIEWS for values in (collection, iter(collection))
)
"""The ``__iter__`` methods of the built-in collections and of their iterators.

:func:`is_in_memory` compares these methods instead of the types. That also recognizes subclasses, unless they override
``__iter__``.
"""


# --- whether an iterable needs a thread, and can use one


def is_in_memory(values: object) -> bool:
    """Return whether an iterable only hands out existing values, so that iterating cannot block or change them."""
    return getattr(type(values), "__iter__", None) in _IN_MEMORY or is_array(values)


def may_move_to_thread(values: object) -> bool:
    """Return whether an iterable may run in another thread. It may not if it uses objects of sqlite3 or Trio.

    These objects only work in their own thread. To find them, this function does a breadth-first search of the objects
    close to the iterable: its attributes, variables and arguments, then the objects that these refer to, and so on.
    Any cursor or connection of sqlite3 among them forbids the move. But many harmless objects lead to Trio indirectly,
    so a Trio object only forbids it if the code of a generator refers to that object.
    """
    sqlite3 = sys.modules.get("sqlite3")
    reached = [values]
    for value in reached:  # The list grows during the loop, up to _MAX_SEARCHED objects.
        if sqlite3 is not None and issubclass(type(value), (sqlite3.Cursor, sqlite3.Connection)):
            return False
        if type(value) is types.GeneratorType and _uses_trio(value):
            return False
        reached += _used_by(value)[: _MAX_SEARCHED - len(reached)]
    return True


def _uses_trio(generator: Any) -> bool:
    """Return whether the code of a generator uses an object of Trio, as in ``channel`` or ``self.channel``."""
    names = generator.gi_code.co_names  # The names of the globals and attributes in its code.
    variables = _used_by(generator)
    if "from_thread" in names:
        return False  # The generator calls `trio.from_thread`, so it is written for a thread.
    # The bytecode does not say which name belongs to which variable, so look up every name on every variable.
    attributes = [
        inspect.getattr_static(value, name, None) for value in variables if value is not None for name in names
    ]
    return any(map(_is_of_trio, variables + attributes))


def _is_of_trio(value: Any) -> bool:
    """Return whether a value is a module or a function of Trio, an object of one of its classes, or a method of one."""
    kind = type(value)
    if kind is types.MethodType:
        return _is_of_trio(value.__self__)
    if kind is types.ModuleType:
        module = value.__name__
    elif kind is types.FunctionType:
        module = value.__module__
    else:
        module = kind.__module__
    return f"{module}.".startswith("trio.")


def _used_by(value: Any) -> list[object]:
    """Return the objects that a value refers to. For a generator, these are its locals and the globals it names."""
    kind = type(value)
    if kind is types.GeneratorType and value.gi_frame is not None:
        frame = value.gi_frame
        return [*frame.f_locals.values(), *map(frame.f_globals.get, frame.f_code.co_names)]
    if issubclass(kind, (type, types.ModuleType, types.FunctionType)):
        return []  # Through these, the search would reach the whole program.
    if kind in (list, tuple, set, dict, deque) and len(value) > _MAX_SEARCHED // 4:
        return []  # The items of a large collection would use up the search.
    return [referent for referent in gc.get_referents(value)[:_MAX_SEARCHED] if gc.is_tracked(referent)]


# --- from Trio to a thread


class ValuesForThread[T](Iterator[T]):
    """An iterator for a thread, whose values come from a Trio task.

    Args:
        portal: runs functions in Trio.
        receive: waits for the next values and returns them; returns an empty sequence after the last value.
    """

    def __init__(self, portal: Portal, receive: Callable[[], Awaitable[Sequence[T]]]) -> None:
        self._portal = portal
        self._receive = receive
        self._values: deque[T] = deque()
        self._is_over = False

    def __next__(self) -> T:
        """Wait for the next value and return it.

        Raises:
            trio.Cancelled: the call has been cancelled.
            StatusError: the error that ended the values.
        """
        if not self._values:
            if not self._is_over:
                self._values.extend(self._portal.run(self._receive))
            if not self._values:
                self._is_over = True
                raise StopIteration
        return self._values.popleft()


def one_by_one[T](values: AsyncIterable[T]) -> Callable[[], Awaitable[Sequence[T]]]:
    """Return a function that waits for the next value of any async iterable, for :class:`ValuesForThread`."""
    iterator: AsyncIterator[T] | None = None

    async def receive() -> Sequence[T]:
        nonlocal iterator
        if iterator is None:
            iterator = aiter(values)
        try:
            return [await anext(iterator)]
        except StopAsyncIteration:
            return []

    return receive


# --- from a thread to Trio


@asynccontextmanager
async def values_from_thread(
    start: Callable[[Portal], object],
    encode: Callable[[Any], bytes] | None = None,
    *,
    limiter: ThreadSource | None = None,
    may_abandon: bool = False,
    wanted: Callable[[], int] = lambda: 1,
    is_large: Callable[[Any], bool] = lambda _: False,
    on_error: Callable[[Exception], object] = lambda _: None,
    around: Around | None = None,
) -> AsyncGenerator[AsyncIterator[Any]]:
    """Run a plain function that returns an iterable in a thread, and yield its values as an async iterator.

    Leaving the block early ends the function after its current value. The block ends when the thread does.

    Args:
        start: the function; it is called in the thread, with the portal.
        encode: serializes each value, in the thread. Without it, the next value is only computed when it is requested,
            because the generator may change a value that it has yielded.
        limiter: limits how many threads run, or is the particular thread to use.
        may_abandon: whether the block may end without the thread, if the current value takes long. The thread then
            drops that value. Such a thread does not count towards ``limiter``.
        wanted: without ``encode``, returns how many values to compute when the reader requests one.
        is_large: without ``encode``, returns whether a value is so large that the thread should wait for the next
            request, even if more values were wanted.
        on_error: is called in the thread with an error of the function or its iterator, before the reader gets it.
        around: returns a context manager that surrounds the function and its iterator, in the thread.

    Raises:
        TypeError: the function does not return an iterable.
    """
    values: _ValuesFromThread[Any] = _ValuesFromThread(encode, wanted, is_large, on_error, around or nullcontext)
    # The nursery would wrap an error of the caller's block in a group. So the error is kept, and raised after the
    # nursery. If there are several errors, the first of these is raised:
    #
    # 1. An error of the function that the reader has not got yet, such as one from closing the generator.
    # 2. The error of the block.
    # 3. The cancellation of an outer scope.
    block_error: BaseException | None = None
    try:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(values.run, start, limiter, may_abandon)
            try:
                yield values
            except BaseException as error:  # noqa: BLE001 - raised again below, outside the nursery
                block_error = error
            values.leave()
            nursery.cancel_scope.cancel("the stream was left")
    except trio.Cancelled as cancelled:  # An outer scope was cancelled.
        block_error = block_error or cancelled
    except BaseException:
        del block_error  # its traceback refers to this frame
        raise
    try:
        if block_error is not None:
            raise block_error
    finally:
        del block_error  # Its traceback refers to this frame, which would be a reference cycle.
        values.raise_error()  # If the function has failed, its error replaces `block_error`.


class _ValuesFromThread[T](AsyncIterator[T]):
    """The values of one function. Its thread appends them to a deque, and the reader takes them from there.

    There is no lock. A deque is thread-safe, each counter is changed by only one side, and the thread uses the Trio
    events only through its portal.

    Each side waits for its own event, and replaces that event before it waits::

        side     waits for   begins to wait when                   may continue when
        reader   _news       the deque is empty                    the thread has added values, or has ended
        thread   _request    with `encode`: it is more than        it is at most half of AHEAD_BYTES ahead
                             AHEAD_BYTES ahead
                             without: before the first value,      the deque is empty, and the reader is waiting
                             and after the wanted values or a
                             large value

    The stream ends in one of three ways:

    * The function ends or fails. :meth:`run` sets ``_is_over``. The reader still gets the values in the deque, and
      then ``error``, if there is one.
    * The reader leaves. :meth:`leave` drops the values and sets ``_is_over``, and :meth:`run` is cancelled. The thread
      notices that between two values, and closes the iterator. :meth:`run` waits for the thread.
    * The reader leaves, and the thread may be abandoned. :meth:`run` then waits only for a limited time:

      1. It sets ``_is_abandoned``, so that the thread no longer waits for the reader.
      2. It waits up to ``_NEXT_VALUE_TIMEOUT`` for ``_closing``: the thread has stopped iterating.
      3. If that has happened, it waits up to ``CLOSE_TIMEOUT`` for ``_ended``: the thread has closed the iterator.
    """

    def __init__(
        self,
        encode: Callable[[Any], bytes] | None,
        wanted: Callable[[], int],
        is_large: Callable[[Any], bool],
        on_error: Callable[[Exception], object],
        around: Around,
    ) -> None:
        self._on_error = on_error
        self._around = around
        self._encode = encode
        self._wanted = wanted
        self._is_large = is_large
        self._n_wanted = 0
        """Without ``encode``: how many more values the thread may compute before it waits for a request."""
        self._values: deque[Any] = deque()
        # With `encode`, the difference between these two is how far the thread is ahead.
        self._added_bytes = 0
        """Only the thread changes this."""
        self._taken_bytes = 0
        """Only the reader changes this."""
        self._is_wakeup_pending = False
        """Whether a wake-up of the reader is already on its way to the event loop."""
        self._is_over = False
        """Whether no more values will come: the function has ended, or the reader has left."""
        self._is_reader_waiting = False
        """Whether the reader is waiting for a value."""
        self._is_abandoned = False
        """Whether a thread that can be abandoned has been cancelled, so that it must not wait for the reader."""
        self._news = trio.Event()
        """Wakes the reader: there are new values, or the function has ended."""
        self._request = trio.Event()
        """Wakes the thread: the reader may want more values."""
        self._closing = trio.Event()
        """Set when a thread that can be abandoned has stopped iterating, and begins to close the iterator."""
        self._ended = trio.Event()
        """Set when a thread that can be abandoned has finished."""
        self.error: Exception | None = None
        """The error that ended the function, until the reader gets it."""

    async def __anext__(self) -> T:
        """Return the next value. A checkpoint if it waits; cancelling it loses no value."""
        if self._is_reader_waiting:
            raise trio.BusyResourceError("another task reads this stream")
        while not self._values:
            if self._is_over:
                self.raise_error()
                raise StopAsyncIteration
            self._news = trio.Event()
            self._is_reader_waiting = True
            self._request.set()
            try:
                await self._news.wait()
            finally:
                self._is_reader_waiting = False
        value = self._values.popleft()
        if self._encode is not None:
            self._taken_bytes += len(value) + _OVERHEAD
            if self._added_bytes - self._taken_bytes <= AHEAD_BYTES // 2:
                self._request.set()
        return value  # type: ignore[no-any-return]

    def raise_error(self) -> None:
        """Raise the error that ended the function, if there is one, and only once."""
        if self.error is not None:
            try:
                raise self.error
            finally:
                self.error = None

    def leave(self) -> None:
        """Stop giving values to readers."""
        self._values.clear()
        self._is_over = True

    async def run(
        self,
        start: Callable[[Portal], object],
        limiter: ThreadSource | None,
        may_abandon: bool,  # noqa: FBT001 - start_soon takes no keywords
    ) -> None:
        """Run the function until it ends or is cancelled."""
        try:
            if may_abandon and has_real_threads():  # In a simulation, the threads are not real.
                await self._run_abandonable(start)
            else:
                await run_with_portal(lambda portal: self._produce(portal, start), limiter=limiter)
        except Exception as error:  # noqa: BLE001 - the reader gets it, after the values
            self.error = error
        except BaseException as error:
            clear_own_frames(error)  # The traceback would keep the variables of rpcnet's finished frames alive.
            raise
        finally:
            self._is_over = True
            self._news.set()

    async def _run_abandonable(self, start: Callable[[Portal], object]) -> None:
        """Run the function in a thread. After a cancellation, wait only a limited time for that thread."""
        await trio.lowlevel.checkpoint_if_cancelled()
        try:
            await run_abandonable(lambda portal: self._produce_and_report(portal, start))
        except trio.Cancelled:
            self._is_abandoned = True
            self._request.set()  # The thread may be waiting for the reader.
            # First the iterator must return from computing its next value. If it does, it gets time to close itself.
            with trio.move_on_after(_NEXT_VALUE_TIMEOUT, shield=True):
                await self._closing.wait()
            if self._closing.is_set():
                with trio.move_on_after(CLOSE_TIMEOUT, shield=True):
                    await self._ended.wait()
            raise

    # --- in the thread

    def _produce_and_report(self, portal: Portal, start: Callable[[Portal], object]) -> None:
        """Run :meth:`_produce` in a thread that can be abandoned, and report the progress to ``_run_abandonable``."""
        try:
            self._produce(portal, start, self._closing.set)
        except Exception as error:  # noqa: BLE001 - an abandoned thread has no other way to report it
            self.error = error
        finally:
            # `_produce` has not reported the closing if it has failed before it had an iterator.
            _report(portal, self._closing.set)
            _report(portal, self._ended.set)

    def _produce(
        self, portal: Portal, start: Callable[[Portal], object], on_closing: Callable[[], None] | None = None
    ) -> None:
        """Call the function, and pass on all values of its result."""
        try:
            with self._around():
                self._add_all(portal, start(portal), on_closing)
        except Exception as error:
            self._on_error(error)
            raise

    def _add_all(self, portal: Portal, values: object, on_closing: Callable[[], None] | None) -> None:
        """Pass on all values of an iterable, and close it. ``on_closing`` runs in Trio when the closing begins."""
        if not isinstance(values, Iterable) or isinstance(values, (str, bytes, bytearray)):
            raise TypeError(f"expected an iterator, got {type(values).__name__}")
        file = opened_file(values)  # A binary file is sent in blocks. Iterating over it would yield lines.
        iterator = iter(values) if file is None else blocks_of(file)
        try:
            if self._encode is None:  # Even the first value is only computed on request.
                portal.run(self._wait_for_request)
                trio.from_thread.check_cancelled()
            for value in iterator:
                self._add(portal, value)
                del value  # The value may contain an error whose traceback leads to this frame.
        finally:
            if on_closing is not None:
                _report(portal, on_closing)
            close = getattr(iterator, "close", None)
            if close is not None:
                close()
            if file is not None:
                file.close()

    def _add(self, portal: Portal, value: object) -> None:
        """Pass on one value. If the thread is now far enough ahead, wait for the reader."""
        if self._encode is None:
            self._n_wanted -= 1
            must_wait = self._n_wanted <= 0 or self._is_large(value)
        else:
            value = self._encode(value)
            self._added_bytes += len(value) + _OVERHEAD
            must_wait = self._added_bytes - self._taken_bytes > AHEAD_BYTES
        trio.from_thread.check_cancelled()
        self._values.append(value)
        if not self._is_wakeup_pending:
            self._is_wakeup_pending = True
            portal.run_soon(self._announce)
        if must_wait:
            portal.run(self._wait_for_request)
            trio.from_thread.check_cancelled()

    # --- in Trio, for the thread

    def _announce(self) -> None:
        """Wake the reader, because there are new values."""
        # Clear the flag before the reader wakes. If the thread adds a value after the reader has emptied the deque, it
        # then finds the flag cleared, and wakes the reader again.
        self._is_wakeup_pending = False
        self._news.set()

    async def _wait_for_request(self) -> None:
        """Wait until the thread may continue: the reader has taken enough values, or has requested the next one."""
        while self._must_thread_wait() and not self._is_abandoned:
            self._request = trio.Event()
            await self._request.wait()
        self._n_wanted = self._wanted()

    def _must_thread_wait(self) -> bool:
        """Return whether the thread has to wait for the reader."""
        if self._encode is None:
            # The thread may only continue when the reader has taken all values, and is waiting for the next one.
            return bool(self._values) or not self._is_reader_waiting
        # The thread stops at AHEAD_BYTES, but only continues at half of that, so that it is not woken for every value.
        return self._added_bytes - self._taken_bytes > AHEAD_BYTES // 2


def _report(portal: Portal, function: Callable[[], object]) -> None:
    """Run a function in the event loop, unless the thread has outlived the loop."""
    with suppress(trio.RunFinishedError):
        portal.run_soon(function)
