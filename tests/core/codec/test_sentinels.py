"""A sentinel that is the default of a field or a parameter is left out, so the receiver gets its own."""

import dataclasses
from typing import Annotated, Any

import attrs
import cbor2
import pydantic
import pytest
from _contracts import NATIVE, codec
from pydantic_core import MISSING

from rpcnet._core.codec.method_codec import compile_method
from rpcnet.errors import InvalidArgument
from rpcnet.services import definition_of, rpc, service

UNCHANGED: Any = object()


class Model(pydantic.BaseModel):
    title: str | MISSING = MISSING
    pages: int = 0


@pydantic.dataclasses.dataclass
class Validated:
    title: str | MISSING = MISSING
    pages: int = 0


@dataclasses.dataclass
class Plain:
    title: str | None = UNCHANGED
    pages: int = 0


@attrs.frozen
class Named:
    title: Annotated[str, pydantic.Field(min_length=1)] | MISSING = MISSING
    pages: int = 0


@pytest.mark.parametrize("engine", [None, NATIVE])
@pytest.mark.parametrize("cls", [Model, Validated, Plain, Named])
def test_a_field_that_has_its_sentinel_is_left_out(cls: Any, engine: Any) -> None:
    one = codec(result=cls, engine=engine)
    sentinel = cls().title
    body = one.encode_result(cls(title=sentinel, pages=7))
    assert cbor2.loads(body) == {"pages": 7}
    assert one.decode_result(body).title is sentinel
    assert one.decode_result(one.encode_result(cls(title="a"))) == cls(title="a")


def test_another_sentinel_than_the_default_is_refused() -> None:
    with pytest.raises(InvalidArgument, match=r"p0\.title: expected str \| None, got object"):
        codec(Plain).encode_arguments((Plain(title=object()),), {})


def test_a_union_with_a_sentinel_keeps_its_constraints() -> None:
    with pytest.raises(InvalidArgument, match="at least 1 character"):
        codec(Named).decode_arguments(cbor2.dumps([{"title": ""}]))


@service
class Books:
    @rpc
    async def update(
        self, key: int, title: str | None = UNCHANGED, year: pydantic.PositiveInt | MISSING = MISSING, text: str = ""
    ) -> None: ...


@pytest.mark.parametrize("engine", [None, NATIVE])
@pytest.mark.parametrize("text", ["short", "long" * 100_000], ids=["short", "long"])
def test_a_parameter_that_has_its_sentinel_is_sent_as_omitted(engine: Any, text: str) -> None:
    one = compile_method(definition_of(Books).methods["update"], max_depth=8, max_bytes=1 << 20, engine=engine)
    for args in [(1,), (1, UNCHANGED, MISSING)]:
        body = bytes(one.encode_arguments(args, {"text": text}))
        assert one.decode_arguments(body) == [1, UNCHANGED, MISSING, text]
    with pytest.raises(InvalidArgument, match=r"title: expected str \| None, got object"):
        one.encode_arguments((1, object()), {})
    with pytest.raises(InvalidArgument, match="key: expected int"):
        one.decode_arguments(cbor2.dumps([cbor2.undefined]))
