"""Caches the values of methods with ``@loaded``, such as models, while a node serves their objects.

Each such method has a :class:`ValueCache`, with one value for each key. ``loaded_entries.py`` has the records.

For example, a cache has ``max_items=1``, and the model A is in use when a call asks for the model B::

    B waits, because A has the only place
    A is paused: its current uses go on, but new uses of A wait behind B
    the last use of A ends; A is closed, and its place is freed
    B gets the place, and is loaded

Terms:

* A *use* is a ``with`` block in which a handler uses a value, or waits for it. A value in use is never evicted.
* A cache has ``max_items`` *places*. A value occupies one from the start of its load until it is freed.
* A value whose uses overlap would never become unused. To make room, it is *paused*: new uses wait until it has been
  closed and loaded again, or until the pause is given up and the value *resumes*.
* A busy value is not paused during its *quantum*, which begins when the value is opened or resumed. Nor is it paused
  while one of its uses is *stuck*, which means that the use has taken twice as long as any earlier use.
* The load of one value may use another value and keep it open. When that load has ended, the first value is a *holder*
  of the second. A use is *active* unless it is the use of a holder, which does not end by itself.

An *entry* is the record of one value. It goes through these states::

    state      entered in    stored in    what marks the entry
    waiting    _claim        _waiting
    loading    _review       _placed      the event `placed` is set, and the task `_keep` starts
    open       _stay_open    _placed      `is_open`; the event `settled` is set
    paused     _pause        _placed      still `is_open`; `paused_for` is not empty, until the value resumes
    ending     _end          _placed      `is_ending` instead of `is_open`; counted in `_n_ending`
    closed     _keep         neither      `is_closed`

An entry whose load fails goes from loading straight to ending. If an entry will never be open, ``_refuse`` sets both
events to wake its uses. So an entry is *settled* once it is known whether its uses get a value or an error.

While a value is paused or ending, new uses of its key join a second entry, which is waiting.

The rules of this file:

* Each value has a task of its own, which opens it, waits, and closes it. So no caller can cancel a load, and a
  generator may keep a nursery open. A plain method does all that in one thread, an asyncio method in one asyncio task.
* Keys get places in the order of their arrival. A key without a place is forgotten when its last caller gives up.
* To make room, unused values are closed first. If that is not enough, ``loaded_entries.py`` chooses values to pause.
* Any thread may begin and end a use, under the lock. Everything else happens in the thread of Trio.
* Values can be used while their service is being entered and left. But the unused values are closed before the service
  is left, because they may need what the service has opened.
* Closing a value may take any time, but waiting for an abandoned handler must not. So once the services have been left,
  a value that such a handler still uses is *given up*: its task is cancelled.
"""

from __future__ import annotations

import logging
import math
import threading
from collections import OrderedDict
from collections.abc import AsyncGenerator, Awaitable, Callable, Generator, Hashable
from contextlib import asynccontextmanager, contextmanager, suppress
from contextvars import Context, ContextVar, copy_context
from functools import partial
from typing import TYPE_CHECKING, Any

import trio

from rpcnet._core.handover import STORED_PREFIX
from rpcnet._handlers.abandoning import CLEANUP_TIMEOUT
from rpcnet._handlers.errors import is_or_has
from rpcnet._handlers.running_batch import noted_for_batch, while_batch_is_blocked
from rpcnet._handlers.threads.limiter import ThreadLimiter
from rpcnet._middleware.middleware import sole_error
from rpcnet._services.loaded import (
    HAS_STORED,
    Cache,
    LoadedStatistics,
    Loader,
    exclusive_methods_of,
    loaders_of,
    served_caches,
)
from rpcnet._util.app_context import app_context
from rpcnet._util.concurrency.threads import (
    Portal,
    check_thread,
    in_asyncio_task,
    run_from_thread,
    run_with_portal,
)
from rpcnet._util.context import inherited_deadline, own_node, served_call
from rpcnet._util.error_copies import copy_of_error
from rpcnet._util.lost_work import note_lost_work
from rpcnet.config import RpcConfig
from rpcnet.errors import DeadlineExceeded, ResourceExhausted, StatusError, Unavailable
from rpcnet.services import ServiceDefinition

from .loaded_entries import Entry, Use, choose_to_pause
from .reloads import Reloads
from .value_collector import SLOW_LOAD, ValueCollector, may_have_cycle

if TYPE_CHECKING:
    from rpcnet._handlers.stored.tables import StoredValues

    from .lines import KeyLines

log = logging.getLogger("rpcnet.rpc")
_REVIEW_INTERVAL = 0.1
"""Seconds between two reviews of the places, while keys are waiting for one."""
_own_entry: ContextVar[Entry | None] = ContextVar("rpcnet loaded value", default=None)
"""The value that the current task or thread opens and closes."""


class ValueCache:
    """The values of one method of one service object.

    Args:
        name: of the service and the method.
        loader: the method.
        owner: runs the tasks.
        in_asyncio: whether the method runs under asyncio.
    """

    def __init__(self, name: str, loader: Loader, owner: LoadedValues, *, in_asyncio: bool) -> None:
        self.name = name
        self._loader = loader
        self._owner = owner
        self._in_asyncio = in_asyncio
        self._lock = owner.lock
        self._waiting: dict[Hashable, Entry] = {}
        """The entries that wait for a place, by key."""
        self._placed: OrderedDict[Hashable, Entry] = OrderedDict()
        """The entries that have a place, by key. The least recently used comes first."""
        self.paused: list[Entry] = []
        """The values that are paused to make room here. That includes their holders, also in other caches."""
        self._reloads = Reloads(name, loader.max_items)
        """Notices *thrashing*: keys that evict each other, and so are loaded again and again."""
        self._reviewing: trio.CancelScope | None = None
        """Cancels the task of :meth:`_keep_reviewing`; None while that task does not run."""
        self._n_ending = 0
        """How many placed values are being closed, so that their places will soon be free."""
        self._last_lacking = 0
        """How many places were lacking when the values to pause were last chosen."""
        self._hits = self._loads = self._failures = self._evictions = 0
        self._load_seconds = 0.0
        self._may_have_remains = False
        """Set when a slow load has crashed, because it may have left half a model with reference cycles."""
        self._is_stopping = False

    def statistics(self) -> LoadedStatistics:
        """Return the counters."""
        with self._lock:
            entries = [*self._waiting.values(), *self._placed.values()]
            waiting = sum(len(entry.uses) for entry in entries if not entry.settled.is_set())
        counts = self._hits, self._loads, self._failures, self._evictions
        return LoadedStatistics(*counts, self._load_seconds, len(self._placed), waiting)

    def room_seconds(self) -> float | None:
        """Return the longest time, in seconds, for which any value has now been unused.

        The result is infinity if a place is free, and None if all values are in use.
        """
        with self._lock:
            if len(self._placed) < self._loader.max_items:
                return math.inf
            # A value also counts as unused if only its holders use it, and they are unused too.
            unused = [entry for entry in list(self._placed.values()) if entry.is_open and not entry.active_uses()]
            # Such a value has been unused since the latest use of the value itself or of any holder.
            used_at = [max(member.used_at for member in entry.with_holders()) for entry in unused]
        return self._owner.now() - min(used_at) if used_at else None

    # --- using a value

    @contextmanager
    def use(self, key: Hashable, start: Callable[[], Any]) -> Generator[Any]:
        """Use the value of a key in a thread. ``start`` calls the loading method, if the value is not cached."""
        use = self._claim(key, start)
        try:
            # This wait may move the use to another entry (see `resume`), so `use.entry` is read again below.
            if not use.entry.is_open:
                run_from_thread(partial(self._wait_for_thread, use, inherited_deadline()), self._owner.token)
            yield _value_of(use.entry)
        finally:
            self._release(use)

    @asynccontextmanager
    async def use_async(self, key: Hashable, start: Callable[[], Any]) -> AsyncGenerator[Any]:
        """Use a value in a task of Trio or asyncio."""
        check_thread(self._owner.thread)
        use = self._claim(key, start)
        try:
            if not use.entry.is_open:
                wait = partial(self._wait, use, inherited_deadline())
                await (_bridge().call(wait) if in_asyncio_task() else wait())
            yield _value_of(use.entry)
        finally:
            self._release(use)

    def _claim(self, key: Hashable, start: Callable[[], Any]) -> Use:
        """Begin a use of a key's value. If that value cannot be used now, the use joins an entry that waits."""
        call = served_call.get()
        # If the load of a value of this node makes the use, that value may become a holder. The use then records it.
        loading = _own_entry.get()
        if loading is not None:
            is_loading_here = not loading.settled.is_set() and loading.cache in self._owner.caches
            if not is_loading_here:
                loading = None
        with self._lock:
            entry = self._placed.get(key)
            # The use must wait if the key has no place, if its value is being closed, or if its value is paused.
            # But code that the pause itself is waiting for may go on, since it would otherwise deadlock.
            if entry is None or entry.is_ending or (entry.paused_for and not self._is_awaited(call)):
                entry = self._waiting.setdefault(key, Entry(self, key, start))
            use = Use(entry, call, loading, self._owner.now())
            entry.uses[use] = None  # `uses` is a dict that serves as an ordered set.
            if entry.is_open:
                self._hits += 1
            return use

    def _is_awaited(self, call: object) -> bool:
        """Return whether the current call or load already uses a paused value, so that the pause is waiting for it.

        Such code may begin new uses of paused values. For example, a call uses A, and A is then paused. If the call now
        begins a second, nested use of A and had to wait, its first use would never end, and so neither would the pause.
        """
        own_entry = _own_entry.get()
        uses = (use for cache in self._owner.caches for entry in cache.paused for use in list(entry.uses))
        return any(
            (call is not None and use.call is call) or (own_entry is not None and use.loading is own_entry)
            for use in uses
        )

    def _release(self, use: Use) -> None:
        """End a use, in any thread. If it was the last use of its value, tell the thread of Trio."""
        with self._lock:
            entry = use.entry
            del entry.uses[use]
            is_unused = not entry.uses
            if entry.is_open:
                self._placed.move_to_end(entry.key)
                entry.used_at = self._owner.now()
                # Update `longest_use`, the measure for stuck uses. The use of a holder is left out, because it lasts as
                # long as the holder is open.
                if use.holder is None:
                    # Only the time within the current quantum counts, so that a stuck use does not prolong the next
                    # pause.
                    seconds_in_quantum = entry.used_at - max(use.begun, entry.quantum_begun)
                    entry.longest_use = max(entry.longest_use, seconds_in_quantum)
            entry.drop_reported_error()  # The last use of a failed load frees the error and its traceback.
        if is_unused:
            with suppress(trio.RunFinishedError):  # the thread was abandoned
                self._owner.token.run_sync_soon(self._on_unused, entry)

    def _on_unused(self, entry: Entry) -> None:
        """In the thread of Trio, react to a value that has lost its last use: it may now have to make room."""
        entry.changed.set()  # its task starts the idle timeout
        self._review()
        if entry.paused_for:  # The review may have left the value open, because another cache has paused it.
            self.evict(entry)

    async def _wait_for_thread(self, use: Use, deadline: float) -> None:
        """Wait in Trio on behalf of a handler in a thread.

        Another call may take the handler's share of ``max_threads`` meanwhile: always with the option ``interleave`` of
        ``@loaded``, and otherwise only if many threads are blocked.
        """
        check_thread(self._owner.thread)
        async with self._owner.threads.while_blocked(use.call, interleave=self._loader.interleave):
            await self._wait(use, deadline)

    async def _wait(self, use: Use, deadline: float) -> None:
        """Wait for a value. If the use belongs to a batch, ``interleave`` lets other batches run meanwhile."""
        async with while_batch_is_blocked(use.call if self._loader.interleave else None):
            await self._wait_until_settled(use, deadline)

    async def _wait_until_settled(self, use: Use, deadline: float) -> None:
        """Wait for a place, within ``queue_timeout``, and then for the end of the load."""
        self._review()
        entry = use.entry
        timeout = self._owner.config.queue_timeout
        with trio.move_on_at(deadline):  # for tasks and threads that are not cancelled with their call
            with trio.move_on_after(math.inf if timeout is None else timeout):
                await entry.placed.wait()
            if not entry.placed.is_set():
                full = f"all {self._loader.max_items} values (max_items) are in use"
                raise ResourceExhausted(f"{self.name} got no room within {timeout:g} s (queue_timeout): {full}")
            await entry.settled.wait()
        if not entry.settled.is_set():
            await trio.lowlevel.checkpoint()  # if the call is cancelled, the cancellation is raised here
            raise DeadlineExceeded(f"the deadline passed while the call waited for {self.name}")

    # --- places

    def _review(self, *, must_choose_again: bool = False) -> None:
        """*Review* the places: give the free ones to waiting keys, and make room for the other keys.

        Args:
            must_choose_again: choose the values to pause again, even if as many places are lacking as before.
        """
        with self._lock:
            # 1. Drop the keys that no caller waits for any more, and give the free places to the others. A key whose
            # old value is still placed keeps waiting until that value has been closed or resumed.
            for key, entry in list(self._waiting.items()):
                if self._is_stopping or not entry.uses:
                    del self._waiting[key]
                    self._refuse(entry)
                elif len(self._placed) < self._loader.max_items and key not in self._placed:
                    self._placed[key] = self._waiting.pop(key)
                    entry.placed.set()
                    self._owner.start_task(partial(self._keep, entry), self.name)

            # 2. Count the places that are lacking. A key that only waits because its own open value is paused needs no
            # further place. Any other waiting key needs one, and each value that is being closed will free one. So a
            # key that waits for its own old value to be closed adds nothing, and no other value is closed for it.
            needed = sum(not self._is_open(key) for key in self._waiting)
            lacking = needed - self._n_ending  # This is negative if more places will be freed than are needed.

            # 3. Close unused values while places are lacking. A node that stops closes all unused values.
            if lacking > 0 or self._is_stopping:
                for entry in list(self._placed.values()):
                    if (lacking > 0 or self._is_stopping) and self.evict(entry):
                        lacking -= 1

            # 4. Pause one busy value for each place that is still lacking, and resume the other paused values. The
            # choice reads all uses, so it is not repeated at every review.
            if must_choose_again or max(lacking, 0) != self._last_lacking:
                self._last_lacking = max(lacking, 0)
                self._pause(choose_to_pause(list(self._placed.values()), self._last_lacking, self._owner.now()))

        # 5. Keep reviewing for as long as places are lacking.
        if lacking > 0 and self._reviewing is None:
            self._reviewing = trio.CancelScope()
            self._owner.start_task(partial(self._keep_reviewing, self._reviewing), self.name)
        elif lacking <= 0 and self._reviewing is not None:
            self._reviewing.cancel()
            self._reviewing = None

    def _is_open(self, key: Hashable) -> bool:
        return key in self._placed and self._placed[key].is_open

    async def _keep_reviewing(self, scope: trio.CancelScope) -> None:
        """Review regularly while keys lack a place, because the choice of the values to pause depends on the time."""
        with scope:
            while True:
                await trio.sleep(_REVIEW_INTERVAL)
                self._review(must_choose_again=True)

    def _pause(self, entries: list[Entry]) -> None:
        """Pause these values, and close those that are unused. Resume the values that are no longer to be paused."""
        before = self.paused
        self.paused = entries
        # `paused_for` has the caches that need the value closed. Another cache may have paused the same value, as a
        # holder of one of its own values. So a value only resumes when no cache is left in that set.
        for entry in before:
            entry.paused_for.discard(self)
        for entry in entries:
            entry.paused_for.add(self)
            entry.cache.evict(entry)
        for entry in before:
            if entry.is_open and not entry.paused_for:
                entry.cache.resume(entry)

    def resume(self, entry: Entry) -> None:
        """End the pause of an open value, and give it the uses that have waited in the key's second entry."""
        entry.quantum_begun = self._owner.now()
        if (waiting := self._waiting.pop(entry.key, None)) is not None:
            while waiting.uses:
                use, _ = waiting.uses.popitem()
                use.entry = entry
                use.begun = entry.quantum_begun
                entry.uses[use] = None
                self._hits += 1
            # Wake the moved uses, which still wait for the events of the second entry.
            waiting.placed.set()
            waiting.settled.set()

    def evict(self, entry: Entry) -> bool:
        """Let the task of an open value close it, unless it is in use. Return whether it will be closed."""
        with self._lock:
            if not entry.is_open or entry.uses:
                return False
            if not self._is_stopping:
                self._evictions += 1
            # If a place is free or no key waits, this eviction makes no room for another key, and is not thrashing.
            if len(self._placed) < self._loader.max_items or not self._waiting:
                self._reloads.forget(entry.key)
            self._end(entry)
        return True

    def _end(self, entry: Entry) -> None:
        """Mark a placed entry as ending, once, and wake its task, which closes the value."""
        with self._lock:
            if not entry.is_ending:
                self._n_ending += 1
            entry.is_open = False
            entry.is_ending = True
        entry.changed.set()

    def _refuse(self, entry: Entry) -> None:
        """Wake the uses that still wait for an entry, which will never be open. They get its error."""
        if not entry.settled.is_set():
            entry.error = entry.error or Unavailable(f"{self.name} was not loaded, because its node stops")
            entry.placed.set()
            entry.settled.set()

    def stop(self) -> None:
        """Cancel the loads, start no more, and close each value as soon as it is unused."""
        self._is_stopping = True
        with self._lock:
            for entry in self._placed.values():
                if not entry.settled.is_set():
                    entry.scope.cancel("the node stops")
        self._review()

    def used_by_calls(self) -> list[Entry]:
        """Return the open values that calls use, directly or through holders."""
        with self._lock:
            entries = [entry for entry in self._placed.values() if entry.is_open]
            return [entry for entry in entries if any(use.call is not None for use in entry.active_uses())]

    @property
    def closes_values(self) -> bool:
        """Whether the loading method has code that closes a value."""
        return self._loader.is_generator

    @property
    def has_unused(self) -> bool:
        """Whether a value that is not in use has a place."""
        with self._lock:
            return any(not entry.uses for entry in self._placed.values())

    # --- the task of a value

    async def _keep(self, entry: Entry) -> None:
        """Be the task of one value: load it, keep it open, close it, and free its place."""
        begun = trio.current_time()
        _own_entry.set(entry)
        try:
            with entry.scope:
                if self._may_have_remains:  # Free the remains of the crashed load before the next load begins.
                    self._may_have_remains = False
                    await self._owner.collector.collect(SLOW_LOAD)  # This argument forces a collection.
                    begun = trio.current_time()
                self._owner.on_load(entry)  # This reports that the load begins.
                await self._open_and_close(entry, partial(self._stay_open, entry, begun))
                if entry.needs_collection:
                    await self._owner.collector.collect(entry.load_seconds)
        except BaseException as error:  # a method may raise anything
            if is_or_has(error, (KeyboardInterrupt, GeneratorExit, trio.Cancelled)):
                raise
            self._note_error(entry, error)
        finally:
            # Count a failed load, and then free the place in any case.
            if entry.error is not None:
                self._failures += 1
                seconds = trio.current_time() - begun
                self._load_seconds += seconds
                if seconds >= SLOW_LOAD and not isinstance(entry.error, StatusError):
                    self._may_have_remains = True
                if not entry.uses:  # no call is going to report it
                    log.error("%s failed to load", self.name, exc_info=entry.error)
            with self._lock:
                self._end(entry)  # After a failed load, the entry is not yet counted in `_n_ending`.
                del self._placed[entry.key]
                self._n_ending -= 1
                entry.is_closed = True
            self._refuse(entry)  # If the load has failed or was cancelled, its callers are still waiting.
            entry.drop_reported_error()
            self._review()
            self._owner.note_change()

    def _note_error(self, entry: Entry, error: BaseException) -> None:
        """Store an error of the load for the waiting calls, or log it if the value was open already.

        The thread or task that runs the loading method catches that method's errors, and calls this function itself.
        If such an error propagated into Trio, it would become part of a reference cycle. :meth:`_keep` calls this
        function for all other errors.
        """
        if entry.settled.is_set():
            log.error("%s failed after its value was open", self.name, exc_info=error)
        else:
            entry.error = sole_error(error)
            entry.traceback = entry.error.__traceback__

    async def _open_and_close(self, entry: Entry, stay_open: Callable[[], Awaitable[None]]) -> None:
        """Load a value, await ``stay_open``, and close the value.

        ``stay_open`` always runs in Trio. Where the loading method runs depends on its kind:

        * A plain function runs in a thread, which ends as soon as the function has returned the value.
        * A plain generator runs in a thread, which blocks during ``stay_open``, and then closes the generator.
        * An async method runs in the current task, or in an asyncio task if its service uses asyncio.
        """
        loader = self._loader

        async def in_task(stay: Callable[[], Awaitable[None]]) -> None:
            try:
                async with loader.manager(entry.start) as entry.value:
                    await stay()
            except Exception as error:  # noqa: BLE001 - a method may raise anything
                self._note_error(entry, error)

        def in_thread(portal: Portal) -> None:
            # `portal` lets this thread run functions in Trio.
            try:
                if loader.is_generator:
                    run_generator(portal)
                else:
                    entry.value = entry.start()
            except Exception as error:  # noqa: BLE001 - a method may raise anything
                self._note_error(entry, error)

        def run_generator(portal: Portal) -> None:
            manager = loader.manager(entry.start)
            entry.value = manager.__enter__()
            # A handler's thread may outlive its node, and go on using the value. For that case, the entry keeps the
            # generator alive, so that the garbage collector does not close it.
            entry.abandoned = manager
            try:
                portal.run(stay_open)  # This thread blocks until the value is to be closed.
            finally:
                # Normally, no use is left. Otherwise the generator stays open for the threads that outlive the node.
                if not entry.uses:
                    entry.abandoned = None
                    manager.__exit__(None, None, None)

        if not loader.is_async:
            await run_with_portal(in_thread)
            # A plain function has nothing to close, so its thread has ended, and this task keeps the value open.
            if not loader.is_generator and entry.error is None:
                await stay_open()
        elif self._in_asyncio:
            from rpcnet._asyncio.host import run_in_host  # noqa: PLC0415 - Trio programs do not import asyncio

            bridge = _bridge()
            # The method runs in an asyncio task, which crosses back into Trio to await `stay_open`. The lambda ignores
            # the bridge's record of that crossing.
            stay_in_trio = partial(bridge.run, lambda _: stay_open())
            await run_in_host(bridge, partial(in_task, stay_in_trio))
        else:
            await in_task(stay_open)

    async def _stay_open(self, entry: Entry, begun: float) -> None:
        """Give a loaded value to its callers, and return when it is to be closed. ``begun`` is when its load began."""
        self._loads += 1
        entry.load_seconds = trio.current_time() - begun
        self._load_seconds += entry.load_seconds
        with self._lock:
            entry.is_open = True
            entry.quantum_begun = entry.used_at = self._owner.now()
            for use in list(entry.uses):
                use.begun = entry.quantum_begun
        self._owner.on_load(entry)  # This second call reports that the value is open.
        # `interval` is None, unless this key is loaded again and again because keys evict each other.
        interval = self._reloads.note_load(entry.key, entry.load_seconds, entry.quantum_begun)
        if interval is not None and self._owner.on_thrashing is not None:
            self._owner.on_thrashing(entry, interval)
        entry.settled.set()
        self._review()
        self._owner.note_change()

        # Sleep until the value is evicted, or has been unused for `idle_timeout`.
        try:
            while entry.is_open:
                entry.changed = trio.Event()
                with trio.move_on_after(math.inf if entry.uses else self._loader.idle_timeout):
                    await entry.changed.wait()
                if not entry.changed.is_set():  # The idle timeout has passed.
                    self.evict(entry)  # This ends the loop, unless a new use has begun meanwhile.
        finally:
            self._end(entry)
            if not entry.uses:
                entry.needs_collection = not self._is_stopping and may_have_cycle(entry.value)
                entry.value = None  # a traceback may still refer to the entry


def _value_of(entry: Entry) -> Any:
    """Return the value of a settled entry, or raise a copy of the error of its load, which many calls may get."""
    if entry.error is not None:
        raise noted_for_batch(served_call.get(), entry.key, copy_of_error(entry.error, entry.traceback))
    return entry.value


def _bridge() -> Any:
    """Return the bridge through which asyncio and Trio run functions for each other."""
    from rpcnet._asyncio.guest import bridge_here  # noqa: PLC0415 - Trio programs do not import asyncio

    return bridge_here()


class LoadedValues:
    """The caches and the stored values of all service objects of a node or a worker process.

    Args:
        config: says for how long a call may wait.
        threads: limits the threads of the plain ``def`` handlers.
        name_of_method: returns the full name of the method with a number.
    """

    # `running` sets these attributes. The first two identify the run of Trio and its thread.
    token: trio.lowlevel.TrioToken
    thread: int
    now: Callable[[], float]
    """Returns the time of Trio, in any thread."""
    _nursery: trio.Nursery
    _context: Context

    def __init__(self, config: RpcConfig, threads: ThreadLimiter, name_of_method: Callable[[int], str]) -> None:
        self.config = config
        self.name_of_method = name_of_method
        self.threads = threads
        self.lock = threading.RLock()  # the garbage collector may end a use at any moment
        self.collector = ValueCollector()
        self.on_change: Callable[[], object] | None = None
        """Called when a value was opened or closed."""
        self.on_thrashing: Callable[[Entry, float], object] | None = None
        """Called with a value that is loaded again and again, and the seconds since its previous load."""
        self.on_load: Callable[[Entry], object] = lambda _: None
        """Called when the load of a value begins, and again when it is open."""
        self._by_object: dict[int, dict[Loader, Cache]] = {}
        """The caches of each service object, by the ``id()`` of that object."""
        self.caches: list[ValueCache] = []
        self.lines: dict[str, KeyLines] = {}
        """The lines of exclusive and stored values, by the name under which nodes hand their keys over."""
        self.stored: StoredValues | None = None
        """None unless a service has a method with ``@stored``."""
        self.writing_blocks: dict[tuple[object, object], Any] = {}
        """The blocks that write their values, by the task or thread that is inside them; see ``nesting.py``."""
        self._changes = trio.lowlevel.ParkingLot()
        """Where :meth:`closing_unused` waits for a value to be opened or closed."""

    def __bool__(self) -> bool:
        """Return whether there are any caches or stored values."""
        return bool(self._by_object or self.lines)

    def add(self, service: object, definition: ServiceDefinition) -> bool:
        """Create the caches of a service object; return whether they need an asyncio loop."""
        caches: dict[Loader, Cache] = {}
        for loader, name in loaders_of(type(service)).items():
            if not loader.is_exclusive:
                cache = ValueCache(f"{definition.name}.{name}", loader, self, in_asyncio=definition.asyncio)
                self.caches.append(cache)
                caches[loader] = cache
        for loader, name in exclusive_methods_of(type(service), definition.name).items():
            caches[loader] = self._add_exclusive(name, loader, service, definition)
        if caches:
            self._by_object[id(service)] = caches
        has_alarm = any(method.schedule and method.schedule.alarm for method in definition.periodic.values())
        if has_alarm or hasattr(type(service), HAS_STORED):
            self._add_stored(service, definition)
        return definition.asyncio and any(loader.is_async for loader in caches)

    def _add_exclusive(self, name: str, loader: Loader, service: object, definition: ServiceDefinition) -> Cache:
        from .exclusive_values import ExclusiveCache  # noqa: PLC0415 - most programs have no exclusive values

        self.threads.services_with_lines.add(definition.name)
        cache = ExclusiveCache(name, loader, loader.saver_of(service), self, in_asyncio=definition.asyncio)
        self.lines[name] = cache
        return cache

    def _add_stored(self, service: object, definition: ServiceDefinition) -> None:
        from rpcnet._handlers.stored.tables import StoredValues  # noqa: PLC0415 - most programs have no stored values

        stored = self.stored or StoredValues(self)
        for table in stored.add(service, definition):
            self.stored = stored
            self.threads.services_with_lines.add(definition.name)
            self.lines[STORED_PREFIX + table.name] = table.lines

    def statistics(self) -> dict[str, LoadedStatistics]:
        """Return the counters by method."""
        shared = {cache.name: cache.statistics() for cache in self.caches}
        return shared | {lines.name: lines.statistics() for lines in self.lines.values()}

    def start_task(self, function: Callable[[], Awaitable[None]], name: str) -> None:
        """Start the task of a value. It sees the variables that the application has set, and none of any call."""
        context = self._context.copy()
        # `_context` is from the start of `running`. `app_context` has the variables that the application has set.
        if (app_variables := context.get(app_context)) is not None:
            context.run(app_variables.apply)
        context.run(lambda: self._nursery.start_soon(function, name=name))

    def note_change(self) -> None:
        """Take note that a value was opened or closed."""
        self._changes.unpark_all()
        if self.on_change is not None:
            self.on_change()

    @asynccontextmanager
    async def running(self) -> AsyncGenerator[None]:
        """Keep values for the duration of a block, and close the last ones at its end."""
        self.token = trio.lowlevel.current_trio_token()
        self.thread = threading.get_ident()
        self.now = trio.lowlevel.current_clock().current_time
        node = own_node.get()
        failure = None
        try:
            async with trio.open_nursery() as nursery:
                self._nursery = nursery
                self._context = copy_context()
                # Register the caches where the `@loaded` methods look for them. Several nodes may serve one object.
                for identity, caches in self._by_object.items():
                    served_caches.setdefault(identity, {})[node] = caches
                for lines in self.lines.values():
                    self.start_task(lines.close_idle_keys, lines.name)
                try:
                    yield
                except Exception as error:  # noqa: BLE001 - raised again below, without a group
                    failure = error
                finally:
                    self._stop()
                await self._give_up_used_values()
        finally:
            for identity in self._by_object:
                del served_caches[identity][node]
                if not served_caches[identity]:
                    del served_caches[identity]
        if failure is not None:
            raise failure

    async def _give_up_used_values(self) -> None:
        """Stop waiting for the handlers that have outlived the services. A checkpoint only if it waits."""
        closing = [cache for cache in self.caches if cache.closes_values]
        with trio.move_on_after(CLEANUP_TIMEOUT):
            while any(cache.used_by_calls() for cache in closing):
                await self._changes.park()
        for cache in self.caches:
            for entry in cache.used_by_calls():
                if cache.closes_values:
                    log.error("a value of %s is not closed, because an abandoned handler still uses it", cache.name)
                    note_lost_work()
                entry.scope.cancel("the node stops")

    @asynccontextmanager
    async def closing_unused(self) -> AsyncGenerator[None]:
        """At the end of a block, stop loading, and wait until the values that are not in use are closed."""
        try:
            yield
        finally:
            self._stop()
            while any(cache.has_unused for cache in self.caches):
                await self._changes.park()
            await self.wait_for_writes()

    async def wait_for_writes(self) -> None:
        """After the lines have stopped, wait for the saves and commits under way. A checkpoint only if it waits."""
        while any(lines.has_work for lines in self.lines.values()):
            await self._changes.park()

    def _stop(self) -> None:
        for cache in self.caches:
            cache.stop()
        for lines in self.lines.values():
            lines.stop()
