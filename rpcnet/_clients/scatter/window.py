"""Limits how many items of a ``scatter`` are in progress, and keeps their results until they are read.

Too few items in progress leave workers idle, and too many fill the memory. Both the Trio ``scatter`` and the blocking
``scatter`` use :class:`ScatterWindow`, so nothing in this file waits. An item passes through three calls::

    add (its call begins) -> finish or fail (its call ends) -> take (the reader gets its result)

Terms:

* An item is *held* from ``add`` to ``take``, and *running* from ``add`` until its call ends.
* A finished item is *ahead* if results are ordered, and an earlier item has to be read first.
* The *farm* is the set of workers (``farm.py``), and its *slots* are the calls that they can run concurrently.
* The *supply* is the farm's latest estimate of what the workers can take. ``supply.room`` is the slots plus the short
  calls that workers accept in advance, and ``supply.retries`` counts the failed calls that wait for another attempt.

The limit on held items is either *fixed*, or *adapts* to the supply::

    concurrency  farm.supply     meaning                                   limit
    given        anything        the application has chosen the limit      fixed at concurrency
    None         slots == 0      no slots are known, as for a method       fixed at MIN_WINDOW
                                 that has none
    None         None            no worker has answered yet                adapts, as if there were one slot
    None         slots > 0       the workers have reported their slots     adapts

The supply starts without slots. ``expect_method`` resets it to None, and the farm updates it as workers answer.

The rules of this file:

* Memory and time do not count while the limit is fixed.
* While the limit adapts, :attr:`ScatterWindow.room` is the smallest of three limits:

  1. *Number.* The window holds twice as many items as the farm can take, so a call is ready for each slot that becomes
     free. One slow item must not stop the others, so items that are ahead do not count while the reader waits for it.
     Calls that wait for a retry do not count either.
  2. *Memory.* Beyond twice the slots, items are only added while the held requests and results take less than
     ``MAX_BYTES``. The items that are ahead have ``MAX_AHEAD_BYTES`` of their own.
  3. *Time.* A call's timeout also runs while the call waits for a slot. So with a timeout, items are only added for
     free slots. Each call that ends long before its timeout allows one more call to wait.

* A request is dropped when its call ends, and a result is decoded when the reader takes it.
* The first error ends everything: no result follows it. With ``return_errors``, an :class:`RpcNetError` is a result.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Awaitable, Callable, Sized
from contextlib import suppress
from typing import Any

import attrs

from rpcnet._clients.captured import CallInTask
from rpcnet._clients.jobs.wait_reasons import WaitReason
from rpcnet._clients.nursery import check_concurrency
from rpcnet._clients.targets import Peer, Target
from rpcnet._util.sizes import estimated_bytes
from rpcnet._util.tracebacks import as_result
from rpcnet.errors import RpcNetError

from .farm import Farm, Supply

MIN_WINDOW = 64
MAX_WINDOW = 65_536
"""The range of the default window, which is twice the slots: a call is already waiting whenever a slot becomes free."""
MAX_AHEAD_BYTES = 64 << 20
"""The memory for the items that are ahead."""
MAX_BYTES = 64 << 20
"""The memory for the other items, unless the slots need more."""
_WINDOW = WaitReason.WINDOW  # looking up the member of an enum is slow
_ITEM_OVERHEAD = 1024
"""The memory that is counted for each item, in addition to its data."""
_LARGE_BYTES = 64 << 10


@attrs.define(eq=False)
class ItemRecord:
    """The state of one item, from its call until its result is read."""

    item: Any
    """The argument."""
    request: bytes | CallInTask = b""
    """The encoded arguments, or a function that makes the call in a task; see ``prepare_call``."""
    prepare: Callable[[], Awaitable[ItemRecord]] | None = None
    """Set if the arguments are too bulky for the event loop. It encodes them in a thread, and returns a new record."""
    error: Exception | None = None
    """Why the item cannot be sent."""
    is_done: bool = False
    """Whether there is a result."""
    result: Any = None
    """The result or the error."""
    decode: Callable[[Any], Any] | None = None
    """Decodes ``result`` for the reader; None if that is not needed. The function may refer to this record."""
    peer: Peer | None = None
    """The peer that returned the result."""
    position: int = 0
    """The number of items before it."""
    size: int = 0
    """The estimated memory of the item, in bytes."""
    is_ahead: bool = False
    """Whether it has finished before an earlier item, which is read first."""
    begun: float = -math.inf
    """When the item's call began, if the call has a timeout. With ``-inf``, the call never counts as ending early."""

    def watch(self, target: Target, peer: Peer) -> tuple[Target, Callable[[BaseException | None], None]]:
        """Note the peer if an attempt on it succeeds.

        This is a ``Target.on_attempt``: it returns the target to send, and a function that gets the attempt's outcome.
        """

        def end(error: BaseException | None) -> None:
            if error is None:
                self.peer = peer

        return attrs.evolve(target, on_attempt=None), end


class ScatterWindow:
    """The items between their call and the reader.

    Args:
        items: all items; only their length is used.
        concurrency: how many may be in progress; None to follow the farm.
        ordered: whether results are read in the order of the items.
        return_errors: whether the :class:`RpcNetError` of a call is its result.

    Raises:
        ConfigError: ``concurrency`` is invalid.
    """

    def __init__(self, items: object, concurrency: int | None, *, ordered: bool, return_errors: bool) -> None:
        if concurrency is not None:
            check_concurrency(concurrency)
        self.sized: Sized | None = items if isinstance(items, Sized) else None
        """The items, if they have a length."""
        self.farm: Farm = Farm()
        self._limit = concurrency or MIN_WINDOW
        """The limit on held items while it is fixed. While it adapts, this is its minimum."""
        self._follows_farm = concurrency is None
        """Whether the supply decides if the limit is fixed or adapts; see the table at the top of the file."""
        self.max_limit: int = concurrency or MAX_WINDOW
        """The maximum of the limit on the number of items."""
        self._held = 0
        self._running = 0
        self._ahead = 0
        """These three count the items that are held, running and ahead, as the top of the file defines that."""
        self._bytes = 0
        """The estimated memory of all held items."""
        self._ahead_bytes = 0
        """The part of ``_bytes`` that belongs to items that are ahead."""
        self._usual_size = _ITEM_OVERHEAD
        """The memory that another item is expected to take: the largest recent size, which decays slowly."""
        self._timeout: float | None = None
        self._now: Callable[[], float] = float
        """The clock of the timeout. It is a placeholder until :meth:`expect_method` is called."""
        self._may_wait = 0
        """How many calls may wait for a slot in spite of their timeout."""
        self._is_ordered = ordered
        self._returns_errors = return_errors
        self._records: deque[ItemRecord] = deque()
        """The items in the order in which they will be read. If results are unordered, only finished items are here."""
        self._error: Exception | None = None
        """The error that has ended everything, until :meth:`raise_error` gives it to the reader."""
        self.has_failed: bool = False
        """Whether an error has ended everything."""
        self.latest: ItemRecord | None = None
        """The item that the reader has taken last."""

    @property
    def is_ready(self) -> bool:
        """Whether the result that is read next has arrived."""
        return bool(self._records) and self._records[0].is_done

    @property
    def room(self) -> int:
        """How many more items may be added. If none may, the reason is stored in ``farm.held_by``.

        This is the room in the window, whereas ``supply.room`` is how many calls the workers accept.
        """
        farm = self.farm
        supply = farm.supply
        is_fixed = not self._follows_farm or (supply is not None and not supply.slots)
        if is_fixed:
            farm.held_by = None if self._held < self._limit else _WINDOW
            return self._limit - self._held
        supply = supply or Supply(slots=1, sure_slots=1)  # be careful until the first worker has answered

        # 1. The limit on the number of items. `supply.room` is 0 until a worker has answered.
        held = self._held
        held_bytes = self._bytes
        may_run_ahead = supply.room and self._ahead_bytes < MAX_AHEAD_BYTES
        if may_run_ahead and not self.is_ready:
            # The reader waits for a slow item, so the items that are ahead do not count. They count again once the next
            # result is ready, so that a slow reader stops new calls.
            held -= self._ahead
            held_bytes -= self._ahead_bytes
        # Each call that waits for a retry makes room for one more item. With a timeout, the farm reports only a few
        # retries: a broken node would otherwise make room for a whole batch, and so start the timeouts of all items.
        # The farm counts the retries of the whole client, of which at most `_running` belong to this window.
        retries = min(supply.retries, self._running)
        wanted = max(self._limit, 2 * supply.room) + retries
        room = min(wanted, self.max_limit) - held

        # 2. The limit on memory. If `record.request` is a function, as for a call with middleware, the window cannot
        # measure the request. So it also uses the size of a request that has recently waited for a slot.
        size = max(self._usual_size, supply.request_bytes)
        held_bytes = max(held_bytes, self._running * supply.request_bytes)
        # Twice the slots may always be held, and beyond that as many items as fit into `MAX_BYTES`.
        fitting = max(2 * supply.slots - held, (MAX_BYTES - held_bytes) // size)
        # `lacks_memory` only chooses the reason that is reported. While a result is ready, the reader is the cause.
        lacks_memory = (fitting < room or self._ahead_bytes >= MAX_AHEAD_BYTES) and not self.is_ready
        room = min(room, fitting)
        reason = WaitReason.MEMORY if lacks_memory else _WINDOW

        # 3. The limit that a timeout sets. `slots_in_time` is how many calls can have a slot and be uploaded in time.
        # Added to that are the calls that may wait for a slot, and the retries, which occupy no slot while they wait.
        if self._timeout is not None:
            in_time = farm.slots_in_time(supply, size, self._timeout) + self._may_wait + retries - self._running
            room, reason = min((room, reason), (in_time, WaitReason.TIMEOUT))  # the smaller limit, with its reason
        farm.held_by = None if room > 0 else reason
        return room

    def expect_method(self, timeout: float | None, now: Callable[[], float]) -> None:
        """Note that each item is one call of a method, whose slots are not known yet.

        ``now`` is the timeout's clock.
        """
        if self._follows_farm:
            self.farm.supply = None
            self._timeout = timeout
            self._now = now

    def is_large(self, record: ItemRecord) -> bool:
        """Return whether an item is so large that it may reduce ``room`` by more than 1. This works in any thread."""
        adapts = self._follows_farm and ((supply := self.farm.supply) is None or supply.slots > 0)
        return adapts and _running_bytes(record) > _LARGE_BYTES

    def count_items(self) -> None:
        """Tell the farm how many items there are. Call this in the thread that iterates, because ``len`` may block."""
        if self.sized is not None:
            with suppress(TypeError, OverflowError, NotImplementedError):  # a wrapper of a generator, or a huge range
                self.farm.total = len(self.sized)

    def add(self, record: ItemRecord) -> None:
        """Add an item whose call begins; there must be room."""
        record.position = self.farm.taken
        self.farm.taken += 1
        self._held += 1
        self._running += 1
        adapts = self._follows_farm and ((supply := self.farm.supply) is None or supply.slots)
        if adapts:
            self._resize(record, _running_bytes(record))
            if self._timeout is not None:
                record.begun = self._now()
                self.farm.request_bytes = 0 if callable(record.request) else len(record.request)
        if self._is_ordered and not self.has_failed:
            self._records.append(record)

    def finish(self, record: ItemRecord, result: object, decode: Callable[[Any], Any] | None = None) -> bool:
        """Store the result of an item. Return True if the reader may now have a result, or there may be more room."""
        if self.has_failed or record.is_done:
            return False
        record.result = result
        record.decode = decode
        record.is_done = True
        record.request = b""
        self._running -= 1
        if not self._is_ordered:
            self._records.append(record)
        supply = self.farm.supply
        is_fixed = not self._follows_farm or (supply is not None and not supply.slots)
        if is_fixed:
            return self._records[0] is record  # only `take` makes room then, so only the next result matters
        if self._timeout is not None and supply is not None:
            # Adapt how many calls may wait for a slot: one more after a call that has ended early, else one fewer.
            # What counts as early depends on how many calls may wait already:
            # * Fewer than there are slots: a call then waits for at most one other call, which doubles its time. That
            #   is safe if calls end within a quarter of the timeout.
            # * At least as many: letting even more calls wait only pays for very short calls, which end within a
            #   twentieth of the timeout.
            early_within = self._timeout / (4 if self._may_wait < supply.slots else 20)
            step = 1 if self._now() - record.begun < early_within else -1
            may_wait = max(self._may_wait + step, 0)
            self._may_wait = min(may_wait, max(MIN_WINDOW, 2 * supply.room))
        if self._records[0] is not record:  # The result has to wait behind other results, so count its memory.
            # The items of a list stay in memory anyway. Skipping their estimate saves up to a millisecond.
            is_kept_anyway = type(self.sized) in (list, tuple)
            item_bytes = 0 if is_kept_anyway else estimated_bytes(record.item)
            self._resize(record, item_bytes + estimated_bytes(result))
            if self._is_ordered:
                record.is_ahead = True
                self._ahead += 1
                self._ahead_bytes += record.size
        return True

    def _resize(self, record: ItemRecord, size: int) -> None:
        """Set the memory for which an item counts, given the bytes of its data."""
        size += _ITEM_OVERHEAD
        self._bytes += size - record.size
        record.size = size
        self._usual_size = max(size, self._usual_size * 15 // 16)

    def fail(self, record: ItemRecord, error: Exception) -> None:
        """Store the error of an item, as its result or as the end of everything."""
        record.error = None
        record.begun = -math.inf  # Unlike a quick result, a quick failure must not let one more call wait for a slot.
        if self.is_result(error):
            record.peer = None
            self.finish(record, as_result(error))
        else:
            self.abort(_with_position(error, record))

    def abort(self, error: Exception | None = None) -> None:
        """Drop all results. The reader gets the error instead, unless there was an earlier error."""
        if not self.has_failed:
            self.has_failed = True
            self._error = error
            while self._records:
                self._records.pop().decode = None  # the function may refer to its record, which would be a cycle
            self.farm.close()

    def take(self) -> ItemRecord | None:
        """Remove and return the next item; None if it has no result yet, or if decoding its result ends everything."""
        records = self._records
        if not records or not records[0].is_done:
            return None
        record = records.popleft()
        self._held -= 1
        self._bytes -= record.size
        if record.is_ahead:
            self._ahead -= 1
            self._ahead_bytes -= record.size
        if record.decode is not None:
            try:
                record.result = record.decode(record.result)
            except Exception as error:  # noqa: BLE001 - the reader gets it
                if not self.is_result(error):
                    self.abort(_with_position(error, record))
                    return None
                record.result = as_result(error)
                record.peer = None
            finally:
                record.decode = None
        self.latest = record
        return record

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

    def is_result(self, error: BaseException) -> bool:
        """Return whether the reader gets the error of an item in place of its result."""
        return self._returns_errors and isinstance(error, RpcNetError)


def _running_bytes(record: ItemRecord) -> int:
    """Estimate the memory of an item and its request, which are assumed to have the same size."""
    request_bytes = 0 if callable(record.request) else len(record.request)
    return 2 * (request_bytes or estimated_bytes(record.item))


def _with_position(error: Exception, record: ItemRecord) -> Exception:
    """Return the error for the reader, with a note that says which item has caused it."""
    if isinstance(error, (StopIteration, StopAsyncIteration)):  # the reader would take it for the end of the results
        cause = error
        error = RuntimeError(f"the job raised {type(cause).__name__}")
        error.__cause__ = cause
    with suppress(AttributeError):  # its class may be frozen
        error.add_note(f"raised for the item at index {record.position} of scatter")
    return error


class LatestResult[T]:
    """A base of the iterators over a ``scatter``: their length, and the item and the worker of the latest result."""

    _window: ScatterWindow

    def __len__(self) -> int:
        """Return the number of items, for progress bars. Raises ``TypeError`` if they have no length."""
        if self._window.sized is None:
            raise TypeError("the items of this scatter have no len(): use list(results)")
        return self._window.farm.total or len(self._window.sized)

    def __bool__(self) -> bool:
        """Return True, like other iterators."""
        return True

    @property
    def item(self) -> T:
        """The item of the latest result.

        Raises:
            RuntimeError: no result has been read yet.
        """
        item: T = self._latest().item
        return item

    @property
    def worker(self) -> str:
        """The name of the node that returned the latest result, or its address; empty for an error or a function.

        Raises:
            RuntimeError: no result has been read yet.
        """
        peer = self._latest().peer
        return "" if peer is None else peer.name or peer.address

    def _latest(self) -> ItemRecord:
        if self._window.latest is None:
            raise RuntimeError("no result has been read yet")
        return self._window.latest
