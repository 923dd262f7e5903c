"""Searches for an order of concurrent operations that a sequential model accepts. ``_history.py`` records them.

A history is *linearizable* if its operations can be put into one order in which the model gives the recorded results,
and in which an operation comes before all operations that started after its end. An operation is *completed* if its
result is known. Otherwise it is *pending*: it has no end, any result is right, and the order may leave it out.

The search is that of Wing and Gong (1993): extend a valid *prefix* of the order by each operation that may come next.
Lowe (2017) adds memoization: two prefixes with the same operations and the same state of the model have the same
future, so only one of them is extended.

Faults leave many operations pending, and each of them can double the number of prefixes. Three rules limit that:

* A prefix is dropped if an earlier prefix had the same completed operations and the same state, and only used a subset
  of its pending operations. The earlier prefix can do everything that this prefix can.
* Equal pending operations are interchangeable once they have started, so they are used in the order of their starts.
* The most promising prefix is extended first, instead of the latest. A depth-first search would try every order of all
  pending operations before it reconsiders the order of two completed operations.

Sets of operations are integers with one bit for each operation.
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Callable, Hashable, Iterator, Sequence
from itertools import count
from typing import Any, TypeAlias

import attrs

from rpcnet.errors import ConfigError

Model: TypeAlias = Callable[..., tuple[Any, Any]]
"""Takes a state, and the name and the arguments of an operation. Returns the next state and the result."""

_PENDING_COST = 4
"""When prefixes are ranked, the use of one pending operation outweighs this many completed operations."""
_MAX_SUBSETS = 32
"""A prefix is compared with at most this many earlier prefixes, so that each step takes a bounded time."""


@attrs.define(eq=False)
class Operation:
    """One operation of a history. ``start`` and ``end`` are positions in the order of all starts and ends."""

    name: str
    arguments: tuple[Any, ...]
    start: int
    end: float = math.inf
    """Infinite while the operation is pending."""
    result: Any = None

    @property
    def is_pending(self) -> bool:
        return self.end == math.inf


@attrs.define(eq=False)
class Prefix:
    """A valid beginning of the order. It is a linked list, from the last operation backwards."""

    state: Hashable
    """The state of the model after the last operation."""
    last: Operation | None = None
    before: Prefix | None = None
    first_missing: int = 0
    """The index of the first completed operation that is not in the prefix."""
    later: int = 0
    """The completed operations in the prefix from that index on. Bit 0 stands for ``first_missing``."""
    pending: int = 0
    """The pending operations in the prefix."""

    @property
    def n_completed(self) -> int:
        return self.first_missing + self.later.bit_count()

    def steps(self) -> list[tuple[Operation, Hashable]]:
        """Return the operations in their order, each with the state after it."""
        steps = []
        prefix = self
        while prefix.last is not None and prefix.before is not None:
            steps.append((prefix.last, prefix.state))
            prefix = prefix.before
        return steps[::-1]


class OutOfStepsError(Exception):
    """The search has called the model as often as it may."""


class Search:
    """One search for a valid order.

    Args:
        operations: the operations, in the order of their starts.
        model: the sequential model.
        initial: the first state of the model.
        max_steps: how often the search may call the model.
    """

    def __init__(self, operations: Sequence[Operation], model: Model, initial: Hashable, max_steps: int) -> None:
        self.completed = [operation for operation in operations if not operation.is_pending]
        self.pending = [operation for operation in operations if operation.is_pending]
        self.longest = Prefix(initial)
        """The prefix with the most completed operations so far."""
        self._model = model
        self._steps_left = max_steps
        self._twins = _earlier_twins(self.pending)
        self._seen: set[Hashable] = set()
        self._pending_sets: dict[Hashable, list[int]] = {}
        """The sets of pending operations with which prefixes have reached the same completed operations and state."""

    def run(self) -> bool:
        """Return whether a valid order exists.

        Raises:
            OutOfStepsError: the search has reached its limit.
            ConfigError: the model has returned something invalid.
        """
        numbers = count(1)
        self._is_new(self.longest)
        queue = [(0, 0, self.longest)]
        while queue:
            _, _, prefix = heapq.heappop(queue)
            if prefix.n_completed > self.longest.n_completed:
                self.longest = prefix
            if prefix.first_missing == len(self.completed):
                return True
            for longer in self._extensions(prefix):
                if self._is_new(longer):
                    cost = _PENDING_COST * longer.pending.bit_count() - longer.n_completed
                    heapq.heappush(queue, (cost, next(numbers), longer))
        return False

    def candidates(self, prefix: Prefix) -> tuple[list[int], list[int]]:
        """Return the indices of the completed and of the pending operations that may follow a prefix.

        An operation may follow if it started before the end of every operation that is missing from the prefix.
        """
        completed = []
        first_end = math.inf
        for index in range(prefix.first_missing, len(self.completed)):
            operation = self.completed[index]
            if operation.start > first_end:
                break
            if not _has(prefix.later, index - prefix.first_missing):
                completed.append(index)
                first_end = min(first_end, operation.end)
        pending = []
        for index, operation in enumerate(self.pending):
            if operation.start > first_end:
                break
            if not _has(prefix.pending, index):
                pending.append(index)
        return completed, pending

    def apply(self, state: Hashable, operation: Operation) -> tuple[Hashable, Any]:
        """Call the model, and return its next state and its result."""
        returned: object = self._model(state, operation.name, *operation.arguments)
        match returned:
            case tuple([next_state, result]):
                check_hashable("the state of the model", next_state)
                return next_state, result
            case _:
                raise ConfigError(f"the model returned {returned!r} for {operation.name}: must be (state, result)")

    def _extensions(self, prefix: Prefix) -> Iterator[Prefix]:
        """Yield the valid prefixes that have one more operation."""
        completed, pending = self.candidates(prefix)
        for index in completed:
            operation = self.completed[index]
            state, result = self._step(prefix.state, operation)
            if result == operation.result:
                first_missing = prefix.first_missing
                later = prefix.later | 1 << (index - first_missing)
                while _has(later, 0):
                    first_missing += 1
                    later >>= 1
                yield Prefix(state, operation, prefix, first_missing, later, prefix.pending)
        for index in pending:
            twin = self._twins[index]
            if twin is None or _has(prefix.pending, twin):
                operation = self.pending[index]
                state, _ = self._step(prefix.state, operation)
                yield Prefix(state, operation, prefix, prefix.first_missing, prefix.later, prefix.pending | 1 << index)

    def _step(self, state: Hashable, operation: Operation) -> tuple[Hashable, Any]:
        if self._steps_left == 0:
            raise OutOfStepsError
        self._steps_left -= 1
        return self.apply(state, operation)

    def _is_new(self, prefix: Prefix) -> bool:
        """Remember a prefix, and return whether it may lead to an order to which no earlier prefix leads."""
        position = (prefix.first_missing, prefix.later, prefix.state)
        pending_sets = self._pending_sets.setdefault(position, [])
        if any(earlier & prefix.pending == earlier for earlier in pending_sets):
            return False
        if len(pending_sets) < _MAX_SUBSETS:
            pending_sets.append(prefix.pending)
            return True
        is_new = (position, prefix.pending) not in self._seen
        self._seen.add((position, prefix.pending))
        return is_new


def check_hashable(what: str, value: object) -> None:
    """Raise ConfigError unless a value can be the key of a dict."""
    try:
        hash(value)
    except TypeError:
        raise ConfigError(f"{what} is {value!r}: must be hashable, such as a tuple or a frozenset") from None


def _has(bits: int, index: int) -> bool:
    return bool(bits >> index & 1)


def _earlier_twins(operations: Sequence[Operation]) -> list[int | None]:
    """Return for each operation the index of the latest earlier operation that is equal to it, or None."""
    twins: list[int | None] = []
    latest: dict[Hashable, int] = {}
    for index, operation in enumerate(operations):
        # The types are a part of the key, because a model may tell 1 from True.
        key = (operation.name, operation.arguments, tuple(map(type, operation.arguments)))
        try:
            twins.append(latest.get(key))
            latest[key] = index
        except TypeError:  # An argument is not hashable, so the operation counts as unique.
            twins.append(None)
    return twins
