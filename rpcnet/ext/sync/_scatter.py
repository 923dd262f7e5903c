"""``scatter`` for blocking programs: calls a method or a function for each of many items, and iterates the results.

Terms:

* The *window* (``_clients/scatter/window.py``) limits the items in progress, and keeps an ``ItemRecord`` with the state
  of each item. The window's *farm* counts the items that have been ``taken``, and its ``supply`` says how many calls
  the workers can take. That is None until a worker has said so.
* A ``Job`` (``_jobs.py``) is the call of one item. It runs in the client's Trio thread or, for a function, in a pool of
  threads. A *bridge* hands it over to those threads.
* The *mailbox* is the queue on which the reading thread sleeps. All jobs share it.

The path of an item::

    `_start_calls` takes the item, adds it to the window, and starts its job
    the job ends, adds its position to `_ended`, and wakes the reader through the mailbox
    `_collect_ended` passes the outcome to the window
    `__next__` takes the result from the window, when it is the next in order

The rules of this file:

* The thread that reads the results also takes the items, so they may come from a database cursor. For a method, an item
  is encoded or copied before the next item is taken.
* Only that thread uses the window. It moves the outcomes of ended jobs into the window when it needs a result.
* Each call has the timeout of the stub, counted from the start of that call.
"""

import math
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager
from functools import partial
from typing import TYPE_CHECKING, Any, Literal, NoReturn, overload

import attrs

from rpcnet._clients.captured import prepare_call
from rpcnet._clients.scatter.function import ScatteredFunction, check_no_retry, is_function
from rpcnet._clients.scatter.window import MIN_WINDOW, ItemRecord, LatestResult, ScatterWindow
from rpcnet._clients.stubs import RemoteMethod
from rpcnet._core.balancing.resilience import RetryPolicy
from rpcnet._core.codec.shared_parts import expect_repeats
from rpcnet._util.garbage import is_collecting
from rpcnet._util.tracebacks import drop_own_frames
from rpcnet.errors import ConfigError, Internal, RpcNetError
from rpcnet.selectors import Selector
from rpcnet.services import Shape

from ._calls import UnaryCall
from ._clients import Method
from ._jobs import BridgedTask, Job, Mailbox, ThreadBridge, new_mailbox, now
from ._scatter_threads import FunctionCall, FunctionThreads

_END = object()
"""Stands for the end of the items."""
_MAX_THREADS = 1024
"""The largest default window for a function."""


class ScatterResults[T, R](Iterator[R], LatestResult[T]):
    """The results of :func:`scatter`: an iterator."""

    # Where an item is recorded:
    #
    #     state of the item               `_jobs`    `_ended`    the window
    #     not taken from `_items` yet     no         no          no
    #     its job runs                    yes        no          has its record
    #     its job is over                 yes        yes         has its record
    #     collected, but not read yet     no         no          has its record and its outcome
    #
    # The window does not raise the error that ends a `scatter` by itself. `fail` and `take` only store that error, and
    # `raise_error` raises the stored error, if there is one.

    def __init__(
        self,
        method: Method | ScatteredFunction,
        fixed: partial[Any],
        items: Iterable[T],
        concurrency: int | None,
        *,
        ordered: bool,
        return_errors: bool,
    ) -> None:
        self._window = window = ScatterWindow(items, concurrency, ordered=ordered, return_errors=return_errors)
        if isinstance(method, Method):
            window.expect_method(method.timeout, now)  # The window starts small, until a worker reports its capacity.
        else:
            window.max_limit = concurrency or _MAX_THREADS
        self._called = method if isinstance(method, Method) else FunctionThreads(method, window.farm, window.max_limit)
        """What is called for each item: a remote method, or the threads that run a function."""
        self._args = fixed.args  # the arguments from `functools.partial`, which all calls share
        self._kwargs = fixed.keywords
        self._items: Iterator[T] | None = iter(items)
        """The items that have not been taken; None after the last item, or after an error."""
        self._mailbox: Mailbox = new_mailbox()
        self._jobs: OrderedDict[int, tuple[ItemRecord, Job]] = OrderedDict()
        """The jobs whose outcome the window does not have yet, by the position of their item."""
        self._ended: set[int] = set()
        """The positions of the jobs that are over. Other threads add them."""

    def __repr__(self) -> str:
        """Return the name of the method or function."""
        called = self._called
        name = called.definition.full_name if isinstance(called, Method) else called.function.name
        return f"<rpcnet results of {name}>"

    def __next__(self) -> R:
        """Start as many calls as there is room for, and return the next result.

        Raises:
            RpcNetError: a call has failed, and errors are not returned as results. No results follow.
        """
        try:
            if self._ended and isinstance(self._called, Method) and self._called.timeout is not None:
                # The window always limits the unread items. With a timeout, it also limits the running calls. So tell
                # the window first which calls have ended, or it would have no room for the next calls.
                self._collect_ended()
            self._start_calls()
            while self._jobs and not self._window.is_ready:
                self._wait()
                self._start_calls()
            record = self._window.take()  # None at the end, or if there is an error, which the next line raises.
            self._window.raise_error()
        except Exception as error:
            self._close()
            if isinstance(error, Internal):
                drop_own_frames(error)
            raise
        if record is None:
            raise StopIteration
        result: R = record.result
        return result

    def _open(self) -> None:
        """Start the first calls, so that they run while the block does other work."""
        self._window.farm.on_change = partial(self._mailbox.put, None)  # wake the reader when the capacity changes
        self._window.count_items()  # This tells the farm the length of `items`, if they have one.
        self._start_calls()
        # The window stays small until a worker has reported its capacity (`supply`). Wait for that, and then fill the
        # window. There is no need to wait if all items have been taken, or if the small window holds nothing back.
        while self._window.farm.supply is None and self._items is not None and self._is_held_back():
            _, any_job = next(iter(self._jobs.values()))
            any_job.wait()  # this returns at the next message, whichever job it is from
        self._start_calls()

    def _is_held_back(self) -> bool:
        """Return whether only the first few calls have started (fewer than ``MIN_WINDOW``), and all still run."""
        return 0 < len(self._jobs) < MIN_WINDOW and not self._ended

    def _start_calls(self) -> None:
        """Take items and start their jobs, for as long as the window has room."""
        while self._items is not None and self._window.room > 0:
            item = next(self._items, _END)
            if item is _END:
                self._items = None
            elif isinstance(self._called, Method):
                self._call_method(self._called, ItemRecord(item))
            else:
                self._submit(ItemRecord(item), FunctionCall(self._called, item, self._mailbox))

    def _call_method(self, method: Method, record: ItemRecord) -> None:
        """Start the call of one item. An error of its arguments counts as the error of that call."""
        # `bind` connects if necessary. Its error ends the `scatter`, because it would occur for every item.
        bridge, remote, until = method.bind()
        # With the first item, let the farm begin to follow the capacity of the workers. The last argument of `note` is
        # infinite because every item calls these workers.
        if not self._window.farm.taken:
            bridge.run_soon(partial(self._window.farm.note, remote.caller, remote.target, math.inf))
        try:
            self._submit(record, self._job_for(record, bridge, remote, until))
        except RpcNetError as error:
            # The item could not be encoded. With `return_errors`, `fail` makes the error the item's result. Otherwise
            # the error ends the `scatter`, and `raise_error` raises it.
            self._window.add(record)
            self._window.fail(record, error)
            self._window.raise_error()

    def _submit(self, record: ItemRecord, job: Job) -> None:
        """Add an item to the window, and start its job."""
        position = self._window.farm.taken  # the number of earlier items
        self._jobs[position] = record, job
        job.on_end = partial(self._ended.add, position)
        self._window.add(record)
        job.bridge.submit(job)

    def _job_for(self, record: ItemRecord, bridge: ThreadBridge, remote: RemoteMethod, until: float) -> Job:
        """Encode or copy an item, and return the job that sends it."""
        request = prepare_call(remote, (*self._args, record.item), self._kwargs, item_may_change=True)
        if callable(request):  # the call needs a Trio task, for example because of middleware
            return BridgedTask(bridge, remote.name, until, partial(request, record.watch), self._mailbox)
        record.request = request
        if type(request) is not bytes:  # the request has long parts, such as arrays
            expect_repeats(request, len(self._args))  # the common arguments will occur in every request
        return UnaryCall(bridge, remote, request, until, self._mailbox)

    def _wait(self) -> None:
        """Collect the calls that have ended. If none has, and no call can be started, wait for a message."""
        while not self._mailbox.empty():  # the messages only wake this thread; `_ended` has the news
            self._mailbox.get_nowait()
        position, (_, first) = next(iter(self._jobs.items()))
        if first.is_over:  # Ctrl-C may have interrupted the job before it added itself
            self._ended.add(position)
        if self._ended:
            self._collect_ended()
        elif self._items is None or self._window.room <= 0:
            first.bridge.check()  # This raises if the wait could never end, as in the client's own thread.
            first.wait()  # the mailbox is shared, and this job has the earliest deadline

    def _collect_ended(self) -> None:
        """Pass the outcomes of ended jobs to the window.

        An error that ends the ``scatter`` waits until the reader has taken the results that are ready.
        """
        for position in sorted(self._ended):
            if position in self._jobs:
                record, job = self._jobs[position]
                if job.error is None or self._window.is_result(job.error):  # with `return_errors`, errors are results
                    self._collect(record, job)
                elif self._window.is_ready:
                    return  # The position stays in `_ended`, so a later call of this method finds the error again.
                else:
                    self._raise(record, job)
            self._ended.discard(position)

    def _collect(self, record: ItemRecord, job: Job) -> None:
        """Pass the outcome of one job to the window. It is only decoded when the reader takes it."""
        if isinstance(job, UnaryCall):
            record.peer = job.peer
        if job.error is not None:
            record.begun = -math.inf  # the window does not measure the duration of a failed call
        # The window uses `job.value` to estimate the memory, and calls the lambda when the reader takes the result. If
        # the job has failed, `result` raises its error at that point.
        self._window.finish(record, job.value, lambda _: job.result())
        del self._jobs[record.position]  # last, so that Ctrl-C loses no result

    def _raise(self, record: ItemRecord, job: Job) -> None:
        """End everything with the error of a job, and raise it."""
        try:
            job.result()
        except Exception as error:  # noqa: BLE001 - raised below
            self._window.fail(record, error)
        finally:
            # Close even if the error is not an `Exception`. A job raises its error only once, so a reader that went on
            # would get None as the result of this item.
            self._close()
        self._window.raise_error()

    def _leave(self, *, has_raised: bool) -> None:
        """End the ``with`` block: cancel the calls, and wait for the threads of a function.

        Also warn if the workers have run different code from each other or from this process; see ``scatter/code.py``.
        """
        self._close()
        if is_collecting():  # the garbage collector must not wait, and each later step waits for a thread or a lock
            if isinstance(self._called, FunctionThreads):
                self._called.stop()
            return
        if isinstance(self._called, FunctionThreads):
            self._called.join()
        if not has_raised:
            self._window.farm.code.block_for_answers()  # wait until the workers have said which code they run
        self._window.farm.code.warn()

    def _close(self) -> None:
        """Take no more items, and cancel the jobs that are still running."""
        self._items = None
        self._window.abort()
        while self._jobs:
            _, (_, job) = self._jobs.popitem()
            if not job.is_over:
                job.cancel()
            job.error = None


@attrs.frozen
class _Scatter[T, R]:
    """The block in which results are read."""

    _results: ScatterResults[T, R]

    def __enter__(self) -> ScatterResults[T, R]:
        try:
            self._results._open()  # noqa: SLF001 - private only for users
        except BaseException as error:
            self.__exit__(error)
            raise
        return self._results

    def __exit__(self, *error: object) -> None:
        self._results._leave(has_raised=any(part is not None for part in error))  # noqa: SLF001 - as above

    if not TYPE_CHECKING:  # type checkers find this mistake themselves

        def __iter__(self) -> NoReturn:
            raise TypeError(
                "enter this block first, then iterate over the result: write `with scatter(...) as results:`"
            )

        __next__ = __iter__


@overload
def scatter[T, R](
    method: Callable[[T], R],
    items: Iterable[T],
    *,
    where: str | Selector = "",
    concurrency: int | None = None,
    ordered: bool = True,
    return_errors: Literal[False] = False,
    retry: RetryPolicy | None = None,
) -> AbstractContextManager[ScatterResults[T, R], None]: ...
@overload
def scatter[T, R](
    method: Callable[[T], R],
    items: Iterable[T],
    *,
    where: str | Selector = "",
    concurrency: int | None = None,
    ordered: bool = True,
    return_errors: Literal[True],
    retry: RetryPolicy | None = None,
) -> AbstractContextManager[ScatterResults[T, R | RpcNetError], None]: ...
def scatter[T, R](
    method: Callable[[T], R],
    items: Iterable[T],
    *,
    where: str | Selector = "",
    concurrency: int | None = None,
    ordered: bool = True,
    return_errors: bool = False,
    retry: RetryPolicy | None = None,
) -> AbstractContextManager[ScatterResults[T, Any], None]:
    """Call a method or a function for each of many items, on many workers, and iterate over the results.

    ``with rpcnet.ext.sync.scatter(hashing.digest, chunks) as digests: for digest in digests: ...``. Items are taken as
    results are read, in the reading thread. ``digests.item`` is the item of the latest result, and ``digests.worker``
    the node that returned it. Each call has the timeout of the stub. Leaving the block cancels running calls.

    Args:
        method: a method of a blocking stub that takes one argument. ``functools.partial`` sets others. Or a
            plain function that takes an item and makes any calls. It runs in threads, for which the block waits.
        items: the arguments, one per call; there may be any number. A method gets each as it was when it was yielded.
        where: a selector over the tags of the workers, in addition to that of the stub.
        concurrency: the maximum number of items with a running call or an unread result. By default 64, or enough to
            fill all workers if their method declares ``concurrency``; one slow item then does not stop the others, and
            large items or a timeout make it smaller.
        ordered: whether results come in the order of the items; otherwise, they come as calls end.
        return_errors: whether the :class:`RpcNetError` of a call is returned as its result; otherwise, the first error
            cancels the rest and is raised.
        retry: repeats the whole function after a transient error, such as :class:`Unavailable`. By default, it runs
            once. The calls of a method follow the policy of their client instead.

    Raises:
        ConfigError: an argument is wrong; raised by the call itself, before ``with``.
    """
    fixed = partial(method)  # merges nested partial functions
    called: object = fixed.func
    if isinstance(called, Method):
        if called.definition.shape is not Shape.UNARY:
            name = called.definition.full_name
            shape = called.definition.shape.value
            raise ConfigError(f"{name} is {shape}: this requires a method without streams")
        check_no_retry(retry)
        target: Method | ScatteredFunction = called.narrowed(Selector.parse(where))
    elif is_function(method):
        target = ScatteredFunction(method, where, retry)
    else:
        raise ConfigError(f"method = {method!r:.100}: must be a function, or a method of a stub of rpcnet.ext.sync")
    return _Scatter(ScatterResults(target, fixed, items, concurrency, ordered=ordered, return_errors=return_errors))
