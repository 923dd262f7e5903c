"""The rule for objects holds for generated classes of every kind, nested in each other.

An object arrives equal to the one that was sent, or the call fails with a message that names the field. Sending never
changes it, and a peer cannot get an invalid one past the validators.
"""

from __future__ import annotations

import copy
import dataclasses
import functools
import itertools
import random
import re
from collections.abc import Callable, Iterator
from typing import Annotated, Any

import attrs
import cbor2
import pydantic
import pytest
from _contracts import NATIVE, codec, failure_of

from rpcnet._types.annotations import check_annotation
from rpcnet.errors import InvalidArgument

pytestmark = pytest.mark.medium

msgspec = pytest.importorskip("msgspec")

MODELS = ("model", "model with __init__", "struct")
KINDS = ("attrs", "dataclass", "frozen dataclass", "pydantic dataclass", *MODELS)
_numbers = itertools.count()


@attrs.frozen
class Leaf:
    """A type, with something of each sort that a validator may do with its values."""

    annotation: Any
    draw: Callable[[random.Random], Any]
    default: Any
    fresh: Callable[[], Any]
    """Returns another value each time, like ``uuid4``."""
    invalid: Any
    """The value that the check rejects."""
    untidy: Any
    """A value that the correction changes."""
    correct: Callable[[Any], Any]
    convert: Callable[[Any], Any]
    """Changes every value; the result is tidy if the value was."""


def _sorted_in_place(numbers: list[int]) -> list[int]:
    numbers.sort()
    return numbers


def _extended_in_place(numbers: list[int]) -> list[int]:
    numbers.append(1 << 40)
    return numbers


LEAVES = (
    Leaf(
        int, lambda rng: rng.randrange(9), 0, lambda: 2 * next(_numbers), -2, 3, lambda n: n & ~1, lambda n: 2 * n + 2
    ),
    Leaf(str, lambda rng: rng.choice("aBc"), "", lambda: str(next(_numbers)), "?", "X", str.lower, lambda s: s + "!"),
    Leaf(
        list[int],
        lambda rng: rng.sample(range(9), rng.randrange(3)),
        [],
        lambda: [next(_numbers)],
        [-1],
        [2, 1],
        _sorted_in_place,
        _extended_in_place,
    ),
)


@attrs.frozen
class Part:
    """A field of a generated class."""

    name: str
    content: Leaf | Shape
    container: str
    """``one``, ``list``, ``dict`` or ``optional``."""
    alias: str | None
    default: str | None
    """``plain``, ``constant factory`` or ``fresh factory``."""
    code: str | None
    """``check``, ``correct`` or ``convert``; for objects, ``convert`` changes a field inside them."""
    is_field_code: bool
    """Whether the code belongs to the field, if the kind of class allows that, or to the whole object."""

    @property
    def annotation(self) -> Any:
        inner: Any = self.content.annotation if isinstance(self.content, Leaf) else self.content.cls
        return {"one": inner, "list": list[inner], "dict": dict[str, inner], "optional": inner | None}[self.container]

    def each(self, value: Any) -> list[Any]:
        if self.container in ("list", "dict"):
            return list(value.values() if self.container == "dict" else value)
        return [] if value is None else [value]

    def run(self, value: Any) -> Any:
        """Do what the class does with the field, and return its new value."""
        content = self.content
        if isinstance(content, Shape):
            first = content.parts[0]
            for inner in self.each(value):
                _store(inner, first.name, first.content.convert(getattr(inner, first.name)))  # type: ignore[union-attr]
            return value
        if value == content.invalid:
            raise ValueError("it is invalid")
        return value if self.code == "check" else getattr(content, str(self.code))(value)

    def factory(self) -> Callable[[], Any]:
        assert isinstance(self.content, Leaf)
        default = self.content.default
        if self.default == "fresh factory":
            return self.content.fresh
        return list if default == [] else lambda: default

    @property
    def has_factory(self) -> bool:
        return self.default is not None and (self.default != "plain" or self.annotation == list[int])


def _store(target: Any, name: str, value: Any) -> None:
    if value is getattr(target, name):
        return  # msgspec 0.19 aborts if a __post_init__ assigns a list during a conversion
    if isinstance(target, msgspec.Struct):
        setattr(target, name, value)
    else:
        object.__setattr__(target, name, value)


@attrs.frozen(eq=False, slots=False)
class Shape:
    """A generated class; its first field is a leaf."""

    kind: str
    parts: tuple[Part, ...]

    @functools.cached_property
    def cls(self) -> type:
        name = f"Generated{next(_numbers)}"
        if self.kind == "attrs":
            return _attrs_class(name, self)
        return _struct(name, self) if self.kind == "struct" else _annotated_class(name, self)

    def hook(self, *, has_field_code: bool) -> Callable[[Any], Any] | None:
        parts = [part for part in self.parts if part.code and not (has_field_code and part.is_field_code)]

        def run(self: Any) -> Any:
            for part in parts:
                _store(self, part.name, part.run(getattr(self, part.name)))
            return self

        return run if parts else None

    def shapes(self) -> Iterator[Shape]:
        yield self
        for part in self.parts:
            if isinstance(part.content, Shape):
                yield from part.content.shapes()

    @property
    def converts(self) -> bool:
        return any(part.code == "convert" for part in self.parts)


def _default(part: Part, factory: str) -> dict[str, Any]:
    if part.has_factory:
        return {factory: part.factory()}
    return {"default": part.content.default} if part.default else {}  # type: ignore[union-attr]


def _attrs_class(name: str, shape: Shape) -> type:
    body: dict[str, Any] = {"__annotations__": {part.name: part.annotation for part in shape.parts}}
    for part in shape.parts:
        converter = part.run if part.code and part.is_field_code else None
        body[part.name] = attrs.field(alias=part.alias, converter=converter, **_default(part, "factory"))
    if hook := shape.hook(has_field_code=True):
        body["__attrs_post_init__"] = hook
    return attrs.define(kw_only=True)(type(name, (), body))


def _struct(name: str, shape: Shape) -> type:
    fields = [
        (part.name, part.annotation, msgspec.field(name=part.alias, **_default(part, "default_factory")))
        for part in shape.parts
    ]
    hook = shape.hook(has_field_code=False)
    made: type = msgspec.defstruct(name, fields, kw_only=True, namespace={"__post_init__": hook} if hook else {})
    return made


def _own_init(self: Any, **given: Any) -> None:
    pydantic.BaseModel.__init__(self, **given)


def _annotated_class(name: str, shape: Shape) -> type:
    """Generate a dataclass or one of pydantic's classes."""
    is_pydantic = shape.kind not in ("dataclass", "frozen dataclass")
    body: dict[str, Any] = {"__annotations__": {}, "__module__": __name__}
    for part in shape.parts:
        is_validated = is_pydantic and part.code and part.is_field_code
        validator = pydantic.AfterValidator(part.run)
        body["__annotations__"][part.name] = Annotated[part.annotation, validator] if is_validated else part.annotation
        field = functools.partial(pydantic.Field, alias=part.alias) if is_pydantic else dataclasses.field
        body[part.name] = field(**_default(part, "default_factory"))
    hook = shape.hook(has_field_code=is_pydantic)
    config = pydantic.ConfigDict(arbitrary_types_allowed=True)
    if shape.kind in MODELS:
        if hook:
            body["check"] = pydantic.model_validator(mode="after")(hook)
        if shape.kind == "model with __init__":
            body["__init__"] = _own_init
        return type(name, (pydantic.BaseModel,), {**body, "model_config": config})
    cls = type(name, (), {**body, "__post_init__": hook} if hook else body)
    if is_pydantic:
        return pydantic.dataclasses.dataclass(cls, kw_only=True, config=config)
    is_frozen = shape.kind == "frozen dataclass"
    return dataclasses.dataclass(cls, kw_only=True, frozen=is_frozen, slots=is_frozen)


def draw_shape(rng: random.Random, depth: int, kind: str | None = None) -> Shape:
    parts = []
    for index in range(rng.randint(1, 4)):
        name = f"field_{depth}_{index}"
        alias, is_field_code = rng.choice([None, f"alias{index}"]), rng.random() < 0.5
        if index and depth and rng.random() < 0.6:
            container = rng.choice(["one", "list", "dict", "optional"])
            code = rng.choice([None, None, None, "convert"])
            parts.append(Part(name, draw_shape(rng, depth - 1), container, alias, None, code, is_field_code))
        else:
            default = rng.choice([None, "plain", "constant factory", "fresh factory"])
            code = rng.choice([None, None, "check", "check", "correct", "correct", "convert"])
            parts.append(Part(name, rng.choice(LEAVES), "one", alias, default, code, is_field_code))
    return Shape(kind or rng.choice(KINDS), tuple(parts))


def draw_object(rng: random.Random, shape: Shape) -> Any:
    given = {}
    for part in shape.parts:
        content = part.content
        if part.default and rng.random() < 0.5:
            continue
        if isinstance(content, Leaf):
            value = content.draw(rng)
        else:
            some = [draw_object(rng, content) for _ in range(1 if part.container == "one" else rng.randrange(3))]
            named = {str(index): inner for index, inner in enumerate(some)}
            value = {"list": some, "dict": named}.get(part.container, some[0] if some else None)
        takes_alias = shape.kind not in ("dataclass", "frozen dataclass", "struct")
        given[part.alias if part.alias and takes_alias else part.name] = value
    return shape.cls(**given)


def state(shape: Shape, value: Any) -> Any:
    """Return everything about an object that must arrive, as plain data."""
    assert type(value) is shape.cls
    found: dict[str, Any] = {"set": sorted(getattr(value, "model_fields_set", ()))}
    for part in shape.parts:
        inner = getattr(value, part.name)
        is_leaf = isinstance(part.content, Leaf)
        found[part.name] = copy.copy(inner) if is_leaf else [state(part.content, each) for each in part.each(inner)]  # type: ignore[arg-type]
    return found


def routes(cls: type) -> list[Callable[[Any], Any]]:
    """Return functions that send a value as an argument, a result, an item of a stream, and in an error."""
    failure = failure_of(cls)
    one: Any = codec(cls, result=cls, requests=cls, raises=(failure,), engine=NATIVE)
    return [
        lambda value: one.decode_arguments(one.encode_arguments((value,), {}))[0],
        lambda value: one.decode_result(one.encode_result(value)),
        lambda value: one.decode_request(one.encode_request(value)),
        lambda value: one.decode_application_error(*one.encode_error(failure(value))).value,
    ]


def may_be_rejected(shape: Shape) -> bool:
    """Return whether validating a model would convert something again, in itself or in a model inside it."""
    return any(one.kind in MODELS and one.converts for one in shape.shapes())


SEEDS = [pytest.param(range(6), id="few"), pytest.param(range(6, 60), id="many", marks=pytest.mark.slow)]


@pytest.mark.parametrize("seeds", SEEDS)
@pytest.mark.parametrize("kind", KINDS)
def test_an_object_arrives_equal_or_the_error_names_the_field(kind: str, seeds: range) -> None:
    arrivals = 0
    for seed in seeds:
        rng = random.Random(f"{kind} {seed}")
        shape = draw_shape(rng, 2, kind)
        check_annotation(shape.cls, "here")
        for send in routes(shape.cls):
            value = draw_object(rng, shape)
            before = state(shape, value)
            try:
                outcome = state(shape, send(value))
            except (InvalidArgument, TypeError) as error:
                outcome = str(error)
            assert state(shape, value) == before, seed
            if outcome == before:
                arrivals += 1
            else:
                assert may_be_rejected(shape), (seed, outcome, before)
                assert re.search(r"\.field_\d_\d\S*: Generated\d+ would change it", outcome), seed
    assert arrivals >= len(seeds) // 2


def places(shape: Shape, packed: dict[str, Any]) -> Iterator[tuple[dict[str, Any], Part]]:
    """Yield each leaf with code, together with the map that holds it."""
    for part in shape.parts:
        if isinstance(part.content, Shape):
            for inner in part.each(packed[part.name]):
                yield from places(part.content, inner)
        elif part.code:
            yield packed, part


def leaves(shape: Shape, value: Any) -> Iterator[tuple[Part, Any]]:
    for part in shape.parts:
        if isinstance(part.content, Shape):
            for inner in part.each(getattr(value, part.name)):
                yield from leaves(part.content, inner)
        else:
            yield part, getattr(value, part.name)


@pytest.mark.parametrize("seeds", SEEDS)
@pytest.mark.parametrize("kind", KINDS)
def test_a_peer_gets_nothing_past_the_validators(kind: str, seeds: range) -> None:
    attempts = 0
    for seed in seeds:
        rng = random.Random(f"peer {kind} {seed}")
        shape = next(one for one in iter(lambda rng=rng: draw_shape(rng, 2, kind), None) if not may_be_rejected(one))  # type: ignore[misc]
        one = codec(shape.cls, engine=NATIVE)
        message = cbor2.loads(one.encode_arguments((draw_object(rng, shape),), {}))
        for holder, part in list(places(shape, message[0])):
            leaf: Any = part.content
            honest = dict(holder)
            holder[part.name] = leaf.invalid
            holder["$rpcnet.unset"] = rng.choice([[], [part.name]])
            with pytest.raises(InvalidArgument, match="rejects it: it is invalid"):
                one.decode_arguments(cbor2.dumps(message))
            if part.code == "correct":
                holder[part.name] = leaf.untidy
                (arrived,) = one.decode_arguments(cbor2.dumps(message))
                if (part, leaf.untidy) in leaves(shape, arrived):
                    assert any(each.converts for each in shape.shapes()), seed
            holder.clear()
            holder.update(honest)
            attempts += 1
    assert attempts >= len(seeds) // 2
