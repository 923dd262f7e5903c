"""In a worker: unpickles a class whose own attributes lead to instances of that class.

Workers cannot import the classes of the user's script. So a pickle first creates an empty class, then loads all its
attributes, and only then sets them. In between, the class is *open*. That is a problem in a script like this::

    class Point:
        def __init__(self, x):
            self.x = x

        def __hash__(self):
            return hash(self.x)

        def is_known(self):
            return self in KNOWN


    KNOWN = {Point(1)}

Loading ``is_known`` loads its global ``KNOWN``, and so hashes a ``Point`` while the class has no ``__hash__`` yet.
The methods that unpickling an instance may call are the *hooks* of a class: ``__new__``, ``__setstate__``, ``__hash__``
and ``__eq__``.

A worker creates each class object only once, and keeps it even if a load fails. But each task brings its own copy of
the script's globals, and its pickle sets the class's attributes again, so that the methods read that copy. The solution
is to load the same pickles twice (:func:`with_complete_classes`). Each load is called an *attempt*. In the example:

1. The first attempt creates ``Point``, and fills ``KNOWN`` with a wrong hash. When the class has got its attributes,
   the attempt raises ``_LoadAgain``.
2. The second attempt finds the class with its hooks, so ``KNOWN`` is right. Later tasks need only this attempt.

A pickle reports to the current attempt through the three functions at the end of this file, in this order::

    the empty class is created, or the existing class is found
    open_class()      then the new hooks are loaded, with their globals
    renew_hooks()     then the other attributes are loaded, and all attributes are set
    close_class()

A set would silently fail to find an object that was inserted with a wrong hash. So each hash that is computed while its
class is open is checked after the load. In two rare cases, a hook runs too early even in the second attempt:

* The nodes of a graph hash their names, and each node has a set of its neighbours. In a cycle, pickle puts a node into
  a set before that node has its name.
* A hook calls a function that refers to the class, and that function is itself still being loaded.

Then the check or the hook fails, and up to three more attempts follow:

3. A *draft* runs no real hook of an open class, so that no hook can fail. Its result is thrown away, but the classes
   keep the hooks that it has loaded, which are now complete.
4. The next attempt uses these hooks. An object that still lacks its attributes, such as the node without its name, gets
   a provisional hash. If the check finds no wrong hash, this attempt is the last.
5. Otherwise the finished objects of attempt 4 show the real hashes, and the last attempt uses them from the start.

Each kind of attempt is a class, which decides what hooks an open class has::

    attempts   class          after open_class()                        after renew_hooks()
    1          _Attempt       placeholders at most (the class is new)   the same
    2          _Attempt       the hooks of the previous load            the new hooks
    3          _Draft         placeholders at most                      the same
    4 and 5    _AfterDraft    the hooks of the previous attempt         the same
"""

from __future__ import annotations

import pickle
import weakref
from collections.abc import Callable
from contextlib import suppress
from types import FunctionType
from typing import Any

_complete_classes: weakref.WeakSet[type] = weakref.WeakSet()
"""The classes that have got all their attributes at least once in this process."""


def with_complete_classes[T](load: Callable[..., T], *args: object) -> T:
    """Return ``load(*args)``, which unpickles something, and repeat that call if a class lacked its hooks.

    Each new class can cause one repetition, and a draft causes up to three.

    Known limits:

    * A ``__reduce__`` that calls the constructor fails, because ``__init__`` is not a hook.
    * If a hook calls another method, that method still has the globals of the previous task.
    * Loading can fail if a hash depends on the address of an attribute, or on the object whose set holds the instance.
    """
    classes: list[type] = []  # Keeps the garbage collector from taking new classes between the attempts.
    while True:
        attempt = _Attempt(classes)
        try:
            return attempt.run(load, args)
        except _LoadAgain:
            continue
        except _WrongHash:
            break
        except Exception:
            # If a class was still open, one of its hooks may have run too early, and a draft may help. Otherwise the
            # error has another cause.
            if attempt.open_classes:
                break
            raise
    # The hooks have run too early. Attempts 3, 4 and 5 of the list at the top follow.
    _Draft(classes).run(load, args)
    attempt = _AfterDraft(classes, [])  # Reusing the name releases the instances that the failed attempt holds.
    with suppress(_WrongHash):
        return attempt.run(load, args)
    return _AfterDraft(classes, attempt.real_hashes()).run(load, args)


class _LoadAgain(Exception):
    """Objects were loaded while their class was empty. It is complete now."""


class _WrongHash(pickle.UnpicklingError):
    """An object had a different hash while its class was open than it has after the load."""


class _Attempt:
    """The usual way to load, with the task's own hooks."""

    def __init__(self, classes: list[type]) -> None:
        self.classes = classes
        self.open_classes: dict[type, dict[str, Any]] = {}
        """The open classes, each with the hooks that it had before it was opened."""
        self._hashed: list[tuple[Any, object, int]] = []
        """The class, the instance and the hash, for each instance that was hashed while its class was open."""

    def run[T](self, load: Callable[..., T], args: tuple[object, ...]) -> T:
        """Return ``load(*args)``, or raise ``_WrongHash``."""
        _running.append(self)
        try:
            loaded = load(*args)
        finally:
            _running.pop()
            # Classes are only still open if the load has failed. Restore their old hooks, because older instances still
            # need them, such as the objects that the executor's initializer has created when the worker started.
            for cls, hooks in self.open_classes.items():
                _set_hooks(cls, hooks)
        for cls, instance, used in self._hashed:
            if cls.__hash__(instance) != used:
                raise _WrongHash(f"an instance of {cls.__qualname__} cannot be hashed while its class is being loaded")
        return loaded

    def open(self, cls: Any, hook_names: list[str], *, needs_stand_ins: bool) -> None:
        """Prepare a class whose attributes are about to be loaded; see :func:`open_class` for the arguments."""
        # A class from an earlier load keeps its old hooks until `renew`. Loading the new hooks may already hash
        # instances, so these hashes must be checked too. A new class has no hooks yet.
        if cls in _complete_classes:
            self._note_hashes(cls)
        elif needs_stand_ins:
            _set_stand_ins(cls, hook_names)

    def renew(self, cls: type, hooks: dict[str, Any]) -> None:
        """Give a class from an earlier load its new hooks, before its other attributes are loaded.

        The old hooks read the globals of another task, so they are replaced as early as possible. That also removes
        the wrapper of :meth:`_note_hashes`, so the new ``__hash__`` is wrapped again.
        """
        if cls in _complete_classes:
            _set_hooks(cls, hooks)
            self._note_hashes(cls)

    def replace_early_instances(self) -> None:
        """Handle the instances that were loaded while their new class was still empty, by starting the load again."""
        raise _LoadAgain

    def _note_hashes(self, cls: Any) -> None:
        """Wrap ``__hash__`` of an open class, so that :meth:`run` can check its results afterwards."""
        own_hash = vars(cls).get("__hash__")
        by_address: dict[int, int] = {}  # an instance may be in many sets, and then needs only one check

        def noted_hash(instance: object) -> int:
            value = by_address.get(id(instance))
            if value is None:
                value = by_address[id(instance)] = self._hash(own_hash, instance)
                self._hashed.append((cls, instance, value))
            return value

        # The wrapper only disappears when the pickle sets `__hash__`, so wrap only a hook that the pickle is going to
        # set. `open_classes` lists only such hooks. It lacks a `__hash__` that a metaclass has added in this process
        # alone, whose wrapper would stay forever.
        is_replaced_later = "__hash__" in self.open_classes.get(cls, ())
        if is_replaced_later and isinstance(own_hash, FunctionType):
            cls.__hash__ = noted_hash

    def _hash(self, own_hash: Callable[[object], int], instance: object) -> int:
        """Compute the hash of an instance of an open class. ``own_hash`` is the class's real ``__hash__``."""
        return own_hash(instance)


class _Draft(_Attempt):
    """An attempt whose only purpose is to give the classes complete hooks. Its result is thrown away.

    A hook can run too early: it may call a function that is not completely loaded yet, or hash an object that still
    waits for its attributes. So a draft runs no hook of an open class. The functions that it loads are complete, but
    its instances may be wrong.
    """

    def open(self, cls: Any, hook_names: list[str], *, needs_stand_ins: bool) -> None:
        """Remove the hooks that the class has from earlier loads, and give it harmless ones where pickle needs them."""
        for name in self.open_classes[cls]:
            delattr(cls, name)
        if needs_stand_ins:
            _set_stand_ins(cls, hook_names)
        elif "__hash__" in hook_names:  # The inherited `__hash__` may be None.
            cls.__hash__ = object.__hash__

    def renew(self, cls: type, hooks: dict[str, Any]) -> None:
        """Do not install the hooks yet, because none may run while the class is open."""

    def replace_early_instances(self) -> None:
        """Leave that to the next attempt."""


class _AfterDraft(_Attempt):
    """Loads with the hooks of the previous attempt, which are complete.

    An object that still lacks its attributes is *blank*, and its real hash cannot be computed yet. After a draft, such
    an object gets a provisional hash. If that turns out to be wrong, a last attempt gives each blank object the final
    hash that its copy had in the attempt before.

    Known limits: the hooks of a draft use the draft's globals, whose instances may be incomplete, so loading fails if
    the hooks read those instances. Loading can also fail if a hook calls ``super().__hash__()``.

    Args:
        classes: a list to which the loaded classes are added, to keep them alive.
        hashes: the hashes for the blank objects. Each load of the same pickles meets those in the same order.
    """

    def __init__(self, classes: list[type], hashes: list[int]) -> None:
        super().__init__(classes)
        self._unused_hashes = iter(hashes)
        self._blanks: dict[int, int] = {}
        """The hashes that the blank objects were given, by their addresses."""

    def real_hashes(self) -> list[int]:
        """Return the hashes of the objects that were blank, now that they have their attributes."""
        real = {id(instance): cls.__hash__(instance) for cls, instance, _ in self._hashed}
        return [real[address] for address in self._blanks]

    def open(self, cls: Any, hook_names: list[str], *, needs_stand_ins: bool) -> None:
        """Wrap ``__hash__`` and ``__eq__`` of the class, so that neither reads the attributes of a blank object."""
        own_eq = cls.__eq__

        def is_equal(first: object, second: object) -> Any:
            """Compare like the class, except that a blank object only equals itself."""
            for instance in first, second:
                if id(instance) in self._blanks and _is_blank(instance):
                    return first is second  # A set compares its members whenever their hashes collide.
            return own_eq(first, second)

        self._note_hashes(cls)
        if "__eq__" in hook_names:
            cls.__eq__ = is_equal

    def renew(self, cls: type, hooks: dict[str, Any]) -> None:
        """Keep the hooks of the previous attempt, whose globals are complete."""

    def _hash(self, own_hash: Callable[[object], int], instance: object) -> int:
        if not _is_blank(instance):
            return own_hash(instance)
        if id(instance) not in self._blanks:
            # The first attempt after the draft knows no hashes yet, and uses the address as a provisional hash.
            self._blanks[id(instance)] = next(self._unused_hashes, id(instance))
        return self._blanks[id(instance)]


_running: list[_Attempt] = []
"""The stack of the attempts in progress."""


def _current() -> _Attempt:
    """Return the attempt in progress, or a throwaway attempt if a pickle is loaded without one."""
    return _running[-1] if _running else _Attempt([])


def _is_blank(instance: object) -> bool:
    """Return whether an object has neither a value from its creation nor any attribute."""
    has_value = isinstance(instance, (int, float, str, bytes, tuple, frozenset))
    return not has_value and object.__getstate__(instance) is None


def _set_hooks(cls: type, hooks: dict[str, Any]) -> None:
    for name, hook in hooks.items():
        setattr(cls, name, hook)


def _set_stand_ins(cls: Any, hook_names: list[str]) -> None:
    """Give a class *stand-ins*: placeholders for its missing hooks, with which pickle can create instances of it."""
    if "__new__" in hook_names and issubclass(cls, tuple):
        # The class is like a named tuple: pickle passes its fields one by one, which `tuple.__new__` would refuse.
        cls.__new__ = staticmethod(lambda kind, *fields: tuple.__new__(kind, fields))
    if "__setstate__" in hook_names and "__slots__" in vars(cls):
        # Without `__setstate__`, pickle would put the state into the instance's `__dict__`, which may not exist.
        cls.__setstate__ = lambda *_: None
    if "__hash__" in hook_names:  # The inherited `__hash__` may be None, or read the state that the stand-in drops.
        cls.__hash__ = object.__hash__


# --- The functions that pickles call while they are loaded; see `TaskPickler._reduce_class`.


def open_class(cls: type, hook_names: list[str], needs_stand_ins: bool) -> None:  # noqa: FBT001 - from a pickle
    """Prepare a class with hooks, before any of its attributes is loaded.

    ``hook_names`` lists the hooks that the pickle is going to set. ``needs_stand_ins`` says whether instances would be
    wrong without their hooks. It is true for ``Point``, and for any class that customizes hashing or pickling.
    """
    attempt = _current()
    attempt.open_classes[cls] = {name: vars(cls)[name] for name in hook_names if name in vars(cls)}
    attempt.open(cls, hook_names, needs_stand_ins=needs_stand_ins)


def renew_hooks(cls: type, hooks: dict[str, Any]) -> None:
    """Offer a class its new hooks, before its other attributes are loaded."""
    _current().renew(cls, hooks)


def close_class(cls: type, *, has_instances: bool) -> None:
    """Note that a class has got all its attributes.

    ``has_instances`` says whether loading those attributes has also loaded instances of the class.
    """
    attempt = _current()
    attempt.open_classes.pop(cls, None)
    attempt.classes.append(cls)
    if cls not in _complete_classes:
        _complete_classes.add(cls)
        if has_instances:
            attempt.replace_early_instances()
