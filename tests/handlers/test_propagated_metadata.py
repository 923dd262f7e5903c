"""``RpcConfig.propagate_metadata``: where a token goes, and where it never does."""

import logging
import traceback
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from unittest import mock

import cbor2
import pytest
import trio

import rpcnet
import rpcnet.ext.sync

SECURITY = rpcnet.Security.shared_secret("the secret of these tests, which is long enough")
CONFIG = rpcnet.NodeConfig(rpc=rpcnet.RpcConfig(propagate_metadata=["token"], connect_timeout=60))
ANN = {"token": "ann"}


@rpcnet.service
class Echo:
    @rpcnet.rpc(idempotent=True)
    async def seen(self, _: int = 0) -> dict[str, str]:
        return dict(rpcnet.current_call().metadata)

    @rpcnet.rpc
    async def refuse(self, data: bytes) -> None:
        raise rpcnet.NotFound("nothing")

    @rpcnet.rpc
    async def stream(self) -> AsyncIterator[dict[str, str]]:
        yield dict(rpcnet.current_call().metadata)


@rpcnet.service
class Front:
    async def __aenter__(self):
        self.echo = rpcnet.current_node().stub(Echo)
        return self

    async def __aexit__(self, *error):
        pass

    @rpcnet.rpc
    async def run(self) -> dict[str, str]:
        return await self.body()

    @rpcnet.rpc
    def blocking(self) -> dict[str, str]:
        return rpcnet.ext.sync.current_node().stub(Echo).seen()

    @rpcnet.rpc
    @rpcnet.batched(max_size=4)
    async def batch(self, numbers: list[int]) -> list[dict[str, str]]:
        return [await self.echo.seen()] * len(numbers)

    @rpcnet.loaded()
    async def model(self, name: str) -> AsyncIterator[dict[str, str]]:
        yield await self.echo.seen()


@asynccontextmanager
async def shop(config=CONFIG, **options):
    front = Front()
    async with rpcnet.Node("shop", services=[front, Echo()], security=SECURITY, config=config, **options) as node:

        async def inside(body, token="ann"):
            front.body = body
            return await node.stub(Front, metadata={"token": token, "other": "x"}).run()

        yield node, front, inside


async def test_nothing_follows_by_default():
    async with shop(rpcnet.NodeConfig()) as (_, front, inside):
        assert await inside(front.echo.seen) == {}


@pytest.mark.medium
async def test_a_key_that_is_spelled_like_a_header_matches_what_the_gateway_forwards(caplog, monkeypatch):
    monkeypatch.setattr("rpcnet._util.logs._field_names", {})

    async def log_and_call():
        logging.getLogger("rpcnet.rpc").warning("low credit")
        return await front.echo.seen()

    config = rpcnet.RpcConfig(propagate_metadata=["Token"], log_metadata=["Other"], connect_timeout=60)
    async with shop(rpcnet.NodeConfig(rpc=config)) as (_, front, inside):
        assert await inside(log_and_call) == ANN
    assert [record.Other for record in caplog.records if record.msg == "low credit"] == ["x"]


@pytest.mark.medium
async def test_the_calls_of_a_handler_encode_its_token_once_and_only_pass_it_on_where_they_may():
    async def call_often():
        # Only in that module, because the Python codec also uses cbor2 for the results.
        with mock.patch("rpcnet._core.calls.bodies.cbor2", wraps=cbor2) as spy:
            assert [await front.echo.seen() for _ in range(3)] == [ANN] * 3
        assert spy.dumps.call_args_list.count(mock.call(ANN)) == 1
        with rpcnet.detached():
            assert await front.echo.seen() == {}
        return await node.stub(Echo, metadata={"own": "x"}).seen()

    async with shop() as (node, front, inside):
        assert await inside(call_often) == {"own": "x", **ANN}


async def test_a_stub_overrides_a_key_in_its_listed_spelling():
    config = rpcnet.RpcConfig(propagate_metadata=["Token"], connect_timeout=60)
    async with shop(rpcnet.NodeConfig(rpc=config)) as (_, _, inside):
        own = {"Token": "service"}
        assert await inside(lambda: rpcnet.current_node().stub(Echo, metadata=own).seen()) == own


@pytest.mark.medium
async def test_the_listed_keys_follow_through_every_client_of_the_node():
    async def passing(call, proceed):
        return await proceed()

    async def streamed():
        async with front.echo.stream() as values:
            return await anext(values)

    async with shop() as (node, front, inside):
        assert await inside(front.echo.seen) == await inside(streamed) == ANN
        assert await node.stub(Front, metadata=ANN).blocking() == ANN
        assert await inside(node.stub(Front).blocking) == ANN  # two hops
        for options in ({}, {"middleware": [passing]}, {"hedge": rpcnet.HedgePolicy()}):
            assert await inside(rpcnet.ClusterClient(node, **options).stub(Echo).seen) == ANN
        assert await inside(node.stub(Echo, metadata={"token": "own"}).seen) == {"token": "own"}
        assert await front.echo.seen() == {}


@pytest.mark.slow
async def test_concurrent_users_of_one_stub_keep_their_own_tokens():
    async def scattered():
        async with rpcnet.scatter(front.echo.seen, range(6), concurrency=2) as results:
            [token] = {each.get("token") async for each in results}
        return {"token": token}

    async def user(token):
        assert await inside(scattered, token) == {"token": token}
        assert await node.stub(Front, metadata={"token": token}).blocking() == {"token": token}
        assert await node.stub(Front).blocking() == {}

    async with shop() as (node, front, inside), trio.open_nursery() as nursery:
        for number in range(50):
            nursery.start_soon(user, f"user {number}")


@pytest.mark.medium
async def test_nothing_reaches_another_cluster_with_the_same_names_secret_and_settings():
    options = {"security": SECURITY, "config": CONFIG.rpc}
    async with (
        shop() as (_, _, inside),
        shop() as (twin, _, _),
        rpcnet.connect(twin.address, **options) as connection,
        rpcnet.connect_cluster([twin.address], **options) as cluster,
    ):
        for client in (twin, rpcnet.ClusterClient(twin), connection, cluster):
            assert await inside(client.stub(Echo).seen) == {}


@pytest.mark.medium
async def test_nothing_reaches_a_builtin_service_a_batch_or_a_loader():
    sent = {}

    async def builtin():
        await node.stub(rpcnet.Admin, node=node.id).info()
        return sent["rpcnet.Admin.info"]

    async def loading():
        async with front.model("a") as value:
            return value

    record = rpcnet.hook(lambda call: sent.update({call.method: dict(call.metadata)}))
    async with shop(client_middleware=[record]) as (node, front, inside):
        assert await inside(builtin) == await inside(loading) == {}
        assert await inside(lambda: node.stub(Front).batch(1)) == {}
        assert sent["Front.batch"] == ANN  # for the middleware around each call of the batch


@pytest.mark.medium
@pytest.mark.parametrize("ending", ["result", "error", "cancelled"])
async def test_nothing_reaches_work_that_is_detached_or_outlives_its_call(ending):
    seen = []

    async def later():
        await node._assembly.endpoint.calls.wait_idle()
        seen.append(await front.echo.seen())
        rpcnet.current_call()  # as a log record does
        seen.append(await front.echo.seen())

    async def body():
        with rpcnet.detached():
            seen.append(await front.echo.seen())
        nursery.start_soon(later)
        if ending == "error":
            raise rpcnet.NotFound("nothing")
        if ending == "cancelled":
            scope.cancel()
            await trio.sleep_forever()
        return {}

    async with shop() as (node, front, inside), trio.open_nursery() as nursery:
        with trio.CancelScope() as scope, suppress(rpcnet.NotFound):
            await inside(body)
    assert seen == [{}] * 3


@pytest.mark.medium
@pytest.mark.parametrize("size", [1, 100_000])
async def test_the_variables_of_a_failed_nested_call_do_not_show_the_token(size):
    async def body():
        try:
            await front.echo.refuse(bytes(size))
        except rpcnet.NotFound as error:
            frames = [frame for frame, _ in (*traceback.walk_tb(error.__traceback__), *traceback.walk_stack(None))]
            return {frame.f_code.co_name: "" for frame in frames if "sesame" in repr(frame.f_locals)}

    async with shop() as (_, front, inside):
        assert await inside(body, "sesame") == {}


@pytest.mark.parametrize("keys", ["token", [""], [1], ["x-*"], None])
def test_the_keys_are_a_list_of_names(keys):
    with pytest.raises(rpcnet.ConfigError, match="must be a list of metadata keys"):
        rpcnet.RpcConfig(propagate_metadata=keys)


def test_a_server_refuses_the_setting():
    with pytest.raises(rpcnet.ConfigError, match="needs a Node"):
        rpcnet.Server([Echo()], config=CONFIG.rpc)
