"""Middleware sees every admitted call, and can refuse it before a validator runs."""

import contextlib
import sys
from pathlib import Path

import _coupons
import pytest
from _coupons import Coupons
from _sites import client_of, in_asyncio, refusal

import rpcnet
import rpcnet.ext.asyncio as api
from rpcnet.ext.gateway import Gateway

METHODS = ["in_trio", "in_asyncio", "in_thread", "in_batch", "streamed"]
kinds = pytest.mark.parametrize("kind", ["HOOK", "TRIO", "ASYNCIO", "MIXED"])


@pytest.fixture(autouse=True)
def _fresh(monkeypatch):
    monkeypatch.setenv("RPCNET_SECRET", "a secret for one test only, long enough")
    monkeypatch.syspath_prepend(Path(__file__).parent)
    _coupons.validated.clear()
    _coupons.seen.clear()


async def redeem(stub, method, *arguments):
    if method != "streamed":
        return await getattr(stub, method)(*arguments)
    async with stub.streamed(*arguments) as values:
        return "".join([value async for value in values])


async def check_method(node, method, *more):
    stranger, member = node.stub(Coupons), node.stub(Coupons, metadata={"token": "1"})
    with pytest.raises(rpcnet.Unauthenticated):
        await redeem(stranger, method, "WINTER", *more)
    assert await member.report() == ([], [])
    for stub in (member, node.stub(Coupons, metadata={"token": "1", "read": "1"})):
        with pytest.raises(rpcnet.InvalidArgument, match="no such coupon") as raised:
            await redeem(stub, method, "WINTER", *more)
        assert raised.value.never_ran
        validated, seen = await member.report()
        assert (set(validated), seen) == ({"WINTER"}, [f"Coupons.{method}"])
    assert await redeem(member, method, "SPRING", *more) == "SPRING"
    assert await member.report() == (["SPRING"], [])


@pytest.mark.medium
@kinds
@in_asyncio
async def test_in_front_of_every_kind_of_handler(kind):
    async with api.Server([Coupons()], middleware=getattr(_coupons, kind)) as node, api.connect(node.address) as link:
        for method in METHODS:
            await check_method(link, method)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["HOOK", "MIXED"])
@in_asyncio
async def test_with_arguments_that_a_thread_decodes(kind):
    async with api.Server([Coupons()], middleware=getattr(_coupons, kind)) as node, api.connect(node.address) as link:
        await check_method(link, "in_asyncio", [[1000]] * 100_000)


@pytest.mark.slow
@pytest.mark.skipif(sys.platform == "win32", reason="needs worker processes")
@in_asyncio
async def test_in_a_worker_process():
    pool = rpcnet.ProcessPool("_coupons:Coupons", workers=1, middleware="_coupons:MIXED")
    async with api.Server([pool], middleware=[rpcnet.LogSlowCalls(600)]) as node, api.connect(node.address) as link:
        for method in METHODS:
            await check_method(link, method)


@pytest.mark.slow
@kinds
@in_asyncio
async def test_through_a_gateway_whose_hook_adds_the_token(kind):
    metadata, gateway = {}, Gateway(["Coupons"], json_style="fastapi")
    sign = rpcnet.hook(lambda call: call.metadata.update(metadata))
    layers = {"middleware": getattr(_coupons, kind), "client_middleware": [sign]}
    async with (
        api.Node(services=[Coupons()], **layers) as node,
        gateway.serving(node.client),
        client_of(gateway) as http,
    ):
        response = await http.post("/Coupons/in_asyncio", json={"code": "WINTER"})
        assert (response.status_code, _coupons.validated) == (401, [])
        for name in ("token", "read"):
            metadata[name] = "1"
            assert "no such coupon" in await refusal(http, "/Coupons/in_asyncio", code="WINTER")
        assert (await http.post("/Coupons/in_asyncio", json={"code": "SPRING"})).json() == "SPRING"


@in_asyncio
async def test_middleware_can_answer_an_invalid_call_unless_it_returns_a_stream():
    async def forgives(call, proceed):
        with contextlib.suppress(rpcnet.InvalidArgument):
            return await proceed()
        return "forgiven"

    async with api.Server([Coupons()], middleware=[forgives]) as node, api.connect(node.address) as link:
        assert await link.stub(Coupons).in_trio("WINTER") == "forgiven"
        with pytest.raises(rpcnet.Internal):
            await redeem(link.stub(Coupons), "streamed", "WINTER")


@pytest.mark.medium
@in_asyncio
async def test_arguments_that_become_invalid_do_not_hide_that_the_handler_has_run(monkeypatch):
    class UsedUp(list):
        def append(self, code):
            raise ValueError("the coupon is used up")

    @rpcnet.hook
    def audit(call):
        yield
        monkeypatch.setattr(_coupons, "validated", UsedUp())
        assert call.arguments

    async with api.Server([Coupons()], middleware=[audit]) as node, api.connect(node.address) as link:
        with pytest.raises(rpcnet.InvalidArgument, match="used up") as raised:
            await link.stub(Coupons).in_trio("SPRING")
        assert not raised.value.never_ran
