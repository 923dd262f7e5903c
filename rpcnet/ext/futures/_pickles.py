"""The executor's pickles, and how they become the parts of an RPC message.

A :class:`Pickle` uses protocol 5. The words for what it consists of:

* The *stream* is the pickle's own bytes. The pickler writes it in *pieces*.
* A *buffer* is long data that stays *out of band*, beside the stream, such as the data of an array. *Long* means at
  least ``SHARED_BYTES`` (128 KiB).
* A *block* is a piece that is stored only once, however many streams contain it (``_blocks.py``).
* A *part* is one of the byte strings of a message.

In the *script* (the program that owns the executor), the pickle of a task goes through these steps:

1. A pickler creates it. Its buffers are still the memory of the original value.
2. :meth:`Pickle.captured` copies the buffers, because the script may change the value while the task waits. Pickles
   with equal buffers share one copy, and equal pieces become one block.
3. :meth:`Pickle.for_sending` joins short pieces. For workers on this machine, it moves long pieces and buffers into
   files in memory (``_files.py``), which a message only has to name.
4. :func:`pack` builds the message. Each long buffer is a part of its own, so that the client can send a repeated buffer
   only once.

The worker calls :func:`unpack` and :meth:`Pickle.load`. Results return through the same functions.
"""

from __future__ import annotations

import ctypes
import hashlib
import io
import pickle
from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple, TypeAlias

from rpcnet._core.codec.buffer_copies import unchanging
from rpcnet._core.codec.shared_parts import SHARED_BYTES
from rpcnet._core.codec.typed_arrays import ALIGNMENT

from ._blocks import Reader, joined, one_copy_of, shared
from ._files import BufferFile, FileAddress, FileRange, file_of
from ._project import paths, texts

MAX_BYTES = 10**9
"""The limit for a function with its arguments, and for a result. It leaves room for a chunk in a message of 1 GiB."""

Buffer: TypeAlias = bytes | memoryview
_File: TypeAlias = BufferFile | FileRange
"""A buffer that is in a file: a sealed copy in memory, or a part of a large memmap's file."""


class Pickle(NamedTuple):
    """A pickled value.

    The types of its pieces and buffers depend on the step that has made it::

        made by                        a piece is              a buffer is
        a pickler                      memory                  memory, or a FileRange for a large memmap
        captured                       memory or a Block       memory, a FileRange, or with in_files a BufferFile
        for_sending(in_files=True)     memory or a BufferFile  memory, a FileRange or a BufferFile
        for_sending(in_files=False)    memory                  memory
        unpack                         memory                  memory, or what its buffer_from returns

    "Memory" is ``bytes`` or a ``memoryview``. :meth:`load` needs all pieces and buffers to be memory.
    """

    pieces: Sequence[Any]
    """The stream, as the pickler has written it: frames of about 64 KiB, and each long string by itself."""
    buffers: Sequence[Any]
    """The long buffers, which are out of band."""
    size: int
    """The bytes of the stream and the buffers together."""

    def load(self, *, copies: bool = False) -> Any:
        """Unpickle the value. Its arrays use the memory of the buffers, unless ``copies`` is true."""
        buffers: Iterable[Any] = map(bytearray if copies else aligned, self.buffers)
        if len(self.pieces) == 1:
            return pickle.loads(self.pieces[0], buffers=buffers)  # noqa: S301 - from a program or its own workers
        return pickle.load(io.BufferedReader(Reader(self.pieces)), buffers=buffers)  # noqa: S301 - as above

    def captured(self, *, in_files: bool = False) -> Pickle:
        """Return a pickle that stays the same if the value changes. With ``in_files``, buffers are copied to files."""
        if self.size < SHARED_BYTES:
            return self
        pieces = [*shared(self.pieces)]  # Each piece that is worth sharing becomes a block.
        buffers = [_captured(buffer, in_file=in_files) for buffer in self.buffers]
        return Pickle(pieces, buffers, self.size)

    def for_sending(self, *, in_files: bool) -> Pickle:
        """Prepare a captured pickle for :func:`pack`, with its long data in files where possible, or all in memory."""
        moved = _in_file if in_files else _in_memory
        return Pickle([*map(moved, joined(self.pieces))], [*map(moved, self.buffers)], self.size)

    @property
    def has_long_stream(self) -> bool:
        """Whether the stream has at least three pieces, so that it may share blocks with another stream."""
        return len(self.pieces) > 2


def _captured(memory: memoryview | FileRange, *, in_file: bool) -> Buffer | _File:
    """Return a buffer in a form that does not change with the original value."""
    if isinstance(memory, FileRange):
        return memory
    # Read-only memory may be a mapped file that is larger than the RAM. So it is only copied when its task is sent.
    if in_file and not memory.readonly and (file := file_of(memory)):
        return file
    # This copies writable memory, and returns read-only memory as it is. Equal buffers share one copy if they are
    # longer than the second argument, that is, if they have at least `SHARED_BYTES`.
    return unchanging(memory, SHARED_BYTES - 1)


def _in_file(buffer: Buffer | _File) -> Buffer | _File:
    """Return a long buffer as a file if possible, and any other buffer unchanged."""
    if isinstance(buffer, _File) or len(buffer) < SHARED_BYTES:
        return buffer
    return file_of(memoryview(buffer)) or buffer


def _in_memory(buffer: Buffer | _File) -> Any:
    """Return the bytes of a file, or else the buffer, which may then share its memory with equal buffers."""
    return buffer.content() if isinstance(buffer, _File) else one_copy_of(buffer)


def aligned(buffer: Buffer) -> Buffer | bytearray:
    """Return a buffer as writable and aligned memory for an array, by copying it if necessary.

    In a message, a buffer may begin at any address, which compiled code does not expect.
    """
    if memoryview(buffer).readonly or ctypes.addressof(ctypes.c_char.from_buffer(buffer)) % ALIGNMENT:
        return bytearray(buffer)
    return buffer


def digest_of(pickled: Pickle, earlier: bytes = b"") -> bytes:
    """Return the SHA-256 of a pickle that has not been captured.

    ``earlier`` chains it to the digest of other pickles.
    """
    digest = hashlib.sha256(earlier)
    for part in (*pickled.pieces, *pickled.buffers):
        digest.update(b"%d:" % len(part))
        # A range of a file is not read. Its `version` stands for the content, and changes whenever the file is written.
        digest.update(part.version() if isinstance(part, FileRange) else part)
    return digest.digest()


def check_size(size: int) -> None:
    """Raise ``ValueError`` if a task or a result is too large."""
    if size > MAX_BYTES:
        raise ValueError(
            f"the pickle has {size:,} bytes, and the limit is {MAX_BYTES:,}: split the data, or pass a file's name"
        )


def pack(pickles: Iterable[Pickle], header: object = None) -> list[memoryview]:
    """Return the parts of a message with some pickles and a header, which may be any simple value.

    Part 0 is a pickle of ``(entries, header)``, with one entry for each pickle. The entry for a small pickle is just
    its bytes. Any other entry is ``(pieces, buffers, size)``, and gives each piece and buffer by its *place*:

    * Short ``bytes`` are in the entry themselves.
    * Long ``bytes`` and all views become further parts of the message. The place is the index of the part.
    * For a file, the place is its address.

    For example, a small pickle and a pickle with one large array give::

        part 0   ([bytes of the small pickle, ([bytes of the stream], [1], size)], header)
        part 1   the data of the array
    """
    parts: list[Buffer] = [b""]

    def placed(buffer: Buffer | _File) -> Buffer | FileAddress | int:
        """Return the place of a piece or a buffer, after adding it to ``parts`` if it needs a part of its own."""
        if isinstance(buffer, _File):
            return buffer.address
        if type(buffer) is bytes and len(buffer) < SHARED_BYTES:
            return buffer
        parts.append(buffer)
        return len(parts) - 1

    entries: list[object] = []
    for pieces, buffers, size in pickles:
        if size < SHARED_BYTES and len(pieces) == 1:
            entries.append(pieces[0])
        else:
            entries.append(([*map(placed, joined(pieces))], [*map(placed, buffers)], size))
    parts[0] = pickle.dumps((entries, header), 5)
    return [memoryview(part) for part in parts]


def _memory_of(place: Buffer | FileAddress) -> Buffer:
    return place.mapped() if isinstance(place, FileAddress) else place


def unpack(
    parts: Sequence[memoryview], buffer_from: Callable[[Buffer | FileAddress], object] = _memory_of
) -> tuple[list[Pickle], Any]:
    """Undo :func:`pack`: return the pickles and the header of a message, without loading any value.

    ``buffer_from`` converts each out-of-band buffer. By default, a file is mapped into memory.

    Raises:
        OSError: a file that the message names cannot be opened.
    """

    def resolved(places: list[bytes | FileAddress | int]) -> list[Buffer | FileAddress]:
        return [parts[place] if isinstance(place, int) else place for place in places]

    entries, header = pickle.loads(parts[0])  # noqa: S301 - as above
    pickles = []
    for entry in entries:
        if type(entry) is bytes:
            pickles.append(Pickle((entry,), (), len(entry)))
        else:
            places_of_pieces, places_of_buffers, size = entry
            pieces = [*map(_memory_of, resolved(places_of_pieces))]
            buffers = [*map(buffer_from, resolved(places_of_buffers))]
            pickles.append(Pickle(pieces, buffers, size))
    # A worker on another host may have its copy of the script's files in another directory, `paths.tree`. Then
    # `arriving` may have to translate the script's paths in the strings of each pickle.
    if paths.tree:
        pickles = [pickled._replace(pieces=texts.arriving(pickled.pieces)) for pickled in pickles]
    return pickles, header
