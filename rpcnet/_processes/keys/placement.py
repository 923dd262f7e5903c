"""Moves a key to another worker process if its loaded value keeps being evicted in its own process.

Calls with the same key, such as the name of a model, go to the same worker process, the key's *owner*. The node only
knows a key by its hash, the key's *bucket*. Each bucket has an order of the processes, with the owner first, and moving
a key means changing that order. If the owner has too many calls, further calls *spill over* to the next process in the
order. A ``@loaded`` method loads costly values, such as models, and caches a limited number of them in each process.

Suppose that the busy models A and B both belong to process 0, whose cache holds one value. Each call then evicts the
other model, which is called *thrashing*, while the cache of process 1 is empty. Process 0 reports the thrashing to the
node, and process 1 reports that it has room. The node then makes process 1 the owner of A.

The rules of this file:

* A key only moves if it is an argument of the ``@loaded`` method. Any other key, such as the id of a conversation, may
  have state in its process that would be lost. For the same reason, a key only moves if its method allows
  spill-over. Other calls have no ``affinity`` in the worker process, so :func:`movable_buckets` ignores them.
* A process has *room* if its cache is not full, or has a value that is not in use. It has had that room since the last
  use of that value, or for ever if the cache is not full.
* A key only moves to room that is older than the key's previous load. Suppose that A was loaded at 10 s, and again at
  12 s. It may displace a value that was last used at 9 s, but not one that was used at 11 s. So a key displaces no
  value that is used as often as the key itself.
* In the example, B is reported as thrashing too, but must not follow A. So after a move, the two processes start
  afresh: a load before the move is no evidence of thrashing, and room only counts from the time of the move.
* If a thrashing key cannot move, the service has a *shortage* of room. A busy key that spills over would then evict the
  values of other keys. So from then on, the calls of the service only spill over to *spare* processes: processes that
  have had room for a while since the shortage. A shortage never ends, but a later shortage replaces it.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import cast

import msgspec

from rpcnet._core.balancing.affinity import bucket_of, process_order
from rpcnet._handlers.loaded.loaded_entries import Entry
from rpcnet._services.keys import key_text
from rpcnet._util.bounded_dict import BoundedDict

_MAX_MOVED = 4096
_LEAST_IDLE = 0.5
"""Seconds for which a process must have had room. This is longer than the interval at which it reports its room."""
_SPARE_AFTER = 5.0
_SPARE_AFTER_RELOADS = 3
"""A process is spare once it has had room for ``_SPARE_AFTER`` seconds, and for this many intervals between reloads.

The delay lets a thrashing key move to the room before calls that spill over fill it.
"""


def movable_buckets(entry: Entry) -> list[int]:
    """Return the buckets of the keys that may move because a value is thrashing. Runs in the worker process.

    ``entry`` is the cached value. Its ``key`` has the arguments of the ``@loaded`` method, and its ``uses`` say which
    calls use it now. A key may move if it is among those arguments, and has also routed one of those calls.
    """
    texts = map(key_text, cast("tuple[object, ...]", entry.key))
    argument_buckets = {bucket_of(text) for text in texts if text is not None}
    direct_uses = list(entry.uses)
    # Suppose that the load of a model uses this value, a tokenizer. `use.loading` is then the model's entry, and the
    # calls that wait for the model count too.
    indirect_uses = [outer for use in direct_uses if use.loading is not None for outer in list(use.loading.uses)]
    routing_buckets = set()
    for use in direct_uses + indirect_uses:
        if affinity := getattr(use.call, "affinity", None):
            key_bucket, _ = affinity
            routing_buckets.add(key_bucket)
    return sorted(argument_buckets & routing_buckets)


class _Shortage(msgspec.Struct):
    """The latest occasion on which a value of a service was thrashing, and its key could not move."""

    method: str
    """The ``@loaded`` method of the value."""
    at: float
    spare_after: float
    """Seconds for which a process must have had room to become spare."""
    spare: set[int] = msgspec.field(default_factory=set)
    """The indexes of the processes that have become spare since then."""


class Placement:
    """The order of the processes for each key of a pool, given the pool's number of processes."""

    def __init__(self, count: int) -> None:
        self._count = count
        self._moved: BoundedDict[tuple[str, int], Sequence[int]] = BoundedDict(_MAX_MOVED)
        """The new order of the processes for each key that has moved, by service and key bucket."""
        self._changed_at = [-math.inf] * count
        """When a key has last moved from or to each process, by the index of the process."""
        self.shortages: dict[str, _Shortage] = {}
        """By service."""

    def order(self, service: str, key_bucket: int) -> Sequence[int]:
        """Return the indices of the processes, the owner of a key first."""
        return self._moved.get((service, key_bucket)) or process_order(key_bucket, self._count)

    def has_changed_since(self, index: int, loaded_at: float) -> bool:
        """Return whether a key has moved from or to a process since a load, which then is no evidence of thrashing."""
        return loaded_at < self._changed_at[index]

    def note_shortage(self, service: str, method: str, interval: float, now: float) -> None:
        """Restrict spill-over, because a thrashing key cannot move. Its value reloads every ``interval`` seconds."""
        self.shortages[service] = _Shortage(method, now, max(_SPARE_AFTER, _SPARE_AFTER_RELOADS * interval))

    def is_spare(self, service: str, index: int, room_since: Mapping[str, float], now: float) -> bool:
        """Return whether calls of a service with a shortage may spill over to a process.

        Args:
            service: the name of the service.
            index: the index of the process.
            room_since: since when this one process has had room, by ``@loaded`` method.
            now: the time.
        """
        shortage = self.shortages[service]
        # Room only counts from the time of the shortage. For a process without room, `since` is infinite.
        since = max(room_since.get(shortage.method, math.inf), shortage.at)
        if now - since >= shortage.spare_after:
            shortage.spare.add(index)  # The process stays spare, even when the calls that spill over fill its room.
        return index in shortage.spare

    def move(
        self,
        service: str,
        key_bucket: int,
        *,
        source: int,
        loaded_at: float,
        room_since: Mapping[int, float],
        now: float,
    ) -> int | None:
        """Move a thrashing key if that helps. Return the index of its new owner, or None if the key stays.

        Args:
            service: the name of the service.
            key_bucket: the bucket of the key.
            source: the index of the process that has just loaded the key's value again.
            loaded_at: when that process had loaded the value before.
            room_since: since when each ready process has had room in the cache of the key's value, by index.
            now: the time.
        """
        order = self.order(service, key_bucket)
        if order[0] != source:
            return None  # The calls have only spilled over to that process.
        if self.has_changed_since(source, loaded_at):
            return None  # The move of another key may have solved the problem.
        # Choose the other process that has had room for the longest time. Its room only counts from the latest move
        # from or to that process. For a process without room, the time is infinite.
        since = {index: max(room_since.get(index, math.inf), self._changed_at[index]) for index in order[1:]}
        target = min(since, key=since.__getitem__, default=None)
        if target is None:
            return None  # The pool has no other process.
        # The room must be older than the previous load of the value, and must have lasted for `_LEAST_IDLE`.
        room_needed_before = min(loaded_at, now - _LEAST_IDLE)
        if since[target] >= room_needed_before:
            return None
        self._moved.renew((service, key_bucket), [target, *(index for index in order if index != target)])
        self._changed_at[source] = self._changed_at[target] = now
        return target
