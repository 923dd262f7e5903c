"""Conversion of classes to maps of their fields, and back.

The rules of this file:

* An object arrives equal to the one that was sent, or is rejected; see ``rebuilding.py``.
* The sender rejects objects of subclasses, because their additional fields would be lost.
* Unknown fields are ignored, and fields with defaults may be missing, so classes can grow while old and new nodes talk.
* A pydantic model lists the fields that are sent although they were never set under one more key, ``UNSET_KEY``.
* A pydantic ``RootModel`` is sent as its root.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Mapping
from typing import Any

from rpcnet._types.fields import UNSET_KEY, Field, Model
from rpcnet._types.models import explain, is_root_model, is_typed_dict, model_of, same_classes
from rpcnet._types.rows import is_row_class, row_problem

from .copies import Copier
from .rebuilding import Rebuilder
from .scalars import Conversion, Mismatch, Pack, without_state


def class_conversion(
    cls: type, fields: Mapping[str, Field], of: Callable[[Any], Conversion], copier: Copier, *, lists_unset: bool
) -> Conversion:
    """Create the conversion of a class.

    Args:
        cls: the class.
        fields: the fields that are sent.
        of: returns the conversion of an annotation.
        copier: copies and compares the fields around the code of the class.
        lists_unset: whether ``UNSET_KEY`` is sent.
    """
    conversions = [of(field.annotation) for field in fields.values()]
    model = model_of(cls, fields)
    rebuilder = Rebuilder(cls, model, copier)
    members = list(zip(fields.values(), conversions, strict=True))
    pack = _packer(cls, members, model, rebuilder, lists_unset=lists_unset)
    unpack = _unpacker(cls, members, model, rebuilder)
    if is_row_class(cls):
        pack = _row_packer(cls, fields, pack)
    if is_root_model(cls):
        return Conversion(frozenset(), lambda value: pack(value)["root"], lambda value, _: unpack({"root": value}, _))
    return Conversion(frozenset(), pack, unpack)


_Members = list[tuple[Field, Conversion]]


def _packer(
    cls: type, members: _Members, model: Model, rebuilder: Rebuilder, *, lists_unset: bool
) -> Callable[[Any], dict[str, Any]]:
    is_dict, same, is_validated = is_typed_dict(cls), same_classes(cls), model.is_validated
    has_content = is_dict or is_validated
    given = [(f.name, f.may_be_absent, one.exact, one.pack) for f, one in members if f.argument is not None]
    derived = [(field.name, one.pack) for field, one in members if field.argument is None]
    not_set = KeyError if has_content else AttributeError

    def pack(value: Any) -> dict[str, Any]:
        if is_dict:
            value = _plain_dict(cls, value)
        elif type(value) is not cls and type(value) not in same:
            raise Mismatch.of_class(cls, value)
        found: Any = _guarded(cls, model.content, value) if has_content else None
        packed, name = {}, ""
        try:
            for name, may_be_absent, exact, pack_field in given:
                if not may_be_absent or name in found:
                    inner = found[name] if has_content else getattr(value, name)
                    packed[name] = inner if type(inner) in exact else pack_field(inner)
        except Mismatch as mismatch:
            raise mismatch.inside(f".{name}") from None
        except not_set:
            raise Mismatch("is not set", f".{name}") from None
        for (
            name,
            pack_field,
        ) in derived:  # if the value does not match, it is not sent, and the receiver's class sets it
            with contextlib.suppress(Mismatch, AttributeError, KeyError):
                packed[name] = pack_field(found[name] if has_content else getattr(value, name))
        if is_validated:
            if model.knows_unset and UNSET_KEY in found:
                packed[UNSET_KEY] = found[UNSET_KEY]
            _guarded(cls, rebuilder.check_round_trip, value, found, packed)
            if model.knows_unset and not lists_unset:
                packed.pop(UNSET_KEY, None)
        return packed

    return pack


def _row_packer(cls: type, fields: Mapping[str, Field], pack: Pack) -> Pack:
    def pack_row(row: Any) -> Any:
        if type(row) is cls and (found := row_problem(row, fields)) is not None:
            raise Mismatch(found[1], f".{found[0]}")
        return pack(row)

    return pack_row


def _unpacker(cls: type, members: _Members, model: Model, rebuilder: Rebuilder) -> Callable[[Any, Any], Any]:
    steps = [(field.name, field.is_optional, one.exact, one.unpack) for field, one in members]
    if model.knows_unset:
        steps.append((UNSET_KEY, True, frozenset(), _unset_names))
    make = rebuilder.make

    def unpack(value: Any, _: Any) -> Any:
        if type(value) is not dict:
            raise Mismatch.of(cls.__name__, value)
        found, name = {}, ""
        try:
            for name, is_optional, exact, unpack_field in steps:
                if not is_optional or name in value:
                    inner = value[name]
                    found[name] = inner if type(inner) in exact else unpack_field(inner, None)
        except Mismatch as mismatch:
            raise mismatch.inside(f".{name}") from None
        except KeyError:
            raise Mismatch("missing", f".{name}") from None
        try:
            return make(found)
        except Exception as error:  # noqa: BLE001 - code of the application
            raise _refusal(cls, error) from None

    return unpack


def _plain_dict(cls: type, value: Any) -> dict[Any, Any]:
    if not isinstance(value, dict):
        raise Mismatch.of(cls.__name__, value)
    return value if type(value) is dict else dict(without_state(dict, value))


def _guarded(cls: type, function: Callable[..., Any], *arguments: Any) -> Any:
    try:
        return function(*arguments)
    except Exception as error:  # noqa: BLE001 - code of the application
        raise _refusal(cls, error) from None


def _unset_names(value: Any, _: Any) -> list[str]:
    if type(value) is not list or any(type(name) is not str for name in value):
        raise Mismatch.of("a list of names", value)
    return value


def _refusal(cls: type, error: Exception) -> Mismatch:
    if isinstance(error, Mismatch):
        return error
    place, problem = explain(error)
    text = f"{cls.__name__} rejects it: {problem}"
    if isinstance(error, (TypeError, AttributeError)):  # for example from a __post_init__ that parses text
        text += "; its constructor code must also accept the fields of an existing object"
    return Mismatch(text, place)
