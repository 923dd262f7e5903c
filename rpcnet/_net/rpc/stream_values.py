"""Connects the iterators of an application to a streaming call, at the client and at the server.

A ``CallStream`` carries encoded values. :class:`ReceivedValues` decodes them and presents them as an async iterator.
:func:`send_values` takes values from any kind of iterable, encodes them and sends them.

The rules of this file:

* A Trio checkpoint for each value would cost more than the value, but without checkpoints a fast stream would starve
  other tasks. So reading and writing are checkpoints at least once every ``CHUNK`` values.
* The function that sends values also closes their iterator, in the same task, however sending has ended. The iterator
  has ``CLOSE_TIMEOUT`` seconds to close, even if the task is cancelled.
* An asyncio application yields its values in an asyncio task. That task encodes them, and sends the values that need
  not wait. Only the waiting is left to Trio; see :func:`converting_at_source`.
* *Bulky* values, which have very many objects, are encoded and decoded in a thread; see ``codec_threads.py``.
* Plain (not async) iterators may block, so they run in a thread. Only the elements of a list or another builtin
  collection are read directly. An open binary file is sent in blocks, not in lines.
"""

from __future__ import annotations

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
from contextlib import asynccontextmanager
from threading import get_ident
from typing import Any, NamedTuple, Protocol, Self

import trio
from outcome import Outcome, acapture

from rpcnet._core.codec.bulky import BULKY_BYTES, LIGHT_BYTES, Bulky, is_bulky
from rpcnet._core.codec.snapshots import Snapshot
from rpcnet._services.around import Around
from rpcnet._services.direct import close_iterator
from rpcnet._services.thread_streams import CLOSE_TIMEOUT, is_in_memory, values_from_thread
from rpcnet._util.concurrency.threads import Portal, ThreadSource, check_thread
from rpcnet._util.tracebacks import without_traceback
from rpcnet.errors import RpcNetError
from rpcnet.files import FileBlocks, blocks_of, opened_file

from .call_stream import FLUSH_INTERVAL, CallStream
from .codec_threads import decode_in_thread, encode_in_thread

CHUNK = 64
"""Values that may be read or written between two checkpoints."""
SMALL_BYTES = 4 << 10
"""Towards ``CHUNK``, a value counts once, and once more for each ``SMALL_BYTES`` of its size.

So large values reach a checkpoint sooner, and the connection can carry them while the next values are processed.
"""
_CHUNK_BYTES = 64 << 10
"""How many bytes of values a reading thread gets at a time, not counting the first and the last value."""
TAKEN = object()
"""Tells a producing task (``_asyncio/host.py``) to skip a value that is sent already; see ``converting_at_source``."""


class Encode(Protocol):
    """Encodes one value of a stream."""

    def __call__(self, value: Any, /, *, may_block: bool = True) -> bytes:
        """Return the bytes; raise ``Bulky`` if that takes long and ``may_block`` is False."""


class ReceivedValues[T]:
    """The values that arrive on a stream, as an async iterator.

    Each ``__anext__`` takes one of two paths::

        state                           path
        `_left` > 0, an ordinary value  fast: decode the value and reduce `_left`, without a checkpoint
        `_left` > 0, no value yet       slow: wait for a value
        `_left` <= 0                    slow: pass a checkpoint, and then take the next value
        a bulky value                   slow: decode it in a thread

    The slow path is :meth:`_receive`, and ``_left`` is reset to ``CHUNK`` before it. A value only turns out to be bulky
    after it has left the stream. So :meth:`_defer` parks it in ``_bulky``, which is read before the stream, and sets
    ``_left`` to 0, so that the fast path cannot overtake it.

    Args:
        stream: the stream.
        decode: turns bytes into a value.
        explain: turns the error that ended the stream into the one that is raised.
        is_bulky: returns whether a thread should decode a value.
    """

    __slots__ = (
        "_bulky",
        "_decode",
        "_decoded",
        "_explain",
        "_failure",
        "_is_bulky",
        "_left",
        "_stream",
        "_thread",
    )

    def __init__(
        self,
        stream: CallStream,
        decode: Callable[[bytes], T],
        explain: Callable[[Exception], Awaitable[Exception]] | None = None,
        *,
        is_bulky: Callable[[bytes], bool] = is_bulky,
    ) -> None:
        self._stream = stream
        self._decode = decode
        self._is_bulky = is_bulky
        self._explain = explain
        self._failure: Exception | None = None
        """An error that :meth:`chunk` has met, and raises in its next call."""
        self._bulky: bytes | None = None
        """A bulky value that has been taken from the stream, and still has to be decoded in a thread."""
        self._decoded: list[Outcome[T]] = []
        """Holds the result for ``_bulky``, if its read was cancelled while the thread went on."""
        self._left = CHUNK
        """How many more values may be read before the next checkpoint. Setting it to 0 forces the slow path."""
        self._thread = get_ident()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> T:
        """Return the next value, or raise the error that ended the stream.

        A checkpoint at least every 64 values. Cancelling loses no value.
        """
        if get_ident() != self._thread:
            check_thread(self._thread)
        if self._left > 0:
            # The fast path. Only a long value can be bulky, and `_defer` returns True if it has parked such a value.
            body = self._stream.receive_nowait()
            if body is not None and (len(body) <= LIGHT_BYTES or not self._defer(body)):
                self._left -= 1 + len(body) // SMALL_BYTES
                return self._decode(body)
            await trio.lowlevel.checkpoint_if_cancelled()
        else:
            await trio.lowlevel.checkpoint()  # before taking a value, which a cancellation would lose
        self._left = CHUNK
        return await self._receive()

    def arrived(self) -> Iterator[T]:
        """Yield the values that have already arrived; for readers that are not Trio tasks."""
        check_thread(self._thread)
        while (body := self._next_light()) is not None:
            yield self._decode(body)

    def watch(self, on_change: Callable[[], object]) -> bool:
        """Call a function when there is something to read, until :meth:`unwatch`.

        Returns False, and does not watch, if there is something to read already.
        """
        return self._bulky is None and self._stream.watch(on_change)

    def unwatch(self) -> None:
        self._stream.unwatch()

    @property
    def is_exhausted(self) -> bool:
        """Whether the sender has ended the values without an error, and all have been read."""
        stream = self._stream
        # `has_ended` is about the sender. `is_over` means that this end has stopped reading, so values may be lost.
        is_complete = stream.has_ended and stream.error is None and not stream.is_over
        return is_complete and self._bulky is None and not stream.unread_bytes

    def _next_light(self) -> bytes | None:
        """Take the next value from the stream. Return None if none has arrived, or if it is bulky and so is parked."""
        if self._bulky is not None:
            return None
        body = self._stream.receive_nowait()
        if body is None or (len(body) > LIGHT_BYTES and self._defer(body)):
            return None
        return body

    def _defer(self, body: bytes) -> bool:
        """If a value is bulky, park it for :meth:`_receive` and return True."""
        if not self._is_bulky(body):
            return False
        self._bulky = body
        self._left = 0
        return True

    async def chunk(self) -> Sequence[T]:
        """Return several values, for a reader in a thread. Wait for the first; return an empty list at the end."""
        if self._failure is not None:
            raise without_traceback(self._failure)
        try:
            values = [await anext(self)]
        except StopAsyncIteration:
            return []
        size = 0
        while len(values) < CHUNK and size < _CHUNK_BYTES and (body := self._next_light()) is not None:
            size += len(body)
            try:
                values.append(self._decode(body))
            except RpcNetError as error:  # raised after the values before it
                self._failure = without_traceback(error)
                break
        return values

    async def _receive(self) -> T:
        """Return the next value on the slow path, which may wait for the value or decode it in a thread."""
        if self._bulky is not None:
            return await self._decode_bulky(self._bulky)
        try:
            body = await self._stream.receive()
        except Exception as error:
            if self._explain is None:
                raise
            raise await self._explain(error) from None
        if body is None:
            raise StopAsyncIteration
        return await self._decode_bulky(body) if self._is_bulky(body) else self._decode(body)

    async def _decode_bulky(self, body: bytes) -> T:
        self._bulky = None
        try:
            if len(body) > BULKY_BYTES:
                return await decode_in_thread(self._decode, body)
            return await self._decode_to_end(body)
        except trio.Cancelled:
            self._bulky = body  # The next read takes it again, so cancelling loses no value.
            self._left = 0
            raise

    async def _decode_to_end(self, body: bytes) -> T:
        """Decode a short value only once. A reader with a short timeout could otherwise begin again forever."""
        if not self._decoded:
            with trio.CancelScope(shield=True):
                self._decoded.append(await acapture(decode_in_thread, self._decode, body))
            await trio.lowlevel.checkpoint_if_cancelled()
        return self._decoded.pop().unwrap()


async def send_values[T](stream: CallStream, values: AsyncIterable[T] | Iterable[T], encode: Encode) -> None:
    """Send values until the other side accepts no more, and close their iterator.

    A checkpoint at least every 64 values.

    Args:
        stream: the stream.
        values: the values to send; a plain iterator runs in a thread, and an open binary file is sent in blocks.
        encode: turns a value into bytes.

    Raises:
        ResourceExhausted: a value is above the other side's limit.
    """
    file = opened_file(values)
    if file is not None:
        await _send_all(stream, FileBlocks(blocks_of(file)), encode)
    elif isinstance(values, AsyncIterable):
        await _send_all(stream, values, converting_at_source(values, encode, _sender_without_waiting(stream)))
    elif is_in_memory(values):
        await _send_all(stream, each_of(values), encode)
    else:  # The thread encodes the values. It may be abandoned, because the iterator may block forever.
        async with values_from_thread(lambda _: values, encode, may_abandon=True) as bodies:
            await _send_all(stream, bodies, _unchanged)


async def send_from_thread[T](
    stream: CallStream,
    start: Callable[[Portal], object],
    encode: Callable[[T], bytes],
    limiter: ThreadSource,
    on_error: Callable[[Exception], object],
    *,
    around: Around | None = None,
) -> None:
    """Run a plain function in a thread, and send the values of the iterator that it returns. A checkpoint.

    Args:
        stream: the stream.
        start: the function.
        encode: turns a value into bytes, in the thread.
        limiter: a ``CapacityLimiter`` for a thread of Trio's pool, or the ``HomeThread`` that must run the function.
        on_error: sees an error of the function or its iterator first, in the thread.
        around: surrounds the function and its iterator, in the thread.
    """
    async with values_from_thread(start, encode, limiter=limiter, on_error=on_error, around=around) as bodies:
        await _send_all(stream, bodies, _unchanged)


async def _send_all[T](stream: CallStream, values: AsyncIterable[T], encode: Encode) -> None:
    """Encode and send values until they end or the other side accepts no more, and close their iterator."""
    left = CHUNK  # How many more values may be sent before the next checkpoint.
    clock = trio.lowlevel.current_clock().current_time
    flush_at = clock() + FLUSH_INTERVAL
    async with iterating(values) as iterator:
        async for value in iterator:
            try:
                body = encode(value, may_block=False)
            except Bulky:
                body = await encode_in_thread(encode, value)
            if not stream.send_nowait(body) and not await stream.send(body):
                # `send` waits for room if necessary, so it only fails if the other side accepts no more values.
                return
            if clock() > flush_at:  # A generator that never awaits would keep the event loop from sending the values.
                flush_at = stream.flush(clock())
            left -= 1 + len(body) // SMALL_BYTES
            if left <= 0:
                left = CHUNK
                await trio.lowlevel.checkpoint()
    # A generator may have caught its cancellation and returned. Its values must not seem to be complete.
    await trio.lowlevel.checkpoint_if_cancelled()


def _sender_without_waiting(stream: CallStream) -> Callable[[bytes], bool]:
    """Return a function that tries to send a value, and returns whether it has.

    The function does not send if it would have to wait, or if a checkpoint is due. The value then goes to the Trio task
    in :func:`_send_all`, because only a task can wait or pass a checkpoint.
    """
    left = CHUNK

    def send(body: bytes) -> bool:
        nonlocal left
        left -= 1 + len(body) // SMALL_BYTES
        if left > 0 and stream.send_nowait(body):
            return True
        left = CHUNK
        return False

    return send


class _Converted(NamedTuple):
    """Marks a value that its producer has already converted."""

    outcome: Any


def converting_at_source[T](
    values: object, convert: Callable[..., T], take: Callable[[T], bool] = lambda _: False
) -> Callable[..., T]:
    """Arrange that the values of an iterable are converted as soon as they are yielded, if another task yields them.

    An iterable that is fed by another task, such as an asyncio generator, has the attribute ``on_yield``. Its values
    could change on their way to the Trio task, so the producing task converts them itself. This function installs the
    hook for that, which turns each value into one of three things:

    * ``TAKEN``, if ``take`` has accepted the converted value. The Trio task never sees it.
    * A ``_Converted``, which the Trio task only unwraps.
    * A snapshot of a bulky value, which a thread has yet to convert.

    Args:
        values: the iterable.
        convert: converts one value, with the signature of :class:`Encode`.
        take: is offered each converted value in the producing task. If it returns True, the iteration skips the value,
            which saves a task switch.

    Returns:
        The function to apply to each value that the iteration yields. It converts the values that are not converted
        yet. For an ordinary iterable, it is ``convert`` itself.
    """
    if not hasattr(values, "on_yield"):
        return convert

    def on_yield(value: object) -> object:
        """Run in the producing task, and return what the iteration yields instead of the value."""
        try:
            outcome = convert(value, may_block=False)
        except Bulky:
            return Snapshot(value)
        return TAKEN if take(outcome) else _Converted(outcome)

    def finish(value: Any, **options: Any) -> Any:
        if type(value) is _Converted:
            return value.outcome
        if type(value) is not Snapshot:
            return convert(value, **options)
        if not options.get("may_block", True):
            raise Bulky
        return convert(value.copy(), **options)

    values.on_yield = on_yield
    return finish


async def each_of[T](values: Iterable[T]) -> AsyncGenerator[T]:
    """Yield the elements of an iterable that does not block."""
    for value in values:
        yield value


def _unchanged(body: bytes, /, *, may_block: bool = True) -> bytes:  # noqa: ARG001 - an ``Encode``
    return body


@asynccontextmanager
async def iterating[T](values: AsyncIterable[T]) -> AsyncGenerator[AsyncIterator[T]]:
    """Iterate over values of the application, and close their iterator however the block ends."""
    iterator = values.__aiter__()
    failures: list[BaseException] = []
    try:
        # The scope is opened before the first step: a generator may keep its own scopes open across yields, and a scope
        # opened only for closing would be nested inside them.
        with trio.CancelScope() as scope:
            try:
                yield iterator
            except BaseException as error:
                failures.append(error)
                raise
            finally:
                scope.shield = True
                scope.deadline = trio.current_time() + CLOSE_TIMEOUT
                await close_iterator(iterator)
        # An error of the block only gets here if closing has timed out: the cancellation has then replaced the error,
        # and the scope has caught it. Raise the error again, so that the values do not seem to be complete.
        if failures:
            raise failures[0]
    finally:
        failures.clear()  # the traceback refers to this frame
