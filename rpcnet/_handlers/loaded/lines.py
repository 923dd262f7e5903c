"""Lets the blocks of a key run one at a time, in the one process that has the key.

A *block* is a ``with`` statement that uses an exclusive value (``exclusive_values.py``) or a stored value
(``_handlers/stored``). The node decides which process may have a key (``_core/handover``). This process *claims* a key
before its first block, *releases* the key when it is closed, and follows the node's *orders* in between.

An *entry* is the record of one key. It goes through these states::

    WAITING --room--> CLAIMED --Admit--> OPEN --> CLOSED, or WAITING if blocks are left
                                         | ^
                                       LOADING        only if a block needs a value that the entry lacks

Each entry has a *line* of blocks, and only the first block runs. To close a key, a mark joins the line. For example,
another node asks for a key while the blocks 1 and 2 are in its line, and block 3 arrives after that::

    [1, 2, close, 3]     the blocks 1 and 2 run, the key is released, and it is claimed again for block 3

The rules of this file:

* A block of an exclusive value only begins during the node's *lease*, which is checked against the clock at the last
  moment. After a stall, the node first says which keys are *lost*. The value of a lost key is not used again.
* A key is only released when its writes have ended, so that the next process reads them.
* A line refuses the blocks that would miss their deadline, by the same policy as the node's queue.
* An open key has no task and no thread.
* Any thread may join and leave a line, under the lock. Everything else happens in the thread of Trio.
"""

from __future__ import annotations

import enum
import itertools
import math
import sys
import threading
from collections import OrderedDict, defaultdict
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from functools import partial
from typing import Any, Protocol

import msgspec
import trio

from rpcnet._core.calls.durations import Durations
from rpcnet._core.calls.queue_policy import QueuePolicy
from rpcnet._core.handover.messages import Admit, Discard, Drain, Key, Lease, Order, Recall, RecallAll, Refuse, key_of
from rpcnet._handlers.running_batch import noted_for_batch, while_batch_is_blocked
from rpcnet._handlers.shedding import DEFAULT_QUEUE_TIMEOUT, too_late
from rpcnet._handlers.threads.limiter import ThreadLimiter
from rpcnet._net.rpc.incoming_call import IncomingCall
from rpcnet._services.loaded import LoadedStatistics
from rpcnet._util.concurrency.threads import in_asyncio_task
from rpcnet._util.context import entering_runners, inherited_deadline, served_call
from rpcnet._util.error_copies import copy_of_error
from rpcnet.config import RpcConfig
from rpcnet.errors import DeadlineExceeded, ResourceExhausted, Unavailable

MAX_LINE = 500
"""How many blocks of one key may run or wait: half of the threads that may wait, and of a connection's calls."""
_IDLE_CHECK_INTERVAL = 0.25
"""Seconds between two searches for keys that have been idle for ``idle_timeout``."""
_NO_METHOD = -1
"""The method number of a block outside of a single call, as in a batch or a background task."""


class Keeper(Protocol):
    """The node, as the lines see it. No method waits, or calls the lines."""

    def claim(self, key: Key, claim: int) -> None:
        """Ask for a key. The node answers with ``Admit`` and the number of the claim."""

    def release(self, key: Key) -> None:
        """Give a key back, or withdraw a claim."""

    def note_alarm(self) -> None:
        """Tell the node that a stored value has got an alarm which is due soon."""


class Owner(Protocol):
    """What all lines of a process share; see ``LoadedValues``."""

    token: trio.lowlevel.TrioToken
    thread: int
    now: Callable[[], float]
    lock: threading.RLock
    threads: ThreadLimiter
    config: RpcConfig
    name_of_method: Callable[[int], str]
    writing_blocks: dict[tuple[object, object], Any]

    def start_task(self, function: Callable[[], Awaitable[None]], name: str) -> None:
        """Start a task that belongs to no call."""

    def note_change(self) -> None:
        """Take note that a value was opened or closed, or that a write has ended."""


class State(enum.Enum):
    """The states of an entry. Each value says what a block waits for."""

    WAITING = "room among the keys of this process"
    CLAIMED = "another process to hand the key over, or for the cluster to agree on its members"
    LOADING = "the load of the value"
    OPEN = "earlier blocks of the key"
    CLOSED = "nothing"


_OPEN = State.OPEN  # A member of an enum is slower to look up.


class Entry(msgspec.Struct, eq=False):
    """A key that this process has or wants."""

    text: str
    """The key as a string."""
    key: Key
    state: State = State.WAITING
    line: list[Block | None] = msgspec.field(default_factory=list)
    """The blocks in the order of their arrival. None is the mark at which the key is closed."""
    claim: int = 0
    value: Any = None
    """What the blocks of the key leave for each other. It is dropped when the key is closed."""
    needs_load: bool = False
    """Whether no block can begin before a load."""
    n_writes: int = 0
    """How many saves or commits of the key have not ended."""
    used_at: float = 0.0
    is_lost: bool = False
    is_recalled: bool = False
    """Whether another process waits for the key."""
    policy: QueuePolicy | None = None
    """Decides which blocks would be late; None until a block with a deadline has had to wait."""


class Block:
    """The position of one block in the line of its key.

    Args:
        key: the key as the application has passed it.
        runner: the task or the thread that enters the block.
    """

    __slots__ = (
        *("begun_at", "call", "deadline", "entry", "error", "has_other_keys", "is_running", "key"),
        *("number", "runner", "waits_since", "woken"),
    )
    entry: Entry
    begun_at: float

    def __init__(self, key: object, runner: object) -> None:
        self.key = key
        self.runner = runner
        self.call = call = served_call.get()
        self.is_running = False
        self.has_other_keys = False
        """Whether the block keeps other keys while it waits. It never waits for room, which could deadlock."""
        self.woken: trio.Event | None = None
        self.error: BaseException | None = None
        """Why the block will never run."""
        # A `QueuePolicy` reads these three. The times are on the clock of `Owner.now`.
        self.number = call.number if isinstance(call, IncomingCall) else _NO_METHOD
        self.deadline = math.inf
        self.waits_since: float | None = None


def current_task() -> object:
    """Return the task of Trio or asyncio in which the current code runs."""
    return sys.modules["asyncio"].current_task() if in_asyncio_task() else trio.lowlevel.current_task()


class KeyLines:
    """The lines of one method, in one process.

    Args:
        name: of the service and the method.
        owner: runs the tasks.
        max_items: the most keys that are open or claimed.
        idle_timeout: seconds after which an unused key is closed.
        interleave: the option of ``@loaded``.
    """

    keeper: Keeper
    needs_lease = False
    """Whether blocks only begin during the lease."""

    def __init__(
        self, name: str, owner: Owner, *, max_items: int, idle_timeout: float = math.inf, interleave: bool = False
    ) -> None:
        self.name = name
        self.owner = owner
        self.lease_clock: Callable[[], float] = lambda: 0.0
        """Returns the time to which leases refer, in any thread. It is set together with ``keeper``."""
        self._max_items = max_items
        self._idle_timeout = idle_timeout
        self._interleave = interleave
        self._timeout = owner.config.queue_timeout or DEFAULT_QUEUE_TIMEOUT
        self._lock = owner.lock
        self._lease_until = -math.inf
        self._may_claim = False
        """Whether the node takes claims, which its first lease shows."""
        self._claims = itertools.count(1)
        self._ticking = trio.CancelScope()
        self._orders = trio.lowlevel.ParkingLot()
        """Where tasks wait for the node's next order."""
        self._durations: defaultdict[int, Durations] = defaultdict(Durations)
        """For how long the blocks of each method run, in the lines that have a policy."""

        self._entries: dict[str, Entry] = {}
        self._placed: dict[Key, Entry] = {}
        """The entries that count towards ``max_items``: all but those that are ``WAITING``."""
        # The next dicts are queues and ordered sets.
        self._waiting: OrderedDict[Entry, None] = OrderedDict()
        self._idle: OrderedDict[Entry, None] = OrderedDict()
        """The open entries with an empty line, the least recently used first."""
        self._closing: dict[Entry, None] = {}
        """The entries whose line has the mark."""
        self._releasing: dict[Entry, None] = {}
        """The entries whose mark is first in line, and which wait for the end of their writes."""
        self._awaiting_lease: dict[Entry, None] = {}

        self._refusal = ""
        """Why all blocks are refused; empty if they are not."""
        self._is_stopped = False
        self._hits = self._evictions = self._n_waiting = self._handovers = self._waits = 0

    def statistics(self) -> LoadedStatistics:
        """Return the counters."""
        return LoadedStatistics(
            hits=self._hits,
            evictions=self._evictions,
            items=len(self._placed),
            waiting=self._n_waiting,
            handovers=self._handovers,
            waits=self._waits,
        )

    def label(self, key: object) -> str:
        """Return how messages name the value of a key, as in ``Carts.cart('ann')``."""
        return f"{self.name}({key!r:.200})"

    def has_lease(self) -> bool:
        """Return whether no other process can have opened this process's keys. Any thread may call this."""
        return self.lease_clock() <= self._lease_until

    @property
    def has_work(self) -> bool:
        """Whether there are loads or writes that have not ended."""
        return any(entry.n_writes or entry.state is State.LOADING for entry in self._placed.values())

    # --- blocks

    def join(self, block: Block, text: str) -> bool:
        """Put a block into the line of its key, in any thread. Return whether the block may run immediately."""
        with self._lock:
            if self._refusal:
                raise self._error_of_refusal(block.key)
            entry = self._entries.get(text)
            if entry is None:
                entry = self._entries[text] = Entry(text, key_of(text))
                self._waiting[entry] = None
            elif entry.line:
                self._check_line(entry, block)
            else:
                self._idle.pop(entry, None)
            entry.line.append(block)
            block.entry = entry
            if block.has_other_keys and entry.state is State.WAITING:
                self._waiting.move_to_end(entry, last=False)
            if entry.state is _OPEN and not entry.needs_load:
                self._hits += 1
            return self._try_to_begin(block)

    def _check_line(self, entry: Entry, block: Block) -> None:
        first = entry.line[0]
        if first is not None and first.is_running and first.runner == block.runner and first.call is block.call:
            label = self.label(block.key)
            raise RuntimeError(f"{label}: this block is inside a block of the same key, and would wait forever")
        if len(entry.line) >= MAX_LINE:
            raise ResourceExhausted(f"{self.label(block.key)}: {MAX_LINE} calls already wait for this key")

    def _try_to_begin(self, block: Block) -> bool:
        """Let a block run if it is first in line, and its key may be used. The caller has the lock."""
        entry = block.entry
        is_usable = entry.state is _OPEN and not entry.needs_load and not entry.is_lost
        if is_usable and entry.line[0] is block and (not self.needs_lease or self.has_lease()):
            block.is_running = True
            block.begun_at = self.owner.now()
        return block.is_running

    def leave(self, block: Block) -> None:
        """Take a block out of its line, in any thread."""
        entry = block.entry
        with self._lock:
            if block.error is not None:
                return  # `_refuse_block` has removed it.
            entry.line.remove(block)
            entry.used_at = now = self.owner.now()
            if entry.policy is not None:
                if block.is_running:
                    entry.policy.record(block.number, now - block.begun_at, now)
                if not entry.line:
                    entry.policy.on_empty(now)
            is_needed = entry.line or self._waiting or self._idle_timeout == 0 or entry.is_lost
            if entry.state is _OPEN and not is_needed:
                self._idle[entry] = None
                return
        # The garbage collector may end a `with` block in the middle of a step, also in the thread of Trio.
        if type(block.runner) is trio.lowlevel.Task:
            self._review(entry)
        else:
            with suppress(trio.RunFinishedError):  # The thread was abandoned.
                self.owner.token.run_sync_soon(self._review, entry)

    def end_write(self, entry: Entry) -> None:
        """Take note that a write has ended, which its author has counted in ``entry.n_writes``."""
        entry.n_writes -= 1
        if entry in self._releasing:
            self._review(entry)
        if self._is_stopped:
            self.owner.note_change()

    async def wait_in_task(self, block: Block) -> None:
        """Wait until a block may run, in a task of Trio or asyncio."""
        wait = partial(self._wait, block, inherited_deadline())
        await (asyncio_bridge().call(wait) if in_asyncio_task() else wait())

    async def wait_for_thread(self, block: Block, deadline: float) -> None:
        """Wait in Trio on behalf of a handler in a thread, which may leave its share of ``max_threads`` to others."""
        async with self.owner.threads.while_blocked(block.call, interleave=self._interleave):
            await self._wait(block, deadline)

    async def _wait(self, block: Block, deadline: float) -> None:
        if not self._may_claim and block.runner in entering_runners:
            raise RuntimeError(
                f"{self.label(block.key)}: no block can begin before its node has started. Let the method return the "
                "first value of a key, or make a call after the start"
            )
        self._waits += 1
        self._n_waiting += 1
        block.waits_since = self.owner.now()
        block.deadline = block.waits_since + deadline - trio.current_time()
        try:
            with trio.move_on_at(deadline):  # This is for tasks and threads that are not cancelled with their call.
                async with while_batch_is_blocked(block.call if self._interleave else None):
                    await self._wait_in_line(block)
                return
        finally:
            self._n_waiting -= 1
        await trio.lowlevel.checkpoint()  # If the call is cancelled, the cancellation is raised here.
        waited_for = self._obstacle(block.entry)
        raise DeadlineExceeded(f"{self.label(block.key)}: the deadline passed while the call waited for {waited_for}")

    async def _wait_in_line(self, block: Block) -> None:
        give_up_at = trio.current_time() + self._timeout
        while True:
            with self._lock:
                if block.error is None and block.deadline < math.inf:
                    self._shed(block.entry)
                if block.error is not None:
                    error = copy_of_error(block.error, block.error.__traceback__)
                    raise noted_for_batch(block.call, (block.key,), error)
                if self._try_to_begin(block):
                    return
                block.woken = woken = trio.Event()
            if trio.current_time() >= give_up_at:
                if block.entry.state is not State.LOADING:
                    raise self._error_of_wait(block)
                give_up_at += self._timeout  # As with any loaded value, only the caller's deadline limits a load.
            self._review(block.entry)
            with trio.move_on_at(give_up_at):
                await woken.wait()

    def _shed(self, entry: Entry) -> None:
        """Refuse the blocks of a line that would miss their deadline, if a review is due. The caller has the lock."""
        if not self.owner.config.refuse_late_calls:
            return
        if len(entry.line) == 1:
            return  # A block that only waits for its key or its load is no overload, and delays no other block.
        if entry.policy is None:
            entry.policy = QueuePolicy(1, self._durations)
        now = self.owner.now()
        if now < entry.policy.review_at:
            return
        blocks = [block for block in entry.line if block is not None]
        running = [(block.number, block.begun_at) for block in blocks if block.is_running]
        waiting = [block for block in blocks if not block.is_running and block.deadline > now]
        late = entry.policy.review(waiting, running, now)
        for block, wait in late.items():
            message = too_late(self.label(block.key), wait, block.deadline - now)
            self._refuse_block(block, ResourceExhausted(message))
        if late:
            self._review(entry)

    def _obstacle(self, entry: Entry) -> str:
        """Return what the blocks of a line wait for."""
        first = entry.line[0] if entry.line else None
        if first is not None and first.is_running and first.number != _NO_METHOD:
            return f"{self.owner.name_of_method(first.number)}, which is inside a block of this key"
        if not self._may_claim:
            return "its node to start"
        return entry.state.value

    def _error_of_wait(self, block: Block) -> Exception:
        waited = f"{self.label(block.key)}: the call has waited {self._timeout:g} s (queue_timeout) for"
        if self.needs_lease and not self.has_lease():
            return Unavailable(f"{waited} its node, which is not writable, or has stalled and cannot reach its peers")
        cycle = "Blocks that call each other in a cycle cause this too"
        return ResourceExhausted(f"{waited} {self._obstacle(block.entry)}. {cycle}")

    def _error_of_refusal(self, key: object) -> Unavailable:
        return Unavailable(f"{self.label(key)} {self._refusal}")

    def check_not_refused(self, label: object) -> None:
        """Raise ``Unavailable`` if the node has ordered that no value is used. Its stop does not count."""
        if self._refusal and not self._is_stopped:
            raise Unavailable(f"{label} {self._refusal}")

    def _waiting_blocks(self, entry: Entry) -> list[Block]:
        return [block for block in entry.line if block is not None and not block.is_running]

    def _refuse_block(self, block: Block, error: BaseException) -> None:
        """Take a waiting block out of its line, and let it raise an error."""
        block.entry.line.remove(block)
        block.error = error
        if block.woken is not None:
            block.woken.set()

    # --- what happens next

    def _review(self, *entries: Entry) -> None:
        """Take the next step of some entries, and then of the entries that wait for room."""
        with self._lock:
            for entry in entries:
                self._advance(entry)
            self._evict()
            while self._may_claim and self._waiting and self._has_room_for(next(iter(self._waiting))):
                entry, _ = self._waiting.popitem(last=False)
                entry.state = State.CLAIMED
                entry.claim = next(self._claims)
                self._placed[entry.key] = entry
                self.keeper.claim(entry.key, entry.claim)

    def _has_room_for(self, entry: Entry) -> bool:
        return len(self._placed) < self._max_items or _keeps_other_keys(entry)

    def _advance(self, entry: Entry) -> None:
        first = entry.line[0] if entry.line else None
        if entry.state in (State.WAITING, State.CLAIMED):
            if not entry.line:  # All blocks have given up.
                self._finish(entry)
        elif entry.state is not _OPEN or (first is not None and first.is_running):
            pass  # The end of the load or of the block brings the next step.
        elif not entry.line and not entry.is_lost:
            self._rest(entry)
        elif first is None or entry.is_lost:
            self._finish(entry)
        elif self.needs_lease and not self.has_lease():
            self._awaiting_lease[entry] = None
        else:
            if self._lacking_room() > len(self._closing):
                self._close(entry)  # A line that is never empty must not keep other keys out.
            if entry.needs_load:
                self._begin_load(entry, first)
            elif first.woken is not None:
                first.woken.set()

    def _open(self, entry: Entry) -> None:
        """Prepare an entry whose key the node has just given to this process."""

    def _begin_load(self, entry: Entry, block: Block) -> None:
        """Load the value of an entry that ``needs_load``, for the first block in its line."""
        raise NotImplementedError

    def _rest(self, entry: Entry) -> None:
        """Handle an open entry whose line is empty."""
        if self._idle_timeout == 0:
            self._evictions += 1
            self._close(entry)
        else:
            self._idle[entry] = None

    def _lacking_room(self) -> int:
        """Return how many keys wait for room that is not free yet."""
        return len(self._waiting) + len(self._placed) - self._max_items

    def _evict(self) -> None:
        """Close the least recently used keys, until there will be room for all keys that wait."""
        while self._idle and self._lacking_room() > len(self._releasing):
            self._evictions += 1
            self._close(next(iter(self._idle)))

    def _close(self, entry: Entry) -> None:
        """Have a key closed after the blocks that are in its line now."""
        if entry.state not in (State.LOADING, _OPEN) or entry in self._closing:
            return
        self._idle.pop(entry, None)
        self._closing[entry] = None
        entry.line.append(None)
        if entry.state is _OPEN and len(entry.line) == 1:
            self._finish(entry)

    def _finish(self, entry: Entry) -> None:
        """Release a key as soon as its writes have ended. If blocks are left, the entry begins again."""
        self._idle.pop(entry, None)
        if entry.n_writes:
            self._releasing[entry] = None
            return
        if entry in self._closing:
            entry.line.remove(None)
        for queue in (self._waiting, self._closing, self._releasing, self._awaiting_lease):
            queue.pop(entry, None)
        if self._placed.pop(entry.key, None) is not None:
            self.keeper.release(entry.key)
        if entry.is_recalled and not entry.is_lost:
            self._handovers += 1
        entry.value = None
        entry.is_lost = entry.is_recalled = False
        if entry.line:
            entry.state = State.WAITING
            self._waiting[entry] = None
            self._waiting.move_to_end(entry, last=not _keeps_other_keys(entry))
        else:
            entry.state = State.CLOSED
            del self._entries[entry.text]
        self.owner.note_change()

    async def close_idle_keys(self) -> None:
        """Close the keys that have been idle for ``idle_timeout``, until :meth:`stop`."""
        with self._ticking:
            while 0 < self._idle_timeout < math.inf:
                await trio.sleep(_IDLE_CHECK_INTERVAL)
                now = self.owner.now()
                with self._lock:
                    while self._idle and now - next(iter(self._idle)).used_at >= self._idle_timeout:
                        self._evictions += 1
                        self._close(next(iter(self._idle)))
                    self._review()

    # --- orders

    def take(self, order: Order) -> None:
        """Follow an order of the node."""
        with self._lock:
            if isinstance(order, Lease):
                self._renew_lease(order.until)
            elif isinstance(order, Admit):
                self._admit(order)
            elif isinstance(order, Recall):
                self._recall(order.key)
            elif isinstance(order, RecallAll):
                for entry in list(self._placed.values()):
                    self._close(entry)
            elif isinstance(order, Discard):
                self._lose([self._placed[key] for key in order.keys if key in self._placed])
            elif isinstance(order, Refuse):
                self._refuse_all(order.reason)
            elif not isinstance(order, Drain) or order.is_final:
                self.stop()
            self._review()
            self._orders.unpark_all()

    def _renew_lease(self, until: float) -> None:
        self._lease_until = until
        self._may_claim = True
        awaiting = list(self._awaiting_lease)
        self._awaiting_lease.clear()
        for entry in awaiting:
            self._advance(entry)

    def _admit(self, order: Admit) -> None:
        entry = self._placed.get(order.key)
        if entry is not None and entry.claim == order.claim:  # Otherwise the claim has been withdrawn.
            entry.state = _OPEN
            entry.used_at = self.owner.now()
            self._open(entry)
            self._advance(entry)

    def _recall(self, key: Key) -> None:
        entry = self._placed.get(key)
        if entry is None or entry.state is State.CLAIMED:
            return  # The release of the key is on its way.
        entry.is_recalled = True
        self._close(entry)

    def _refuse_all(self, reason: str) -> None:
        """Refuse the blocks that wait, and all later blocks. An empty reason ends that."""
        if self._is_stopped:
            return
        self._refusal = reason
        for entry in list(self._entries.values()) if reason else ():
            for block in self._waiting_blocks(entry):
                self._refuse_block(block, self._error_of_refusal(block.key))
            self._advance(entry)

    def stop(self) -> None:
        """Refuse all blocks, and release each key as soon as its running block and its writes have ended."""
        with self._lock:
            self._refuse_all("is closed, because its node or its worker process stops")
            self._is_stopped = True
            self._ticking.cancel()
            self._lose(list(self._placed.values()))
            self._orders.unpark_all()

    def _lose(self, entries: Iterable[Entry]) -> None:
        """Make sure that the values of these keys are not used by further blocks."""
        for entry in entries:
            if entry.state is not State.CLAIMED:
                entry.is_lost = True
                self._advance(entry)


def _keeps_other_keys(entry: Entry) -> bool:
    """Return whether a block in the line of a key keeps other keys while it waits."""
    return any(block is not None and block.has_other_keys for block in entry.line)


def asyncio_bridge() -> Any:
    """Return the bridge through which asyncio and Trio run functions for each other."""
    from rpcnet._asyncio.guest import bridge_here  # noqa: PLC0415 - Trio programs do not import asyncio

    return bridge_here()
