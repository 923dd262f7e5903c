"""Tells a ``scatter`` how much work its workers can take, and tells the workers how many items are still to come.

A ``scatter`` should keep every worker busy without reading all of its items into memory. So its window (``window.py``)
needs to know the capacity of the workers, which changes as they join, leave and fail.

Terms:

* The *farm* is the set of workers behind one ``scatter``. Its :class:`Supply` is their total capacity.
* A *slot* is a worker's capacity for one call of a method that declares ``concurrency``. Such a call is a *job*.
* A *stage* is one method, with its selector, that the items call. If a method is scattered, there is one stage. If a
  function is scattered, its stages are learned from the calls that it makes.
* A *probe* is a small request for a slot, sent only to measure how soon the answer comes.

A ``Caller`` is the part of a client that sends calls. Each :class:`Stage` polls its caller for the slots of the
connected workers, because slots can change without any call ending. It adds them to ``Farm.supply``, and wakes the
window. For example, four workers with ``concurrency=8`` give a supply of 32 slots. The first polls are frequent, since
they are waiting for the first connections.

A stage only uses its caller in the thread of that caller's Trio run. Any thread may read ``Farm.supply``, and any
thread may close the farm.

If the stub has a timeout, that runs from the moment an item is taken. Items should then only be taken if their requests
can start soon. ``Supply.sure_slots`` counts the slots that requests can reach, and :meth:`Farm.slots_in_time` also
considers how long their uploads will take.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from contextvars import ContextVar
from typing import NamedTuple, Protocol

import attrs

from rpcnet._clients.jobs.wait_reasons import STALL, Explanation, WaitReason, report_stall
from rpcnet._clients.targets import Target
from rpcnet._core.scheduling.backlog import RemoteSlots
from rpcnet._net.pump import PortPump
from rpcnet._net.rpc.client_session import ClientSession

from .code import CodeCaller, CodeCheck

_FIRST_INTERVAL = 0.01
_LONGEST_INTERVAL = 0.25
"""The seconds between two polls grow from the first to the longest interval."""
_MAX_STAGES = 16
"""The calls of further methods are not counted."""
_MAX_PROBES = 32
"""How many workers one poll probes at most."""
_SHORT_BYTES = 32 << 10
"""Uploads up to this size are never considered slow."""
_FIRST_RATE = 1e6
"""The upload rate that is assumed at least, in bytes per second. It is low, because an untaken item loses no time."""
_SUSPECTED_FOR = 10.0
"""Seconds after a late answer to a probe in which a worker is taken to share its link with the slow uploads."""
_TIME_TO_CONNECT = 3.0
"""Seconds after which a method whose workers have not answered is taken to have no slots."""


class Supply(NamedTuple):
    """What the workers of a method with ``concurrency`` can take. For other methods, all fields are 0."""

    slots: int = 0
    """The slots of all workers. A worker without a connection is assumed to be like the connected workers."""
    room: int = 0
    """The same estimate for the slots plus the short calls that workers accept in advance."""
    sure_slots: int = 0
    """The slots that requests can certainly reach. A worker without a connection counts with one slot."""
    in_flight: int = 0
    """The calls that count against ``room`` now."""
    retries: int = 0
    """The jobs that have failed, and wait for a slot or for their next outcome. The window takes one more item for
    each. With a timeout, only a few count, because a broken node would otherwise start the timeouts of all items."""
    request_bytes: int = 0
    """The size of a request that has recently waited for a slot."""
    unsent_bytes: int = 0
    """The bytes that the connections still have to upload."""
    recent_bytes: float = 0.0
    """The bytes that the workers have acknowledged in about the last second."""
    sending_for: float = 0.0
    """The longest time, in seconds, for which one connection has been uploading without a break."""


class _Caller(CodeCaller, Protocol):
    """What a stage needs from its ``Caller``, where the members are documented."""

    stages: dict[Stage, None]
    pump: PortPump

    def connections(self, target: Target) -> list[ClientSession | None] | None: ...
    def broken_connections(self, target: Target) -> set[ClientSession | None]: ...
    def call_later(self, seconds: float, function: Callable[[], None]) -> None: ...
    def waiting_retries(self, target: Target) -> int: ...
    def has_backlog(self, target: Target) -> bool: ...


@attrs.define(eq=False)
class Farm:
    """The stages of one ``scatter``, and what its window and its callers tell each other."""

    on_change: Callable[[], object] | None = None
    """Called in the thread of a caller when ``supply`` may have changed; None once the ``scatter`` has ended."""
    supply: Supply | None = attrs.field(factory=Supply)
    """The sum over all stages; None while the window waits for the first connections.

    If a method is scattered and the window follows the farm, the window sets None. ``Stage.poll`` replaces it when the
    first worker has answered, or after ``_TIME_TO_CONNECT``.

    ``sending_for`` is summed too. But it only matters with a timeout, which means a scattered method and one stage.
    """
    # The window writes the next four fields, and the stages read them.
    request_bytes: int = 0
    """The size of the latest item's request; 0 if it is not known."""
    total: int = 0
    """The number of items; 0 if it is not known."""
    taken: int = 0
    """The number of items that have been taken."""
    held_by: WaitReason | None = None
    """Why no further item may be taken now; None if one may."""
    stages: dict[object, Stage] = attrs.field(factory=dict)
    """The stages, by their caller, method and selector."""
    code: CodeCheck = attrs.field(factory=CodeCheck)
    """Warns if the workers run different code."""

    @property
    def unread(self) -> int:
        """The number of items that have not been taken. If that is unknown, 1 as long as the ``scatter`` runs."""
        if self.total:
            return max(self.total - self.taken, 0)
        return 0 if self.on_change is None else 1

    def note(self, caller: _Caller, target: Target, calls: float = 1) -> None:
        """Count calls of a method, and add its stage if it is new.

        ``target`` describes the method and its selector. ``calls`` is infinite if every item calls the method.
        """
        key = caller, target.name, target.where, target.node
        if (stage := self.stages.get(key)) is not None:
            stage.calls += calls
        elif len(self.stages) < _MAX_STAGES and self.on_change is not None:
            stage = self.stages[key] = Stage(self, caller, target, calls)
            caller.stages[stage] = None  # an ordered set, from which the caller learns how many calls are still to come
            self.code.watch(caller, target)
            stage.poll()

    def slots_in_time(self, supply: Supply, size: int, timeout: float) -> int:
        """Return how many calls may be in progress, such that each has a slot and is uploaded in a quarter of its time.

        ``size`` is the size of one request in bytes, and ``timeout`` the timeout of each call in seconds.

        For example, with a timeout of 8 s, the uploads have 2 s. At 10 MB/s, that is enough for 20 MB. If 5 MB are
        still unsent, three more requests of 5 MB may start, provided that there are slots for them.

        If an upload has already lasted longer than a quarter of the timeout, no more may start. Connections do not
        share a link equally, so new uploads could starve the old upload.
        """
        unsent = min(supply.unsent_bytes, supply.in_flight * size)  # the rest belongs to other calls
        is_slow = size > _SHORT_BYTES and supply.sending_for > timeout / 4
        rate = max(supply.recent_bytes, _FIRST_RATE)
        more = (rate * timeout / 4 - unsent) / size  # how many further requests can be uploaded in time
        if unsent < rate * _FIRST_INTERVAL:
            # The link is almost idle: it needs only a few milliseconds for the rest. So the calls may at least double,
            # whatever `size` says. For example, a large argument that all calls share may be uploaded only once.
            more = max(more, supply.in_flight)
        if more > 0 and not is_slow:
            return math.ceil(min(supply.sure_slots, supply.in_flight + more))
        return 1  # The link is full. With a limit of one call, no item is taken until the calls in progress have ended.

    def close(self) -> None:
        """End the polling. Each stage removes itself from its caller at its next poll."""
        self.on_change = None
        self.total = 0
        self.stages = {}
        self.code.stop()


@attrs.define(eq=False)
class Stage:
    """The calls of one method that the items of a ``scatter`` make."""

    farm: Farm
    caller: _Caller
    target: Target
    calls: float
    """How many calls the items have made so far; infinite if every item makes one."""
    supply: Supply = attrs.field(factory=Supply)
    interval: float = _FIRST_INTERVAL
    """The seconds until the next poll."""
    age: float = 0.0
    """The seconds since the first poll, as the sum of the intervals."""
    taken_before_stall: int = 0
    """``farm.taken`` at the last poll that has seen no stall."""
    report_at_age: float = STALL
    """The ``age`` at which to log a stall. Each poll that sees no stall keeps this at least ``STALL`` seconds ahead."""
    is_busy: bool = False
    """Whether its calls occupy all slots, or wait for a slot."""

    @property
    def share(self) -> float:
        """The fraction of the items that call this stage."""
        return min(self.calls / max(self.farm.taken, 1), 1)

    def unsent(self) -> int:
        """Estimate how many of the remaining items will call this stage, if they behave like the earlier items.

        An item that passes through several stages of one service counts only once in their sum. For example, if 100
        items remain and each item calls two methods of one service, each of the two stages returns 50.
        """
        farm = self.farm
        service = self.target.name[0]
        shares = sum(stage.share for stage in list(farm.stages.values()) if stage.target.name[0] == service)
        return round(max(farm.total - farm.taken, 0) * self.share / max(shares, 1))

    def _measure(self) -> Supply | None:
        """Return the supply of this stage; None if no worker is connected.

        The workers fall into three groups:

        * A worker without a connection is assumed to be like the connected workers.
        * A worker in ``slow_alone`` has a slow link of its own. It gets no more items, but does not hold back the farm.
        * A worker in ``others`` may share its link with the rest, so its unfinished uploads make further items wait.
        """
        workers = self.caller.connections(self.target)  # has None for each worker without a connection
        if workers is None:
            return Supply()  # The calls have no choice of workers, for example because they name a node or have keys.
        connected = self._slots_by_connection(workers)
        if not connected:
            # If a worker is connected, then the method has no `concurrency`, and so no slots. Otherwise, it is too
            # early to tell.
            return Supply() if any(workers) else None

        # Without a timeout, the speed of uploads does not matter, so no connection is probed or set apart.
        now = self.caller.pump.clock.current_time()
        links = {session: session.throughput for session in connected}
        uploading_since = {session: link.busy_since for session, link in links.items() if link.queued > _SHORT_BYTES}
        slow_alone = set() if self.target.timeout is None else self._slow_on_their_own(connected, uploading_since, now)
        others = [session for session in connected if session not in slow_alone]

        # Count the slots that requests can certainly reach.
        latest_request_bytes = max([slots.request_bytes for slots in connected.values()])
        size = self.farm.request_bytes or latest_request_bytes
        broken = self.caller.broken_connections(self.target)
        sure_slots = len(workers) - len(connected)  # one for each worker without a connection
        for session, slots in connected.items():
            if session in broken:  # This worker keeps failing jobs, so it only gets single trial jobs.
                reachable = max(slots.in_flight, 1)
            elif session in slow_alone:  # This worker counts with the calls that it has, but gets no more.
                reachable = slots.in_flight
            else:  # The worker's `max_request_bytes` may have room for fewer requests than it has slots.
                reachable = session.calls_that_fit(self.target.name, size)
            sure_slots += min(reachable, slots.slots or 1)

        # Extrapolate slots and room from the connected workers to all workers; each worker counts with at least one.
        return Supply(
            slots=sum([slots.slots or 1 for slots in connected.values()]) * len(workers) // len(connected),
            room=sum([slots.room or 1 for slots in connected.values()]) * len(workers) // len(connected),
            sure_slots=sure_slots,
            in_flight=sum([slots.in_flight for slots in connected.values()]),
            retries=self.caller.waiting_retries(self.target),
            request_bytes=latest_request_bytes,
            unsent_bytes=sum([session.unsent_bytes for session in others]),
            recent_bytes=sum([link.recent_bytes for link in links.values()]),
            sending_for=now - min([uploading_since.get(session, now) for session in others]),
        )

    def _slots_by_connection(self, workers: list[ClientSession | None]) -> dict[ClientSession, RemoteSlots]:
        """Return the slots of each connected worker that declares ``concurrency`` for the method."""
        connected = {}
        for session in workers:
            if not session:
                continue
            entry = session.methods.get(self.target.name)
            if entry and entry.concurrency and (slots := session.slots_of(entry)):
                connected[session] = slots
        return connected

    def _slow_on_their_own(
        self, connected: dict[ClientSession, RemoteSlots], uploading_since: dict[ClientSession, float], now: float
    ) -> set[ClientSession]:
        """Probe the idle connections, and return the connections whose slow uploads have proved not to delay them.

        The result has all connections with slow uploads, or none. If no probe is delayed, the slow uploads must be
        using other links, and need not hold back the rest of the farm. Each call uses the answers to earlier probes.

        For example, one of ten workers is behind a slow VPN. The other nine answer probes as quickly as ever, so they
        should get further items. But if this machine's own uplink is full, all probes are late, and all items wait.
        ``session.path`` records how quickly the probes of one connection were answered; see ``transfers.Path``.
        """
        idle = [session for session in connected if session not in uploading_since]
        # An upload is slow if it has lasted for the longest interval between two polls.
        slow = {session for session in connected if uploading_since.get(session, now) <= now - _LONGEST_INTERVAL}
        latest_start = max([uploading_since[session] for session in slow], default=now)
        # The sign is a quick answer to a probe that was sent after the slow uploads had had time to fill a link.
        # `path.passes` says whether the connection has had such an answer, and no late answer since.
        unproved = [session for session in idle if not session.path.passes(latest_start)]
        for session in unproved[:_MAX_PROBES]:
            if uploading_since:  # Uploads are in progress, so a quick answer can be that sign.
                connected[session].probe()
            elif self.farm.request_bytes > _SHORT_BYTES and session.path.usual.seconds == math.inf:
                # Large uploads are about to begin, and the usual delay is still unknown. Measure that delay now,
                # because later probes are compared with it.
                connected[session].probe()
        # The idle connections are clear if there are any, all have shown that sign, and none has recently had a late
        # probe.
        is_clear = idle and not unproved and all(session.path.late_at < now - _SUSPECTED_FOR for session in idle)
        return slow if is_clear else set()

    def poll(self) -> None:
        """Measure the supply, pass it on to the farm, and set the timer for the next poll."""
        farm = self.farm
        caller = self.caller
        on_change = farm.on_change  # read once, because another thread may close the farm
        if on_change is None:
            del caller.stages[self]
            return
        supply = self._measure()
        # While no worker is connected, `farm.supply` is left alone, so that the window waits for the first connections.
        # After `_TIME_TO_CONNECT`, the stage reports its previous supply instead, which at first is empty.
        if supply is not None or self.age >= _TIME_TO_CONNECT:
            previous = self.supply
            self.supply = supply or previous
            # A method without slots adds nothing to the sum, so it only reports once, to end the window's wait.
            has_or_had_slots = self.supply.slots or previous.slots
            if has_or_had_slots or farm.supply is None:
                supplies = [stage.supply for stage in list(farm.stages.values())]
                farm.supply = Supply(*map(sum, zip(*supplies, strict=True)))  # adds them field by field
                on_change()
        self._report_stall()
        self.age += self.interval
        caller.call_later(self.interval, self.poll)
        self.interval = min(1.25 * self.interval, _LONGEST_INTERVAL)

    def _report_stall(self) -> None:
        """Log why the ``scatter`` takes no items, if it has taken none for a while although slots are free."""
        farm = self.farm
        are_slots_full = 0 < self.supply.slots <= self.supply.in_flight
        self.is_busy = are_slots_full or self.caller.has_backlog(self.target)
        has_taken_items = farm.taken != self.taken_before_stall
        if has_taken_items or not self.supply.slots or any(stage.is_busy for stage in list(farm.stages.values())):
            # There is no stall, so postpone the report.
            self.taken_before_stall = farm.taken
            self.report_at_age = max(self.report_at_age, self.age + STALL)
        elif self.age >= self.report_at_age and (reason := farm.held_by) is not None and farm.unread:
            repeat_after = report_stall(farm.unread, self.target.full_name, Explanation(reason))
            self.report_at_age = self.age + repeat_after


current_farm: ContextVar[Farm | None] = ContextVar("rpcnet farm", default=None)
"""The farm of the ``scatter`` whose function is running."""
