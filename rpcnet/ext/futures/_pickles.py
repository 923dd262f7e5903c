"""Functions and values as pickles, and pickles as the parts of a message.

The rules of this file:

* A pickle holds its value as it was then. Long buffers stay out of band and become parts of their own, so the farm
  sends a repeated one once. Pickles with equal buffers share one copy. For workers on this machine, that copy is
  a file, which a message only names.
* cloudpickle sends the classes of the script *by value*, and loading one overwrites the attributes of the class that
  the process already has. So a worker returns such a class by its key, and the script's class stays as it is.
* Pickling such a class takes longer than a short job. So the items of a ``map`` refer to a table of classes.
* A function of the script arrives with globals of its own. What the initializer has set takes their place.
"""

from __future__ import annotations

import ctypes
import pickle
import sys
import weakref
from collections.abc import Callable, Iterable, Sequence
from types import CodeType, FunctionType, SimpleNamespace
from typing import Any, NamedTuple, TypeAlias

import cloudpickle

from rpcnet._core.codec.buffer_copies import unchanging
from rpcnet._core.codec.shared_parts import SHARED_BYTES
from rpcnet._core.codec.typed_arrays import ALIGNMENT

from ._files import BufferFile, FileAddress, file_of

MAX_BYTES = 10**9
"""The limit for a function with its arguments, and for a result. It leaves room for a chunk in a message of 1 GiB."""
_MAX_TABLE = 64

Buffer: TypeAlias = bytes | memoryview
_Reduced: TypeAlias = Any

_own_classes: weakref.WeakValueDictionary[int, type] = weakref.WeakValueDictionary()
"""In the script: the classes that it has sent by value, by key."""
received_classes: dict[int, type] = {}
"""In a worker: those that the running task has brought."""
class_table: dict[int, Pickle] = {}
"""In a worker: the table of the running chunk."""
initialized_globals: dict[str, object] = {}
"""In a worker: the globals of the script that the initializer has set."""


class Pickle(NamedTuple):
    """A pickled value. Its parts are memory; in the script, those of a task may also be a ``BufferFile``."""

    pieces: Sequence[Any]
    """The stream, cut around long strings."""
    buffers: Sequence[Any]
    """What is out of band."""
    size: int

    def load(self, *, copies: bool = False) -> Any:
        """Return the value. It uses the memory of the buffers, unless it gets copies."""
        stream = self.pieces[0] if len(self.pieces) == 1 else b"".join(self.pieces)
        buffers: Iterable[Any] = map(bytearray if copies else _aligned, self.buffers)
        return pickle.loads(stream, buffers=buffers)  # noqa: S301 - only a program and its own workers exchange these

    def captured(self, *, in_files: bool = False) -> Pickle:
        """Return a pickle that stays the same if the value changes."""
        if not self.buffers:
            return self
        return self._replace(buffers=[_captured(memoryview(each), in_file=in_files) for each in self.buffers])

    def for_sending(self, *, in_files: bool) -> Pickle:
        """Return a captured pickle with as many of its long parts in files as possible, or with none."""
        moved = _in_file if in_files else _in_memory
        return Pickle([*map(moved, self.pieces)], [*map(moved, self.buffers)], self.size)


def _captured(memory: memoryview, *, in_file: bool) -> Buffer | BufferFile:
    is_copied = in_file and not memory.readonly  # a mapped file may be larger than the memory, so it has to wait
    return (file_of(memory) if is_copied else None) or unchanging(memory, SHARED_BYTES - 1)


def _in_file(buffer: Buffer | BufferFile) -> Buffer | BufferFile:
    if isinstance(buffer, BufferFile) or len(buffer) < SHARED_BYTES:
        return buffer
    return file_of(memoryview(buffer)) or buffer


def _in_memory(buffer: Buffer | BufferFile) -> Buffer:
    return buffer.content() if isinstance(buffer, BufferFile) else buffer


def _aligned(buffer: Buffer) -> Buffer | bytearray:
    """Return memory for an array. In a message, a buffer may begin anywhere, which compiled code does not expect."""
    if memoryview(buffer).readonly or ctypes.addressof(ctypes.c_char.from_buffer(buffer)) % ALIGNMENT:
        return bytearray(buffer)
    return buffer


class _Pickler(cloudpickle.Pickler):  # type: ignore[misc]
    """Pickles one value after another, because making a pickler takes longer than a small value."""

    def __init__(self) -> None:
        written: list[Any] = []
        buffers: list[Buffer] = []

        def is_in_band(buffer: pickle.PickleBuffer) -> bool:
            if (memory := buffer.raw()).nbytes >= SHARED_BYTES:
                buffers.append(memory)
            return memory.nbytes < SHARED_BYTES

        self.has_writable_memmap = False
        """Whether it has copied an array that joblib's own processes would share."""
        self._written, self._buffers = written, buffers
        super().__init__(SimpleNamespace(write=written.append), 5, is_in_band)

    def reducer_override(self, value: Any) -> _Reduced:
        kind = type(value)
        if kind is CodeType:  # cloudpickle drops the name of the file, which a traceback needs
            return _code_in_file, (*self.dispatch_table[CodeType](value), value.co_filename)
        if kind.__name__ == "memmap" and getattr(value, "mode", None) in ("r+", "w+"):
            self.has_writable_memmap = True
        return self._reduce_definition(value) if kind is FunctionType or issubclass(kind, type) else NotImplemented

    def _reduce_definition(self, value: Any) -> _Reduced:
        """Return how to pickle a function or a class by value; ``NotImplemented`` if its name is enough."""
        return super().reducer_override(value)

    def pickled(self, value: object) -> Pickle:
        """Return a pickle whose buffers are still the memory of the value.

        Raises:
            ValueError: it is above the limit.
        """
        written, buffers = self._written, self._buffers
        try:
            self.dump(value)
            if len(written) == 1 and not buffers:
                return Pickle((written[0],), (), len(written[0]))
            pieces = _joined(written)
            check_size(size := sum(map(len, pieces)) + sum(map(len, buffers)))
            return Pickle(pieces, tuple(buffers), size)
        finally:
            self.memo = dict[int, Any]()  # `clear_memo` takes as long as the largest value so far
            self.globals_ref.clear()
            written.clear()
            buffers.clear()


def _joined(written: Iterable[Any]) -> list[Buffer]:
    """Join what a pickler has written, except for the long strings that it has passed on without a copy."""
    groups: list[list[Any]] = [[]]
    for each in written:
        piece = each.raw() if isinstance(each, pickle.PickleBuffer) else each
        if len(piece) < SHARED_BYTES:
            groups[-1].append(piece)
        else:
            groups += [piece], []
    return [b"".join(group) for group in groups if group]


def check_size(size: int) -> None:
    """Raise ``ValueError`` if a task or a result is too large."""
    if size > MAX_BYTES:
        raise ValueError(
            f"the pickle has {size:,} bytes, and the limit is {MAX_BYTES:,}: split the data, or pass a file's name"
        )


class TaskPickler(_Pickler):
    """Pickles functions and arguments in the script."""

    def __init__(self, *, has_table: bool = False) -> None:
        super().__init__()
        self.classes: dict[int, type] = {}
        """Those that were pickled by value. They must live until the results have been loaded."""
        self.table: dict[int, Pickle] = {}
        """The pickles of the first of them. It is replaced instead of changed, because another thread reads it."""
        self._has_table = has_table

    def _reduce_definition(self, value: Any) -> _Reduced:
        key = id(value)
        if key in self.table:
            return _class_from_table, (key,)
        reduced = super()._reduce_definition(value)
        if reduced is NotImplemented or len(reduced) < 6:
            return reduced
        *start, state, items, entries, set_state = reduced
        if isinstance(value, FunctionType):
            is_of_script = value.__globals__ is vars(sys.modules["__main__"])
            return (*start, (set_state, state), items, entries, _set_function_state) if is_of_script else reduced
        self.classes[key] = _own_classes[key] = value
        if self._has_table and len(self.table) < _MAX_TABLE:
            inner = TaskPickler()
            self.table = self.table | {key: inner.pickled(value).captured()}
            self.classes |= inner.classes
            return _class_from_table, (key,)
        return *start, (set_state, state, key), items, entries, _set_class_state


class ResultPickler(_Pickler):
    """Pickles results and exceptions in a worker."""

    def _reduce_definition(self, value: Any) -> _Reduced:
        for key, cls in received_classes.items():
            if cls is value:
                return _class_of_script, (key,)
        return super()._reduce_definition(value)


def _code_in_file(make: Callable[..., CodeType], args: tuple[object, ...], file: str) -> CodeType:
    return make(*args).replace(co_filename=file)


def _set_function_state(function: FunctionType, state: tuple[Callable[..., object], object]) -> None:
    state[0](function, state[1])
    function.__globals__.update(initialized_globals)


def _set_class_state(cls: type, state: tuple[Callable[..., object], object, int]) -> None:
    state[0](cls, state[1])
    received_classes[state[2]] = cls


def _class_from_table(key: int) -> Any:
    return class_table[key].load(copies=True)


def _class_of_script(key: int) -> type:
    return _own_classes[key] if key in _own_classes else received_classes[key]  # a worker tries its exceptions


def pack(pickles: Iterable[Pickle], header: object = None) -> list[memoryview]:
    """Return the parts of a message: one with the header and all that is short, and one for each long buffer."""
    parts: list[Buffer] = [b""]

    def placed(buffer: Buffer | BufferFile) -> Buffer | FileAddress | int:
        if isinstance(buffer, BufferFile):
            return buffer.address
        if type(buffer) is bytes and len(buffer) < SHARED_BYTES:
            return buffer
        parts.append(buffer)
        return len(parts) - 1

    entries = [
        pieces[0]
        if size < SHARED_BYTES and len(pieces) == 1
        else ([*map(placed, pieces)], [*map(placed, buffers)], size)
        for pieces, buffers, size in pickles
    ]
    parts[0] = pickle.dumps((entries, header), 5)
    return [memoryview(part) for part in parts]


def unpack(parts: Sequence[memoryview]) -> tuple[list[Pickle], Any]:
    """Return the pickles and the header of a message, without loading any value.

    Raises:
        OSError: a file that it names cannot be opened.
    """

    def found(place: bytes | FileAddress | int) -> Buffer:
        if isinstance(place, FileAddress):
            return place.mapped()
        return parts[place] if isinstance(place, int) else place

    entries, header = pickle.loads(parts[0])  # noqa: S301 - as above
    return [
        Pickle((entry,), (), len(entry))
        if type(entry) is bytes
        else Pickle([*map(found, entry[0])], [*map(found, entry[1])], entry[2])
        for entry in entries
    ], header
