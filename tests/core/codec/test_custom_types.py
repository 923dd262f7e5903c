"""Classes that the application converts itself."""

from __future__ import annotations

import dataclasses
import threading
from collections.abc import AsyncIterator
from typing import Annotated, Any, Generic, TypedDict, TypeVar

import attrs
import cbor2
import numpy as np
import pydantic
import pytest
from _contracts import LIMIT, NATIVE
from numpy.typing import NDArray

import rpcnet
from rpcnet._core.codec import private_copies
from rpcnet._core.codec.bulky import Bulky
from rpcnet._core.codec.method_codec import compile_method
from rpcnet._core.codec.private_copies import copy_of_arguments
from rpcnet._core.schemas.contracts import schema_hash
from rpcnet._core.schemas.schema import describe_method
from rpcnet._types.annotations import check_annotation
from rpcnet._types.custom_types import CUSTOM_TYPES, CustomType, JsonForm
from rpcnet.services import MethodDefinition, Parameter, Shape

T = TypeVar("T")


class Wrapper:
    """Like a tensor, it has no usable ``==``."""

    def __init__(self, inner):
        self.inner = inner

    def __eq__(self, other):
        raise RuntimeError("ambiguous")

    __hash__ = object.__hash__


def registered(name, sent_as, decode=None, bases=(Wrapper,)):
    cls = type(name, bases, {})
    rpcnet.register_type(cls, sent_as=sent_as, encode=lambda value: value.inner, decode=decode or cls)
    return cls


def read_cents(cents):
    if cents < 0:
        raise ValueError("it is negative")
    return Money(cents)


Money = registered("Money", int, read_cents)
Prices = registered("Prices", list[Money])
Vector = registered("Vector", NDArray[np.float32])
Either = registered("Either", int | None)
Positive = registered("Positive", Annotated[int, pydantic.Field(gt=0)])
Broken = registered("Broken", int, lambda number: number)


class Sack(Wrapper, Generic[T]):
    pass


@dataclasses.dataclass
class Counter:
    inner: int
    lock: threading.Lock = dataclasses.field(default_factory=threading.Lock)


rpcnet.register_type(Sack, sent_as=str, encode=lambda sack: sack.inner, decode=Sack)
rpcnet.register_type(Counter, sent_as=int, encode=lambda counter: counter.inner, decode=Counter)


@attrs.define
class Doubled:
    prices: Prices
    counter: Counter

    def __attrs_post_init__(self):
        self.prices.inner += self.prices.inner
        self.counter = Counter(self.counter.inner)


class Bill(pydantic.BaseModel, arbitrary_types_allowed=True):
    total: Money

    @pydantic.field_validator("total")
    @classmethod
    def _copy(cls, total):
        return Money(total.inner)


def method_of(annotation):
    check_annotation(annotation, "here")
    return MethodDefinition("m", "S", Shape.UNARY, (Parameter("value", annotation),), annotation, idempotent=False)


def codec_of(annotation):
    return compile_method(method_of(annotation), max_depth=64, max_bytes=LIMIT, engine=NATIVE)


def sent(annotation, value):
    """Return the value as it is sent, and as it arrives."""
    codec = codec_of(annotation)
    body = codec.encode_result(value)
    return cbor2.loads(body), codec.decode_result(body)


def test_an_object_is_converted_at_any_depth():
    wire, arrived = sent(dict[str, tuple[Prices | None, ...]], {"a": (Prices([Money(5)]), None)})
    assert wire == {"a": [[5], None]}
    assert (type(arrived["a"][0]), type(arrived["a"][0].inner[0]), arrived["a"][0].inner[0].inner) == (Prices, Money, 5)
    wire, arrived = sent(dict[Money, Sack[int]], {Money(1): Sack("a")})
    assert (wire, [(type(key), type(value)) for key, value in arrived.items()]) == ({1: "a"}, [(Money, Sack)])
    assert sent(Vector, Vector(np.ones(2, np.float32)))[1].inner.tolist() == [1, 1]
    assert type(sent(Money, type("Euros", (Money,), {})(1))[1]) is Money


def test_members_of_a_union_that_are_sent_alike_get_names():
    assert [(wire, type(arrived)) for wire, arrived in (sent(Money | int, Money(1)), sent(Money | int, 1))] == [
        (["Money", 1], Money),
        (["int", 1], int),
    ]
    assert type(sent(Either | None, Either(None))[1]) is Either
    assert sent(Either | None, None) == (None, None)


def test_the_code_of_a_class_around_it_is_not_applied_twice():
    assert len(sent(Doubled, Doubled(Prices([Money(1)]), Counter(1)))[1].prices.inner) == 2
    assert sent(Bill, Bill(total=Money(3)))[1].total.inner == 3


def test_the_contract_is_that_of_the_type_that_is_sent():
    assert schema_hash(describe_method(method_of(Prices))) == schema_hash(describe_method(method_of(list[int])))


def test_a_peer_cannot_choose_the_class():
    with pytest.raises(rpcnet.InvalidArgument, match="expected plain data, got Money"):
        codec_of(Any).encode_arguments((Money(1),), {})
    assert codec_of(Any).decode_arguments(cbor2.dumps([["Money", 1]])) == [["Money", 1]]
    with pytest.raises(rpcnet.InvalidArgument, match="got 'Positive'"):
        codec_of(Money | int).decode_arguments(cbor2.dumps([["Positive", 1]]))


@pytest.mark.parametrize(
    ("annotation", "wire", "text"),
    [
        (Prices, [1, -1], r"value\[1\]: not a valid Money: it is negative"),
        (Money, "1", "value: expected int, got str"),
        (Positive, 0, "greater than 0"),
        (Broken, 1, "the decode function of Broken has returned int"),
    ],
)
def test_invalid_values_from_a_peer_are_rejected(annotation, wire, text):
    with pytest.raises(rpcnet.InvalidArgument, match=text):
        codec_of(annotation).decode_arguments(cbor2.dumps([wire]))


@pytest.mark.parametrize(
    ("value", "text"),
    [(1, "expected Money, got int"), (Money("1"), "expected int, got str"), (Money.__new__(Money), "cannot be sent")],
    ids=range(3),
)
def test_invalid_objects_are_not_sent(value, text):
    with pytest.raises(rpcnet.InvalidArgument, match=text):
        codec_of(Money).encode_arguments((value,), {})


def test_the_size_limit_applies():
    with pytest.raises(rpcnet.ResourceExhausted):
        codec_of(Vector).encode_arguments((Vector(np.ones(LIMIT, np.float32)),), {})


@pytest.mark.parametrize("key", [Prices, Counter, Either])
def test_a_key_must_be_hashable_and_sent_as_a_scalar(key):
    with pytest.raises(rpcnet.ConfigError, match="a dict's key must be a scalar"):
        method_of(dict[key, int])


@pytest.mark.parametrize(
    ("cls", "options", "text"),
    [
        (list[int], {}, "not a class"),
        (AsyncIterator, {}, "not a class"),
        (Money, {}, "registered already"),
        *[(cls, {}, "without a conversion") for cls in (int, object, Doubled, np.ndarray)],
        (Wrapper, {"decode": None}, "must be functions"),
        (Wrapper, {"sent_as": list[Wrapper]}, "sent_as: Wrapper is not supported"),
        (Wrapper, {"sent_as": AsyncIterator[int]}, "a stream must be"),
    ],
)
def test_a_wrong_registration_is_rejected(cls, options, text):
    with pytest.raises(rpcnet.ConfigError, match=text):
        rpcnet.register_type(cls, **{"sent_as": int, "encode": int, "decode": int, **options})


def test_a_notebook_cell_can_register_a_class_again_with_the_same_contract():
    cls = type("Cell", (Wrapper,), {})
    for factor in (1, 2):
        rpcnet.register_type(cls, sent_as=int, encode=lambda value, by=factor: value.inner * by, decode=cls)
        assert sent(cls, cls(3))[0] == 3 * factor
    with pytest.raises(rpcnet.ConfigError, match="registered already, with another sent_as"):
        rpcnet.register_type(cls, sent_as=str, encode=lambda value: value.inner, decode=cls)


def test_a_frame_is_named_in_its_schema_and_copied_for_a_thread(monkeypatch):
    cls = type("Frame", (Wrapper,), {})
    options = {"json": JsonForm(str, str), "copy": lambda frame: cls(frame.inner), "library_name": "some.Frame"}
    monkeypatch.setitem(CUSTOM_TYPES, cls, CustomType(int, id, cls, count_objects=lambda _: 1 << 20, **options))
    assert describe_method(method_of(cls))["result"]["format"] == "some.Frame"
    (captured,) = copy_of_arguments([frame := cls(1)])
    frame.inner = 2
    assert captured.inner == 1
    with pytest.raises(Bulky):
        codec_of(cls).encode_result(frame, may_block=False)


def test_a_frame_that_is_known_to_be_too_large_is_never_encoded(monkeypatch):
    cls, encoded = type("Frame", (Wrapper,), {}), []
    monkeypatch.setitem(CUSTOM_TYPES, cls, CustomType(int, encoded.append, cls, least_bytes=lambda _: 1 << 40))
    with pytest.raises(rpcnet.ResourceExhausted, match="result has more than"):
        codec_of(cls).encode_result(cls(1))
    frame = cls([1])
    made = private_copies._DeepCopy(id, may_block=True).of(frame)
    frame.inner.clear()
    assert (made.inner, encoded) == ([1], [])


@pytest.mark.parametrize(
    ("annotation", "value", "expected"),
    [
        (np.float64 | None, 1.5, np.float64(1.5)),
        (np.float32 | str, 3, np.float32(3)),
        (np.int64 | None, np.int8(3), np.int64(3)),
        (np.float32 | np.int64, 2**40 + 1, np.int64(2**40 + 1)),
        (np.float32 | int, 3, 3),
        (np.float32 | float, 0.1, 0.1),
    ],
)
def test_a_scalar_of_numpy_in_a_union_stands_in_for_its_builtin(annotation, value, expected):
    codec = codec_of(annotation)
    assert repr(codec.decode_result(codec.encode_result(value))) == repr(expected)


def test_a_union_reads_an_int_as_its_float_of_numpy_but_does_not_choose_between_two():
    assert repr(codec_of(np.float64 | None).decode_result(codec_of(int).encode_result(3))) == repr(np.float64(3))
    with pytest.raises(TypeError, match="got float"):
        codec_of(np.float32 | np.float64).encode_result(0.1)


@pytest.mark.parametrize(
    ("written", "sent", "value"),
    [
        (bool | np.bool_, bool, True),
        (dict[int | np.int64, str], dict[int, str], {1: "a"}),
    ],
)
def test_a_field_that_cannot_be_sent_with_its_scalars_is_sent_without_them(written, sent, value):
    def classes(annotation):
        yield dataclasses.make_dataclass("Row", [("cell", annotation)])
        yield TypedDict("Row", {"cell": annotation})
        yield pydantic.create_model("Row", cell=(annotation, ...), __config__={"arbitrary_types_allowed": True})

    for cls, plain in zip(classes(written), classes(sent), strict=True):
        assert codec_of(cls).encode_result(cls(cell=value)) == codec_of(plain).encode_result(plain(cell=value))
        assert describe_method(codec_of(cls).definition) == describe_method(codec_of(plain).definition)
