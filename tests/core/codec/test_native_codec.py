"""The native codec agrees with the Python codec on bytes, values and errors, and runs no code of the application."""

from __future__ import annotations

import collections
import dataclasses
import datetime as dt
import decimal
import enum
import gc
import sys
import threading
import uuid
from collections.abc import Callable
from typing import Annotated, Any, Generic, Literal, TypeVar

import annotated_types
import attrs
import cbor2
import msgspec
import numpy as np
import pydantic
import pytest
from _codec_pairs import RUNS, Drawing, Pair, agree_on, draw_type, draw_value, exactly, fuzz_seeds, mutated
from _contracts import NATIVE, Color, Page, Rights, Strange, Tree, codec

import rpcnet
from rpcnet._core.codec import bulky, plans
from rpcnet._core.codec import method_codec as values
from rpcnet._core.codec.bulky import BULKY_ELEMENTS, BULKY_PART_BYTES, NATIVE_BULKY_ELEMENTS, Abandoned, Bulky
from rpcnet._core.codec.method_codec import compile_method
from rpcnet._core.codec.typed_arrays import LongBody, Parts, ReceivedParts, own_body
from rpcnet.services import MethodDefinition, Parameter, Shape, definition_of

pytestmark = pytest.mark.skipif(NATIVE is None, reason="the native engine is not built")

SEEDS = [
    pytest.param(range(15), id="few"),
    pytest.param(range(15, 300), id="many", marks=[pytest.mark.slow, pytest.mark.untraced]),
]


@pytest.mark.slow
@pytest.mark.parametrize("seeds", SEEDS)
def test_both_codecs_agree_on_generated_types_values_and_mutated_messages(seeds: range) -> None:
    counts = collections.Counter[str]()
    for seed in seeds:
        rng = Drawing(seed)
        kind = draw_type(rng)
        pair = Pair(kind.annotation, max_depth=rng.choice([2, 64, 64, 64]), max_bytes=rng.choice([40, *[1 << 20] * 7]))
        for odd_share in (0, 0, 0.05, 0.3):
            value = draw_value(rng, kind, odd_share)
            body = pair.encode(value)
            counts["refused" if body is None else "native" if pair.encodes_natively(value) else "python"] += 1
            counts["pieces"] += bool(body and not pair.encodes_natively(value) and pair.packs_pieces(value))
            for message in [body, *(mutated(rng, body) for _ in range(6))] if body else []:
                pair.decode(message)
                is_native, is_split = pair.decodes_natively(message), pair.reads_pieces(message)
                counts["read natively" if is_native else "read by both" if is_split else "read in python"] += 1
    assert min(counts["native"], counts["read natively"], counts["read in python"]) > len(seeds), counts
    assert min(counts["refused"], counts["python"], counts["pieces"], counts["read by both"]) > len(seeds) // 10, counts


@pytest.mark.parametrize("seeds", SEEDS)
def test_usual_values_need_no_python_codec(seeds: range) -> None:
    declined = []
    for seed in seeds:
        rng = Drawing(seed)
        kind = draw_type(rng)
        pair, value = Pair(kind.annotation), draw_value(rng, kind)
        body = pair.encode(value)
        if kind.is_native and body and not (pair.encodes_natively(value) and pair.decodes_natively(body)):
            declined.append((seed, value))
        if body and not pair.reads_pieces(body) and not body.endswith(b"$rpcnet.zones"):
            declined.append((seed, value))
    assert len(declined) <= len(seeds) // 50, declined  # such as NaN in a model, which is not equal to itself


def python_calls(function: Callable[..., Any], *arguments: Any) -> list[str]:
    """Return the names of the functions written in Python that a call runs."""
    names: list[str] = []
    before = sys.getprofile()
    gc.disable()  # A collection could run the finalizers of other tests' objects.
    sys.setprofile(lambda frame, event, _: names.append(frame.f_code.co_name) if event == "call" else None)
    try:
        function(*arguments)
    finally:
        sys.setprofile(before)
        gc.enable()
    return names


@pytest.mark.parametrize("offset", ["Z", "+00:00", "+05:30", "-00:01", "-23:59", ""])
def test_a_datetime_with_a_fixed_offset_is_converted_without_python(offset: str) -> None:
    text = f"2030-01-02T03:04:05.000006{offset}"
    moments = [pydantic.TypeAdapter(dt.datetime).validate_python(text), dt.datetime.fromisoformat(text)]
    pair = Pair(list[dt.datetime])
    body = pair.encode(moments)
    assert pair.decode(body) == moments
    writer = pair.native.result._native.writer
    assert python_calls(writer.encode, moments, False) == python_calls(writer.decode, body) == []


@pytest.mark.parametrize("seconds", [1, -3601, 1e-6, 60.000001])
def test_an_offset_with_seconds_is_sent_in_full(seconds: float) -> None:
    moment = dt.datetime(2030, 1, 2, tzinfo=dt.timezone(dt.timedelta(seconds=seconds)))
    assert cbor2.loads(Pair(dt.datetime).encode(moment)) == moment.isoformat()


# --- code of the application


def note(value: Any = None) -> Any:
    RUNS.append("code")
    return value


@dataclasses.dataclass
class WithPostInit:
    number: int
    __post_init__ = note


@dataclasses.dataclass
class WithNew:
    number: int

    def __new__(cls, number):
        return note(super().__new__(cls))


class Noting(type):
    def __call__(cls, *args: Any, **kwargs: Any) -> Any:
        return note(super().__call__(*args, **kwargs))


@dataclasses.dataclass
class WithMetaclass(metaclass=Noting):
    number: int


@dataclasses.dataclass
class WithFinalizer:
    number: int

    def __del__(self) -> None: ...


@dataclasses.dataclass
class WithGetter:
    number: int

    def __getattribute__(self, name: str) -> Any:
        return note(super().__getattribute__(name))


@attrs.define
class WithConverter:
    number: int = attrs.field(converter=note)


class WithValidator(pydantic.BaseModel):
    number: Annotated[int, pydantic.AfterValidator(note)]


class WithPredicate(pydantic.BaseModel):
    number: Annotated[int, annotated_types.Predicate(note)]


class AroundCode(msgspec.Struct):
    number: int
    inner: WithPostInit | None = None


WITH_CODE = [WithPostInit, WithNew, WithMetaclass, WithFinalizer, WithConverter, WithValidator, WithPredicate]


@pytest.mark.parametrize("cls", [*WITH_CODE, WithGetter, AroundCode])
def test_code_of_a_class_runs_as_often_as_with_the_python_codec(cls: Any) -> None:
    pair, value = Pair(tuple[cls, int]), cls(number=1)
    for last in (2, 2**70, "invalid"):
        pair.encode((value, last))
        pair.decode(cbor2.dumps([{"number": 1}, last]))
    assert pair.decodes_natively(cbor2.dumps([{"number": 1}, 2])) is (cls is WithGetter)


@dataclasses.dataclass
class WithFactory:
    number: int = dataclasses.field(default_factory=lambda: note(1))


def test_a_factory_runs_once() -> None:
    pair = Pair(tuple[WithFactory, int])
    assert pair.decode(cbor2.dumps([{}, 2**70])) == (WithFactory(1), 2**70)
    assert RUNS == ["code"]
    assert pair.decodes_natively(cbor2.dumps([{"number": 5}, 2]))


def test_the_default_of_a_parameter_is_made_once() -> None:
    @rpcnet.service
    class Service:
        @rpcnet.rpc
        async def method(self, one: int = pydantic.Field(default_factory=lambda: note(1)), two: int = 0) -> None: ...

    native = compile_method(definition_of(Service).methods["method"], max_depth=9, max_bytes=99, engine=NATIVE)
    RUNS.clear()
    assert cbor2.loads(native.encode_arguments((), {"two": 2**70})) == [1, 2**70]
    assert RUNS == ["code"]


def test_an_enum_decides_about_unknown_values_itself() -> None:
    class Lenient(enum.Flag):
        ONE = 1

        @classmethod
        def _missing_(cls, value: object) -> Any:
            return note(cls.ONE)

    assert Pair(tuple[Lenient, int]).decode(cbor2.dumps([0, 2**70])) == (Lenient.ONE, 2**70)
    assert Pair(Strange).decode(cbor2.dumps("lost")) is None


# --- models

T = TypeVar("T")


class Box(pydantic.BaseModel, Generic[T]):
    content: T


class Settings(pydantic.BaseModel):
    name: str = pydantic.Field(alias="Name")
    level: int = 3
    color: Color = Color.RED
    tags: list[str] = pydantic.Field(default_factory=list)
    sizes: list[int] = [1]


class Limited(pydantic.BaseModel):
    count: int = pydantic.Field(ge=0)
    name: Annotated[str, pydantic.StringConstraints(to_lower=True)] = "a"


class Bounded(msgspec.Struct):
    count: Annotated[int, msgspec.Meta(ge=0)]


class Permitted(msgspec.Struct):
    rights: list[Rights]
    color: Color
    other: Rights | msgspec.UnsetType = msgspec.UNSET


class Unusable(msgspec.Struct):
    either: Page | Tree


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (Settings, Settings(Name="a")),
        (Settings, Settings(Name="a", level=3, tags=["b"], sizes=[])),
        (Limited, Limited(count=1)),
        (Bounded, Bounded(1)),
        (Permitted, Permitted([Rights.READ | Rights.WRITE], Color.RED)),
        (Box[int], Box(content=1)),
        (Box[Settings], Box[Settings](content=Settings(Name="a"))),
    ],
)
def test_models_are_converted_natively(annotation: Any, value: Any) -> None:
    pair = Pair(annotation)
    body = pair.encode(value)
    assert pair.decode(body) == value
    assert pair.encodes_natively(value)
    assert pair.decodes_natively(body)


@pytest.mark.parametrize(
    "value",
    [
        Limited.model_construct(count=-1),
        Limited.model_construct(),
        Bounded(-1),
        Unusable(Page(1)),
    ],
)
def test_a_model_that_would_not_arrive_as_it_is_is_refused(value: Any) -> None:
    assert Pair(type(value)).encode(value) is None


def test_a_peer_gets_nothing_past_the_constraints_of_a_model() -> None:
    assert Pair(Limited).decode(cbor2.dumps({"count": -1})) is None
    assert Pair(Bounded).decode(cbor2.dumps({"count": -1})) is None
    assert Pair(Limited).decode(cbor2.dumps({"count": 1, "name": "B"})).name == "b"


def test_models_share_no_mutable_state() -> None:
    native = Pair(list[Settings]).native
    one, other = native.decode_result(cbor2.dumps([{"name": "a"}] * 2))
    one.sizes.append(2)
    assert other.sizes == Settings(Name="a").sizes == [1]
    one, other = native.decode_result(cbor2.dumps([{"name": "a", "tags": [], "sizes": []}] * 2))
    one.level = 1
    assert other.model_fields_set == {"name", "tags", "sizes"}


def test_a_root_model_is_left_to_the_python_codec() -> None:
    root = pydantic.RootModel[list[int]]
    assert Pair(root).encode(root([1])) == b"\x81\x01"


def test_a_field_that_the_constructor_does_not_take_is_sent_last() -> None:
    @dataclasses.dataclass
    class Total:
        total: int = dataclasses.field(init=False, default=0)
        part: int = 1

    assert list(cbor2.loads(Pair(Total).encode(Total()))) == ["part", "total"]


@dataclasses.dataclass
class WithCache:
    number: int
    local: Any = dataclasses.field(init=False, compare=False, default_factory=dict)


@attrs.define
class WithCounter:
    number: int
    local: int = attrs.field(init=False, eq=False, default=0)


@dataclasses.dataclass(slots=True)
class WithLocalFactory:
    number: int
    local: Any = dataclasses.field(init=False, compare=False, default_factory=lambda: note(1))


@attrs.frozen
class WithLocalConverter:
    number: int
    local: Any = attrs.field(init=False, default=1, converter=note)


@pytest.mark.parametrize("cls", [WithCache, WithCounter, WithLocalFactory, WithLocalConverter])
def test_a_field_that_is_not_sent_is_set_once_at_the_receiver(cls: Any) -> None:
    pair = Pair(tuple[cls, int])
    for last in (2, 2**70):
        body = pair.encode((cls(1), last))
        pair.decode(body)
        assert pair.native.decode_result(body)[0].local == cls(1).local


class OnlyA:
    def __get_pydantic_core_schema__(self, *_: object) -> Any:
        return {"type": "literal", "expected": ["a"]}


@pytest.mark.parametrize("mark", [OnlyA(), pydantic.GetPydanticSchema(OnlyA().__get_pydantic_core_schema__)])
def test_a_schema_of_the_application_is_applied(mark: Any) -> None:
    pair = Pair(pydantic.create_model("Narrow", names=list[Annotated[str, mark]]))
    assert pair.decode(cbor2.dumps({"names": ["a"]})) is not None
    assert pair.decode(cbor2.dumps({"names": ["b"]})) is None


def test_the_sender_refuses_a_model_whose_list_mixes_the_members_of_a_union() -> None:
    cls = pydantic.create_model("Either", items=list[int] | list[str])
    assert Pair(cls).encode(cls.model_construct(items=[1, "a"])) is None


def test_a_constructor_with_other_parameters_gets_the_fields_by_name() -> None:
    fields = [("hidden", dataclasses.InitVar[int], 0), ("number", int, 1)]
    assert Pair(dataclasses.make_dataclass("Sized", fields)).decode(cbor2.dumps({"number": 5})).number == 5


def test_the_fuzz_target_accepts_its_own_seeds() -> None:
    seeds = fuzz_seeds(8)
    assert len(seeds) >= 8
    for data in (b"", *seeds):
        agree_on(data)


def test_a_class_whose_new_was_patched_once_can_be_received() -> None:
    for cls in (dataclasses.make_dataclass("Patched", [("number", int)]), pydantic.create_model("Patched", number=int)):
        cls.__new__ = lambda cls, *_, **__: object.__new__(cls)
        del cls.__new__  # the interpreter keeps a slot of its own for it
        Pair(cls).decode(cbor2.dumps({"number": 1}))


def test_an_object_that_caches_its_hash_can_be_hashed() -> None:
    cls = attrs.make_class("Cached", {"number": attrs.field(type=int)}, frozen=True, unsafe_hash=True, cache_hash=True)
    assert hash(Pair(cls).native.decode_result(cbor2.dumps({"number": 1}))) == hash(cls(1))


@pytest.mark.slow
def test_no_object_is_left_behind() -> None:
    def convert() -> None:
        for _ in range(200):
            body = native.encode(value, False)
            assert native.decode(body) == value
            assert native.decode(body[:-1]) is NotImplemented

    native = Pair(tuple[Settings, Tree, uuid.UUID, list[dict[str, set[int]]]]).native.result._native.writer
    value = (Settings(Name="name"), Tree("tree"), uuid.UUID(int=2**99), [{"key": {1000, 2000}}] * 2)
    convert()
    gc.collect()
    before = sys.getallocatedblocks(), sys.getrefcount(Tree)
    convert()
    gc.collect()
    assert sys.getallocatedblocks() < before[0] + 150
    assert abs(sys.getrefcount(Tree) - before[1]) < 150  # a mistake would show once for each conversion


# --- limits


@pytest.mark.parametrize("max_depth", [1, 2, 5, 64, 100])
def test_depth_is_limited_alike(max_depth: int) -> None:
    pairs = {kind: Pair(kind, max_depth=max_depth) for kind in (Any, Tree)}
    for innermost in ([], [1], {}):
        data = innermost
        for depth in range(1, max_depth + 3):
            if depth > max_depth - 3:
                pairs[Any].encode(data)
                pairs[Any].decode(cbor2.dumps(data))
            data = [data]
    tree = Tree("leaf")
    for _ in range(max_depth + 1):
        tree = Tree("branch", twin=tree)
    pairs[Tree].decode(pairs[Tree].encode(tree))


def test_a_value_that_contains_itself_is_refused() -> None:
    circle: list[Any] = []
    circle.append(circle)
    assert Pair(Any, max_depth=100).encode(circle) is None


@pytest.mark.parametrize("size", range(20, 30))
def test_size_is_limited_alike(size: int) -> None:
    assert (Pair(str, max_bytes=26).encode("x" * size) is None) is (size > 24)


@pytest.mark.parametrize(
    ("annotation", "body"),
    [
        (dict[str, int], b"\xa2\x61a\x01\x61a\x02"),
        (dict[str, int], b"\xa2\x61a\x01\x78\x01a\x02"),
        (Any, b"\xa2\x01\x01\xf5\x02"),
        (dict[decimal.Decimal, int], b"\xa2\x63NaN\x01\x63NaN\x02"),
        (dict[decimal.Decimal, int], cbor2.dumps({"1": 1, "1.0": 2})),
        (dict[float, int], cbor2.dumps({2**53: 1, 2**53 + 1: 2})),
        (set[int], b"\x82\x01\x01"),
        (Page, b"\xa2\x66number\x01\x66number\x02"),
        (list[int], b"\x9b" + b"\x7f" * 8),
    ],
)
def test_duplicates_and_false_lengths_are_refused(annotation: Any, body: bytes) -> None:
    assert Pair(annotation).decode(body) is None


def test_keys_that_are_sent_alike_are_refused() -> None:
    assert Pair(dict[decimal.Decimal, int]).encode({decimal.Decimal("NaN"): 1, decimal.Decimal("NaN"): 2}) is None


@pytest.mark.parametrize("count", [256, 257])
def test_keys_that_were_chosen_to_collide_are_refused(count: int) -> None:
    keys = [uuid.UUID(int=number * sys.hash_info.modulus).bytes for number in range(count)]
    for annotation, sent in ((set[uuid.UUID], keys), (dict[uuid.UUID, int], dict.fromkeys(keys, 0))):
        assert Pair(annotation).decodes_natively(cbor2.dumps(sent)) is (count == 256)


def test_arguments_with_defaults_may_be_left_out() -> None:
    parameters = (Parameter("one", int), Parameter("two", Literal["a"], "a"))
    definition = MethodDefinition("method", "Service", Shape.UNARY, parameters, None, idempotent=False)
    pair = Pair(None)
    pair.python, pair.native = (
        compile_method(definition, max_depth=9, max_bytes=99, engine=one) for one in (None, NATIVE)
    )
    for args in ((), (1,), (1, "a"), (1, "a", 2)):
        assert (pair.compare("encode_arguments", args, {}) is None) is (len(args) in (0, 3))
        assert pair.compare("decode_arguments", cbor2.dumps(args)) in (None, list(args))


# --- long messages


def native_codec(annotation: Any, max_bytes: int = 1 << 27) -> Any:
    return codec(annotation, result=annotation, max_bytes=max_bytes, engine=NATIVE)


@pytest.fixture
def low_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    """Give the native codec the limits of the Python codec, which smaller values exceed."""
    monkeypatch.setattr("rpcnet._core.codec.native.NATIVE_BULKY_ELEMENTS", BULKY_ELEMENTS)
    monkeypatch.setattr("rpcnet._core.codec.native.NATIVE_BULKY_BYTES", BULKY_PART_BYTES)


def test_the_native_codec_encodes_more_elements_without_a_thread() -> None:
    writer = native_codec(list[int]).result._native.writer
    assert len(writer.encode([1] * NATIVE_BULKY_ELEMENTS, False)) > NATIVE_BULKY_ELEMENTS
    with pytest.raises(Bulky):
        writer.encode([1] * (NATIVE_BULKY_ELEMENTS + 1), False)


@pytest.mark.usefixtures("low_limits")
@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (list[int], [1] * (BULKY_ELEMENTS + 1)),
        (Any, [[1] * 1000] * (BULKY_ELEMENTS // 1000)),
        (list[tuple[str, int]], [("x" * 700, 1)] * 8000),
    ],
    ids=["elements", "nested", "bytes"],
)
def test_a_bulky_value_is_encoded_only_where_that_may_block(annotation: Any, value: Any) -> None:
    one = native_codec(annotation).result._native.writer
    with pytest.raises(Bulky):
        one.encode(value, False)
    assert one.decode(one.encode(value, True)) == value
    assert one.encode(value[: len(value) // 2], False) == cbor2.dumps(value[: len(value) // 2])


@dataclasses.dataclass
class Fork:
    left: Fork | None
    right: Fork | None


@pytest.mark.slow
@pytest.mark.usefixtures("low_limits")
def test_a_tree_without_containers_may_be_bulky() -> None:
    one, tree = native_codec(Fork).result._native.writer, Fork(None, None)
    for _ in range(BULKY_ELEMENTS.bit_length() - 1):
        tree = Fork(tree, tree)
    with pytest.raises(Bulky):
        one.encode(tree, False)
    assert one.decode(one.encode(tree, True)) == tree
    assert one.decode(one.encode(tree.left, False)) == tree.left


def test_a_long_string_is_not_copied() -> None:
    one, data = native_codec(bytes), bytes(1 << 20)
    assert isinstance(one.encode_result(data), Parts)
    assert isinstance(one.encode_arguments((data,), {}), Parts)
    assert one.decode_result(one.encode_result(data)) == data
    for size in (100_000, 1 << 20):
        assert one.decode_result(own_body(memoryview(cbor2.dumps(data[:size])))) == data[:size]


@pytest.mark.parametrize("count", [10_000, 40_000])
@pytest.mark.parametrize("receive", [bytes, LongBody, lambda body: ReceivedParts([body[:9], body[9:]])])
def test_long_messages_are_decoded_natively_however_they_arrive(count: int, receive: Callable[[bytes], Any]) -> None:
    one, numbers = native_codec(list[float]), [1.5] * count
    one.result._method = msgspec.structs.replace(one.result._method, read=None)
    assert one.decode_result(receive(cbor2.dumps(numbers))) == numbers


def test_a_message_whose_arrays_have_taken_its_memory_can_be_decoded_again() -> None:
    for annotation in (Any, np.ndarray):
        one, array = native_codec(annotation), np.arange(10_000)
        body = LongBody(bytes(one.encode_result(array)))
        assert exactly(one.decode_result(body).tolist()) == exactly(one.decode_result(body).tolist())


@pytest.mark.slow
def test_too_many_values_are_refused_before_they_are_decoded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(values, "MAX_VALUES", 1000)
    with pytest.raises(rpcnet.ResourceExhausted, match="more than 100000 values"):
        native_codec(Any, 400_000).decode_result(cbor2.dumps([[]] * 300_000))


NUMBERS = [1.5] * 150_000


def both_directions() -> list[Callable[[], Any]]:
    one, body = native_codec(list[float]), cbor2.dumps(NUMBERS)
    return [lambda: one.encode_result(NUMBERS), lambda: one.decode_result(body)]


def test_a_long_conversion_ends_when_memory_runs_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bulky, "_SPARE_BYTES", 1 << 60)
    for convert in both_directions():
        with pytest.raises(rpcnet.ResourceExhausted, match="not enough memory"):
            convert()


@pytest.fixture
def at_checkpoints() -> Any:
    """Returns a function that sets what happens at each checkpoint."""
    token = bulky.is_abandoned.set(lambda: False)
    yield bulky.is_abandoned.set
    bulky.is_abandoned.reset(token)


def test_a_long_conversion_ends_when_nobody_waits_for_it(at_checkpoints: Any) -> None:
    one, body = native_codec(list[float]).result._native.writer, cbor2.dumps(NUMBERS)
    at_checkpoints(lambda: True)
    with pytest.raises(Abandoned):
        one.encode(NUMBERS, True)
    with pytest.raises(Abandoned):
        one.decode(body)


@pytest.mark.parametrize("kind", [list, dict, set])
def test_a_container_is_sent_as_it_was_although_another_thread_changes_it(kind: Any, at_checkpoints: Any) -> None:
    def change() -> None:
        thread = threading.Thread(target=value.clear)
        thread.start()
        thread.join()

    before = kind(dict.fromkeys(range(70_000), 0))
    one, value = native_codec(dict[int, int] if kind is dict else kind[int]).result._native.writer, before.copy()
    at_checkpoints(change)
    assert one.decode(one.encode(value, True)) == before
    assert not value


def test_a_plan_that_contains_itself_can_be_printed():
    forward = plans.Forward()
    forward.target = forward
    assert repr(forward) == "Forward()"
