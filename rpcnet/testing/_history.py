"""``History``, which records the operations of clients, and checks that they are linearizable.

``_linearizing.py`` defines linearizability, and has the search. This file records operations and explains a failure.

The rules of this file:

* Starts and ends are ordered by a counter, and never by a clock. Many of them have the same virtual time, and the
  clocks of hosts may be wrong. But all hosts share one Python process, so the counter has their true order.
* An operation is pending from its start until it gets a result. So the operation of a crashed caller, whose code never
  runs again, needs no special treatment.
* The check never passes by accident: a block that forgets its result and a search that gives up both raise an error.
"""

from __future__ import annotations

import reprlib
from collections.abc import Hashable, Iterator, Sequence
from contextlib import contextmanager, suppress
from itertools import count
from typing import Any, cast

import attrs

from rpcnet._util.checks import check_whole, checked
from rpcnet.errors import ConfigError, StatusError

from ._linearizing import Model, Operation, OutOfStepsError, Search, check_hashable
from ._nodes import current_process
from ._observing import no_attempt_ran

_MAX_SHOWN = 10
"""How many operations each list in an error shows."""
_REPR = reprlib.Repr()
_REPR.maxstring = _REPR.maxother = 100
_REPR.maxlist = _REPR.maxtuple = _REPR.maxset = _REPR.maxfrozenset = _REPR.maxdict = 20


class NotLinearizable(AssertionError):
    """No order of the operations of a :class:`History` gives their results. The message shows the closest order."""

    at: float | None = None
    """The virtual time at which the offending operation ended; None outside a simulation."""


class CheckInconclusive(RuntimeError):
    """:meth:`History.check` has reached ``max_steps``, so the history may or may not be linearizable."""


@attrs.define(eq=False)
class _Recorded(Operation):
    """An operation, with the facts that only an error shows."""

    caller: str = ""
    """The name of the simulated process; empty outside a simulation."""
    started_at: float | None = None
    """The true virtual time; None outside a simulation."""
    ended_at: float | None = None
    is_discarded: bool = False
    """Whether the test has said that the operation had no effect."""
    never_ran: bool = False
    """Whether the error of the operation has said that."""


class Recording:
    """An operation that is in progress; see :meth:`History.record`."""

    __slots__ = ("_operation", "_positions")

    def __init__(self, operation: _Recorded, positions: Iterator[int]) -> None:
        self._operation = operation
        self._positions = positions

    @property
    def result(self) -> Any:
        """The result of the operation. Assigning it ends the operation."""
        if self._operation.is_pending:
            raise AttributeError(f"{_call(self._operation)} has no result")
        return self._operation.result

    @result.setter
    def result(self, result: Any) -> None:
        self._check_is_open()
        self._operation.result = result
        self._operation.ended_at = _true_time()
        self._operation.end = next(self._positions)

    def discard(self) -> None:
        """Leave the operation out, because it has certainly had no effect, as when a follower has refused it."""
        self._check_is_open()
        self._operation.is_discarded = True

    def _check_is_open(self) -> None:
        if not _is_open(self._operation):
            raise RuntimeError(f"{_call(self._operation)} has already ended; record each operation in its own block")


class History:
    """The operations that clients have performed on a store, register, lock or queue.

    Create one history in the scenario, and pass it to every client. Trio tasks, asyncio tasks and threads can share it.
    """

    def __init__(self) -> None:
        self._by_key: dict[Hashable, list[_Recorded]] = {}
        self._positions = count()

    @contextmanager
    def record(self, name: str, *arguments: Any, key: Hashable = None) -> Iterator[Recording]:
        """Record one operation, which starts now. Assign its result in the block, as ``operation.result = ...``.

        If the block raises, is cancelled or never ends, the outcome is unknown: the operation may take effect at any
        later time, or never. If the block raises the error of a call whose attempts all had ``never_ran``, or calls
        ``operation.discard()``, the operation is left out. The block does not catch exceptions.

        Args:
            name: the name of the operation, for the model.
            *arguments: its arguments, for the model. Neither they nor the result are copied.
            key: operations with different keys are independent, and each key has its own state.

        Raises:
            ConfigError: the name is not a string, or the key is not hashable.
            RuntimeError: the block has ended without a result, an exception or ``discard()``.
        """
        checked("record: name", name, str)
        check_hashable("record: key", key)
        process = current_process()
        operation = _Recorded(name, arguments, next(self._positions), started_at=_true_time())
        operation.caller = "" if process is None else process.name
        self._by_key.setdefault(key, []).append(operation)
        try:
            yield Recording(operation, self._positions)
        except StatusError as error:
            operation.never_ran = no_attempt_ran(error) and _is_open(operation)
            raise
        if _is_open(operation):
            raise RuntimeError(
                f"the block of {_call(operation)} has ended without a result: assign operation.result, even if it is "
                "None. If the outcome is unknown, let the exception or the timeout leave the block"
            )

    def check(self, model: Model, *, initial: Hashable = None, max_steps: int = 1_000_000) -> None:
        """Check that the operations so far are linearizable. Operations that are in progress have unknown outcomes.

        Args:
            model: a plain function ``model(state, name, *arguments)`` that performs one operation, and returns the pair
                of the next state and the result. States must be hashable. Results are compared with ``==``.
            initial: the first state of each key.
            max_steps: how often the search may call the model for each key.

        Raises:
            NotLinearizable: no order of the operations of some key gives their results.
            CheckInconclusive: the search for some key has reached ``max_steps``, and no other key is at fault.
            ConfigError: an argument is invalid, or the model has returned something invalid.
        """
        __tracebackhide__ = True
        if not callable(model):
            raise ConfigError(f"check: model = {model!r}: must be a function of a state, a name and arguments")
        check_hashable("check: initial", initial)
        check_whole("check: max_steps", max_steps, 1)
        inconclusive = None
        for key, recorded in list(self._by_key.items()):
            # Real threads may append operations in another order than that of their starts.
            operations = sorted((item for item in recorded if not item.is_discarded), key=lambda item: item.start)
            search = Search([item for item in operations if not item.never_ran], model, initial, max_steps)
            try:
                is_linearizable = search.run()
            except OutOfStepsError:
                inconclusive = inconclusive or _inconclusive(key, search, max_steps)
                continue
            if not is_linearizable:
                lines = _explanation(key, search)
                lines += _doubts_about_never_ran(operations, Search(operations, model, initial, max_steps))
                error = NotLinearizable("\n".join(lines))
                error.at = _culprit(search).ended_at
                raise error
        if inconclusive is not None:
            raise inconclusive


def _is_open(operation: _Recorded) -> bool:
    return operation.is_pending and not operation.is_discarded


def _true_time() -> float | None:
    process = current_process()
    return None if process is None else process.environment.network.clock()


# --- errors


def _inconclusive(key: Hashable, search: Search, max_steps: int) -> CheckInconclusive:
    return CheckInconclusive(
        f"no verdict on {_subject(key)} after max_steps={max_steps}: it has {len(search.completed)} completed "
        f"operations, and {len(search.pending)} with an unknown outcome. Use more keys or fewer concurrent clients, "
        "discard() the operations that had no effect, or raise max_steps"
    )


def _culprit(search: Search) -> _Recorded:
    """Return the operation that blocks the longest order: of those that cannot follow, the one that ends first."""
    completed, _ = search.candidates(search.longest)
    return cast("_Recorded", min((search.completed[index] for index in completed), key=lambda operation: operation.end))


def _explanation(key: Hashable, search: Search) -> list[str]:
    """Return the lines of a ``NotLinearizable``, given a search that has failed."""
    longest = search.longest
    completed, pending = search.candidates(longest)
    stuck = [search.completed[index] for index in completed]
    culprit = _culprit(search)
    _, expected = search.apply(longest.state, culprit)
    lines = [
        f"{_subject(key)} is not linearizable: {_outcome(culprit)}, but the model returns {_REPR.repr(expected)}",
        f"The longest valid order has {longest.n_completed} of the {len(search.completed)} completed operations:",
    ]
    steps = longest.steps()
    if len(steps) > _MAX_SHOWN:
        lines.append(f"  ... {len(steps) - _MAX_SHOWN} earlier operations")
    lines += [f"{_line(operation)}; state {_REPR.repr(state)}" for operation, state in steps[-_MAX_SHOWN:]]

    lines.append(f"In the state {_REPR.repr(longest.state)}, none of these can follow:")
    for operation in stuck[:_MAX_SHOWN]:
        _, expected = search.apply(longest.state, operation)
        lines.append(f"{_line(operation)}; the model returns {_REPR.repr(expected)}")
    if pending:
        lines.append(f"No operation with an unknown outcome helps. The latest of {len(pending)}:")
        lines += [_line(search.pending[index]) for index in pending[-_MAX_SHOWN // 2 :]]
    return lines


def _doubts_about_never_ran(operations: Sequence[_Recorded], lenient: Search) -> list[str]:
    """Return lines that name the operations with ``never_ran`` whose effects would explain the history, if any.

    ``never_ran`` only speaks for the last call of a block. An earlier call in the same block may have had an effect.
    ``lenient`` is a search in which these operations are pending.
    """
    with suppress(OutOfStepsError):
        if any(operation.never_ran for operation in operations) and lenient.run():
            used = {operation for operation, _ in lenient.longest.steps()}
            suspects = [operation for operation in operations if operation.never_ran and operation in used]
            advice = (
                "The history would be valid if these operations had run, although their errors said never_ran. If a "
                "block makes several calls, let it raise an error of your own:"
            )
            return [advice, *map(_line, suspects[:_MAX_SHOWN])]
    return []


def _subject(key: Hashable) -> str:
    return "the history" if key is None else f"the history of key {_REPR.repr(key)}"


def _call(operation: Operation) -> str:
    return f"{operation.name}({', '.join(map(_REPR.repr, operation.arguments))})"


def _outcome(operation: Operation) -> str:
    if operation.is_pending:
        return f"{_call(operation)} has an unknown outcome"
    return f"{_call(operation)} returned {_REPR.repr(operation.result)}"


def _line(operation: Operation) -> str:
    """Return a line with the period, the caller and the outcome of an operation."""
    if not isinstance(operation, _Recorded) or operation.started_at is None:
        end = "?" if operation.is_pending else operation.end
        return f"  {operation.start:>5} to {end:<5} {_outcome(operation)}"
    end = "?" if operation.ended_at is None else f"{operation.ended_at:.4f}"
    return f"  {operation.started_at:8.4f} to {end:<8} {operation.caller}: {_outcome(operation)}"
