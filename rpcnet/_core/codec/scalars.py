"""The conversions of single values: builtins, dates, buffers, arrays, enums, literals, and ``Any``.

A :class:`Conversion` *packs* a value into the plain data that CBOR can write, and *unpacks* such data into a value.
Both directions check the value, and raise :class:`Mismatch`. ``conversion.py`` combines the conversions from this file
into conversions of containers and unions.

The rules of this file:

* Values are not coerced, except that an int is accepted as a float, as in the type system. The numbers and bools of
  numpy are sent as the equal builtins.
* Nothing is lost. Where the annotation is ``str``, an object of a subclass of ``str`` is sent as a plain ``str``, and
  likewise for the other builtins. Such an object is rejected if it has attributes of its own, because they would not
  arrive. Members of enums are exempt, so an ``IntEnum`` can be passed for an ``int``.
* An error message names the type that arrived, but not the value, which may be secret. The exception is a value that
  should have been one of a list of names, such as the members of an enum.

What is sent:

* Dates, times, durations, Decimals, and the classes in ``text_types.py`` are sent as text, UUIDs as 16 bytes, and enums
  as their values. The text of a datetime with a named time zone is a ``ZonedText``, a ``str`` that also has the zone.
* Buffers (``bytearray`` and ``memoryview``) are sent as bytes. If a method's annotations have buffers, long strings of
  bytes arrive here as a ``memoryview`` of the message, and are only copied where the annotation demands ``bytes``.
* Arrays are sent as a ``TypedArray``, which has their element type, shape and memory; see ``_types/arrays.py``.

A ``pack`` function takes the value. An ``unpack`` function takes the packed value and a second argument, which remains
from the time when these functions were hooks of cattrs. Every conversion ignores it, and callers pass None.
"""

from __future__ import annotations

import copy
import datetime as dt
import decimal
import enum
import functools
import operator
import uuid
from collections.abc import Callable
from typing import Any, cast

import msgspec

from rpcnet._types.arrays import (
    EncodedArray,
    TypedArray,
    data_advice,
    is_array,
    make_array,
    make_or_keep_array,
    pack_array,
    python_number,
)
from rpcnet._types.constraints import Constraint
from rpcnet._types.custom_types import is_message_type
from rpcnet._types.fields import UNSET_KEY
from rpcnet._types.flags import bound_combinations
from rpcnet._types.frozen_dicts import FrozenDict
from rpcnet._types.levels import PLAIN_TYPES, Annotation, sent_literal, show
from rpcnet._types.models import explain
from rpcnet._types.text_types import TextType, text_type
from rpcnet._types.time_zones import read_zoned
from rpcnet._util.late_regex import compile_later

from .bulky import Bulky, paced
from .cbor import MessageSizer
from .durations import duration_text, read_duration
from .typed_arrays import LONG_STRING, LongBuffer
from .zones import ZonedText, datetime_text

Pack = Callable[[Any], Any]
Unpack = Callable[[Any, Any], Any]

NONE = type(None)


class Mismatch(Exception):
    """A value does not match its annotation; ``path`` is its position in the converted object."""

    def __init__(self, problem: str, path: str = "") -> None:
        super().__init__(problem, path)
        self.problem = problem
        self.path = path

    @classmethod
    def of(cls, expected: str, value: object) -> Mismatch:
        """Describe the expected type and the type of the value, but never the value itself."""
        if value is None:
            return cls(f"expected {expected}, got None")
        kind = str if type(value) is ZonedText else type(value)
        got = kind.__name__
        if kind.__module__ != "builtins" and got in _WORD.findall(expected):
            got = _full_name(kind)  # Otherwise the message would be "expected Job, got Job".
        return cls(f"expected {expected}, got {got}{_advice(expected, value)}")

    @classmethod
    def of_class(cls, expected: type, value: object) -> Mismatch:
        """Describe a value that is not of exactly the expected class. Classes with one name get their modules."""
        kind = type(value)
        if issubclass(kind, expected):
            names = f"{expected.__name__}, got its subclass {kind.__name__}"
            return cls(f"expected {names}, whose own fields would be lost; to send both, annotate a union of them")
        if kind.__name__ != expected.__name__:
            return cls.of(expected.__name__, value)
        wanted = _full_name(expected)
        got = _full_name(kind)
        reason = ", from a second import of its module" if wanted == got else ""
        return cls(f"expected {wanted}, got {got}{reason}")

    def inside(self, step: str) -> Mismatch:
        """Put the step of an enclosing level, such as ``[3]`` or ``.name``, before the path. Return the exception."""
        self.path = step + self.path
        return self


_WORD = compile_later(r"\w+")


def _full_name(kind: type) -> str:
    return f"{kind.__module__}.{kind.__qualname__}"


def _advice(expected: str, value: object) -> str:
    """Return a suffix for an error message, beginning with "; ", that says how to convert the value; or else "".

    There is advice for buffers, protobuf messages, and the numbers and arrays of other libraries, such as NumPy.
    """
    if expected in ("bytes", "bytearray", "memoryview"):
        return f"; pass {expected}(value)" if _is_buffer(value) else _message_advice(type(value))
    kind = type(value)
    if advice := _message_advice(kind) or data_advice(kind):
        return advice
    if kind.__module__ != "builtins" and kind is not ZonedText:
        for name, method in (("int", "__index__"), ("float", "__float__"), ("bool", "__bool__")):
            if expected == name and hasattr(kind, method):
                return f"; pass {name}(value)"
        if hasattr(kind, "tolist"):
            return "; pass value.tolist()"
    return ""


def _message_advice(kind: type) -> str:
    """Return advice for a protobuf message in the wrong place; empty for other classes."""
    return "; a protobuf message needs its class in the annotation" if is_message_type(kind) else ""


def _is_buffer(value: Any) -> bool:
    try:
        memoryview(value)
    except TypeError, ValueError, BufferError:  # ValueError for arrays of dates
        return False
    return True


def without_state(kind: type, value: Any) -> Any:
    """Check that an instance of a builtin's subclass can be sent as that builtin, and return it.

    Raises:
        Mismatch: the value has attributes of its own, which would be lost.
    """
    # The default `__getstate__` returns the attributes of an object, or None if it has none. Every member of an enum
    # has attributes, such as its name, so enums are exempt.
    if type(value) is not kind and not isinstance(value, enum.Enum) and value.__getstate__():
        raise Mismatch(f"expected {kind.__name__}, got {type(value).__name__}, whose own attributes would be lost")
    return value


class Conversion(msgspec.Struct, frozen=True):
    """Converts the values of one annotation."""

    exact: frozenset[type]
    """Values of exactly these types are sent unchanged, so no function needs to be called for them."""
    pack: Pack
    """Converts a value to plain data, or raises Mismatch."""
    unpack: Unpack
    """Converts plain data to a value, or raises Mismatch."""


def _plain(kind: type) -> Conversion:
    """Return the conversion of a builtin that CBOR writes as it is."""
    name = "None" if kind is NONE else kind.__name__

    def pack(value: Any) -> Any:
        if isinstance(value, kind):
            return without_state(kind, value)
        value = python_number(value)
        if type(value) is kind:
            return value
        raise Mismatch.of(name, value)

    def unpack(value: Any, _: Any) -> Any:
        if type(value) is kind:
            return value
        if kind is str and type(value) is ZonedText:  # The sender has a datetime where the receiver wants text.
            return str(value)
        raise Mismatch.of(name, value)

    return Conversion(frozenset({kind}), pack, unpack)


def _int() -> Conversion:
    """Return the conversion of ``int``. It rejects a bool, although ``bool`` is a subclass of ``int``."""

    def pack(value: Any) -> Any:
        value = python_number(value)
        if isinstance(value, int) and not isinstance(value, bool):
            return without_state(int, value)
        raise Mismatch.of("int", value)

    return Conversion(frozenset({int}), pack, _plain(int).unpack)


def _float() -> Conversion:
    """Return the conversion of ``float``, which also accepts an int. One function both packs and unpacks."""

    def convert(value: Any, _: Any = None) -> Any:
        if isinstance(value, float):
            return without_state(float, value)
        value = python_number(value)
        if not isinstance(value, (int, float)) or isinstance(value, bool):
            raise Mismatch.of("float", value)
        try:
            return float(value)
        except OverflowError:
            raise Mismatch("expected float, got an int that is too large for one") from None

    return Conversion(frozenset({float}), convert, convert)


def _bytes() -> Conversion:
    """Return the conversion of ``bytes``, which also accepts buffers. The receiver always gets ``bytes``."""
    conversion = _plain(bytes)

    def pack(value: Any) -> Any:
        return _read_buffer(value) if isinstance(value, (bytearray, memoryview)) else conversion.pack(value)

    def unpack(value: Any, _: Any) -> Any:
        return bytes(value) if type(value) is memoryview else conversion.unpack(value, None)

    return msgspec.structs.replace(conversion, pack=pack, unpack=unpack)


def _read_buffer(value: bytearray | memoryview) -> bytes | LongBuffer:
    """Pack a buffer. A long buffer is not copied here: the code that sends the message decides whether it must be."""
    view = memoryview(value)
    if view.itemsize != 1:
        raise Mismatch("expected bytes, got a memoryview of larger elements; pass value.cast('B')")
    return LongBuffer(view.cast("B")) if view.nbytes > LONG_STRING and view.c_contiguous else bytes(view)


def _buffer(kind: type, make: Callable[[bytes | memoryview], Any]) -> Conversion:
    """Return the conversion of ``bytearray`` or ``memoryview``. ``make`` creates the value from what has arrived."""

    def pack(value: Any) -> Any:
        if not isinstance(value, kind):
            raise Mismatch.of(kind.__name__, value)
        return _read_buffer(without_state(kind, value))

    def unpack(value: Any, _: Any) -> Any:
        if type(value) not in (bytes, memoryview):
            raise Mismatch.of("bytes", value)
        return make(value)

    return Conversion(frozenset(), pack, unpack)


def array_conversion(described: Annotation) -> Conversion:
    """Return the conversion of an array, which checks the element type and the shape from its annotation."""
    cls = described.type
    (wanted,) = described.arguments  # the element type and the shape that the annotation demands
    name = cls.__name__

    def pack(value: Any) -> Any:
        if not isinstance(value, cls):
            advice = "; pass numpy.asarray(value)" if name == "ndarray" and value is not None else ""
            advice = data_advice(type(value)) or advice
            problem, _, _ = Mismatch.of(name, value).problem.partition(";")  # without the general advice
            raise Mismatch(problem + advice)
        try:
            packed = pack_array(value)
            wanted.check(packed.element, packed.shape)
        except ValueError as error:
            raise Mismatch(str(error)) from None
        return packed

    def unpack(value: Any, _: Any) -> Any:
        if type(value) is not TypedArray:
            raise Mismatch.of(name, value)
        try:
            wanted.check(value.element, value.shape)
            return make_array(cls, value)
        except ValueError as error:
            raise Mismatch(str(error)) from None

    return Conversion(frozenset(), pack, unpack)


def _leaf(kind: type, name: str, wire: type, pack: Pack, read: Callable[[Any], Any]) -> Conversion:
    """Return the conversion of a class whose objects are sent as one string, such as a date.

    Args:
        kind: the class.
        name: what error messages say was expected.
        wire: the type that is sent, ``str`` or ``bytes``.
        pack: returns the string for an object.
        read: returns the object for a string.
    """

    def checked_pack(value: Any) -> Any:
        # `datetime` is a subclass of `date`, so it has to be rejected explicitly.
        if not isinstance(value, kind) or (kind is dt.date and isinstance(value, dt.datetime)):
            raise Mismatch.of(kind.__name__, value)
        packed = pack(value)
        # An object of a subclass is only accepted if it is still equal after a round trip. For example, a pandas
        # Timestamp with nanoseconds is rejected, because a datetime cannot hold them.
        if type(value) is not kind and _comparable(read(packed), value) != value:
            raise Mismatch(f"expected {kind.__name__}, got {type(value).__name__}, which is more precise")
        return packed

    def unpack(value: Any, _: Any) -> Any:
        try:
            if type(value) is wire:
                return read(value)
            if type(value) is not ZonedText or wire is not str:
                raise Mismatch.of(name, value)
            # The sender had a datetime with a named zone. Only a datetime keeps the zone; other classes read the text.
            return read_zoned(value, value.zone) if kind is dt.datetime else read(str(value))
        except ValueError, ArithmeticError:
            raise Mismatch(f"expected {name}, got another {wire.__name__}") from None

    return Conversion(frozenset(), checked_pack, unpack)


def _comparable(parsed: Any, original: Any) -> Any:
    """Prepare a value that was packed and parsed again for a comparison with its original.

    A datetime gets the zone of the original. In the hour that a change of clocks repeats or skips, Python considers
    datetimes in different zones unequal even if they are the same instant.
    """
    return parsed.replace(tzinfo=original.tzinfo, fold=original.fold) if isinstance(parsed, dt.datetime) else parsed


def _time_text(value: dt.time) -> str:
    if value.tzinfo is not None and value.utcoffset() is None:
        raise Mismatch("expected time, got one whose offset depends on the date; send a datetime")
    return value.isoformat()


SCALARS: dict[type, Conversion] = {
    **{kind: _plain(kind) for kind in (NONE, bool, str)},
    int: _int(),
    float: _float(),
    bytes: _bytes(),
    bytearray: _buffer(bytearray, bytearray),
    # A memoryview of `bytes` would be read-only, so bytes that arrive are first copied into a bytearray.
    memoryview: _buffer(memoryview, lambda value: memoryview(bytearray(value) if type(value) is bytes else value)),
    dt.datetime: _leaf(dt.datetime, "datetime in ISO 8601", str, datetime_text, dt.datetime.fromisoformat),
    dt.date: _leaf(dt.date, "date in ISO 8601", str, lambda value: value.isoformat(), dt.date.fromisoformat),
    dt.time: _leaf(dt.time, "time in ISO 8601", str, _time_text, dt.time.fromisoformat),
    dt.timedelta: _leaf(dt.timedelta, "timedelta in ISO 8601", str, duration_text, read_duration),
    decimal.Decimal: _leaf(decimal.Decimal, "Decimal as text", str, str, decimal.Decimal),
    uuid.UUID: _leaf(
        uuid.UUID, "UUID as 16 bytes", bytes, lambda value: value.bytes, lambda value: uuid.UUID(bytes=value)
    ),
}
"""The conversions of builtins and other types that consist of a single value."""


def text_conversion(kind: type) -> Conversion:
    """Return the conversion of a class whose objects are sent as text."""
    text = cast(TextType, text_type(kind))
    name = kind.__name__

    def pack(value: Any) -> Any:
        if not isinstance(value, text.classes):
            raise Mismatch.of(name, value)
        try:
            packed = text.write(value)
            # As in `_leaf`, an object of a subclass is accepted if nothing is lost.
            if type(value) in text.classes or text.read(packed) == value:
                return packed
        except ValueError as error:
            if type(value) in text.classes:
                raise Mismatch(f"the {name} cannot be sent: {error}") from None
        # The value is of a subclass, and it either has changed in the round trip, or could not make the round trip.
        raise Mismatch(f"expected {name}, got {type(value).__name__}, which is more precise")

    # Only the `unpack` of `_leaf` is used. It checks the type that has arrived, calls the parser `text.read`, and turns
    # the parser's errors into `Mismatch`.
    parse = _leaf(kind, f"{name} as {'text' if text.wire is str else 'bytes'}", text.wire, pack, text.read).unpack
    # Long bytes may arrive as a memoryview, which `parse` would reject.
    return Conversion(
        frozenset(), pack, lambda value, _: parse(bytes(value) if type(value) is memoryview else value, _)
    )


def constrained(conversion: Conversion, constraint: Constraint) -> Conversion:
    """Return a conversion that also checks a constraint on the values that arrive."""

    def unpack(value: Any, _: Any) -> Any:
        unpacked = conversion.unpack(value, None)
        try:
            return constraint.apply(unpacked)
        except Exception as error:  # noqa: BLE001 - validators are user code
            place, problem = explain(error)
            raise Mismatch(problem, place) from None

    return Conversion(frozenset(), conversion.pack, unpack)


_PLAIN = frozenset(PLAIN_TYPES)
_AS_BUILTIN: dict[type, Callable[[Any], Any]] = {
    int: int.__int__,  # These are the methods of the builtins, because a subclass may override its own.
    float: float.__float__,
    str: str.__str__,
    bytes: bytes.__bytes__,
    dict: dict,
    FrozenDict: dict,
    list: list,
    tuple: tuple,
}
"""For each builtin, the function that turns an instance of a subclass into the builtin itself."""
_BUILTINS = tuple(_AS_BUILTIN)

_LONG = 5000
"""A container in plain data with more elements than this is measured before its elements are checked."""


# One recursive function, `check`, both packs and unpacks. It distinguishes four kinds of values:
#
# 1. A plain scalar is returned unchanged.
# 2. An instance of a builtin's subclass, such as an `IntEnum`, becomes that builtin, and is checked again.
# 3. Any other value that is not a container, such as an array or a buffer, is converted or rejected by `_other`.
# 4. A list, tuple or dict is checked element by element.
#
# The sender adds the elements of each container to `tally`, the count of values in the whole message. `_large_plain`
# has three cases, and is only called if one of them applies, which saves a call:
#
# * The message has too many values for the event loop, so packing must start again in a thread.
# * This code runs in that thread (`is_for_bulky`), and must copy the container.
# * The container is so long that it may exceed the size limit.
def any_conversion(max_depth: int, sizer: MessageSizer, *, is_forwarded: bool) -> Conversion:
    """Return the conversion of ``Any``, which accepts plain data and arrays.

    Args:
        max_depth: how deep containers may nest.
        sizer: counts the values of the message that is being packed, and checks its size; see :func:`_large_plain`.
        is_forwarded: whether the value is only passed on to a worker process. Its arrays then stay encoded if this
            process has not imported numpy. Otherwise they become ndarrays.
    """
    convert_other = functools.partial(
        _other, make_or_keep_array if is_forwarded else functools.partial(make_array, None)
    )

    def check(value: Any, levels_left: int, *, is_sent: bool) -> Any:
        """Pack a value if ``is_sent`` is true, and otherwise unpack it."""
        kind = type(value)
        if kind in PLAIN_TYPES:
            return value
        if kind not in (list, tuple, dict):
            is_subclass = isinstance(value, _BUILTINS)
            return (
                check(_as_builtin(value), levels_left, is_sent=is_sent)
                if is_subclass
                else convert_other(value, is_sent=is_sent)
            )
        if levels_left == 0:
            raise Mismatch(f"nests deeper than {max_depth} levels, the limit of max_depth")

        if is_sent:
            sizer.tally.count += len(value)
            if sizer.tally.count > sizer.max_count or sizer.is_for_bulky or len(value) > _LONG:
                value = _large_plain(value, sizer)
        # If any key is not a plain scalar, convert the keys. `paced` yields the keys of a long dict, and lets other
        # threads run meanwhile.
        if kind is dict and not _PLAIN.issuperset(map(type, value if len(value) <= _LONG else paced(value))):
            value = _with_plain_keys(value)
        # If the sender had a pydantic model, the dict may have an extra key, which lists the model's unset fields.
        if not is_sent and kind is dict and UNSET_KEY in value:
            drop_unset_key(value)

        # Check the elements. Most are returned as they are. If one has to be replaced, the sender first copies the
        # container, which belongs to the application. The receiver's container is new, and is modified in place.
        result = value
        for step, inner in value.items() if kind is dict else enumerate(value):
            if type(inner) not in PLAIN_TYPES:
                try:
                    checked = check(inner, levels_left - 1, is_sent=is_sent)
                except Mismatch as mismatch:
                    raise mismatch.inside(f"[{step!r:.40}]") from None
                if checked is not inner:  # an array, a buffer or a subclass of a builtin
                    if is_sent and result is value:
                        result = dict(value) if kind is dict else list(value)
                    result[step] = checked
        return result

    return Conversion(
        _PLAIN,
        lambda value: check(value, max_depth, is_sent=True),
        lambda value, _: check(value, max_depth, is_sent=False),
    )


def _large_plain(value: Any, sizer: MessageSizer) -> Any:
    """Apply the limits on packing to a container inside ``Any``, and return the container to send.

    A *bulky* message has so many values that packing it would block the event loop. Packing begins in the event loop,
    gives up after ``sizer.max_count`` values, and starts again in a thread; see ``bulky.py``.

    Raises:
        Bulky: the message has to be packed in a thread.
        TooLarge: this container alone exceeds the size limit of a message.
    """
    if sizer.tally.count > sizer.max_count:
        raise Bulky  # Packing is taking too long for the event loop, and will start again in a thread.
    if sizer.is_for_bulky:  # This code is running in that thread.
        value = copy.copy(value)  # Tasks in the event loop may change the original meanwhile.
    if len(value) > _LONG:
        sizer.check_plain(value)
    return value


def drop_unset_key(fields: dict[Any, Any]) -> None:
    """Remove ``UNSET_KEY`` from a dict that the sender has made from a pydantic model.

    The sender may have a model where the receiver expects a plain dict. A model remembers which of its fields were set.
    If the field ``id`` only got its value from a default factory, the model arrives as
    ``{"id": 7, UNSET_KEY: ["id"]}``, and the receiver should get ``{"id": 7}``.

    If the value under ``UNSET_KEY`` is not a list of the dict's own keys, it is data of the application, and stays.
    """
    names = fields[UNSET_KEY]
    if type(names) is list and names and all(type(name) is str and name in fields for name in names):
        del fields[UNSET_KEY]


def _other(make: Callable[[TypedArray], Any], value: Any, *, is_sent: bool) -> Any:
    """Pack or unpack a value inside ``Any`` that is neither a plain scalar nor a container.

    ``make`` creates an array that has arrived. The cases are:

    * Received: a ``memoryview``, which is a long string of bytes inside the message, becomes ``bytes``. A
      ``TypedArray`` becomes an array.
    * Sent: a ``bytearray`` or ``memoryview`` of the application is packed as bytes. A number of numpy becomes a Python
      number. An array is returned unchanged, because ``cbor.py`` encodes it when the message is written.

    Of these types, only ``memoryview`` occurs in both directions, so only its case tests ``is_sent``.
    """
    if type(value) is memoryview and not is_sent:
        return bytes(value)
    if type(value) is TypedArray:
        try:
            return make(value)
        except ValueError as error:
            raise Mismatch(str(error)) from None
    if type(value) in (bytearray, memoryview):
        return _read_buffer(value)
    if not is_array(value) and type(value) is not EncodedArray:
        return _scalar(value, None, "plain data")  # This converts a number of numpy, and rejects unknown classes.
    return value  # An array, or the `EncodedArray` that stands in for an array on a node without numpy.


def _as_builtin(value: Any) -> Any:
    """Return the builtin that an instance of its subclass is sent as."""
    kind = next(kind for kind in _BUILTINS if isinstance(value, kind))
    return _AS_BUILTIN[kind](without_state(kind, value))


def _scalar(value: Any, _: Any = None, expected: str = "None, bool, int, float, str or bytes") -> Any:
    """Pack or unpack a value that must be a plain scalar. ``expected`` is for the error message."""
    if type(value) in _PLAIN:
        return value
    value = python_number(value)
    if type(value) in _PLAIN:
        return value
    if isinstance(value, (int, float, str, bytes)):
        return _as_builtin(value)
    raise Mismatch.of(expected, value)


ANY_SCALAR = Conversion(_PLAIN, _scalar, _scalar)
"""The conversion of ``Any`` as the key of a dict or the element of a set."""


def _with_plain_keys(value: dict[Any, Any]) -> dict[Any, Any]:
    """Return a copy of a dict in which keys such as an IntEnum are builtins. Other keys than scalars are rejected."""
    converted = {_scalar(key, None, "a key of plain data"): inner for key, inner in value.items()}
    if len(converted) != len(value):
        raise Mismatch("expected plain data, got two keys with the same encoding")
    return converted


def is_closed_flag(cls: type[enum.Enum]) -> bool:
    """Return whether a class is an ``enum.Flag`` that rejects bits that belong to no member, as it does by default."""
    return issubclass(cls, enum.Flag) and cls._boundary_ is enum.STRICT  # type: ignore[attr-defined]


def has_unknown_bits(value: int, mask: int) -> bool:
    """Return whether a number has bits outside a mask.

    As in ``enum.Flag``, a negative number stands for its two's complement, within the width of the mask.
    """
    all_bits = (1 << mask.bit_length()) - 1
    is_in_range = ~all_bits <= value <= all_bits
    gaps = all_bits ^ mask  # For the mask 0b101, this is 0b010.
    return not is_in_range or bool(value & gaps)


def enum_conversion(cls: type[enum.Enum]) -> Conversion:
    """Return the conversion of an enum, whose members are sent as their values."""
    values = [member.value for member in cls.__members__.values()]
    wire = frozenset(map(type, values))  # the types that may arrive
    # `mask` has the bits that a flag may have. `values` is not empty, because a service cannot use an empty enum.
    mask = functools.reduce(operator.or_, values) if is_closed_flag(cls) else None
    if issubclass(cls, enum.Flag):
        bound_combinations(cls)  # A flag caches each combination of members, so a peer could fill the memory.

    def unknown(value: object) -> Mismatch:
        return Mismatch(f"{value!r:.60} is not a value of {cls.__name__}")

    def pack(value: Any) -> Any:
        if isinstance(value, cls):
            return value.value
        raise Mismatch.of_class(cls, value)

    def unpack(value: Any, _: Any) -> Any:
        if type(value) not in wire:
            raise Mismatch.of(f"a value of {cls.__name__}", value)
        if mask is not None and has_unknown_bits(value, mask):
            raise unknown(value)
        try:
            return cls(value)
        except Exception:  # noqa: BLE001 - _missing_ is user code
            raise unknown(value) from None

    return Conversion(frozenset(), pack, unpack)


def literal_conversion(described: Annotation) -> Conversion:
    """Return the conversion of a ``Literal``. A member of an enum in it is sent as its value."""
    # `sent` maps each allowed value to what is sent for it, and `read` is the reverse. The keys of both tables are
    # (type, value), because `True == 1` would otherwise make the two values one key.
    sent = {(type(value), value): sent_literal(value) for value in described.arguments}
    read = {(type(plain), plain): value for (_, value), plain in sent.items()}

    def converter(table: dict[tuple[type, Any], Any]) -> Callable[..., Any]:
        kinds = frozenset(kind for kind, _ in table)

        def convert(value: Any, _: Any = None) -> Any:
            value = value if type(value) in kinds else python_number(value)
            if type(value) in kinds and (key := (type(value), value)) in table:
                return table[key]
            raise Mismatch.of(show(described.type), value)

        return convert

    return Conversion(frozenset(), converter(sent), converter(read))
