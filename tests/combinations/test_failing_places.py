"""No good job of a batch is lost to a broken node, a short outage or invalid inputs, for every pair of its features.

These cases need several nodes and minutes, so they run in virtual time.
"""

import asyncio
import time
from collections import Counter
from random import Random
from typing import NamedTuple

import pytest
import trio

import rpcnet
import rpcnet.ext.asyncio
from campaign.farms import SELDOM_PROBES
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
