"""Values that would make pydantic take endless time, or show what a class hides."""

import dataclasses
import enum
import io
import itertools
import json
import sys
from collections import deque
from collections.abc import Iterable, Sequence
from typing import Annotated, Any, Literal, NamedTuple, NotRequired, Union

import attrs
import cbor2
import numpy as np
import pydantic
import pytest
from _contracts import NATIVE, codec, round_trip
from pydantic import AliasChoices, AliasPath, BaseModel, Field, Json, SecretStr, TypeAdapter, create_model
from pydantic.alias_generators import to_camel
from typing_extensions import TypeAliasType, TypedDict

from rpcnet._core.codec.copies import COPIER
from rpcnet._core.codec.method_codec import _has_work_limit
from rpcnet._core.codec.scalars import Mismatch
from rpcnet._json.readers import PydanticReader
from rpcnet._types import iterables, union_work
from rpcnet._types.core_schemas import schema_parts
from rpcnet._types.union_work import with_work_limit
from rpcnet.errors import InvalidArgument

TOO_DEEP = r"nests too deep .*discriminator"
LEVELS = 17
"""Too many, but few enough that a test ends without the limit."""


def sent(value, annotation=None):
    return codec(annotation or type(value), engine=NATIVE).encode_arguments((value,), {})


def received(annotation, content):
    return codec(annotation, engine=NATIVE).decode_arguments(cbor2.dumps([content]))[0]


def from_json(annotation, data):
    return PydanticReader(annotation, TypeAdapter(annotation)).read(data)


def model(annotation, **config):
    return create_model("Model", __config__={"arbitrary_types_allowed": True, **config}, it=(annotation, ...))


def nested(levels, wrap=lambda inner: inner):
    return wrap({"op": "or", **({"inner": nested(levels - 1, wrap)} if levels > 1 else {})})


class And(TypedDict):
    op: Literal["and"]
    inner: NotRequired["And | Or"]


class Or(TypedDict):
    op: Literal["or"]
    inner: NotRequired["And | Or"]


@pydantic.dataclasses.dataclass
class Query:
    it: And | Or


def models(inner="A | B", default=None, **config):
    """Return the union of two models that contain it."""
    found = {
        name: create_model(name, __config__=config, op=(Literal[op], ...), inner=(inner, default))
        for name, op in (("A", "and"), ("B", "or"))
    }
    for cls in found.values():
        cls.model_rebuild(_types_namespace=globals() | found | {"Sequence": Sequence, "deque": deque})
    return found["A"] | found["B"]


def limited(annotation):
    adapter = TypeAdapter(annotation)
    return with_work_limit(adapter.validate_python, list(schema_parts(adapter.core_schema)))


# --- recursive unions


@pytest.mark.parametrize("cls", [model(And | Or), Query])
def test_a_deep_union_of_typed_dicts_is_refused_on_every_path(cls):
    value = cls(it=nested(10))
    assert round_trip(cls, value) == value == from_json(cls, {"it": nested(10)})
    value.it = nested(LEVELS)
    with pytest.raises(InvalidArgument, match=TOO_DEEP):
        sent(value)
    with pytest.raises(InvalidArgument, match=TOO_DEEP):
        received(cls, {"it": nested(LEVELS, lambda inner: ["Or", inner])})
    with pytest.raises(Mismatch, match=TOO_DEEP):
        from_json(cls, {"it": nested(LEVELS)})


@pytest.mark.parametrize(
    ("annotation", "data"),
    [
        (tuple[complex, And | Or], ["1j", nested(LEVELS)]),
        (tuple[complex, Json[And | Or]], ["1j", json.dumps(nested(LEVELS))]),
        (And | Or | Any, nested(LEVELS)),
    ],
)
def test_so_is_one_in_data_that_pydantic_converts(annotation, data):
    with pytest.raises(InvalidArgument, match=TOO_DEEP):
        received(model(annotation), {"it": data})


@pytest.mark.parametrize(
    ("inner", "default", "wrap"),
    [
        ("A | B | None", None, lambda inner: inner),
        ("list[A | B]", None, lambda inner: [inner]),
        ("list[A] | deque[B]", None, lambda inner: [inner]),
        ("Sequence[A | B]", None, lambda inner: [inner]),
        ("tuple[int, A | B]", None, lambda inner: [1, inner]),
        ("dict[str, A | B]", None, lambda inner: {"key": inner}),
        ("A | B", Field(None, validation_alias=AliasPath("inner", -1)), lambda inner: [1, inner]),
    ],
)
def test_the_limit_follows_the_data_into_every_container(inner, default, wrap):
    validate = limited(models(inner, default))
    assert validate({"op": "or", "inner": nested(5, wrap)}).op == "or"
    with pytest.raises(ValueError, match=TOO_DEEP):
        validate({"op": "or", "inner": nested(LEVELS, wrap)})


class Pair(NamedTuple):
    inner: "Pair | list[Pair] | None"


def test_the_limit_applies_to_named_tuples():
    with pytest.raises(ValueError, match=TOO_DEEP):
        limited(Pair)(json.loads("[" * 24 + "null" + "]" * 24))


@pytest.mark.medium
@pytest.mark.parametrize("config", [{}, {"from_attributes": True}, {"revalidate_instances": "always"}])
def test_a_deep_tree_of_models_arrives(config):
    union = models("A | B | None", **config)
    value = nested(LEVELS, lambda fields: union.__args__[1](**fields))
    assert round_trip(union, value) == value


def test_wide_data_passes_also_if_it_repeats_one_object():
    assert len(limited(list[And | Or])([nested(4)] * 300)) == 300


def test_many_values_that_are_each_acceptable_share_the_limit():
    with pytest.raises(ValueError, match=TOO_DEEP):
        limited(list[And | Or])([nested(12)] * 30)


def test_the_objects_of_a_message_share_the_limit(monkeypatch):
    monkeypatch.setattr(union_work, "_FREE_STEPS", 2000)
    cls, one = model(And | Or), {"it": nested(9, lambda inner: ["Or", inner])}
    with pytest.raises(InvalidArgument, match=TOO_DEEP):
        received(list[cls], [one] * 20)
    with pytest.raises(Mismatch, match=TOO_DEEP):
        from_json(list[cls | Query], [["Model", {"it": nested(9)}] for _ in range(20)])
    assert received(list[cls], [one]) == [cls(it=nested(9))]


@pytest.mark.medium
@pytest.mark.parametrize("config", [{}, {"from_attributes": True}])
def test_deep_json_is_read_if_literals_tell_the_models_apart(config):
    union = models("list[A | B]", **config)
    data = nested(25, lambda fields: [fields])
    assert from_json(list[union], data) == nested(25, lambda fields: [union.__args__[1](**fields)])
    with pytest.raises(Mismatch) as caught:
        from_json(list[union], nested(25, lambda fields: [{"inner": 1} | fields]))
    assert caught.value.path == "[0].inner" * 25
    with pytest.raises(Mismatch, match=TOO_DEEP):
        from_json(list[union], nested(LEVELS, lambda fields: [fields | {"op": "neither"}]))


class Color(enum.Enum):
    RED = "red"


@pytest.mark.medium
@pytest.mark.parametrize("config", [{}, {"from_attributes": True}])
def test_ordinary_trees_do_not_need_the_slow_count(config, monkeypatch):
    monkeypatch.delattr(union_work, "_StepCounter")
    union = models("tuple[A | B, dict[str, Color]]", **config)
    value, _ = nested(20, lambda fields: (union.__args__[1](**fields), {"color": Color.RED}))
    assert round_trip(union, value) == value
    assert from_json(union, nested(6, lambda fields: [fields, {}])[0]).op == "or"


class Negation(BaseModel):
    operand: "Negation | Sum | int"


class Sum(BaseModel):
    terms: "list[Negation | Sum | int]"


Data = TypeAliasType("Data", Union[dict[str, "Data"], Sequence["Data"], int])  # noqa: UP007


@pytest.mark.parametrize(
    "annotation", [Data, Sum, models("Annotated[A | B, Field(discriminator='op')]"), models("A | int")]
)
def test_unions_that_take_linear_time_are_not_checked(annotation):
    assert with_work_limit(print, list(schema_parts(TypeAdapter(annotation).core_schema))) is print


# --- sets


@pytest.mark.parametrize(
    ("annotation", "write"),
    [
        (Json[set[int]], json.dumps),
        (Json[set[int]], lambda numbers: json.dumps(numbers).encode()),
        (Json[dict[int, None]], lambda numbers: json.dumps(dict.fromkeys(numbers))),
        (Json[list[Json[set[int]]]], lambda numbers: json.dumps([json.dumps(numbers)])),
        (dict[Json[frozenset[int]], int], lambda numbers: {json.dumps(numbers): 1}),
        (set[int], np.array),
    ],
)
def test_the_limit_on_hashed_elements_applies_inside_text_and_arrays(annotation, write):
    decode = codec(model(tuple[complex, annotation]), engine=NATIVE).decode_arguments
    assert decode(sent({"it": ["1j", write(list(range(1000)))]}, Any))
    with pytest.raises(InvalidArgument, match="limited to 1000 elements"):
        decode(sent({"it": ["1j", write(list(range(1001)))]}, Any))


def test_colliding_numbers_in_the_text_of_a_json_request_are_refused():
    cls = model(Json[set[int]])
    assert len(from_json(cls, {"it": json.dumps(list(range(2000)))}).it) == 2000
    with pytest.raises(Mismatch, match="same hash"):
        from_json(cls, {"it": json.dumps([number * (2**61 - 1) for number in range(2000)])})


# --- extra fields that repeat a hidden one


@pytest.mark.parametrize(
    "annotation",
    [
        Annotated[SecretStr, Field(alias="apiKey")],
        Annotated[SecretStr, Field(serialization_alias="apiKey")],
        Annotated[SecretStr, Field(validation_alias=AliasChoices("key", "apiKey"))],
        Annotated[SecretStr, Field(validation_alias=AliasPath("apiKey", 0))],
        Annotated[str, Field(alias="apiKey", exclude=True)],
        Annotated[str, Field(alias="apiKey"), pydantic.PlainSerializer(lambda _: "*")],
    ],
)
def test_an_extra_field_does_not_repeat_a_hidden_field(annotation):
    class Keys(TypedDict, extra_items=str):
        it: NotRequired[annotation]

    for cls in (model(annotation, extra="allow"), Keys):
        value = received(cls, {"it": "hunter2", "other": "text"})
        getattr(value, "model_extra", value)["apiKey"] = "hunter2"
        with pytest.raises(InvalidArgument, match=r"'apiKey' .*would not be hidden"):
            sent(value, cls)
        with pytest.raises(InvalidArgument, match=r"'apiKey' .*would not be hidden"):
            received(cls, {"it": "hunter2", "apiKey": "hunter2"})


@pydantic.with_config(pydantic.ConfigDict(extra="allow", alias_generator=to_camel))
class Generated(TypedDict):
    api_key: SecretStr


class Summarized(BaseModel, extra="allow", alias_generator=to_camel):
    api_key: str

    @pydantic.model_serializer(mode="wrap")
    def _masked(self, write):
        return write(self) | {"api_key": "*"}


@pytest.mark.parametrize("cls", [Generated, Summarized])
def test_nor_one_whose_class_names_or_hides_it(cls):
    with pytest.raises(InvalidArgument, match="would not be hidden"):
        received(cls, {"api_key": "hunter2", "apiKey": "hunter2"})


def test_an_extra_field_may_repeat_a_visible_field_as_sdks_do():
    cls = model(Annotated[str, Field(alias="schema")], extra="allow")
    assert received(cls, {"it": "a", "schema": "a"}).model_extra == {"schema": "a"}


# --- generators


@pytest.mark.parametrize("annotation", [Iterable[int], list[int], Iterable[complex], list[complex]])
def test_a_generator_that_was_assigned_is_refused_unread(annotation):
    value = model(annotation)(it=[])
    value.it = (number for number in range(10))
    with pytest.raises(InvalidArgument, match=r"p0\.it: .*generator"):
        sent(value)
    assert next(value.it) == 0


class Noted:
    def __post_init__(self):
        self.note = "not in a slot"


@dataclasses.dataclass(slots=True)
class Slotted(Noted):
    inner: Any


class Cursor:
    def __init__(self, rows):
        self._rows = rows

    def __iter__(self):
        return self

    def __next__(self):
        return next(self._rows)


@pytest.mark.parametrize(
    ("annotation", "wrap"),
    [
        (tuple[complex, Any], lambda inner: (1j, Slotted(inner))),
        (tuple[complex, Any], lambda inner: (1j, Cursor(inner))),
        (Sequence[complex], Cursor),
        (list[list[complex]], lambda inner: [inner]),
        (tuple[complex, Any], lambda inner: (1j, {"key": inner})),
        (tuple[complex, Any], lambda inner: (1j, model(int, extra="allow")(it=1, other=inner))),
    ],
)
def test_so_is_one_deep_inside_a_field_that_pydantic_converts(annotation, wrap):
    numbers = (number for number in range(10))
    with pytest.raises(InvalidArgument, match=r"p0\.it: .*generator"):
        sent(model(annotation).model_construct(it=wrap(numbers)))
    assert next(numbers) == 0


@pytest.mark.parametrize("annotation", [list[int], Iterable[int], model(int) | Any])
def test_a_cursor_in_an_ordinary_field_is_refused_unread(annotation):
    cursor = Cursor(iter(range(10)))
    with pytest.raises(InvalidArgument, match="got Cursor"):
        sent(model(annotation).model_construct(it=cursor))
    assert next(cursor) == 0


class Stepping:
    def __next__(self):
        raise AssertionError


class Phase(Stepping, enum.Enum):
    FIRST = 1


@pytest.mark.parametrize("data", [Phase.FIRST, "text", [1], {"key": 1}])
def test_data_with_a_next_method_is_sent(data):
    cls = model(tuple[complex, type(data)])
    inner = data if isinstance(data, Phase) else type("Sub", (Stepping, type(data)), {})(data)
    assert received(cls, cbor2.loads(sent(cls.model_construct(it=(1j, inner))))[0]).it == (1j, data)


def test_a_cursor_that_an_inner_model_excludes_does_not_count():
    inner = model(Annotated[Any, Field(exclude=True)])(it=Cursor(iter(())))
    assert not iterables.has_raw_iterator([inner], has_serializer=False)


def test_the_search_for_iterators_does_not_load_a_lazy_field():
    @dataclasses.dataclass
    class Row:
        key: int
        children: list = dataclasses.field(init=False)

        def __getattr__(self, name):
            raise RuntimeError("detached")

    assert not iterables.has_raw_iterator(Row(1))


def test_an_iterator_may_have_a_serializer_that_does_not_read_it():
    cls = model(
        Annotated[io.StringIO, pydantic.PlainValidator(io.StringIO), pydantic.PlainSerializer(lambda it: it.getvalue())]
    )
    assert received(cls, cbor2.loads(sent(cls(it="text")))[0]).it.read() == "text"


@pytest.mark.parametrize("function", [int, {}.__getitem__])
def test_a_generator_that_fails_for_a_copy_does_not_arrive_empty(function):
    value = model(Iterable[int])(it=(function(text) for text in "x12"))
    for each in (COPIER.copied(value, {}), value):
        with pytest.raises(InvalidArgument, match=r"an Iterable in 'it' has raised \w+Error"):
            sent(each)


@attrs.frozen
class Page:
    text: str


@pytest.mark.parametrize(
    ("item", "make"), [(Page, Page), (set[str], lambda text: {text}), (dict[str, int], lambda text: {text: 1})]
)
def test_the_limit_on_an_iterable_counts_what_its_items_contain(item, make, monkeypatch):
    monkeypatch.setattr(iterables, "MAX_ITERATED_BYTES", 100_000)
    numbers = itertools.count()
    with pytest.raises(InvalidArgument, match="too long"):
        sent(model(Iterable[item])(it=(make("x" * 10_000) for _ in numbers)))
    assert next(numbers) < 12


class Span(NamedTuple):
    start: int
    end: int | None = None


class AllOf(BaseModel):
    span: Span
    parts: "list[AllOf | AnyOf]" = []


class AnyOf(BaseModel):
    span: Span
    parts: "list[AllOf | AnyOf]" = []
    note: Json[int] | None = None  # so that the steps are counted exactly


def test_a_recursive_union_may_have_named_tuples():
    tree = AllOf(span=Span(1, 9), parts=[AnyOf(span=Span(3))])
    assert round_trip(AllOf, tree) == tree


def test_a_pydantic_that_hides_nothing_in_an_iterable_is_reported_at_the_declaration(caplog, monkeypatch):
    monkeypatch.setattr(pydantic, "VERSION", "2.12.0")
    codec(model(Iterable[int]))
    assert not caplog.records
    codec(model(Iterable[SecretStr]))
    assert "Model cannot be a response of the gateway" in caplog.text


def test_the_search_for_limits_imports_nothing_in_a_program_without_pydantic(monkeypatch):
    monkeypatch.delitem(sys.modules, "pydantic")
    monkeypatch.delitem(sys.modules, "rpcnet._types.pydantic_classes", raising=False)
    assert not _has_work_limit([])
    assert "rpcnet._types.pydantic_classes" not in sys.modules
