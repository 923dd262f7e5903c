"""The native codec walks classes with validators of all kinds, and agrees with the Python codec on everything.

``Pair`` compares the bytes, the objects, the errors, and each run of a validator with the value that it gets.
"""

import collections
import dataclasses
import datetime as dt
import decimal
import enum
import functools
import gc
import itertools
import weakref
from collections.abc import Callable, Iterable
from typing import Annotated, Any, Literal, NamedTuple

import annotated_types
import attrs
import cbor2
import msgspec
import pydantic
import pytest
from _codec_pairs import RUNS, Drawing, Pair, Type, among, draw_value, exactly, mutated
from _contracts import NATIVE, Color, codec

import rpcnet
from rpcnet._core.codec.bulky import BULKY_ELEMENTS, Bulky
from rpcnet._core.codec.shared_parts import SHARED_BYTES

pytestmark = pytest.mark.skipif(NATIVE is None, reason="the native engine is not built")

_numbers = itertools.count()

# --- what a validator does with a value


def keep(value: Any) -> Any:
    return value


def reject(value: Any) -> Any:
    if value in (2, "b", [2]):
        raise ValueError("rejected")
    return value


def crash(value: Any) -> Any:
    if value in (2, "b", [2]):
        raise KeyError("crashed")  # pydantic does not catch this class.
    return value


def correct(value: Any) -> Any:
    return value.strip().lower() if type(value) is str else value


def convert(value: Any) -> Any:
    """Change a few values on every run."""
    return value * 2 if type(value) is int and value > 2 else value


def modify(value: Any) -> Any:
    """Change a few containers and inner objects in place, on every run."""
    if type(value) is list and len(value) > 2:
        value.append(value[0])
    elif type(value) is dict and "a" in value:
        value["a"] += 1
    elif type(getattr(value, "field0", None)) is int and value.field0 > 2:
        object.__setattr__(value, "field0", value.field0 + 1)
    return value


class Effect(NamedTuple):
    """A function that notes its runs. It does nothing while the test creates the objects that it sends."""

    apply: Callable[[Any], Any]
    is_on: list[bool]

    def __call__(self, value: Any) -> Any:
        if not self.is_on:
            return value
        RUNS.append(f"{self.apply.__name__} {exactly(value)}")
        return self.apply(value)

    def on_object(self, instance: Any) -> Any:
        object.__setattr__(instance, "field0", self(instance.field0))
        return instance

    def on_input(self, data: Any) -> Any:
        if type(data) is dict and "field0" in data:
            data["field0"] = self(data["field0"])
        return data


# --- generated classes

PARSED = pydantic.TypeAdapter(list[dt.datetime]).validate_python(["2030-01-02T03:04Z", "2030-01-02T03:04-03:30"])
NUMBER = among(int, 0, 1, 1, 2, 3)
FIELDS = (
    *(NUMBER, NUMBER),
    among(str, "a", "a", "b", " A"),
    among(list[int], [], [1], [2], [1, 1, 1]),
    among(dict[str, int], {}, {"a": 1}, {"b": 1}),
    among(set[str], set(), {"a", "b"}),
    among(dt.datetime, *PARSED),
    among(decimal.Decimal, decimal.Decimal("1.50")),
    among(Color | None, None, *Color),
    among(Literal[Color.RED, "a"], Color.RED, "a"),
    among(Annotated[int, pydantic.Field(le=2)], 0, 2),
)
SETTINGS = ({}, {}, {"extra": "allow"}, {"extra": "forbid"}, {"use_enum_values": True}, {"frozen": True})
SETTINGS += ({"revalidate_instances": "always"}, {"alias_generator": str.upper, "validate_by_name": True})


def model_code(rng: Drawing, effect: Effect) -> dict[str, Any]:
    """Return the attributes with which a pydantic model runs an effect, in one of the ways that pydantic has."""

    def init(self: Any, **data: Any) -> None:
        pydantic.BaseModel.__init__(self, **effect.on_input(data))

    def with_info(value: Any, info: pydantic.ValidationInfo) -> Any:
        effect.on_input(dict(info.data or {}))  # It can modify the earlier fields in place.
        return value

    of_field = functools.partial(pydantic.field_validator, "field0")
    of_model = pydantic.model_validator
    ways = [
        {"check": of_field(mode="after")(lambda value: effect(value))},  # noqa: PLW0108 - it needs a signature
        {"check": of_field(mode="before")(lambda value: effect(value))},  # noqa: PLW0108
        {"check": of_field(mode="plain")(lambda value: effect(value))},  # noqa: PLW0108
        {"check": of_field(mode="wrap")(lambda value, handler: effect(handler(value)))},
        {"check": pydantic.field_validator("*")(with_info)},
        {"check": of_model(mode="after")(lambda self: effect.on_object(self))},  # noqa: PLW0108
        {"check": of_model(mode="before")(lambda cls, data: effect.on_input(data))},
        {"check": of_model(mode="wrap")(lambda cls, data, handler: effect.on_object(handler(data)))},
        {"model_post_init": lambda self, _: effect.on_object(self) and None},
        {"__init__": init},
        {"_private": pydantic.PrivateAttr(default_factory=lambda: effect(1))},
        {},
    ]
    return rng.choice(ways)


def define(rng: Drawing, kind: str, types: dict[str, Any], effect: Effect) -> Any:
    """Return a class with required fields, two optional fields, and code."""

    def post_init(self: Any) -> None:
        effect.on_object(self)

    name = f"Validated{next(_numbers)}"
    body = {"__annotations__": types | {"level": int, "tags": list[int]}, "__module__": __name__, "level": 1}
    tags = rng.choice([list, lambda: [1]])
    config = pydantic.ConfigDict(arbitrary_types_allowed=True, **rng.choice(SETTINGS))
    match kind:
        case "model":
            body |= {"tags": pydantic.Field(default_factory=tags), "model_config": config}
            return type(name, (pydantic.BaseModel,), body | model_code(rng, effect))
        case "struct":
            body |= {"tags": msgspec.field(default_factory=tags), "__post_init__": post_init}
            return type(name, (msgspec.Struct,), body)
        case "attrs":
            ways = [{"converter": effect.__call__}, {"validator": lambda _, __, value: effect(value)}]
            body |= {"field0": attrs.field(**rng.choice(ways)), "tags": attrs.field(factory=tags)}
            return attrs.define(type(name, (), body))
    body |= {"tags": dataclasses.field(default_factory=tags), "__post_init__": post_init}
    if kind == "dataclass":
        return dataclasses.dataclass(type(name, (), body))
    config.pop("frozen", None)
    return pydantic.dataclasses.dataclass(type(name, (), body), config=config)


def draw_class(rng: Drawing, effects: list[Effect], depth: int) -> Type:
    fields = {f"field{index}": draw_field(rng, effects, depth) for index in range(rng.randint(1, 3))}
    kind = rng.choice([*["model"] * 6, "struct", "attrs", "dataclass", "pydantic dataclass"])
    cls = define(rng, kind, {name: field.annotation for name, field in fields.items()}, rng.choice(effects))

    def usual(rng: Drawing) -> Any:
        given = {name: rng.value(field) for name, field in fields.items()}
        given |= rng.choice([{}, {}, {"level": 1}, {"level": 2, "tags": []}])
        if kind == "model" and cls.model_config.get("extra") == "allow":
            given |= rng.choice([{}, {"more": [1], "other": None}, {"LEVEL": 1}])
        return cls.model_construct(**given) if kind == "model" and rng.odd_share else cls(**given)

    return Type(cls, usual)


def draw_field(rng: Drawing, effects: list[Effect], depth: int) -> Type:
    if not depth or rng.random() < 0.5:
        return rng.choice(FIELDS)
    inner = draw_class(rng, effects, depth - 1)
    return rng.choice(
        [
            inner,
            Type(list[inner.annotation], lambda rng: rng.values(inner)),
            Type(dict[str, inner.annotation], lambda rng: {"key": rng.value(inner)}),
            Type(inner.annotation | None, lambda rng: rng.choice([None, rng.value(inner)])),
            Type(inner.annotation | dt.date | str, lambda rng: rng.choice(["a", rng.value(inner)])),
        ]
    )


def compare_on(seed: int, counts: collections.Counter[str]) -> None:
    rng = Drawing(seed)
    is_on: list[bool] = []
    is_harmless = rng.random() < 0.4
    functions = (keep, reject, crash) if is_harmless else (keep, reject, correct, convert, modify, modify)
    kind = draw_class(rng, [Effect(function, is_on) for function in functions], depth=2)
    # A buffer lets the Python codec lead, so that the objects are sent as pieces.
    neighbour = rng.choice([1, 1, bytearray(b"a")])
    pair = Pair(tuple[list[kind.annotation], type(neighbour)])
    for odd_share in (0, 0, 0, 0.1):
        is_on.clear()
        objects = [draw_value(rng, kind, odd_share) for _ in range(rng.choice([1, 1, 2]))]
        value = (objects + objects[: rng.randrange(2)], neighbour)
        before = exactly(value)
        is_on.append(True)
        body = pair.encode(value)
        assert exactly(value) == before, seed
        counts["sent" if body else "refused", "native" if pair.encodes_natively(value) else "python"] += 1
        if body is None:
            continue
        arrived = pair.decode(body)
        if is_harmless and not odd_share and arrived is not None:
            assert arrived == value, seed
            counts["equal"] += 1
        counts["read natively"] += pair.reads_pieces(body)
        for _ in range(3):
            counts["invalid"] += pair.decode(mutated(rng, body)) is None


@pytest.mark.parametrize(
    "seeds",
    [
        pytest.param(range(20), id="few", marks=pytest.mark.medium),
        pytest.param(range(20, 120), id="many", marks=[pytest.mark.slow, pytest.mark.untraced]),
        pytest.param(range(120, 2000), id="all", marks=pytest.mark.exhaustive),
    ],
)
def test_both_codecs_agree_on_generated_classes_with_validators(seeds: range) -> None:
    counts = collections.Counter[Any]()
    for seed in seeds:
        compare_on(seed, counts)
    assert min(counts["sent", "native"], counts["read natively"], counts["invalid"]) > len(seeds), counts
    assert min(counts["refused", "native"], counts["sent", "python"], counts["equal"]) > len(seeds) // 10, counts


# --- which classes the native codec walks


def note(value: Any) -> Any:
    RUNS.append("code")
    return value


class Item(pydantic.BaseModel):
    number: Annotated[int, pydantic.AfterValidator(note), pydantic.AfterValidator(reject)]


class Open(pydantic.BaseModel, extra="allow"):
    number: int = pydantic.Field(0, alias="Number")
    tags: list[int] = pydantic.Field(default_factory=list)


class OpenItem(Open, Item):
    number: Annotated[int, pydantic.AfterValidator(note)]


class Painted(pydantic.BaseModel, use_enum_values=True):
    color: Color = Color.RED
    others: list[Color | None] = pydantic.Field(default_factory=list)
    either: Color | str = "none"


class Selective(pydantic.BaseModel):
    number: Annotated[int, annotated_types.Predicate(note)]


class Private(pydantic.BaseModel):
    number: int
    _cache: int = 0


@pytest.mark.parametrize(
    "value",
    [
        Item(number=1),
        Open(Number=1, more={"a": [1]}),
        Open(more=1),
        OpenItem(number=1),
        Painted(),
        Painted(color=Color.BLUE, others=[Color.RED, None], either=Color.RED),
        Selective(number=1),
        Private(number=1),
    ],
    ids=repr,
)
def test_the_native_codec_walks_a_model_in_both_directions(value: Any) -> None:
    pair = Pair(type(value))
    body = pair.encode(value)
    assert exactly(pair.decode(body)) == exactly(value)
    assert pair.encodes_natively(value)
    assert pair.reads_pieces(body)


@pytest.mark.parametrize("cls", [Open, OpenItem])
@pytest.mark.parametrize("name", ["number", "tags", "$rpcnet.unset", 1])
def test_an_extra_field_cannot_take_the_name_of_another(cls: Any, name: Any) -> None:
    pair, value = Pair(cls), cls.model_construct(number=1)
    value.__pydantic_extra__[name] = ["tags"]
    assert pair.encode(value) is None
    entries = ("number", 1, "tags", [], "$rpcnet.unset", ["tags"], "more", 1, name, ["tags"])
    assert pair.decode(b"\xa5" + b"".join(map(cbor2.dumps, entries))) is None


def test_an_extra_field_cannot_stand_in_for_a_missing_field() -> None:
    assert Pair(Open).decode(cbor2.dumps({"Number": "text"})) is None


class Lenient(enum.Enum):
    ONE = 1

    @classmethod
    def _missing_(cls, value: object) -> Any:
        return note(cls.ONE)


def test_a_model_is_left_to_python_if_reading_it_runs_code() -> None:
    settings = pydantic.ConfigDict(use_enum_values=True)
    with_enum = pydantic.create_model("WithEnum", number=Lenient, __config__=settings).model_construct(number=5)
    with_iterator = pydantic.create_model("WithIterator", numbers=Iterable[int])(numbers=map(note, [1]))
    for value in (with_enum, with_iterator):
        pair = Pair(type(value))
        RUNS.clear()
        assert not pair.encodes_natively(value)
        assert not RUNS


def test_a_private_attribute_that_would_be_lost_is_noticed() -> None:
    value = Private(number=1)
    value._cache = 1
    assert Pair(Private).encode(value) is None


# --- the checks after the native codec


def test_an_object_is_checked_again_in_each_message() -> None:
    native, items = Pair(list[Item]).native, [Item(number=1), Item.model_construct(number=2)]
    with pytest.raises(TypeError, match=r"result\[1\]\.number: Item rejects it: rejected"):
        native.encode_result(items)
    items[0].number, items[1].number = 2, 1
    with pytest.raises(TypeError, match=r"result\[0\]\.number: Item rejects it: rejected"):
        native.encode_result(items)
    assert native.encode_result(items[1:]) == cbor2.dumps([{"number": 1}])


def test_a_refused_object_is_freed_without_the_garbage_collector() -> None:
    native, items = Pair(list[Item]).native, [Item.model_construct(number=2)]
    alive = weakref.ref(items[0])
    gc.disable()
    try:
        with pytest.raises(TypeError, match="Item rejects it"):
            native.encode_result(items)
        items.clear()
        assert alive() is None
    finally:
        gc.enable()


def test_running_out_of_memory_between_the_checks_is_reported_as_such(monkeypatch: pytest.MonkeyPatch) -> None:
    native, items = Pair(list[Item]).native, [Item(number=1)] * 2
    monkeypatch.setattr("rpcnet._core.codec.bulky._PACE", 1)
    monkeypatch.setattr("rpcnet._core.codec.bulky._SPARE_BYTES", 1 << 60)
    with pytest.raises(rpcnet.ResourceExhausted, match="not enough memory to convert the result"):
        native.encode_result(items)
    with pytest.raises(rpcnet.ResourceExhausted, match="not enough memory to convert the arguments") as caught:
        native.encode_arguments((items,), {})
    assert caught.value.never_ran


def test_the_arguments_of_long_requests_are_checked_once() -> None:
    native, texts = codec(list[str], list[str], Item, engine=NATIVE), ["text"] * (SHARED_BYTES // 8)
    valid, invalid = Item(number=1), Item.model_construct(number=2)
    RUNS.clear()
    for _ in range(2):  # The second request is encoded argument by argument.
        body = native.encode_arguments((texts, texts, valid), {})
        assert bytes(body) == cbor2.dumps([texts, texts, {"number": 1}])
        assert native._writes_each
    with pytest.raises(rpcnet.InvalidArgument, match=r"p2\.number: Item rejects it"):
        native.encode_arguments((texts, texts, invalid), {})
    assert RUNS == ["code"] * 3


def test_a_value_is_bulky_earlier_if_it_has_an_object_to_check() -> None:
    native, numbers, item = Pair(tuple[list[int], Item | None]).native, [0] * (BULKY_ELEMENTS + 1), Item(number=1)
    assert native.encode_result((numbers, None), may_block=False)
    RUNS.clear()
    with pytest.raises(Bulky):
        native.encode_result((numbers, item), may_block=False)
    assert native.encode_result((numbers, item)) == cbor2.dumps([numbers, {"number": 1}])
    assert RUNS == ["code"]


@pytest.mark.parametrize("model", [Open(more=1), Painted()], ids=repr)
def test_a_value_is_bulky_earlier_if_python_checks_a_model_without_code(model: Any) -> None:
    with pytest.raises(Bulky):
        Pair(list[type(model)]).native.encode_result([model] * (BULKY_ELEMENTS + 1), may_block=False)


def test_a_validator_cannot_modify_the_objects_that_are_sent() -> None:
    check = pydantic.field_validator("items")(lambda items: [setattr(item, "number", 3) or item for item in items])
    cls = pydantic.create_model("Modifying", items=list[Item], __validators__={"check": check})
    pair, value = Pair(cls), cls.model_construct(items=[Item(number=1)])
    assert pair.encodes_natively(value)
    assert pair.encode(value) is None
    assert value.items == [Item(number=1)]
