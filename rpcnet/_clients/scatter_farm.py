"""The workers behind a ``scatter``: it follows their slots, and tells them how many items are still to come.

The rules of this file:

* A stage is a method with a selector. The stages of a function are learned from the calls that it makes.
* A caller is only used in the thread of its run. Any thread may read ``Farm.slots``, and close the farm.
* Slots are polled, because they change without any call ending. The first polls wait for connections, and are frequent.
"""

from __future__ import annotations

from collections.abc import Callable
from contextvars import ContextVar
from typing import Protocol

import attrs

from .targets import Target

_FIRST_INTERVAL, _LONGEST_INTERVAL = 0.01, 0.25
_MAX_STAGES = 16


class _Caller(Protocol):
    unsent: dict[Callable[[], int], Target]

    def slots(self, target: Target) -> int: ...
    def call_later(self, seconds: float, function: Callable[[], None]) -> None: ...


@attrs.define(eq=False)
class Farm:
    """The stages of one ``scatter``."""

    on_change: Callable[[], object] | None = None
    """Called in the thread of a caller when ``slots`` has changed; None once the ``scatter`` has ended."""
    slots: int = 0
    """The slots of all stages whose methods declare ``concurrency``."""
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

    def close(self) -> None:
        """End the reports; each stage leaves its caller at its next poll."""
        self.on_change, self.total, self.stages = None, 0, {}


@attrs.define(eq=False)
class _Stage:
    farm: Farm
    caller: _Caller
    target: Target
    calls: float
    slots: int = 0
    interval: float = _FIRST_INTERVAL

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

    def poll(self) -> None:
        farm, caller = self.farm, self.caller
        if (on_change := farm.on_change) is None:
            del caller.unsent[self.unsent]
            return
        if (slots := caller.slots(self.target)) != self.slots:
            self.slots = slots
            farm.slots = sum(stage.slots for stage in list(farm.stages.values()))
            on_change()
        caller.call_later(self.interval, self.poll)
        self.interval = min(1.25 * self.interval, _LONGEST_INTERVAL)


current_farm: ContextVar[Farm | None] = ContextVar("rpcnet farm", default=None)
"""The farm of the ``scatter`` whose function is running."""
