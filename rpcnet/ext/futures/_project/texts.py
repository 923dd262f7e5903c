"""Translates the absolute paths in strings, in a worker on a host with ``mirror=``.

Such a host has the project in another directory than the user's program (the *script*). ``paths.py`` translates each
``pathlib.Path``. With ``translate_text=True``, this file does the same for strings. Without that option, it only finds
a string that would have needed it, for a warning.

Pickle has no hook for strings but ``persistent_id``, which would call Python for every object of every task. So the
worker searches the bytes of each pickle for the project's directory, and only rewrites the pickles that contain it.
"""

from __future__ import annotations

import functools
import itertools
import pickle
import re
from collections.abc import Callable, Iterable, Sequence
from typing import Any

from . import paths

_STRINGS = ("SHORT_BINUNICODE", "BINUNICODE")
"""The opcodes with which pickle writes a ``str``."""
_LONGEST_PATH = 4096
_SEARCHED_BYTES = 64 << 10
"""How much of a pickle is searched for the sake of a warning."""
untranslated: list[str] = []
"""Without ``translate_text``: the first string in a task that is a path of the script and is not valid on this host."""


def arriving(pieces: Sequence[Any]) -> Sequence[Any]:
    """Return the stream of a pickle from the script as this worker must load it.

    A stream is a list of the pieces that the pickler has written: frames of about 64 KiB, and each long string.
    """
    # Paths of the project begin with one of its directories, or with a symbolic link to such a directory.
    beginnings = _beginnings(*paths.project.roots, *paths.project.aliases)
    if paths.project.translates_text:
        return _rewritten(pieces, beginnings, paths.on_host)
    if not untranslated:
        # Only note the first string that would have needed translating. For a warning, the first piece is enough.
        untranslated.extend(itertools.islice(filter(_is_missed, _short_strings(pieces[0], beginnings)), 1))
    return pieces


def leaving(pieces: Sequence[Any]) -> Sequence[Any]:
    """Return the stream of a result, with the host's paths turned back into the script's paths.

    This is only called with ``translate_text=True``.
    """
    return _rewritten(pieces, _beginnings(paths.tree), paths.on_script)  # `tree` is the directory of the host's copy.


@functools.cache
def _beginnings(*directories: str) -> re.Pattern[bytes]:
    """Return a pattern that finds any of some directories in a pickle."""
    return re.compile(b"|".join(re.escape(_encoded(directory)) for directory in directories))


def _encoded(text: str) -> bytes:
    return text.encode(errors="surrogatepass")  # as pickle does


def _rewritten(pieces: Sequence[Any], beginnings: re.Pattern[bytes], translate: Callable[[str], str]) -> Sequence[Any]:
    """Return a pickle stream with ``translate`` applied to each string that looks like an absolute path."""
    if not any(map(beginnings.search, pieces)):
        return pieces
    import pickletools  # noqa: PLC0415 - it is slow to import, and few programs need it

    stream = b"".join(pieces)
    parts: list[bytes] = []
    copied = 0  # Up to this offset, the stream is in `parts`.
    # Go through the opcodes. Each ends where the next one starts, so they are taken in pairs.
    for (opcode, value, start), (_, _, end) in itertools.pairwise(pickletools.genops(stream)):
        if opcode.name == "FRAME":
            replacement = b""  # Its length would be wrong, and frames are optional.
        elif opcode.name in _STRINGS and value and value.startswith("/") and len(value) < _LONGEST_PATH:
            data = _encoded(translate(value))
            replacement = pickle.BINUNICODE + len(data).to_bytes(4, "little") + data
        else:
            continue
        parts += stream[copied:start], replacement
        copied = end or 0  # `end` is never None here, although its annotation allows that.
    return [b"".join([*parts, stream[copied:]])]


def _short_strings(stream: Any, beginnings: re.Pattern[bytes]) -> Iterable[str]:
    """Yield the short strings in a pickle that start with one of ``beginnings``.

    This guesses, instead of parsing the pickle. That is good enough for a warning.
    """
    for match in beginnings.finditer(stream, 2, _SEARCHED_BYTES):
        start = match.start()
        # A short string is its opcode, one byte with its length, and its text.
        if stream[start - 2] == pickle.SHORT_BINUNICODE[0]:
            yield str(stream[start : start + stream[start - 1]], errors="replace")


@functools.lru_cache(1024)
def _is_missed(text: str) -> bool:
    """Return whether a string is a path that the task cannot use without translation."""
    is_code = text.endswith(".py")  # Each function has its `__file__`, which is translated anyway.
    # With `shares_project`, the script's own paths are valid on this host too.
    return not is_code and paths.on_host(text) != text and not paths.shares_project
