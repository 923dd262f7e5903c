"""Converts values between their annotated types and the plain data that CBOR can write.

To *pack* a value is to turn it into plain data, and to *unpack* is the reverse. Both check the value against its
annotation. :class:`Conversions` compiles an annotation once into a ``Conversion``, which has the two functions::

    list[Job]    [Job(name="a", due=date(2030, 1, 2))]    <->    [{"name": "a", "due": "2030-01-02"}]

A conversion also has the set ``exact``, the types whose values are packed data already. For example, the conversion of
``int`` has ``{int}``, so a ``list[int]`` can be checked without a call for each element. All ``unpack`` functions have
the same signature, with a second argument that none of them uses. Callers pass None for it.

This file has the containers and unions. Single values are in ``scalars.py``, and classes in ``classes.py``.

The rules of this file:

* Packed data consists of None, bool, int, float, str, bytes, list, dict and arrays. An object becomes a dict with the
  names of its fields, and a set becomes a list.
* The value of a union is sent as it is if CBOR's own types show the member, as for ``int | str``. Otherwise it is sent
  as ``[tag, value]``, where the *tag* is the name of the member. So ``date | str`` gives ``["date", "2030-01-02"]``.
  None needs no tag in any union.
* An object of a subclass of a container is sent as that container. ``without_state`` rejects it if it has attributes of
  its own, which would be lost.
* A conversion stops at the first wrong value, and raises ``Mismatch``. Each enclosing container adds its index or key
  to the error's path, so nothing has to be converted a second time to find the place.

A *bulky* value is so large that packing it would block the event loop. So packing takes up to two attempts, in each of
which all conversions of a method share one ``sizer``:

1. In the event loop, each container adds the number of its elements to ``sizer.tally.count``. It raises ``Bulky``
   before that count would exceed ``sizer.max_count``.
2. After ``Bulky``, the value is packed again in a thread, by conversions with ``sizer.is_for_bulky``; see ``bulky.py``.
   They copy a list, set or dict first, because other tasks may change it meanwhile. Their long loops over lists, sets
   and tuples are *paced*: the loops let other threads run, and stop if the call is cancelled.

In both attempts, ``sizer.check`` measures the bytes of a long container at intervals while it is packed. So an
oversized message fails early. In the event loop, that check also raises ``Bulky`` for a container with too many bytes.
"""

from __future__ import annotations

import collections
import functools
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Any

from rpcnet._types.annotations import (
    Forwarded,
    describe,
    extra_of,
    is_secret,
    parts,
    runtime_types,
    union_members,
    union_tags,
    wire_types,
)
from rpcnet._types.arrays import python_number
from rpcnet._types.constraints import constraints_of
from rpcnet._types.custom_types import CUSTOM_TYPES, is_library_scalar
from rpcnet._types.fields import UNSET_KEY
from rpcnet._types.forms import Form
from rpcnet._types.frozen_dicts import DICTS, FrozenDict
from rpcnet._types.levels import REBUILT, Annotation, collection_maker, show, strip
from rpcnet._types.models import same_classes

from .bulky import Bulky, checkpoint, paced
from .cbor import MessageSizer
from .classes import class_conversion
from .collisions import MAX_COLLISIONS, Colliding, check_elements, check_keys
from .copies import COPIER, Copier
from .custom import concealed, custom_conversion
from .overlapping import overlapping_pack
from .scalars import (
    ANY_SCALAR,
    NONE,
    SCALARS,
    Conversion,
    Mismatch,
    Pack,
    Unpack,
    any_conversion,
    array_conversion,
    constrained,
    drop_unset_key,
    enum_conversion,
    literal_conversion,
    text_conversion,
    without_state,
)
from .zones import ZonedText


class Conversions:
    """Creates conversions, and caches them by annotation.

    Args:
        max_depth: how deep the values of an ``Any`` may nest.
        max_bytes: the size limit of a message; packing stops when it is exceeded.
    """

    takes_input = False
    """Whether the data comes from a caller that does not have the classes, so that their code has not run yet."""

    def __init__(self, max_depth: int, max_bytes: int = 1 << 62) -> None:
        self.max_depth = max_depth
        self.sizer: MessageSizer = MessageSizer(max_bytes)
        """Counts and measures the packed data of the current message."""
        self.peer_has_classes = True
        """Whether the receiver creates objects again. Only then must the sender try out the code of their classes."""
        self._copier: Copier = COPIER
        self._made: dict[Any, Conversion] = {}

    def of(self, annotation: Any) -> Conversion:
        """Return the conversion of an annotation that :func:`check_annotation` has accepted.

        Each of its constraints, such as the lower bound in ``Annotated[int, Gt(0)]``, wraps the conversion in a check.
        """
        return functools.reduce(constrained, constraints_of(annotation), self.without_constraints(describe(annotation)))

    def without_constraints(self, described: Annotation) -> Conversion:
        """Return the conversion of an annotation, apart from the constraints on its outermost level."""
        if described not in self._made:
            # A class or an alias that contains itself finds this stand-in while its conversion is being made.
            self._made[described] = self._forward(described)
            conversion = self._make(described)
            # A class such as `deque` or `frozendict` wraps the conversion of the list or dict that it is sent as.
            self._made[described] = _collection(described, conversion) if described.type in REBUILT else conversion
        return self._made[described]

    def hashable(self, annotation: Any) -> Conversion:
        """Return the conversion of a dict's keys or a set's elements. There, ``Any`` only allows scalars."""
        if describe(annotation).form is not Form.ANY:
            return self.of(annotation)
        return functools.reduce(constrained, constraints_of(annotation), ANY_SCALAR)

    def _forward(self, key: Any) -> Conversion:
        """Return a stand-in that looks up the real conversion of an annotation each time that it is used."""
        sizer = self.sizer

        def pack(value: Any) -> Any:
            # Elsewhere, only containers count values. But a class with a field such as `left: Node | None` can form a
            # huge tree without any container. Each of its objects passes through this stand-in, and is counted here.
            # In the event loop, too many objects raise `Bulky`. In the thread, `checkpoint` lets other threads run.
            sizer.tally.count += 1
            if sizer.tally.count > sizer.max_count:
                raise Bulky
            if sizer.is_for_bulky and sizer.tally.count % MEASURED == 0:
                checkpoint()
            return self._made[key].pack(value)

        def unpack(value: Any, kind: Any) -> Any:
            return self._made[key].unpack(value, kind)

        return Conversion(frozenset(), pack, unpack)

    def _make(self, described: Annotation) -> Conversion:  # noqa: PLR0912 - a table
        """Create the conversion for the outermost level of an annotation. Its ``form`` says what kind of type it is."""
        match described.form:
            case Form.ANY:
                return any_conversion(self.max_depth, self.sizer, is_forwarded=described.type is Forwarded)
            case Form.PLAIN | Form.LEAF | Form.BUFFER:  # for example int, date and bytearray, in this order
                return SCALARS.get(described.type) or text_conversion(described.type)
            case Form.ARRAY:
                return array_conversion(described)
            case Form.ENUM:
                return enum_conversion(described.type)
            case Form.LITERAL:
                return literal_conversion(described)
            case Form.CLASS:
                extra = extra_of(described)  # The annotation of the fields that the class accepts but does not declare.
                of_extra = None if extra is None else _dict(dict, SCALARS[str], self.of(extra), self.sizer)
                options = {"takes_input": self.takes_input, "peer_has_classes": self.peer_has_classes}
                return class_conversion(described, self.of, of_extra, self._copier, **options)
            case Form.CUSTOM:  # a class from `register_type`
                return custom_conversion(described.type, self.of(described.arguments[0]), self.sizer)
            case Form.LIST:
                # An annotation such as `Sequence[int]` also accepts a tuple.
                accepted = list if described.type is list else (list, tuple)
                return _list(described.type.__name__, accepted, self.of(described.arguments[0]), self.sizer)
            case Form.SET:
                return _set(described.type, self.hashable(described.arguments[0]), self.sizer)
            case Form.RUN:  # tuple[T, ...]
                return _variadic_tuple(self.of(described.arguments[0]), self.sizer)
            case Form.TUPLE:
                return _tuple([self.of(argument) for argument in described.arguments])
            case Form.DICT:
                key, value = described.arguments
                conversion = _dict(described.type, self.hashable(key), self.of(value), self.sizer)
                # The path in an error message quotes keys, which must not happen if they are secret.
                return (
                    concealed(conversion, "a dict with secret keys") if any(map(is_secret, parts(key))) else conversion
                )
            case Form.UNION:  # pragma: no branch: mypy knows that no other form is left
                return _union(described, {strip(member): self.of(member) for member in union_members(described.type)})


# --- containers


_LONG = 100
"""Containers with more elements than this are measured while they are packed."""
MEASURED = 5000
"""How many values of a container are packed before it is first measured.

The same number serves as the interval between checkpoints, and as the length above which a list is unpacked in place.
"""
HUGE = 1_000_000
"""A loop in C over more elements than this would hold the GIL for too long, so such loops are paced."""
_STRINGS = frozenset({str, bytes})
"""The types whose hashes are randomized, so that a peer cannot make them collide."""


def _elements(values: Collection[Any]) -> Iterable[Any]:
    """Return the elements of a container for a loop in C, paced if the container is huge."""
    return values if len(values) <= HUGE else paced(values)


def _pack_each(values: Collection[Any], element: Conversion, sizer: MessageSizer) -> list[Any]:
    """Return a list with the packed elements of a container, and add them to ``sizer.tally``."""
    packed: list[Any] = []
    pack = element.pack
    if sizer.tally.count + len(values) > sizer.max_count:
        raise Bulky
    if sizer.is_for_bulky:
        values = list(values)  # Other tasks may change the original.
    try:
        if len(values) > _LONG:
            _pack_long(values, packed, pack, sizer)
        else:
            for value in values:
                packed.append(pack(value))  # noqa: PERF401 - in case of an error, the length is the index
            sizer.tally.count += len(packed)
    except Mismatch as mismatch:
        raise mismatch.inside(f"[{len(packed)}]") from None
    return packed


def _pack_long(values: Iterable[Any], packed: list[Any], pack: Pack, sizer: MessageSizer) -> None:
    """Append the packed values to ``packed``, and check at intervals that they do not exceed the size limit."""
    start = sizer.tally.count
    due = start + MEASURED  # the count at which the next measurement is due
    for value in paced(values) if sizer.is_for_bulky else values:
        packed.append(pack(value))
        sizer.tally.count += 1
        if sizer.tally.count > due:
            due = sizer.check(packed, start)  # This raises if the elements so far are too large.


def _unpack_each(values: list[Any], element: Conversion) -> list[Any]:
    """Return a list with the unpacked elements. It may be ``values`` itself, which then may have been modified."""
    if len(values) > MEASURED:
        return _unpack_long(values, element)
    if element.exact.issuperset(map(type, values)):
        return values
    unpacked: list[Any] = []
    unpack = element.unpack
    try:
        for value in values:
            unpacked.append(unpack(value, None))  # noqa: PERF401 - in case of an error, the length is the index
    except Mismatch as mismatch:
        raise mismatch.inside(f"[{len(unpacked)}]") from None
    return unpacked


def _unpack_long(values: list[Any], element: Conversion) -> list[Any]:
    """Unpack a long list in place, so that the plain data is freed while the objects are created."""
    if element.exact.issuperset(map(type, _elements(values))):
        return values
    unpack = element.unpack
    index = 0
    try:
        for index, value in enumerate(paced(values)):
            values[index] = unpack(value, None)
    except Mismatch as mismatch:
        raise mismatch.inside(f"[{index}]") from None
    return values


def _list(name: str, accepted: Any, element: Conversion, sizer: MessageSizer) -> Conversion:
    """Return the conversion of a list or a sequence. ``accepted`` has the classes that may be sent."""

    def pack(value: Any) -> Any:
        if type(value) is not list:
            if not isinstance(value, accepted):
                raise Mismatch.of(name, value)
            without_state(list if isinstance(value, list) else tuple, value)
        count = sizer.tally.count + len(value)
        if count > sizer.max_count:
            raise Bulky
        if sizer.is_for_bulky:
            value = list(value)  # Other tasks may change the original.
        # Only a huge list needs pacing. `count` includes this list, so a low count saves the call of `_elements`.
        if element.exact.issuperset(map(type, value if count <= HUGE else _elements(value))):
            # The fast path: no element needs a conversion, so the list is packed data already.
            sizer.tally.count = count
            return value
        return _pack_each(value, element, sizer)

    def unpack(value: Any, _: Any) -> Any:
        if type(value) is not list:
            raise Mismatch.of(name, value)
        return _unpack_each(value, element)

    return Conversion(frozenset(), pack, unpack)


def _check_hashes(keys: list[Any], key: Conversion, check: Callable[[list[int]], None]) -> list[Any]:
    """Check the keys of a dict or the elements of a set before the container is filled, and return them.

    A peer could choose numbers, or objects that hash like numbers, so that filling takes quadratic time. ``key`` is the
    conversion that has unpacked the ``keys``. ``check`` is ``check_keys`` for a dict, and ``check_elements`` for a set.
    """
    if len(keys) <= MAX_COLLISIONS or _STRINGS.issuperset(map(type, _elements(keys))):
        return keys
    hashes = list(map(hash, _elements(keys)))
    # Keys with equal hashes are compared with each other. That is slow for objects and tuples, which are the keys that
    # are not `exact`. So for such keys, the number of equal hashes is limited too.
    if not key.exact.issuperset(map(type, _elements(keys))) and _most_alike(hashes) > MAX_COLLISIONS:
        raise Mismatch(f"more than {MAX_COLLISIONS} of its keys or elements have the same hash")
    try:
        check(hashes)
    except Colliding as error:
        raise Mismatch(str(error)) from None
    return keys


def _most_alike(hashes: list[int]) -> int:
    """Return how often the most common hash occurs.

    The Counter is a dict itself, which chosen numbers could slow down too. So its keys are the hashes as strings.
    """
    return max(collections.Counter(map(hex, _elements(hashes))).values())


def _set(kind: Any, element: Conversion, sizer: MessageSizer) -> Conversion:
    """Return the conversion of a ``set`` or a ``frozenset``, which is sent as a list."""

    def pack(value: Any) -> Any:
        if not isinstance(value, kind):
            raise Mismatch.of(kind.__name__, value)
        packed = _pack_each(without_state(kind, value), element, sizer)
        if len(packed) > HUGE:
            return packed  # Sorting would hold the GIL for too long.
        try:
            packed.sort()  # Equal sets then give equal bytes in every process.
        except TypeError:
            return packed  # The elements have no order.
        return packed

    def unpack(value: Any, _: Any) -> Any:
        if type(value) is not list:
            raise Mismatch.of(kind.__name__, value)
        try:
            elements = _check_hashes(_unpack_each(value, element), element, check_elements)
            result = kind(_elements(elements))
        except TypeError:
            raise Mismatch(f"expected {kind.__name__}, got an element that is not hashable") from None
        if len(result) != len(value):
            raise Mismatch(f"expected {kind.__name__}, got a duplicate element")
        return result

    return Conversion(frozenset(), pack, unpack)


def _variadic_tuple(element: Conversion, sizer: MessageSizer) -> Conversion:
    """Return the conversion of a tuple of any length, such as ``tuple[int, ...]``."""

    def pack(value: Any) -> Any:
        if not isinstance(value, tuple):
            raise Mismatch.of("tuple", value)
        return _pack_each(without_state(tuple, value), element, sizer)

    def unpack(value: Any, _: Any) -> Any:
        if type(value) is not list:
            raise Mismatch.of("tuple", value)
        return tuple(_unpack_each(value, element))

    return Conversion(frozenset(), pack, unpack)


def _tuple(elements: list[Conversion]) -> Conversion:
    """Return the conversion of a tuple of fixed length, given the conversion for each position."""

    def check(value: Any, kind: Any) -> None:
        if not isinstance(value, kind):
            raise Mismatch.of("tuple", value)
        if len(value) != len(elements):
            raise Mismatch(f"expected {len(elements)} elements, got {len(value)}")

    def pack(value: Any) -> Any:
        check(value, tuple)
        if type(value) is not tuple:
            without_state(tuple, value)
        return [_at(index, elements[index].pack, inner) for index, inner in enumerate(value)]

    def unpack(value: Any, _: Any) -> Any:
        check(value, list)
        return tuple([_at(index, elements[index].unpack, inner, None) for index, inner in enumerate(value)])

    return Conversion(frozenset(), pack, unpack)


def _at(step: object, function: Callable[..., Any], *arguments: Any) -> Any:
    """Call a conversion function for one element. If that fails, add the element's index or key to the error's path."""
    try:
        return function(*arguments)
    except Mismatch as mismatch:
        raise mismatch.inside(f"[{step!r:.40}]") from None


def _is_exact(mapping: Mapping[Any, Any], key: Conversion, value: Conversion) -> bool:
    """Return whether the keys and values of a mapping need no conversion."""
    if len(mapping) > HUGE:
        # A loop in Python lets other threads run.
        return all(type(name) in key.exact and type(inner) in value.exact for name, inner in mapping.items())
    return key.exact.issuperset(map(type, mapping)) and value.exact.issuperset(map(type, mapping.values()))


def _unpack_items(mapping: dict[Any, Any], key: Conversion, value: Conversion) -> dict[Any, Any]:
    """Return a new dict with unpacked keys and values. The keys of a long dict are checked before it is filled."""
    if len(mapping) <= MAX_COLLISIONS:
        return {_key(key.unpack, name, None): _at(name, value.unpack, inner, None) for name, inner in mapping.items()}
    keys = _check_hashes([_key(key.unpack, name, None) for name in mapping], key, check_keys)
    items = zip(keys, mapping.items(), strict=True)
    return {unpacked_key: _at(name, value.unpack, inner, None) for unpacked_key, (name, inner) in items}


def _accepted_for(kind: Any) -> Any:
    """Return the classes whose objects may be sent for a container's class."""
    return DICTS if kind in DICTS else kind


def _dict(kind: Any, key: Conversion, value: Conversion, sizer: MessageSizer) -> Conversion:
    """Return the conversion of a mapping of the class ``kind``, given the conversions of its keys and its values."""
    accepted = _accepted_for(kind)

    def pack(mapping: Any) -> Any:
        if not isinstance(mapping, accepted):
            raise Mismatch.of(kind.__name__, mapping)
        if type(mapping) is not dict and isinstance(mapping, DICTS):
            without_state(dict, mapping)
        start = sizer.tally.count
        if start + len(mapping) > sizer.max_count:
            raise Bulky
        mapping = dict(mapping) if sizer.is_for_bulky else mapping  # Other tasks may change the original.
        if _is_exact(mapping, key, value):
            sizer.tally.count += len(mapping)
            return dict(mapping)
        packed: dict[Any, Any] = {}
        due = start + MEASURED  # the count at which the next measurement is due
        for name, inner in mapping.items():
            packed[_key(key.pack, name)] = _at(name, value.pack, inner)
            sizer.tally.count += 1
            if sizer.tally.count > due:
                due = sizer.check(packed, start)
        if len(packed) != len(mapping):
            raise Mismatch(f"expected {kind.__name__}, got two keys with the same encoding")
        return packed

    def unpack(mapping: Any, _: Any) -> Any:
        if type(mapping) is not dict:
            raise Mismatch.of(kind.__name__, mapping)
        if UNSET_KEY in mapping:
            # The sender may have a pydantic model where the receiver has a dict. A model adds this key to its fields.
            drop_unset_key(mapping)
        if _is_exact(mapping, key, value):
            return mapping
        unpacked = _unpack_items(mapping, key, value)
        if len(unpacked) != len(mapping):
            raise Mismatch(f"expected {kind.__name__}, got a duplicate key")
        return unpacked

    return Conversion(frozenset(), pack, unpack)


def _collection(described: Annotation, plain: Conversion) -> Conversion:
    """Return the conversion of one of the ``REBUILT`` classes, given the conversion of its list or dict."""
    kind = described.type
    accepted = _accepted_for(kind)
    make = collection_maker(described)
    # A deque's `maxlen` and a defaultdict's `default_factory` are not sent. So the sender's object must have the same
    # setting as the object that the receiver will make. For example, a deque with `maxlen=5` would arrive without a
    # limit, and is rejected. For the classes without such a setting, `pack` compares None with None.
    setting = "maxlen" if kind is collections.deque else "default_factory"
    expected = getattr(make(()), setting, None)

    def pack(value: Any) -> Any:
        if not isinstance(value, accepted):
            raise Mismatch.of(kind.__name__, value)
        if kind is not FrozenDict and getattr(value, setting, None) != expected:
            raise Mismatch(f"its {setting} would be lost; only {getattr(expected, '__name__', None)} can be sent")
        return plain.pack(list(without_state(kind, value)) if kind is collections.deque else value)

    return Conversion(frozenset(), pack, lambda value, _: make(plain.unpack(value, None)))


def _key(function: Callable[..., Any], *arguments: Any) -> Any:
    """Call a conversion function for the key of a dict. If that fails, say in the error that it was a key."""
    try:
        return function(*arguments)
    except Mismatch as mismatch:
        raise Mismatch(f"a key: {mismatch.problem}") from None


# --- unions


def _union(described: Annotation, members: Mapping[Any, Conversion]) -> Conversion:
    """Return the conversion of a union, given the conversion of each member by its annotation."""
    tags = union_tags(described.arguments)  # The tag of each member; empty if the union needs no tags.
    name = show(described.type)
    # With tags, even a plain value must be wrapped in a pair, so no type is exact.
    exact = frozenset[type]() if tags else frozenset(kind for member in members.values() for kind in member.exact)
    if tags:
        # `_tagged_pack` selects the member by the value's class. `overlapping_pack` wraps it for the case that several
        # members have the same class, as two typed dicts do, and then selects by the value's content.
        pack = overlapping_pack(members, tags, _tagged_pack(name, members, tags))
        return Conversion(exact, pack, _tagged_unpack(name, members, tags))

    # Without tags, the receiver finds the member from the type of the packed value.
    by_wire = {kind: members[annotation] for kind, annotation in members_by_wire(members).items()}

    def unpack(value: Any, _: Any) -> Any:
        member = by_wire.get(type(value))
        if member is None:
            raise Mismatch.of(name, value)
        return member.unpack(value, None)

    choose = _chooser(name, members)
    return Conversion(exact, lambda value: members[choose(value)].pack(value), unpack)


def members_by_wire(members: Collection[Any]) -> dict[type, Any]:
    """For a union without tags, return the member that unpacks each *wire type*, which is a type of packed data."""
    by_wire = {kind: annotation for annotation in members for kind in wire_types(annotation)}
    # An int is accepted as a float, unless some member takes ints.
    if float in members and int not in by_wire:
        by_wire[int] = float
    if float in by_wire and is_library_scalar(by_wire[float]):  # The same holds for a member such as `np.float64`.
        by_wire.setdefault(int, by_wire[float])
    # Long bytes may arrive as a memoryview, and the text of a datetime with a time zone as a ZonedText.
    if bytes in by_wire:
        by_wire[memoryview] = by_wire[bytes]
    if str in by_wire:
        by_wire[ZonedText] = by_wire[str]
    return by_wire


def members_by_class(members: Collection[Any]) -> dict[type, Any]:
    """Return the member of a union that packs the values of each class. Subclasses are not listed.

    For example, ``float | list[str]`` gives ``{float: float, int: float, list: list[str]}``.
    """
    by_class = {kind: annotation for annotation in members for kind in runtime_types(annotation)}
    if float in members and int not in by_class:  # An int is accepted as a float, unless some member takes ints.
        by_class[int] = float

    # A scalar of numpy or pandas also takes the builtin that it is sent as: the member `np.float64` takes a `float`.
    scalars = [(CUSTOM_TYPES[member].sent_as, member) for member in members if is_library_scalar(member)]
    builtins = [builtin for builtin, _ in scalars]
    # The scalar must be the only one for its builtin: in `np.float64 | np.float32`, no member takes a `float`.
    scalar_by_builtin = {builtin: member for builtin, member in scalars if builtins.count(builtin) == 1}
    if float in scalar_by_builtin and int not in builtins:  # Here too, an int is accepted as a float.
        scalar_by_builtin[int] = scalar_by_builtin[float]
    by_class = scalar_by_builtin | by_class  # In `np.float64 | float`, the member `float` keeps its own values.

    # The pydantic model `Page[int]` also takes objects of its *origin*, the bare `Page`, which `same_classes` returns.
    # The model must be the only one with that origin: in `Page[int] | Page[str]`, no member takes a bare `Page`.
    bare = [(origin, annotation) for kind, annotation in by_class.items() for origin in same_classes(kind)]
    origins = [origin for origin, _ in bare]
    return by_class | {origin: annotation for origin, annotation in bare if origins.count(origin) == 1}


def nearest_member[T](by_class: Mapping[type, T], value: Any) -> T | None:
    """Return the entry of a table like that of :func:`members_by_class` for a value whose own class is not listed.

    A mapping without a listed base goes to the member that takes dicts. That member decides whether it accepts the
    value, as it would outside a union.
    """
    if type(value) is bool:
        return None  # A bool must not pass as its base class, int.
    candidates = (*type(value).__mro__, *DICTS) if isinstance(value, Mapping) else type(value).__mro__
    return next((by_class[kind] for kind in candidates if kind in by_class), None)


def _chooser(name: str, members: Mapping[Any, Conversion]) -> Callable[[Any], Any]:
    """Return a function that finds the union member to which a value belongs."""
    by_class = members_by_class(members)

    def choose(value: Any) -> Any:
        annotation = by_class.get(type(value))
        if annotation is not None:
            return annotation
        if (annotation := nearest_member(by_class, value)) is not None:
            return annotation
        if (number := python_number(value)) is not value:  # A number of numpy counts as the equal builtin.
            return choose(number)
        raise Mismatch.of(name, value)

    return choose


def _tagged_pack(name: str, members: Mapping[Any, Conversion], tags: Mapping[Any, str]) -> Pack:
    """Return the ``pack`` function of a union with tags. None is sent without a tag."""
    choose = _chooser(name, members)

    def pack(value: Any) -> Any:
        annotation = choose(value)
        if annotation is NONE:
            return None
        return [tags[annotation], members[annotation].pack(value)]

    return pack


def _tagged_unpack(name: str, members: Mapping[Any, Conversion], tags: Mapping[Any, str]) -> Unpack:
    by_tag = {tags[annotation]: member for annotation, member in members.items() if annotation in tags}

    def unpack(value: Any, _: Any) -> Any:
        if value is None and NONE in members:
            return None
        if type(value) is not list or len(value) != 2 or type(value[0]) is not str:
            raise Mismatch.of(f"{name} as a pair of name and value", value)
        member = by_tag.get(value[0])
        if member is None:
            raise Mismatch(f"expected {name}, got {value[0]!r:.60}")
        return member.unpack(value[1], None)

    return unpack
