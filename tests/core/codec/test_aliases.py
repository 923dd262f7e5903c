"""A type alias is sent like its value, also if it has parameters or contains itself."""

from __future__ import annotations

import datetime as dt
from typing import Any, Literal, ParamSpec, Union

import numpy as np
import pytest
from _contracts import Color, codec, round_trip
from numpy.typing import NDArray
from typing_extensions import TypeAliasType, TypeVar

from rpcnet._core.schemas.cddl import to_cddl
from rpcnet._core.schemas.compatibility import differences
from rpcnet._core.schemas.schema import describe_method
from rpcnet._types.annotations import check_annotation, describe
from rpcnet.errors import ConfigError, InvalidArgument
from rpcnet.services import rpc, service
from rpcnet.testing import check_service

K = TypeVar("K")
T = TypeVar("T")
D = TypeVar("D", default=int)
P = ParamSpec("P")

# The `type` statement needs Python 3.12. These are the same objects, with strings in place of its lazy evaluation.
Pair = TypeAliasType("Pair", tuple[T, T], type_params=(T,))
Inverse = TypeAliasType("Inverse", dict[T, K], type_params=(K, T))
Pairs = TypeAliasType("Pairs", list[Pair[T]], type_params=(T,))
Row = TypeAliasType("Row", list[D], type_params=(D,))
Json = TypeAliasType("Json", "bool | int | str | list[Json] | dict[str, Json] | None")
Tree = TypeAliasType("Tree", "tuple[T, list[Tree[T]]]", type_params=(T,))
Chain = TypeAliasType("Chain", "tuple[Color, Chain] | None")
Nest = TypeAliasType("Nest", "list[Nest | None]")
Key = TypeAliasType("Key", "int | tuple[Key, ...]")
Number = TypeAliasType("Number", int | float)

Late = TypeAliasType("Late", "list[Missing]")  # noqa: F821
Broken = TypeAliasType("Broken", "dt.missing")
Itself = TypeAliasType("Itself", "Itself")
Member = TypeAliasType("Member", "Member | int")
Growing = TypeAliasType("Growing", "list[Growing[list[T]]]", type_params=(T,))
Call = TypeAliasType("Call", int, type_params=(P,))

Three = TypeAliasType("Three", Literal[3])
Rows = TypeAliasType("Rows", tuple[int, Three])
AnyShape = TypeAliasType("AnyShape", tuple[Any, ...])
Array = TypeAliasType("Array", np.ndarray[AnyShape, np.dtype[T]], type_params=(T,))  # NDArray since numpy 2.5
Small = TypeAliasType("Small", np.uint8 | np.int8)
Endless = TypeAliasType("Endless", "np.uint8 | Endless")

DAY = dt.date(2024, 5, 1)
VALUES = [
    (Pair[dt.date], (DAY, DAY)),
    (Pair, (1, "a")),
    (Inverse[Color, str], {"a": Color.RED}),
    (Pairs[Color], [(Color.RED, Color.BLUE)]),
    (Row, [1]),
    (Json, {"a": [1, {"b": [None, True, "c"]}]}),
    (list[Json], [[[1]], 2]),
    (Tree[dt.date], (DAY, [(DAY, [(DAY, [])])])),
    (Chain, (Color.RED, (Color.BLUE, (Color.RED, None)))),
    (Nest, [[None, []]]),
    (set[Key], {(1, (2, ()))}),
    (Number | int | None, 1.5),
]


@pytest.mark.parametrize(("annotation", "value"), VALUES, ids=str)
def test_a_value_of_an_alias_arrives(annotation: Any, value: Any) -> None:
    check_annotation(annotation, "here")
    assert round_trip(annotation, value) == value
    described = describe_method(codec(annotation, result=annotation).definition)
    assert differences(described, described) == []
    assert "Service.method.result" in to_cddl({"methods": {"method": described}})


@pytest.mark.parametrize(
    ("annotation", "value", "problem"),
    [
        (Pair[int], (1, "a"), r"p0\[1\]: expected int, got str"),
        (Row, ["a"], r"p0\[0\]: expected int, got str"),
        (Json, [[{"a": 1.5}]], r"p0\[0\]\[0\]\['a'\]: expected .*, got float"),
        (Tree[int], (1, [(2, [("a", [])])]), r"p0\[1\]\[0\]\[1\]\[0\]\[0\]: expected int, got str"),
    ],
    ids=str,
)
def test_both_sides_check_every_level(annotation: Any, value: Any, problem: str) -> None:
    with pytest.raises(InvalidArgument, match=problem):
        codec(annotation).encode_arguments((value,), {})
    with pytest.raises(InvalidArgument, match=problem):
        codec(annotation).decode_arguments(codec(Any).encode_arguments((value,), {}))


def test_a_value_that_contains_itself_is_rejected() -> None:
    endless: list[Any] = []
    endless.append(endless)
    with pytest.raises(InvalidArgument, match="p0: nests too deep"):
        codec(Json).encode_arguments((endless,), {})


def test_versions_of_an_alias_that_contains_itself_are_compared() -> None:
    old, new = (describe_method(codec(Tree[kind]).definition) for kind in (int, float))
    assert differences(old, new) == []
    assert differences(new, old) == [
        "Service.method: parameter 'p0', element 1: the client sends float, the server reads int"
    ]


@pytest.mark.parametrize(
    ("annotation", "problem"),
    [
        (Late, "Late names 'Missing', which is not defined"),
        (Late | None, "Late names 'Missing', which is not defined"),
        (Broken, "the value of Broken cannot be read"),
        (Itself, "an alias can contain itself only inside"),
        (Member, "an alias can contain itself only inside"),
        (Growing[int], "its type arguments nest too deep"),
        (Call[[int]], "the parameters of an alias must be single types"),
        (Pair[int, int], "Pair takes 1 type arguments, got 2"),
        (Array[Endless], "the type of its elements contains itself"),
        (list["Implicit"], "must be declared with `type` or TypeAliasType"),  # noqa: F821
    ],
    ids=str,
)
def test_an_invalid_alias_is_rejected_with_the_reason(annotation: Any, problem: str) -> None:
    with pytest.raises(ConfigError, match=problem):
        check_annotation(annotation, "here")


@pytest.mark.parametrize(
    ("alias", "plain"),
    [
        (NDArray[np.uint8], np.ndarray[Any, np.dtype[np.uint8]]),
        (NDArray, np.ndarray),
        (Array[np.uint8], np.ndarray[Any, np.dtype[np.uint8]]),
        (Array, np.ndarray),
        (Array[Union[Small, np.float32]], np.ndarray[Any, np.dtype[np.uint8 | np.int8 | np.float32]]),  # noqa: UP007
        (np.ndarray[Rows, Any], np.ndarray[tuple[int, Literal[3]], Any]),
    ],
    ids=str,
)
def test_an_array_may_be_annotated_with_aliases(alias: Any, plain: Any) -> None:
    assert describe(alias) == describe(plain)


def test_the_type_statement_declares_an_alias() -> None:
    names: dict[str, Any] = {}
    exec("type Tree[T] = T | list[Tree[T]]\ntype Late = list[Missing]", names)
    assert round_trip(names["Tree"][dt.date], [DAY, [[DAY]]]) == [DAY, [[DAY]]]
    with pytest.raises(ConfigError, match="Late names 'Missing'"):
        check_annotation(names["Late"], "here")


@pytest.mark.slow
def test_check_service_generates_values_of_aliases_that_contain_themselves() -> None:
    @service
    class Store:
        @rpc
        async def put(self, json: Json, tree: Tree[int], chain: Chain, nest: Nest) -> None: ...

    check_service(Store, generated=15)
