"""Generated types and values, and the comparison of the native codec with the Python codec on them."""

from __future__ import annotations

import array
import collections
import dataclasses
import datetime as dt
import decimal
import enum
import functools
import ipaddress
import itertools
import math
import pathlib
import random
import struct
import uuid
import zoneinfo
from collections.abc import Callable, Mapping, Sequence
from typing import Annotated, Any, Literal, NamedTuple, NotRequired, Union

import attrs
import cbor2
import msgspec
import numpy as np
import numpy.typing as npt
import pydantic
from _contracts import NATIVE, Color, Film, Level, Rights, Tree, codec
from typing_extensions import TypedDict

import rpcnet
from rpcnet._types.annotations import check_annotation
from rpcnet._types.constraints import with_constraints
from rpcnet.errors import ConfigError, RpcNetError

RUNS: list[str] = []
"""The code of the generated classes adds a line here whenever it runs."""
_numbers = itertools.count()


@attrs.frozen
class Type:
    """An annotation, and how to draw its values."""

    annotation: Any
    usual: Callable[[Drawing], Any]
    is_native: bool = True
    """Whether the native codec must convert all usual values itself."""


class Text(str):
    __slots__ = ()


class Word(enum.StrEnum):
    ONE = "one"
    ALIAS = "one"


ODD_VALUES = (
    *(None, True, 0, 1, -1, 2**53 + 1, 2**64, -(2**63) - 1, 2**2000, 1.0, "red", "\ud800", Text("a"), b"a"),
    *(bytearray(b"a"), [], [None], (), (1, "a"), {}, {1: 2}, {"$rpcnet.unset": ["a"], "a": 1}, set(), frozenset([1])),
    *(Color.RED, Level.LOW, Word.ONE, dt.datetime(2020, 1, 2, tzinfo=dt.UTC), collections.OrderedDict(a=1), object()),
    *(np.zeros(2, np.float32), np.zeros(3, np.int8), np.array(["a"]), np.ma.zeros(3), array.array("d", [1.0])),
)


class Drawing(random.Random):
    """Draws values, of which a share are of any type."""

    odd_share = 0.0

    def value(self, kind: Type) -> Any:
        return self.choice(ODD_VALUES) if self.random() < self.odd_share else kind.usual(self)

    def values(self, kind: Type) -> list[Any]:
        return [self.value(kind) for _ in range(self.choice([0, 1, 2, 3]))]

    def hashables(self, kind: Type) -> list[Any]:
        return [value for value in self.values(kind) if _is_hashable(value)]


def _is_hashable(value: Any) -> bool:
    try:
        hash(value)
    except TypeError:
        return False
    return True


def among(annotation: Any, *values: Any, is_native: bool = True) -> Type:
    return Type(annotation, lambda rng: rng.choice(values), is_native)


def _noted(value: Any) -> Any:
    """Note what a validator gets. It rejects a few values, and changes the lists in a few objects."""
    RUNS.append(f"validator {exactly(value)}")
    if type(value) is int and value == 2:
        raise ValueError("two")
    if getattr(value, "optional0", None) == "":
        raise ValueError("empty")
    if type(first := getattr(value, "field0", None)) is list and len(first) == 3:
        first.pop()
    return value


class Wrapper:
    """The base class of generated registered types."""

    def __init__(self, content: Any) -> None:
        self.content = content


def _registered(inner: Type) -> Type:
    def encode(value: Wrapper) -> Any:
        RUNS.append(f"encode {exactly(value)}")
        return value.content

    def decode(content: Any) -> Wrapper:
        RUNS.append(f"decode {exactly(content)}")
        if type(content) is str and not content:
            raise ValueError("empty")
        return cls(content)

    cls = type(f"Drawn{next(_numbers)}", (Wrapper,), {})
    rpcnet.register_type(cls, sent_as=inner.annotation, encode=encode, decode=decode)
    return Type(cls, lambda rng: cls(rng.value(inner)), is_native=False)


def _with_code(rng: Drawing, inner: Type) -> Type:
    """Return a type that the native codec cannot convert alone, around another one."""
    match rng.randrange(5):
        case 0:
            return Type(Annotated[inner.annotation, pydantic.AfterValidator(_noted)], inner.usual, is_native=False)
        case 1:
            config = pydantic.ConfigDict(arbitrary_types_allowed=True)
            body = {"__annotations__": {"root": inner.annotation}, "__module__": __name__, "model_config": config}
            cls: Any = type(f"Drawn{next(_numbers)}", (pydantic.RootModel,), body)
            return Type(cls, lambda rng: cls(rng.value(inner)), is_native=False)
        case 2:
            annotation = collections.deque[inner.annotation]
            return Type(annotation, lambda rng: collections.deque(rng.values(inner)), is_native=False)
    return _registered(inner)


def _fresh() -> int:
    RUNS.append("factory")
    return 7


def _plain_data(rng: Drawing, depth: int = 2) -> Any:
    inner = Type(Any, functools.partial(_plain_data, depth=depth - 1))
    match rng.randrange(5) if depth else 4:
        case 0:
            return rng.choice([list, tuple])(rng.values(inner))
        case 1:
            return {key: rng.value(inner) for key in rng.hashables(ANY_SCALAR)}
    return rng.value(rng.choice([INT, FLOAT, STR, ANY_SCALAR]))


def _tree(rng: Drawing) -> Tree:
    return Tree(rng.value(STR), [_tree(rng) for _ in range(rng.choice([0, 0, 0, 2]))])


INT = among(int, 0, 1, 23, 24, 255, 256, 65535, 65536, 2**32, 2**63, 2**64 - 1, -1, -24, -25, -257, -(2**63))
FLOAT = among(float, 0.0, -0.0, 1.5, 1e300, 5e-324, math.inf, -math.inf, 3, -(2**53))
STR = among(str, "", "a", " B ", "é", "\N{SNAKE}\0", "x" * 23, "x" * 24, "y" * 256)
ANY_SCALAR = among(Any, None, True, 2, 1.5, "a", "b", b"b")
NOON = dt.datetime.fromisoformat("2024-02-29T12:00:00.000500")
EAST = dt.timezone(dt.timedelta(hours=5, minutes=30))
MATRIX = np.arange(6).reshape(2, 3)
KEYS = (
    *(INT, INT, FLOAT, STR, STR, STR),
    among(bool, True, False),
    among(bytes, b"", b"\xff", bytes(24), bytes(300)),
    among(Color, *Color),
    among(Level, *Level),
    among(Word, *Word),
    among(Rights, Rights.READ, Rights.READ | Rights.WRITE, Rights(0)),
    among(Literal["a", "long" * 9, 1000, b"c", Color.BLUE], "a", "long" * 9, 1000, b"c", Color.BLUE),
    among(
        dt.datetime, NOON, NOON.replace(tzinfo=dt.UTC), NOON.replace(year=4, microsecond=0), NOON.replace(tzinfo=EAST)
    ),
    among(dt.datetime, NOON, NOON.replace(tzinfo=zoneinfo.ZoneInfo("Europe/Berlin")), is_native=False),
    among(dt.date, NOON.date(), dt.date.max),
    among(dt.time, NOON.time(), dt.time(1, tzinfo=dt.timezone(dt.timedelta(hours=-3)))),
    among(dt.timedelta, dt.timedelta(), dt.timedelta(days=-1, microseconds=1)),
    among(decimal.Decimal, decimal.Decimal("1.50"), decimal.Decimal("-1e30")),
    among(uuid.UUID, uuid.UUID(int=0), uuid.UUID(int=2**127 + 5)),
    among(pathlib.PurePosixPath, pathlib.PurePosixPath("/a/b")),
    among(ipaddress.IPv4Address, ipaddress.IPv4Address("192.0.2.1")),
)
LEAVES = (
    *KEYS,
    among(float, math.nan),
    among(Literal[True, None, 2], True, None, 2),  # noqa: PYI061 - users write it
    among(Annotated[int, pydantic.Field(ge=0, lt=100)], 0, 99),
    among(Annotated[str, pydantic.StringConstraints(strip_whitespace=True, max_length=3)], "", "abc"),
    among(Annotated[int, msgspec.Meta(ge=0)], 0, 99),
    among(Annotated[int, pydantic.AfterValidator(_noted)], 1, 1, 1, 2, is_native=False),
    among(bytearray, bytearray(b"ab"), is_native=False),
    among(collections.deque[int], collections.deque([1]), is_native=False),
    among(npt.NDArray[np.float32], *(MATRIX.astype(np.float32)[index] for index in (0, np.s_[:, 1], np.s_[:0], ...))),
    among(np.ndarray[tuple[Literal[3]], np.dtype[np.integer]], MATRIX[0], MATRIX[1].astype(">u2")),
    among(np.ndarray, MATRIX.T, MATRIX > 2, MATRIX[0] * 1j, MATRIX.astype("M8[s]"), np.array(1.5), np.zeros(0)),
    among(array.array, array.array("f", [1.5]), array.array("B")),
    Type(Any, _plain_data),
    Type(dict[str, Any], lambda rng: {key: _plain_data(rng) for key in rng.hashables(STR)}),
    Type(Tree, _tree),
    among(Film, {"title": "a", "id": 1}, {"sequel": {"id": 2, "title": "b", "year": 3}, "title": "a", "id": 1}),
)
CLASS_KINDS = ("dataclass", "attrs", "model", "pydantic dataclass", "struct", "named tuple", "typed dict")


def _container(rng: Drawing, inner: Type, other: Type) -> Type:
    item, key = inner.annotation, rng.choice([*KEYS, ANY_SCALAR])
    hashable = rng.choice([key, Type(tuple[key.annotation, int], lambda rng: (rng.value(key), rng.value(INT)))])

    def mapping(rng: Drawing) -> dict[Any, Any]:
        return {name: rng.value(inner) for name in rng.hashables(key)}

    annotation, usual = rng.choice(
        [
            (list[item], lambda rng: rng.values(inner)),
            (Sequence[item], lambda rng: rng.choice([list, tuple])(rng.values(inner))),
            (tuple[item, ...], lambda rng: tuple(rng.values(inner))),
            (tuple[item, other.annotation], lambda rng: (rng.value(inner), rng.value(other))),
            (dict[key.annotation, item], mapping),
            (Mapping[key.annotation, item], mapping),
            (set[hashable.annotation], lambda rng: set(rng.hashables(hashable))),
            (frozenset[hashable.annotation], lambda rng: frozenset(rng.hashables(hashable))),
            (Union[item, None], lambda rng: rng.choice([None, rng.value(inner)])),  # noqa: UP007 - computed
            *[(Union[item, other.annotation], lambda rng: rng.value(rng.choice([inner, other])))] * 2,  # noqa: UP007
        ]
    )
    return Type(annotation, usual, inner.is_native and other.is_native and key.is_native)


def _define(rng: Drawing, kind: str, types: dict[str, Any], defaults: dict[str, Any], hook: Any) -> Any:
    """Return a class. A default that is callable is a factory."""
    name, options = f"Drawn{next(_numbers)}", {"kw_only": rng.random() < 0.3, "frozen": rng.random() < 0.3}

    def fields(make: Callable[..., Any], factory: str = "default_factory") -> dict[str, Any]:
        return {key: make(**{factory if callable(one) else "default": one}) for key, one in defaults.items()}

    body = {"__annotations__": types, "__module__": __name__}
    hooks = {"__post_init__": hook} if hook else {}
    match kind:
        case "typed dict":
            return TypedDict(name, {key: NotRequired[one] if key in defaults else one for key, one in types.items()})
        case "named tuple":
            made = NamedTuple(name, list(types.items()))
            made.__new__.__defaults__, made._field_defaults = tuple(defaults.values()), defaults
            return made
        case "attrs":
            body |= fields(attrs.field, "factory") | ({"__attrs_post_init__": hook} if hook else {})
            return attrs.define(type(name, (), body), **options)
        case "struct":
            return type(name, (msgspec.Struct,), body | fields(msgspec.field) | hooks, **options)
        case "dataclass":
            cls = type(name, (), body | fields(dataclasses.field) | hooks)
            return dataclasses.dataclass(cls, slots=rng.random() < 0.5, **options)
    settings = [{}, {}, {"frozen": True}, {"extra": "forbid"}, {"extra": "allow"}, {"str_to_lower": True}]
    config = pydantic.ConfigDict(arbitrary_types_allowed=True, **rng.choice(settings))
    if kind == "pydantic dataclass":
        config.pop("frozen", None)
        return pydantic.dataclasses.dataclass(type(name, (), body | fields(pydantic.Field) | hooks), config=config)
    body |= {"check": pydantic.model_validator(mode="after")(hook)} if hook else {}
    return type(name, (pydantic.BaseModel,), body | fields(pydantic.Field) | {"model_config": config})


def _class(rng: Drawing, kind: str, inner: list[Type]) -> Type:
    parts = {f"field{index}": one for index, one in enumerate(inner)}
    choices = [(INT, 5), (STR, "a"), (among(int | None, None, 1), None)]
    if kind not in ("named tuple", "typed dict"):
        choices += [(Type(list[int], lambda rng: rng.values(INT)), list), (INT, _fresh)]
    if kind == "model":
        choices += [(Type(list[int], lambda rng: rng.values(INT)), [1])]
    if kind == "struct":
        choices += [(among(int | msgspec.UnsetType, 1), msgspec.UNSET)]
    optional = {f"optional{index}": rng.choice(choices) for index in range(rng.randrange(4))}
    parts |= {name: one for name, (one, _) in optional.items()}
    hook = _noted if rng.random() < 0.25 else None
    types = {name: one.annotation for name, one in parts.items()}
    cls = _define(rng, kind, types, {name: default for name, (_, default) in optional.items()}, hook)

    def usual(rng: Drawing) -> Any:
        given = {name: rng.value(one) for name, one in parts.items() if name not in optional or rng.random() < 0.5}
        if kind == "model" and rng.odd_share:
            return cls.model_construct(**given)
        return cls(**given)

    return Type(cls, usual, hook is None and all(one.is_native for one in inner))


def _draw(rng: Drawing, depth: int) -> Type:
    if not depth or rng.random() < 0.2:
        return rng.choice(LEAVES)
    if rng.random() < 0.15:
        return _with_code(rng, _draw(rng, depth - 1))
    if rng.random() < 0.5:
        return _container(rng, _draw(rng, depth - 1), _draw(rng, depth - 1))
    return _class(rng, rng.choice(CLASS_KINDS), [_draw(rng, depth - 1) for _ in range(rng.randint(1, 3))])


def draw_type(rng: Drawing) -> Type:
    """Return a type that a service may use."""
    while True:
        try:
            found = _draw(rng, rng.choice([1, 2, 2, 3]))
            check_annotation(found.annotation, "here")
        except ConfigError, pydantic.PydanticUserError:
            continue
        checked = with_constraints(found.annotation, "here", converts=True, default=attrs.NOTHING)
        return attrs.evolve(found, annotation=checked or found.annotation)


def draw_value(rng: Drawing, kind: Type, odd_share: float = 0.0) -> Any:
    """Return a value; ``NotImplemented`` if a class has rejected its fields."""
    rng.odd_share = odd_share
    try:
        return rng.value(kind)
    except ValueError, TypeError:
        return NotImplemented


def exactly(value: Any) -> Any:
    """Return everything that can be seen of a value, in a form that can be compared."""
    kind = type(value)
    if isinstance(value, pydantic.BaseModel):
        state = (vars(value), value.model_fields_set, value.__pydantic_extra__, value.__pydantic_private__)
        return kind, exactly(state)
    if isinstance(value, Wrapper):
        return kind, exactly(value.content)
    if isinstance(value, np.ndarray):
        flags = (value.flags.writeable, value.flags.aligned, value.flags.f_contiguous)
        return kind, value.dtype.str, value.shape, value.tobytes(), flags
    if isinstance(value, msgspec.Struct):
        return kind, exactly(msgspec.structs.astuple(value))
    if attrs.has(kind):
        return kind, exactly(attrs.astuple(value, recurse=False))
    if dataclasses.is_dataclass(kind):
        return kind, [exactly(getattr(value, field.name)) for field in dataclasses.fields(kind)]
    if isinstance(value, dict):
        return kind, [exactly(item) for item in value.items()]
    if isinstance(value, (list, tuple, set, frozenset, collections.deque)):
        found = [exactly(inner) for inner in value]
        return kind, sorted(found, key=repr) if isinstance(value, (set, frozenset)) else found
    return kind, repr(value)


def _outcome(function: Callable[..., Any], *arguments: Any) -> tuple[Any, Any, list[str]]:
    """Return the result or None, what must agree about it or about the error, and the code that has run."""
    RUNS.clear()
    try:
        result = function(*arguments)
    except (RpcNetError, TypeError) as error:
        return None, (type(error), str(error), getattr(error, "never_ran", None)), RUNS.copy()
    return result, exactly(result), RUNS.copy()


class Pair:
    """Both codecs for a method that takes, streams and returns one type. Its methods assert that they agree."""

    def __init__(self, annotation: Any, **limits: int) -> None:
        self.annotation = annotation
        self.python, self.native = (
            codec(annotation, result=annotation, requests=annotation, engine=engine, **limits)
            for engine in (None, NATIVE)
        )

    def compare(self, method: str, *arguments: Any) -> Any:
        """Return the result of a method of the codecs; None if both raise the same error."""
        result, *expected = _outcome(getattr(self.python, method), *arguments)
        _, *found = _outcome(getattr(self.native, method), *arguments)
        assert found == expected, (self.annotation, method, arguments, found, expected)
        return result

    def encode(self, value: Any) -> bytes | None:
        self.compare("encode_arguments", (value,), {})
        self.compare("encode_request", value)
        return self.compare("encode_result", value)

    def decode(self, body: bytes) -> Any:
        self.compare("decode_arguments", b"\x81" + body)
        self.compare("decode_request", body)
        return self.compare("decode_result", body)

    def encodes_natively(self, value: Any) -> bool:
        return self.native.result._native.writer.encode(value, True) is not NotImplemented

    def decodes_natively(self, body: bytes) -> bool:
        return self.native.result._native.writer.decode(body) is not NotImplemented

    def reads_pieces(self, body: bytes) -> bool:
        """Return whether the native codec reads a message, with or without the help of the Python codec."""
        return self.native.result._native.reader.decode(body) is not NotImplemented

    def packs_pieces(self, value: Any) -> int:
        """Return how many bytes of a value the native codec writes as pieces."""
        sizer = self.native.result._sizer
        sizer.encoded_bytes.count = 0
        self.native.encode_result(value)
        return sizer.encoded_bytes.count


_ODD_ITEMS = (
    *(b"\xf7", b"\xf9\x3c\x00", b"\xf9\x7e\x00", b"\xfa\x3f\x80\x00\x00", b"\xfb" + struct.pack(">d", -math.nan)),
    *(b"\x18\x01", b"\x78\x01a", b"\x61\xff", b"\x63\xed\xa0\x80", b"\x9f\xff", b"\xc2\x41\x01", b"\xc1\x00"),
    *(b"\x3b" + b"\xff" * 8, b"\x81" * 70 + b"\x00", b"\x98\x00", b"\xb8\x00", b"\xa1\x80\x00"),
    *(b"\xd8\x55\x44abcd", b"\xd8\x55\x43abc", b"\xd8\x28\x82\x81\x01\xd8\x40\x41a", b"\xd8\x55\x00"),
    *map(cbor2.dumps, (None, True, 0, 1, -1, 100, 2**53 + 1, 1.0, "", " a", "red", "optional0", "field0", b"", [], {})),
    *map(cbor2.dumps, ("$rpcnet.unset", ["optional0"], ["field0"], ["optional1", "optional0"], ["int", 1])),
)


def _edited(rng: random.Random, value: Any, share: float) -> bytes:
    """Encode plain data, with some items replaced, and some elements of containers dropped, repeated or moved."""
    if rng.random() < share:
        return rng.choice(_ODD_ITEMS)
    if isinstance(value, cbor2.CBORTag):
        tag = value.tag if rng.random() > 3 * share else rng.choice([2, 27, 40, 64, 68, 76, 81, 85, 87, 1040])
        return cbor2.dumps(cbor2.CBORTag(tag, None))[:-1] + _edited(rng, value.value, share)
    if not isinstance(value, (list, tuple, dict)):
        return cbor2.dumps(value)
    groups = value.items() if isinstance(value, dict) else [(inner,) for inner in value]
    found = [b"".join(_edited(rng, inner, share) for inner in group) for group in groups]
    if found and rng.random() < 3 * share:
        chosen = found.pop(rng.randrange(len(found)))
        extra = rng.choice(_ODD_ITEMS) + rng.choice(_ODD_ITEMS) * isinstance(value, dict)
        found += rng.choice([[], [], [chosen], [chosen, chosen], [chosen, extra]])
    return bytes([(0xA0 if isinstance(value, dict) else 0x80) + len(found)]) + b"".join(found)


def mutated(rng: random.Random, body: bytes) -> bytes:
    """Return a message with a few changes, either to its structure or to its bytes."""
    if rng.random() < 0.7:
        return _edited(rng, cbor2.loads(body), rng.choice([0.02, 0.1]))
    at = rng.randrange(len(body))
    new = rng.choice([b"", rng.randbytes(1), bytes([body[at] ^ 1 << rng.randrange(8)]), body[at : at + 1] * 2])
    return body[:at] + new + body[at + 1 :]


_FUZZED_TYPES = 128


@functools.cache
def _fuzzed(number: int) -> tuple[Pair, list[bytes]]:
    rng = Drawing(f"fuzzed {number}")
    kind = draw_type(rng)
    pair = Pair(kind.annotation, max_depth=rng.choice([3, 64, 64]))
    return pair, [body for _ in range(3) if (body := pair.encode(draw_value(rng, kind)))]


def fuzz_seeds(types: int = _FUZZED_TYPES) -> tuple[bytes, ...]:
    """Return valid inputs for :func:`agree_on`."""
    return tuple(bytes([number]) + body for number in range(types) for body in _fuzzed(number)[1])


def agree_on(data: bytes) -> None:
    """Decode any bytes with both codecs; the first byte selects the type."""
    if data:
        pair, _ = _fuzzed(data[0] % _FUZZED_TYPES)
        pair.compare("decode_result", data[1:])
