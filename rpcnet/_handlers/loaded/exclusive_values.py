"""Keeps the values of a method with ``@loaded(exclusive=True)`` in one process, and saves them when they close.

The node decides which process may have a key (``_core/handover``). This cache *claims* a key before it loads the value,
*releases* the key after it has saved the value, and follows the node's *orders* in between.

An *entry* is the record of one key. It goes through these states::

    WAITING --room--> CLAIMED --Admit--> LOADING --> OPEN --> SAVING --> CLOSED, or WAITING if blocks are left
                                                      ^--fails--'

Each entry has a *line* of blocks, and only the first block runs. To close a value, a mark joins the line. For example,
another node asks for a key while the blocks 1 and 2 are in its line, and block 3 arrives after that::

    [1, 2, close, 3]     the blocks 1 and 2 run, the value is saved, and the key is claimed again for block 3

The rules of this file:

* A block or a save only begins during the node's *lease*, which is checked against the clock at the last moment. After
  a stall, the node first says which values are *lost*. A lost value is neither used nor saved.
* A save that raises leaves the value open, and is tried again. Meanwhile the blocks behind it use the value.
* An open value has no task and no thread. Each load and each save has a task of its own, which no caller can cancel.
* Any thread may begin and end a block, under the lock. Everything else happens in the thread of Trio.
"""

from __future__ import annotations

import enum
import inspect
import itertools
import logging
import math
import sys
import threading
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from functools import partial
from typing import Any, Protocol

import msgspec
import trio

from rpcnet._core.handover.messages import Admit, Discard, Drain, Key, Lease, Order, Recall, RecallAll, key_of
from rpcnet._handlers.errors import is_or_has
from rpcnet._handlers.running_batch import noted_for_batch, while_batch_is_blocked
from rpcnet._handlers.shedding import DEFAULT_QUEUE_TIMEOUT
from rpcnet._handlers.threads.limiter import ThreadLimiter
from rpcnet._middleware.middleware import sole_error
from rpcnet._net.rpc.incoming_call import IncomingCall
from rpcnet._services.keys import checked_key
from rpcnet._services.loaded import LoadedStatistics, Loader
from rpcnet._util.concurrency.threads import check_thread, in_asyncio_task, run_from_thread, run_with_portal
from rpcnet._util.context import inherited_deadline, served_call
from rpcnet._util.error_copies import copy_of_error
from rpcnet.errors import DeadlineExceeded, ResourceExhausted, Unavailable

log = logging.getLogger("rpcnet.rpc")
MAX_LINE = 500
"""How many blocks of one key may run or wait: half of the threads that may wait, and of a connection's calls."""
MAX_SAVING_TASKS = 1000
MAX_SAVING_THREADS = 64
"""How many saves of one method run concurrently, if the method is async or plain."""
_REVIEW_INTERVAL = 0.25
"""Seconds between two searches for values that are idle, or whose save is to be tried again."""
_LONGEST_BACKOFF = 1.0
_LOG_INTERVAL = 10.0
"""Seconds between two log records about failed saves."""


class Keeper(Protocol):
    """The node, as a cache sees it. Neither method waits, or calls the cache."""

    def claim(self, key: Key, claim: int) -> None:
        """Ask for a key. The node answers with ``Admit`` and the number of the claim."""

    def release(self, key: Key) -> None:
        """Give a key back, or withdraw a claim."""


class Owner(Protocol):
    """What all caches of a process share; see ``LoadedValues``."""

    token: trio.lowlevel.TrioToken
    thread: int
    now: Callable[[], float]
    lifetime_task: trio.lowlevel.Task
    lock: threading.RLock
    threads: ThreadLimiter
    queue_timeout: float | None

    def start_task(self, function: Callable[[], Awaitable[None]], name: str) -> None:
        """Start a task that belongs to no call."""

    def note_change(self) -> None:
        """Take note that a value was opened or closed."""


class State(enum.Enum):
    """The states of an entry. Each value says what a block waits for."""

    WAITING = "room among its max_items values"
    CLAIMED = "another process to hand the key over, or for the cluster to agree on its members"
    LOADING = "the load of the value"
    OPEN = "earlier blocks of the key"
    SAVING = "the save of the value"
    CLOSED = "nothing"


_OPEN = State.OPEN  # A member of an enum is slower to look up.


class _Entry(msgspec.Struct, eq=False):
    text: str
    """The key as a string."""
    key: Key
    argument: object
    """The key as the application has passed it."""
    start: Callable[[], Any]
    """Calls the loading method."""
    state: State = State.WAITING
    line: list[Block | None] = msgspec.field(default_factory=list)
    """The blocks in the order of their arrival. None is the mark at which the value is closed."""
    claim: int = 0
    value: Any = None
    used_at: float = 0.0
    is_lost: bool = False
    is_recalled: bool = False
    """Whether another process waits for the key."""
    backoff: float = 0.0
    """Seconds from the latest failed save to the next attempt."""
    loading: trio.CancelScope | None = None


class Block:
    """One use of a value, as a context manager for threads and for tasks."""

    __slots__ = ("_cache", "call", "entry", "error", "is_running", "key", "runner", "start", "woken")
    entry: _Entry

    def __init__(self, cache: ExclusiveCache, key: Any, start: Callable[[], Any]) -> None:
        self._cache = cache
        self.key = key[0]  # The method has one parameter.
        self.start = start
        self.call = served_call.get()
        self.runner: object = None
        """The task or the thread that has entered the block."""
        self.is_running = False
        self.woken: trio.Event | None = None
        self.error: BaseException | None = None
        """Why the block will never run."""

    def __enter__(self) -> Any:
        cache = self._cache
        self.runner = threading.get_ident()
        if not cache.join(self):
            try:
                run_from_thread(partial(cache.wait_for_thread, self, inherited_deadline()), cache.owner.token)
            except BaseException:
                cache.leave(self, in_trio=False)
                raise
        return self.entry.value

    def __exit__(self, *_: object) -> None:
        self._cache.leave(self, in_trio=False)
        self._check_not_lost()

    async def __aenter__(self) -> Any:
        cache = self._cache
        check_thread(cache.owner.thread)
        in_asyncio = in_asyncio_task()
        self.runner = sys.modules["asyncio"].current_task() if in_asyncio else trio.lowlevel.current_task()
        if not cache.join(self):
            wait = partial(cache.wait, self, inherited_deadline())
            try:
                await (_bridge().call(wait) if in_asyncio else wait())
            except BaseException:
                cache.leave(self, in_trio=not in_asyncio)
                raise
        return self.entry.value

    async def __aexit__(self, *_: object) -> None:
        self._cache.leave(self, in_trio=type(self.runner) is trio.lowlevel.Task)
        self._check_not_lost()

    def _check_not_lost(self) -> None:
        """Raise if the value was lost while the block ran, so that its changes are not acknowledged."""
        if self.error is not None and sys.exception() is None:
            raise copy_of_error(self.error, None)


class ExclusiveCache:
    """The values of one method of one service object, in one process.

    Args:
        name: of the service and the method, which is the same on all nodes.
        loader: the method.
        save: takes a key and its value; None if values are not saved.
        owner: runs the tasks.
        in_asyncio: whether async methods run under asyncio.
    """

    keeper: Keeper

    def __init__(
        self, name: str, loader: Loader, save: Callable[..., Any] | None, owner: Owner, *, in_asyncio: bool
    ) -> None:
        self.name = name
        self.owner = owner
        self.saves = save is not None
        self.lease_clock: Callable[[], float] = lambda: 0.0
        """Returns the time to which leases refer, in any thread. It is set together with ``keeper``."""
        self._loader = loader
        self._save = save
        self._in_asyncio = in_asyncio
        self._lock = owner.lock
        self._lease_until = -math.inf
        self._may_claim = False
        """Whether the node takes claims, which its first lease shows."""
        self._claims = itertools.count(1)
        self._ticking = trio.CancelScope()

        self._entries: dict[str, _Entry] = {}
        self._placed: dict[Key, _Entry] = {}
        """The entries that count towards ``max_items``, from ``CLAIMED`` to ``SAVING``."""
        # The next dicts are queues and ordered sets.
        self._waiting: OrderedDict[_Entry, None] = OrderedDict()
        self._idle: OrderedDict[_Entry, None] = OrderedDict()
        """The open values with an empty line, the least recently used first."""
        self._closing: dict[_Entry, None] = {}
        """The entries whose line has the mark."""
        self._to_save: OrderedDict[_Entry, None] = OrderedDict()
        """The entries whose mark is first in line, and which wait for a lease or for other saves."""
        self._retrying: dict[_Entry, float] = {}
        """The entries whose save has failed, each with the time of the next attempt."""
        self._awaiting_lease: dict[_Entry, None] = {}
        self._n_saving = 0

        self._closes_idle = loader.idle_timeout == 0
        """Whether a value is closed as soon as its line is empty."""
        self._refuses_blocks = False
        self._is_stopped = False
        self._logged_at = -math.inf
        self._hits = self._loads = self._failures = self._evictions = self._n_waiting = 0
        self._handovers = self._waits = self._failed_saves = self._lost = 0
        self._load_seconds = 0.0

    def statistics(self) -> LoadedStatistics:
        """Return the counters."""
        return LoadedStatistics(
            hits=self._hits,
            loads=self._loads,
            failures=self._failures,
            evictions=self._evictions,
            load_seconds=self._load_seconds,
            items=len(self._placed),
            waiting=self._n_waiting,
            handovers=self._handovers,
            waits=self._waits,
            failed_saves=self._failed_saves,
            lost=self._lost,
        )

    def begin_last_saves(self) -> bool:
        """Refuse further blocks, and save all values. Return False if it is too late for that."""
        if not self._is_stopped:
            self.take(Drain(is_final=True))
        return not self._is_stopped

    @property
    def has_work(self) -> bool:
        """Whether there are values that are still to be saved, or loads that have not ended."""
        if not self._is_stopped:
            return bool(self._placed)
        return any(entry.state is not _OPEN for entry in self._placed.values())

    # --- blocks

    def use(self, key: Any, start: Callable[[], Any]) -> Block:
        """Return the context manager of a block. ``start`` calls the loading method, if the value is not open."""
        return Block(self, key, start)

    use_async = use

    def join(self, block: Block) -> bool:
        """Put a block into the line of its key, in any thread. Return whether the block may run immediately."""
        text = block.key if type(block.key) is str else checked_key(block.key)
        with self._lock:
            if self._refuses_blocks:
                raise self._error_of_stop()
            entry = self._entries.get(text)
            if entry is None:
                entry = self._entries[text] = _Entry(text, key_of(text), block.key, block.start)
                self._waiting[entry] = None
            elif entry.line:
                self._check_line(entry, block)
            else:
                self._idle.pop(entry, None)
            entry.line.append(block)
            block.entry = entry
            if entry.state is _OPEN:
                self._hits += 1
            return self._try_to_begin(block)

    def _check_line(self, entry: _Entry, block: Block) -> None:
        first = entry.line[0]
        if first is not None and first.is_running and first.runner == block.runner and first.call is block.call:
            raise RuntimeError(f"{self.name}: this block is inside a block of the same key, and would wait forever")
        if len(entry.line) >= MAX_LINE:
            raise ResourceExhausted(f"{self.name}: {MAX_LINE} calls already wait for this key")

    def _try_to_begin(self, block: Block) -> bool:
        """Let a block run if it is first in line, and its value may be used. The caller has the lock."""
        entry = block.entry
        if entry.state is _OPEN and entry.line[0] is block and not entry.is_lost:
            block.is_running = self.lease_clock() <= self._lease_until
        return block.is_running

    def leave(self, block: Block, *, in_trio: bool) -> None:
        """Take a block out of its line, in any thread."""
        entry = block.entry
        with self._lock:
            if block.error is not None and not block.is_running:
                return  # `_refuse` has removed it.
            entry.line.remove(block)
            entry.used_at = self.owner.now()
            is_needed = entry.line or self._waiting or self._closes_idle or entry.is_lost or self._retrying
            if entry.state is _OPEN and not is_needed:
                self._idle[entry] = None
                return
        if in_trio:
            self._review(entry)
        else:
            with suppress(trio.RunFinishedError):  # The thread was abandoned.
                self.owner.token.run_sync_soon(self._review, entry)

    async def wait_for_thread(self, block: Block, deadline: float) -> None:
        """Wait in Trio on behalf of a handler in a thread, which may leave its share of ``max_threads`` to others."""
        check_thread(self.owner.thread)
        async with self.owner.threads.while_blocked(block.call, interleave=self._loader.interleave):
            await self.wait(block, deadline)

    async def wait(self, block: Block, deadline: float) -> None:
        """Wait until a block may run."""
        if trio.lowlevel.current_task() is self.owner.lifetime_task:
            raise RuntimeError(f"{self.name} is exclusive, and has no values before its node has started")
        self._waits += 1
        self._n_waiting += 1
        try:
            with trio.move_on_at(deadline):  # This is for tasks and threads that are not cancelled with their call.
                async with while_batch_is_blocked(block.call if self._loader.interleave else None):
                    await self._wait_in_line(block)
                return
        finally:
            self._n_waiting -= 1
        await trio.lowlevel.checkpoint()  # If the call is cancelled, the cancellation is raised here.
        raise DeadlineExceeded(f"the deadline passed while the call waited for {self.name}")

    async def _wait_in_line(self, block: Block) -> None:
        timeout = self.owner.queue_timeout or DEFAULT_QUEUE_TIMEOUT
        give_up_at = trio.current_time() + timeout
        while True:
            with self._lock:
                if block.error is not None:
                    error = copy_of_error(block.error, block.error.__traceback__)
                    raise noted_for_batch(block.call, (block.key,), error)
                if self._try_to_begin(block):
                    return
                block.woken = woken = trio.Event()
            if trio.current_time() >= give_up_at:
                if block.entry.state is not State.LOADING:
                    raise self._error_of_wait(block.entry, timeout)
                give_up_at += timeout  # As with any loaded value, only the caller's deadline limits a load.
            self._review(block.entry)
            with trio.move_on_at(give_up_at):
                await woken.wait()

    def _error_of_wait(self, entry: _Entry, timeout: float) -> Exception:
        waited = f"{self.name}: the call has waited {timeout:g} s (queue_timeout) for"
        if self.lease_clock() > self._lease_until:
            return Unavailable(f"{waited} its node, which is not writable, or has stalled and cannot reach its peers")
        return ResourceExhausted(f"{waited} {entry.state.value}")

    def _error_of_stop(self) -> Unavailable:
        return Unavailable(f"{self.name} is closed, because its node or its worker process stops")

    def _refuse(self, entry: _Entry, error: BaseException) -> None:
        """Take the waiting blocks out of a line, and let them raise an error."""
        for block in [block for block in entry.line if block is not None and not block.is_running]:
            entry.line.remove(block)
            block.error = error
            if block.woken is not None:
                block.woken.set()

    # --- what happens next

    def _review(self, *entries: _Entry) -> None:
        """Take the next step of some entries, and then of the entries that wait for room or for a save."""
        with self._lock:
            for entry in entries:
                self._advance(entry)
            self._evict()
            self._start_saves()
            while self._may_claim and self._waiting and len(self._placed) < self._loader.max_items:
                entry, _ = self._waiting.popitem(last=False)
                entry.state = State.CLAIMED
                entry.claim = next(self._claims)
                self._placed[entry.key] = entry
                self.keeper.claim(entry.key, entry.claim)

    def _advance(self, entry: _Entry) -> None:
        first = entry.line[0] if entry.line else None
        if entry.state in (State.WAITING, State.CLAIMED):
            if not entry.line:  # All blocks have given up.
                self._finish(entry)
        elif entry.state is not _OPEN or (first is not None and first.is_running):
            pass  # The end of the load, the save or the block brings the next step.
        elif entry.is_lost:
            self._finish(entry)
        elif not entry.line:
            self._rest(entry)
        elif first is None:
            self._queue_save(entry)
        elif self.lease_clock() > self._lease_until:
            self._awaiting_lease[entry] = None
        else:
            if self._lacking_room() > len(self._closing):
                self._close(entry)  # A line that is never empty must not keep other keys out.
            if first.woken is not None:
                first.woken.set()

    def _rest(self, entry: _Entry) -> None:
        """Handle an open value whose line is empty."""
        if entry in self._retrying:
            return
        if not self._closes_idle:
            self._idle[entry] = None
            return
        if self._loader.idle_timeout == 0:
            self._evictions += 1
        self._close(entry)

    def _lacking_room(self) -> int:
        """Return how many keys wait for room that is not free yet."""
        return len(self._waiting) + len(self._placed) - self._loader.max_items

    def _evict(self) -> None:
        """Close the least recently used values, until there will be room for all keys that wait."""
        while self._idle and self._lacking_room() > len(self._to_save) + self._n_saving:
            self._evictions += 1
            self._close(next(iter(self._idle)))

    def _close(self, entry: _Entry) -> None:
        """Have a value closed after the blocks that are in its line now."""
        if entry.state not in (State.LOADING, _OPEN) or entry in self._closing or entry in self._retrying:
            return
        self._idle.pop(entry, None)
        self._closing[entry] = None
        entry.line.append(None)
        if entry.state is _OPEN and len(entry.line) == 1:
            self._queue_save(entry)

    def _queue_save(self, entry: _Entry) -> None:
        if self._save is None:
            self._finish(entry)
            return
        self._to_save[entry] = None
        if entry.is_recalled:  # Calls wait for this save, so it goes ahead of the many saves of a drain.
            self._to_save.move_to_end(entry, last=False)

    def _unmark(self, entry: _Entry) -> None:
        if entry in self._closing:
            del self._closing[entry]
            entry.line.remove(None)

    def _finish(self, entry: _Entry) -> None:
        """Drop a value, and release its key. If blocks are left, the entry begins anew."""
        self._unmark(entry)
        for queue in (self._waiting, self._idle, self._to_save, self._awaiting_lease):
            queue.pop(entry, None)
        self._retrying.pop(entry, None)
        if self._placed.pop(entry.key, None) is not None:
            self.keeper.release(entry.key)
        if entry.is_recalled and not entry.is_lost:
            self._handovers += 1
        entry.value = None
        entry.is_lost = entry.is_recalled = False
        entry.backoff = 0.0
        if entry.line:
            entry.state = State.WAITING
            self._waiting[entry] = None
        else:
            entry.state = State.CLOSED
            del self._entries[entry.text]
        self.owner.note_change()

    async def run(self) -> None:
        """Close the values that have been idle for too long, and repeat failed saves, until :meth:`stop`."""
        with self._ticking:
            while True:
                await trio.sleep(_REVIEW_INTERVAL)
                now = self.owner.now()
                with self._lock:
                    while self._idle and now - next(iter(self._idle)).used_at >= self._loader.idle_timeout:
                        self._evictions += 1
                        self._close(next(iter(self._idle)))
                    self._review()  # This comes first, so that values which cannot be saved do not keep others open.
                    for entry in [entry for entry, retry_at in self._retrying.items() if retry_at <= now]:
                        del self._retrying[entry]
                        self._close(entry)
                    self._start_saves()

    # --- orders

    def take(self, order: Order) -> None:
        """Follow an order of the node."""
        with self._lock:
            if isinstance(order, Lease):
                self._lease_until = order.until
                awaiting = list(self._awaiting_lease)
                self._awaiting_lease.clear()
                for entry in awaiting:
                    self._advance(entry)
                if self._may_claim:
                    self._start_saves()
                    return
                self._may_claim = True
            elif isinstance(order, Admit):
                self._admit(order)
            elif isinstance(order, Recall):
                self._recall(order.key)
            elif isinstance(order, RecallAll):
                self._close_all()
            elif isinstance(order, Discard):
                entries = [self._placed[key] for key in order.keys if key in self._placed]
                self._lose(entries, "this node was declared failed, and other nodes may have opened their keys")
            elif isinstance(order, Drain):
                self._drain(is_final=order.is_final)
            else:
                self.stop()
            self._review()

    def _admit(self, order: Admit) -> None:
        entry = self._placed.get(order.key)
        if entry is not None and entry.claim == order.claim:  # Otherwise the claim has been withdrawn.
            entry.state = State.LOADING
            entry.loading = trio.CancelScope()
            self.owner.start_task(partial(self._load, entry, entry.loading), self.name)

    def _recall(self, key: Key) -> None:
        entry = self._placed.get(key)
        if entry is None or entry.state is State.CLAIMED:
            return  # The release of the key is on its way.
        entry.is_recalled = True
        self._close(entry)
        if entry in self._to_save:
            self._queue_save(entry)

    def _close_all(self) -> None:
        for entry in list(self._placed.values()):
            self._close(entry)

    def _drain(self, *, is_final: bool) -> None:
        self._closes_idle = True
        self._close_all()
        if not is_final:
            return
        self._refuses_blocks = True
        error = self._error_of_stop()
        for entry in list(self._entries.values()):
            self._refuse(entry, error)
            call = entry.line[0].call if entry.line and entry.line[0] is not None else None
            # Only a call whose handler has not ended has a scope. A background task may have outlived its call.
            if isinstance(call, IncomingCall) and call.scope is not None and not call.is_cancelled:
                # The call would be cut off anyway, but only when it is too late to save what earlier calls wrote.
                call.end_early(self._error_of_stop())
            self._advance(entry)

    def stop(self) -> None:
        """Refuse all blocks, cancel the loads, and give up the values that have not been saved."""
        with self._lock:
            self._is_stopped = self._refuses_blocks = True
            self._ticking.cancel()
            for entry in list(self._entries.values()):
                self._refuse(entry, self._error_of_stop())
                if entry.loading is not None:
                    entry.loading.cancel("the node stops")
                if entry.state in (State.WAITING, State.CLAIMED):
                    self._finish(entry)
            self._lose(list(self._placed.values()), "they were not saved within drain_timeout")

    def _lose(self, entries: Iterable[_Entry], reason: str) -> None:
        """Make sure that these values are neither used nor saved any more, and log that once."""
        n_values = 0
        for entry in entries:
            if entry.is_lost or entry.state is State.CLAIMED:
                continue
            entry.is_lost = True
            if entry.state is not State.LOADING:
                n_values += 1
            first = entry.line[0] if entry.line else None
            if first is not None and first.is_running and self.saves:
                first.error = Unavailable(f"{self.name} has lost the value while the call used it")
            self._advance(entry)
        if n_values and self.saves:
            self._lost += n_values
            log.error("%s loses the unsaved changes of %d values: %s", self.name, n_values, reason)

    # --- loading and saving

    async def _load(self, entry: _Entry, scope: trio.CancelScope) -> None:
        begun = trio.current_time()
        error: BaseException | None = None
        with scope:
            entry.value, error = await self._run(entry.start)
            error = error or self._loader.error_of_value(entry.value)
        self._load_seconds += trio.current_time() - begun
        with self._lock:
            entry.loading = None
            if error is None:
                self._loads += 1
                entry.state = _OPEN
                entry.used_at = self.owner.now()
                self.owner.note_change()
            else:
                self._failures += 1
                if not any(entry.line):  # No call is going to report the error.
                    log.error("%s failed to load", self.name, exc_info=error)
                self._refuse(entry, error)
                self._finish(entry)
            self._review(entry)

    def _start_saves(self) -> None:
        limit = MAX_SAVING_TASKS if self._loader.is_async else MAX_SAVING_THREADS
        while self._to_save and self._n_saving < limit and self.lease_clock() <= self._lease_until:
            entry, _ = self._to_save.popitem(last=False)
            entry.state = State.SAVING
            self._n_saving += 1
            self.owner.start_task(partial(self._save_and_finish, entry), self.name)

    def _begin_save(self, entry: _Entry) -> Any:
        """Call the saving method, in its own task or thread, unless the node has stalled since that was started."""
        if self._save is None or entry.is_lost or self.lease_clock() > self._lease_until:
            raise _NotNow
        return self._save(entry.argument, entry.value)

    async def _save_and_finish(self, entry: _Entry) -> None:
        _, error = await self._run(partial(self._begin_save, entry))
        with self._lock:
            self._n_saving -= 1
            entry.state = _OPEN
            if error is None or entry.is_lost:
                self._finish(entry)
            elif not isinstance(error, _NotNow):
                self._note_failed_save(entry, error)
                self._advance(entry)
                self._start_saves()
                return  # Evicting another value right now would run through all of them while the database is down.
            self._review(entry)

    def _note_failed_save(self, entry: _Entry, error: BaseException) -> None:
        now = self.owner.now()
        self._failed_saves += 1
        self._unmark(entry)
        entry.backoff = min(max(2 * entry.backoff, _REVIEW_INTERVAL), _LONGEST_BACKOFF)
        self._retrying[entry] = now + entry.backoff
        if now >= self._logged_at + _LOG_INTERVAL:
            self._logged_at = now
            log.error("%s failed to save a value, which stays open until a save succeeds", self.name, exc_info=error)

    async def _run(self, start: Callable[[], Any]) -> tuple[Any, BaseException | None]:
        """Run a method of the application in a thread, in asyncio or in this task. Return its result and its error."""
        try:
            if not self._loader.is_async:
                return await run_with_portal(lambda _: _call_plain(start)), None
            if not self._in_asyncio:
                return await start(), None
            from rpcnet._asyncio.host import run_in_host  # noqa: PLC0415 - Trio programs do not import asyncio

            return await run_in_host(_bridge(), partial(_call_async, start)), None
        except BaseException as error:  # A method may raise anything.
            if is_or_has(error, (KeyboardInterrupt, GeneratorExit, trio.Cancelled)):
                raise
            return None, sole_error(error)


class _NotNow(Exception):
    """The lease has run out before a save could begin."""


def _call_plain(start: Callable[[], Any]) -> Any:
    result = start()
    if inspect.iscoroutine(result):  # Otherwise the value would count as saved, although nothing has run.
        result.close()
        raise TypeError("a plain method of @loaded(exclusive=True) has returned a coroutine; write it with async def")
    return result


async def _call_async(start: Callable[[], Any]) -> Any:
    return await start()


def _bridge() -> Any:
    """Return the bridge through which asyncio and Trio run functions for each other."""
    from rpcnet._asyncio.guest import bridge_here  # noqa: PLC0415 - Trio programs do not import asyncio

    return bridge_here()
