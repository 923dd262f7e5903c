"""Handlers that reuse one object answer with what it held when they returned or raised it."""

from __future__ import annotations

import asyncio
import dataclasses
import threading
from collections.abc import AsyncIterator, Iterator
from typing import Any

import numpy as np
import pytest
import trio

import rpcnet
import rpcnet.ext.asyncio
from _asyncio_loops import run_in

USERS = list(range(20))


class DeniedError(rpcnet.ApplicationError):
    record: dict[str, Any]


class Records(threading.local):
    """One object for each thread."""

    def __init__(self):
        self.record = {"values": np.zeros(4)}

    def of(self, user):
        self.record["user"] = self.record["values"][:] = user
        return self.record


records = Records()


@rpcnet.service(name="Accounts")
class Plain:
    @rpcnet.rpc
    def find(self, user: int) -> dict[str, Any]:
        return records.of(user)

    @rpcnet.rpc(raises=[DeniedError])
    def deny(self, user: int) -> None:
        raise DeniedError(records.of(user))

    @rpcnet.rpc
    def find_last(self, users: Iterator[int]) -> dict[str, Any]:
        return records.of(max(users))

    @rpcnet.rpc(raises=[DeniedError])
    def deny_later(self, user: int) -> Iterator[int]:
        yield user
        raise DeniedError(records.of(user))


@rpcnet.service(name="Accounts")
class InTrio:
    @rpcnet.rpc
    async def find(self, user: int) -> dict[str, Any]:
        return records.of(user)

    @rpcnet.rpc(raises=[DeniedError])
    async def deny(self, user: int) -> None:
        raise DeniedError(records.of(user))

    @rpcnet.rpc
    async def find_last(self, users: AsyncIterator[int]) -> dict[str, Any]:
        return records.of(max([user async for user in users]))

    @rpcnet.rpc(raises=[DeniedError])
    async def deny_later(self, user: int) -> AsyncIterator[int]:
        yield user
        raise DeniedError(records.of(user))


@rpcnet.service(name="Accounts", asyncio=True)
class InAsyncio:
    @rpcnet.rpc
    async def find(self, user: int) -> dict[str, Any]:
        return records.of(user)

    @rpcnet.rpc(raises=[DeniedError])
    async def deny(self, user: int) -> None:
        raise DeniedError(records.of(user))

    @rpcnet.rpc
    async def find_last(self, users: AsyncIterator[int]) -> dict[str, Any]:
        return records.of(max([user async for user in users]))

    @rpcnet.rpc(raises=[DeniedError])
    async def deny_later(self, user: int) -> AsyncIterator[int]:
        yield user
        raise DeniedError(records.of(user))


async def waiting(_call, proceed):
    try:
        return await proceed()
    finally:
        await trio.sleep(0.001)


@pytest.mark.slow
@pytest.mark.parametrize("middleware", [[], [waiting]], ids=["bare", "middleware"])
@pytest.mark.parametrize("service", [Plain, InTrio, InAsyncio])
def test_each_caller_gets_its_own_result_or_error(service, middleware):
    async def find_last(accounts, user):
        return await accounts.find_last([user])

    async def deny(accounts, user):
        with pytest.raises(DeniedError) as denial:
            await accounts.deny(user)
        return denial.value.record

    async def deny_later(accounts, user):
        async with accounts.deny_later(user) as values:
            await anext(values)
            with pytest.raises(DeniedError) as denial:
                await anext(values)
        return denial.value.record

    async def main():
        async with (
            rpcnet.ext.asyncio.Server([service()], middleware=middleware) as server,
            rpcnet.ext.asyncio.connect(server.address) as connection,
        ):
            for call in (lambda accounts, user: accounts.find(user), find_last, deny, deny_later):
                found = await asyncio.gather(*(call(connection.stub(InTrio), user) for user in USERS))
                assert [(each["user"], each["values"][0]) for each in found] == [(user, user) for user in USERS]

    run_in("asyncio", main)


def test_each_caller_gets_what_asyncio_middleware_has_answered_for_it():
    @rpcnet.ext.asyncio.middleware
    async def answer(call, _proceed):
        await everyone.wait()
        record = records.of(call.arguments["user"])
        if call.method.endswith("deny"):
            raise DeniedError(record)
        return record

    async def main():
        async with (
            rpcnet.ext.asyncio.Server([InTrio()], middleware=[answer]) as server,
            rpcnet.ext.asyncio.connect(server.address) as connection,
        ):
            accounts = connection.stub(InTrio)
            found = await asyncio.gather(*map(accounts.find, USERS))
            denials = await asyncio.gather(*map(accounts.deny, USERS), return_exceptions=True)
        for each in (found, [denial.record for denial in denials]):
            assert [(one["user"], one["values"][0]) for one in each] == [(user, user) for user in USERS]

    everyone = asyncio.Barrier(len(USERS))
    run_in("asyncio", main)


@pytest.mark.medium
async def test_middleware_changes_the_answer_but_not_the_object_of_the_handler():
    async def redact(_call, proceed):
        try:
            result = await proceed()
        except DeniedError as error:
            del error.record["values"]
            raise
        del result["values"]
        return result

    config = rpcnet.RpcConfig(tracebacks=True)
    async with (
        rpcnet.Server([InTrio()], middleware=[redact], config=config) as server,
        rpcnet.connect(server.address, config=config) as connection,
    ):
        for user in (1, 2):
            assert await connection.stub(InTrio).find(user) == {"user": user}
            with pytest.raises(DeniedError) as denial:
                await connection.stub(InTrio).deny(user)
            assert denial.value.record == {"user": user}
            assert "in deny" in denial.value.remote_traceback


@dataclasses.dataclass
class Embedding:
    vector: np.ndarray


def embeddings(output, numbers):
    rows = output[: len(numbers)]
    rows[:] = np.array(numbers)[:, None]
    return [DeniedError({"values": row}) if row[0] % 5 == 0 else Embedding(row) for row in rows]


@pytest.mark.medium
@pytest.mark.parametrize("middleware", [[], [waiting]], ids=["bare", "middleware"])
@pytest.mark.parametrize("method", ["plain", "in_trio", "in_asyncio"])
def test_each_call_of_a_batch_gets_its_own_row(method, middleware):
    output = np.zeros((4, 8))

    @rpcnet.service
    class Model:
        @rpcnet.rpc(raises=[DeniedError])
        @rpcnet.batched(max_size=4)
        def plain(self, number: list[int]) -> list[Embedding]:
            return embeddings(output, number)

        @rpcnet.rpc(raises=[DeniedError])
        @rpcnet.batched(max_size=4)
        async def in_trio(self, number: list[int]) -> list[Embedding]:
            return embeddings(output, number)

        @rpcnet.rpc(raises=[DeniedError], asyncio=True)
        @rpcnet.batched(max_size=4)
        async def in_asyncio(self, number: list[int]) -> list[Embedding]:
            return embeddings(output, number)

    async def main():
        async with (
            rpcnet.ext.asyncio.Server([Model()], middleware=middleware) as server,
            rpcnet.ext.asyncio.connect(server.address) as connection,
        ):
            found = await asyncio.gather(*map(getattr(connection.stub(Model), method), USERS), return_exceptions=True)
        rows = [each.record["values"] if isinstance(each, DeniedError) else each.vector for each in found]
        assert [set(row) for row in rows] == [{user} for user in USERS]

    run_in("asyncio", main)
