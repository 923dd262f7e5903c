"""Creates an object from its fields so that it equals the one that was sent, for every kind of class.

The rules of this file:

* A class without code of its own is just called. Otherwise the fields are copied, the code runs, and its result is
  compared with the copy at every depth. If the code raises, the object is rejected.
* If the code has changed a field, it runs again, on a copy of its result. A change that it does not repeat is a
  correction, and is kept: a peer cannot send a total that is not the sum.
* A change that it repeats, such as converting euros to cents, was already made at the sender. For attrs classes and
  dataclasses, it is undone. A model is rejected instead: its validators may escape text or hash a password, and undoing
  that would let a peer skip them.
* If the code both repeats a change and corrects another argument, the correction may follow from the change, so the
  object is rejected.
* Where a library validates the objects, the sender creates one from a copy of the fields, and rejects the call unless
  that object equals the original. The class's code never sees the caller's own objects.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from rpcnet._fields import UNSET_KEY, Model

from .copies import IMMUTABLE, MISSING, copied, difference, restored
from .scalars import Mismatch

_CHANGES = "would change it, so it cannot arrive as it was sent; its validators must leave a finished value alone"


class Rebuilder:
    """Creates the objects of one class."""

    def __init__(self, cls: type, model: Model) -> None:
        self._name = cls.__name__
        self._model = model
        self._build = model.build
        self._content = model.content
        self.make: Callable[[dict[str, Any]], Any] = self._rebuild if model.has_code else model.build
        """Returns the object with these fields; raises Mismatch, or any exception from the class's own code."""

    def try_out(self, value: Any, content: dict[str, Any], packed: Mapping[str, Any]) -> None:
        """Check at the sender that an object will arrive as it is; raises like ``make``.

        Args:
            value: the object.
            content: its fields.
            packed: has the names of those that are sent.
        """
        model = self._model
        sent = content if len(content) == len(packed) else {name: content[name] for name in packed}
        make = self.make if model.can_restore else self._build
        made = make(copied(sent, {}) if model.has_code else sent)
        arrived = self._content(made)
        if model.has_code or sent != arrived:  # without code, the objects inside the fields are the same ones
            added = {name: MISSING for name in arrived if name not in content}  # unset before the validators ran
            self._reject(_changes(added | sent, arrived), _CHANGES)
        if model.private is not None:
            own, other = model.private(value), model.private(made)
            lost = _changes(dict.fromkeys(other, MISSING) | own, other)
            self._reject(lost, "does not send private attributes, and this one would be lost; make it a field")

    def _rebuild(self, found: dict[str, Any]) -> Any:
        originals: dict[int, Any] = {}
        sent = found if IMMUTABLE.issuperset(map(type, found.values())) else copied(found, originals)
        made = self._build(found)
        now = self._content(made)
        changes = _changes(sent, now)
        repeated = changes and self._repeated(changes, now)
        if not repeated:
            return made
        if not self._model.can_restore:
            self._reject(repeated, _CHANGES)
        converted = self._arguments(repeated)
        if converted:  # the fields that the constructor does not take may be computed from these
            corrected = {name: path for name, path in self._arguments(changes).items() if name not in converted}
            self._reject(corrected, f"would change it, and it changes {next(iter(converted))} on every run")
            repeated = changes
        for name in repeated:
            object.__setattr__(made, name, restored(sent[name], originals))
        self._reject(_changes({name: sent[name] for name in repeated}, self._content(made)), _CHANGES)  # by a property
        return made

    def _repeated(self, changes: dict[str, str], now: dict[str, Any]) -> dict[str, str]:
        """Return the changes that the code makes again if it runs on its own result."""
        try:
            again = self._content(self._build(copied(now, {})))
        except Exception:
            if not self._arguments(changes):
                raise
            return changes  # it accepted the arguments, but not what it made of them
        further = _changes(now, again)
        return {name: path for name, path in changes.items() if name in further}

    def _arguments(self, changes: dict[str, str]) -> dict[str, str]:
        """Return the changes to fields that the constructor takes."""
        return {name: path for name, path in changes.items() if self._model.fields[name].argument is not None}

    def _reject(self, changes: dict[str, str], problem: str) -> None:
        for name, path in changes.items():
            raise Mismatch(f"{self._name} {problem}", f".{name}{path}")


def _changes(before: Mapping[str, Any], after: Mapping[str, Any]) -> dict[str, str]:
    """Return the fields that have other values afterwards, each with the path of its first difference."""
    changes = {}
    for name, value in before.items():
        other = after.get(name, MISSING)
        if value is not other and name != UNSET_KEY and (path := difference(value, other)) is not None:
            changes[name] = path
    return changes
