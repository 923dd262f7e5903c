"""Gives each task in a worker its function: a new copy, or with ``keep_globals`` the one that the worker has kept.

The rules of this file:

* A copy gets buffers of its own. Those in files are mapped again, so a task pays only for the pages that it uses.
* The function and its supplements share one unpickler, as they have shared one pickler.
"""

from __future__ import annotations

import gc
import io
import pickle
import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from rpcnet.ext.futures._files import Original
from rpcnet.ext.futures._pickles import Pickle, aligned, unpack

from . import scopes
from .kept import Kept
from .scopes import Scope

_COPIED_BYTES = 2 << 20
"""A task that writes to all of a mapped array pays six times as much as for a copy. So small ones are copied."""
_COLLECTED_BYTES = 8 << 20
"""Functions and their globals form cycles, and the garbage collector does not count bytes."""
_LARGE_COPY_BYTES, _GARBAGE_BYTES = 1 << 20, 64 << 20
"""The same without ``keep_globals``. The usual collections are frequent enough for smaller copies."""


class _Garbage:
    """The copies that earlier tasks have left. Collecting them takes at most a tenth of the time."""

    def __init__(self) -> None:
        self._bytes, self._due = 0, 0.0

    def add(self, size: int) -> None:
        self._bytes += size
        if self._bytes > _GARBAGE_BYTES and (begun := time.perf_counter()) >= self._due:
            gc.collect()
            self._bytes, self._due = 0, begun + 10 * (time.perf_counter() - begun)


_garbage = _Garbage()


class Copies:
    """The function of a chunk, from the parts of a message. Creating it may raise ``OSError``."""

    def __init__(self, parts: Sequence[memoryview]) -> None:
        pickles, independent = unpack(parts, buffer_from=Original)
        chained = [each for index, each in enumerate(pickles) if index not in independent]
        self._stream = b"".join([piece for each in chained for piece in each.pieces])
        self._originals: list[Original] = [buffer for each in chained for buffer in each.buffers]
        self._supplements = len(chained) - 1
        self._classes = {index: partial(_load_class, pickles[index]) for index in independent}
        self.size = sum(each.size for each in pickles)
        if sum(each.size for each in self._originals) <= _COPIED_BYTES:
            self._originals = [Original(each.private(is_last=True), maps=False) for each in self._originals]
        self.copied_bytes = sum(each.copied_bytes for each in self._originals)
        """What each task but the last has to copy, because it is not mapped."""

    def load(self, *, is_last: bool) -> Callable[..., Any]:
        """Return the function in a new scope, which becomes the current one."""
        scope = scopes.current = Scope(self._classes)
        if (size := len(self._stream) + self.copied_bytes) >= _LARGE_COPY_BYTES:
            _garbage.add(size)
        buffers = self._originals and (aligned(each.private(is_last=is_last)) for each in self._originals)
        function: Callable[..., Any]
        if not self._supplements:
            function = pickle.loads(self._stream, buffers=buffers)  # noqa: S301 - from the worker's own script
            return function
        unpickler = pickle.Unpickler(io.BytesIO(self._stream), buffers=buffers)  # noqa: S301 - as above
        function = unpickler.load()
        scope.supplements = (unpickler.load() for _ in range(self._supplements))
        return function


def _load_class(pickled: Pickle) -> Any:
    return pickled._replace(buffers=[each.private(is_last=False) for each in pickled.buffers]).load()


class KeptFunction:
    """A function that all its tasks in this worker share."""

    copied_bytes = 0

    def __init__(self, copies: Copies) -> None:
        self._function, self.scope = copies.load(is_last=True), scopes.current
        list(self.scope.supplements)
        self._watched, self._classes = dict(self.scope.watched), dict(self.scope.classes)
        self._caches = dict(self.scope.caches)

    def load(self, *, is_last: bool) -> Callable[..., Any]:
        """Return the function, and make its scope the current one, without what earlier items have brought."""
        scope = scopes.current = self.scope
        scope.watched, scope.classes, scope.caches = self._watched.copy(), self._classes.copy(), self._caches.copy()
        return self._function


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
        self._active = KeptFunction(copies)
        self._dropped_bytes += self._functions.put(digest, self._active, copies.size)
        if self._dropped_bytes > _COLLECTED_BYTES:
            self._dropped_bytes = 0
            gc.collect()
        return self._active
