"""Encodes and decodes bulky messages in threads, so that the event loop keeps answering probes and other calls.

A message is *bulky* if it has so many objects that converting it would block the event loop noticeably.
``_core/codec/bulky.py`` decides that. All other messages are converted directly, which is much faster than a thread.

The rules of this file:

* One run of Trio uses at most four threads for this: one for encoding, and one each for decoding short, ordinary and
  very long messages, so that a message does not wait for a much longer one. More threads would only compete for the
  interpreter lock, and each thread holds the intermediate data of its message.
* Other tasks may change a value until its thread has read it, so the thread encodes a snapshot.
* A cancelled task returns immediately. Its thread stops the next time that the codec checks ``is_abandoned``.
  Only for a short item of a stream does the reader wait for the thread; see ``stream_values.py``.
"""

from __future__ import annotations

import functools
import gc
import sys
from collections.abc import Callable, Coroutine
from typing import Any

import trio

from rpcnet._core.codec.bulky import BULKY_BYTES, Bulky, is_abandoned, is_bulky
from rpcnet._core.codec.snapshots import Snapshot
from rpcnet._util.concurrency.threads import run_without_cycles

_LONG_BYTES = 8 << 20
"""A message above this size is *long*: it is decoded by a separate thread, without full garbage collections."""
_NEVER = 1 << 30
"""A threshold for the oldest generation of the garbage collector that is never reached."""
_limiters: trio.lowlevel.RunVar[dict[str, trio.CapacityLimiter]] = trio.lowlevel.RunVar("rpcnet codec threads")
_usual_blocks = 0
"""The baseline for ``_collect_if_grown``, in allocated memory blocks; 0 until the first long message.

It is measured before the first long message is decoded, and again after each collection that the function runs.
"""


async def encoded(encode: Callable[..., bytes], *values: Any) -> bytes:
    """Encode values with a method of a codec, in a thread if they are bulky. A checkpoint only then."""
    try:
        return encode(*values, may_block=False)
    except Bulky:
        return await encode_in_thread(encode, *values)


async def encode_in_thread[T](encode: Callable[..., T], *values: Any) -> T:
    """Encode bulky values. A checkpoint."""
    return await prepare_encoding(encode, *values)()


def prepare_encoding[T](encode: Callable[..., T], *values: Any) -> Callable[[], Coroutine[Any, Any, T]]:
    """Take a snapshot of bulky values now, and return a function with which a Trio task encodes them later."""
    snapshot = _without_full_collections(Snapshot, values)

    def encode_copy() -> T:
        return encode(*_with_few_collections(Snapshot.copy, snapshot))

    return functools.partial(_run, "encode", encode_copy)


async def decoded[T](decode: Callable[[bytes], T], body: bytes) -> T:
    """Decode a message, in a thread if it is bulky. A checkpoint only then."""
    return await decode_in_thread(decode, body) if is_bulky(body) else decode(body)


async def decode_in_thread[T](decode: Callable[[bytes], T], body: bytes) -> T:
    """Decode a bulky message. A checkpoint."""
    if len(body) > _LONG_BYTES:
        return await _run("decode long", functools.partial(_with_few_collections, decode, body))
    if len(body) <= BULKY_BYTES:  # Only the JSON of protobuf messages is bulky at this size.
        return await _run("decode short", functools.partial(decode, body))
    return await _run("decode", functools.partial(decode, body))


def _with_few_collections[V, T](create: Callable[[V], T], source: V) -> T:
    """Create many objects. A full collection only runs first if memory has doubled, to make up for the skipped ones."""

    def collect_and_create(source: V) -> T:
        _collect_if_grown()
        return create(source)

    return _without_full_collections(collect_and_create, source)


def _without_full_collections[V, T](create: Callable[[V], T], source: V) -> T:
    """Create many objects while the garbage collector looks only at young objects.

    A full collection would otherwise visit all objects whenever their number has grown by a quarter. It stops every
    thread meanwhile, including the event loop. The steps are:

    1. Suspend full collections, by setting the threshold of the oldest generation to ``_NEVER``.
    2. Create the objects.
    3. Skip the full collection that has become due meanwhile, and restore the threshold.
    """
    young, middle, old = gc.get_threshold()
    if old == _NEVER:  # Another thread has already suspended full collections.
        return create(source)
    gc.set_threshold(young, middle, _NEVER)
    try:
        return create(source)
    finally:
        young, middle, current = gc.get_threshold()
        if current == _NEVER:  # Restore the threshold, unless the application has set another one meanwhile.
            _forget_missed_collections()
            gc.set_threshold(young, middle, old)


def _collect_if_grown() -> None:
    """Free the cycles that earlier long messages have left, if the number of objects has doubled.

    Otherwise a process that gets one long message after another would never have a full collection.
    """
    global _usual_blocks  # noqa: PLW0603 - the collector belongs to the whole process
    blocks = sys.getallocatedblocks()
    if _usual_blocks and blocks > 2 * _usual_blocks and gc.isenabled():
        gc.collect()
        _usual_blocks = sys.getallocatedblocks()
    else:
        _usual_blocks = _usual_blocks or blocks  # The first long message sets the baseline.


def _forget_missed_collections() -> None:
    """Postpone the full collection that has become due during decoding, since most messages are freed soon.

    The collection would otherwise follow immediately, and visit all the new objects. Freezing and unfreezing the
    objects resets the collector's counts.
    """
    if not gc.get_freeze_count():  # the objects that the application has frozen must stay so
        gc.freeze()
        gc.unfreeze()


async def _run[T](purpose: str, convert: Callable[[], T]) -> T:
    """Run ``convert`` in a thread, after earlier conversions with the same purpose have ended."""
    limiters = _limiters.get({})
    _limiters.set(limiters)
    limiter = limiters.setdefault(purpose, trio.CapacityLimiter(1))
    has_ended = trio.Event()

    def run() -> T:
        is_abandoned.set(has_ended.is_set)  # in the thread's copy of the context
        return convert()

    try:
        return await run_without_cycles(trio.to_thread.run_sync, run, abandon_on_cancel=True, limiter=limiter)
    finally:
        has_ended.set()
