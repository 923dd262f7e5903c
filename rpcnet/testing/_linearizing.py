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

Sets of operations are integers. Each pending operation has a bit of its own. A completed operation only needs its bit
while it runs, and later operations reuse that bit. So the cost of a step depends on how many operations run
concurrently, and not on how long one of them stays open.

``_model_states.py`` saves and restores the states, because a model may change its state in place.
"""

from __future__ import annotations

import heapq
import math
import reprlib
from bisect import bisect_left
from collections import deque
from collections.abc import Callable, Hashable, Iterator, Sequence
from itertools import count
from typing import Any, Self, TypeAlias

import attrs

from rpcnet.errors import ConfigError

from ._model_states import ModelStates, Snapshot, is_hashable

Model: TypeAlias = Callable[..., tuple[Any, Any]]
"""Takes a state, and the name and the arguments of an operation. Returns the next state and the result."""

_PENDING_COST = 4
"""When prefixes are ranked, the use of one pending operation outweighs this many completed operations."""
_MAX_SUBSETS = 32
"""A prefix is compared with at most this many earlier prefixes, so that each step takes a bounded time."""
_REPR = reprlib.Repr()
_REPR.maxstring = _REPR.maxother = 100
_REPR.maxlist = _REPR.maxtuple = _REPR.maxset = _REPR.maxfrozenset = _REPR.maxdict = 20
shown = _REPR.repr
"""Returns a short text for a value of the user, for error messages."""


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

    def __str__(self) -> str:
        return f"{self.name}({', '.join(map(shown, self.arguments))})"


@attrs.define(eq=False)
class Prefix:
    """A valid beginning of the order. It is a linked list, from the last operation backwards."""

    state: Snapshot
    """The state of the model after the last operation."""
    usable: int
    """The pending operations that are not in the prefix, and whose earlier equal operations all are."""
    last: Operation | None = None
    before: Prefix | None = None
    n_ended: int = 0
    """How many completed operations are in the prefix without a gap, in the order of their ends."""
    early: int = 0
    """The other completed operations in the prefix. They are all still running when the first missing one ends."""
    pending: int = 0
    """The pending operations in the prefix."""

    @property
    def n_completed(self) -> int:
        return self.n_ended + self.early.bit_count()

    def steps(self) -> list[tuple[Operation, Snapshot]]:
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
    """One search for a valid order. Use it as a context manager, which undoes the model's changes of ``initial``.

    Args:
        operations: the operations, in the order of their starts.
        model: the sequential model.
        initial: the first state of the model.
        max_steps: how often the search may call the model.
    """

    def __init__(self, operations: Sequence[Operation], model: Model, initial: Hashable, max_steps: int) -> None:
        self.completed = [operation for operation in operations if not operation.is_pending]
        self.pending = [operation for operation in operations if operation.is_pending]
        self._overlaps = _Overlaps(self.completed)
        self._pending_starts = [operation.start for operation in self.pending]
        self._later_twins = _later_twins(self.pending)
        self._model = model
        self._states = ModelStates()
        self._steps_left = max_steps
        self._seen: set[Hashable] = set()
        self._pending_sets: dict[Hashable, list[int]] = {}
        """The sets of pending operations with which prefixes have reached the same completed operations and state."""

        without_earlier_twin = set(range(len(self.pending))).difference(self._later_twins.values())
        self.longest = Prefix(self._states.save(initial), usable=sum(1 << index for index in without_earlier_twin))
        """The prefix with the most completed operations so far."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._states.reset()

    def check_state_is_restored(self) -> None:
        """Raise ``ConfigError`` if the ended search could not undo a change of the model's state."""
        self._states.check_nothing_is_lost()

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
            if prefix.n_ended == len(self.completed):
                return True
            for longer in self._extensions(prefix):
                if self._is_new(longer):
                    cost = _PENDING_COST * longer.pending.bit_count() - longer.n_completed
                    heapq.heappush(queue, (cost, next(numbers), longer))
        return False

    def first_missing(self, prefix: Prefix) -> Operation:
        """Return the operation that ends first among the completed operations that are missing from a prefix.

        Any operation may follow the prefix if it has started before that end.
        """
        return self._overlaps.by_end[prefix.n_ended]

    def completed_candidates(self, prefix: Prefix) -> list[Operation]:
        """Return the completed operations that may follow a prefix, in the order of their starts."""
        bits = self._overlaps.bits
        return [operation for operation in self._overlaps.running(prefix.n_ended) if not prefix.early & bits[operation]]

    def pending_candidates(self, prefix: Prefix) -> list[Operation]:
        """Return the pending operations that may follow a prefix, in the order of their starts."""
        return [self.pending[index] for index in _indices(self._started(prefix) & ~prefix.pending)]

    def shown_state(self, state: Snapshot) -> str:
        """Return the text of a state."""
        return shown(self._states.restore(state))

    def apply(self, state: Snapshot, operation: Operation) -> tuple[Hashable, Any]:
        """Call the model, and return its next state and its result. The next call may change both in place."""
        try:
            returned: object = self._model(self._states.restore(state), operation.name, *operation.arguments)
        except Exception as error:
            self._states.note_use(state)
            error.add_note(
                f"The model has raised this for {operation} in the state {self.shown_state(state)}. The check also "
                "tries orders that have not happened, so the model must accept every operation in every state. If an "
                "operation is impossible in a state, return that state and a result that no client can get."
            )
            raise
        self._states.note_use(state)
        match returned:
            case tuple([next_state, result]):
                check_hashable("the state of the model", next_state)
                return next_state, result
            case _:
                raise ConfigError(f"the model returned {returned!r} for {operation.name}: must be (state, result)")

    def _started(self, prefix: Prefix) -> int:
        """Return the pending operations that have started early enough to follow a prefix."""
        n_started = bisect_left(self._pending_starts, self.first_missing(prefix).end)
        return (1 << n_started) - 1

    def _extensions(self, prefix: Prefix) -> Iterator[Prefix]:
        """Yield the valid prefixes that have one more operation."""
        for operation in self.completed_candidates(prefix):
            state, result = self._step(prefix.state, operation)
            if result == operation.result:
                n_ended, early = self._overlaps.add(operation, prefix.n_ended, prefix.early)
                yield Prefix(self._states.save(state), prefix.usable, operation, prefix, n_ended, early, prefix.pending)
        for index in _indices(prefix.usable & self._started(prefix)):
            operation = self.pending[index]
            state, _ = self._step(prefix.state, operation)
            pending = prefix.pending | 1 << index
            usable = prefix.usable & ~pending
            if index in self._later_twins:
                usable |= 1 << self._later_twins[index]
            yield Prefix(self._states.save(state), usable, operation, prefix, prefix.n_ended, prefix.early, pending)

    def _step(self, state: Snapshot, operation: Operation) -> tuple[Hashable, Any]:
        if self._steps_left == 0:
            raise OutOfStepsError
        self._steps_left -= 1
        return self.apply(state, operation)

    def _is_new(self, prefix: Prefix) -> bool:
        """Remember a prefix, and return whether it may lead to an order to which no earlier prefix leads."""
        position = (prefix.n_ended, prefix.early, self._states.key(prefix.state))
        pending_sets = self._pending_sets.setdefault(position, [])
        for earlier in pending_sets:
            if earlier & prefix.pending == earlier:
                return False
        if len(pending_sets) < _MAX_SUBSETS:
            pending_sets.append(prefix.pending)
            return True
        is_new = (position, prefix.pending) not in self._seen
        self._seen.add((position, prefix.pending))
        return is_new


class _Overlaps:
    """Knows which completed operations are running at each end, and gives them bits that differ while they overlap.

    The ends are only visited as far as the search gets, so that ``max_steps`` limits this work too.
    """

    def __init__(self, completed: Sequence[Operation]) -> None:
        self.by_end = sorted(completed, key=lambda operation: operation.end)
        self.bits: dict[Operation, int] = {}
        """The bit of each operation that :meth:`running` has returned."""
        self._unstarted = deque(completed)
        self._free_bits: list[int] = []
        self._running_at_ends: list[list[Operation]] = []

    def running(self, n_ended: int) -> list[Operation]:
        """Return the operations that are running just before ``by_end[n_ended]`` ends, in the order of their starts."""
        while len(self._running_at_ends) <= n_ended:
            self._visit_next_end()
        return self._running_at_ends[n_ended]

    def add(self, operation: Operation, n_ended: int, early: int) -> tuple[int, int]:
        """Return ``n_ended`` and ``early`` of a prefix after one more operation."""
        early |= self.bits[operation]
        while early:
            bit = self.bits.get(self.by_end[n_ended], 0)
            if not early & bit:
                break
            early ^= bit
            n_ended += 1
        return n_ended, early

    def _visit_next_end(self) -> None:
        n_ended = len(self._running_at_ends)
        running = []
        if n_ended > 0:
            ended = self.by_end[n_ended - 1]
            running = [operation for operation in self._running_at_ends[-1] if operation is not ended]
            self._free_bits.append(self.bits[ended])
        while self._unstarted and self._unstarted[0].start < self.by_end[n_ended].end:
            started = self._unstarted.popleft()
            self.bits[started] = self._free_bits.pop() if self._free_bits else 1 << len(running)
            running.append(started)
        self._running_at_ends.append(running)


def check_hashable(what: str, value: object) -> None:
    """Raise ConfigError unless a value can be the key of a dict."""
    if not is_hashable(value):
        raise ConfigError(f"{what} is {value!r}: must be hashable, such as a tuple or a frozenset")


def _indices(bits: int) -> Iterator[int]:
    """Yield the indices of the bits that are set, the lowest first."""
    while bits:
        lowest = bits & -bits
        yield lowest.bit_length() - 1
        bits ^= lowest


def _later_twins(operations: Sequence[Operation]) -> dict[int, int]:
    """Map the index of each operation to the index of the next operation that is equal to it, if there is one."""
    twins: dict[int, int] = {}
    latest: dict[Hashable, int] = {}
    for index, operation in enumerate(operations):
        # The types are a part of the key, because a model may tell 1 from True.
        key = (operation.name, operation.arguments, tuple(map(type, operation.arguments)))
        if not is_hashable(key):
            continue  # The operation counts as unique.
        if key in latest:
            twins[latest[key]] = index
        latest[key] = index
    return twins
