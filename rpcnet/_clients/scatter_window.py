"""The items of a ``scatter`` that are in progress, for Trio and for blocking programs. Nothing here waits.

The rules of this file:

* Items with a running call and items with an unread result are at most ``concurrency`` together.
* The reader decodes a result when it takes it.
* The first error ends everything: no result follows it. With ``return_errors``, an :class:`RpcNetError` is a result.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable
from typing import Any, Generic, TypeVar

import attrs

from rpcnet._util.tracebacks import as_result
from rpcnet.errors import RpcNetError

from .captured import CallInTask
from .targets import Peer, Target

_T = TypeVar("_T")


@attrs.define(eq=False)
class Slot:
    """The state of one item, from its call until its result is read."""

    item: Any
    """The argument."""
    request: bytes | CallInTask = b""
    """The result of ``prepare_call``."""
    prepare: Callable[[], Awaitable[Slot]] | None = None
    """If the arguments are bulky, returns the slot that replaces this one, from a thread."""
    error: Exception | None = None
    """Why the item cannot be sent."""
    is_done: bool = False
    """Whether there is a result."""
    result: Any = None
    """The result or the error."""
    decode: Callable[[Any], Any] | None = None
    """Turns ``result`` into the value for the reader, if it is not that yet."""
    peer: Peer | None = None
    """The peer that returned the result."""

    def watch(self, target: Target, peer: Peer) -> tuple[Target, Callable[[BaseException | None], None]]:
        """Note the peer if an attempt on it succeeds; see ``Target.on_attempt``."""

        def end(error: BaseException | None) -> None:
            if error is None:
                self.peer = peer

        return attrs.evolve(target, on_attempt=None), end


class ScatterWindow:
    """Counts the items in progress, and decides what the reader gets next.

    Args:
        concurrency: the maximum number of items in progress.
        ordered: whether results are read in the order of the items, or as they arrive.
        return_errors: whether an :class:`RpcNetError` of a call is its result.
    """

    def __init__(self, concurrency: int, *, ordered: bool, return_errors: bool) -> None:
        self._is_ordered = ordered
        self.returns_errors: bool = return_errors
        self._slots: deque[Slot] = deque()  # the next to be read comes first; unless ordered, only finished ones
        self._error: Exception | None = None
        self.room: int = concurrency
        """How many more items may be added."""
        self.has_failed: bool = False
        """Whether an error has ended everything."""
        self.latest: Slot | None = None
        """The item that the reader has taken last."""

    @property
    def is_ready(self) -> bool:
        """Whether the result that is read next has arrived."""
        return bool(self._slots) and self._slots[0].is_done

    def add(self, slot: Slot) -> None:
        """Add an item whose call begins; there must be room."""
        self.room -= 1
        if self._is_ordered and not self.has_failed:
            self._slots.append(slot)

    def finish(self, slot: Slot, result: object, decode: Callable[[Any], Any] | None = None) -> bool:
        """Store the result of an item, and return whether it is the next to be read."""
        if self.has_failed or slot.is_done:
            return False
        slot.result, slot.decode, slot.is_done = result, decode, True
        if not self._is_ordered:
            self._slots.append(slot)
        return self._slots[0] is slot

    def fail(self, slot: Slot, error: Exception) -> None:
        """Store the error of an item, as its result or as the end of everything."""
        slot.error = None
        if self._is_result(error):
            slot.peer = None
            self.finish(slot, as_result(error))
        else:
            self.abort(error)

    def abort(self, error: Exception | None = None) -> None:
        """Drop all results; the reader gets the error, unless there was an earlier one."""
        if not self.has_failed:
            self.has_failed, self._error = True, error
            self._slots.clear()

    def take(self) -> Slot | None:
        """Return the next item if it has a result, and make room for another one. Decoding may end everything."""
        slots = self._slots
        if not slots or not slots[0].is_done:
            return None
        slot = slots.popleft()
        self.room += 1
        if slot.decode is not None:
            try:
                slot.result = slot.decode(slot.result)
            except Exception as error:  # noqa: BLE001 - the reader gets it
                if not self._is_result(error):
                    self.abort(error)
                    return None
                slot.result, slot.peer = as_result(error), None
        self.latest = slot
        return slot

    def raise_error(self) -> None:
        """Raise the error that ended everything, if there is one, and only once."""
        if self._error is not None:
            try:
                raise self._error
            finally:
                self._error = None

    def forget_error(self) -> None:
        """Drop an error that nobody is going to read; the frames behind it refer to this window."""
        self._error = None

    def _is_result(self, error: Exception) -> bool:
        return self.returns_errors and isinstance(error, RpcNetError)


class LatestResult(Generic[_T]):
    """What the results of a ``scatter`` say about the one that was read last."""

    _window: ScatterWindow

    @property
    def item(self) -> _T:
        """The item of the latest result.

        Raises:
            RuntimeError: no result has been read yet.
        """
        item: _T = self._latest().item
        return item

    @property
    def worker(self) -> str:
        """The name of the node that returned the latest result, or its address; empty if the result is an error.

        Raises:
            RuntimeError: no result has been read yet.
        """
        peer = self._latest().peer
        return "" if peer is None else peer.name or peer.address

    def _latest(self) -> Slot:
        if self._window.latest is None:
            raise RuntimeError("no result has been read yet")
        return self._window.latest
