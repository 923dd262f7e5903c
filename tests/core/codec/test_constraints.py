"""Constraints in annotations are checked at the receiver, as FastAPI checks them."""

from __future__ import annotations

import dataclasses
import datetime as dt
import json
import re
import sys
import uuid
from collections.abc import AsyncIterator
from datetime import UTC, datetime
from decimal import Decimal
from typing import Annotated, Any, NamedTuple, NewType, NotRequired

import annotated_types
import fastapi
import msgspec
import pydantic
import pytest
from _contracts import LIMIT, Page
from pydantic import AfterValidator, BeforeValidator, Field, NegativeInt, PositiveInt
from typing_extensions import TypeAliasType, TypedDict

from rpcnet._core.codec.method_codec import MethodCodec, compile_service
from rpcnet._core.schemas.schema import describe_method
from rpcnet._types.annotations import describe, fields_of
from rpcnet.errors import ConfigError, Internal, InvalidArgument
from rpcnet.services import definition_of, rpc, service
from rpcnet.testing import check_service


def declared(annotation: Any, *default: Any, result: Any = None) -> MethodCodec:
    async def method(self: object, p: Any) -> Any: ...

    method.__annotations__, method.__defaults__ = {"p": annotation, "return": result}, default
    cls = service(type("S", (), {"method": rpc(method)}))
    return compile_service(definition_of(cls), max_depth=64, max_bytes=LIMIT)["method"]


def arrives(codec: MethodCodec, value: Any) -> Any:
    (found,) = codec.decode_arguments(codec.encode_arguments((value,), {}))
    return found


@dataclasses.dataclass
class Line:
    pieces: PositiveInt
    price: Annotated[int, AfterValidator(lambda price: price * 2)] = 1
    note: Annotated[str, Field(min_length=1)] = ""


class Limits(TypedDict):
    most: NotRequired[Annotated[int, Field(le=9)]]


class Size(NamedTuple):
    width: PositiveInt


def first_page(page: Page) -> Page:
    if page.number != 1:
        raise ValueError("not the first page")
    return page


Count = NewType("Count", PositiveInt)
Positives = TypeAliasType("Positives", list[PositiveInt])
Nested = TypeAliasType("Nested", "PositiveInt | list[Nested]")
NOON = dt.datetime(2024, 5, 1, 12, tzinfo=dt.UTC)


@pytest.mark.parametrize(
    ("annotation", "good", "bad", "problem"),
    [
        (PositiveInt, 1, -5, "p: Input should be greater than 0"),
        (Annotated[int, Field(ge=1)], 1, 0, "p: Input should be greater than or equal to 1"),
        (Annotated[int, fastapi.Query(le=3), "pieces"], 3, 4, "p: Input should be less than or equal to 3"),
        (Annotated[int, annotated_types.MultipleOf(2)], 4, 3, "p: Input should be a multiple of 2"),
        (Annotated[int, msgspec.Meta(ge=1)], 1, 0, "p: Expected `int` >= 1"),
        (Annotated[str, Field(pattern="^a+$")], "aa", "ab", "p: String should match pattern"),
        (pydantic.constr(max_length=2), "ab", "abc", "p: String should have at most 2"),
        (pydantic.conlist(PositiveInt, min_length=1), [1], [], "p: List should have at least 1"),
        (pydantic.condecimal(decimal_places=1), Decimal("1.5"), Decimal("1.55"), "p: Decimal input should have"),
        (pydantic.FiniteFloat, 1.5, float("inf"), "p: Input should be a finite number"),
        (pydantic.UUID4, uuid.UUID(int=7, version=4), uuid.UUID(int=7, version=1), "p: UUID version 4 expected"),
        (pydantic.AwareDatetime, NOON, NOON.replace(tzinfo=None), "p: Input should have timezone info"),
        (PositiveInt | None, None, 0, "p: Input should be greater"),
        (Annotated[int | None, Field(ge=1)], None, 0, "p: Input should be greater"),
        (PositiveInt | NegativeInt, -1, 0, "p: Input should be less than 0"),
        (PositiveInt | NegativeInt, 1, 0, "p: Input should be less than 0"),
        (dict[PositiveInt, tuple[PositiveInt, ...]], {1: (1,)}, {1: (1, 0)}, r"p\[1\]\[1\]: Input should be greater"),
        (Count, 1, 0, "p: Input should be greater"),
        (Positives, [1], [1, 0], r"p\[1\]: Input should be greater"),
        (Annotated[Positives, Field(max_length=1)], [1], [1, 1], "p: List should have at most 1"),
        (Annotated[pydantic.JsonValue, Field(max_length=1)], [[1, 2]], [1, 2], "p: List should have at most 1"),
        (Annotated[Page, AfterValidator(first_page)], Page(1), Page(2), "p: not the first page"),
        (Line, Line(1, 3), Line(0), "p.pieces: Input should be greater"),
        (Limits, {"most": 9}, {"most": 10}, "p.most: Input should be less"),
        (Size, Size(1), Size(0), "p.width: Input should be greater"),
    ],
    ids=lambda value: f"{value!s:.40}".partition(" at 0x")[0],
)
def test_an_argument_that_violates_a_constraint_is_rejected(annotation: Any, good: Any, bad: Any, problem: str) -> None:
    codec = declared(annotation)
    assert arrives(codec, good) == good
    with pytest.raises(InvalidArgument, match=f"^S.method: {problem}") as caught:
        arrives(codec, bad)
    assert caught.value.never_ran


@pytest.mark.parametrize("make", [Field, fastapi.Query, fastapi.Body])
def test_a_field_as_the_default_has_the_constraints_and_the_default(make: Any) -> None:
    required, optional = declared(int, make(ge=1)), declared(int, make(10, ge=1))
    for codec in (required, optional):
        with pytest.raises(InvalidArgument, match="greater than or equal to 1"):
            arrives(codec, -5)
    assert required.definition.parameters[0].is_required
    assert describe_method(optional.definition)["parameters"][0]["default"] == 10


def test_a_default_need_not_satisfy_the_constraints() -> None:
    assert arrives(declared(PositiveInt | None, 0), 0) == 0
    assert arrives(declared(pydantic.PositiveFloat, 0), 0) == 0
    with pytest.raises(InvalidArgument):
        arrives(declared(Annotated[list[Annotated[list[int], Field(min_length=1)]], Field(max_length=2)], []), [[]])


def test_validators_convert_an_argument_once_and_leave_a_result_alone() -> None:
    doubled = Annotated[int, AfterValidator(lambda number: number * 2), Field(le=10)]
    codec = declared(list[doubled], result=doubled)
    sent = [2]
    assert (arrives(codec, sent), sent) == ([4], [2])
    assert codec.decode_result(codec.encode_result(2)) == 2
    with pytest.raises(Internal, match="result: Input should be less than or equal to 10"):
        codec.decode_result(codec.encode_result(6))


def test_the_items_of_a_stream_are_checked() -> None:
    codec = declared(AsyncIterator[PositiveInt])
    with pytest.raises(InvalidArgument, match="p: Input should be greater than 0"):
        codec.decode_request(codec.encode_request(0))


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (pydantic.Base64Bytes, b"\xff raw"),
        (Annotated[list[str], BeforeValidator(lambda text: text.split(",")), Field(min_length=1)], ["a", "b"]),
        (Annotated[list[str], BeforeValidator(lambda text, info: text.split(","))], ["a", "b"]),
        (Annotated[dt.datetime, BeforeValidator(dt.datetime.fromisoformat)], NOON),
        (Annotated[int, pydantic.PlainValidator(lambda text: int(re.sub(",", "", text)))], 1000),
        (Annotated[int, {"unhashable": []}, Field(description="pieces")], -1),
        (list[Annotated[int, {"unhashable": []}, Field(lt=0)]], [-1]),
        (PositiveInt | int, -1),
    ],
)
def test_other_metadata_leaves_a_value_alone(annotation: Any, value: Any) -> None:
    assert arrives(declared(annotation), value) == value


def no_markup(text: str) -> str:
    if "<" in text:
        raise TypeError("it has markup")
    return text


def small(number: Any) -> Any:
    if number > 9:
        raise TypeError("it is too large")
    return number


def split(text: str) -> list[str]:
    return text.split(",")


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (Annotated[str, BeforeValidator(no_markup)], "<b>"),
        (Annotated[list[Any], BeforeValidator(lambda texts: [text.strip("<>") for text in texts])], [1, "<b>"]),
        (Annotated[list[Any], BeforeValidator(lambda texts: [re.sub("<", "", text) for text in texts])], [1, "<b>"]),
        (Annotated[Any, BeforeValidator(lambda text: text.strip("<>"))], ["<b>"]),
        (Annotated[int, BeforeValidator(small)], 10),
        (Annotated[int, pydantic.PlainValidator(small)], 10),
        (Annotated[PositiveInt, pydantic.PlainValidator(lambda text: int(text.replace(",", "")))], -5),
        (Annotated[PositiveInt, pydantic.PlainValidator(lambda text, info: int(text.strip()))], -5),
        (
            Annotated[list[int], BeforeValidator(lambda numbers: list(map(small, numbers))), BeforeValidator(split)],
            [10],
        ),
        (Annotated[int, BeforeValidator(lambda number: number if number < 10 else number.misspelt)], 10),
    ],
)
def test_a_peer_cannot_skip_a_validator_by_making_it_fail(annotation: Any, value: Any) -> None:
    with pytest.raises(InvalidArgument, match=r"S\.method: p: "):
        arrives(declared(annotation), value)


@pytest.mark.parametrize("validator", [BeforeValidator, pydantic.PlainValidator])
@pytest.mark.parametrize(
    ("kind", "parser", "value"),
    [
        (datetime, lambda text: datetime.fromisoformat(text.replace("/", "-")), datetime(2020, 1, 1, tzinfo=UTC)),
        (dict[str, int], json.loads, {"a": 1}),
        (bytes, bytes.fromhex, b"a"),
        (bytes, bytes.fromhex, b"ab"),
        (bytes, bytearray.fromhex, b"ab"),
        (bytes, lambda text: text.encode(), b"a"),
        (int, lambda text: int(text, 16), 10),
    ],
)
def test_a_value_that_needs_no_parsing_passes_its_parser(validator: Any, kind: Any, parser: Any, value: Any) -> None:
    assert arrives(declared(Annotated[kind, validator(parser)]), value) == value


def test_only_bytes_skip_a_parser_of_hexadecimal_text() -> None:
    with pytest.raises(InvalidArgument, match=r"S\.method: p: "):
        arrives(declared(Annotated[bytes | list[int], BeforeValidator(bytes.fromhex)]), [1])


def test_constraints_are_not_part_of_the_schema() -> None:
    assert describe_method(declared(list[PositiveInt] | None).definition) == describe_method(
        declared(list[int] | None).definition
    )


def test_an_alias_that_contains_itself_cannot_have_constraints() -> None:
    with pytest.raises(ConfigError, match="parameter 'p': Nested is not supported: an alias that contains itself"):
        declared(Nested)


@pytest.mark.parametrize("is_field", [False, True])
def test_a_constraint_whose_library_is_missing_is_refused(is_field: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    annotation: Any = Annotated[int, annotated_types.Gt(0)]
    monkeypatch.setitem(sys.modules, "pydantic", None)
    with pytest.raises(ConfigError, match=r"parameter 'p'.*cannot be checked.*install the library"):
        declared(dataclasses.make_dataclass("Order", [("pieces", annotation)]) if is_field else annotation)


def test_a_constraint_that_its_library_cannot_apply_is_refused() -> None:
    with pytest.raises(ConfigError, match=r"(?s)cannot be checked.*look-around"):
        declared(Annotated[str, Field(pattern="^(?!admin)")])


User = TypeAliasType("User", Annotated[str, fastapi.Security(str)])


@pytest.mark.parametrize(
    "parameter",
    [(Annotated[str, fastapi.Depends(str)],), (str, fastapi.Depends(str)), (User,), (User | None, None)],
    ids=["annotated", "default", "alias", "optional"],
)
def test_a_dependency_of_fastapi_is_refused(parameter: tuple[Any, ...]) -> None:
    with pytest.raises(ConfigError, match=r"parameter 'p'.*Depends\(\) does not run"):
        declared(*parameter)


@pytest.mark.parametrize(
    ("annotation", "default", "problem"),
    [
        (PositiveInt, 1, "write them in Contract"),
        (int, Field(1, ge=1), "write them in"),
        (int, fastapi.Depends(int), "Depends"),
    ],
)
def test_a_check_that_only_the_implementation_has_is_refused(annotation: Any, default: Any, problem: str) -> None:
    @service
    class Contract:
        @rpc
        async def buy(self, size: PositiveInt, pieces: int = 1) -> None: ...

    async def buy(self: object, size: Any, pieces: Any = default) -> None: ...

    buy.__annotations__ = {"size": PositiveInt, "pieces": annotation}
    with pytest.raises(ConfigError, match=f"parameter 'pieces'.*{problem}"):
        definition_of(type("Shop", (Contract,), {"buy": buy}))


@pytest.mark.slow
def test_check_service_generates_values_that_satisfy_the_constraints() -> None:
    @service
    class Shop:
        @rpc
        async def buy(
            self,
            line: Size,
            year: Annotated[int, Field(ge=2000, le=2002)] | None,
            code: Annotated[str, Field(pattern="^[A-Z]{3}$")],
            name: Annotated[str, Field(min_length=40), AfterValidator(str.strip)],
        ) -> PositiveInt: ...

    check_service(Shop, generated=10)


def test_the_mode_of_a_union_is_not_a_constraint(caplog: pytest.LogCaptureFixture) -> None:
    assert arrives(declared(Annotated[int | str, Field(union_mode="left_to_right")]), "1") == "1"
    with pytest.raises(InvalidArgument, match="pattern"):
        arrives(declared(Annotated[str | None, Field(union_mode="smart", pattern="a")]), "b")
    assert not caplog.records


Content = TypeAliasType("Content", "PositiveInt | list[Content] | Any")


def test_a_union_with_any_has_no_constraints() -> None:
    assert arrives(declared(Content), [-1]) == [-1]


Ordered = TypeAliasType("Ordered", 'Annotated[PositiveInt | list[Ordered], Field(union_mode="left_to_right")]')


def test_a_recursive_alias_with_a_union_mode_cannot_have_constraints_either() -> None:
    with pytest.raises(ConfigError, match="an alias that contains itself"):
        declared(Ordered)


Loose = TypeAliasType("Loose", 'Annotated[PositiveInt | list[Loose] | Any, Field(union_mode="left_to_right")]')


@pytest.mark.parametrize(("alias", "is_delegated"), [(Content, True), (Loose, False)])
def test_a_dataclass_with_such_an_alias_keeps_its_released_encoding_in_a_model(alias: Any, is_delegated: bool) -> None:
    model = pydantic.create_model("Outer", inner=(dataclasses.make_dataclass("Inner", [("value", alias)]), ...))
    assert (fields_of(describe(model))["inner"].delegate is not None) == is_delegated


def test_such_an_alias_with_any_needs_no_warning(caplog: pytest.LogCaptureFixture) -> None:
    declared(dataclasses.make_dataclass("Part", [("content", Loose)]))
    assert not caplog.records
