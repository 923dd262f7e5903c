"""What a call keeps although its timeout, hooks and middleware have no task of their own."""

import asyncio
import contextvars
import dataclasses

import pytest
import trio

import rpcnet
import rpcnet.ext.asyncio as api

user = contextvars.ContextVar("user", default="")


@rpcnet.service
class Jobs:
    has_cleaned_up = False

    @rpcnet.rpc
    async def hang(self) -> None:
        try:
            await trio.sleep_forever()
        finally:
            with trio.CancelScope(shield=True):
                await trio.sleep(0.1)
            self.has_cleaned_up = True

    @rpcnet.rpc
    async def keep_context(self) -> None:
        self.context = contextvars.copy_context()  # as a task does that outlives the call

    @rpcnet.rpc(idempotent=True)
    async def refuse(self) -> None:
        raise rpcnet.Unavailable("not now")


@pytest.fixture(autouse=True)
def _secret(monkeypatch):
    monkeypatch.setenv("RPCNET_SECRET", "a secret for one test only, long enough")


@pytest.mark.slow
async def test_a_nursery_waits_for_the_handler_of_a_child_whose_stub_has_timed_out():
    async with rpcnet.Node(services=[jobs := Jobs()]) as node:
        await node.stub(Jobs).keep_context()
        with pytest.RaisesGroup(rpcnet.DeadlineExceeded):
            async with node.open_nursery() as nursery:
                nursery.start_soon(node.stub(Jobs, timeout=1).hang)
        assert jobs.has_cleaned_up


async def test_an_attribute_that_middleware_gives_a_call_lasts_beyond_its_end():
    async def identify(call, proceed):
        call.user = "guest"
        return await proceed()

    async with rpcnet.Server([jobs := Jobs()], middleware=[identify]) as server, rpcnet.connect(server.address) as link:
        await link.stub(Jobs).keep_context()
        assert jobs.context.run(rpcnet.current_call).user == "guest"


@pytest.mark.medium
async def test_the_watcher_of_each_attempt_has_the_variables_of_its_hook():
    seen = []

    def watch(attempt):
        seen.append(user.get())
        token = user.set("during the attempt")
        return lambda _: (user.reset(token), seen.append(user.get()))

    @rpcnet.hook
    def sign(call):
        user.set("guest")
        call.watch_attempts(watch)

    async with rpcnet.Node(services=[Jobs()], client_middleware=[sign]) as node:
        with pytest.raises(rpcnet.Unavailable):
            await node.stub(Jobs).refuse()
    assert seen == ["guest"] * 2 * rpcnet.RetryPolicy().max_attempts


@pytest.mark.medium
async def test_a_wrapper_can_run_asyncio_middleware_if_the_list_has_such_middleware():
    @rpcnet.service(asyncio=True)
    class Answers:
        @rpcnet.rpc
        async def one(self) -> int:
            return 1

    @api.middleware
    async def adds(call, proceed):
        await asyncio.sleep(0)
        return await proceed() + 1

    async def wrapper(call, proceed):
        return await adds(call, proceed)

    async with rpcnet.Server([Answers()], middleware=[wrapper, adds]) as server, rpcnet.connect(server.address) as link:
        assert await link.stub(Answers).one() == 3


@pytest.mark.medium
async def test_a_frozen_error_passes_a_hook_unchanged():
    @dataclasses.dataclass(frozen=True)
    class SoldOut(Exception):
        item: str

    async def translates(call, proceed):
        try:
            return await proceed()
        except SoldOut as error:
            raise rpcnet.FailedPrecondition(error.item) from None

    async def refuses(call, proceed):
        raise SoldOut("tea")

    layers = [translates, rpcnet.LogSlowCalls(600), refuses]
    async with rpcnet.Server([Jobs()], middleware=layers) as server, rpcnet.connect(server.address) as link:
        with pytest.raises(rpcnet.FailedPrecondition, match="tea"):
            await link.stub(Jobs).refuse()
