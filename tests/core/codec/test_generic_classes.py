"""Generic classes are sent like others, with the types that their annotation gives for the type variables."""

from __future__ import annotations

import dataclasses
from typing import Any, Generic, NamedTuple, ParamSpec, TypedDict, TypeVar

import attrs
import pytest
from _contracts import Point, codec, round_trip
from _versions import Version, check, generic

from rpcnet._core.schemas.compatibility import differences
from rpcnet._types.annotations import check_annotation
from rpcnet.errors import ConfigError, InvalidArgument

K = TypeVar("K")
T = TypeVar("T")
P = ParamSpec("P")


@attrs.frozen
class Page(Generic[T]):
    items: list[T]
    after: Page[T] | None = None


@dataclasses.dataclass
class Entry(Generic[K, T]):
    key: K
    page: Page[T]
    others: dict[str, T] = dataclasses.field(default_factory=dict)


class Range(NamedTuple, Generic[T]):
    first: T
    last: T


class Choice(TypedDict, Generic[T], total=False):
    value: T


@attrs.frozen
class LongPage(Page[T], Generic[T]):
    length: int = 0


@attrs.frozen
class Pages(Page[list[T]], Generic[T]):
    """Its type variable means something else than that of its base."""


@attrs.frozen
class Growing(Generic[T]):
    inner: Growing[list[T]] | None = None


@attrs.frozen
class Callback(Generic[P]):
    name: str


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (Page[int], Page([1], Page([2]))),
        (Page[Point], Page([Point(1, 2)])),
        (list[Page[int | None]], [Page([1, None])]),
        (Entry[str, int], Entry("a", Page([1]), {"b": 2})),
        (Range[float], Range(1.5, 2.5)),
        (Choice[int], {"value": 1}),
        (LongPage[int], LongPage([1], length=5)),
    ],
)
def test_an_object_of_a_generic_class_arrives(annotation: Any, value: Any) -> None:
    assert round_trip(annotation, value) == value


def test_the_values_of_a_type_variable_are_checked() -> None:
    with pytest.raises(InvalidArgument, match=r"p0: \.?key: expected int, got str|p0\.key: expected int, got str"):
        codec(Entry[int, int]).encode_arguments((Entry("a", Page([1])),), {})
    body = codec(Page[str]).encode_arguments((Page(["a"]),), {})
    with pytest.raises(InvalidArgument, match=r"p0\.items\[0\]: expected int, got str"):
        codec(Page[int]).decode_arguments(body)


VERSIONS = [
    (Page[int], [Page([]), Page([1], Page([2]))]),
    (Page[float], [Page([1.5])]),
    (Page[str], [Page(["a"])]),
    (LongPage[int], [LongPage([1])]),
    (generic(Range, int), [Range(1, 2)]),
]


@pytest.mark.medium
@pytest.mark.parametrize("client", VERSIONS, ids=lambda version: str(version[0]))
def test_schemas_of_generic_classes_are_compatible_exactly_if_calls_succeed(client: Any) -> None:
    for server in VERSIONS:
        check(Version.of(*client), Version.of(*server))


def test_a_schema_names_the_types_of_a_generic_class() -> None:
    both = Version.of(Entry[int, Point], []), Version.of(Entry[str, Point], [])
    assert list(both[0].description["definitions"]) == ["Entry[int, Point]", "Page[Point]", "Point"]
    (towards, *_) = differences(both[0].description, both[1].description)
    assert "the client sends int, the server reads str" in towards


@pytest.mark.parametrize(
    ("annotation", "problem"),
    [
        (Page[complex], "here, field Page.items: complex is not supported"),
        (Pages[int], "Pages[int] is not supported: it derives from Page[list[~T]]; a generic class must keep the type"),
        (Growing[int], "its type arguments nest too deep; a class must contain itself with the same arguments"),
        (generic(Callback, [int]), "the parameters of a generic class must be single types"),
    ],
)
def test_a_generic_class_that_cannot_be_sent_is_rejected_when_declared(annotation: Any, problem: str) -> None:
    with pytest.raises(ConfigError) as caught:
        check_annotation(annotation, "here")
    assert problem in str(caught.value)
