"""The workers behind a ``scatter``: it follows their slots, and tells them how many items are still to come.

The rules of this file:

* A stage is a method with a selector. The stages of a function are learned from the calls that it makes.
* A caller is only used in the thread of its run. Any thread may read ``Farm.supply``, and close the farm.
* Slots are polled, because they change without any call ending. The first polls wait for connections, and are frequent.
* Under a timeout, free slots only count while the requests on their way need less than a quarter of that time, and
  none has taken longer: connections do not share a link equally, and new uploads can starve an old one.
* Meanwhile the other workers are probed. If none is delayed, the slow uploads use other links, and do not count.
* Under a timeout, a worker has no more slots than requests fit into its ``max_request_bytes``. A broken one has
  a single slot, for its trials.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from contextvars import ContextVar
from typing import NamedTuple, Protocol

import attrs

from rpcnet._clients.targets import Target
from rpcnet._clients.wait_reasons import STALL, Explanation, WaitReason, report_stall
from rpcnet._core.scheduling.backlog import RemoteSlots
from rpcnet._net.pump import PortPump
from rpcnet._net.rpc.client_session import ClientSession

from .code import CodeCaller, CodeCheck

_FIRST_INTERVAL = 0.01
_LONGEST_INTERVAL = 0.25
_MAX_STAGES = 16
_MAX_PROBES = 32
_SHORT_BYTES = 32 << 10
_FIRST_RATE = 1e6
"""The bytes per second with which a scatter under a timeout starts. An item that it has not taken loses no time."""
_SUSPECTED_FOR = 10.0
"""Seconds after a late answer to a probe in which a worker is taken to be behind the slow link."""
_TIME_TO_CONNECT = 3.0
"""Seconds after which a method whose workers have not answered is taken to have no slots."""


class Supply(NamedTuple):
    """What the workers of a method with ``concurrency`` can take; all 0 for other methods."""

    slots: int = 0
    """An estimate, in which the workers without a connection are like the others."""
    room: int = 0
    """The slots, and the calls that are prefetched."""
    sure_slots: int = 0
    """Those that requests can reach, with one for each worker without a connection."""
    in_flight: int = 0
    retries: int = 0
    """The jobs that have failed, and wait for a slot or for their next outcome; only few if they have a timeout."""
    request_bytes: int = 0
    """The size of a call that has waited lately."""
    unsent_bytes: int = 0
    recent_bytes: float = 0.0
    """These two are sums over the connections; see ``Throughput``."""
    sending_for: float = 0.0
    """The longest time for which one of them has had much to send."""


class _Caller(CodeCaller, Protocol):
    stages: dict[Stage, None]
    pump: PortPump

    def connections(self, target: Target) -> list[ClientSession | None] | None: ...
    def broken_connections(self, target: Target) -> set[ClientSession | None]: ...
    def call_later(self, seconds: float, function: Callable[[], None]) -> None: ...
    def waiting_retries(self, target: Target) -> int: ...
    def has_backlog(self, target: Target) -> bool: ...


@attrs.define(eq=False)
class Farm:
    """The stages of one ``scatter``."""

    on_change: Callable[[], object] | None = None
    """Called in the thread of a caller when ``supply`` may have changed; None once the ``scatter`` has ended."""
    supply: Supply | None = attrs.field(factory=Supply)
    """That of all stages; None until the first worker of a scattered method has answered."""
    request_bytes: int = 0
    """The size of the latest item's request, if it is known."""
    total: int = 0
    """The number of items, if it is known."""
    taken: int = 0
    """The number of items that have been taken."""
    held_by: WaitReason | None = None
    """Why no further item may be taken now; None if one may."""
    stages: dict[object, Stage] = attrs.field(factory=dict)
    code: CodeCheck = attrs.field(factory=CodeCheck)

    @property
    def unread(self) -> int:
        """The number of items that have not been taken; 1 if that is not known."""
        return max(self.total - self.taken, 0) if self.total else int(self.on_change is not None)

    def note(self, caller: _Caller, target: Target, calls: float = 1) -> None:
        """Count calls for the items; infinitely many if every item makes one."""
        key = caller, target.name, target.where, target.node
        if (stage := self.stages.get(key)) is not None:
            stage.calls += calls
        elif len(self.stages) < _MAX_STAGES and self.on_change is not None:
            stage = self.stages[key] = Stage(self, caller, target, calls)
            caller.stages[stage] = None
            self.code.watch(caller, target)
            stage.poll()

    def slots_in_time(self, supply: Supply, size: int, timeout: float) -> int:
        """Return how many calls can be in progress, if each has a slot and its request of this size arrives soon."""
        unsent = min(supply.unsent_bytes, supply.in_flight * size)  # the rest belongs to other calls
        is_slow = size > _SHORT_BYTES and supply.sending_for > timeout / 4
        rate = max(supply.recent_bytes, _FIRST_RATE)
        more = (rate * timeout / 4 - unsent) / size
        if unsent < rate * _FIRST_INTERVAL:  # a repeated argument may not be sent at all
            more = max(more, supply.in_flight)
        return math.ceil(min(supply.sure_slots, supply.in_flight + more)) if more > 0 and not is_slow else 1

    def close(self) -> None:
        """End the reports; each stage leaves its caller at its next poll."""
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
    supply: Supply = attrs.field(factory=Supply)
    interval: float = _FIRST_INTERVAL
    age: float = 0.0
    stands_at: tuple[int, float] = (0, STALL)
    """The items that were taken, and the age at which to log why if there are no more by then."""
    is_busy: bool = False
    """Whether its calls have all slots, or wait for one."""

    @property
    def share(self) -> float:
        return min(self.calls / max(self.farm.taken, 1), 1)

    def unsent(self) -> int:
        """Return how many of the remaining items will come here, if they behave like those before them.

        An item that passes several stages of one service counts once in all.
        """
        farm = self.farm
        service = self.target.name[0]
        shares = sum(stage.share for stage in list(farm.stages.values()) if stage.target.name[0] == service)
        return round(max(farm.total - farm.taken, 0) * self.share / max(shares, 1))

    def _measure(self) -> Supply | None:
        """Return the supply; None if no worker is connected."""
        if (workers := self.caller.connections(self.target)) is None:
            return Supply()
        found = {
            session: slots
            for session in workers
            if session and (entry := session.methods.get(self.target.name)) and entry.concurrency
            if (slots := session.slots_of(entry))
        }
        if not found:
            return Supply() if any(workers) else None
        now = self.caller.pump.clock.current_time()
        known = sum([each.slots or 1 for each in found.values()])
        links = {session: session.throughput for session in found}
        since = {session: link.busy_since for session, link in links.items() if link.queued > _SHORT_BYTES}
        apart = set() if self.target.timeout is None else self._slow_on_their_own(found, since, now)
        size = self.farm.request_bytes or max([each.request_bytes for each in found.values()])
        sure = 0
        broken = self.caller.broken_connections(self.target)
        for each, slots in found.items():
            reachable = slots.in_flight if each in apart else each.calls_that_fit(self.target.name, size)
            sure += min(max(slots.in_flight, 1) if each in broken else reachable, slots.slots or 1)
        others = [session for session in found if session not in apart]
        return Supply(
            slots=known * len(workers) // len(found),
            room=sum([each.room or 1 for each in found.values()]) * len(workers) // len(found),
            sure_slots=sure + len(workers) - len(found),
            in_flight=sum([each.in_flight for each in found.values()]),
            retries=self.caller.waiting_retries(self.target),
            request_bytes=max([each.request_bytes for each in found.values()]),
            unsent_bytes=sum([session.unsent_bytes for session in others]),
            recent_bytes=sum([link.recent_bytes for link in links.values()]),
            sending_for=now - min([since.get(session, now) for session in others]),
        )

    def _slow_on_their_own(
        self, found: dict[ClientSession, RemoteSlots], since: dict[ClientSession, float], now: float
    ) -> set[ClientSession]:
        """Return the connections with slow uploads if those delay no other, and probe the others to find that out."""
        idle = [session for session in found if session not in since]
        slow = {session for session in found if since.get(session, now) <= now - _LONGEST_INTERVAL}
        latest = max([since[session] for session in slow], default=now)
        unproved = [session for session in idle if not session.path.passes(latest)]
        for session in unproved[:_MAX_PROBES]:
            if since or (self.farm.request_bytes > _SHORT_BYTES and session.path.usual.seconds == math.inf):
                found[session].probe()
        is_clear = idle and not unproved and all(each.path.late_at < now - _SUSPECTED_FOR for each in idle)
        return slow if is_clear else set()

    def poll(self) -> None:
        farm, caller = self.farm, self.caller
        if (on_change := farm.on_change) is None:
            del caller.stages[self]
            return
        if (supply := self._measure()) is not None or self.age >= _TIME_TO_CONNECT:
            before, self.supply = self.supply, supply or self.supply
            if self.supply.slots or before.slots or farm.supply is None:
                farm.supply = Supply(*map(sum, zip(*[each.supply for each in list(farm.stages.values())], strict=True)))
                on_change()
        self._report_stall()
        self.age += self.interval
        caller.call_later(self.interval, self.poll)
        self.interval = min(1.25 * self.interval, _LONGEST_INTERVAL)

    def _report_stall(self) -> None:
        farm, (taken, report_at) = self.farm, self.stands_at
        self.is_busy = 0 < self.supply.slots <= self.supply.in_flight or self.caller.has_backlog(self.target)
        if farm.taken != taken or not self.supply.slots or any(each.is_busy for each in list(farm.stages.values())):
            self.stands_at = farm.taken, max(report_at, self.age + STALL)
        elif self.age >= report_at and (reason := farm.held_by) is not None and farm.unread:
            self.stands_at = taken, self.age + report_stall(farm.unread, self.target.full_name, Explanation(reason))


current_farm: ContextVar[Farm | None] = ContextVar("rpcnet farm", default=None)
"""The farm of the ``scatter`` whose function is running."""
