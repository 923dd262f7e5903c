"""Finds the alarms that are due in the store, and has each of them run at the owner of its key.

Every node with an alarm asks the store a few times a second when the next alarm is due, and sleeps until then. It then
*claims* a page of due rows, by giving them a time for their next attempt. It passes each key to its owner, which calls
the alarm like a periodic method. The commit of the alarm ends the attempts. So a failure of the method, of the owner or
of the claiming node all have the same remedy: some node claims the row again, after a backoff.

The rules of this file:

* Nothing here decides whether an alarm runs; its block does (``_handlers/stored/alarms.py``). So a claim needs no
  quorum, and it is harmless if two nodes claim the same row.
* A node only claims as many rows as it has room for. So a backlog stays in the store, and takes no memory.
* Repeated attempts and unexamined rows have room of their own, so that they delay no alarm's first attempt.
* Plain alarms share half of ``max_threads``, so that a backlog of slow alarms leaves threads for calls.
* If the owner does not take an alarm, the claiming node runs it, and the key is handed over.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any

import msgspec
import trio

from rpcnet._builtin.handover import Handover
from rpcnet._core.balancing.affinity import bucket_of
from rpcnet._handlers.handlers import Handler
from rpcnet._handlers.periodic_calls import PeriodicCalls
from rpcnet._handlers.stored.counters import StoreCounters
from rpcnet._net.environment import current_environment
from rpcnet._services.definitions import Kind
from rpcnet._services.keys import NEVER
from rpcnet._store.connections import Store
from rpcnet._store.rows import POLL_INTERVAL, UNEXAMINED, AlarmQueue, StoreError
from rpcnet.errors import RpcNetError

log = logging.getLogger("rpcnet.rpc")
_ROOM = {AlarmQueue.DUE: 64, AlarmQueue.RETRIED: 16, AlarmQueue.UNEXAMINED: 16}
"""How many claimed rows of one name a node has under way, for each queue."""
_LEAST_INTERVAL = 0.005
"""Seconds between two rounds of claims, in which further rows can become due or finish."""
_LOCKED_INTERVAL = 0.1
"""Seconds after a claim that has got no row, because another node was quicker or a transaction has locked the rows."""
_FAILURE_INTERVAL = 1.0
_LONGEST_SKEW = 5.0
"""Seconds for which an owner waits if its clock is behind the clock of the claiming node."""


class _Alarm(msgspec.Struct, eq=False):
    """A method with ``@alarm``."""

    name: str
    """The stored name."""
    number: int
    handler: Handler
    timeout: float
    limiter: trio.CapacityLimiter
    """Limits the runs on this node if they take threads."""
    n_claimed: dict[AlarmQueue, int] = msgspec.field(default_factory=lambda: dict.fromkeys(AlarmQueue, 0))
    running: set[tuple[bytes, int]] = msgspec.field(default_factory=set)
    """The key and the time of each run on this node. The key's next time may be due before that call has ended."""


class Alarms:
    """The alarms of a node or a server.

    Args:
        handlers: the handlers of the methods with ``@alarm``, by number.
        store: the node's store.
        max_threads: how many plain handlers each process runs concurrently.
        calls: makes the node's calls to itself.
        draining: is set when the node is about to stop.
        owner_of: takes the name of a service and a key, and returns the id of the key's owner; None for this node.
        stub: takes the id of a node and a timeout, and returns a stub for that node.
    """

    def __init__(
        self,
        handlers: Mapping[int, Handler],
        store: Store,
        *,
        max_threads: int,
        calls: PeriodicCalls,
        draining: trio.Event,
        owner_of: Callable[[str, str], str | None],
        stub: Callable[[str, float], Handover],
    ) -> None:
        self._alarms: dict[str, _Alarm] = {}
        n_plain = sum(handler.definition.kind is Kind.THREAD for handler in handlers.values())
        for number, handler in handlers.items():
            schedule: Any = handler.definition.schedule
            limiter = trio.CapacityLimiter(math.inf)
            if handler.definition.kind is Kind.THREAD:
                limiter.total_tokens = max(1, max_threads // (2 * n_plain)) * max(1, handler.pool_size)
            self._alarms[schedule.alarm] = _Alarm(schedule.alarm, number, handler, schedule.timeout, limiter)
        self._connection = store.connect()
        self._calls = calls
        self._draining = draining
        self._owner_of = owner_of
        self._stub = stub
        self._wall_clock = current_environment().wall_clock
        self.counters = StoreCounters()
        self.may_begin = trio.Event()
        """Is set when the node knows its peers."""
        self._sleep = trio.CancelScope()
        self._lacks_room = False
        """Whether due rows wait for the end of a claimed row."""

    def look_soon(self) -> None:
        """Ask the store without waiting for the next time, because an alarm has become due sooner."""
        self._sleep.cancel()

    async def run(self) -> None:
        """Claim and run the alarms that are due, until the node drains."""
        try:
            await self.may_begin.wait()
            async with trio.open_nursery() as nursery:
                while not self._draining.is_set():
                    self._sleep = trio.CancelScope()
                    try:
                        seconds = await self._claim_due_rows(nursery)
                    except StoreError as error:
                        self.counters.note_failure(self._connection.shown, error, "the alarms")
                        seconds = _FAILURE_INTERVAL
                    self._sleep.deadline = trio.current_time() + seconds
                    began_at = trio.current_time()
                    with self._sleep:
                        await trio.sleep_forever()
                    await trio.sleep_until(began_at + _LEAST_INTERVAL)
        finally:
            self._connection.close()

    async def _claim_due_rows(self, nursery: trio.Nursery) -> float:
        """Start the rows that are due, as far as there is room. Return the seconds until the store is asked again."""
        names = list(self._alarms)
        first_times = await self._connection.run(lambda database: database.first_alarms(names))
        self._lacks_room = False
        seconds = POLL_INTERVAL
        for (name, queue), time in first_times.items():
            alarm = self._alarms[name]
            remaining = time / 1e6 - self._wall_clock()
            if remaining > 0:
                seconds = min(seconds, remaining)
            elif alarm.n_claimed[queue] >= _ROOM[queue]:
                self._lacks_room = True
            elif await self._claim(nursery, alarm, queue):
                seconds = 0.0
            else:
                seconds = min(seconds, _LOCKED_INTERVAL)
        return seconds

    async def _claim(self, nursery: trio.Nursery, alarm: _Alarm, queue: AlarmQueue) -> bool:
        """Start the first due rows of a queue, and return whether there were any."""
        room = _ROOM[queue] - alarm.n_claimed[queue]
        now = math.ceil(self._wall_clock() * 1e6)
        rows = await self._connection.run(lambda database: database.claim(alarm.name, queue, now, room))
        for key, time in rows:
            alarm.n_claimed[queue] += 1
            # A claimed row lacks its time if an operator has cleared that column.
            nursery.start_soon(self._deliver, alarm, queue, key, time or UNEXAMINED, name="rpcnet alarm")
        return bool(rows)

    async def _deliver(self, alarm: _Alarm, queue: AlarmQueue, key: bytes, time: int) -> None:
        """Have a claimed alarm run, and wait for its end."""
        owner = self._owner_of(alarm.handler.definition.service_name, key.decode("utf-8", "surrogatepass"))
        is_taken = False
        if owner is not None:
            with suppress(RpcNetError):
                is_taken = await self._stub(owner, alarm.timeout + _LONGEST_SKEW).run_alarm(alarm.name, key, time)
        if not is_taken:
            await self.run_here(alarm.name, key, time)
        alarm.n_claimed[queue] -= 1
        if self._lacks_room:
            self.look_soon()

    async def run_here(self, name: str, key: bytes, time: int) -> bool:
        """Call the alarm of a key on this node, and wait for its end. Return False if this node cannot do that.

        Args:
            name: the stored name.
            key: the key as UTF-8.
            time: when the alarm is due, in microseconds since 1970.
        """
        alarm = self._alarms.get(name)
        if alarm is None or not self.may_begin.is_set() or self._draining.is_set():
            return False
        if (key, time) in alarm.running:
            return True  # The run has outlasted its backoff.
        text = key.decode("utf-8", "surrogatepass")
        alarm.running.add((key, time))
        try:
            if (early := time / 1e6 - self._wall_clock()) > 0:
                await trio.sleep(min(early, _LONGEST_SKEW))
            async with alarm.limiter:
                if self._draining.is_set():
                    return False
                error = await self._calls.call_once(alarm.number, alarm.handler, (key,), (bucket_of(text), NEVER))
        finally:
            alarm.running.discard((key, time))
        if error is not None:
            method = alarm.handler.definition.full_name
            log.warning("the alarm %s(%.200r) has failed, and will be tried again: %r", method, text, error)
        return True
