"""A table of the *scalar* types in the description of a method, which are the types without parts, such as ``int``.

Each row has what the comparison of contracts, CDDL and OpenAPI need to know about one type.
"""

from __future__ import annotations

import datetime as dt
import decimal
import uuid
from collections.abc import Callable, Mapping
from typing import Any

import msgspec

from rpcnet._core.codec.durations import read_duration


class Scalar(msgspec.Struct, frozen=True, eq=False):
    """How one scalar type is named, sent and described."""

    python_name: str
    """The name of the type in messages for users."""
    kind: str
    """The kind of CBOR item that a value is sent as; see ``wire_forms.py``."""
    cddl: str
    """The name of the type in CDDL."""
    json_schema: Mapping[str, Any]
    reads: tuple[str, ...] = ()
    """The other types whose encoded values this type can read."""
    parse: Callable[[Any], object] | None = None
    """Turns a CBOR item into a value, or raises ``ValueError`` or ``ArithmeticError``. None if no parsing is needed."""
    cddl_rule: str = ""
    """The definition of the name ``cddl``; empty if CDDL predefines that name."""
    is_format: bool = False
    """Whether a description has the type as ``str`` with a ``format``, because peers reject unknown types."""


def _text(description: str, example: str) -> dict[str, Any]:
    """Return the JSON Schema of a time or a duration as a string, without a ``format``.

    The standard formats are too strict: they require a time zone, and forbid signs and fractions in a duration.
    """
    return {"type": "string", "description": description, "examples": [example]}


SCALARS: Mapping[str, Scalar] = {
    "any": Scalar(
        "Any",
        "any",
        "plain",
        {},
        cddl_rule="null / bool / integer / float / tstr / bstr / [* plain] / {* plain-key => plain}  ; or an array",
    ),
    "none": Scalar("None", "none", "null", {"type": "null"}),
    "bool": Scalar("bool", "bool", "bool", {"type": "boolean"}),
    "int": Scalar("int", "int", "integer", {"type": "integer"}),
    "float": Scalar("float", "float", "float", {"type": "number"}, reads=("int",)),
    "str": Scalar(
        "str", "text", "tstr", {"type": "string"}, reads=("datetime", "date", "time", "timedelta", "decimal")
    ),
    "bytes": Scalar(
        "bytes", "bytes", "bstr", {"type": "string", "format": "byte", "contentEncoding": "base64"}, reads=("uuid",)
    ),
    "datetime": Scalar(
        "datetime",
        "text",
        "datetime",
        _text("ISO 8601", "2030-01-02T03:04:05+00:00"),
        reads=("date",),
        parse=dt.datetime.fromisoformat,
        cddl_rule="tstr  ; ISO 8601, with an offset or without one",
    ),
    "date": Scalar(
        "date",
        "text",
        "date",
        {"type": "string", "format": "date"},
        parse=dt.date.fromisoformat,
        cddl_rule="tstr  ; ISO 8601",
    ),
    "time": Scalar(
        "time",
        "text",
        "time-of-day",
        _text("ISO 8601", "03:04:05"),
        parse=dt.time.fromisoformat,
        cddl_rule="tstr  ; ISO 8601, with an offset or without one",
        is_format=True,
    ),
    "timedelta": Scalar(
        "timedelta",
        "text",
        "duration",
        _text("ISO 8601, in days and less", "PT1H30M"),
        parse=read_duration,
        cddl_rule="tstr  ; ISO 8601, in days, hours, minutes and seconds",
        is_format=True,
    ),
    "decimal": Scalar(
        "Decimal",
        "text",
        "decimal",
        {"type": ["string", "number"], "examples": ["19.99"]},
        parse=decimal.Decimal,
        cddl_rule="tstr  ; the digits, as in 1.50",
    ),
    "uuid": Scalar(
        "UUID",
        "bytes",
        "uuid",
        {"type": "string", "format": "uuid"},
        parse=lambda item: uuid.UUID(bytes=item),
        cddl_rule="bstr .size 16",
    ),
}
"""The scalar types, by the names that descriptions use."""
