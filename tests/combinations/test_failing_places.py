"""No good job of a batch is lost to a broken node, a short outage or invalid inputs, for every pair of its features.

These cases need several nodes and minutes, so they run in virtual time.
"""

import asyncio
import time
from collections import Counter
from random import Random
from typing import NamedTuple

import httpx
import pytest
import trio

import rpcnet
import rpcnet.ext.asyncio
from campaign.farms import SELDOM_PROBES
from rpcnet.ext.gateway import Gateway
from rpcnet.testing import run

from .choosing import covering_all_pairs

JOBS, LONG, INVALID = 36, 2, range(12, 24)
OUTAGE = 1.5, 3.5


async def passing_on(call, proceed):
    return await proceed()


OPTIONS = {
    "middleware": {"middleware": [passing_on]},
    "default": {},
    "more_attempts": {"retry": rpcnet.RetryPolicy(max_attempts=5)},
    "hedging": {"hedge": rpcnet.HedgePolicy(delay=30)},
}
DIMENSIONS = {
    "trouble": ["broken_node", "outage", "invalid_inputs"],
    "form": ["scatter", "unordered", "function", "asyncio"],
    "handler": ["trio", "thread"],
    "size": [0, 20_000],
    "timeout": [None, 60],
    "options": list(OPTIONS),
}


class Case(NamedTuple):
    trouble: str
    form: str
    handler: str
    size: int
    timeout: float | None
    options: str


CASES = covering_all_pairs(DIMENSIONS, make=Case, exists=lambda _: True)


def service_for(case, begin):
    @rpcnet.service(name="Batch")
    class InTrio:
        @rpcnet.rpc(idempotent=True, concurrency=2)
        async def work(self, item: tuple[int, bytes]) -> tuple[int, bytes]:
            await trio.sleep(begin(item[0]))
            return item[0], item[1][-8:]

    @rpcnet.service(name="Batch")
    class InThread:
        @rpcnet.rpc(idempotent=True, concurrency=2)
        def work(self, item: tuple[int, bytes]) -> tuple[int, bytes]:
            time.sleep(begin(item[0]))
            return item[0], item[1][-8:]

    return InTrio if case.handler == "trio" else InThread


async def outcomes_of(form, method, items):
    async def function(item):
        return await method(item)

    if form == "asyncio":
        return await asyncio.gather(*map(method, items), return_exceptions=True)
    called = function if form == "function" else method
    async with rpcnet.scatter(called, items, ordered=form != "unordered", return_errors=True) as results:
        return [each async for each in results]


@pytest.mark.slow
@pytest.mark.parametrize("case", CASES, ids=lambda case: "-".join(map(str, case)))
def test_every_good_job_has_its_result_and_does_its_work_once(case):
    items = [(number, Random(number).randbytes(case.size)) for number in range(JOBS)]
    good = [item for item in items if case.trouble != "invalid_inputs" or item[0] not in INVALID]
    worked, failed = Counter(), Counter()

    async def scenario(cluster):
        def begin(number):
            troubles = {
                "broken_node": rpcnet.current_node().name == nodes[0].name,
                "outage": OUTAGE[0] < now() - began < OUTAGE[1],
                "invalid_inputs": number in INVALID,
            }
            (failed if troubles[case.trouble] else worked)[number] += 1
            if troubles[case.trouble]:
                raise OSError(case.trouble)
            return 8 if number == LONG else 1

        async def program():
            nonlocal began
            connect = rpcnet.ext.asyncio.connect_cluster if case.form == "asyncio" else rpcnet.connect_cluster
            async with connect([nodes[0].address], security=cluster.security, **OPTIONS[case.options]) as client:
                began = now()
                outcomes = await outcomes_of(case.form, client.stub(service, timeout=case.timeout).work, items)
                values = [each for each in outcomes if not isinstance(each, rpcnet.Internal)]
                assert sorted(values) == [(number, data[-8:]) for number, data in good]
                assert now() - began < 16
                assert client.statistics().waiting_reasons == {}
            ended.set()

        service, now = service_for(case, begin), trio.lowlevel.current_clock().current_time
        nodes = await cluster.start(3, services=lambda _: [service()], config=SELDOM_PROBES)
        await cluster.converged(within=300)
        began, ended = now(), trio.Event()
        await cluster.spawn(program, asyncio=case.form == "asyncio")
        await ended.wait()

    run(scenario, limit=10_000, max_trace_entries=10, allow_errors=(OSError,))
    assert worked == {number: 1 for number, _ in good}
    assert 0 < max(failed.values()) <= (5 if case.options == "more_attempts" else 3)


@rpcnet.service
class Model:
    """Has jobs and a batched method. Only the jobs are in trouble."""

    def __init__(self, is_in_trouble):
        self.is_in_trouble, self.worked, self.failed, self.batches = is_in_trouble, [], [], []

    @rpcnet.rpc(idempotent=True, concurrency=2)
    async def square(self, number: int) -> int:
        if self.is_in_trouble(self, number):
            self.failed.append(number)
            raise OSError("in trouble")
        self.worked.append(number)
        await trio.sleep(8 if number == LONG else 1)
        return number**2

    @rpcnet.rpc(idempotent=True)
    @rpcnet.batched(max_size=4, max_wait=0.01)
    async def negate(self, number: list[int]) -> list[int]:
        self.batches.append(number)
        return [-each for each in number]


def check_squares(trouble, squares_from):
    """Check the batch that an asyncio function runs with a client, with None for an error. Return the services."""
    good, models = [each for each in range(JOBS) if trouble != "invalid_inputs" or each not in INVALID], []

    async def scenario(cluster):
        def is_in_trouble(model, number):
            troubles = {"broken_node": model is models[0], "outage": OUTAGE[0] < now() - began < OUTAGE[1]}
            return troubles.get(trouble, number in INVALID)

        async def program():
            nonlocal began
            async with rpcnet.ext.asyncio.connect_cluster([nodes[0].address], security=cluster.security) as client:
                began = now()
                assert await squares_from(client) == [each**2 if each in good else None for each in range(JOBS)]
                assert now() - began < 16
            ended.set()

        models.extend(Model(is_in_trouble) for _ in range(3))
        now, unused = trio.lowlevel.current_clock().current_time, iter(models)
        nodes = await cluster.start(3, services=lambda _: [next(unused)], config=SELDOM_PROBES)
        await cluster.converged(within=300)
        began, ended = now(), trio.Event()
        await cluster.spawn(program, asyncio=True)
        await ended.wait()

    run(scenario, limit=10_000, max_trace_entries=10, allow_errors=(OSError,))
    assert sorted(number for each in models for number in each.worked) == good
    assert 0 < max(Counter(number for each in models for number in each.failed).values()) <= 3
    return models


@pytest.mark.slow
@pytest.mark.parametrize("trouble", DIMENSIONS["trouble"])
def test_the_gateway_answers_every_good_job(trouble):
    async def squares_from(client):
        gateway = Gateway(["Model"])
        http = httpx.AsyncClient(transport=httpx.ASGITransport(gateway), base_url="http://localhost")
        async with gateway.serving(client), http:
            answers = await asyncio.gather(*[http.post("/Model/square", json={"number": each}) for each in range(JOBS)])
        assert {each.status_code for each in answers} <= {200, 500}
        return [each.json() if each.is_success else None for each in answers]

    check_squares(trouble, squares_from)


@pytest.mark.slow
@pytest.mark.parametrize("trouble", DIMENSIONS["trouble"])
def test_failing_jobs_hold_no_call_of_a_batched_method(trouble):
    async def squares_from(client):
        stub = client.stub(Model)
        jobs = asyncio.gather(*map(stub.square, range(JOBS)), return_exceptions=True)
        for first in range(0, 200, 10):
            await asyncio.sleep(0.3)
            numbers = range(first, first + 10)
            async with asyncio.timeout(0.1):
                assert await asyncio.gather(*map(stub.negate, numbers)) == [-each for each in numbers]
        return [None if isinstance(each, rpcnet.Internal) else each for each in await jobs]

    for model in check_squares(trouble, squares_from):
        rounds = {number // 10 for batch in model.batches for number in batch}
        assert rounds == set(range(20))  # even while the node pauses
        assert max(map(len, model.batches)) > 1
