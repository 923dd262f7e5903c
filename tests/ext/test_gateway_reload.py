"""The gateway follows a reload of worker processes."""

from __future__ import annotations

import asyncio

import pytest
from _gateway_processes import posix, slow
from _sites import call, in_asyncio, refusal, site
from _store import Store

import rpcnet
from _stepping import PATIENCE
from rpcnet._builtin.reflection import ReflectionService
from rpcnet.ext.gateway import _catalog

pytestmark = pytest.mark.medium

SERVICE = """
import pydantic, rpcnet

class Pet(pydantic.BaseModel):
    name: str = pydantic.Field(alias="ALIAS")

@rpcnet.service
class Pets:
    @rpcnet.rpc
    async def greet(self, pet: Pet) -> str:
        "Greet a pet by its ALIAS."
        return pet.name

    @rpcnet.rpc
    async def alias(self) -> str:
        return "ALIAS"
"""


@pytest.fixture(autouse=True)
def _renewals_do_not_depend_on_the_time(monkeypatch):
    monkeypatch.setattr(_catalog, "_RENEW_INTERVAL", 0)
    monkeypatch.setattr(_catalog, "_RENEW_WAIT", PATIENCE)


@slow
@posix
@in_asyncio
async def test_the_document_and_the_aliases_follow_a_reload(tmp_path, monkeypatch):
    async def reload(alias: str) -> None:
        file.write_text(SERVICE.replace("ALIAS", alias))
        pool.reload()
        while await call(http, "/Pets/alias") != alias:  # noqa: ASYNC110 - it happens in another process
            await asyncio.sleep(0.05)

    file, pool = tmp_path / "reloaded_pets.py", rpcnet.ProcessPool("reloaded_pets:Pets", workers=1)
    file.write_text(SERVICE.replace("ALIAS", "petName"))
    monkeypatch.syspath_prepend(tmp_path)
    async with site(pool, "rpcnet", ["Pets"]) as (http, _):
        assert "by its petName" in (await http.get("/openapi.json")).text
        await reload("nickname")
        document = (await http.get("/openapi.json")).text
        assert ("by its nickname" in document, "petName" in document) == (True, False)
        await reload("tag")
        assert await call(http, "/Pets/greet", pet={"tag": "Rex"}) == "Rex"


@in_asyncio
async def test_renewals_are_rare_and_a_failed_one_changes_nothing(monkeypatch):
    describe_json, asked = ReflectionService.describe_json, []

    async def only_once(self, name: str, style: str):
        asked.append(name)
        if len(asked) > 1:
            raise rpcnet.DeadlineExceeded("the node is busy")
        return await describe_json(self, name, style)

    monkeypatch.setattr(ReflectionService, "describe_json", only_once)
    async with site(Store(), "rpcnet") as (http, _):
        assert await call(http, "/Store/history") == []
        assert "/Store/history" in (await http.get("/openapi.json")).json()["paths"]
        monkeypatch.setattr(_catalog, "_RENEW_INTERVAL", 3600)
        assert "no parameter" in await refusal(http, "/Store/history", page=1)
        assert await call(http, "/Store/history") == []
    assert asked == ["Store"] * 2
