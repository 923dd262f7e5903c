"""Loads the instances to which their own class leads, as through a global set that one of its methods reads.

A class is *open* while its attributes are being loaded. Its instances then already need its *hooks*: ``__new__``,
``__setstate__``, ``__hash__`` and ``__eq__``. The rules of this file:

* A new class is empty while it is open. If instances have lacked its hooks, the load starts again.
* A class from an earlier load gets its new hooks first, because the old ones read the globals of another task.
* Hooks can run too early: they may call a function that still waits for the class, or hash an object that still waits
  for its attributes. Then a *draft* is loaded without hooks, and the next attempt borrows the draft's.
* An object without its attributes is *blank*. If one was hashed, a last attempt gives it the hash of its previous copy.
* Each hash from an open class is checked after the load, because a set would silently miss an object with a wrong one.

What remains:

* A ``__reduce__`` that calls the constructor fails. Other methods that a hook calls have the previous task's globals.
* Borrowed hooks use the draft's globals, whose instances may be incomplete. Loading fails if they read those instances,
  and can fail if they call ``super().__hash__()``.
* It can also fail if a hash depends on the address of an attribute, or on the object whose set holds the instance.
"""

from __future__ import annotations

import pickle
import weakref
from collections.abc import Callable
from contextlib import suppress
from types import FunctionType
from typing import Any, TypeVar

_T = TypeVar("_T")
_complete_classes: weakref.WeakSet[type] = weakref.WeakSet()


def with_complete_classes(load: Callable[..., _T], *args: object) -> _T:
    """Call a function that loads pickles of a task. Each new class can cause one repetition, and a draft three."""
    classes: list[type] = []  # the garbage collector must not take them between the attempts
    while True:
        attempt = _Attempt(classes)
        try:
            return attempt.run(load, args)
        except _LoadAgain:
            continue
        except _WrongHash:
            break
        except Exception:
            if attempt.open_classes:
                break
            raise
    _Draft(classes).run(load, args)
    attempt = _AfterDraft(classes, [])
    with suppress(_WrongHash):
        return attempt.run(load, args)
    return _AfterDraft(classes, attempt.real_hashes()).run(load, args)


class _LoadAgain(Exception):
    """Objects were loaded while their class was empty. It is complete now."""


class _WrongHash(pickle.UnpicklingError):
    """An object had another hash while its class was open."""


class _Attempt:
    """The usual way to load, with the task's own hooks."""

    def __init__(self, classes: list[type]) -> None:
        self.classes = classes
        self.open_classes: dict[type, dict[str, Any]] = {}
        """With the hooks that they had before."""
        self._hashed: list[tuple[Any, object, int]] = []

    def run(self, load: Callable[..., _T], args: tuple[object, ...]) -> _T:
        _running.append(self)
        try:
            loaded = load(*args)
        finally:
            _running.pop()
            for cls, hooks in self.open_classes.items():  # objects of the initializer outlive a failed load
                _set_hooks(cls, hooks)
        for cls, instance, used in self._hashed:
            if cls.__hash__(instance) != used:
                raise _WrongHash(f"an instance of {cls.__qualname__} cannot be hashed while its class is being loaded")
        return loaded

    def open(self, cls: Any, hook_names: list[str], *, needs_stand_ins: bool) -> None:
        if cls in _complete_classes:
            self._note_hashes(cls)
        elif needs_stand_ins:
            _set_stand_ins(cls, hook_names)

    def renew(self, cls: type, hooks: dict[str, Any]) -> None:
        if cls in _complete_classes:
            _set_hooks(cls, hooks)
            self._note_hashes(cls)

    def replace_early_instances(self) -> None:
        raise _LoadAgain

    def _note_hashes(self, cls: Any) -> None:
        own_hash = vars(cls).get("__hash__")
        by_address: dict[int, int] = {}  # an instance may be in many sets, and then needs only one check

        def noted_hash(instance: object) -> int:
            value = by_address.get(id(instance))
            if value is None:
                value = by_address[id(instance)] = self._hash(own_hash, instance)
                self._hashed.append((cls, instance, value))
            return value

        is_replaced_later = "__hash__" in self.open_classes.get(cls, ())  # a metaclass may have added it only here
        if is_replaced_later and isinstance(own_hash, FunctionType):
            cls.__hash__ = noted_hash

    def _hash(self, own_hash: Callable[[object], int], instance: object) -> int:
        return own_hash(instance)


class _Draft(_Attempt):
    """Runs no hook of an open class. So its functions are complete, but no task may get its objects."""

    def open(self, cls: Any, hook_names: list[str], *, needs_stand_ins: bool) -> None:
        for name in self.open_classes[cls]:
            delattr(cls, name)
        if needs_stand_ins:
            _set_stand_ins(cls, hook_names)
        elif "__hash__" in hook_names:  # that of a base class may be None
            cls.__hash__ = object.__hash__

    def renew(self, cls: type, hooks: dict[str, Any]) -> None:
        """Keep the stand-ins."""

    def replace_early_instances(self) -> None:
        """Leave that to the next attempt."""


class _AfterDraft(_Attempt):
    """Loads with the hooks of the previous attempt.

    Args:
        classes: keeps those alive that it loads.
        hashes: for the blank objects, which each load of the same pickles meets in the same order.
    """

    def __init__(self, classes: list[type], hashes: list[int]) -> None:
        super().__init__(classes)
        self._unused_hashes = iter(hashes)
        self._blanks: dict[int, int] = {}
        """The hashes that they were given, by their addresses."""

    def real_hashes(self) -> list[int]:
        """Return those of the objects that were blank, now that they have their attributes."""
        real = {id(instance): cls.__hash__(instance) for cls, instance, _ in self._hashed}
        return [real[address] for address in self._blanks]

    def open(self, cls: Any, hook_names: list[str], *, needs_stand_ins: bool) -> None:
        own_eq = cls.__eq__

        def is_equal(first: object, second: object) -> Any:
            for instance in first, second:
                if id(instance) in self._blanks and _is_blank(instance):
                    return first is second  # a set compares members whose hashes collide
            return own_eq(first, second)

        self._note_hashes(cls)
        if "__eq__" in hook_names:
            cls.__eq__ = is_equal

    def renew(self, cls: type, hooks: dict[str, Any]) -> None:
        """Keep the previous ones, whose globals are complete."""

    def _hash(self, own_hash: Callable[[object], int], instance: object) -> int:
        if not _is_blank(instance):
            return own_hash(instance)
        if id(instance) not in self._blanks:
            self._blanks[id(instance)] = next(self._unused_hashes, id(instance))
        return self._blanks[id(instance)]


_running: list[_Attempt] = []


def _current() -> _Attempt:
    return _running[-1] if _running else _Attempt([])


def _is_blank(instance: object) -> bool:
    """Return whether an object has neither a value from its creation nor any attribute."""
    has_value = isinstance(instance, (int, float, str, bytes, tuple, frozenset))
    return not has_value and object.__getstate__(instance) is None


def _set_hooks(cls: type, hooks: dict[str, Any]) -> None:
    for name, hook in hooks.items():
        setattr(cls, name, hook)


def _set_stand_ins(cls: Any, hook_names: list[str]) -> None:
    """Let a class without its hooks survive instances that pickle cannot build by itself."""
    if "__new__" in hook_names and issubclass(cls, tuple):
        cls.__new__ = staticmethod(lambda kind, *fields: tuple.__new__(kind, fields))
    if "__setstate__" in hook_names and "__slots__" in vars(cls):
        cls.__setstate__ = lambda *_: None
    if "__hash__" in hook_names:  # that of a base class may be None, or read the state that was just dropped
        cls.__hash__ = object.__hash__


def open_class(cls: type, hook_names: list[str], needs_stand_ins: bool) -> None:  # noqa: FBT001 - from a pickle
    """Prepare a class with hooks, before any of its attributes is loaded."""
    attempt = _current()
    attempt.open_classes[cls] = {name: vars(cls)[name] for name in hook_names if name in vars(cls)}
    attempt.open(cls, hook_names, needs_stand_ins=needs_stand_ins)


def renew_hooks(cls: type, hooks: dict[str, Any]) -> None:
    """Offer a class its new hooks, before its other attributes are loaded."""
    _current().renew(cls, hooks)


def close_class(cls: type, *, has_instances: bool) -> None:
    """Note that a class has got all its attributes."""
    attempt = _current()
    attempt.open_classes.pop(cls, None)
    attempt.classes.append(cls)
    if cls not in _complete_classes:
        _complete_classes.add(cls)
        if has_instances:
            attempt.replace_early_instances()
