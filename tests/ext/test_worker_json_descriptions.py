"""A worker process describes the JSON of a large service only on demand."""

import asyncio
import functools
import os
import signal

import pytest
import trio
from _gateway_processes import posix, slow
from _sites import call, in_asyncio, site

import rpcnet
from _stepping import PATIENCE
from rpcnet._processes import json_descriptions
from rpcnet.ext.gateway import _catalog

pytestmark = [slow, posix]
SERVICE = """
import os, threading, typing, pydantic, rpcnet

in_main_thread = []

class Base(pydantic.BaseModel):
    name: str = pydantic.Field(alias="ALIAS")
    chip: str = pydantic.Field("", exclude=True)

    @classmethod
    def __get_pydantic_json_schema__(cls, schema, handler):
        in_main_thread.append(threading.current_thread() is threading.main_thread())
        return handler(schema)

Pet = pydantic.create_model("Pet", __base__=Base, **{f"f{n}": (typing.Literal[n], n) for n in range(60)})

@rpcnet.service
class Pets:
    @rpcnet.rpc
    async def find(self) -> Pet:
        return Pet(ALIAS="Rex", chip="hunter2")

    @rpcnet.rpc
    async def greet(self, pet: Pet) -> None: ...

    @rpcnet.rpc
    async def state(self) -> tuple[str, list[bool], int]:
        return "ALIAS", in_main_thread, os.getpid()
"""


@pytest.fixture
def file(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(tmp_path)
    (found := tmp_path / "large_pets.py").write_text(SERVICE.replace("ALIAS", "petName"))
    return found


async def described(node, style="fastapi"):
    return str(await node.client.stub(rpcnet.Reflection, timeout=PATIENCE).describe_json("Pets", style))


async def test_it_is_computed_once_in_a_thread_and_follows_a_reload(file):
    pool = rpcnet.ProcessPool("large_pets:Pets", workers=1)
    async with rpcnet.Node(services=[pool]) as node:
        assert (await node.client.call_worker("Pets.state"))[1] == []
        assert "petName" in await described(node)
        state = await node.client.call_worker("Pets.state")
        assert set(state[1]) == {False}
        assert "petName" in await described(node)
        assert await node.client.call_worker("Pets.state") == state
        file.write_text(SERVICE.replace("ALIAS", "nickname"))
        pool.reload()
        with trio.fail_after(PATIENCE):
            while (await node.client.call_worker("Pets.state"))[0] != "nickname":  # noqa: ASYNC110 - another process
                await trio.sleep(0.05)
        assert "nickname" in await described(node)


@pytest.mark.usefixtures("file")
async def test_another_worker_process_responds_if_one_is_blocked(monkeypatch):
    monkeypatch.setattr(json_descriptions, "_ASK_INTERVAL", 0.1)
    async with rpcnet.Node(services=[rpcnet.ProcessPool("large_pets:Pets", workers=2)]) as node:
        pids = set()
        with trio.fail_after(PATIENCE):
            while len(pids) < 2:
                pids.add((await node.client.call_worker("Pets.state"))[2])
                await trio.sleep(0.05)
        for pid, style in zip(pids, ("rpcnet", "fastapi"), strict=True):
            os.kill(pid, signal.SIGSTOP)
            try:
                assert "petName" in await described(node, style)
            finally:
                os.kill(pid, signal.SIGCONT)


@pytest.mark.usefixtures("file")
@in_asyncio
async def test_the_gateway_refuses_requests_until_it_knows_what_is_hidden(monkeypatch):
    pool = rpcnet.ProcessPool("large_pets:Pets", workers=1)
    monkeypatch.setattr(_catalog, "_RETRY_INTERVAL", 0)
    monkeypatch.setattr(_catalog, "_DESCRIBE_TIMEOUT", 0.3)
    take, late = json_descriptions.JsonDescriptions.take, []

    def delay(*response):
        late.append(functools.partial(trio.lowlevel.current_trio_token().run_sync_soon, take, *response))

    monkeypatch.setattr(json_descriptions.JsonDescriptions, "take", delay)
    async with site(pool, "rpcnet", ["Pets"]) as (http, _), asyncio.timeout(PATIENCE):
        while True:
            assert (await http.post("/Pets/find", json={})).status_code == 503
            if late:
                break
        monkeypatch.setattr(_catalog, "_DESCRIBE_TIMEOUT", PATIENCE)
        late.pop()()
        shown = str(await call(http, "/Pets/find"))
        assert ("Rex" in shown, "hunter2" in shown) == (True, False)
