"""Warns if the worker processes of a pool would draw the same random numbers.

Each process imports the application, and so repeats a ``seed(42)`` at its top level. A simulation then silently gets
the same few samples many times. So each process sends digests of the states of its generators, and the node compares
them.

The rules of this file:

* Equal states only lead to a warning, once for each pool, because they are harmless if each job sets its own seed.
* The check covers the global generators of ``random`` and numpy, and generators in the attributes of a service object
  or in the globals of its module. The check imports nothing, and draws no numbers.
"""

from __future__ import annotations

import hashlib
import logging
import pickle
import random
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any

log = logging.getLogger("rpcnet.node")
_MAX_GENERATORS = 32


def random_states(services: Sequence[object]) -> dict[str, bytes]:
    """Return a digest of the state of each generator in this worker process, by its name."""
    states: dict[str, bytes] = {}
    for name, get_state in _generators(services):
        if len(states) < _MAX_GENERATORS:
            with suppress(Exception):  # SystemRandom has no state, and a subclass may do anything
                states[name] = hashlib.sha256(pickle.dumps(get_state())).digest()
    return states


def _generators(services: Sequence[object]) -> Iterator[tuple[str, Callable[[], object]]]:
    """Yield the name of each generator, and a function that returns its state."""
    yield "random", random.getstate
    numpy: Any = sys.modules.get("numpy.random")
    if hasattr(numpy, "get_state"):
        yield "numpy.random", numpy.get_state
    for service in services:
        for prefix, owner in (("self.", service), ("", sys.modules.get(type(service).__module__))):
            for name, value in list(getattr(owner, "__dict__", {}).items()):
                kind = type(value)  # a lazy proxy would load its object for `isinstance`
                if issubclass(kind, random.Random):
                    yield f"{prefix}{name}", value.getstate
                elif kind is getattr(numpy, "RandomState", None):
                    yield f"{prefix}{name}", value.get_state
                elif kind is getattr(numpy, "Generator", None):
                    yield f"{prefix}{name}", value.bit_generator.state.copy


class RandomStates:
    """Compares the states of the generators in the processes of one pool. Runs in the node."""

    def __init__(self, app: str) -> None:
        self._app = app
        self._first: Mapping[str, bytes] | None = None
        """The states of the first process; None until it has reported, and empty after the warning."""

    def compare(self, states: Mapping[str, bytes]) -> None:
        """Take the states with which a process has started."""
        if self._first is None:
            self._first = states
        elif equal := [name for name, state in states.items() if self._first.get(name) == state]:
            self._first = {}
            log.warning(
                "the worker processes of %s draw the same random numbers from %s, because each has set the same seed "
                "when it started; pass a seed to each job, or set it below `if __name__ == '__main__':`",
                self._app,
                " and ".join(equal),
            )
