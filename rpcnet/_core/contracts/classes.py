"""Conversion of classes to maps of their fields, and back.

The rules of this file:

* An object arrives equal to the one that was sent, or is rejected; see ``rebuilding.py``.
* The sender rejects objects of subclasses, because their additional fields would be lost.
* Unknown fields are ignored, and fields with defaults may be missing, so classes can grow while old and new nodes talk.
* A pydantic model lists the fields that are sent although they were never set under one more key, ``UNSET_KEY``.
* A pydantic ``RootModel`` is sent as its root.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from rpcnet._services.fields import UNSET_KEY, Field, Model
from rpcnet._services.models import explain, is_root_model, is_typed_dict, model_of, same_classes

from .rebuilding import Rebuilder
from .scalars import Conversion, Mismatch, without_state


def class_conversion(
    cls: type, fields: Mapping[str, Field], of: Callable[[Any], Conversion], *, lists_unset: bool
) -> Conversion:
    """Create the conversion of a class.

    Args:
        cls: the class.
        fields: the fields that are sent.
        of: returns the conversion of an annotation.
        lists_unset: whether ``UNSET_KEY`` is sent.
    """
    conversions = [of(field.annotation) for field in fields.values()]
    model = model_of(cls, fields)
    rebuilder = Rebuilder(cls, model)
    known: dict[str, Any] = {
        "cls": cls,
        "same_classes": same_classes(cls),
        "content": model.content,
        "make": rebuilder.make,
        "check_round_trip": rebuilder.check_round_trip,
        "Mismatch": Mismatch,
        "refusal": _refusal,
        "unset_names": _unset_names,
        "without_state": without_state,
        **{f"exact{index}": one.exact for index, one in enumerate(conversions)},
        **{f"pack{index}": one.pack for index, one in enumerate(conversions)},
        **{f"unpack{index}": one.unpack for index, one in enumerate(conversions)},
    }
    source = _pack_source(fields, model, is_dict=is_typed_dict(cls), lists_unset=lists_unset)
    source += _unpack_source(fields, model)
    exec(source, known)  # noqa: S102 - as attrs does it
    pack, unpack = known["pack"], known["unpack"]
    if is_root_model(cls):
        return Conversion(frozenset(), lambda value: pack(value)["root"], lambda value, _: unpack({"root": value}, _))
    return Conversion(frozenset(), pack, unpack)


_CLASS_CHECK = """
    if type(value) is not cls and type(value) not in same_classes:
        raise Mismatch.of_class(cls, value)"""
_DICT_CHECK = """
    if not isinstance(value, dict):
        raise Mismatch.of(cls.__name__, value)
    if type(value) is not dict:
        value = dict(without_state(dict, value))"""


def _guarded(statement: str) -> str:
    return f"""
    try:
        {statement}
    except Exception as error:
        raise refusal(cls, error) from None"""


def _pack_source(fields: Mapping[str, Field], model: Model, *, is_dict: bool, lists_unset: bool) -> str:
    """Generate the source of the packing function; a loop over the fields would take 50 % longer."""
    start, required, end = _DICT_CHECK if is_dict else _CLASS_CHECK, "", ""
    has_content = is_dict or model.is_validated
    if has_content:
        start += _guarded("found = content(value)")
    for index, (name, field) in enumerate(fields.items()):
        value = f"found[{name!r}]" if has_content else f"value.{name}"
        if field.argument is not None:
            indent = "\n        "
            if field.may_be_absent:
                required += f"{indent}if {name!r} in found:"
                indent += "    "
            required += f"{indent}at = {name!r}; inner = {value}"
            required += f"{indent}packed[at] = inner if type(inner) in exact{index} else pack{index}(inner)"
        else:  # if the value does not match, it is not sent, and the receiver's class sets it
            end += f"""
    try:
        packed[{name!r}] = pack{index}({value})
    except (Mismatch, AttributeError, KeyError):
        pass"""
    if model.knows_unset:
        end += f"""
    if {UNSET_KEY!r} in found:
        packed[{UNSET_KEY!r}] = found[{UNSET_KEY!r}]"""
    if model.is_validated:
        end += _guarded("check_round_trip(value, found, packed)")
    if model.knows_unset and not lists_unset:
        end += f"""
    packed.pop({UNSET_KEY!r}, None)"""
    return f"""
def pack(value):{start}
    packed, at = {{}}, ""
    try:{required}
        pass
    except Mismatch as mismatch:
        raise mismatch.inside("." + at) from None
    except {"KeyError" if has_content else "AttributeError"}:
        raise Mismatch("is not set", "." + at) from None{end}
    return packed
"""


def _unpack_source(fields: Mapping[str, Field], model: Model) -> str:
    """Generate the source of the unpacking function."""
    steps = ""
    for index, (name, field) in enumerate(fields.items()):
        indent = "\n        "
        if field.is_optional:
            steps += f"{indent}if {name!r} in value:"
            indent += "    "
        steps += f"{indent}at = {name!r}; inner = value[at]"
        steps += f"{indent}found[at] = inner if type(inner) in exact{index} else unpack{index}(inner, None)"
    if model.knows_unset:
        steps += f"""
        if {UNSET_KEY!r} in value:
            at = {UNSET_KEY!r}; found[at] = unset_names(value[at])"""
    return f"""
def unpack(value, _):
    if type(value) is not dict:
        raise Mismatch.of(cls.__name__, value)
    found, at = {{}}, ""
    try:{steps}
        pass
    except Mismatch as mismatch:
        raise mismatch.inside("." + at) from None
    except KeyError:
        raise Mismatch("missing", "." + at) from None{_guarded("return make(found)")}
"""


def _unset_names(value: Any) -> list[str]:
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
