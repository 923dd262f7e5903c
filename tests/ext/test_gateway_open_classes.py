"""Extra fields, unions of typed dicts and fields that pydantic converts pass the gateway, and hide what they should."""

import asyncio
import dataclasses
import threading
from collections.abc import Iterable
from typing import Annotated, Literal

import pytest
from _sites import call, in_asyncio, in_both_styles, refusal, site
from pydantic import VERSION, BaseModel, Field, PlainSerializer, SecretStr, create_model
from typing_extensions import TypedDict

import rpcnet
import rpcnet.ext.asyncio
from rpcnet._core.codec import conversion
from rpcnet._core.schemas import contracts

pytestmark = pytest.mark.medium


class Keys(BaseModel, extra="allow"):
    __pydantic_extra__: dict[str, SecretStr]


class Lengths(TypedDict, extra_items=Annotated[str, PlainSerializer(len)]):
    pass


class Login(TypedDict):
    kind: Literal["login"]
    password: Annotated[str, Field(exclude=True)]


@dataclasses.dataclass
class Wave:
    peak_value: Annotated[complex, Field(validation_alias="peak")] = 0j


class Document(BaseModel, extra="allow"):
    keys: Keys
    lengths: Lengths
    steps: str | Iterable[Login | dict[str, int]]
    wave: Wave
    hidden: complex = Field(4711j, exclude=True)


@rpcnet.service
class App:
    @rpcnet.rpc
    async def echo(self, it: Document) -> Document:
        assert it.hidden == 3j
        it.steps = tuple(it.steps)
        return it


@pytest.mark.skipif(VERSION.startswith("2.12."), reason="this pydantic hides nothing inside an Iterable")
@in_both_styles
@in_asyncio
async def test_they_arrive_and_hide_what_pydantic_hides(style):
    steps = [{"kind": "login", "password": "hunter2"}]
    data = {"keys": {"a": "hunter2"}, "lengths": {"a": "four"}, "steps": steps, "wave": {"peak": "2j"}, "hidden": "3j"}
    async with site(App(), style) as (http, _):
        assert await call(http, "/App/echo", it={**data, "later": [1.5]}) == {
            "keys": {"a": "**********"},
            "lengths": {"a": 4},
            "steps": [{"kind": "login"} if style == "fastapi" else ["Login", {"kind": "login"}]],
            "wave": {"peak_value": "2j"},
            "later": [1.5],
        }
        assert "it.wave.peak" in await refusal(http, "/App/echo", it={**data, "wave": {"peak": "x"}})
        document = (await http.get("/openapi.json")).text
        assert "peak_value" in document
        assert "4711" not in document


@pytest.mark.slow
@in_asyncio
async def test_a_class_is_compiled_once_and_described_once_in_a_thread(monkeypatch):
    big = create_model("Big", **{f"field{number}": (Literal[number], ...) for number in range(30)})
    compiled, threads = [], []
    compile_class, describe = conversion.class_conversion, contracts.describe_service
    monkeypatch.setattr(
        conversion, "class_conversion", lambda *a, **k: compiled.append(a[0].type) or compile_class(*a, **k)
    )
    monkeypatch.setattr(contracts, "describe_service", lambda it: threads.append(threading.get_ident()) or describe(it))

    @rpcnet.service
    class Large:
        @rpcnet.rpc
        async def first(self) -> big: ...

        @rpcnet.rpc
        async def second(self) -> list[big]: ...

    async with rpcnet.ext.asyncio.Node(bind="127.0.0.1:0", services=[Large()]) as node:
        await asyncio.gather(*(node.client.stub(rpcnet.Reflection).describe("Large") for _ in range(3)))
    assert compiled.count(big) == len(threads) == 1
    assert threading.get_ident() not in threads
