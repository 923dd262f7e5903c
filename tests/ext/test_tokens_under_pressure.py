"""Calls with valid and forged tokens share one connection, and end at random moments."""

import asyncio
import contextvars
import random
import time
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import suppress
from typing import Annotated

import pytest
import trio
from _sites import in_asyncio
from pydantic import AfterValidator

import rpcnet
import rpcnet.ext.asyncio as api
import rpcnet.ext.sync

pytestmark = pytest.mark.slow
token, user = contextvars.ContextVar("token"), contextvars.ContextVar("user", default=None)
validated = []


def note(name: str) -> str:
    validated.append((name, user.get()))
    return name


Name = Annotated[str, AfterValidator(note)]


@rpcnet.service
class TrioAccounts:
    @rpcnet.rpc
    async def in_trio(self, name: Name) -> str:
        await trio.sleep(0.002)
        return user.get()


@rpcnet.service(asyncio=True)
class Accounts:
    @rpcnet.rpc
    async def in_asyncio(self, name: Name) -> str:
        await asyncio.sleep(0.002)
        return user.get()

    @rpcnet.rpc
    async def at_once(self, name: Name) -> str:
        return user.get()

    @rpcnet.rpc
    def in_thread(self, name: Name) -> str:
        time.sleep(0.002)
        return user.get()

    @rpcnet.rpc
    @rpcnet.batched(max_size=4)
    def in_batch(self, name: list[Name]) -> list[str]:
        assert user.get() is None
        return name

    @rpcnet.rpc
    async def streamed(self, name: Name) -> AsyncIterator[str]:
        await asyncio.sleep(0.002)
        yield user.get()


class Hooks:
    """Sends and checks tokens, and records with which context each hook begins and ends."""

    def __init__(self):
        self.begun, self.ended = Counter(), Counter()
        self.cancel_at = {}

    @rpcnet.hook
    def sign(self, call):
        call.metadata["token"] = token.get()
        yield from self._record("client", token)

    @rpcnet.hook
    def check(self, call):
        assert user.get() is None
        if not call.metadata["token"].startswith("valid"):
            raise rpcnet.Unauthenticated(call.metadata["token"])
        user.set(call.metadata["token"])
        yield from self._record("server", user)

    def _record(self, side, variable):
        name = variable.get()
        self.begun[side, name, name] += 1
        self.cancel_at.pop((name, f"{side} begins"), lambda: None)()
        with suppress(rpcnet.StatusError):  # not `finally`, which also runs for a hook that is dropped
            yield
        self.ended[side, name, variable.get()] += 1
        self.cancel_at.pop((name, f"{side} ends"), lambda: None)()


async def in_trio(call, proceed):
    await trio.lowlevel.checkpoint()
    return await proceed()


@api.middleware
async def in_task(call, proceed):
    await asyncio.sleep(0)
    return await proceed()


async def ask(link, blocking, way, method, name, seconds):
    token.set(name)
    service = TrioAccounts if method == "in_trio" and way != "stream" else Accounts
    stub = link.stub(service, timeout=seconds)
    if way == "stream":
        async with stub.streamed(name) as values:
            return "".join([value async for value in values])
    if way == "scatter":
        async with api.scatter(getattr(stub, method), [name]) as values:
            return "".join([value async for value in values])
    if way == "blocking":
        return await asyncio.to_thread(getattr(blocking.stub(service, timeout=seconds), method), name)
    return await getattr(stub, method)(name)


@pytest.mark.parametrize("outer", [[], [in_trio], [in_task]], ids=["hooks", "trio", "asyncio"])
@in_asyncio
async def test_each_call_keeps_its_own_token_however_the_others_end(outer, monkeypatch, caplog):
    monkeypatch.setenv("RPCNET_SECRET", "a secret for one test only, long enough")
    validated.clear()
    hooks, outcomes, never_ran, loop = Hooks(), Counter(), set(), asyncio.get_running_loop()

    async def call(rng, name):
        way = rng.choice(["awaited", "awaited", "stream", "scatter", "blocking"])
        method = rng.choice(["in_trio", "in_asyncio", "at_once", "in_thread", "in_batch"])
        moment = rng.choice(["client begins", "server begins", "server ends", "client ends", "later"])
        ending, delay = rng.choice(["answer", "timeout", moment]), 10 ** rng.uniform(-4, -1)
        task = loop.create_task(ask(link, blocking, way, method, name, delay if ending == "timeout" else 600))
        hooks.cancel_at[name, ending] = lambda: loop.call_soon_threadsafe(task.cancel)
        if ending == "later":
            loop.call_later(delay, task.cancel)
        [outcome] = await asyncio.gather(task, return_exceptions=True)
        outcomes[type(outcome).__name__] += 1
        if getattr(outcome, "never_ran", False):
            never_ran.add(name)
        if isinstance(outcome, asyncio.CancelledError):
            assert ending == moment
        elif ending != "timeout" or not isinstance(outcome, (rpcnet.DeadlineExceeded, rpcnet.ResourceExhausted)):
            assert isinstance(outcome, str if name.startswith("valid") else rpcnet.Unauthenticated), (way, ending)
            assert getattr(outcome, "message", outcome) == name

    async def caller(seed):
        rng = random.Random(seed)
        for number in range(25):
            await call(rng, f"{rng.choice(['valid', 'valid', 'forged'])} {seed}.{number}")

    async with (
        api.Server([Accounts(), TrioAccounts()], middleware=[*outer, hooks.check]) as server,
        api.connect(server.address, middleware=[*outer, hooks.sign]) as link,
    ):
        blocking = rpcnet.ext.sync.connect(server.address, middleware=[hooks.sign])
        try:
            await asyncio.gather(*map(caller, range(12)))
        finally:
            await asyncio.to_thread(blocking.close)
    assert outcomes.keys() >= {"str", "Unauthenticated", "CancelledError", "CallTimeout"}
    assert len(validated) >= outcomes["str"]
    assert [name for name, seen in validated if name != seen or name in never_ran] == []
    assert hooks.begun == hooks.ended
    assert [record.getMessage() for record in caplog.records if record.levelname == "ERROR"] == []
