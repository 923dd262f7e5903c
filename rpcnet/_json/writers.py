"""Converts the objects of an application to the data of their JSON, in the process that has their classes.

A *writer* is a function that does this for one annotation. For example, the writer for ``list[Job]`` turns
``[Job(due=date(2030, 1, 2))]`` into ``[{"due": "2030-01-02"}]``.

The JSON has one of two styles, rpcnet's own or FastAPI's; see ``styles.py``. The ``Layout`` of a class (``layouts.py``)
says how its fields appear in a style. If the application has defined a serializer for a class or a field
(``is_customised``), pydantic writes it instead, with the class's ``TypeAdapter`` (``layout.adapter``).

The rules of this file:

* If a class hides or changes a field in its own JSON, the writers do the same, at any depth. Secrets are masked.
* The codec has checked a value against its annotation before it is written, so nothing is checked here. The exceptions
  are defaults and fields that the constructor does not take, which may have any type.
* The result is plain data. It may still have bytes, arrays and floats that are not finite; ``text.py`` converts these.
"""

from __future__ import annotations

import collections
import contextlib
import datetime as dt
import decimal
import functools
import operator
import re
import sys
import uuid
from collections.abc import Callable, Mapping
from typing import Any

import attrs

from rpcnet._core.codec.conversion import Conversions, members_by_class, nearest_member
from rpcnet._core.codec.durations import duration_text
from rpcnet._core.codec.scalars import Mismatch
from rpcnet._types.annotations import describe, extra_of, is_secret, parts, shared_types, union_tags
from rpcnet._types.arrays import python_number
from rpcnet._types.custom_types import CUSTOM_TYPES
from rpcnet._types.fields import is_default, is_sentinel
from rpcnet._types.forms import Form
from rpcnet._types.levels import Annotation, sent_literal
from rpcnet._types.models import is_typed_dict
from rpcnet._types.pydantic_kinds import field_reader, is_root_model
from rpcnet._types.text_types import text_type

from .layouts import JsonField, Layout, layout_of
from .libraries import MASK, comes_from, customising_adapter, dumping, written_extra
from .styles import Style

Write = Callable[[Any], Any]
_ABSENT = object()
"""Stands for a field that the JSON does not have."""


def _same(value: Any) -> Any:
    return value


def _with_z(value: dt.datetime | dt.time) -> str:
    """Return the text of a time as pydantic writes it, with ``Z`` for UTC."""
    text = value.isoformat()
    return f"{text[:-6]}Z" if text.endswith("+00:00") else text


def _with_years(value: dt.timedelta) -> str:
    """Return the text of a duration as pydantic writes it, with 365 days as a year."""
    years, days = divmod(abs(value).days, 365)
    text = duration_text(value)
    if not years:
        return text
    years_and_days = f"{years}Y{days}D" if days else f"{years}Y"
    return re.sub(r"[0-9]+D", years_and_days, text)


_ISO = operator.methodcaller("isoformat")
_LEAVES: dict[type, Write] = {
    **dict.fromkeys((dt.datetime, dt.date, dt.time), _ISO),
    **dict.fromkeys((decimal.Decimal, uuid.UUID), str),
    dt.timedelta: duration_text,
    float: float,
}
"""The writers of the types that have no parts. Types without an entry are written as they are."""
_LEAVES_BY_STYLE: dict[Style, dict[Any, Any]] = {
    Style.RPCNET: _LEAVES,
    Style.FASTAPI: _LEAVES | {dt.datetime: _with_z, dt.time: _with_z, dt.timedelta: _with_years},
}


class Writers:
    """Creates the writers of one style. Threads may share a writer, but not this object."""

    def __init__(self, style: Style) -> None:
        self._style = style
        self._made: dict[Annotation, Write] = {}
        """The writers that have been created so far."""
        self._conversions = Conversions(sys.maxsize)
        """The codec's converters, here without a limit on depth. Only :meth:`_overlapping` needs them."""

    def of(self, annotation: Any, written: Any) -> Write:
        """Return a writer. ``annotation`` is what the codecs see.

        ``written`` is the same annotation as the application has declared it, with all metadata, such as serializers.
        """
        adapter = customising_adapter(written)
        return self._of(annotation) if adapter is None else dumping(adapter, by_alias=self._style is Style.FASTAPI)

    def _of(self, annotation: Any) -> Write:
        """Return the writer for an annotation, without regard to serializers in its metadata."""
        described = describe(annotation)
        if described not in self._made:
            # A type that contains itself finds this stand-in, which calls the finished writer later.
            self._made[described] = lambda value: self._made[described](value)  # noqa: PLW0108
            self._made[described] = self._make(described)
        return self._made[described]

    def _make(self, described: Annotation) -> Write:
        if is_secret(described):
            # A secret masks itself in `str`. But for `SecretBytes`, that would give the text of bytes, as in "b'***'".
            return functools.partial(_masked, _masked_bytes if described.type.__name__ == "SecretBytes" else str)
        match described.form:
            case Form.PLAIN | Form.LEAF:
                # Some classes, such as paths, are sent as text, and bring their own function for writing it.
                text = text_type(described.type) if described.form is Form.LEAF else None
                return _LEAVES_BY_STYLE[self._style].get(described.type, _same) if text is None else text.write
            case Form.ENUM | Form.LITERAL:
                return sent_literal
            case Form.CLASS:
                return self._class(described)
            case Form.CUSTOM:
                # A custom type either has a JSON form of its own, or is written as the type that it is sent as.
                if (form := CUSTOM_TYPES[described.type].json) is not None:
                    return form.write
                encode = CUSTOM_TYPES[described.type].encode
                write = self._of(described.arguments[0])
                return lambda value: write(encode(value))
            case Form.UNION:
                return self._union(described)
            case Form.ANY | Form.BUFFER | Form.ARRAY:
                return _same
            case _:
                return _container(described, [self._of(argument) for argument in described.arguments])

    def _union(self, described: Annotation) -> Write:
        """Return the writer for a union, which chooses the member by the class of the value.

        If the data alone would not tell the members apart, as with two classes, rpcnet's style writes ``[tag, data]``.
        The *tag* is the name of the member. FastAPI's style never has such tags.
        """
        tags = union_tags(described.arguments) if self._style is Style.RPCNET else {}
        if shared_types(described.arguments):
            return self._overlapping(described)
        members = members_by_class(described.arguments)
        by_class = {cls: (tags.get(member), self._of(member)) for cls, member in members.items()}

        def write(value: Any) -> Any:
            member = by_class.get(type(value))
            if member is None:  # The value may have a subclass of a member's class.
                member = nearest_member(by_class, value)
            if member is None:
                number = python_number(value)  # This converts a scalar of numpy, and leaves other values alone.
                return _unvalidated(described, value) if number is value else write(number)
            tag, write_member = member
            return write_member(value) if tag is None else [tag, write_member(value)]

        return write

    def _overlapping(self, described: Annotation) -> Write:
        """Return the writer for a union whose members have the same class, such as ``list[int] | list[str]``.

        The codec finds the member: it packs the value as ``[tag, data]``.
        """
        pack = self._conversions.without_constraints(described).pack
        is_bare = self._style is Style.FASTAPI
        writers = {tag: self._of(member) for member, tag in union_tags(described.arguments).items()}

        def write(value: Any) -> Any:
            if value is None:  # None needs no tag.
                return None
            try:
                tag = pack(value)[0]
            except Mismatch:  # The value is a default, which need not be valid.
                return _unvalidated(described, value)
            return writers[tag](value) if is_bare else [tag, writers[tag](value)]

        return write

    def _class(self, described: Annotation) -> Write:
        """Return the writer for a class with fields."""
        layout = layout_of(described, self._style)
        is_fastapi = self._style is Style.FASTAPI
        is_root = is_root_model(described.type)  # pydantic's `RootModel` is written as its only field, `root`.
        if layout.is_customised or (is_root and layout.fields["root"].is_customised):
            return dumping(layout.adapter, by_alias=is_fastapi)
        shown = [(name, field) for name, field in layout.fields.items() if not field.is_excluded]
        # One step for each field: its name, its key in JSON, its writer, and the test whether a value is left out.
        steps = [
            (name, field.key, self._field(field, layout), _omission(field, layout, self._style))
            for name, field in shown
        ]
        if is_root:
            _, _, write_field, _ = steps[0]
            write_root = write_field or _same
            return lambda value: write_root(value.root)
        write = _object(
            steps,
            layout,
            (lambda items, name, absent: items.get(name, absent))
            if is_typed_dict(described.type)
            else field_reader(described.type),
            by_alias=is_fastapi,
        )
        if (extra := extra_of(described)) is not None:
            write = _with_extra(write, self.of(extra, written_extra(described)), layout)
        if not is_fastapi:
            return write
        # In FastAPI's style, a msgspec struct has its tag, and may be an array, as may a named tuple.
        tag = {} if layout.tag is None else dict([layout.tag])
        if layout.is_array:
            return lambda value: [*tag.values(), *write(value).values()]
        return (lambda value: tag | write(value)) if tag else write

    def _field(self, field: JsonField, layout: Layout) -> Write | None:
        """Return the writer of a field; None if the adapter of its class writes it."""
        if field.is_customised:
            return None
        annotation = field.field.annotation
        # A serializer in the metadata of a field makes the field `is_customised` only in a class of pydantic. In any
        # other class, which has no adapter, `of` must look for such a serializer.
        write = self.of(annotation, field.written) if layout.adapter is None else self._of(annotation)
        if field.field.argument is not None:
            return write

        # The constructor does not take this field (`argument` is None), so the codec has accepted any value in it.
        check = self._conversions.of(annotation).pack if field.field.must_arrive else _same

        def write_if_valid(value: Any) -> Any:
            try:
                check(value)
                return write(value)
            except Mismatch, TypeError, AttributeError, ValueError, StopIteration:
                return _ABSENT

        return write_if_valid


def _unvalidated(union: Annotation, value: Any) -> Any:
    """Write a default, or a value that only equals a member of its union, such as ``2.0`` for an int."""
    if type(value) not in (bool, int, float, str):
        raise TypeError(f"no member of its union is {type(value).__name__}")
    # The `type` of a union is its whole annotation. If a secret occurs anywhere in it, the value may be that secret.
    return MASK if any(map(is_secret, parts(union.type))) else value


def _with_extra(write: Write, write_extra: Write, layout: Layout) -> Write:
    """Extend the writer of a class by the extra fields, which are the fields that the class does not declare."""

    def write_all(value: Any) -> Any:
        fields = write(value)
        extra = value if isinstance(value, Mapping) else value.__pydantic_extra__ or {}
        for key, inner in extra.items():
            # A TypedDict keeps its declared fields in the same dict, so skip those. Never overwrite a written key.
            if key not in layout.fields and key not in fields:
                fields[key] = write_extra(inner)
        return fields

    return write_all


def _masked(write: Write, secret: Any) -> Any:
    """Write a secret. A default may be its plain content, as in ``key: SecretStr = "text"``."""
    return write(secret) if hasattr(secret, "get_secret_value") else MASK


def _masked_bytes(secret: Any) -> str:
    return MASK if secret.get_secret_value() else ""


def _omission(field: JsonField, layout: Layout, style: Style) -> Callable[[Any], object] | None:
    """Return a function that says whether a value of a field is left out; None if no value ever is."""
    default = field.default
    if comes_from(default, "msgspec") and field.field.may_be_absent:
        return lambda value: value is default  # The default is msgspec's UNSET.
    if type(default) is object or is_sentinel(default):
        return lambda value: value is default
    if layout.omits_defaults and not layout.is_array and style is Style.FASTAPI:
        # This is msgspec's `omit_defaults`. The result of a factory is only left out if it is an empty container.
        if isinstance(default, attrs.Factory):  # type: ignore[arg-type]
            return lambda value: default.factory in (list, set, dict) and type(value) is default.factory and not value
        return lambda value: is_default(value, default)
    return field.exclude_if


def _object(
    steps: list[tuple[str, str, Write | None, Callable[[Any], object] | None]],
    layout: Layout,
    read: Callable[[Any, str, Any], Any],
    *,
    by_alias: bool,
) -> Write:
    """Return the writer of an object, which becomes a dict.

    Each step is ``(name, key in JSON, writer, is_omitted)`` for one field. If the writer is None, pydantic writes the
    field. ``read`` is a function like ``getattr``.
    """
    # pydantic writes the customised and the computed fields, all in one call. The loop below puts the customised fields
    # in their places among the others.
    for_pydantic = {name for name, _, write, _ in steps if write is None} | set(layout.computed)
    dump = dumping(layout.adapter, by_alias=by_alias) if for_pydantic else None
    defaults = {name: field.default for name, field in layout.fields.items()}

    def write_object(value: Any) -> dict[str, Any]:
        by_pydantic = {} if dump is None else dump(value, include=for_pydantic)
        fields = {}
        for name, key, write, is_omitted in steps:
            if write is None:
                inner = by_pydantic.pop(key, _ABSENT)
            else:
                inner = read(value, name, _ABSENT)
                if inner is _ABSENT or (is_omitted is not None and is_omitted(inner)):
                    continue
                if write is not _same and inner is not None:
                    inner = _written_default(write, layout.fields[name]) if inner is defaults[name] else write(inner)
            if inner is not _ABSENT:
                fields[key] = inner
        return fields | by_pydantic if by_pydantic else fields  # What is left of `by_pydantic` are computed fields.

    return write_object


def _written_default(write: Write, field: JsonField) -> Any:
    """Write a default, which no library checks, as in ``day: date = "2030-01-02"``.

    If the field's writer fails on the default, and the default is a simple value, it is written as it is.
    """
    default = field.default
    try:
        return write(default)
    except TypeError, AttributeError, ValueError, StopIteration:
        if type(default) in (str, int, float, bool):
            return MASK if any(map(is_secret, parts(field.field.annotation))) else default
        raise


def _container(described: Annotation, writers: list[Write]) -> Write:
    """Return the writer for a container, given a writer for each argument of its annotation."""
    first = writers[0] if writers else _same
    match described.form:
        case Form.TUPLE:
            return lambda value: [write(inner) for write, inner in zip(writers, value, strict=True)]
        case Form.DICT:
            second = writers[1]
            return lambda value: {first(key): second(inner) for key, inner in value.items()}
        case Form.SET:
            return lambda value: _sorted(list(map(first, value)))
        case _:
            # A list or a tuple of plain elements already is JSON data, but a deque must still become a list.
            is_plain = first is _same and described.type is not collections.deque
            return _same if is_plain else lambda value: list(map(first, value))


def _sorted(elements: list[Any]) -> list[Any]:
    """Sort elements if they are ordered, so that equal sets have equal JSON in every process."""
    with contextlib.suppress(TypeError):
        elements.sort()
    return elements
