"""The conversion of classes: an object is *packed* into a dict of its fields, and *unpacked* from such a dict.

For example, ``Point(x=1, y=2)`` is packed into ``{"x": 1, "y": 2}``. This works for every kind of class, through its
``Model`` (see ``_types/fields.py``), which knows how to read the fields of an object and how to create one.

``conversion.py`` provides the ``Conversion`` of each field. It has the functions ``pack`` and ``unpack``, which raise
``Mismatch`` for a wrong value, and the set ``exact``: the types whose values are sent as they are, without a call.
Every ``unpack`` takes a second argument, which the functions in this file ignore.

The rules of this file:

* An object arrives equal to the object that was sent, or it is rejected; see ``rebuilding.py``.
* The sender rejects objects of subclasses, because their additional fields would be lost.
* Unknown fields are ignored, and fields with defaults may be missing, so classes can grow while old and new nodes talk.
  Only a class that forbids unknown fields refuses them.
* A field is left out if its value is its default, and does not match its annotation. That is how a *sentinel* arrives,
  as in ``title: str | None = UNCHANGED``.
* If the ``__init__`` of an error has stored a value that does not match its annotation, the error is still sent, so
  that callers can catch it. ``_UNSENT_KEY`` lists such fields, and the receiver's object lacks these attributes.
* A pydantic model remembers which fields were set. If it sends fields that were never set, it lists their names under
  one more key, ``UNSET_KEY``, so that the receiver can mark them as unset again.
* An *open* class accepts *extra* fields, which it does not declare. They are sent after the declared fields, and the
  receiver keeps all unknown fields as extra fields.
* A field for which rpcnet has no converter is *delegated*: it is sent as the JSON data that pydantic writes for it. See
  ``_types/delegation.py``.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Mapping
from typing import Any

from rpcnet._types.annotations import fields_of
from rpcnet._types.fields import EXTRA_KEY, UNSET_KEY, Field, Model, is_sentinel
from rpcnet._types.frozen_dicts import DICTS
from rpcnet._types.levels import Annotation
from rpcnet._types.models import explain, forbids_unknown_fields, is_typed_dict, model_of, same_classes
from rpcnet._types.pydantic_kinds import is_root_model
from rpcnet._types.rows import is_row_class, row_problem

from .bulky import Bulky
from .cbor import TooLarge
from .copies import Copier
from .rebuilding import DELEGATED_REMEDY, Rebuilder
from .scalars import Conversion, Mismatch, Pack, Unpack, without_state


def class_conversion(
    described: Annotation,
    of: Callable[[Any], Conversion],
    extra: Conversion | None,
    copier: Copier,
    *,
    takes_input: bool = False,
    peer_has_classes: bool = True,
) -> Conversion:
    """Create the conversion of a class.

    Args:
        described: the class.
        of: returns the conversion of an annotation.
        extra: converts the dict of the extra fields; None if the class allows none.
        copier: copies and compares the fields, to find out whether the code of the class changes them.
        takes_input: whether the fields are raw input, on which the code of the class has not run yet.
        peer_has_classes: whether the receiver of a packed object runs the code of the class again.
    """
    cls = described.type
    fields = fields_of(described)
    conversions = [_with_remedy(field, of(field.annotation)) for field in fields.values()]
    model = model_of(cls, fields)
    rebuilder = Rebuilder(cls, model, copier)
    members = list(zip(fields.values(), conversions, strict=True))
    # The check of the round trip runs the code of the class. Delegated fields need it to find their right JSON.
    skips_round_trip = model.has_code and not peer_has_classes and not any(field.delegate for field in fields.values())
    finish = _unchecked if skips_round_trip else _finisher(members, rebuilder)
    pack = _packer(cls, members, extra, model, rebuilder, finish=finish)
    if takes_input and model.can_restore:
        # The code of the class runs once, and nothing is undone. A field with `init=False` is not the caller's to set.
        arguments = [(field, conversion) for field, conversion in members if field.argument is not None]
        unpack = _unpacker(cls, arguments, extra, model, model.build)
    else:
        unpack = _unpacker(cls, members, extra, model, rebuilder.make)
    if forbids_unknown_fields(cls):
        unpack = _strict_unpacker(cls, fields, unpack)
    if essential := frozenset(name for name, field in fields.items() if field.must_arrive):
        pack, unpack = _with_unsent_fields(essential, pack, unpack)
    if is_row_class(cls):
        pack = _row_packer(cls, fields, pack)
    if is_root_model(cls):  # A pydantic RootModel is sent as the value of its only field, `root`.
        return Conversion(frozenset(), lambda value: pack(value)["root"], lambda value, _: unpack({"root": value}, _))
    return Conversion(frozenset(), pack, unpack)


_UNSENT_KEY = "$rpcnet.unsent"
"""A key beside the fields of an error, and in the ``__dict__`` of a received one. It lists the fields left out."""
_Members = list[tuple[Field, Conversion]]
"""The fields of a class, each with its conversion."""
_Finish = Callable[[Any, dict[str, Any], dict[str, Any]], None]
"""The last step of packing an object; see :func:`_finisher`."""


def _with_remedy(field: Field, conversion: Conversion) -> Conversion:
    """Add advice to the errors of a field whose declared annotation allows more types than can be sent.

    rpcnet *narrows* the annotation of such a field to the types that it can send.
    """

    def pack(value: Any) -> Any:
        try:
            return conversion.pack(value)
        except Mismatch as mismatch:
            if "." not in mismatch.path:  # Otherwise the error is about a field of an inner object.
                mismatch.problem += (
                    "; the other types of this field cannot be sent: pass data, or use rpcnet.register_type"
                )
            raise

    # `declared` is only set if rpcnet has replaced the field's annotation: by narrowing it, or by delegating the field.
    is_narrowed = field.declared is not None and field.delegate is None
    return Conversion(conversion.exact, pack, conversion.unpack) if is_narrowed else conversion


# The kind of class determines how the fields are read, and what else is done:
#
#     kind of class    fields are read from    the round trip is checked    unset fields are listed
#     pydantic model   `content`               yes (`is_validated`)         yes (`knows_unset`)
#     other pydantic   `content`               yes (`is_validated`)         no
#     msgspec          `content`               yes (`is_validated`)         no
#     typed dict       `content`               no                           no
#     any other        the attributes          no                           no
#
# `content` is the dict from `model.content`. It has the declared fields by name, the dict of the extra fields
# under `EXTRA_KEY`, and the names of the unset fields under `UNSET_KEY`.
#
# `pack` begins with the fields that the constructor takes. A field only has `may_be_absent` in classes that have a
# `content`, such as typed dicts, so `name in content` never meets None.
def _packer(
    cls: type, members: _Members, extra: Conversion | None, model: Model, rebuilder: Rebuilder, *, finish: _Finish
) -> Callable[[Any], dict[str, Any]]:
    """Return the function that packs an object. It runs for every object, so all decisions are prepared here."""
    is_dict = is_typed_dict(cls)
    same = same_classes(cls)  # For the generic pydantic model `Page[int]`, this has `Page`.
    is_validated = model.is_validated  # True for the classes of pydantic and msgspec.
    has_content = is_dict or is_validated  # Whether the fields are read with `model.content`, and not with getattr.
    no_value_error = KeyError if has_content else AttributeError  # What reading a field raises if it has no value.
    constructor_fields = [  # This leaves out the delegated fields, which `finish` adds.
        (field.name, field.may_be_absent, conversion.exact, conversion.pack)
        for field, conversion in members
        if field.argument is not None and not field.delegate
    ]
    derived = [(field, conversion.pack) for field, conversion in members if field.argument is None]  # init=False
    coerce = rebuilder.coerced if model.knows_unset else None  # Only pydantic's models can convert a wrong value.

    def pack(value: Any) -> dict[str, Any]:
        if is_dict:
            value = _plain_dict(cls, value)
        elif type(value) is not cls and type(value) not in same and cls not in same_classes(type(value)):
            # Both directions are tried, so that `Page` is accepted for `Page[int]`, and `Page[int]` for `Page`.
            raise Mismatch.of_class(cls, value)
        content: Any = _guarded(cls, model.content, value) if has_content else None

        packed = {}
        for name, may_be_absent, exact, pack_field in constructor_fields:
            if not may_be_absent or name in content:
                try:
                    inner = content[name] if has_content else getattr(value, name)
                    packed[name] = inner if type(inner) in exact else pack_field(inner)
                except Mismatch as mismatch:
                    if inner is model.fields[name].default:
                        continue  # It is a sentinel such as `UNCHANGED`, and the receiver's class has its own.
                    # `_repack` lets pydantic convert the value to the field's type, and stores it in `packed`. The
                    # mismatch stands in three cases: the class is not a pydantic model, the error is in a field of an
                    # inner object (its path has a dot), or the conversion fails.
                    if coerce is None or "." in mismatch.path or not _repack(name, content, packed, coerce, pack_field):
                        raise mismatch.inside(f".{name}") from None
                except no_value_error:
                    raise Mismatch("is not set", f".{name}") from None

        for field, pack_field in derived:
            with contextlib.suppress(AttributeError, KeyError):  # The field has never been assigned.
                inner = content[field.name] if has_content else getattr(value, field.name)
                _pack_derived(field, inner, pack_field, packed)
        if extra is not None and EXTRA_KEY in content:
            packed[EXTRA_KEY] = _pack_extra(content[EXTRA_KEY], extra, model.fields)

        # Add the delegated fields, and check the round trip: that the receiver will get an equal object.
        if is_validated:
            if model.knows_unset and UNSET_KEY in content:
                packed[UNSET_KEY] = content[UNSET_KEY]
            _guarded(cls, finish, value, content, packed)
        return packed

    return pack if extra is None else lambda value: _flattened(pack(value))


def _pack_derived(field: Field, value: Any, pack: Pack, packed: dict[str, Any]) -> None:
    """Add a field that the constructor does not take to ``packed``.

    A value that does not match its annotation is left out. The receiver is told so, unless it gets the value anyway:
    because its class computes the field, or because the value is the default.
    """
    try:
        packed[field.name] = pack(value)
    except Mismatch:
        if field.must_arrive and value is not field.default:
            packed.setdefault(_UNSENT_KEY, []).append(field.name)


def _with_unsent_fields(names: frozenset[str], pack: Pack, unpack: Unpack) -> tuple[Pack, Unpack]:
    """Wrap the conversion of an error, so that no default replaces a field in ``names`` that was not sent."""

    def pack_error(error: Any) -> Any:
        packed = pack(error)
        for name in vars(error).get(_UNSENT_KEY, ()):  # A handler passes on an error that it has received.
            if name not in vars(error):
                packed.setdefault(_UNSENT_KEY, []).append(name)
        return packed

    def unpack_error(packed: Any, _: Any) -> Any:
        error: Any = unpack(packed, None)
        if type(listed := packed.get(_UNSENT_KEY)) is list:
            vars(error)[_UNSENT_KEY] = unsent = [name for name in sorted(names) if name in listed]
            for name in unsent:
                vars(error).pop(name, None)
        return error

    return pack_error, unpack_error


def _flattened(packed: dict[str, Any]) -> dict[str, Any]:
    """Move the extra fields out of their own dict, to the end of the other fields.

    This must be the last step of packing. The check of the round trip looks up each packed key in the ``content``,
    where the extra fields are still under ``EXTRA_KEY``.
    """
    packed.update(packed.pop(EXTRA_KEY, ()))
    return packed


def _repack(name: str, content: dict[str, Any], packed: dict[str, Any], coerce: Callable[..., Any], pack: Pack) -> bool:
    """Try to pack a field whose value only pydantic accepts, such as ``2.0`` for an int. Return whether that worked."""
    with contextlib.suppress(Mismatch):
        packed[name] = pack(coerce(name, content))
    return name in packed


def _pack_extra(values: dict[str, Any], extra: Conversion, fields: Mapping[str, Field]) -> Any:
    """Pack the dict of an object's extra fields. They are sent beside the declared fields, and need other names."""
    try:
        packed = extra.pack(values)
    except Mismatch as mismatch:
        mismatch.problem += "; convert this extra field, or declare it"
        raise
    for name in packed:
        if name in fields or name == UNSET_KEY:
            raise Mismatch("the name of this extra field is taken; rename it", f"[{name!r}]")
    return packed


def _unchecked(*_: object) -> None:
    """Take the place of the check of the round trip."""


def _finisher(members: _Members, rebuilder: Rebuilder) -> _Finish:
    """Return the function that adds the delegated fields to a packed object, and checks that it will arrive equal.

    That function takes the object, the dict of its fields, and the dict of the packed fields, which it modifies.
    A class without delegated fields only needs the check.
    """
    delegated = [(field.name, field.delegate.dump, conversion.pack) for field, conversion in members if field.delegate]
    sentinels = {field.name: field.default for field, _ in members if is_sentinel(field.default)}
    order = [*(field.name for field, _ in members), UNSET_KEY]

    def attempt(value: Any, content: dict[str, Any], packed: dict[str, Any], *, exclude_unset: bool) -> None:
        """Add the JSON data of the delegated fields to ``packed``, and check the round trip."""
        dumped = {}
        for name, dump, pack in delegated:
            if name in content and not (name in sentinels and content[name] is sentinels[name]):
                try:
                    dumped[name] = dump(value, exclude_unset=exclude_unset)
                except Exception as error:  # noqa: BLE001 - code of the application
                    raise Mismatch(f"pydantic cannot serialize it: {error}; {DELEGATED_REMEDY}", f".{name}") from None
                try:
                    packed[name] = pack(dumped[name])
                except Mismatch as mismatch:
                    raise mismatch.inside(f".{name}") from None
        rebuilder.check_round_trip(value, content, packed, dumped)

    def finish(value: Any, content: dict[str, Any], packed: dict[str, Any]) -> None:
        try:
            attempt(value, content, packed, exclude_unset=True)
        except Mismatch, ValueError:
            # The first attempt has left out the unset fields of inner models. But such a field may be needed: it may be
            # the tag of a union, or come from a factory that would give the receiver another value.
            attempt(value, content, packed, exclude_unset=False)
        # Restore the declared order, which is the only order that the native codec reads.
        for name in order:
            if name in packed:
                packed[name] = packed.pop(name)

    return finish if delegated else rebuilder.check_round_trip


def _row_packer(cls: type, fields: Mapping[str, Field], pack: Pack) -> Pack:
    """Wrap the ``pack`` of a database row, so that it rejects a row that would not arrive intact."""

    def pack_row(row: Any) -> Any:
        if type(row) is cls and (problem := row_problem(row, fields)) is not None:
            name, reason = problem
            raise Mismatch(reason, f".{name}")
        return pack(row)

    return pack_row


def _unpacker(
    cls: type, members: _Members, extra: Conversion | None, model: Model, make: Callable[[dict[str, Any]], Any]
) -> Callable[[Any, Any], Any]:
    """Return the function that unpacks an object. ``make`` creates the object from its unpacked fields."""
    # For each field: its name, whether it may be missing, the types that need no conversion, and its `unpack`.
    steps = [(field.name, field.is_optional, conversion.exact, conversion.unpack) for field, conversion in members]
    if model.knows_unset:
        steps.append((UNSET_KEY, True, frozenset(), _unset_names))

    def unpack(value: Any, _: Any) -> Any:
        if type(value) is not dict:
            raise Mismatch.of(cls.__name__, value)
        fields = {}
        name = ""  # The field that is being unpacked, for the error messages below.
        try:
            for name, is_optional, exact, unpack_field in steps:
                if not is_optional or name in value:
                    inner = value[name]
                    fields[name] = inner if type(inner) in exact else unpack_field(inner, None)
        except Mismatch as mismatch:
            raise mismatch.inside(f".{name}") from None
        except KeyError:
            raise Mismatch("missing", f".{name}") from None
        if extra is not None and len(value) > len(fields):  # An open class has received keys that it does not declare.
            undeclared = {key: inner for key, inner in value.items() if key not in fields and key != UNSET_KEY}
            fields[EXTRA_KEY] = extra.unpack(undeclared, None)
        try:
            return make(fields)
        except Exception as error:  # noqa: BLE001 - code of the application
            raise refusal(cls, error) from None

    return unpack


def _strict_unpacker(cls: type, fields: Mapping[str, Field], unpack: Unpack) -> Unpack:
    """Wrap the ``unpack`` of a class, so that it refuses unknown fields."""
    known = frozenset((*fields, UNSET_KEY))

    def unpack_known(value: Any, _: Any) -> Any:
        if type(value) is dict and not known.issuperset(value):
            raise unknown_field(cls, next(key for key in value if key not in known))
        return unpack(value, None)

    return unpack_known


def unknown_field(cls: type, key: object) -> Mismatch:
    """Return the error with which a class refuses a field that it does not declare."""
    return Mismatch(f"{cls.__name__} forbids unknown fields", f".{key!s:.40}")


def _plain_dict(cls: type, value: Any) -> dict[Any, Any]:
    """Return the value of a typed dict as a plain ``dict``. A subclass must have no attributes of its own."""
    if not isinstance(value, DICTS):
        raise Mismatch.of(cls.__name__, value)
    return value if type(value) is dict else dict(without_state(dict, value))


def _guarded(cls: type, function: Callable[..., Any], *arguments: Any) -> Any:
    """Call a function that may run code of the class, and turn the errors of that code into a ``Mismatch``."""
    try:
        return function(*arguments)
    except Bulky, TooLarge:  # These come from the codec itself: the value needs a thread, or exceeds the limit.
        raise
    except Exception as error:  # noqa: BLE001 - code of the application
        raise refusal(cls, error) from None


def _unset_names(value: Any, _: Any) -> list[str]:
    """Unpack the value under ``UNSET_KEY``, which must be a list of field names."""
    if type(value) is not list or any(type(name) is not str for name in value):
        raise Mismatch.of("a list of names", value)
    return value


def refusal(cls: type, error: Exception) -> Mismatch:
    """Return the ``Mismatch`` for an error that the code of a class has raised."""
    if isinstance(error, Mismatch):
        return error
    place, problem = explain(error)
    text = f"{cls.__name__} rejects it: {problem}"
    if isinstance(error, (TypeError, AttributeError)):  # for example from a __post_init__ that parses text
        text += "; its constructor code must also accept the fields of an existing object"
    return Mismatch(text, place)
