"""Lets the Python codec and the native codec share the work on one message.

The native codec is written in Rust and is much faster. But it must not run code of the application, so it *declines*
to create objects that have such code; see ``planner.py``. Without this file, one validator would leave a whole message
to the Python codec. Take this class::

    @attrs.define
    class Order:
        customer: str = attrs.field(validator=is_known)
        lines: list[Line]  # thousands of plain objects

Here, the native codec reads all fields of the ``Order``, and the Python codec only creates the object from them, which
runs the validator. Some other values, such as buffers and registered types, need the Python codec in both directions. A
part around or inside them that the native codec can convert alone is called a *piece*.

The Python codec *packs* a value into plain lists, dicts and scalars (*packed data*), and *unpacks* such data. The
library cbor2 converts packed data to bytes and back. The native codec follows a *plan*, which describes an annotation.
In packed data, a wrapper takes the place of each piece, and another holds the fields of an object::

    sending a tuple[bytearray, list[Line]]      [b"...", Encoded(b"...")]
    receiving that tuple                        [b"...", Decoded([Line(...), ...])]
    receiving an Order                          {_FIELDS: {"customer": "Ada", "lines": [Line(...), ...]}}

The rules of this file:

* The Python codec converts everything outside the pieces, and runs all code of the application, in its usual order and
  with its usual errors.
* When sending, the native codec may still decline a piece. The Python codec then packs that piece and goes on. Nothing
  starts again, so no code runs twice.
* When receiving, the native codec reads the whole message first, and finishes the pieces. If it declines, no code has
  run yet, and the Python codec reads the message itself.
* Only these wrappers skip the checks of the Python codec. A peer cannot forge them, because CBOR has neither a
  ``Decoded`` nor the key ``_FIELDS``.
* The key of a dict is never a piece, because the Python codec must compare the keys as they are sent. A member of a
  union is not a piece either, unless it is sent with a *tag* (its name): the Python codec chooses the member by the
  type of the packed value.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any, Literal, cast

import msgspec

from rpcnet._core.codec import plans
from rpcnet._types.annotations import describe, extra_of, fields_of
from rpcnet._types.fields import UNSET_KEY, Field
from rpcnet._types.forms import Form
from rpcnet._types.levels import Annotation
from rpcnet._types.models import model_of
from rpcnet._types.pydantic_kinds import is_root_model

from .array_plans import read_packed
from .bulky import BULKY_PART_BYTES
from .cbor import Encoded
from .classes import refusal
from .conversion import Conversions
from .copies import Copier
from .planner import Planner, copying_plan, in_sent_order, union_plan
from .plans import Plan
from .rebuilding import Rebuilder
from .scalars import Conversion, Mismatch, Pack, Unpack

PIECES_BYTES = BULKY_PART_BYTES
"""A message gets no more pieces once they take this many bytes.

Each piece is a copy in memory, which is wasted if the message turns out to be too large.
"""
_DECLINED_BYTES = PIECES_BYTES // 16
"""How much a declined piece counts towards ``PIECES_BYTES``, so that a message has at most 16 useless attempts."""
_SCALARS = (Form.PLAIN, Form.LEAF, Form.ENUM, Form.LITERAL, Form.BUFFER)
"""These forms are not sent as pieces, because packing them takes less time than a call of the native codec."""

_FIELDS = object()
"""The only key of the dict in which the native codec passes on the fields of an object.

The wrapper is a dict because a union chooses its member by the type of the packed value.
"""


class Decoded:
    """A piece of a message that the native codec has converted completely."""

    __slots__ = ("value",)

    def __init__(self, value: object) -> None:
        self.value = value


class SplitConversions(Conversions):
    """Conversions of the Python codec that leave the pieces to the native codec.

    Args:
        whole: the conversions that do all the work in Python.
        planner: plans the pieces.
        encoder: takes a plan, and returns the method ``encode_piece`` of its codec.
        copier: takes a plan, and returns the native copier.
    """

    def __init__(
        self,
        whole: Conversions,
        planner: Planner,
        encoder: Callable[[Plan], Callable[[object], Any]],
        copier: Callable[[plans.Copying], Copier],
    ) -> None:
        super().__init__(whole.max_depth)
        self.sizer = whole.sizer  # Both pack parts of one message, so they share the counts of its size.
        self.peer_has_classes = whole.peer_has_classes
        self._whole = whole
        self._planner = planner
        self._encoder = encoder
        self._native_copier = copier

    def of_each(self, annotations: list[Any]) -> list[Conversion]:
        """Return the conversions of some annotations.

        To notice that a validator has changed an object, the conversion of a class copies and compares its fields; see
        ``copies.py``. These conversions use the native copier for that.
        """
        # The base class hands `_copier` to the conversion of each class, so it must be set before these are created.
        self._copier = self._native_copier(copying_plan(annotations))
        return list(map(self.of, annotations))

    def hashable(self, annotation: Any) -> Conversion:
        """Return the conversion of keys or of the elements of a set. The sender packs them in Python, to compare them.

        Unpacking stays as it is, because the elements of a set may arrive as pieces.
        """
        return msgspec.structs.replace(super().hashable(annotation), pack=self._whole.hashable(annotation).pack)

    def _make(self, described: Annotation) -> Conversion:
        """Create the usual conversion. If the values can be pieces, let its functions write and accept wrappers."""
        conversion = super()._make(described)
        if described.form is Form.CLASS and not is_root_model(described.type):
            conversion = msgspec.structs.replace(conversion, unpack=self._from_fields(described))
        plan = self._planner.without_constraints(described)

        # Sending. A scalar is not worth a piece. A union is left to its members, each of which comes here by itself.
        has_form_of_piece = described.form not in (*_SCALARS, Form.UNION)
        # `may_not_encode` rules out a plan with a part that the native codec does not support. It also rules out
        # arrays, because inside a piece their elements would not count towards the size limit in cbor.py.
        if has_form_of_piece and not self._planner.may_not_encode(plan):
            # The native codec may still decline an unusual value. `_whole` then packs that value entirely in Python,
            # without trying the smaller pieces inside it.
            conversion = msgspec.structs.replace(
                conversion, pack=self._or_encoded(self._whole.without_constraints(described).pack, plan)
            )

        # Receiving. `SplitPlanner` creates a `Decoded` under this same condition, so each is unwrapped here.
        return (
            msgspec.structs.replace(conversion, unpack=_or_decoded(conversion.unpack))
            if _is_decoded(plan, self._planner)
            else conversion
        )

    def _from_fields(self, described: Annotation) -> Unpack:
        """Return a function that creates an object from the fields that the native codec has read.

        It runs the code of the class, after unpacking those fields that have code themselves. The function never gets
        ordinary packed data: a message that the native codec declines is unpacked by the conversions in ``_whole``.
        """
        cls = described.type
        fields = fields_of(described)
        make = Rebuilder(cls, model_of(cls, fields), self._copier).make
        unfinished = [
            (name, self.of(field.annotation).unpack)
            for name, field in fields.items()
            if _finished_plan(field.annotation, self._planner) is None
        ]

        def unpack_fields(value: Any, _: Any) -> Any:
            values = value[_FIELDS]
            for name, unpack_field in unfinished:
                if name in values:
                    try:
                        values[name] = unpack_field(values[name], None)
                    except Mismatch as mismatch:
                        raise mismatch.inside(f".{name}") from None
            try:
                return make(values)
            except Exception as error:  # noqa: BLE001 - code of the application
                raise refusal(cls, error) from None

        return unpack_fields

    def _or_encoded(self, pack: Pack, plan: Plan) -> Pack:
        """Return a function that lets the native codec encode a value, and falls back to ``pack``."""
        sizer = self.sizer  # counts the values of a message, since too many would block the event loop
        tally = sizer.tally  # how many values this thread has packed for its message
        encoded_bytes = sizer.encoded_bytes  # how many bytes the pieces of that message take
        # The codec is created on first use, because a piece inside another piece rarely needs its own.
        encoder = functools.cache(lambda: self._encoder(plan))

        def pack_piece(value: Any) -> Any:
            if encoded_bytes.count < PIECES_BYTES:
                piece = encoder()(value)  # its bytes and the number of its elements; NotImplemented if declined
                # With more than `max_count` values, drop the piece: `pack` then raises `Bulky`, as it does without one.
                if piece is not NotImplemented and tally.count + piece[1] <= sizer.max_count:
                    data, elements = piece
                    tally.count += elements
                    encoded_bytes.count += len(data)
                    return Encoded(data)
                encoded_bytes.count += _DECLINED_BYTES
            return pack(value)

        return pack_piece


def _or_decoded(unpack: Unpack) -> Unpack:
    """Return a function that unwraps a ``Decoded``, and calls ``unpack`` for any other value.

    Every ``Unpack`` function takes a second argument, and ignores it.
    """
    return lambda value, _: value.value if type(value) is Decoded else unpack(value, None)


def _is_decoded(plan: Plan, planner: Planner) -> bool:
    """Return whether the values of a plan arrive as ``Decoded``.

    They do if they need a conversion, which plain scalars and their unions do not, and the native codec can do it.
    """
    members = [member.plan for member in plan.members] if isinstance(plan, plans.Union) else [plan]
    return not all(isinstance(member, plans.Plain) for member in members) and not planner.cannot_decode(plan)


def _finished_plan(annotation: Any, planner: Planner) -> Plan | None:
    """Return the plan with which the native codec finishes a field alone; None if Python has to unpack the field."""
    plan = planner.of(annotation)
    return None if planner.cannot_decode(plan) else plan


class SplitPlanner:
    """Creates the plans with which the native codec reads a message into packed data with pieces.

    The plan for an annotation is of one of two kinds:

    * A piece has the usual plan from ``planner``, which finishes the value. The value is then wrapped in ``Decoded``.
    * Anything else has a plan from ``_packed``, which does the job of cbor2. It only accepts data for which cbor2 would
      give the same result. For the ``Order`` above, it returns the fields, which the Python codec then uses.

    Args:
        planner: plans the pieces.
    """

    def __init__(self, planner: Planner) -> None:
        self._planner = planner
        self._made: dict[Annotation, Plan] = {}
        """The plans that read packed data, by their annotation."""

    def of(self, annotation: Any, *, may_be_piece: bool = True) -> Plan:
        """Return the plan for an annotation. The Python codec checks its outermost constraints."""
        described = describe(annotation)
        if may_be_piece and _is_decoded(plan := self._planner.without_constraints(described), self._planner):
            return plans.Checked(plan, Decoded)  # `Checked` replaces the value with the result of a function.
        # These classes are sent as another type, so they have the plan of that type.
        if described.form is Form.CUSTOM or (described.form is Form.CLASS and is_root_model(described.type)):
            return self.of(_root(described), may_be_piece=may_be_piece)
        if described not in self._made:
            # A class or an alias that contains itself finds this stand-in while its plan is being made.
            forward = plans.Forward()
            self._made[described] = forward
            forward.target = self._packed(described)
            self._made[described] = forward.target
        return self._made[described]

    def _packed(self, described: Annotation) -> Plan:
        """Return the plan that reads one level as packed data, and the levels inside it as pieces if possible."""
        arguments = described.arguments
        match described.form:
            case Form.ARRAY:
                # The usual plan for the array, except that it returns packed data instead of the finished array.
                return msgspec.structs.replace(
                    cast(plans.Array, self._planner.without_constraints(described)), read=read_packed
                )
            case Form.LIST | Form.RUN:  # RUN is tuple[T, ...].
                return _list(self.of(arguments[0]))
            case Form.SET:  # As the element of a set, `Any` only allows scalars.
                return _list(plans.AnyScalar() if describe(arguments[0]).form is Form.ANY else self.of(arguments[0]))
            case Form.TUPLE:
                # The plan for arguments gives a list of fixed length, which is what a packed tuple is.
                return plans.Arguments([self.of(argument) for argument in arguments], len(arguments))
            case Form.DICT:
                # Like cbor.py, accept keys other than text and bytes only if the annotation asks for them.
                key_type = describe(arguments[0]).type
                key_plan = plans.Plain(key_type) if key_type in (str, bytes) else plans.AnyScalar()
                return plans.Dict(key_plan, self.of(arguments[1]))
            case Form.UNION:
                return self._union(described)
            case Form.CLASS:
                return self._class(described)
        return plans.AnyScalar()

    def _union(self, described: Annotation) -> Plan:
        """Return the plan that reads a union as packed data. Only a member with a tag may be a piece."""

        def plan(member: Any, tag: str | None) -> Plan:
            if tag is None:
                return self.of(member, may_be_piece=False)
            # The native codec removes the tag, but the Python codec expects it.
            return plans.Checked(self.of(member), lambda value: [tag, value])

        return union_plan(described, plan)

    def _class(self, described: Annotation) -> Plan:
        """Return a plan that reads the fields of an object into a dict, and finishes those that need no code."""
        fields = fields_of(described)
        planned = [self._field(field) for field in in_sent_order(fields)]
        if model_of(described.type, fields).knows_unset:
            # Under UNSET_KEY, a pydantic model may list the names of its fields that were never set.
            planned.append(_field(UNSET_KEY, _list(plans.Plain(str)), is_optional=True))
        extra = extra_of(described)
        extra_plan = None if extra is None else _finished_plan(extra, self._planner)
        # No class is listed, because this plan never sends. `Items` stores the fields in a dict instead of an object.
        return plans.Checked(plans.Class((), planned, plans.Items(), extra_plan), lambda values: {_FIELDS: values})

    def _field(self, field: Field) -> plans.Field:
        plan = _finished_plan(field.annotation, self._planner) or self.of(field.annotation)
        return _field(field.name, plan, is_optional=field.is_optional)


def _root(described: Annotation) -> Any:
    """Return the annotation that a registered class or a pydantic ``RootModel`` is sent as."""
    return described.arguments[0] if described.form is Form.CUSTOM else fields_of(described)["root"].annotation


def _list(element: Plan) -> Plan:
    return plans.List(element, takes_list=True, takes_tuple=False)


def _field(name: str, plan: Plan, *, is_optional: bool) -> plans.Field:
    """Return the plan of a field. If the message lacks an optional field, it is left out of the dict."""
    if_missing: Literal["leave out", "decline"] = "leave out" if is_optional else "decline"
    return plans.Field(name, plan, None, is_optional, may_be_absent=is_optional, if_missing=if_missing)
