"""Pickles the function of a ``map`` once for all its tasks, and the arguments of each task separately.

``submit`` pickles a function together with its arguments. A ``map`` may have millions of short tasks, so it pickles the
function once (:class:`FunctionPickler`), and then only each *item*, the arguments of one task (:class:`ItemPickler`).
The task must still behave as if both were one pickle: an object that both refer to must arrive as one object.

A *definition* is a function or class that workers cannot import, so that it is pickled with its code and globals. An
item may need classes that the function does not mention. Pickling those for each item would take longer than a short
task. So they get pickles of their own, which travel with the function. Items refer to them by number. For example, in
``map(area, [Square(1), Circle(2)])``::

    position 0   area                                          loaded by every task
    position 1   class Square, which uses no mutable global    *independent*: loaded when an item refers to it
    position 2   class Circle, which uses a global dict        *supplement*: loaded right after position 0

    first item   "an instance of the class with Square's number"
    second item  "an instance of the class with Circle's number", and the task must load position 2

A supplement *continues* the function's pickle: both come from one pickler, and are loaded by one unpickler. They share
pickle's *memo*, the table of the objects so far. So if ``area`` uses that dict too, the task gets only one dict.

Three rules keep a task correct:

* An item has one supplement for all its classes that are not independent. Items with the same classes share it.
* A task must get each definition only once, or ``is`` and dictionaries would tell the copies apart. So a definition
  that an item would bring a second time moves into the supplements. The one exception is that two independent pickles
  may overlap; see :meth:`FunctionPickler.add`.
* If separate pickles would give a task two copies of a mutable object, or if no further pickle is allowed, the task is
  pickled *as a whole*: the function together with the item, as by ``submit``.

With the executor's option ``keep_globals``, a worker loads a function only once, and keeps it with its globals. That
case is simpler: the classes and top-level functions of items are appended to the function's pickles
(:meth:`FunctionPickler.include`), and the worker loads them all. :class:`RememberedFunctions` has the further rules.

Start reading at :meth:`ItemPickler.item`. An *address* is the ``id()`` of an object in the user's program (the
*script*). A *namespace* is the dictionary of a module's globals.
"""

from __future__ import annotations

import io
import itertools
import pickle
import threading
import weakref
from collections.abc import Callable, Iterable, Iterator
from enum import Enum
from functools import partial
from logging import Logger
from pathlib import PurePath
from re import Pattern
from types import BuiltinMethodType, CellType, FunctionType, MethodType, ModuleType
from typing import Any, NamedTuple

from rpcnet._core.codec.shared_parts import SHARED_BYTES
from rpcnet.ext.futures._pickles import Pickle, digest_of

from . import scopes
from .kept import Kept
from .names import names_in
from .picklers import Contents, DataPickler, TaskPickler, has_identity, is_definition
from .reducers import Reduced
from .scopes import Namespace

_MAX_PICKLES = 64
"""How many supplements and independent classes a function may have."""
_EXACT_SUPPLEMENTS = 16
_EXACT_SUPPLEMENT_BYTES = 64 << 20
"""Until the supplements reach this number or this total size, each is made for the classes of just one item; see
:meth:`FunctionPickler.supplement_with`."""
_MAX_SUPPLEMENT_BYTES = 512 << 20
"""The limit for all pickles of a function, because each call to a worker carries them all."""
_LARGE_SUPPLEMENT_BYTES = 256 << 10
"""A supplement above this size may be continued by a later supplement, which then need not repeat its data."""
_MISSING = object()
"""Stands for a variable that does not exist."""
_WITHOUT_STATE = (
    int,
    float,
    str,
    bytes,
    type(None),
    PurePath,
    ModuleType,
    type,
    FunctionType,
    BuiltinMethodType,
    Logger,
    Pattern,
    Enum,
)
"""The types whose values count as immutable, so that a task cannot tell one from its copy."""


class FunctionPickles(NamedTuple):
    """All pickles of a function: its own at position 0, followed by supplements and independent classes."""

    pickles: tuple[Pickle, ...] = ()
    size: int = 0
    digest: bytes | None = None
    """The key under which workers keep the function; None without ``keep_globals``."""
    independent: tuple[tuple[int, int], ...] = ()
    """The number of each independent class, with the position of its pickle."""


class Item(NamedTuple):
    """The arguments of one task."""

    pickled: Pickle
    supplement: tuple[int, ...] | None = None
    """The positions of the pickles that the task has to load between its function and its arguments."""


class _Supplement(NamedTuple):
    """What a ``FunctionPickler`` knows about one of its supplements."""

    positions: tuple[int, ...]
    """The position of the supplement that this one continues, if any, followed by its own position."""
    size: int
    definitions: set[int]
    """The addresses of all definitions that a task has after loading this supplement."""
    resume: Callable[[], None] | None
    """For a large supplement: restores the pickler's state at its end, so that the next pickle continues it."""


class FunctionPickler(TaskPickler):
    """Pickles a function immediately, and its supplements on demand. It keeps all their objects alive.

    Three attributes record from where a task gets a definition. An ``ItemPickler`` consults them in this order::

        attribute      the task gets the definition from   a definition enters it when
        included       the pickles that every task loads   the function or `include` pickles it
        supplemented   the supplement of its item          `add` finds a mutable global, or an item would repeat it
        independent    the pickle of that one class        `add` finds no mutable global

    A class that moves to ``supplemented`` later also stays in ``independent``, because earlier items use that pickle.
    A definition in none of the three goes into the item's own pickle, unless it :meth:`comes_with` the supplement.

    The pickler's *state* is its memo and ``included``. Between calls, the state is that at the end of the pickles that
    every task loads. A supplement changes the state only while it is being pickled; see :meth:`_checkpoint`.

    Args:
        function: any callable.
        contents: where the pickler records which classes and globals of the script it has pickled.
        in_files: whether the workers can open files of the script.
        identity: None means that ``keep_globals`` is off, and ``result.digest`` then stays None. Otherwise the bytes,
            possibly empty, that tell the function from equal functions; see :class:`RememberedFunctions`.
    """

    def __init__(self, function: object, contents: Contents, *, in_files: bool, identity: bytes | None = None) -> None:
        super().__init__(contents, in_files=in_files)
        self.result = FunctionPickles(digest=identity)
        """The pickles so far. The value is replaced instead of changed, because the dispatcher's thread reads it."""
        self.included: set[int] = set()
        """The addresses of the definitions that each task gets with the function.

        While a supplement is being pickled, the set also has the definitions of that supplement.
        """
        self._numbers: dict[int, tuple[int, object]] = {}
        """By the address of each definition: its number, and the definition itself, to keep it alive."""
        self.independent: dict[int, set[int]] = {}
        """By the address of each class with a pickle of its own: the addresses of the definitions in that pickle."""
        self.supplemented: set[int] = set()
        """The addresses of the definitions that an item gets from its supplement."""
        self._supplements: dict[frozenset[object], _Supplement] = {}
        """The key is the set of definitions that a supplement was *made for*. The supplement may contain more, such as
        the base classes and helper functions of those definitions."""
        self._definition_picklers: dict[object, FunctionPickler] = {}
        """The cache of :meth:`addresses_in`."""
        self.original = function
        """The function itself, for the tasks that have to be pickled as a whole."""
        self.globals: dict[int, Namespace] = {}
        """The globals that were pickled, with their values at that time, by the address of their module's
        dictionary."""
        self.lock = threading.RLock()
        """Held while an ``ItemPickler`` looks up a definition here, or adds one."""
        self._variables: list[tuple[Callable[[], object], object]] = []
        """With ``keep_globals``: a reader for each global, class attribute and closure variable, and its old value."""
        self._addresses: set[int] = set()
        """The cache of :meth:`addresses`."""
        self._room = _MAX_PICKLES
        """How many further pickles are allowed."""
        self._attributes: list[tuple[object, set[str]]] = []
        """Each pickled definition, with the names of the attributes that it had."""
        self._append(self.pickled(function))

    def number_of(self, definition: object) -> int:
        """Return the number by which all pickles of this function refer to a definition."""
        return self._numbers.setdefault(id(definition), (len(self._numbers), definition))[0]

    def include(self, definition: object) -> None:
        """With ``keep_globals``: append a pickle with a definition, unless the function has too many pickles.

        All tasks then get that definition, and the worker keeps its globals too.
        """
        if not self._room:
            return
        self._room -= 1
        restore = self._checkpoint()
        earlier_globals = {key: dict(namespace) for key, namespace in self.globals.items()}
        try:
            self._append(self.pickled(definition))
        except BaseException:
            # The pickle is not added, so later pickles must not refer to anything in it.
            restore()
            self.globals = earlier_globals
            raise

    def add(self, cls: type) -> None:
        """Give a class an independent pickle if it uses no mutable global, and else mark it for supplements.

        If the function has too many pickles already, do nothing.

        Two independent pickles may contain the same definition, as an exception to the rule of one copy. For example,
        the pickle of each subclass contains the common base class. Without the exception, those subclasses would need
        supplements for all their combinations, which would be too many.
        """
        if not self._room:
            return
        pickler = _IndependentPickler(self)
        try:
            pickled = pickler.pickled(cls)
        except _NotIndependent:
            self.move_to_supplements(cls)
            return
        self._room -= 1
        entry = self.number_of(cls), self._append(pickled)
        self.result = self.result._replace(independent=(*self.result.independent, entry))
        self.independent[id(cls)] = pickler.definitions

    def move_to_supplements(self, definition: object) -> None:
        """Make later items get a definition from their supplements."""
        self.number_of(definition)  # This keeps the definition alive, so that its address is not reused.
        self.supplemented.add(id(definition))

    def comes_with(self, definition: object, others: list[object]) -> bool:
        """Return whether some supplement has a definition, and was made only for definitions among ``others``.

        For example, a base class comes with its subclass, because the supplement for the subclass contains both.
        """
        return any(
            id(definition) in supplement.definitions and made_for.issubset(others)
            for made_for, supplement in self._supplements.items()
        )

    def supplement_with(self, definitions: Iterable[object]) -> _Supplement | None:
        """Return an existing or new supplement that contains some definitions; None if there is no room for it.

        A task should load no class that it does not need. So the first supplements are *exact*: they are made for just
        the classes of one item. But even a few classes have many combinations. So each later supplement contains all
        classes so far, and serves many items.
        """
        wanted = frozenset(definitions)
        if wanted in self._supplements:
            return self._supplements[wanted]
        size = sum(supplement.size for supplement in self._supplements.values())
        is_exact = len(self._supplements) < _EXACT_SUPPLEMENTS and size <= _EXACT_SUPPLEMENT_BYTES
        # Reuse a supplement that has everything. While supplements are exact, it must not have unrelated classes.
        for made_for, supplement in self._supplements.items():
            has_all = supplement.definitions.issuperset(map(id, wanted))
            if has_all and (made_for <= wanted or not is_exact):
                return supplement
        if not self._room:
            return None
        self._room -= 1
        if not is_exact:
            wanted = wanted.union(*self._supplements)  # Add the classes of all earlier supplements, which are the keys.
        pickled, supplement = self._shortest_supplement(wanted)
        # The first supplement may have any size. If a later one exceeds the limit, no further pickles are tried.
        if self._supplements and self.result.size + pickled.size > _MAX_SUPPLEMENT_BYTES:
            self._room = 0
            return None
        self._append(pickled)
        self._supplements[wanted] = supplement
        return supplement

    def _shortest_supplement(self, wanted: frozenset[object]) -> tuple[Pickle, _Supplement]:
        """Pickle some definitions as a supplement, in the shorter of two ways.

        Usually, a supplement directly continues the function. But several classes may read one large global. If an
        earlier supplement has that global, the new supplement continues the earlier one, instead of repeating the data.
        """
        direct_pickle, direct = self._pickle_supplement(wanted)
        # A supplement of similar size probably has the same large global. A much larger supplement would make the task
        # load data that it does not need.
        similar = [
            earlier
            for earlier in self._supplements.values()
            if earlier.resume and 0.5 < earlier.size / direct.size < 1.5
        ]
        if similar:
            closest = min(similar, key=lambda earlier: abs(earlier.size - direct.size))
            continued_pickle, continued = self._pickle_supplement(wanted, after=closest)
            if continued.size < direct.size / 2:  # The guess was right: most of the data is in the earlier supplement.
                return continued_pickle, continued
        return direct_pickle, direct

    def _pickle_supplement(
        self, wanted: frozenset[object], after: _Supplement | None = None
    ) -> tuple[Pickle, _Supplement]:
        """Pickle definitions as a continuation of the function or of ``after``; then restore the memo and ``included``.

        The positions in the returned supplement are only right if its pickle is the next to be appended.
        """
        positions: tuple[int, ...] = (len(self.result.pickles),)
        restore = self._checkpoint()
        try:
            if after is not None and after.resume is not None:
                after.resume()
                positions = after.positions + positions
            pickled = self.pickled(sorted(wanted, key=self.number_of))
            can_be_continued = after is None and pickled.size > _LARGE_SUPPLEMENT_BYTES
            resume = self._checkpoint() if can_be_continued else None
            # `restore` replaces `self.included` with a new set, so the supplement can keep the present one.
            return pickled, _Supplement(positions, pickled.size, self.included, resume)
        finally:
            restore()

    def _checkpoint(self) -> Callable[[], None]:
        """Return a function that restores the pickler's present state, so that later pickles continue from here."""
        included = set(self.included)
        backup: Any = pickle.Pickler(io.BytesIO())  # This pickler only serves as the holder of a memo.
        backup.memo = self.memo  # This copies the memo's table, without creating an object for each entry.
        pickler: Any = weakref.proxy(self)  # A reference cycle would keep large pickles alive after their map.

        def restore() -> None:
            pickler.included = set(included)
            pickler.memo = backup.memo

        return restore

    def addresses(self) -> set[int]:
        """Return the addresses of all objects in the function's pickle."""
        self._addresses = self._addresses or set(self.memo.copy())
        return self._addresses

    def addresses_in(self, definition: object) -> set[int]:
        """Return the addresses of all objects that a definition leads to, by pickling it separately."""
        if definition not in self._definition_picklers:
            self._definition_picklers[definition] = FunctionPickler(definition, self.contents, in_files=self.in_files)
        return self._definition_picklers[definition].addresses()

    def is_outdated(self) -> bool:
        """Return whether the script has assigned to a variable that was pickled, or has added one."""
        is_assigned = any(read() is not value for read, value in self._variables)
        return is_assigned or any(not names.issuperset(vars(definition)) for definition, names in self._attributes)

    def _append(self, pickled: Pickle) -> int:
        """Add a pickle to the result, and return its position."""
        earlier, size, digest, independent = self.result
        if digest is not None:  # With `keep_globals`, the digest covers the identity and all pickles so far.
            digest = digest_of(pickled, digest)
        # Protect the pickle from later changes of its buffers, and move its long parts to files if `in_files`.
        pickled = pickled.captured(in_files=self.in_files).for_sending(in_files=self.in_files)
        self.result = FunctionPickles((*earlier, pickled), size + pickled.size, digest, independent)
        return len(earlier)

    # --- The methods that `TaskPickler` calls while it pickles, and that this class overrides
    #
    # `_forget_values` runs after each pickle. The other methods are overridden by all three picklers of this file:
    #
    # * `_shares` returns whether another pickle of the same task may use a namespace too.
    # * `_choose_globals` returns the globals to pickle with a function, out of the `variables` that the function uses.
    # * `_number` is called for each definition that goes into the pickle. It returns the number by which other pickles
    #   can refer to that definition, or None if they cannot.

    def _forget_values(self) -> None:
        """Keep the memo, so that the next pickle continues this one."""

    def _shares(self, namespace: Namespace) -> bool:
        """Make the functions from any module use one dictionary of globals in all pickles of a task."""
        return True

    def _choose_globals(self, namespace: Namespace, variables: Namespace) -> Namespace:
        """Return for each global the value that it had when it was first pickled, so that all pickles agree."""
        known = self.globals.setdefault(id(namespace), {})
        self._note(partial(namespace.get, name, _MISSING) for name in variables if name not in known)
        return {name: known.setdefault(name, value) for name, value in variables.items()}

    def _number(self, definition: Any, closure: Iterable[CellType]) -> int:
        """Record that a definition is being pickled, with its variables for :meth:`is_outdated`; return its number."""
        self._note(partial(_content, cell) for cell in closure)
        self._note(partial(vars(definition).get, name, _MISSING) for name in vars(definition))
        # pickle itself may add `__slotnames__` to a class later, which is not a change by the script.
        self._attributes.append((definition, {*vars(definition), "__slotnames__"}))
        if type(definition) is FunctionType:  # Also watch for globals that the function names, but that are undefined.
            namespace = definition.__globals__
            names = names_in(definition.__code__)
            self._note(partial(namespace.get, name, _MISSING) for name in names if name not in namespace)
        self.included.add(id(definition))
        return self.number_of(definition)

    def _note(self, readers: Iterable[Callable[[], object]]) -> None:
        """With ``keep_globals``, remember the present value of some variables."""
        if self.result.digest is not None:
            self._variables += [(read, read()) for read in readers]


def _content(cell: CellType) -> object:
    """Return the value of a closure variable, or ``_MISSING`` if it has none."""
    try:
        return cell.cell_contents
    except ValueError:
        return _MISSING


class ItemPickler(TaskPickler):
    """Pickles the arguments for a function that has a pickle of its own.

    :meth:`item` takes three steps:

    1. It pickles the arguments. Meanwhile pickle calls :meth:`_reduce_definition` for each function and class. Each
       definition that is not in the function's own pickles is recorded in ``_supplemented``, ``_independent`` or
       ``_own``, according to the pickle that will bring it. At the end, :meth:`dump` sets ``_shares_objects``.
    2. It asks the ``FunctionPickler`` for one supplement with everything in ``_supplemented``.
    3. It looks for anything that the task would get twice. A repeated definition moves into the supplements, and the
       item starts again at step 1. A repeated mutable object makes it pickle the task as a whole.
    """

    def __init__(self, function: FunctionPickler) -> None:
        super().__init__(function.contents, in_files=function.in_files)
        self.function = function
        self._is_kept = function.result.digest is not None
        """Whether the executor has ``keep_globals``."""
        # The remaining attributes describe only the current item. The attributes of `function` with similar names
        # cover all items.
        self.generators = {}
        """The random generators in the item's own pickle that get streams. The caller takes them out."""
        self._supplemented: list[object] = []
        """The definitions that need a supplement."""
        self._independent: list[type] = []
        """The classes that have independent pickles."""
        self._own: dict[int, object] = {}
        """The definitions in the item's own pickle, by their addresses."""
        self._globals: list[int] = []
        """The addresses of the mutable globals in the item's own pickle."""
        self._shares_objects = False
        """Whether the item may contain a second copy of an object of the function."""

    def item(self, args: object) -> Item:
        """Pickle the arguments of one task. Later changes to the arguments do not affect the result."""
        self._supplemented.clear()
        self._independent.clear()
        self._own.clear()
        self._globals.clear()
        pickled = self.pickled(args)

        # Pickling has shown which definitions the item needs. Find a supplement that has them.
        supplement = None
        if self._supplemented:
            supplement = self.function.supplement_with(self._supplemented)
            if supplement is None:
                return self._whole(args)

        # Make sure that the task gets no definition and no mutable object twice.
        if (self._own or supplement) and (repeated := self._repeated_definitions(supplement)):
            for definition in repeated:
                self.function.move_to_supplements(definition)
            # This time, those definitions come from the supplement, so they cannot be repeated again.
            return self.item(args)
        if self._shares_objects:
            return self._whole(args)
        return Item(pickled.captured(in_files=self.in_files), supplement.positions if supplement else None)

    def _repeated_definitions(self, supplement: _Supplement | None) -> list[object]:
        """Return the item's definitions that its task would get twice, and the classes that bring such a copy."""
        in_supplement = supplement.definitions if supplement else set()
        repeated = [definition for address, definition in self._own.items() if address in in_supplement]
        for cls in self._independent:
            in_its_pickle = self.function.independent[id(cls)]
            # The pickle of the class must overlap with neither the supplement nor the item's own pickle.
            if not in_its_pickle.isdisjoint(in_supplement) or not in_its_pickle.isdisjoint(self._own):
                repeated.append(cls)
        return repeated

    def _number(self, definition: Any, closure: Iterable[CellType]) -> None:
        """Record that a definition goes into the item's own pickle. It needs no number: no other pickle uses it."""
        self._own[id(definition)] = definition

    def _whole(self, args: object) -> Item:
        """Pickle the function together with an item, as ``submit`` does."""
        pickler = TaskPickler(self.contents, in_files=self.in_files)
        pickler.generators = self.generators
        # A worker reads a list as [function, args, kwargs], and then ignores the function of the `map`.
        return Item(pickler.captured([self.function.original, args, {}]))

    def _reduce_definition(self, value: Any) -> Reduced:
        """Refer to a definition by its number if the function's pickles can provide it. Otherwise pickle it here.

        ``scopes.definition`` is the function that looks such a number up, when a worker loads the pickle.
        """
        if id(value) in self.contents.imported:
            return NotImplemented  # Workers can import it, so pickle only writes its name.
        with self.function.lock:
            if id(value) in self.function.included or self._leave_to_function(value):
                return scopes.definition, (self.function.number_of(value),)
            return super()._reduce_definition(value)

    def _leave_to_function(self, value: Any) -> bool:
        """Arrange, if possible, that the function's pickles provide a definition. Return whether they will.

        This may add a pickle to the function, and may record the definition in ``_supplemented`` or ``_independent``.
        """
        function = self.function
        address = id(value)
        if self._is_kept:
            if self._is_for_all_items(value):
                function.include(value)
            return address in function.included
        # Decide how a class travels when the first item needs it. Then record what the current item depends on.
        is_new = address not in function.supplemented and address not in function.independent
        if is_new and self._is_for_all_items(value):
            function.add(value)
        # If the supplement for the item's other classes has this definition anyway, take the definition from there.
        # Otherwise the task would get two copies.
        if address in function.supplemented or function.comes_with(value, self._supplemented):
            self._supplemented.append(value)
            return True
        if address in function.independent:
            self._independent.append(value)
            return True
        return False

    def _is_for_all_items(self, value: Any) -> bool:
        """Return whether to pickle a definition only once: classes, and with ``keep_globals`` top-level functions."""
        is_top_level = type(value) is FunctionType and value.__globals__.get(value.__qualname__, _MISSING) is value
        return (isinstance(value, type) or (self._is_kept and is_top_level)) and is_definition(value)

    def _shares(self, namespace: Namespace) -> bool:
        """Return whether the function's pickles use a namespace too, so that the task needs one dictionary for it."""
        return id(namespace) in self.function.globals

    def _choose_globals(self, namespace: Namespace, variables: Namespace) -> Namespace:
        """With ``keep_globals``, leave out the globals that the worker has kept. Otherwise note the mutable globals."""
        known = self.function.globals.get(id(namespace), {})
        if self._is_kept:
            return {name: value for name, value in variables.items() if name not in known}
        self._globals += [id(value) for value in variables.values() if is_mutable(value)]
        return variables

    def dump(self, value: object) -> None:
        """Pickle an item, and set ``_shares_objects``. ``pickled`` calls this, and then clears the memo."""
        super().dump(value)
        # This must be checked now, while the memo still has the objects of the item.
        self._shares_objects = bool(self._globals) and self._may_share_objects()

    def _may_share_objects(self) -> bool:
        """Return whether the task could get two copies of one object.

        A function in an item is pickled with that item, and so are its globals. If those are mutable, they may lead to
        an object that the pickles of the mapped function contain too.
        """
        objects = self.memo.copy()  # By address: the index in the memo, and the object.
        groups: list[set[int]] = []  # For each definition in the item's supplement: the addresses that it leads to.
        for definition in self._supplemented:
            # Finding the addresses takes another pickle, which is needless for a part of an earlier definition.
            if not any(id(definition) in addresses for addresses in groups):
                groups.append(self.function.addresses_in(definition))
        # Compare the item with the function's pickle and with each of those classes. They must have neither a mutable
        # global in common, nor any other object that a task could tell from its copy.
        for addresses in self.function.addresses(), *groups:
            if not addresses.isdisjoint(self._globals):
                return True
            if any(has_identity(objects[address][1]) for address in objects.keys() & addresses):
                return True
        return False


class _NotIndependent(Exception):
    pass  # Ends the pickling of a class that turns out to use a mutable global.


class _IndependentPickler(TaskPickler):
    """Pickles a class by itself. It raises ``_NotIndependent`` for a mutable global, which the function may share."""

    def __init__(self, function: FunctionPickler) -> None:
        super().__init__(function.contents, in_files=function.in_files)
        self._function = function
        self.definitions: set[int] = set()
        """The addresses of the definitions in the pickle."""

    def _number(self, definition: Any, closure: Iterable[CellType]) -> None:
        """Record that a definition goes into this pickle."""
        self.definitions.add(id(definition))

    def _reduce_definition(self, value: Any) -> Reduced:
        """Refer to a definition by its number if the function's pickle has it. Otherwise pickle it here."""
        if id(value) in self._function.included:
            return scopes.definition, (self._function.number_of(value),)
        return super()._reduce_definition(value)

    def _shares(self, namespace: Namespace) -> bool:
        return id(namespace) in self._function.globals

    def _choose_globals(self, namespace: Namespace, variables: Namespace) -> Namespace:
        """Give up at a mutable global. For the others, prefer the values that the function's pickle has."""
        if any(map(is_mutable, variables.values())):
            raise _NotIndependent
        known = self._function.globals.get(id(namespace), {})
        return {name: known.get(name, value) for name, value in variables.items()}


def is_mutable(value: object) -> bool:
    """Return whether a task may be able to change a value in place."""
    if isinstance(value, (tuple, frozenset)):
        return any(map(is_mutable, value))
    return not isinstance(value, _WITHOUT_STATE)


def _owners(function: Any) -> Iterator[object]:
    """Yield the objects in which a callable has state of its own: closure cells, bound objects, or itself."""
    if type(function) is partial:
        for part in function.func, *function.args, *function.keywords.values():
            yield from _owners(part)
    elif type(function) is FunctionType:
        yield from function.__closure__ or ()
    else:
        owner = function.__self__ if type(function) in (MethodType, BuiltinMethodType) else function
        if is_mutable(owner):
            yield owner


class RememberedFunctions:
    """What an executor with ``keep_globals`` knows of its latest functions. Any thread may use it.

    A worker keeps a function under the digest of its pickles. This class has two jobs:

    * It tells equal functions apart. ``first.train`` and ``second.train`` have equal pickles if the two objects are
      equal. A worker must still keep both, because tasks may change them. So the digest of a function includes an
      *identity*: a serial number for the objects that the function is bound to.
    * It lets ``submit`` reuse the pickle of a large function. The function is pickled again if the script has assigned
      to one of its globals, or if the data that it is bound to has changed, such as the arguments of a ``partial``.
      Only changes in place to globals are missed, as they are by a forked pool.
    """

    def __init__(self) -> None:
        self._lock = threading.RLock()
        self._picklers = Kept[FunctionPickler]()
        """The picklers of large functions from ``submit``, for reuse."""
        self._identities = Kept[tuple[bytes, list[object]]]()
        """By the addresses of a function's :func:`_owners`: its identity, and those owners, to keep them alive."""
        self._serials = itertools.count()

    def pickler(self, function: object, contents: Contents, *, in_files: bool) -> FunctionPickler:
        """Pickle a function as it is now."""
        owners = list(_owners(function))
        if not owners:  # The function has no state of its own, so equal functions need not be told apart.
            return FunctionPickler(function, contents, in_files=in_files, identity=b"")
        key = _addresses(owners)
        with self._lock:
            known = self._identities.get(key) or (b"%d;" % next(self._serials), owners)
        identity, _ = known
        pickler = FunctionPickler(function, contents, in_files=in_files, identity=identity)
        with self._lock:
            self._identities.put(key, known, pickler.result.size)
        return pickler

    def pickled(
        self, function: object, args: object, contents: Contents, *, in_files: bool
    ) -> tuple[FunctionPickler, Pickle, dict[int, object]]:
        """For ``submit``: return a remembered or new pickler of a function, and the pickle of the arguments.

        The third value has the arguments' generators that get streams. Only a new pickler uses ``contents``.
        """
        # The key covers the data that the function is bound to, such as a partial's arguments, but not its globals.
        data = DataPickler(Contents(shares_memmaps=contents.shares_memmaps), in_files=in_files).pickled(function)
        key = digest_of(data, b"%d%b" % (contents.shares_memmaps, _addresses(_owners(function))))
        with self._lock:
            pickler = self._picklers.get(key)
        if pickler is None or pickler.is_outdated():
            pickler = self.pickler(function, contents, in_files=in_files)
        item_pickler = ItemPickler(pickler)
        pickled = item_pickler.item(args).pickled  # With `keep_globals`, an item never has a supplement.
        with self._lock:
            if pickler.result.size >= SHARED_BYTES:  # A small function is simply pickled again for each task.
                self._picklers.put(key, pickler, pickler.result.size)
        return pickler, pickled, item_pickler.generators

    def clear(self) -> None:
        """Make the next ``submit`` pickle its function again."""
        self._picklers = Kept()


def _addresses(values: Iterable[object]) -> bytes:
    """Return a key that identifies some objects by their addresses."""
    return repr([*map(id, values)]).encode()
