"""The scenarios of ``benchmarks/jobs/farm.py`` in virtual time, with nothing set in the callers."""

import runpy
from pathlib import Path
from random import Random
from types import SimpleNamespace

import pytest
import trio
from _farms import Farm, Jobs

import rpcnet
from rpcnet.testing import run

model = SimpleNamespace(**runpy.run_path(str(Path(__file__).parents[3] / "benchmarks/harness/farm_scenarios.py")))
LONG = ("equal", "large", "mixture")


@pytest.mark.slow
@pytest.mark.parametrize(
    "name",
    [pytest.param(name, marks=[pytest.mark.release] * (name in LONG)) for name in model.SCENARIOS if name != "empty"],
)
def test_a_farm_is_almost_as_fast_as_one_ideal_queue(name):
    scenario, runs = model.SCENARIOS[name], []
    jobs = scenario.jobs(Random(1))

    async def play(cluster):
        farm = await Farm.make(cluster, callers=scenario.callers)

        async def join(machine):
            await trio.sleep(machine.joins_at)
            await farm.add(machine.slots, machine.slowness)

        async def call(stub, job):
            await trio.sleep_until(start + job.arrives_at)
            await stub.work(job.number, job.seconds)
            runs.append(model.Run(job.number, 0, 0, 0, trio.current_time() - start))

        async def submit(stub, share):
            async def one(job):
                await call(stub, job)

            async with rpcnet.scatter(one, share) as results:
                assert len([each async for each in results]) == len(share)

        for machine in [each for each in scenario.machines if not each.joins_at]:
            await join(machine)
        await cluster.converged()
        start = trio.current_time()
        async with trio.open_nursery() as nursery:
            for machine in [each for each in scenario.machines if each.joins_at]:
                nursery.start_soon(join, machine)
            for number, caller in enumerate(farm.callers):
                nursery.start_soon(submit, caller.node.stub(Jobs), jobs[number :: scenario.callers])

    run(play)
    # Whether the last job goes to a slow machine is luck.
    luck = max(job.seconds for job in jobs) * (max(machine.slowness for machine in scenario.machines) - 1)
    ideal = model.cost(jobs, model.ideal_runs(scenario.machines, jobs))
    print(name, round(model.cost(jobs, runs) / ideal, 2))
    assert model.cost(jobs, runs) < max(1.1 * ideal, ideal + luck)
