"""In a worker: gives each task its function.

By default, each task gets a new copy of the function and its globals (:class:`Copies`). If the executor has
``keep_globals=True``, the worker loads the function once, and all its tasks share it (:class:`KeptFunction`). Loading
fills a *scope* (``scopes.py``), which holds the loaded globals and classes of the user's script.

A function arrives as several pickles (``functions.py``). The first has the function itself. The others have classes
that only the arguments of some tasks need. A *supplement* is such a pickle that is loaded right after the function. An
*independent* pickle is loaded when an argument refers to its class. The rules of this file:

* Each copy of a function gets buffers of its own, because a task may change its arrays. Buffers in files are mapped
  again, so a task pays only for the pages that it uses.
* The function and its supplements are loaded by one unpickler, because a supplement refers to the function's objects.
"""

from __future__ import annotations

import gc
import io
import pickle
from collections.abc import Callable, Sequence
from typing import Any

from rpcnet.ext.futures._blocks import Reader
from rpcnet.ext.futures._files import Original
from rpcnet.ext.futures._pickles import Pickle, aligned, unpack

from . import scopes
from .garbage import collector
from .hooks import with_complete_classes
from .kept import Kept
from .scopes import Scope

_COPIED_BYTES = 2 << 20
"""If a pickle's buffers have at most this total size, each task gets plain copies of them instead of copy-on-write
mappings. For a task that writes to all its pages, a mapping costs six times as much as a copy."""
_COLLECTED_BYTES = 8 << 20
"""After kept functions of this total size were evicted, the garbage collector is run. Functions and their globals form
cycles, which only the collector frees. It would not start by itself in time, because it counts objects, not bytes."""


class _Source:
    """One pickle of a function, which can be loaded several times."""

    def __init__(self, pickled: Pickle) -> None:
        self.pieces = pickled.pieces
        self.originals: Sequence[Original] = pickled.buffers
        """The long buffers of the pickle, such as the data of arrays. Each can make private copies of itself."""
        if sum(original.size for original in self.originals) <= _COPIED_BYTES:
            self.originals = [Original(original.private(is_last=True), maps=False) for original in self.originals]

    def buffers(self, *, is_last: bool) -> list[Any]:
        """Return the buffers for one copy. The last copy may take the originals."""
        return [aligned(original.private(is_last=is_last)) for original in self.originals]

    def load(self, supplements: Sequence[_Source] = (), *, is_last: bool = False) -> Any:
        """Unpickle the value, and then its supplements. ``is_last`` means that no further copy will be needed."""
        buffers = self.buffers(is_last=is_last) if self.originals else []
        if len(self.pieces) == 1 and not supplements:
            return pickle.loads(self.pieces[0], buffers=buffers)  # noqa: S301 - from the worker's own script
        pieces = list(self.pieces)
        for supplement in supplements:
            pieces += supplement.pieces
            buffers += supplement.buffers(is_last=is_last)
        unpickler = pickle.Unpickler(io.BufferedReader(Reader(pieces)), buffers=buffers)  # noqa: S301 - as above
        value = unpickler.load()
        for _ in supplements:
            unpickler.load()
        return value


class Copies:
    """Makes copies of the function in a message, one for each task. The constructor may raise ``OSError``."""

    def __init__(self, parts: Sequence[memoryview]) -> None:
        pickles, independent = unpack(parts, buffer_from=Original)
        self._sources = [_Source(pickled) for pickled in pickles]
        self._classes = {number: self._sources[position].load for number, position in independent}
        """By the number of each independent class: the function that loads it."""
        self.further_positions = range(1, len(pickles))
        """The positions of all pickles but the function's own."""
        self.size = sum(pickled.size for pickled in pickles)
        self.copied_bytes = sum(original.copied_bytes for source in self._sources for original in source.originals)
        """How many bytes may have to be copied for each task but the last, because they are not in mappable files."""

    def load(self, supplements: Sequence[int], *, is_last: bool) -> Callable[..., Any]:
        """Return the function in a new scope, which becomes the current one, with the supplements at some positions."""
        scopes.current = Scope(self._classes)
        collector.collect_if_grown()
        further = [self._sources[position] for position in supplements]
        function: Callable[..., Any] = self._sources[0].load(further, is_last=is_last)
        return function


class KeptFunction:
    """A function that all its tasks in this worker share."""

    copied_bytes = 0

    def __init__(self, copies: Copies) -> None:
        self._function = copies.load(copies.further_positions, is_last=True)
        self.scope = scopes.current
        # The arguments of a task add entries to these four containers. Save them as the function alone has them.
        self._watched = dict(self.scope.watched)
        self._generators = list(self.scope.generators)
        self._classes = dict(self.scope.classes)
        self._caches = dict(self.scope.caches)

    def load(self, supplements: Sequence[int], *, is_last: bool) -> Callable[..., Any]:
        """Return the function, and make its scope current, without what the arguments of earlier tasks have added.

        The parameters are unused. They are there so that this method can be called like :meth:`Copies.load`.
        """
        scope = scopes.current = self.scope
        scope.watched = self._watched.copy()
        scope.generators = self._generators.copy()
        scope.classes = self._classes.copy()
        scope.caches = self._caches.copy()
        return self._function


class KeptFunctions:
    """The functions that one worker keeps, by the digests of their pickles.

    A class exists only once in a process, but two functions may each have brought their own attributes for it. So only
    one function is *active*, and switching to another function restores that function's attributes on its classes.
    """

    def __init__(self) -> None:
        self._functions = Kept[KeptFunction]()
        self._active: KeptFunction | None = None
        self._dropped_bytes = 0

    def activate(self, digest: bytes) -> KeptFunction | None:
        """Make a kept function the active one, and return it; or return None if the worker does not have it."""
        function = self._functions.get(digest)
        if function is not self._active:
            if self._active is not None:
                self._active.scope.suspend()
            if function is not None:
                function.scope.resume()
            self._active = function
        return function

    def deactivate(self) -> None:
        """Save the attributes of the active function's classes, because something else is about to be loaded."""
        if self._active is not None:
            self._active.scope.suspend()
            self._active = None

    def add(self, digest: bytes, copies: Copies) -> KeptFunction:
        """Load a function that ``activate`` has not found."""
        self._active = with_complete_classes(KeptFunction, copies)
        self._dropped_bytes += self._functions.put(digest, self._active, copies.size)
        if self._dropped_bytes > _COLLECTED_BYTES:
            self._dropped_bytes = 0
            gc.collect()
        return self._active
