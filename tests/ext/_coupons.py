"""A service with a validator, and three ways to check a token in front of it; also for worker processes."""

import asyncio
from collections.abc import AsyncIterator
from typing import Annotated

from pydantic import AfterValidator

import rpcnet
import rpcnet.ext.asyncio

validated = []
seen = []


def known(code: str) -> str:
    validated.append(code)
    if code != "SPRING":
        raise ValueError("there is no such coupon")
    return code


Code = Annotated[str, AfterValidator(known)]


@rpcnet.service
class Coupons:
    @rpcnet.rpc
    async def in_trio(self, code: Code) -> str:
        return code

    @rpcnet.rpc(asyncio=True)
    async def in_asyncio(self, code: Code, padding: list[list[int]] | None = None) -> str:
        return code

    @rpcnet.rpc
    def in_thread(self, code: Code) -> str:
        return code

    @rpcnet.rpc
    @rpcnet.batched(max_size=4)
    def in_batch(self, code: list[Code]) -> list[str]:
        return code

    @rpcnet.rpc
    async def streamed(self, code: Code) -> AsyncIterator[str]:
        yield code

    @rpcnet.rpc
    def report(self) -> tuple[list[str], list[str]]:
        found = validated[:], seen[:]
        validated.clear()
        seen.clear()
        return found


@rpcnet.hook
def check(call):
    if "token" not in call.metadata:
        raise rpcnet.Unauthenticated("no token")
    try:
        if "read" in call.metadata:
            assert call.arguments
        yield
    except rpcnet.InvalidArgument:
        seen.append(call.method)


async def check_in_trio(call, proceed):
    return await check(call, proceed)


@rpcnet.ext.asyncio.middleware
async def check_in_asyncio(call, proceed):
    await asyncio.sleep(0)
    return await check(call, proceed)


async def passes(call, proceed):
    return await proceed()


HOOK, TRIO, ASYNCIO = [check], [check_in_trio], [check_in_asyncio]
MIXED = [rpcnet.LogSlowCalls(600), passes, rpcnet.ext.asyncio.middleware(passes), check_in_asyncio]
