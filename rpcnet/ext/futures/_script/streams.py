"""Gives each task its own stream of random numbers.

A loop draws from one generator, so each of its rounds gets other numbers. But tasks get equal copies of the generators
of the user's program (the *script*). So before a task runs, its worker seeds each copy anew, from three values::

    the state of the script's generator      so a seeded script gives the same numbers in each run
    how many calls have used that state      so two calls of `submit`, `map` or joblib get different numbers
    the position of the task in its call     so two tasks get different numbers, whichever worker runs them

The first two are a :class:`Seed`. The rules of this file:

* A generator gets streams if a function or a class leads to it, as through a global or a closure. A generator among the
  arguments stays a plain copy, as in any pool.
* The *global generators* of ``random`` and ``numpy.random`` get streams too. That takes time for each task, so it is
  left out while they are certainly unseeded: the workers' own generators are then just as good.
* The script's generators are only read. Drawing a seed from them would change the script's own numbers.
* Seeds travel beside the pickles. So the pickles of a function stay equal, and can be shared and kept.
"""

from __future__ import annotations

import copy
import hashlib
import itertools
import pickle
import random
import sys
import threading
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from types import MethodType
from typing import Any, NamedTuple, TypeAlias

import attrs

from . import program, scopes
from .generators import global_generator

_RANDOM = "random"
_NUMPY = "numpy.random"
_CLASS_NAMES = frozenset({"Generator", "RandomState", "MT19937", "PCG64", "PCG64DXSM", "Philox", "SFC64"})
_MAX_KNOWN = 1024
"""The most generators that the script remembers."""

Key: TypeAlias = int | str
"""Identifies a generator in the script and in workers: by its *serial* number, or by its module if it is global."""


class Seed(NamedTuple):
    """What all tasks of one call know about a generator."""

    state: bytes
    """The digest of the generator's state."""
    earlier_calls: int


class TaskSeeds(NamedTuple):
    """Everything from which the streams of one task are derived."""

    position: int
    seeds: Mapping[Key, Seed]


def is_generator(kind: type) -> bool:
    """Return whether a class is a random generator of Python, numpy or PyTorch."""
    if kind.__name__ in _CLASS_NAMES and kind.__module__.startswith((_NUMPY, "torch")):
        return True
    return issubclass(kind, random.Random) and not issubclass(kind, random.SystemRandom)


def bit_generator_of(generator: Any) -> Any:
    """Return the object that has the state of a generator of numpy. Return any other generator as it is."""
    return getattr(generator, "_bit_generator", generator)


def _state_of(generator: Any) -> Any:
    if isinstance(generator, random.Random):
        return random.Random.getstate(generator)
    if type(generator).__module__.startswith("torch"):
        return generator.get_state()
    return bit_generator_of(generator).state


def _set_state(generator: Any, state: Any) -> None:
    if isinstance(generator, random.Random):
        random.Random.setstate(generator, state)
    elif hasattr(generator, "set_state"):  # It is from PyTorch, or is numpy's `RandomState`.
        generator.set_state(state)
    else:
        bit_generator_of(generator).state = state


def _digest(generator: Any) -> bytes:
    """Return the digest of a generator's state."""
    state = _state_of(generator)
    if type(generator).__module__.startswith("torch"):
        state = state.tolist()
    return hashlib.sha256(pickle.dumps(state, 5)).digest()


def _is_numpy_seeded() -> bool:
    """Return whether ``numpy.random.seed`` was called, which discards the seed sequence that numpy starts with."""
    if not hasattr(sys.modules.get(_NUMPY), "uniform"):
        return False
    return getattr(bit_generator_of(global_generator(_NUMPY)), "_seed_seq", None) is None


# --- in the script


@attrs.define(eq=False)
class _Known:
    generator: object
    """This reference keeps the ``id`` from being reused. numpy's generators do not support weak references."""
    serial: int
    calls: int
    """How many calls have used ``state``."""
    state: bytes | None = None


class _KnownGenerators:
    """The generators that tasks have used most recently. It covers all executors, which must not repeat each other."""

    def __init__(self) -> None:
        self._lock = threading.RLock()
        self._by_address: dict[int, _Known] = {}
        self._serials = itertools.count()
        self._forgotten_calls = 0
        """The most calls of any generator that was dropped. A new entry may be that generator, so it starts there."""

    def find(self, generator: object) -> _Known:
        with self._lock:
            # Removing the entry and adding it again keeps the least recently used generator first.
            known = self._by_address.pop(id(generator), None)
            if known is None:
                known = _Known(generator, next(self._serials), self._forgotten_calls)
            self._by_address[id(generator)] = known
            if len(self._by_address) > _MAX_KNOWN:
                oldest = self._by_address.pop(next(iter(self._by_address)))
                self._forgotten_calls = max(self._forgotten_calls, oldest.calls)
            return known

    def next_seed(self, generator: object) -> Seed:
        state = _digest(generator)
        with self._lock:
            known = self.find(generator)
            if known.state not in (None, state):
                known.calls = 0
            known.state = state
            known.calls += 1
            return Seed(state, known.calls - 1)

    def name_of(self, serial: int) -> str | None:
        for name, value in program.variables_of(scopes.MAIN).copy().items():
            known = self._by_address.get(id(value))
            if known is not None and known.serial == serial:
                return name
        return None


_known = _KnownGenerators()
_GLOBAL_RANDOM = global_generator(_RANDOM)
_RANDOM_AT_IMPORT = _GLOBAL_RANDOM.getstate()


def serial_of(generator: object) -> int:
    """Return the serial of a generator, which no other generator has."""
    return _known.find(generator).serial


def name_of(serial: int) -> str | None:
    """Return the name of the script's global that holds the generator with a serial, or None."""
    return _known.name_of(serial)


def next_seeds(generators: Mapping[Any, object]) -> dict[Key, Seed]:
    """Return a seed for each generator that no earlier call has got."""
    return {key: _known.next_seed(generator) for key, generator in generators.items()}


class CommonGenerators:
    """The generators that any task of an executor can reach: the global generators, and those of the initializer."""

    def __init__(self, of_initializer: Mapping[int, object]) -> None:
        self._of_initializer = of_initializer
        # `random` keeps no record of a seed. A seed after the import of this file shows as a change of the state, but
        # an earlier seed only shows in the source. A false alarm merely costs time.
        self._may_be_seeded = any(map(_may_seed_random, [scopes.MAIN, *program.own_modules()]))

    def now(self) -> dict[Key, object]:
        """Return the generators that need streams."""
        generators: dict[Key, object] = dict(self._of_initializer.items())
        if self._may_be_seeded or _GLOBAL_RANDOM.getstate() != _RANDOM_AT_IMPORT:
            generators[_RANDOM] = _GLOBAL_RANDOM
        if _is_numpy_seeded():
            generators[_NUMPY] = global_generator(_NUMPY)
        return generators


def _may_seed_random(module: str) -> bool:
    variables = program.variables_of(module).copy()
    owners = [value.__self__ if type(value) is MethodType else value for value in variables.values()]
    has_random = any(owner is random or owner is _GLOBAL_RANDOM for owner in owners)
    return has_random and any(b"seed(" in source for source in program.sources_of(module))


class CallSeeds:
    """The seeds of one call of ``submit``, ``map`` or joblib. A generator gets its seed when a task first has it."""

    def __init__(self, common: CommonGenerators) -> None:
        self._common = next_seeds(common.now())
        self._others: dict[Key, Seed] = {}

    def of(self, generators: Mapping[int, object]) -> dict[Key, Seed]:
        """Return the seeds for a task whose pickles have some generators, which are given by their serials."""
        seeds = self._common.copy()
        for serial, generator in list(generators.items()):
            if serial not in seeds:
                if serial not in self._others:
                    self._others[serial] = _known.next_seed(generator)
                seeds[serial] = self._others[serial]
        return seeds


# --- in a worker


class _Worker:
    """Seeds the generators of this process."""

    def __init__(self) -> None:
        self.task: TaskSeeds | None = None
        """The seeds of the running task, if it has any."""
        self.lasting: list[tuple[int, Any]] = []
        """The generators of the program's modules that the running task uses, each with its serial."""
        self._drawn_once: set[int] = set()
        """The serials of the generators that get no streams; see ``_modules/draws.py``."""
        self._own_states: dict[int, tuple[Any, Any]] = {}
        """Each generator of a module with the state that it had before its first stream, by its ``id``."""
        self._globals: dict[str, Any] = {}
        """The global generators by module. None if this process must leave that generator alone."""
        self._initialized_states: dict[int, bytes] = {}
        """The states that the initializer has given to generators, by the ``id`` of each generator."""

    def use(self, lasting: list[tuple[int, Any]], drawn_once: Mapping[int, object]) -> None:
        """Set the generators of modules that get streams in the next tasks, and those that must not, by serial."""
        self.lasting = lasting
        self._drawn_once = set(drawn_once)
        for generator in drawn_once.values():
            # The tasks of another function may have given it streams.
            if (saved := self._own_states.pop(id(generator), None)) is not None:
                _set_state(*saved)
        for serial, generator in lasting:
            if serial not in drawn_once and id(generator) not in self._own_states:
                self._own_states[id(generator)] = generator, _state_of(generator)
        while len(self._own_states) > _MAX_KNOWN:
            del self._own_states[next(iter(self._own_states))]

    def states(self) -> dict[Key, bytes]:
        """Before the initializer: return the states for :meth:`respect_initializer`."""
        states: dict[Key, bytes] = {id(generator): _digest(generator) for _, generator in scopes.initial.generators}
        states[_RANDOM] = _digest(global_generator(_RANDOM))
        if _is_numpy_seeded():
            states[_NUMPY] = _digest(global_generator(_NUMPY))
        return states

    def respect_initializer(self, before: dict[Key, bytes]) -> None:
        """Let the seeds that the initializer has set take the place of the script's."""
        for key, state in self.states().items():
            if state == before.get(key):
                continue
            if isinstance(key, str):
                self._globals[key] = None
            else:
                self._initialized_states[key] = state

    def begin(self, task: TaskSeeds) -> None:
        """Give all generators the streams of a task."""
        self.task = task
        for key, generator in self._generators(task):
            _seed(generator, self._entropy(task, key, generator))

    def is_untouched(self, generator: object) -> bool:
        """Return whether a generator has got a stream, from which the running task has drawn nothing."""
        if self.task is None:
            return False
        for key, candidate in self._generators(self.task):
            if candidate is generator:
                fresh = copy.deepcopy(generator)
                _seed(fresh, self._entropy(self.task, key, generator))
                return _digest(fresh) == _digest(generator)
        return False

    def _generators(self, task: TaskSeeds) -> Iterator[tuple[Key, Any]]:
        for module in _RANDOM, _NUMPY:
            if module in task.seeds and (generator := self._global(module)) is not None:
                yield module, generator
        for serial, generator in (*scopes.initial.generators, *self.lasting, *scopes.current.generators):
            # A kept function may also have the generators of other tasks' arguments, which have no seeds.
            if serial in task.seeds and serial not in self._drawn_once:
                yield serial, generator

    def _global(self, module: str) -> Any:
        if module not in self._globals:
            self._globals[module] = None
            with suppress(ImportError):  # A host need not have numpy if only the script uses it.
                self._globals[module] = global_generator(module)
        return self._globals[module]

    def _entropy(self, task: TaskSeeds, key: Key, generator: object) -> bytes:
        state, earlier_calls = task.seeds[key]
        state = self._initialized_states.get(id(generator), state)
        return hashlib.sha256(b"%b %d %d" % (state, earlier_calls, task.position)).digest()


worker = _Worker()


def _seed(generator: Any, entropy: bytes) -> None:
    """Seed a generator in place, because other objects refer to it."""
    if isinstance(generator, random.Random):
        random.Random.seed(generator, int.from_bytes(entropy))  # A subclass may take other arguments.
        return
    if type(generator).__module__.startswith("torch"):
        generator.manual_seed(int.from_bytes(entropy[:8]))
        return
    numpy = sys.modules["numpy"]
    words = numpy.frombuffer(entropy, "<u4").astype("u4")
    bits = bit_generator_of(generator)
    is_legacy = isinstance(generator, numpy.random.RandomState)
    if is_legacy and type(bits) is numpy.random.MT19937:
        generator.seed(words)
        return
    # Unlike a new state, this also replaces the seed sequence, from which `spawn` derives further generators.
    type(bits).__init__(bits, words)
    if is_legacy:
        generator.set_state(bits.state)  # This drops the normal deviate that it keeps in reserve.


def run_batches(batches: list[Any]) -> list[object]:
    """Run batches of joblib as one task. Each job gets its own streams, because timing decides how jobs are batched."""
    if (task := worker.task) is not None:
        positions = itertools.count(task.position)
        for batch in batches:
            if hasattr(batch, "items"):
                batch.items = _with_streams(batch.items, task, positions)
    return [result for batch in batches for result in batch()]


def _with_streams(jobs: Iterable[object], task: TaskSeeds, positions: Iterator[int]) -> Iterator[object]:
    for job in jobs:
        worker.begin(task._replace(position=next(positions)))
        yield job
