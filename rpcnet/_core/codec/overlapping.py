"""Chooses among members of a union whose values have the same Python type, such as typed dicts.

The rules of this file:

* The first member that accepts a value is sent with its name, so the receiver tries nothing.
* A member that rounds an int to a float gives way to one with the same keys that does not.
* Literals, keys and lengths rule out most members without a conversion.
* Outcomes are remembered while the outermost union is packed. Otherwise each level of unions would double the work.
"""

from __future__ import annotations

import collections.abc
from collections.abc import Callable, Mapping
from contextvars import ContextVar
from typing import Any

from rpcnet._types.annotations import describe, extra_of, fields_of, shared_types
from rpcnet._types.forms import Form

from .scalars import Conversion, Mismatch, Pack

_Outcomes = dict[tuple[int, int], tuple[Any, Any]]
_outcomes: ContextVar[_Outcomes | None] = ContextVar("rpcnet outcomes of unions", default=None)
_WRONG_LITERAL = 1000
"""A wrong literal counts like so many wrong keys: it usually is the tag of another member."""


def overlapping_pack(members: Mapping[Any, Conversion], tags: Mapping[Any, str], by_type: Pack) -> Pack:
    """Return the packer of a union; ``by_type`` packs the values whose type belongs to one member."""
    choices = {
        kind: _Choice(
            [(_distance(one), tags[one], members[one].pack, _keys(one)) for one in sorted(alike, key=_is_general)]
        )
        for kind, alike in shared_types(members).items()
    }
    own = [kind for kind in (describe(member).type for member in members) if kind not in choices]

    def pack(value: Any) -> Any:
        choice = choices.get(type(value))
        if choice is None and type(value) not in own:
            choice = next((one for kind, one in choices.items() if isinstance(value, kind)), None)
        return by_type(value) if choice is None else choice.pack(value)

    return pack if choices else by_type


def _is_general(member: Any) -> bool:
    """Return whether a member is tried last: a tuple arrives as a list in a Sequence, and a dict hides no field."""
    described = describe(member)
    return described.type is collections.abc.Sequence or described.form is Form.DICT


def _keys(member: Any) -> frozenset[str]:
    described = describe(member)
    return frozenset(fields_of(described) if described.form is Form.CLASS else ())


def _large_floats(packed: Any) -> int:
    """Count the floats that may be rounded ints."""
    if type(packed) in (list, tuple, dict):
        return sum(map(_large_floats, packed.items() if type(packed) is dict else packed))
    return type(packed) is float and abs(packed) >= 2**53


def _distance(member: Any) -> Callable[[Any], int]:
    """Return a function that counts the evident reasons why a value does not belong to a member."""
    described = describe(member)
    if described.form is Form.TUPLE:
        return lambda value: abs(len(value) - len(described.arguments))
    if described.form is not Form.CLASS:
        return lambda _: 0
    fields = fields_of(described)
    is_open = extra_of(described) is not None
    required = frozenset(name for name, field in fields.items() if not field.is_optional)
    kinds = {name: describe(field.annotation) for name, field in fields.items()}
    literals = [(name, kind.arguments) for name, kind in kinds.items() if kind.form is Form.LITERAL]

    def distance(value: dict[Any, Any]) -> int:
        for name, allowed in literals:
            if name in value and value[name] not in allowed:
                return _WRONG_LITERAL
        return len(required.difference(value)) + (0 if is_open else len(value.keys() - fields.keys()))

    return distance


class _Choice:
    """The members for one Python type, each as its distance, its name, its packer and its keys."""

    def __init__(self, members: list[tuple[Callable[[Any], int], str, Pack, frozenset[str]]]) -> None:
        self._members = members

    def pack(self, value: Any) -> Any:
        outcomes = _outcomes.get()
        key = (id(self), id(value))
        if outcomes is None:
            token = _outcomes.set({})
            try:
                return self.pack(value)
            finally:
                _outcomes.reset(token)
        if key not in outcomes:
            outcomes[key] = value, self._attempt(value)  # with the value, whose id must not be reused
        outcome = outcomes[key][1]
        if type(outcome) is tuple:
            raise Mismatch(*outcome)
        return outcome

    def _attempt(self, value: Any) -> list[Any] | tuple[str, str]:
        """Return the packed value, or the problem and the path for the member that came closest."""
        distances = [distance(value) for distance, _, _, _ in self._members]
        least = min(distances)
        problems = []
        best: list[Any] = []
        best_keys = None
        for distance, (_, tag, pack, keys) in zip(distances, self._members, strict=True):
            if distance == least and (not best or (keys == best_keys and _large_floats(best))):
                try:
                    packed = [tag, pack(value)]
                    best = min(best, packed, key=_large_floats) if best else packed
                    best_keys = keys
                except Mismatch as mismatch:
                    problems.append((mismatch.problem, mismatch.path))
        if best:
            return best
        return max(problems, key=lambda problem: len(problem[1]))
