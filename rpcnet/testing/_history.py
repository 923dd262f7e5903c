"""``History``, which records the operations of clients, and checks that they are linearizable.

``_linearizing.py`` defines linearizability, and has the search. This file records operations and explains a failure.

The rules of this file:

* Starts and ends are ordered by a counter, and never by a clock. Many of them have the same virtual time, and the
  clocks of hosts may be wrong. But all hosts share one Python process, so the counter has their true order.
* An operation is pending from its start until it gets a result. So the operation of a crashed caller, whose code never
  runs again, needs no special treatment.
* The check never passes by accident: a block that forgets its result and a search that gives up both raise an error.
* An exception in a block means an unknown outcome, which no order can contradict. If that has probably hidden the
  answers of a store, the check has no verdict, and raises an error. Errors that faults cause are normal.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable, Iterator, Sequence
from contextlib import contextmanager, suppress
from itertools import count
from typing import Any, cast

import attrs

from rpcnet._middleware.middleware import sole_error
from rpcnet._util.checks import check_whole, checked
from rpcnet.errors import ApplicationError, ConfigError, Status, StatusError

from ._linearizing import Model, Operation, OutOfStepsError, Search, check_hashable, shown
from ._nodes import current_process
from ._observing import no_attempt_ran

_MAX_SHOWN = 10
"""How many operations each list in an error shows."""
_MIN_WITHOUT_RESULT = 5
"""Faults can easily leave a few operations of one name without any result. This many are no accident."""
_ANSWERS = (Status.NOT_FOUND, Status.ALREADY_EXISTS, Status.OUT_OF_RANGE, Status.INTERNAL)
"""The statuses that tell the caller something about the state of a store. A handler's ``KeyError`` is ``INTERNAL``."""


class NotLinearizable(AssertionError):
    """No order of the operations of a :class:`History` gives their results. The message shows the closest order."""

    at: float | None = None
    """The virtual time at which the offending operation ended; None outside a simulation."""


class CheckInconclusive(RuntimeError):
    """:meth:`History.check` has reached ``max_steps`` or lacks some answers, so it has no verdict."""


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
    lost_answer: type[BaseException] | None = None
    """The class of the exception that has left the block, if that exception looks like an answer."""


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
            raise AttributeError(f"{self._operation} has no result")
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
            raise RuntimeError(f"{self._operation} has already ended; record each operation in its own block")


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
        ``operation.discard()``, the operation is left out. The block does not catch exceptions. So catch an answer such
        as ``NotFound`` inside the block, and assign a result for it.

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
        except Exception as error:
            if _is_open(operation):
                _note_error(operation, error)
            raise
        if _is_open(operation):
            raise RuntimeError(
                f"the block of {operation} has ended without a result: assign operation.result, even if it is "
                "None. If the outcome is unknown, let the exception or the timeout leave the block"
            )

    def check(self, model: Model, *, initial: Hashable = None, max_steps: int = 1_000_000) -> None:
        """Check that the operations so far are linearizable. Operations that are in progress have unknown outcomes.

        Args:
            model: a plain function ``model(state, name, *arguments)`` that performs one operation, and returns the pair
                of the next state and the result. States must be hashable. Results are compared with ``==``. If the
                model changes the attributes and containers of its state in place, the check undoes these changes.
            initial: the first state of each key.
            max_steps: how often the search may call the model for each key.

        Raises:
            NotLinearizable: no order of the operations of some key gives their results.
            CheckInconclusive: no key is at fault, but the search for some key has reached ``max_steps``, an answer such
                as ``NotFound`` has left a block, or none of five or more operations with one name has a result.
            ConfigError: an argument is invalid, the model has returned something invalid, or the check cannot undo a
                change of the state, for example in an array.
        """
        __tracebackhide__ = True
        if not callable(model):
            raise ConfigError(f"check: model = {model!r}: must be a function of a state, a name and arguments")
        check_hashable("check: initial", initial)
        check_whole("check: max_steps", max_steps, 1)
        inconclusive = None
        search: Search | None = None
        for key, recorded in list(self._by_key.items()):
            if search is not None:
                search.check_state_is_restored()  # Each key begins with the same object as its state.
            # Real threads may append operations in another order than that of their starts.
            operations = sorted((item for item in recorded if not item.is_discarded), key=lambda item: item.start)
            with Search([item for item in operations if not item.never_ran], model, initial, max_steps) as search:
                try:
                    if search.run():
                        continue
                except OutOfStepsError:
                    inconclusive = inconclusive or _inconclusive(key, search, max_steps)
                    continue
                lines = _explanation(key, search)
            with Search(operations, model, initial, max_steps) as lenient:
                lines += _doubts_about_never_ran(operations, lenient)
            error = NotLinearizable("\n".join(lines))
            error.at = _culprit(search).ended_at
            raise error
        if inconclusive is not None:
            raise inconclusive
        if blind_spots := list(_blind_spots(self._operations())):
            raise CheckInconclusive("\n".join(blind_spots))

    def _operations(self) -> list[_Recorded]:
        """Return the operations of all keys that the test has not discarded."""
        return [item for recorded in list(self._by_key.values()) for item in recorded if not item.is_discarded]


def _is_open(operation: _Recorded) -> bool:
    return operation.is_pending and not operation.is_discarded


def _note_error(operation: _Recorded, error: Exception) -> None:
    """Note what an exception that leaves the block of an open operation says about that operation."""
    operation.never_ran = isinstance(error, StatusError) and no_attempt_ran(error)
    cause = sole_error(error)
    if not operation.never_ran and _looks_like_answer(cause):
        operation.lost_answer = type(cause)


def _looks_like_answer(error: BaseException) -> bool:
    """Return whether an exception probably describes the state of a store, and not a fault."""
    if isinstance(error, ApplicationError) and error.status is ApplicationError.status:
        return True
    return isinstance(error, StatusError) and error.status in _ANSWERS


def _true_time() -> float | None:
    process = current_process()
    return None if process is None else process.environment.network.clock()


# --- answers that the check cannot see


def _blind_spots(operations: Sequence[_Recorded]) -> Iterator[str]:
    """Yield a message for each name of operations whose answers a check has probably not seen."""
    counts = Counter(operation.name for operation in operations)
    names_with_results = {operation.name for operation in operations if not operation.is_pending}
    lost_answers = _lost_answers(operations)
    for name, n_operations in counts.items():
        if name in lost_answers:
            yield (
                f"{lost_answers[name].__name__} has left the block of {name!r}, which counts as an unknown outcome, so "
                "this answer was not checked. Catch it in the block, and assign operation.result, or call "
                "operation.discard() if the request was refused. If the outcome is really unknown, raise another error"
            )
        elif name not in names_with_results and n_operations >= _MIN_WITHOUT_RESULT:
            yield (
                f"no operation {name!r} has a result, so no answer to it was checked. If an exception is its answer, "
                "catch the exception in the block, and assign operation.result. If faults have hit all of these "
                "operations, repeat one after the faults"
            )


def _lost_answers(operations: Sequence[_Recorded]) -> dict[str, type[BaseException]]:
    """Return the class of an answer that has left a block, by the name of the operation."""
    all_names = {operation.name for operation in operations}
    names_by_answer: dict[type[BaseException], set[str]] = {}
    for operation in operations:
        if operation.lost_answer is not None:
            names_by_answer.setdefault(operation.lost_answer, set()).add(operation.name)

    answers: dict[str, type[BaseException]] = {}
    for answer, names in names_by_answer.items():
        # An error that reads and writes get alike, such as a `NotLeader`, describes the server and not its data.
        hits_every_operation = len(names) > 1 and names == all_names
        if not (hits_every_operation and issubclass(answer, ApplicationError)):
            answers |= dict.fromkeys(names, answer)
    return answers


# --- errors


def _inconclusive(key: Hashable, search: Search, max_steps: int) -> CheckInconclusive:
    return CheckInconclusive(
        f"no verdict on {_subject(key)} after max_steps={max_steps}: it has {len(search.completed)} completed "
        f"operations, and {len(search.pending)} with an unknown outcome. Use more keys or fewer concurrent clients, "
        "discard() the operations that had no effect, or raise max_steps. If the state has a dict, a set or a list "
        "whose order does not matter, use a frozenset instead, because each order counts as another state"
    )


def _culprit(search: Search) -> _Recorded:
    """Return the operation that blocks the longest order: of those that cannot follow, the one that ends first."""
    return cast("_Recorded", search.first_missing(search.longest))


def _explanation(key: Hashable, search: Search) -> list[str]:
    """Return the lines of a ``NotLinearizable``, given a search that has failed."""
    longest = search.longest
    stuck = search.completed_candidates(longest)
    pending = search.pending_candidates(longest)
    culprit = _culprit(search)
    _, expected = search.apply(longest.state, culprit)
    lines = [
        f"{_subject(key)} is not linearizable: {_outcome(culprit)}, but the model returns {shown(expected)}",
        f"The longest valid order has {longest.n_completed} of the {len(search.completed)} completed operations:",
    ]
    steps = longest.steps()
    if len(steps) > _MAX_SHOWN:
        lines.append(f"  ... {len(steps) - _MAX_SHOWN} earlier operations")
    lines += [f"{_line(operation)}; state {search.shown_state(state)}" for operation, state in steps[-_MAX_SHOWN:]]

    lines.append(f"In the state {search.shown_state(longest.state)}, none of these can follow:")
    for operation in stuck[:_MAX_SHOWN]:
        _, expected = search.apply(longest.state, operation)
        lines.append(f"{_line(operation)}; the model returns {shown(expected)}")
    if pending:
        lines.append(f"No operation with an unknown outcome helps. The latest of {len(pending)}:")
        lines += [_line(operation) for operation in pending[-_MAX_SHOWN // 2 :]]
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
    return "the history" if key is None else f"the history of key {shown(key)}"


def _outcome(operation: Operation) -> str:
    if operation.is_pending:
        return f"{operation} has an unknown outcome"
    return f"{operation} returned {shown(operation.result)}"


def _line(operation: Operation) -> str:
    """Return a line with the period, the caller and the outcome of an operation."""
    if not isinstance(operation, _Recorded) or operation.started_at is None:
        end = "?" if operation.is_pending else operation.end
        return f"  {operation.start:>5} to {end:<5} {_outcome(operation)}"
    end = "?" if operation.ended_at is None else f"{operation.ended_at:.4f}"
    return f"  {operation.started_at:8.4f} to {end:<8} {operation.caller}: {_outcome(operation)}"
