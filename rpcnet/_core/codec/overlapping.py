"""Chooses the member of a union for a value whose Python type belongs to several members.

Usually the type of a value selects the member. But in ``Circle | Square``, where both are typed dicts, every value is a
``dict``. The same goes for several kinds of tuples and lists. The sender then has to look at the content.

To *pack* a value is to check it and to convert it into plain data for CBOR. A wrong value raises ``Mismatch``.

The rules of this file:

* The sender tries the members in order, and sends the value with the tag (the name) of the first member that accepts
  it. So the receiver does not have to try anything.
* Only the members with the least *distance* are tried. The distance counts the evident reasons against a member: wrong
  literals, missing or unknown keys, and a wrong length. That rules out most members without a conversion.
* A member with a ``float`` field accepts a large int, but rounds it. So a later member with the same keys is preferred
  if it rounds fewer numbers.
* The outcome for each value is remembered while the outermost union is packed. Otherwise each level of nested unions
  would double the work, because each attempt would try the inner unions again.
"""

from __future__ import annotations

import collections.abc
from collections.abc import Callable, Mapping
from contextvars import ContextVar
from typing import Any, NamedTuple

from rpcnet._types.annotations import describe, extra_of, fields_of, runtime_types, shared_types
from rpcnet._types.forms import Form
from rpcnet._types.frozen_dicts import FrozenDict

from .scalars import Conversion, Mismatch, Pack

_Outcomes = dict[tuple[int, int], tuple[Any, Any]]
"""From the ids of a ``_Choice`` and of a value, to that value and the result of ``_Choice._attempt``."""
_outcomes: ContextVar[_Outcomes | None] = ContextVar("rpcnet outcomes of unions", default=None)
_WRONG_LITERAL = 1000
"""The distance for a wrong literal. It outweighs wrong keys, because a literal usually identifies its member."""


class _Candidate(NamedTuple):
    """A member of the union."""

    distance: Callable[[Any], int]
    """Takes a value, and counts the evident reasons why it does not belong to this member."""
    tag: str
    pack: Pack
    keys: frozenset[str]
    """The names of its fields; empty unless it is a typed dict."""


def overlapping_pack(members: Mapping[Any, Conversion], tags: Mapping[Any, str], by_type: Pack) -> Pack:
    """Return the function that packs the values of a union with tags.

    Args:
        members: the conversion of each member.
        tags: the tag of each member.
        by_type: packs the values whose type belongs to only one member.
    """

    def candidate(member: Any) -> _Candidate:
        return _Candidate(_distance(member), tags[member], members[member].pack, _keys(member))

    # There is a choice for each Python type that several members share.
    choices = {
        kind: _Choice([candidate(member) for member in sorted(alike, key=_is_general)])
        for kind, alike in shared_types(members).items()
    }
    unshared_types = [kind for kind in (describe(member).type for member in members) if kind not in choices]
    member_classes = tuple(kind for member in members for kind in runtime_types(member))

    def pack(value: Any) -> Any:
        choice = choices.get(type(value))
        # The value may be of a subclass of a shared type. But if that subclass is a member itself, that member wins.
        if choice is None and type(value) not in unshared_types:
            choice = next((shared for kind, shared in choices.items() if isinstance(value, kind)), None)
        if choice is None and isinstance(value, Mapping) and not isinstance(value, member_classes):
            # A member such as `Mapping[str, int]` takes more than dicts.
            choice = choices.get(dict) or choices.get(FrozenDict)
        return by_type(value) if choice is None else choice.pack(value)

    return pack if choices else by_type


def _is_general(member: Any) -> bool:
    """Return whether a member is tried last, because a more specific member preserves more.

    A tuple that is sent as a ``Sequence`` would arrive as a list. A typed dict may keep some of its fields out of JSON,
    but a plain ``dict`` would show them all.
    """
    described = describe(member)
    return described.type is collections.abc.Sequence or described.form is Form.DICT


def _keys(member: Any) -> frozenset[str]:
    """Return the names of the fields of a member; none unless it is a typed dict."""
    described = describe(member)
    return frozenset(fields_of(described) if described.form is Form.CLASS else ())


def _large_floats(packed: Any) -> int:
    """Count the floats in packed data that may be rounded ints. Below 2**53, a float holds every int exactly."""
    if type(packed) in (list, tuple, dict):
        return sum(map(_large_floats, packed.items() if type(packed) is dict else packed))
    return 1 if type(packed) is float and abs(packed) >= 2**53 else 0


def _distance(member: Any) -> Callable[[Any], int]:
    """Return a function that counts the evident reasons why a value does not belong to a member."""
    described = describe(member)
    if described.form is Form.TUPLE:
        return lambda value: abs(len(value) - len(described.arguments))
    if described.form is not Form.CLASS:
        return lambda _: 0
    # The member is a typed dict. It is *open* if it accepts keys that it does not declare.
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
    """Chooses among the members that share one Python type."""

    def __init__(self, candidates: list[_Candidate]) -> None:
        self._candidates = candidates

    def pack(self, value: Any) -> Any:
        """Return ``[tag, packed value]``, or raise ``Mismatch``."""
        outcomes = _outcomes.get()
        key = (id(self), id(value))
        if outcomes is None:  # This is the outermost union. Create the cache that the inner unions share, and restart.
            token = _outcomes.set({})
            try:
                return self.pack(value)
            finally:
                _outcomes.reset(token)
        if key not in outcomes:
            outcomes[key] = value, self._attempt(value)  # The value is kept alive, so that its id is not reused.
        _, outcome = outcomes[key]
        if type(outcome) is tuple:  # A tuple describes a failure, and a list is a packed value.
            raise Mismatch(*outcome)
        return outcome

    def _attempt(self, value: Any) -> list[Any] | tuple[str, str]:
        """Return the list ``[tag, packed value]``, or the tuple ``(problem, path)`` if no member accepts the value.

        The first member that accepts the value wins, unless it may have rounded an int. In that case, the later members
        with the same keys are tried too, and the result with the fewest large floats wins.
        """
        distances = [candidate.distance(value) for candidate in self._candidates]
        least = min(distances)
        problems = []
        best: list[Any] = []  # Empty until a member has accepted the value.
        best_keys = None
        for distance, (_, tag, pack, keys) in zip(distances, self._candidates, strict=True):
            if distance == least and (
                not best  # No member has accepted the value yet,
                or (keys == best_keys and _large_floats(best))  # or this member might round fewer ints.
            ):
                try:
                    packed = [tag, pack(value)]
                    best = min(best, packed, key=_large_floats) if best else packed
                    best_keys = keys
                except Mismatch as mismatch:
                    problems.append((mismatch.problem, mismatch.path))
        if best:
            return best
        # Report the member that came closest, which is the one with the longest path.
        return max(problems, key=lambda problem: len(problem[1]))
