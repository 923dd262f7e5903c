"""Gives each task in a worker its function: a new copy, or with ``keep_globals`` the one that the worker has kept.

The rules of this file:

* A copy gets buffers of its own. Those in files are mapped again, so a task pays only for the pages that it uses.
* The function and its supplements share one unpickler, as they have shared one pickler.
"""

from __future__ import annotations

import gc
import io
import pickle
from collections.abc import Iterator, Sequence
from functools import partial
from typing import Any

from rpcnet.ext.futures._blocks import Reader
from rpcnet.ext.futures._files import Original
from rpcnet.ext.futures._pickles import Pickle, aligned, unpack

from . import scopes
from .garbage import collector
from .kept import Kept
from .scopes import Scope

_COPIED_BYTES = 2 << 20
"""A task that writes to all of a mapped array pays six times as much as for a copy. So small ones are copied."""
_COLLECTED_BYTES = 8 << 20
"""Functions and their globals form cycles, and the garbage collector does not count bytes."""


class _Source:
    """One pickle of a function, which can be loaded several times."""

    def __init__(self, pickled: Pickle) -> None:
        self.pieces = pickled.pieces
        self.originals: Sequence[Original] = pickled.buffers
        if sum(original.size for original in self.originals) <= _COPIED_BYTES:
            self.originals = [Original(original.private(is_last=True), maps=False) for original in self.originals]


def _load(sources: list[_Source], *, is_last: bool) -> Iterator[Any]:
    """Yield the values of pickles, each of which continues the previous one."""
    buffers = (aligned(original.private(is_last=is_last)) for source in sources for original in source.originals)
    pieces = [piece for source in sources for piece in source.pieces]
    if len(pieces) == 1:
        yield pickle.loads(pieces[0], buffers=buffers)  # noqa: S301 - from the worker's own script
        return
    unpickler = pickle.Unpickler(io.BufferedReader(Reader(pieces)), buffers=buffers)  # noqa: S301 - as above
    for _ in sources:
        yield unpickler.load()


def _load_class(source: _Source) -> Any:
    return next(_load([source], is_last=False))


class Copies:
    """The function of a chunk, from the parts of a message. Creating it may raise ``OSError``."""

    def __init__(self, parts: Sequence[memoryview]) -> None:
        pickles, independent = unpack(parts, buffer_from=Original)
        self._sources = [_Source(pickled) for pickled in pickles]
        self._classes = {number: partial(_load_class, self._sources[position]) for number, position in independent}
        self.further_positions = range(1, len(pickles))
        self.size = sum(pickled.size for pickled in pickles)
        self.copied_bytes = sum(original.copied_bytes for source in self._sources for original in source.originals)
        """The most that each task but the last has to copy, because it is not mapped."""

    def load(self, supplements: Sequence[int], *, is_last: bool) -> Iterator[Any]:
        """Make a new scope the current one. Return an iterator that loads the function, and then each supplement."""
        scopes.current = Scope(self._classes)
        collector.collect_if_grown()
        return _load([self._sources[position] for position in (0, *supplements)], is_last=is_last)


class KeptFunction:
    """A function that all its tasks in this worker share."""

    copied_bytes = 0

    def __init__(self, copies: Copies) -> None:
        self._function, *_ = copies.load(copies.further_positions, is_last=True)
        self.scope = scopes.current
        self._watched, self._classes = dict(self.scope.watched), dict(self.scope.classes)
        self._caches = dict(self.scope.caches)

    def load(self, supplements: Sequence[int], *, is_last: bool) -> Iterator[Any]:
        """Yield the function, and make its scope the current one, without what earlier items have brought."""
        scope = scopes.current = self.scope
        scope.watched, scope.classes, scope.caches = self._watched.copy(), self._classes.copy(), self._caches.copy()
        yield self._function


class KeptFunctions:
    """Those of one worker."""

    def __init__(self) -> None:
        self._functions = Kept[KeptFunction]()
        self._active: KeptFunction | None = None
        self._dropped_bytes = 0

    def activate(self, digest: bytes) -> KeptFunction | None:
        """Return a function whose tasks can run now, if the worker has it."""
        if (found := self._functions.get(digest)) is not self._active:
            if self._active is not None:
                self._active.scope.suspend()
            if found is not None:
                found.scope.resume()
            self._active = found
        return found

    def add(self, digest: bytes, copies: Copies) -> KeptFunction:
        """Load a function that ``activate`` has not found."""
        self._active = scopes.with_complete_classes(KeptFunction, copies)
        self._dropped_bytes += self._functions.put(digest, self._active, copies.size)
        if self._dropped_bytes > _COLLECTED_BYTES:
            self._dropped_bytes = 0
            gc.collect()
        return self._active
