"""Temporarily replaces a function of another library, such as ``time.sleep``, but only for simulated callers.

The replacement is global, and other threads of the test process may call it too. So it decides at each call whether the
caller belongs to the simulation, and otherwise calls the real function.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import update_wrapper
from typing import Any


class _Switch:
    """Calls either the real function or the fake; see :func:`replaced`.

    This is a class, and not a closure, so that it behaves like a built-in function. If user code stores it as a class
    attribute, as in ``clock = time.monotonic``, a Python function would become a method and be passed ``self``.
    """

    def __init__(self, real: Callable[..., Any], find: Callable[[], object], fake: Callable[..., Any]) -> None:
        update_wrapper(self, real)
        self._real = real
        self._find = find
        self._fake = fake

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        simulated = self._find()
        return self._real(*args, **kwargs) if simulated is None else self._fake(simulated, *args, **kwargs)


@contextmanager
def assigned(owner: object, name: str, value: object) -> Iterator[None]:
    """Change an attribute of a module or a class inside the block."""
    before = vars(owner)[name]
    setattr(owner, name, value)
    try:
        yield
    finally:
        setattr(owner, name, before)


@contextmanager
def replaced(owner: object, name: str, find: Callable[[], object], fake: Callable[..., Any]) -> Iterator[None]:
    """Replace a function inside the block. The replacement still works afterwards, in case a module has imported it.

    Args:
        owner: the module or class of the function.
        name: the name of the function.
        find: returns the simulated process or thread that the caller belongs to; None to call the real function.
        fake: called with the result of ``find``, followed by the caller's arguments.
    """
    with assigned(owner, name, _Switch(getattr(owner, name), find, fake)):
        yield
