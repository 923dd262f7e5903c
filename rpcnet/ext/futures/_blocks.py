"""Lets waiting tasks share the equal parts of their pickle streams.

The executor pickles each task when it is submitted. If a thousand tasks have the same large argument, such as a model
that consists of many small arrays, their pickles would hold a thousand copies of it until the tasks are sent.

A pickler writes its stream in *pieces*: frames of about 64 KiB, and each long string by itself. A *block* is a long
piece that is stored only once, however many streams contain it. For example, with the blocks A and B::

    first task    A  B  a short piece with the rest of the first task
    second task   A  B  a short piece with the rest of the second task

This file does three things:

* :func:`shared` replaces the long pieces of a stream with blocks, for the time that the task waits.
* :func:`joined` joins short pieces into larger *parts* for sending. :class:`Reader` presents pieces to an unpickler.
* :class:`Repeats` reorders the values of a task, so that its pieces are likely to equal those of the previous task.
"""

from __future__ import annotations

import io
import weakref
from collections import Counter, deque
from collections.abc import Iterable, Iterator
from functools import partial
from itertools import islice
from typing import Any, NamedTuple

from rpcnet._core.codec.buffer_copies import unchanging
from rpcnet._core.codec.shared_parts import SHARED_BYTES

_LEAST_BYTES = 32 << 10
"""The shortest piece that becomes a block."""
_JOINED_BYTES = 8 << 20
"""A large stream is sent in parts of this size, so that no second copy of the whole is needed."""
_FEW_FRAMES = 8
"""If a stream has more pieces than this, its last piece is sent separately."""
_SAMPLES = 64
"""About how many bytes of a piece are used to look up an equal block."""
# Three limits for the search for repeated values in a task:
_MAX_VALUES = 64
"""The most values that the search collects."""
_MAX_ITEMS = 16
"""A container with more items counts as one value, and is not searched."""
_MAX_LEVELS = 4
"""The depth to which nested containers are searched."""


class Block:
    """A piece that several streams share. ``bytes`` itself does not support weak references."""

    __slots__ = ("__weakref__", "data")

    def __init__(self, data: bytes) -> None:
        self.data = data

    def __len__(self) -> int:
        return len(self.data)


_blocks: weakref.WeakValueDictionary[tuple[int, bytes, int], Block] = weakref.WeakValueDictionary()
"""The blocks that are in use. The key is the size, a sample of the bytes, and a rank. If several pieces of one stream
have the same size and the same sample, their ranks are 1, 2, 3 and so on, so that each piece has its own key."""


def shared(pieces: Iterable[bytes]) -> Iterator[bytes | Block]:
    """Yield the pieces of a stream, with a shared block in place of each long piece."""
    ranks = Counter[tuple[int, bytes]]()
    for piece in pieces:
        if len(piece) < _LEAST_BYTES:
            yield piece
            continue
        # Look the piece up by a few evenly spaced bytes. Only a block that is found is compared in full.
        # `| 1` makes the step odd. In an array, an even step might hit the same byte of each number, such as its top
        # byte, which may be 0 in all of them.
        odd_step = len(piece) // _SAMPLES | 1
        sample = len(piece), piece[::odd_step]
        ranks[sample] += 1
        key = (*sample, ranks[sample])
        block = _blocks.get(key)
        if block is None or block.data != piece:
            # If the key belongs to a different piece, the new block takes it over. Older streams keep their block.
            block = _blocks[key] = Block(piece)
        yield block


def joined(pieces: Iterable[Any]) -> Iterator[Any]:
    """Yield a stream in fewer pieces, by joining short neighbours.

    A piece of ``SHARED_BYTES`` (128 KiB) or more is yielded by itself, so that it is not copied.
    """
    plain_pieces = [piece.data if isinstance(piece, Block) else piece for piece in pieces]
    # Tasks with the same large argument usually differ only in their last piece. Joining that piece to the pieces
    # before it would make the whole part differ, so that the tasks could not share it. So a long stream keeps it apart.
    last = [plain_pieces.pop()] if len(plain_pieces) > _FEW_FRAMES else []
    short_pieces: list[bytes] = []
    size = 0
    for piece in plain_pieces:
        # End the current run of short pieces before a long piece, and when the run is full.
        if short_pieces and (len(piece) >= SHARED_BYTES or size >= _JOINED_BYTES):
            yield b"".join(short_pieces)
            short_pieces = []
            size = 0
        if len(piece) >= SHARED_BYTES:
            yield piece
        else:
            short_pieces.append(piece)
            size += len(piece)
    if short_pieces:
        yield b"".join(short_pieces)
    yield from last


class Reader(io.RawIOBase):
    """The pieces of a stream as one file, because joining them would take as much memory again."""

    def __init__(self, pieces: Iterable[bytes | memoryview]) -> None:
        self._unread = deque(memoryview(piece) for piece in pieces if len(piece))

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        if not self._unread:
            return 0
        piece = self._unread.popleft()
        size = min(len(piece), len(buffer))
        buffer[:size] = piece[:size]
        if size < len(piece):
            self._unread.appendleft(piece[size:])
        return size


def one_copy_of(piece: Any) -> Any:
    """Let tasks that are being sent share the memory of their equal parts.

    If :func:`joined` has filled a part up to ``_JOINED_BYTES``, return a read-only copy that all equal parts share for
    as long as it is in use; ``unchanging`` keeps the table of such copies. Without that, each task in flight would hold
    its own joined copy of a large stream.

    Return any other piece unchanged. A piece that :func:`joined` has yielded by itself was not copied. A part that is
    not full is a copy, and stays its task's own.
    """
    # A full part ends with the short piece that has reached the limit, so it exceeds the limit by less than that piece.
    if type(piece) is bytes and _JOINED_BYTES <= len(piece) < _JOINED_BYTES + SHARED_BYTES:
        # `unchanging` only looks for an equal copy if it gets writable memory, and returns read-only memory as it is.
        # `bytes` is read-only, so the part is passed as a temporary bytearray.
        return unchanging(memoryview(bytearray(piece)))
    return piece


class Repeats:
    """Remembers the values in a task with a long stream, because the next task may contain the same objects.

    Two pickles of the same value only have equal frames if everything before the value has the same length and the same
    number of objects. In the tasks ``(1, model)`` and ``(1000, model)``, the numbers differ in length, which would
    shift the frames of ``model``. So the values that a task has in common with the previous task are pickled first.
    """

    def __init__(self, task: object) -> None:
        self._values = {id(value): value for value in islice(_values_in(task, _MAX_LEVELS), _MAX_VALUES)}
        """The values, by their ``id``. Holding them keeps those ids from being reused."""

    def put_first(self, task: object) -> object:
        """Return what to pickle for the next task, so that its pickle begins with the values that both tasks contain.

        Unpickling the result gives ``task``.
        """
        values = list(islice(_values_in(task, _MAX_LEVELS), _MAX_VALUES))
        # Moving a scalar gains nothing: a number or a short string fills no frame, and a long string is a piece by
        # itself wherever it stands. Small numbers are also often the same object in both tasks by mere chance.
        repeated = [value for value in values if id(value) in self._values and not _is_scalar(value)]
        # `zip` stops at the end of `repeated`, so this tests whether `values` begins with the repeated values.
        are_first_already = all(wanted is actual for wanted, actual in zip(repeated, values, strict=False))
        return task if are_first_already else _Reordered(repeated, task)


def _is_scalar(value: Any) -> bool:
    return type(value) in (int, float, bool, type(None), str, bytes)


def _values_in(value: Any, levels: int) -> Iterator[object]:
    """Yield the objects in a value from left to right, looking into ``partial`` objects and small containers."""
    if type(value) is partial:
        value = value.func, *value.args, *value.keywords.values()
    if levels and type(value) in (tuple, list, dict) and len(value) <= _MAX_ITEMS:
        for item in value.values() if type(value) is dict else value:
            yield from _values_in(item, levels - 1)
    else:
        yield value


class _Reordered(NamedTuple):
    """Pickles ``first`` before ``task``, and loads as ``task``. The task then only refers back to those objects."""

    first: list[object]
    task: object

    def __reduce__(self) -> tuple[Any, ...]:
        return _second, tuple(self)


def _second(_: object, task: object) -> object:
    return task
