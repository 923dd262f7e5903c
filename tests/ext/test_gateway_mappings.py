"""Mappings that are not dicts, and sentinels, in the gateway's JSON."""

import builtins
import dataclasses
import datetime as dt
from collections.abc import Mapping
from types import MappingProxyType
from typing import Any, TypedDict

import pydantic
import pytest
from _sites import call, in_asyncio, in_both_styles, refusal, site
from pydantic_core import MISSING

import rpcnet

pytestmark = pytest.mark.medium
UNCHANGED: Any = object()


@dataclasses.dataclass
class Patch:
    title: str | None = UNCHANGED
    pages: int = 0


class ModelPatch(pydantic.BaseModel):
    title: str | MISSING = MISSING
    pages: int = 0


@rpcnet.service
class Books:
    @rpcnet.rpc
    async def options(self) -> Mapping[str, dt.date] | None:
        return MappingProxyType({"due": dt.date(2030, 1, 2)})

    @rpcnet.rpc
    async def update(self, title: str | None = UNCHANGED, pages: int = 0) -> ModelPatch:
        return ModelPatch(title=MISSING if title is UNCHANGED else title, pages=pages)

    @rpcnet.rpc
    async def plain(self) -> Patch:
        return Patch(pages=7)


@in_both_styles
@in_asyncio
async def test_an_optional_mapping_is_an_object_and_a_sentinel_is_left_out(style):
    async with site(Books(), style) as (http, _):
        assert await call(http, "/Books/options") == {"due": "2030-01-02"}
        assert await call(http, "/Books/update", pages=7) == {"pages": 7}
        if style == "rpcnet":  # In the other style, pydantic writes the object, and only knows its own sentinel.
            assert await call(http, "/Books/plain") == {"pages": 7}
        assert "/Books/update" in (await http.get("/openapi.json")).json()["paths"]


class Refused(rpcnet.ApplicationError):
    def __init__(self, code: int, extra: dict[str, Any]) -> None:
        super().__init__("refused")
        self.code = code
        self.extra = extra


@in_both_styles
@in_asyncio
async def test_an_error_is_written_without_a_stored_parameter_that_cannot_be_sent(style):
    @rpcnet.service
    class Desk:
        @rpcnet.rpc(raises=[Refused])
        async def ask(self) -> None:
            raise Refused(77, {"cause": OSError()})

    async with site(Desk(), style) as (http, _):
        response = await http.post("/Desk/ask", json={})
    assert response.status_code == 400, response.text
    assert ('"code":77' in response.text, '"extra"' in response.text) == (True, False)


@pytest.mark.skipif(not hasattr(builtins, "frozendict"), reason="frozendict is new in Python 3.15")
@in_both_styles
@in_asyncio
async def test_a_frozendict_is_an_object(style):
    frozendict = vars(builtins)["frozendict"]
    no_days = frozendict()

    class Prices(TypedDict):
        tea: int

    class Menu(pydantic.BaseModel):
        prices: frozendict[str, int]

    @rpcnet.service
    class Cafe:
        @rpcnet.rpc
        async def types(self, menu: Menu, days: frozendict[int, dt.date] = no_days) -> list[str]:
            return [repr(menu.prices), repr(days)]

        @rpcnet.rpc
        async def everywhere(
            self,
        ) -> tuple[Menu, Prices, frozendict[str, int] | None, dict[str, int] | None, dict[str, int], Any]:
            prices = frozendict(tea=3)
            return Menu(prices=prices), prices, prices, prices, prices, frozendict(tea=b"abc")

    async with site(Cafe(), style) as (http, _):
        shown = await call(http, "/Cafe/types", menu={"prices": {"tea": 3}}, days={"1": "2030-01-02"})
        assert shown == [repr(frozendict(tea=3)), repr(frozendict({1: dt.date(2030, 1, 2)}))]
        assert "tea" in await refusal(http, "/Cafe/types", menu={"prices": {"tea": "much"}})
        encoded = "YWJj" if style == "rpcnet" else "abc"
        assert await call(http, "/Cafe/everywhere") == [{"prices": {"tea": 3}}, *[{"tea": 3}] * 4, {"tea": encoded}]
        assert "/Cafe/types" in (await http.get("/openapi.json")).json()["paths"]
