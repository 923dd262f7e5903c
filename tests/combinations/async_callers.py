"""The callers that use Trio or asyncio."""

import asyncio
import functools
import math

import trio

import rpcnet
import rpcnet.ext.asyncio

from .calls import calls_of, keywords_of, scattered
from .runtimes import Asyncio, Trio


async def _perform(runtime, method, call):
    async def requests():
        for index, number in call.request_numbers():
            await runtime.until(functools.partial(call.may_send, index))
            yield call.hand_over(runtime, number)

    shape = call.plan.shape
    streams = [requests()] if shape.streams_requests else []
    outcome = method(call.argument(runtime), *streams, **keywords_of(call.plan))
    if not shape.streams_results:
        call.take(await outcome)
        return
    async with outcome as results:
        async for result in results:
            call.take(result)
        call.end_results()


def _timeouts(plan):
    """Return the timeout of the stub and that of the caller's block. Every third group leaves it to the stub."""
    return (None, plan.timeout) if plan.group % 3 else (plan.timeout, None)


def _in_trio(client, start_calls):
    async def carry_out(cluster, plan):
        async with trio.open_nursery() as nursery:
            start_calls(nursery, client.method(cluster, plan, timeout=_timeouts(plan)[0]), plan)
            if plan.interrupted_by == "caller":
                await trio.lowlevel.checkpoint()
                await Trio.until(plan.is_interrupted)
                nursery.cancel_scope.cancel()

    async def serve():
        async with client.connect(rpcnet.connect_cluster) as cluster, trio.open_nursery() as nursery:
            plans = client.plans()
            while plan := await trio.to_thread.run_sync(next, plans, None):
                nursery.start_soon(carry_out, cluster, plan)

    trio.run(serve)


def from_trio(client):
    async def make(method, call):
        with call.recorded(), trio.fail_after(_timeouts(call.plan)[1] or math.inf):
            await _perform(Trio, method, call)

    def start_calls(nursery, method, plan):
        for call in calls_of(plan):
            nursery.start_soon(make, method, call)

    _in_trio(client, start_calls)


def from_scatter(client):
    async def items(calls):
        for call in calls:
            yield call.hand_over(Trio, call.number)

    async def scatter(method, plan):
        method = functools.partial(method, **keywords_of(plan)) if plan.has_trap else method

        async def job(call):
            return await method(call.hand_over(Trio, call.number))

        with scattered(plan) as (calls, take), trio.fail_after(_timeouts(plan)[1] or math.inf):
            arguments = (job, calls) if plan.group % 3 == 0 else (method, items(calls))
            async with rpcnet.scatter(*arguments, return_errors=True) as results:
                async for result in results:
                    take(result)

    _in_trio(client, lambda nursery, method, plan: nursery.start_soon(scatter, method, plan))


def from_asyncio(client):
    async def make(method, call):
        with call.recorded():
            async with rpcnet.ext.asyncio.timeout(_timeouts(call.plan)[1]):
                await _perform(Asyncio, method, call)

    async def carry_out(cluster, plan):
        method = client.method(cluster, plan, timeout=_timeouts(plan)[0])
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(make(method, call)) for call in calls_of(plan)]
            if plan.interrupted_by == "caller":
                await asyncio.sleep(0)
                await Asyncio.until(plan.is_interrupted)
                for task in tasks:
                    task.cancel()

    async def serve():
        async with client.connect(rpcnet.ext.asyncio.connect_cluster) as cluster, asyncio.TaskGroup() as group:
            plans = client.plans()
            while plan := await asyncio.to_thread(next, plans, None):
                group.create_task(carry_out(cluster, plan))

    asyncio.run(serve())
