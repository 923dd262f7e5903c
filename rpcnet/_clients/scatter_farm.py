"""The workers behind a ``scatter``: it follows their slots, and tells them how many items are still to come.

The rules of this file:

* A stage is a method with a selector. The stages of a function are learned from the calls that it makes.
* A caller is only used in the thread of its run. Any thread may read ``Farm.supply``, and close the farm.
* Slots are polled, because they change without any call ending. The first polls wait for connections, and are frequent.
* Under a timeout, free slots only count while the requests on their way need less than a quarter of that time, and
  none has taken longer: connections do not share a link equally, and new uploads can starve an old one.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from contextvars import ContextVar
from typing import NamedTuple, Protocol

import attrs

from rpcnet._core.scheduling.transfers import ASSUMED_RATE
from rpcnet._net.rpc.client_session import ClientSession

from .targets import Target

_FIRST_INTERVAL, _LONGEST_INTERVAL = 0.01, 0.25
_MAX_STAGES, _SHORT_BYTES = 16, 32 << 10
_TIME_TO_CONNECT = 3.0
"""Seconds after which a method whose workers have not answered is taken to have no slots."""


class Supply(NamedTuple):
    """What the workers of a method with ``concurrency`` can take; all 0 for other methods."""

    slots: int = 0
    """An estimate, in which the workers without a connection are like the others."""
    room: int = 0
    """The slots, and the calls that are prefetched."""
    sure_slots: int = 0
    """With one for each worker without a connection."""
    in_flight: int = 0
    request_bytes: int = 0
    """The size of a call that has waited lately."""
    unsent_bytes: int = 0
    sent_bytes: int = 0
    """These two are sums over the connections."""
    sending_for: float = 0.0
    """The longest time for which one of them has had much to send."""


class _Caller(Protocol):
    unsent: dict[Callable[[], int], Target]

    def connections(self, target: Target) -> list[ClientSession | None] | None: ...
    def call_later(self, seconds: float, function: Callable[[], None]) -> None: ...


@attrs.define(eq=False)
class Farm:
    """The stages of one ``scatter``."""

    on_change: Callable[[], object] | None = None
    """Called in the thread of a caller when ``supply`` may have changed; None once the ``scatter`` has ended."""
    supply: Supply | None = attrs.field(factory=Supply)
    """That of all stages; None until the first worker of a scattered method has answered."""
    rate: float = ASSUMED_RATE
    """The bytes that were sent in about the last second."""
    total: int = 0
    """The number of items, if it is known."""
    taken: int = 0
    """The number of items that have been taken."""
    stages: dict[object, _Stage] = attrs.field(factory=dict)

    def note(self, caller: _Caller, target: Target, calls: float = 1) -> None:
        """Count calls for the items; infinitely many if every item makes one."""
        key = caller, target.name, target.where, target.node
        if (stage := self.stages.get(key)) is not None:
            stage.calls += calls
        elif len(self.stages) < _MAX_STAGES and self.on_change is not None:
            stage = self.stages[key] = _Stage(self, caller, target, calls)
            caller.unsent[stage.unsent] = target
            stage.poll()

    def slots_in_time(self, supply: Supply, size: int, timeout: float) -> int:
        """Return how many calls can be in progress, if each has a slot and its request of this size arrives soon."""
        unsent = min(supply.unsent_bytes, supply.in_flight * size)  # the rest belongs to other calls
        is_slow = size > _SHORT_BYTES and supply.sending_for > timeout / 4
        more = (self.rate * timeout / 4 - unsent) / size
        if unsent < self.rate * _FIRST_INTERVAL:  # a repeated argument may not be sent at all
            more = max(more, supply.in_flight)
        return math.ceil(min(supply.sure_slots, supply.in_flight + more)) if more > 0 and not is_slow else 1

    def close(self) -> None:
        """End the reports; each stage leaves its caller at its next poll."""
        self.on_change, self.total, self.stages = None, 0, {}


@attrs.define(eq=False)
class _Stage:
    farm: Farm
    caller: _Caller
    target: Target
    calls: float
    supply: Supply = attrs.field(factory=Supply)
    interval: float = _FIRST_INTERVAL
    age: float = 0.0
    sending_since: dict[int, float] = attrs.field(factory=dict)
    """By the id of a connection."""

    @property
    def share(self) -> float:
        return min(self.calls / max(self.farm.taken, 1), 1)

    def unsent(self) -> int:
        """Return how many of the remaining items will come here, if they behave like those before them.

        An item that passes several stages of one service counts once in all.
        """
        farm, service = self.farm, self.target.name[0]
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
        known = sum([each.slots or 1 for each in found.values()])
        sending = [id(session) for session in found if session.unsent_bytes > _SHORT_BYTES]
        self.sending_since = {each: self.sending_since.get(each, self.age) for each in sending}
        return Supply(
            slots=known * len(workers) // len(found),
            room=sum([each.room or 1 for each in found.values()]) * len(workers) // len(found),
            sure_slots=known + len(workers) - len(found),
            in_flight=sum([each.in_flight for each in found.values()]),
            request_bytes=max([each.request_bytes for each in found.values()]),
            unsent_bytes=sum([session.unsent_bytes for session in found]),
            sent_bytes=sum([session.link.acknowledged_bytes for session in found]),
            sending_for=self.age - min(self.sending_since.values(), default=self.age),
        )

    def poll(self) -> None:
        farm, caller = self.farm, self.caller
        if (on_change := farm.on_change) is None:
            del caller.unsent[self.unsent]
            return
        if (supply := self._measure()) is not None or self.age >= _TIME_TO_CONNECT:
            before, self.supply = self.supply, supply or self.supply
            if before.slots:
                sent = max(self.supply.sent_bytes - before.sent_bytes, 0)
                farm.rate = max(farm.rate * (1 - self.interval) + sent, ASSUMED_RATE)
            if self.supply.slots or before.slots or farm.supply is None:
                farm.supply = Supply(*map(sum, zip(*[each.supply for each in list(farm.stages.values())], strict=True)))
                on_change()
        self.age += self.interval
        caller.call_later(self.interval, self.poll)
        self.interval = min(1.25 * self.interval, _LONGEST_INTERVAL)


current_farm: ContextVar[Farm | None] = ContextVar("rpcnet farm", default=None)
"""The farm of the ``scatter`` whose function is running."""
