"""Lets waiting tasks share the equal parts of their pickle streams, such as a model of many small arrays.

The rules of this file:

* A pickler writes frames of about 64 KiB, and each long string by itself. Equal ones are stored once, as a block.
* Frames are only equal if all before them had the same length and number of objects. So the values that the previous
  task had too are pickled first.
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
_JOINED_BYTES = 8 << 20
"""A large stream is sent in parts of this size, so that no second copy of the whole is needed."""
_FEW_FRAMES = 8
_SAMPLES = 64
_MAX_VALUES = 64
_MAX_ITEMS = 16
_MAX_LEVELS = 4
"""How much of a task is searched for repeated values."""


class Block:
    """Bytes that can have a weak reference."""

    __slots__ = ("__weakref__", "data")

    def __init__(self, data: bytes) -> None:
        self.data = data

    def __len__(self) -> int:
        return len(self.data)


_blocks: weakref.WeakValueDictionary[tuple[int, bytes, int], Block] = weakref.WeakValueDictionary()
"""By their size, a sample, and their rank among the blocks of one stream that agree in both."""


def shared(pieces: Iterable[bytes]) -> Iterator[bytes | Block]:
    """Yield the pieces of a stream, with blocks in place of the longer ones."""
    ranks = Counter[tuple[int, bytes]]()
    for piece in pieces:
        if len(piece) < _LEAST_BYTES:
            yield piece
            continue
        sample = len(piece), piece[:: len(piece) // _SAMPLES | 1]
        ranks[sample] += 1
        block = _blocks.get(key := (*sample, ranks[sample]))
        if block is None or block.data != piece:
            block = _blocks[key] = Block(piece)
        yield block


def joined(pieces: Iterable[Any]) -> Iterator[Any]:
    """Yield a stream in few pieces. Long ones stay as they are."""
    others = [each.data if isinstance(each, Block) else each for each in pieces]
    last = [others.pop()] if len(others) > _FEW_FRAMES else []  # it differs between tasks, and the rest may not
    run: list[bytes] = []
    size = 0
    for piece in others:
        if run and (len(piece) >= SHARED_BYTES or size >= _JOINED_BYTES):
            yield b"".join(run)
            run = []
            size = 0
        if len(piece) >= SHARED_BYTES:
            yield piece
        else:
            run.append(piece)
            size += len(piece)
    if run:
        yield b"".join(run)
    yield from last


class Reader(io.RawIOBase):
    """The pieces of a stream as one file, because joining them would take as much memory again."""

    def __init__(self, pieces: Iterable[bytes | memoryview]) -> None:
        self._unread = deque(memoryview(each) for each in pieces if len(each))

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
    """Return a joined piece in memory that the calls with an equal one share."""
    if type(piece) is bytes and _JOINED_BYTES <= len(piece) < _JOINED_BYTES + SHARED_BYTES:
        return unchanging(memoryview(bytearray(piece)))
    return piece


class Repeats:
    """The values of a task with a long stream, which the next task may have too."""

    def __init__(self, task: object) -> None:
        self._values = {id(each): each for each in islice(_values_in(task, _MAX_LEVELS), _MAX_VALUES)}

    def put_first(self, task: object) -> object:
        """Return something that loads as another task, and whose pickle begins with the values that both have."""
        values = list(islice(_values_in(task, _MAX_LEVELS), _MAX_VALUES))
        repeated = [each for each in values if id(each) in self._values and not _is_scalar(each)]
        is_in_order = all(one is other for one, other in zip(repeated, values, strict=False))
        return task if is_in_order else _Reordered(repeated, task)


def _is_scalar(value: Any) -> bool:
    return type(value) in (int, float, bool, type(None), str, bytes)


def _values_in(value: Any, levels: int) -> Iterator[object]:
    if type(value) is partial:
        value = value.func, *value.args, *value.keywords.values()
    if levels and type(value) in (tuple, list, dict) and len(value) <= _MAX_ITEMS:
        for item in value.values() if type(value) is dict else value:
            yield from _values_in(item, levels - 1)
    else:
        yield value


class _Reordered(NamedTuple):
    first: list[object]
    task: object

    def __reduce__(self) -> tuple[Any, ...]:
        return _second, tuple(self)


def _second(_: object, task: object) -> object:
    return task
