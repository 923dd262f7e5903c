"""Annotations of what is never sent may name things that only exist for type checkers."""

import sys
import types
from typing import Any

import cbor2
import pytest
from _contracts import codec, round_trip

from rpcnet._types.annotations import check_annotation
from rpcnet.errors import ConfigError, InvalidArgument
from rpcnet.services import definition_of

SOURCE = """
import dataclasses, json, threading
from typing import Annotated, ClassVar
import attrs, pydantic, rpcnet

@dataclasses.dataclass
class Order:
    count: Annotated[int, pydantic.Field(gt=0)]
    log: ClassVar[Logger | None] = None
    session: dataclasses.InitVar[Session | None] = None
    cache: Cache | None = dataclasses.field(default=None, init=False, compare=False)

@attrs.define
class Line:
    tool: "ClassVar[json.missing.Tool]"
    lock: "ClassVar[threading.Event[int]]"
    count: Annotated[int, pydantic.Field(gt=0)]
    log: ClassVar[Logger | None] = None
    cache: Cache | None = attrs.field(default=None, init=False, eq=False)

@dataclasses.dataclass
class Needed:
    log: ClassVar[Logger | None] = None
    prices: list[Money] = dataclasses.field(init=False)

@rpcnet.service
class Shop:
    @rpcnet.around_calls
    async def transaction(self) -> AsyncIterator[None]:
        yield

    @rpcnet.rpc
    async def order(self: Self, count: int) -> int: ...
"""


@pytest.fixture(params=["", "from __future__ import annotations"], ids=["deferred", "strings"])
def shop(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Any:
    module = types.ModuleType("shop")
    monkeypatch.setitem(sys.modules, "shop", module)
    exec(compile(request.param + SOURCE, "shop.py", "exec"), vars(module))
    return module


@pytest.mark.parametrize("name", ["Order", "Line"])
def test_a_class_arrives_and_keeps_its_constraints(shop: Any, name: str) -> None:
    cls = getattr(shop, name)
    assert round_trip(cls, cls(3)) == cls(3)
    with pytest.raises(InvalidArgument, match="greater than 0"):
        codec(cls).decode_arguments(cbor2.dumps([{"count": 0}]))


def test_a_field_that_would_be_sent_still_needs_its_annotation(shop: Any) -> None:
    with pytest.raises(ConfigError, match="Needed names 'Money', which is not defined"):
        check_annotation(shop.Needed, "here")


def test_a_service_needs_no_annotation_of_self_or_of_around_calls(shop: Any) -> None:
    assert definition_of(shop.Shop).methods["order"].result is int
