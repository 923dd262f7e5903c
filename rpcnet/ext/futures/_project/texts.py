"""Deals with absolute paths in strings, in a worker on a host with ``mirror=``.

Such a host has the project in another directory than the user's program (the *script*). ``paths.py`` translates each
``pathlib.Path``. A string may be meant as a path too, or as a label that must not change, and only the user knows::

    translate_text    a mirrored path in a task's string    a path of the host's copy in a result's string
    True              is translated                         is translated back
    not given         fails the task                        is translated back
    False             stays                                 stays

Pickle has no hook for strings but ``persistent_id``, which would call Python for every object of every task. So the
worker searches the bytes of each pickle for the directory. A match may also lie inside other data, such as a nested
pickle. To rule that out, the worker parses the *frame* that contains the match, a section of about 64 KiB.
"""

from __future__ import annotations

import bisect
import io
import os
import pickle
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple, NoReturn

from rpcnet._services import layout

from . import paths

_LONGEST_PATH = 4096
_SEARCHED_BYTES = 256 << 10
"""A long piece is searched in parts of this size, which stay in the CPU's cache."""
_LENGTH_BYTES = {pickle.SHORT_BINUNICODE: 1, pickle.BINUNICODE: 4}
"""A ``str`` is one of these opcodes, its length in this many bytes, and its text."""
_FRAME_LENGTH_BYTES = 8


class _String(NamedTuple):
    """A ``str`` in a pickle, from its opcode at ``start`` to ``end``."""

    start: int
    end: int
    text: str


def arriving(pieces: Sequence[Any]) -> Sequence[Any]:
    """Return the stream of a pickle from the script as this worker must load it.

    A stream is a list of the pieces that the pickler has written: frames, and each long string.
    """
    project = paths.project
    # Paths of the project begin with one of its directories, or with a symbolic link to such a directory.
    directories = (*project.roots, *project.aliases)
    if project.translates_text:
        return _rewritten(pieces, directories, paths.on_host)
    if project.translates_text is False or paths.shares_project:  # With `shares_project`, the script's paths work.
        return pieces
    if candidates := _candidates(pieces, directories, _is_missed):
        for _, string in _confirmed(b"".join(pieces), candidates):
            # Raise when the pickle is loaded, so that the other tasks of the same call are not affected.
            return [pickle.dumps(_Refusal(string.text))]
    return pieces


def leaving(pieces: Sequence[Any]) -> Sequence[Any]:
    """Return the stream of a result, with the host's paths turned back into the script's paths."""
    if paths.project.translates_text is False:
        return pieces
    return _rewritten(pieces, [paths.tree], paths.on_script)  # `tree` is the directory of the host's copy.


def _rewritten(pieces: Sequence[Any], directories: Sequence[str], translate: Callable[[str], str]) -> Sequence[Any]:
    """Return a pickle stream with ``translate`` applied to each string that begins with one of the directories."""
    candidates = _candidates(pieces, directories, lambda text: translate(text) != text)
    if not candidates:
        return pieces
    stream = memoryview(b"".join(pieces))
    parts: list[bytes | memoryview] = []
    copied = 0  # Up to this offset, the stream is in `parts`.
    for frame, string in _confirmed(stream.obj, candidates):
        if frame >= copied:
            # Leave out the header of the frame. Its length would be wrong, and frames are optional.
            parts.append(stream[copied:frame])
            copied = frame + len(pickle.FRAME) + _FRAME_LENGTH_BYTES
        data = _encoded(translate(string.text))
        parts += stream[copied : string.start], pickle.BINUNICODE, len(data).to_bytes(4, "little"), data
        copied = string.end
    return [b"".join([*parts, stream[copied:]])]


def _encoded(text: str) -> bytes:
    return text.encode(errors="surrogatepass")  # as pickle does


def _candidates(pieces: Sequence[Any], directories: Sequence[str], is_wanted: Callable[[str], bool]) -> list[_String]:
    """Return what looks like a wanted string that begins with one of the directories, in the order of the stream."""
    found = set()
    offset = 0
    for piece in pieces:  # A short string never spans two pieces.
        for directory in directories:
            for position in _positions(piece, _encoded(directory)):
                for start, end, text in _strings_at(piece, position):
                    if is_wanted(text):
                        found.add(_String(offset + start, offset + end, text))
        offset += len(piece)
    return sorted(found)


def _positions(piece: Any, needle: bytes) -> Iterator[int]:
    """Yield where some bytes occur in a piece. ``re`` could search a ``memoryview`` without a copy, but is slower."""
    for start in range(0, len(piece), _SEARCHED_BYTES):
        part = bytes(piece[start : start + _SEARCHED_BYTES + len(needle) - 1])
        position = part.find(needle)
        while position >= 0:
            yield start + position
            position = part.find(needle, position + 1)


def _strings_at(piece: Any, position: int) -> Iterator[_String]:
    """Yield the string whose text begins at a position, if the bytes before that position look like its header."""
    for opcode, length_bytes in _LENGTH_BYTES.items():
        start = position - length_bytes - len(opcode)
        if start < 0 or piece[start] != opcode[0]:
            continue
        length = int.from_bytes(piece[start + 1 : position], "little")
        if length >= _LONGEST_PATH:
            continue
        try:
            text = str(piece[position : position + length], errors="surrogatepass")
        except UnicodeDecodeError:
            continue
        if text.startswith("/"):
            yield _String(start, position + length, text)


def _confirmed(stream: Any, candidates: Sequence[_String]) -> Iterator[tuple[int, _String]]:
    """Yield the candidates that really are strings of a pickle, each after the offset of its frame, or else -1."""
    import pickletools  # noqa: PLC0415 - it is slow to import, and few programs need it

    starts = [candidate.start for candidate in candidates]
    file = io.BytesIO(stream)
    frame = -1
    frame_end = 0
    for opcode, argument, offset in pickletools.genops(file):
        position = offset or 0  # It is never None here, although its annotation allows that.
        if opcode.name == "FRAME":
            frame = position
            frame_end = file.tell() + int(argument or 0)
        index = bisect.bisect_left(starts, position)
        if index == len(starts):
            return
        if starts[index] == position:
            yield frame if position < frame_end else -1, candidates[index]
        elif position < frame_end <= starts[index]:
            file.seek(frame_end)  # The rest of this frame has no candidate.


def _is_missed(text: str) -> bool:
    """Return whether a string is a path that the task cannot use without translation."""
    # Each function comes with its `__file__`, which is translated anyway. The name of a script may lack the suffix.
    suffix = os.path.splitext(text)[1]
    is_code = suffix == ".py" or (not suffix and layout.source_of(paths.tree + text) != paths.tree + text)
    return not is_code and paths.on_host(text) != text


class _Refusal(NamedTuple):
    """Raises the error for an untranslated path when it is unpickled."""

    text: str

    def __reduce__(self) -> tuple[Any, ...]:
        return _refuse, (self.text,)


def _refuse(text: str) -> NoReturn:
    raise OSError(
        f"the task has the path {text!r} in a str, but this host has the project in another directory; "
        "pass translate_text=True to translate such strings, or translate_text=False if they are only labels"
    )
