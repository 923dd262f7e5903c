"""Moves keys whose loaded values evict each other to worker processes with room.

The rules of this file:

* A key only moves if it is an argument of the value. Any other, such as a conversation, may have state in its process.
  So may one that never spills over.
* A process has room if it has a free place, or a value that was not used between the last two loads of the key.
* After a move, only later loads count in both processes. So of two keys that collide, one stays.
* If a key cannot move, room is scarce, and a hot key that spills over would evict the values of others. From then on,
  the calls of the service only spill over to spare processes: those that have since had room for a while.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import cast

import attrs

from rpcnet._core.balancing.affinity import process_order, slot_of
from rpcnet._handlers.loaded_entries import Entry
from rpcnet._services.keys import key_text
from rpcnet._util.bounded_dict import BoundedDict

_MAX_MOVED = 4096
_LEAST_IDLE = 0.5
"""Seconds; longer than the interval at which a busy process reports its room."""
_SPARE_AFTER = 5.0
_SPARE_AFTER_RELOADS = 3
"""Room is spare after so many seconds, and intervals between reloads, so that keys that collide get it first."""


def movable_slots(entry: Entry) -> list[int]:
    """Return the slots of the keys that have led calls to a value, and are among its arguments."""
    texts = map(key_text, cast("tuple[object, ...]", entry.key))
    slots = {slot_of(text) for text in texts if text is not None}
    uses = list(entry.uses)
    uses += [outer for use in uses if use.loading is not None for outer in list(use.loading.uses)]
    return sorted(slots & {affinity[0] for use in uses if (affinity := getattr(use.call, "affinity", None))})


@attrs.define
class _Shortage:
    """The last time at which a value was thrashing and its key could not move."""

    method: str
    at: float
    spare_after: float
    spare: set[int] = attrs.field(factory=set)


class Placement:
    """The keys of a pool that have moved, given its number of processes."""

    def __init__(self, count: int) -> None:
        self._count = count
        self._moved: BoundedDict[tuple[str, int], Sequence[int]] = BoundedDict(_MAX_MOVED)
        self._changed_at = [-math.inf] * count
        self.shortages: dict[str, _Shortage] = {}
        """By service."""

    def order(self, service: str, key_slot: int) -> Sequence[int]:
        """Return the indices of the processes, the owner of a key first."""
        return self._moved.get((service, key_slot)) or process_order(key_slot, self._count)

    def note_shortage(self, service: str, method: str, interval: float, now: float) -> None:
        """Restrict spill-over, because a value that is loaded again after each interval has nowhere to go."""
        self.shortages[service] = _Shortage(method, now, max(_SPARE_AFTER, _SPARE_AFTER_RELOADS * interval))

    def is_spare(self, service: str, index: int, room_since: Mapping[str, float], now: float) -> bool:
        """Return whether calls of a service with a shortage may spill over to a process, given its room by method."""
        shortage = self.shortages[service]
        if now - max(room_since.get(shortage.method, math.inf), shortage.at) >= shortage.spare_after:
            shortage.spare.add(index)  # it stays so while those calls fill it
        return index in shortage.spare

    def move(
        self, service: str, key_slot: int, *, source: int, loaded_at: float, room_since: Mapping[int, float], now: float
    ) -> int | None:
        """Move a key that is thrashing, if that helps; return the index of its new owner.

        Args:
            service: the name of the service.
            key_slot: the slot of the key.
            source: the process that has just loaded its value.
            loaded_at: the time of the load before.
            room_since: since when each process that is ready has had room.
            now: the time.
        """
        order = self.order(service, key_slot)
        if order[0] != source or loaded_at < self._changed_at[source]:
            return None
        since = {index: max(room_since.get(index, math.inf), self._changed_at[index]) for index in order[1:]}
        target = min(since, key=since.__getitem__, default=None)
        if target is None or since[target] >= min(loaded_at, now - _LEAST_IDLE):
            return None
        self._moved.renew((service, key_slot), [target, *(index for index in order if index != target)])
        self._changed_at[source] = self._changed_at[target] = now
        return target
