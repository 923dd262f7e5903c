"""Decides what a read gets after the block of a streaming call was left before the last result.

Usually the read gets an error, so that a part of the results is not mistaken for all of them. But leaving the block is
also a way to unsubscribe, while another task prints the subscription::

    async with chat.subscribe() as messages:
        nursery.start_soon(show, messages)
        await user_has_quit.wait()

Such a *background reader* finds a normal end. It is a task or a thread that has read inside the block, and is not the
one that leaves the block. The program may also have forgotten to wait for that reader, so a warning is logged.

There are no background readers if the block ends with an exception, or if rpcnet saves the results or passes them on.
A thread of the blocking client only finds a normal end if it is waiting for a value when the block ends.
"""

from __future__ import annotations

import functools
import logging
import weakref

log = logging.getLogger("rpcnet.rpc")
_MAX_WARNED = 1024
"""How many methods are remembered, so that each is only warned about once."""


class Readers:
    """The tasks or threads that have read the results of one call inside its block.

    Args:
        method: the full name of the method, for the warning.
    """

    __slots__ = ("_is_closed", "_latest", "_method", "_readers")

    def __init__(self, method: str) -> None:
        self._method = method
        self._readers: list[weakref.ref[object]] = []
        """The references are weak, because a task keeps its error, whose traceback may refer to the stream."""
        self._latest: weakref.ref[object] | None = None
        self._is_closed = False

    def note(self, reader: object) -> None:
        """Record that a task or a thread reads a value. This does nothing after the block."""
        if self._latest is not None and self._latest() is reader:  # This is the usual case, for each value.
            return
        if reader is None or self._is_closed:
            return
        self._latest = weakref.ref(reader)
        others = [known for known in self._readers if known() is not None and known() is not reader]
        self._readers = [*others, self._latest]

    def close(self, leaver: object) -> None:
        """Note that a task or a thread is leaving the block without an error."""
        self._is_closed = True
        self._readers = [known for known in self._readers if known() is not leaver]

    def refuse_all(self) -> None:
        """Let every reader get an error if results are missing."""
        self._is_closed = True
        self._readers = []

    def lets_end(self, reader: object) -> bool:
        """Return whether a read after the block finds a normal end. If so, log the warning."""
        is_background_reader = reader is not None and any(known() is reader for known in self._readers)
        if is_background_reader:
            _warn_once(self._method)
        return is_background_reader


class HasReaders:
    """The base class of the iterators that an application may get for the results of a call."""

    __slots__ = ()

    _readers: Readers | None


def readers_of(values: object) -> Readers | None:
    """Return the readers of an iterable; None unless it is the results of a call."""
    return values._readers if isinstance(values, HasReaders) else None  # noqa: SLF001 - private only for users


def require_whole(values: object) -> None:
    """Prepare an iterable for being saved or passed on: if it is the results of a call, they must not end early."""
    readers = readers_of(values)
    if readers is not None:
        readers.refuse_all()


@functools.lru_cache(maxsize=_MAX_WARNED)
def _warn_once(method: str) -> None:
    log.warning(
        "the block of %s was left while another task or thread was reading the stream, which has ended early for that "
        "reader. If the reader needs all values, wait for it inside the block; otherwise stop it before the block ends",
        method,
    )
