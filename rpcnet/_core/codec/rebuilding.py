"""Creates an object from the fields that have arrived, so that it equals the object that was sent.

The receiver must run the *code* of the class (its validators, converters or ``__post_init__``), because the fields come
from a peer. But that code has already run once, at the sender, and it may change fields::

    def __post_init__(self):
        self.price = self.price * 100  # a conversion: running it again would falsify the price
        self.total = sum(self.amounts)  # a correction: it must run again, or a peer could send a wrong total

The two are told apart by running the code once more, on its own result. A *conversion* changes the field again, and a
*correction* does not.

A class without code is simply called, and an object whose code raises is rejected. What happens if the code changes a
field depends on the library:

* For attrs classes and dataclasses, the *receiver* handles the change, in ``Rebuilder.make``. It copies the fields,
  runs the code, and compares the result with the copy. It keeps corrections, and undoes conversions.
* For pydantic models and msgspec structs, the receiver must keep whatever the validators return. They may escape text
  or hash a password, which no peer may skip.
* So for these classes, the *sender* handles the change. ``classes.py`` calls ``Rebuilder.check_round_trip`` for each of
  their objects, with or without code. That method creates the object from its fields, as the receiver will. If that
  changes a field, the call is rejected, unless the change is certainly a correction.

The native codec must not run any code, so it returns the objects to check with the bytes that it has written.
:func:`passes_round_trips` then checks them.

``Rebuilder.coerced`` has a separate job at the sender: it lets pydantic convert a field that has the wrong type.
"""

from __future__ import annotations

import contextlib
import copy
from collections.abc import Callable, Mapping, Sized
from contextvars import ContextVar
from typing import Any

from rpcnet._types.delegation import inferred_json, is_partly_typed
from rpcnet._types.fields import EXTRA_KEY, UNSET_KEY, Model
from rpcnet._types.iterables import has_raw_iterator
from rpcnet._types.pydantic_kinds import field_reader

from .bulky import paced
from .copies import COPIER, IMMUTABLE, MISSING, Copier, restored
from .scalars import Mismatch

_CHANGES = "would change it, so it cannot arrive as it was sent; its validators must leave a finished value alone"
DELEGATED_REMEDY = "give the field a serializer and a validator that keep all its data, or use rpcnet.register_type"

type Check = tuple[Rebuilder, Any, dict[str, Any]]
"""An object that the native codec has encoded, between the ``Rebuilder`` of its class and the dict of its fields."""

type Outcomes = dict[tuple[type, int], tuple[object, Exception | None]]
"""For an annotated class and the id of an object: the object, which keeps its id unique, and its error or None."""

KNOWN_OUTCOMES: ContextVar[Outcomes] = ContextVar("rpcnet outcomes of checks")
"""The outcomes of the checks of the message that is being encoded, once one check has failed; otherwise empty.

After a failure the Python codec packs the message, because only that codec can name the path of the error. It finds the
outcomes here, so that no validator runs twice.
"""


def passes_round_trips(checks: list[Check]) -> bool:
    """Return whether some objects will arrive as they are. A failure fills ``KNOWN_OUTCOMES``."""
    for index, (rebuilder, value, content) in enumerate(paced(checks)):
        try:
            rebuilder.check_round_trip(value, content, content)
        except Exception as error:  # noqa: BLE001 - code of the application
            outcomes = KNOWN_OUTCOMES.get()
            for earlier_rebuilder, earlier_value, _ in checks[:index]:
                outcomes[earlier_rebuilder.cls, id(earlier_value)] = earlier_value, None
            outcomes[rebuilder.cls, id(value)] = value, error
            return False
    return True


class Rebuilder:
    """Creates the objects of one class at the receiver, and checks at the sender that this will work.

    In this class, *changes* are a dict from the name of each changed field to the path of its first difference, such as
    ``{"lines": "[0].price"}``. The *content* of an object is the dict of its fields. That dict may have two more keys:
    ``UNSET_KEY`` lists the fields of a pydantic model that are sent although they were never set, and ``EXTRA_KEY`` has
    a dict of the fields that the class does not declare.

    Args:
        cls: the class.
        model: reads the content of the class's objects, and builds an object from such a dict.
        copier: copies and compares values at every depth.
    """

    def __init__(self, cls: type, model: Model, copier: Copier = COPIER) -> None:
        self.cls = cls
        self._copied = copier.copied
        self._difference = copier.difference
        self._name = cls.__name__
        self._model = model
        self._read = field_reader(cls)
        self._build = model.build
        self._content = model.content
        self._compares_states = model.has_code and model.knows_unset
        # `can_restore` is true for attrs classes and dataclasses, whose changes the receiver handles.
        restores = model.has_code and model.can_restore
        self.make: Callable[[dict[str, Any]], Any] = self._rebuild if restores else model.build
        """Returns the object with these fields; raises Mismatch, or any exception from the class's own code."""

    def check_round_trip(
        self, value: Any, content: dict[str, Any], packed: Mapping[str, Any], dumped: dict[str, Any] | None = None
    ) -> None:
        """Check at the sender that an object will arrive as it is. This raises the same exceptions as ``make``.

        The check creates the object as the receiver will, and compares the fields that are *sent* with the fields that
        have *arrived* in the new object. A field may only differ if its change is a correction.

        Args:
            value: the object.
            content: the fields of the object.
            packed: the fields as plain data. Only their names are used here, to know which fields are sent.
            dumped: the JSON data of the *delegated* fields. rpcnet has no converter for their types, so it sends the
                JSON data that pydantic writes for them.
        """
        if (outcomes := KNOWN_OUTCOMES.get(None)) and (self.cls, id(value)) in outcomes:
            _, error = outcomes[self.cls, id(value)]
            if error is None:
                return
            try:
                # The callers add their steps to the path of a `Mismatch`, so each needs its own.
                raise Mismatch(error.problem, error.path) if isinstance(error, Mismatch) else error
            finally:
                del error  # It would form a cycle with its traceback and this frame, which would keep the value alive.

        model = self._model
        # A field with `init=False` is not sent if its value does not match its annotation, so `packed` may lack it.
        sent = content if len(content) == len(packed) else {name: content[name] for name in packed}
        # The receiver gets the delegated fields as JSON data. Their class always counts as having code, because
        # pydantic has to read that data.
        inputs = sent | dumped if dumped and model.has_code else sent
        # The class's code only gets copies, so it cannot change the caller's objects.
        rebuilt = self.make(self._copied(inputs, {}) if model.has_code else inputs)
        if dumped or not self._has_same_state(value, rebuilt):
            self._check_fields(content, sent, rebuilt, dumped)

        # Attributes that are not sent must have the values that the receiver's object gets anyway.
        if model.private is not None:
            before = model.private(value)
            after = model.private(rebuilt)
            lost = self._changes(dict.fromkeys(after, MISSING) | before, after)
            kind = "private" if model.knows_unset else "extra"  # a pydantic model, or else a pydantic dataclass
            self._reject(lost, f"does not send {kind} attributes, and this one would be lost; make it a field")

    def _has_same_state(self, value: Any, rebuilt: Any) -> bool:
        """Return whether the code of a pydantic model has changed nothing; False if in doubt.

        This is the usual case, and a single call of the native copier finds it.
        """
        if not self._compares_states or type(rebuilt) is not type(value):
            return False
        stored = value.__dict__
        return (
            len(stored) == len(self._model.fields)  # Further entries, such as cached properties, may hold anything.
            and value.__pydantic_fields_set__ == rebuilt.__pydantic_fields_set__
            and not (value.__pydantic_extra__ or rebuilt.__pydantic_extra__)
            and self._difference(stored, rebuilt.__dict__) is None
        )

    def _check_fields(
        self, content: dict[str, Any], sent: dict[str, Any], rebuilt: Any, dumped: dict[str, Any] | None
    ) -> None:
        """Raise ``Mismatch`` if a field of ``rebuilt`` differs from the one that is sent, unless it was corrected."""
        arrived = self._content(rebuilt)

        # Delegated fields have a comparison of their own. Afterwards, `sent` and `arrived` both get the JSON data for
        # these fields, so that the general comparison below finds no difference in them.
        if dumped:
            for name in dumped:
                self._check_delegated(name, sent[name], self._read(rebuilt, name))
            sent = sent | dumped
            arrived = arrived | dumped

        # Without code, the objects inside the fields are the same objects, so `!=` is enough to notice a change.
        if self._model.has_code or sent != arrived:
            added = {name: MISSING for name in arrived if name not in content}  # fields that validators have set
            changes = self._changes(added | sent, arrived)
            if changes:
                # A change must pass two tests. First, one more run of the code must leave the field alone.
                self._reject(self._repeated(changes, arrived), _CHANGES)
                # Second, there must be evidence of a correction, because some conversions pass the first test. For
                # example, decoding Base64 a second time may give empty bytes, which a third time leaves unchanged.
                doubtful = {name: at for name, at in changes.items() if not self._is_correction(name, sent, arrived)}
                self._reject(doubtful, _CHANGES)

    def coerced(self, name: str, content: dict[str, Any]) -> Any:
        """Return something to send for a field of a pydantic model whose value does not match its annotation.

        For example, the result is ``2`` for ``2.0`` in an int field. Validating the result gives a value that equals
        the field's. If no such form is found, the result is ``MISSING``.
        """
        with contextlib.suppress(Exception):  # code of the application
            # Look for iterators that pydantic has not wrapped. In the other fields, only Python's own iterators count,
            # such as generators. In this field, a file or a cursor counts too.
            if has_raw_iterator(content) or has_raw_iterator(content[name], has_serializer=False):
                return MISSING  # Validating would use up the iterator.
            # A field such as `Filter | Any` is sent as plain data, so a model in it has to become its JSON data.
            is_json = is_partly_typed(self._model.fields[name].annotation)
            inputs = content | {name: inferred_json(content[name])} if is_json else content
            validated = self._content(self.make(self._copied(inputs, {})))[name]
            if validated == content[name]:
                return inputs[name] if is_json else validated
        return MISSING

    def _check_delegated(self, name: str, sent: Any, arrived: Any) -> None:
        """Raise ``Mismatch`` if pydantic has read another value from the JSON of a field than it has written."""
        if not _is_equal(sent, arrived):
            path = self._difference(sent, arrived)
            # Some values, such as arrays, are unequal even to their own copies. For such a value, `==` proves nothing,
            # and only a difference that `_difference` has found is an error.
            if path is not None or _is_equal(sent, copy.deepcopy(sent)):
                raise Mismatch(
                    f"pydantic does not read it back equal from its JSON; {DELEGATED_REMEDY}", f".{name}{path or ''}"
                )

    def _is_correction(self, name: str, sent: dict[str, Any], arrived: dict[str, Any]) -> bool:
        """Return whether the change of a field is certainly a correction; False if in doubt."""
        if name not in sent or name in sent.get(UNSET_KEY, ()):
            return True  # The field had its default, which no validator has seen.
        new = arrived.get(name, MISSING)
        if _is_same_text(sent[name], new):
            return True  # The validator only normalizes text.
        if isinstance(new, Sized) and len(new) == 0:
            return False  # A repeated conversion may have destroyed the value, and the test below could not tell.
        # The code computes the field from the other fields if it gets the same value without this field.
        try:
            computed = self._content(self.make(self._copied({key: sent[key] for key in sent if key != name}, {})))
        except Exception:  # noqa: BLE001 - the field is required
            return False
        return self._difference(new, computed.get(name, MISSING)) is None

    def _rebuild(self, fields: dict[str, Any]) -> Any:
        """Create an object at the receiver, and undo the conversions that its code has repeated.

        The code normally changes nothing. If it does change fields, ``_repeated`` tells which changes are conversions::

            conversions                                fields that get their sent values back
            none                                       none
            only of fields with `init=False`           the converted fields
            of an argument of the constructor          all changed fields
        """
        # Save the fields as they arrived, because the code may modify them in place. `originals` leads from each copy
        # back to its original, so that `restored` can undo the changes in the very objects that the instance holds.
        originals: dict[int, Any] = {}
        sent = fields if IMMUTABLE.issuperset(map(type, fields.values())) else self._copied(fields, originals)
        instance = self._build(fields)
        if sent is fields and _still_has(instance, fields):
            return instance  # the usual case, which needs no further copies
        now = self._content(instance)
        changes = self._changes(sent, now)
        to_undo = self._repeated(changes, now) if changes else changes
        if not to_undo:
            return instance

        if self._has_arguments(to_undo):
            # The code has converted an argument of the constructor, so its corrections cannot be trusted either. If it
            # has multiplied `price` by 100 again, and then computed `total` from `price`, both fields must be restored.
            to_undo = changes
        for name in to_undo:
            object.__setattr__(instance, name, restored(sent[name], originals))
        # If a field is a property, its setter may have converted the value yet again.
        remaining = self._changes({name: sent[name] for name in to_undo}, self._content(instance))
        self._reject(remaining, _CHANGES)
        return instance

    def _repeated(self, changes: dict[str, str], now: dict[str, Any]) -> dict[str, str]:
        """Return the changes that are conversions.

        ``now`` is the content after the run of the code that has made the changes. The code runs again on that content,
        and a field that changes again has a conversion.
        """
        try:
            again = self._content(self._build(self._copied(now, {})))
        except Exception:
            if not self._has_arguments(changes):
                raise  # Both runs had the same arguments, so no conversion has caused the error.
            return changes  # The code accepted the arguments but rejects what it made of them, so it converts them.
        further = self._changes(now, again)
        return {name: path for name, path in changes.items() if name in further}

    def _changes(self, before: Mapping[str, Any], after: Mapping[str, Any]) -> dict[str, str]:
        """Return the fields that have other values afterwards, each with the path of its first difference."""
        changes = {}
        for name, value in before.items():
            new_value = after.get(name, MISSING)
            if (
                value is not new_value
                and name != UNSET_KEY
                and (path := self._difference(value, new_value)) is not None
            ):
                changes[name] = path
        return changes

    def _has_arguments(self, changes: dict[str, str]) -> bool:
        """Return whether the constructor takes one of the changed fields. ``EXTRA_KEY`` means undeclared fields."""
        return any(name == EXTRA_KEY or self._model.fields[name].argument is not None for name in changes)

    def _reject(self, changes: dict[str, str], problem: str) -> None:
        """Raise ``Mismatch`` for the first of some changes, if there are any."""
        for name, path in changes.items():
            raise Mismatch(f"{self._name} {problem}", path if name == EXTRA_KEY else f".{name}{path}")


def _still_has(instance: Any, fields: dict[str, Any]) -> bool:
    """Return whether the attributes of an object are the very values from which it was created."""
    for name, value in fields.items():  # noqa: SIM110 - a generator takes twice as long
        if getattr(instance, name, MISSING) is not value:
            return False
    return True


def _is_equal(first: Any, second: Any) -> bool:
    try:
        return bool(first == second)
    except Exception:  # noqa: BLE001 - code of the application
        return False


def _is_same_text(first: Any, second: Any) -> bool:
    """Return whether two strings, or two lists of them, only differ in case and in surrounding whitespace."""
    if type(first) is type(second) is list:
        return len(first) == len(second) and all(map(_is_same_text, first, second))
    return type(first) is type(second) is str and first.strip().casefold() == second.strip().casefold()
