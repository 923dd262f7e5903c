"""What a model hides in its own JSON does not reach the clients of a gateway, whichever way a call takes."""

from __future__ import annotations

import asyncio
import base64
import json
import sys
import uuid
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
import trio
from _accounts import ANN, EVERYTHING, HIDDEN, MASK, Accounts, Locked, User, middleware, shown
from _sites import LINES, call, client_of, events_of, in_asyncio, in_both_styles, refusal, site

import rpcnet
import rpcnet.ext.asyncio
from rpcnet.ext.gateway import Gateway

pytestmark = pytest.mark.medium

with_processes = pytest.mark.skipif(sys.platform == "win32", reason="needs worker processes")


async def check_results(http):
    for method in ("me", "in_thread", "in_asyncio"):
        assert await call(http, f"/Accounts/{method}") == shown()
    assert await call(http, "/Accounts/everything") == EVERYTHING
    assert await call(http, "/Accounts/code") == "42"
    assert await call(http, "/Accounts/pair") in ({"user": shown(), "code": "42"}, [shown(), "42"])
    expected = {"everything": EVERYTHING, "wrapped": {"inner": 6}, "vault": MASK, "vector": [0, 0]}
    assert await call(http, "/Accounts/mixed", size=2) == expected


async def check_streams(http):
    assert events_of(await http.post("/Accounts/users", json={})) == [shown(), shown("\u2028")]
    renamed = await http.post("/Accounts/rename", content=b'{"name": "bo", "password_hash": "HIDDEN"}', headers=LINES)
    assert events_of(renamed) == [shown("BO")]
    assert (await http.post("/Accounts/keys", json={})).text == MASK


async def check_errors(http):
    for how, message, fields in [
        ("locked", "Locked(user=..., tries=3)", {"user": shown(), "tries": 3}),
        ("forever", "LockedForever(user=..., tries=3)", {"user": shown(), "tries": 3}),
        ("expired", "the account has expired", {"user": shown()}),
    ]:
        error = (await http.post("/Accounts/log_in", json={"how": how})).json()
        [detail] = error["details"]
        assert (error["message"], detail["debug"]) == (message, fields)
        assert json.loads(base64.b64decode(detail["value"] + "==")) == fields


async def check_document(http):
    response = await http.get("/openapi.json")
    schemas = response.json()["components"]["schemas"]
    assert HIDDEN not in response.text
    assert list(schemas["Accounts.User"]["properties"]) == ["name", "token", "card", "initial"]
    assert "password_hash" in schemas["Accounts.User-Input"]["properties"]
    outputs = json.dumps([one for name, one in schemas.items() if "-Input" not in name])
    assert [name for name in ("password_hash", "note", "pin", "private") if f'"{name}"' in outputs] == []
    assert HIDDEN not in await refusal(http, "/Accounts/greet", unknown=1)


async def check_batches(http, node):
    """Python callers get everything, even from a batch that they share with the gateway."""
    stub = node.client.stub(Accounts)
    found = await asyncio.gather(
        *(one for name in "abc" for one in (call(http, "/Accounts/find", name=name), stub.find(name)))
    )
    assert found == [one for name in "abc" for one in (shown(name), User(name=name))]
    assert (await stub.me()).password_hash == HIDDEN
    with pytest.raises(Locked, match=HIDDEN):
        await stub.log_in("locked")


@pytest.mark.slow
@in_both_styles
@pytest.mark.parametrize("check", [check_results, check_streams, check_errors, check_document])
@in_asyncio
async def test_what_models_hide_is_hidden(style, check):
    async with site(Accounts(), style) as (http, _):
        await check(http)


@pytest.mark.slow
@in_both_styles
@pytest.mark.parametrize("place", ["node", pytest.param("worker", marks=[pytest.mark.slow, with_processes])])
@in_asyncio
async def test_it_is_hidden_with_middleware_batches_and_worker_processes(style, place, monkeypatch):
    monkeypatch.syspath_prepend(Path(__file__).parent)
    monkeypatch.chdir(Path(__file__).parent)
    pool = rpcnet.ProcessPool("_accounts:Accounts", workers=1, middleware="_accounts:middleware")
    async with site(Accounts() if place == "node" else pool, style, ["Accounts"], middleware=middleware) as (
        http,
        node,
    ):
        for check in (check_results, check_streams, check_errors, check_document):
            await check(http)
        await check_batches(http, node)
        assert (await http.post("/Accounts/find", json={"name": "root"})).status_code == 404
        assert await call(http, "/Accounts/greet", user={"name": "bo"}, times=2) == "bo 6 6 2"


@in_both_styles
@pytest.mark.slow
@in_asyncio
async def test_it_is_hidden_in_long_results(style):
    async with site(Accounts(), style) as (http, _):
        assert await call(http, "/Accounts/many", count=30_000) == [shown()] * 30_000
        found = await call(http, "/Accounts/mixed", size=100_000)
        assert (found["everything"], found["vector"]) == (EVERYTHING, [0] * 100_000)


@in_asyncio
async def test_client_middleware_reads_and_replaces_results_that_are_hidden_already():
    async def adding(_, proceed):
        result = await proceed()
        return result | {"seen": sorted(result)} if "card" in result else result

    gateway = Gateway(["Accounts.me"])
    async with (
        rpcnet.ext.asyncio.Node(bind="127.0.0.1:0", services=[Accounts()]) as node,
        rpcnet.ext.asyncio.connect_cluster([node.address], middleware=[adding]) as cluster,
        gateway.serving(cluster),
        client_of(gateway) as http,
    ):
        assert await call(http, "/Accounts/me") == shown() | {"seen": ["card", "initial", "name", "token"]}
        assert "Everything" not in (await http.get("/openapi.json")).text


@with_processes
@pytest.mark.slow
@in_asyncio
async def test_a_result_that_middleware_has_kept_from_a_python_caller_is_not_sent(monkeypatch):
    kept = []

    async def caching(_, proceed):
        kept[:] = kept or [await proceed()]
        return kept[0]

    monkeypatch.chdir(Path(__file__).parent)
    pool = rpcnet.ProcessPool("_accounts:Accounts", workers=1)
    async with site(pool, "rpcnet", ["Accounts"], middleware=[caching]) as (http, node):
        assert await node.client.stub(Accounts).me() == ANN
        response = await http.post("/Accounts/me", json={})
    assert (response.status_code, HIDDEN in response.text) == (500, False)


@pytest.mark.slow
@in_both_styles
@in_asyncio
async def test_every_default_works(style):
    limit, logo = ("Infinity", "YWI=") if style == "rpcnet" else (None, "ab")
    async with site(Accounts(), style) as (http, _):
        expected = {"tenant": str(uuid.UUID(int=7)), "limit": limit, "logo": logo, "tags": ["new"]}
        assert await call(http, "/Accounts/plan", page=2) == expected
        assert (await call(http, "/Accounts/plan", tags=["a"]))["tags"] == ["k", "a", "1"]
        assert await call(http, "/Accounts/greet", times=3) == "ann 6 6 3"


class Errors:
    class Refused(rpcnet.ApplicationError):
        tries: int

    class RefusedBy(Refused):
        by: User


@rpcnet.service
class Door:
    @rpcnet.rpc(raises=[Errors.Refused])
    async def check(self) -> None:
        raise Errors.RefusedBy(3, ANN)

    @rpcnet.rpc(raises=[Errors.Refused])
    async def open(self) -> None:
        await rpcnet.current_call().node.stub(Door).check()


@in_asyncio
async def test_the_message_of_an_error_from_a_nested_call_does_not_show_the_fields_of_a_subclass():
    async with site(Door(), "rpcnet") as (http, _):
        assert await refusal(http, "/Door/check") == "RefusedBy(tries=3)"
        assert await refusal(http, "/Door/open") == "Refused(tries=3)"


@rpcnet.service
class Desk:
    def __init__(self):
        self.waiting, self.is_open = [], False

    @rpcnet.rpc
    async def wait(self, user: User) -> AsyncIterator[User]:
        self.waiting.append(user.name)
        try:
            yield user
            while not self.is_open:  # noqa: ASYNC110 - it changes in asyncio
                await trio.sleep(0.005)
            yield user
        finally:
            self.waiting.remove(user.name)

    @rpcnet.rpc(allow="role=admin")
    async def guarded(self, user: User) -> User:
        return user


@pytest.mark.slow
@in_both_styles
@in_asyncio
async def test_json_calls_and_other_calls_on_one_connection_share_the_rules_but_no_results(style):
    async def in_python(name):
        async with cluster.stub(Desk).wait(User(name=name)) as users:
            return [user async for user in users]

    async def in_json(name):
        return await http.post("/Desk/wait", json={"user": {"name": name}})

    async def until_waiting(*names):
        while sorted(desk.waiting) != sorted(names):  # noqa: ASYNC110 - it changes in Trio
            await asyncio.sleep(0.005)

    async def mixed_calls(turns):
        """Both kinds of each call, beside two that are cancelled after so many turns of the loop."""
        stub = cluster.stub(Accounts)
        doomed = [asyncio.ensure_future(one) for one in (call(http, "/Accounts/find", name="x"), stub.find("y"))]
        pairs = [(call(http, f"/Accounts/{name}"), getattr(stub, name)()) for name in ("me", "in_thread", "in_asyncio")]
        pairs += [(call(http, "/Accounts/find", name="ann"), stub.find("ann"))]
        calls = asyncio.gather(*(one for pair in pairs for one in pair))
        for _ in range(turns):
            await asyncio.sleep(0)
        for task in doomed:
            task.cancel()
        assert await calls == [shown(), ANN] * 4
        await asyncio.gather(*doomed, return_exceptions=True)

    desk, gateway = Desk(), Gateway(["Accounts", "Desk"], json_style=style)
    config = rpcnet.NodeConfig(rpc=rpcnet.RpcConfig(method_limits={"Desk.wait": 2}))
    async with (
        rpcnet.ext.asyncio.Node(bind="127.0.0.1:0", services=[Accounts(), desk], config=config) as node,
        rpcnet.ext.asyncio.connect_cluster([node.address]) as cluster,
        gateway.serving(cluster),
        client_of(gateway) as http,
    ):
        first, second = asyncio.create_task(in_python("a")), asyncio.create_task(in_json("b"))
        await until_waiting("a", "b")
        assert (await in_json("c")).status_code == 429
        with pytest.raises(rpcnet.ResourceExhausted):
            await in_python("c")
        assert (await http.post("/Desk/guarded", json={"user": {"name": "c"}})).status_code == 403
        await asyncio.gather(*(mixed_calls(turns) for turns in (1, 3, 6, 12, 24)))
        second.cancel()
        await until_waiting("a")
        third = asyncio.create_task(in_json("c"))
        await until_waiting("a", "c")
        desk.is_open = True
        assert (await first, events_of(await third)) == ([User(name="a")] * 2, [shown("c")] * 2)
