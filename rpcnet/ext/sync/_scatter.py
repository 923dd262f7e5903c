"""``scatter`` for blocking programs.

The rules of this file:

* The reading thread takes the items, so they may come from a database cursor. An item is encoded or copied before the
  next one is taken.
* Items with a running call and items with an unread result are at most ``concurrency`` together.
* Each call has the timeout of the stub, from its own start.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager
from functools import partial
from queue import SimpleQueue
from typing import Any, Generic, Literal, TypeVar, overload

import attrs

from rpcnet._clients.captured import call_with, snapshot
from rpcnet._clients.nursery import check_concurrency
from rpcnet._clients.stubs import RemoteMethod
from rpcnet._clients.targets import Peer
from rpcnet.errors import ConfigError, RpcNetError
from rpcnet.selectors import Selector
from rpcnet.service import Shape

from ._calls import UnaryCall, note_peer
from ._clients import Method
from ._jobs import Job, Loop, Mailbox, TaskJob

_T = TypeVar("_T")
_R = TypeVar("_R")
_END = object()


@attrs.define(eq=False)
class _Slot:
    """One item, from its call until its result is read."""

    item: Any
    job: Job | None = None
    error: Exception | None = None
    """Why its call could not be started."""
    peer: Peer | None = None

    @property
    def is_over(self) -> bool:
        return self.job is None or self.job.is_over

    def result(self) -> Any:
        if self.job is None:
            raise self.error or AssertionError("a slot has a job or an error")
        value = self.job.result()
        if isinstance(self.job, UnaryCall):
            self.peer = self.job.peer
        return value


class ScatterResults(Iterator[_R], Generic[_T, _R]):
    """The results of :func:`scatter`: an iterator."""

    def __init__(
        self,
        method: Method,
        fixed: partial[Any],
        items: Iterator[_T],
        concurrency: int,
        *,
        ordered: bool,
        return_errors: bool,
    ) -> None:
        self._method = method
        self._args, self._kwargs = fixed.args, fixed.keywords
        self._items: Iterator[_T] | None = items
        self._concurrency = concurrency
        self._is_ordered = ordered
        self._returns_errors = return_errors
        self._mailbox: Mailbox = SimpleQueue()
        self._slots: deque[_Slot] = deque()
        self._last: _Slot | None = None

    def __repr__(self) -> str:
        """Return the name of the method."""
        return f"<rpcnet results of {self._method.definition.full_name}>"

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

    def _latest(self) -> _Slot:
        if self._last is None:
            raise RuntimeError("no result has been read yet")
        return self._last

    def __next__(self) -> _R:
        """Start as many calls as there is room for, and return the next result.

        Raises:
            RpcNetError: a call has failed, and errors are not returned as results. No results follow.
        """
        try:
            self._start_calls()
            if self._slots:
                slot = self._wait()
                self._slots.remove(slot)
                result: _R = self._result_of(slot)
                self._last = slot
                return result
        except Exception:
            self._close()
            raise
        raise StopIteration

    def _result_of(self, slot: _Slot) -> Any:
        try:
            return slot.result()
        except RpcNetError as error:
            if not self._returns_errors:
                raise
            return error

    def _start_calls(self) -> None:
        while self._items is not None and len(self._slots) < self._concurrency:
            item = next(self._items, _END)
            if item is _END:
                self._items = None
                return
            slot = _Slot(item)
            bound = self._method.bind()  # if connecting fails, it would fail for every item
            try:
                slot.job = job = self._job_for(slot, *bound)
            except RpcNetError as error:
                if not self._returns_errors:
                    raise
                slot.error = error
                self._slots.append(slot)
            else:
                self._slots.append(slot)
                job.loop.submit(job)

    def _job_for(self, slot: _Slot, loop: Loop, remote: RemoteMethod, until: float) -> Job:
        if not remote.has_layers:
            body = remote.target.keys.encode_arguments((*self._args, slot.item), self._kwargs)
            return UnaryCall(loop, remote, body, until, self._mailbox)
        arguments = snapshot(remote, (slot.item,), {}, fixed=(self._args, self._kwargs))
        watched = remote.watched(partial(note_peer, slot))
        return TaskJob(loop, remote.name, until, partial(call_with, watched, arguments), self._mailbox)

    def _wait(self) -> _Slot:
        """Wait until the next result is known. An error that ends everything does not wait for its turn."""
        while True:
            while not self._mailbox.empty():
                self._mailbox.get_nowait()
            first = self._slots[0]
            if first.job is None or first.job.is_over:
                return first
            for slot in self._slots:
                if slot.is_over and (not self._is_ordered or self._ends_all(slot)):
                    return slot
            first.job.loop.check()
            first.job.wait()  # the mailbox is shared, and this job has the earliest deadline

    def _ends_all(self, slot: _Slot) -> bool:
        return not self._returns_errors and slot.job is not None and slot.job.error is not None

    def _close(self) -> None:
        self._items = None
        while self._slots:
            job = self._slots.pop().job
            if job is not None and not job.is_over:
                job.cancel()


@attrs.frozen
class _Scatter(Generic[_T, _R]):
    """The block in which results are read."""

    _results: ScatterResults[_T, _R]

    def __enter__(self) -> ScatterResults[_T, _R]:
        try:
            self._results._start_calls()  # noqa: SLF001 - private only for users
        except BaseException:
            self.__exit__()
            raise
        return self._results

    def __exit__(self, *error: object) -> None:
        self._results._close()  # noqa: SLF001 - as above


@overload
def scatter(
    method: Callable[[_T], _R],
    items: Iterable[_T],
    *,
    where: str | Selector = "",
    concurrency: int = 64,
    ordered: bool = True,
    return_errors: Literal[False] = False,
) -> AbstractContextManager[ScatterResults[_T, _R], None]: ...
@overload
def scatter(
    method: Callable[[_T], _R],
    items: Iterable[_T],
    *,
    where: str | Selector = "",
    concurrency: int = 64,
    ordered: bool = True,
    return_errors: Literal[True],
) -> AbstractContextManager[ScatterResults[_T, _R | RpcNetError], None]: ...
def scatter(
    method: Callable[[_T], _R],
    items: Iterable[_T],
    *,
    where: str | Selector = "",
    concurrency: int = 64,
    ordered: bool = True,
    return_errors: bool = False,
) -> AbstractContextManager[ScatterResults[_T, Any], None]:
    """Call a method for each of many items, on many workers, and iterate over the results.

    ``with rpcnet.ext.sync.scatter(hashing.digest, chunks) as digests: for digest in digests: ...``. Items are taken as
    results are read, in the reading thread. ``digests.item`` is the item of the latest result, and ``digests.worker``
    the node that returned it. Each call has the timeout of the stub. Leaving the block cancels running calls.

    Args:
        method: a method of a blocking stub that takes one argument. ``functools.partial`` sets others.
        items: the arguments, one per call; there may be any number. Each is sent as it was when it was yielded.
        where: a selector over the tags of the workers, in addition to that of the stub.
        concurrency: the maximum number of items with a running call or an unread result.
        ordered: whether results come in the order of the items; otherwise, they come as calls end.
        return_errors: whether the :class:`RpcNetError` of a call is returned as its result; otherwise, the first error
            cancels the rest and is raised.

    Raises:
        ConfigError: an argument is wrong; raised by the call itself, before ``with``.
    """
    fixed = partial(method)  # merges nested partial functions
    remote: object = fixed.func
    if not isinstance(remote, Method):
        raise ConfigError(f"method = {method!r:.100}: must be a method of a stub of rpcnet.ext.sync")
    if remote.definition.shape is not Shape.UNARY:
        name, shape = remote.definition.full_name, remote.definition.shape.value
        raise ConfigError(f"{name} is {shape}: this requires a method without streams")
    check_concurrency(concurrency)
    narrowed = remote.narrowed(Selector.parse(where))
    return _Scatter(
        ScatterResults(narrowed, fixed, iter(items), concurrency, ordered=ordered, return_errors=return_errors)
    )
