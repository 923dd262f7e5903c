"""Absolute paths in strings, in a worker with a mirror. ``translate_text=True`` treats them like a ``Path``.

Pickle has no hook for strings but ``persistent_id``, which would call Python for every object of every task. So the
worker searches each finished pickle for the project's directory, and only rewrites those that contain it.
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
_LONGEST_PATH = 4096
_SEARCHED_BYTES = 64 << 10
untranslated: list[str] = []
"""Without ``translate_text``: the first string of a task that it would have changed, unless that is valid here."""


def arriving(pieces: Sequence[Any]) -> Sequence[Any]:
    """Return the stream of a pickle from the script as this worker must load it."""
    beginnings = _beginnings(*paths.project.roots, *paths.project.aliases)
    if paths.project.translates_text:
        return _rewritten(pieces, beginnings, paths.on_host)
    if not untranslated:
        untranslated.extend(itertools.islice(filter(_is_missed, _short_strings(pieces[0], beginnings)), 1))
    return pieces


def leaving(pieces: Sequence[Any]) -> Sequence[Any]:
    """Return the stream of a result with the paths of the script."""
    return _rewritten(pieces, _beginnings(paths.tree), paths.on_script)


@functools.cache
def _beginnings(*directories: str) -> re.Pattern[bytes]:
    return re.compile(b"|".join(re.escape(_encoded(each)) for each in directories))


def _encoded(text: str) -> bytes:
    return text.encode(errors="surrogatepass")  # as pickle does


def _rewritten(pieces: Sequence[Any], beginnings: re.Pattern[bytes], translate: Callable[[str], str]) -> Sequence[Any]:
    if not any(map(beginnings.search, pieces)):
        return pieces
    import pickletools  # noqa: PLC0415 - it is slow to import, and few programs need it

    stream = b"".join(pieces)
    parts: list[bytes] = []
    copied = 0
    for (opcode, value, start), (_, _, end) in itertools.pairwise(pickletools.genops(stream)):
        if opcode.name == "FRAME":
            replacement = b""  # Its length would be wrong, and frames are optional.
        elif opcode.name in _STRINGS and value and value.startswith("/") and len(value) < _LONGEST_PATH:
            data = _encoded(translate(value))
            replacement = pickle.BINUNICODE + len(data).to_bytes(4, "little") + data
        else:
            continue
        parts += stream[copied:start], replacement
        copied = end or 0
    return [b"".join([*parts, stream[copied:]])]


def _short_strings(stream: Any, beginnings: re.Pattern[bytes]) -> Iterable[str]:
    """Guess which strings of a pickle have some beginnings, without parsing it. That is good enough for a warning."""
    for found in beginnings.finditer(stream, 2, _SEARCHED_BYTES):
        start = found.start()
        if stream[start - 2] == pickle.SHORT_BINUNICODE[0]:
            yield str(stream[start : start + stream[start - 1]], errors="replace")


@functools.lru_cache(1024)
def _is_missed(text: str) -> bool:
    is_code = text.endswith(".py")  # Each function has its `__file__`, which is translated anyway.
    return not is_code and paths.on_host(text) != text and not paths.shares_project
