"""``scatter`` for blocking programs.

The rules of this file:

* The reading thread takes the items, so they may come from a database cursor. An item is encoded or copied before the
  next one is taken.
* Only that thread uses the window. It passes on the outcomes of the calls when it needs a result.
* Each call has the timeout of the stub, from its own start.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager
from functools import partial
from typing import Any, Generic, Literal, TypeVar, overload

import attrs

from rpcnet._clients.captured import prepare_call
from rpcnet._clients.nursery import check_concurrency
from rpcnet._clients.scatter_window import LatestResult, ScatterWindow, Slot
from rpcnet._clients.stubs import RemoteMethod
from rpcnet.errors import ConfigError, RpcNetError
from rpcnet.selectors import Selector
from rpcnet.service import Shape

from ._calls import UnaryCall
from ._clients import Method
from ._jobs import BridgedTask, Job, Mailbox, ThreadBridge, new_mailbox

_T = TypeVar("_T")
_R = TypeVar("_R")
_END = object()


class ScatterResults(Iterator[_R], LatestResult[_T], Generic[_T, _R]):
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
        self._window = ScatterWindow(concurrency, ordered=ordered, return_errors=return_errors)
        self._is_ordered = ordered
        self._mailbox: Mailbox = new_mailbox()
        self._jobs: dict[Slot, Job] = {}  # those whose outcome the window does not have yet, the oldest first

    def __repr__(self) -> str:
        """Return the name of the method."""
        return f"<rpcnet results of {self._method.definition.full_name}>"

    def __next__(self) -> _R:
        """Start as many calls as there is room for, and return the next result.

        Raises:
            RpcNetError: a call has failed, and errors are not returned as results. No results follow.
        """
        try:
            self._start_calls()
            while self._jobs and not self._window.is_ready:
                self._collect(*self._wait())
            slot = self._window.take()
            self._window.raise_error()
        except Exception:
            self._close()
            raise
        if slot is None:
            raise StopIteration
        result: _R = slot.result
        return result

    def _start_calls(self) -> None:
        while self._items is not None and self._window.room > 0:
            item = next(self._items, _END)
            if item is _END:
                self._items = None
                return
            slot = Slot(item)
            bound = self._method.bind()  # if connecting fails, it would fail for every item
            try:
                self._jobs[slot] = job = self._job_for(slot, *bound)
            except RpcNetError as error:
                self._window.add(slot)
                self._window.fail(slot, error)
                self._window.raise_error()
            else:
                self._window.add(slot)
                job.bridge.submit(job)

    def _job_for(self, slot: Slot, bridge: ThreadBridge, remote: RemoteMethod, until: float) -> Job:
        if callable(request := prepare_call(remote, (*self._args, slot.item), self._kwargs, item_may_change=True)):
            return BridgedTask(bridge, remote.name, until, partial(request, slot.watch), self._mailbox)
        return UnaryCall(bridge, remote, request, until, self._mailbox)

    def _wait(self) -> tuple[Slot, Job]:
        """Wait for a call that the reader needs. An error that ends everything does not wait for its turn."""
        first = next(iter(self._jobs.values()))
        while True:
            while not self._mailbox.empty():
                self._mailbox.get_nowait()
            for slot, job in self._jobs.items():
                if job.is_over and (job is first or not self._is_ordered or self._ends_all(job)):
                    return slot, job
            first.bridge.check()
            first.wait()  # the mailbox is shared, and this job has the earliest deadline

    def _ends_all(self, job: Job) -> bool:
        return job.error is not None and not self._window.returns_errors

    def _collect(self, slot: Slot, job: Job) -> None:
        """Pass the outcome of a call to the window, or raise the error that ends everything."""
        if self._ends_all(job):
            del self._jobs[slot]
            self._close()  # also for an error that is not an Exception: a job raises it once, and then returns None
            job.result()
        if isinstance(job, UnaryCall):
            slot.peer = job.peer
        self._window.finish(slot, job, type(job).result)
        del self._jobs[slot]  # last, so that Ctrl-C loses no result

    def _close(self) -> None:
        self._items = None
        self._window.abort()
        while self._jobs:
            _, job = self._jobs.popitem()
            if not job.is_over:
                job.cancel()
            job.error = None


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
