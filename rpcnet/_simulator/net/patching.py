"""Replace a function of another library for the code inside a simulation, and leave it real elsewhere."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import update_wrapper
from typing import Any


class _Switch:
    """A class, because a function would become a method in a class that stores it, unlike a built-in one."""

    def __init__(self, real: Callable[..., Any], find: Callable[[], object], fake: Callable[..., Any]) -> None:
        update_wrapper(self, real)
        self._real = real
        self._find = find
        self._fake = fake

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        found = self._find()
        return self._real(*args, **kwargs) if found is None else self._fake(found, *args, **kwargs)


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
    """Replace a function inside the block. A module that imports the replacement can keep using it afterwards.

    Args:
        owner: its module or class.
        name: its name.
        find: returns the simulated thing that the caller belongs to, or None for the real function.
        fake: takes that thing, and the arguments.
    """
    with assigned(owner, name, _Switch(getattr(owner, name), find, fake)):
        yield
