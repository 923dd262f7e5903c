"""Watches tasks for changes that get lost, because a task has only copies of the values of the user's script.

For example, all tasks of ``map(partial(f, rng), items)`` get equal copies of ``rng``, as in any pool, and so draw the
same numbers. To notice that, the script gives each random generator among the arguments and each array in shared memory
a *serial* number when it pickles it. The worker compares these values before and after a task. Its ``Report`` of a
change travels back with the result. The worker also reports a global that a task has loaded lazily, because the next
task has to load it again, and a module's variable that the script has changed but that still has its default in the
worker (:class:`Default`).

The rules of this file:

* One *call* to a worker brings a chunk of tasks. The worker watches only the first tasks of each call, to limit the
  cost. The script (``advisor.py``) decides on warnings.
* Two generators count as equal copies only if they come from one object of the script, in one state. Equal generators
  that the script has made separately would give the same numbers in a plain loop too.
"""

from __future__ import annotations

import dis
import itertools
import pickle
import random
import sys
import time
from collections.abc import Iterable
from contextlib import suppress
from functools import lru_cache
from types import CodeType, FunctionType
from typing import Any, NamedTuple, TypeAlias

import xxhash

from rpcnet.ext.futures._script import scopes

WATCHED_TASKS = 4
"""How many tasks of each call are watched."""
SLOW_TASK = 0.05
"""Seconds. If a task is shorter than this, what it computes again is not worth a warning."""
SHARED_ARRAY = -1
"""The highest serial of an array. So a negative serial means an array, and any other serial means a generator."""
_SEEDING = {"seed", "manual_seed", "setstate", "set_state", "bit_generator"}
"""The attributes through which a task can set the state of a generator."""
_MAX_VALUES = 8
"""The most generators and arrays that are watched in one task."""
_SEARCHED_BYTES = 1 << 20
"""How many random bytes :meth:`Advanced.has_drawn` generates for its search."""
_CHECKED_ARRAY_TASKS = 16
"""For how many tasks in its life a worker checks arrays. Each check reads the whole array."""


class Advanced(NamedTuple):
    """A task has changed the state of its copy of a generator."""

    serial: int
    before: bytes
    after: bytes
    """The pickles of the generator before and after the task."""

    def can_be_seeded_by(self, names: set[str]) -> bool:
        """Return whether a task may have set the state of this generator, judging by the names that its code uses."""
        generator = pickle.loads(self.before)  # noqa: S301 - from the script's worker
        return any(hasattr(generator, name) for name in names & _SEEDING)

    def has_drawn(self) -> bool:
        """Return whether the task has certainly drawn numbers from the generator.

        False means that the task has set a seed, or has drawn too many numbers to tell.
        """
        before = pickle.loads(self.before)  # noqa: S301 - from the script's worker
        after = pickle.loads(self.after)  # noqa: S301 - as above
        if not hasattr(before, "seed"):
            return True  # Only drawing can have changed it.
        # Drawing only moves a generator forward in its sequence. So if the task has only drawn, the next 16 bytes from
        # `after` occur somewhere in the output of `before`.
        draw = "randbytes" if isinstance(before, random.Random) else "bytes"
        return hasattr(before, draw) and getattr(after, draw)(16) in getattr(before, draw)(_SEARCHED_BYTES)


class Refilled(NamedTuple):
    """A task has computed something that the next task will compute again."""

    what: str
    """A phrase for the warning, such as "the global 'model'"."""


class Overwritten(NamedTuple):
    """A task has written to its copy of an array in shared memory."""

    shape: tuple[int, ...]


class Default(NamedTuple):
    """A variable of a module that has another value in the script, but cannot be sent.

    The script tells the worker the value from the module's file. The worker returns that as a report if the variable
    still has this value after a task.
    """

    module: str
    name: str
    value: Any


Report: TypeAlias = Advanced | Refilled | Overwritten | Default

_array_checks = itertools.count()
"""Counts the tasks of this worker that had shared arrays."""


class Watch:
    """Watches one task. Create it just before the task starts, and call :meth:`reports` afterwards."""

    def __init__(self, defaults: Iterable[Default]) -> None:
        self._scope = scopes.current
        """What the worker has loaded for the task: its globals, its functions, and the values to watch."""
        self._globals = self._scope.namespaces.get(scopes.MAIN, {})
        self._empty = [name for name, value in self._globals.items() if value is None]
        """The globals that are None before the task, and which it may load lazily."""
        self._defaults = defaults
        # Record the state of the first few generators and shared arrays, from the task and from `scopes.initial`, which
        # has what the worker has loaded for the executor's initializer.
        values = list(itertools.islice((scopes.initial.watched | self._scope.watched).items(), _MAX_VALUES))
        if any(serial <= SHARED_ARRAY for serial, _ in values) and next(_array_checks) >= _CHECKED_ARRAY_TASKS:
            # This worker has checked arrays often enough.
            values = [(serial, value) for serial, value in values if serial > SHARED_ARRAY]  # Only the generators.
        self._values = [(serial, value, _state(serial, value)) for serial, value in values]
        """For each watched value: its serial, the value itself, and its state before the task."""
        self._begun = time.perf_counter()

    def reports(self) -> list[Report]:
        """Return what the task has done, and the variables of modules whose change the task has missed."""
        changes: list[Report] = [default for default in self._defaults if _is_unchanged(default)]
        for serial, value, before in self._values:
            if (after := _state(serial, value)) != before:
                changes.append(Overwritten(value.shape) if serial <= SHARED_ARRAY else Advanced(serial, before, after))
        if time.perf_counter() - self._begun > SLOW_TASK:
            changes += [Refilled(f"the global {name!r}") for name in self._empty if self._was_loaded_lazily(name)]
        return changes

    def _was_loaded_lazily(self, name: str) -> bool:
        """Return whether the task has filled a global with the idiom ``if model is None: model = load()``."""
        if self._globals.get(name) is None:
            # The global was None before the task, and still is.
            return False
        # `named` has the script's definitions that the task has brought, by name.
        functions = [value for value in self._scope.named.values() if type(value) is FunctionType]
        uses = [_global_uses(function.__code__) for function in functions]
        # A second assignment means that the task resets or updates it, so keeping it would save nothing.
        is_assigned_once = sum(use.assigned.count(name) for use in uses) == 1
        return is_assigned_once and any(name in use.tested for use in uses)


def _is_unchanged(default: Default) -> bool:
    """Return whether a variable has the value that its module gives it, in this process."""
    with suppress(Exception):  # The module may not be imported here, or the comparison may fail.
        value = vars(sys.modules[default.module])[default.name]
        return type(value) is type(default.value) and bool(value == default.value)
    return False


def _state(serial: int, value: Any) -> bytes:
    """Return the digest of an array or the pickle of a generator; empty if that fails."""
    with suppress(Exception):  # a generator may have parts that only cloudpickle accepts
        # `ravel("K").view("B")` gives the bytes of an array in the order in which they are in memory.
        return xxhash.xxh3_64_digest(value.ravel("K").view("B")) if serial <= SHARED_ARRAY else pickle.dumps(value)
    return b""


class _GlobalUses(NamedTuple):
    tested: set[str]
    """The globals in conditions like ``if model is None``."""
    assigned: list[str]
    """The name of the global for each assignment, so a global that is assigned twice is listed twice."""


@lru_cache(maxsize=256)
def _global_uses(code: CodeType) -> _GlobalUses:
    """Find in bytecode which globals a function tests in a condition, and which it assigns."""
    # A global counts as tested if the next instruction is a jump, converts it to bool, copies it (for `or` and `and`),
    # or loads None. EXTENDED_ARG is removed first, because it may be in between.
    instructions = [instruction for instruction in dis.get_instructions(code) if "ARG" not in instruction.opname]
    tested = {
        first.argval
        for first, then in itertools.pairwise(instructions)
        if first.opname == "LOAD_GLOBAL"
        and ("JUMP" in then.opname or then.opname in ("TO_BOOL", "COPY") or then.argrepr == "None")
    }
    return _GlobalUses(
        tested, [instruction.argval for instruction in instructions if instruction.opname == "STORE_GLOBAL"]
    )
