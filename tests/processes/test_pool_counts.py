"""The counts that a pool keeps stay correct, and spare a job from looking at all worker processes."""

import os
import random
import signal
import sys
from collections import Counter
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest
import trio
from _job_app import Desk, Lab
from _pool_counts import check_counts
from _pools import config, needs_workers, serving, sign, states, until
from _worker_apps import folder

import rpcnet
from rpcnet._processes.process import WorkerProcess
from rpcnet._processes.process_socket import Message
from rpcnet._processes.supervisor import PoolSupervisor

pytestmark = [needs_workers, pytest.mark.slow]
PACKAGE = Path(rpcnet.__file__).parent
NODE_FILES = tuple(str(PACKAGE / path) for path in ("_handlers", "_processes", "_core/scheduling/slots.py"))
PERIODIC = {"_watch", "_on_timer", "_take_message"}
"""What these functions call depends on the elapsed time, and not on the number of jobs."""


def lab(workers, **options):
    return rpcnet.ProcessPool("_job_app:APP", workers=workers, **options)


def is_idle(node):
    return not any(each.calls for each in node.statistics().processes) and not check_counts(node)


@pytest.mark.release
@pytest.mark.parametrize("seed", range(4))
async def test_the_counts_agree_through_crashes_recycling_reloads_cancellations_and_a_drain(seed):
    rng, pool, outcomes = random.Random(seed), lab(3, max_calls=40), set()

    async def call(function, arguments, seconds):
        with trio.move_on_after(seconds), suppress(rpcnet.StatusError):
            await function(*arguments)
            outcomes.add(function)
        check_counts(node)

    async def keep_calling(seed):
        own = random.Random(seed)
        while True:
            await call(*own.choice(calls), own.choice([0.002, 0.02, 60, 60]))

    async def signal_one(number):
        await until(lambda: "ready" in states(node))
        pid = rng.choice([each.pid for each in node.statistics().processes if each.state == "ready"])
        with suppress(ProcessLookupError):
            os.kill(pid, number)
            await trio.sleep(0.3)  # long enough for a stall, if it gets a call
            os.kill(pid, signal.SIGCONT)

    async def reload():
        pool.reload()
        await node._assembly._processes.wait_reloaded()

    async with serving(pool, config=config(queue_timeout=None)) as (node, _):
        stub, desk = node.stub(Lab), node.stub(Desk)
        calls = [(stub.predict, [1]), (stub.serve, ["ada"]), (desk.job, []), (desk.pid, []), (stub.check, [-1])]
        events = [(signal_one, signal.SIGKILL), (signal_one, signal.SIGSTOP), (call, stub.crash, [], 60), (reload,)]
        async with trio.open_nursery() as nursery:
            for _ in range(6):
                nursery.start_soon(keep_calling, rng.random())
            for event, *arguments in rng.sample(events, len(events)):
                outcomes.clear()
                await event(*arguments)
                await until(lambda: len(outcomes) >= 3)
            nursery.cancel_scope.cancel()
        await until(lambda: is_idle(node))
        async with trio.open_nursery() as nursery:
            for _ in range(6):
                nursery.start_soon(call, stub.predict, [2], 60)
            await until(lambda: node.statistics().running_calls["Lab"] or len(nursery.child_tasks) < 6)
            await node.drain()
            assert not node._assembly.table.held_calls()
            nursery.cancel_scope.cancel()  # the other calls wait at their caller for another node
        await until(lambda: is_idle(node))


async def test_a_process_and_its_successor_have_the_slots_of_one_process(monkeypatch):
    """Both are ready for a moment. An executor that hears of the sum of their slots keeps that number of workers."""

    def note_change(pool, original=PoolSupervisor._note_change):
        original(pool)
        if states(node) == ["ready", "ready"]:
            announced.append(slots.capacity(room=1).slots)

    announced, pool = [], lab(1)
    async with serving(pool) as (node, _):
        slots = node._assembly.table.slots["Lab.hold"]
        usual = slots.capacity(room=1).slots
        monkeypatch.setattr(PoolSupervisor, "_note_change", note_change)
        pool.reload()
        await node._assembly._processes.wait_reloaded()
    assert set(announced) == {usual}


@contextmanager
def counting_calls():
    """Yield a list that gets the file and the name of each function that runs on the node's side."""
    names = []

    def note(frame, event, _):
        if event == "call" and frame.f_code.co_filename.startswith(NODE_FILES):
            name = (frame.f_code.co_filename, frame.f_code.co_qualname)
            while frame is not None and frame.f_code.co_name not in PERIODIC:
                frame = frame.f_back
            if frame is None:
                names.append(name)

    before = sys.getprofile()
    sys.setprofile(note)
    try:
        yield names
    finally:
        sys.setprofile(before)


async def calls_per_job(workers):
    """Keep all processes but one busy, let two callers compete for that one, and count the calls of each function."""

    async def run_jobs():
        for _ in range(50):
            await stub.check(0)

    async with serving(lab(workers), config=config(queue_timeout=None)) as (node, _), trio.open_nursery() as holding:
        stub = node.stub(Lab)
        (folder() / "go").unlink(missing_ok=True)
        for number in range(workers - 1):
            holding.start_soon(stub.hold, f"job {number}")
            await sign(f"job {number}")
        await run_jobs()
        with counting_calls() as names:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(run_jobs)
                nursery.start_soon(run_jobs)
        (folder() / "go").touch()
    return Counter({name: count / 100 for name, count in Counter(names).items()})


@pytest.mark.release
async def test_a_job_costs_the_node_no_more_calls_with_more_processes(checked_counts):
    checked_counts.undo()  # the check itself looks at all processes
    few, many = await calls_per_job(1), await calls_per_job(12)
    assert {path for path in NODE_FILES for file, _ in many if file.startswith(path)} == set(NODE_FILES)
    # A look at all processes calls one function eleven times more. The total also depends on the load, which decides
    # how many messages the serving loop finds at a time.
    assert max((many - few).values(), default=0) < 5


async def test_a_busy_process_does_not_repeat_its_counters(monkeypatch):
    def take_message(process, message, argument, original=WorkerProcess._take_message):
        reports.extend([argument] if message is Message.COUNTERS else [])
        original(process, message, argument)

    reports = []
    monkeypatch.setattr(WorkerProcess, "_take_message", take_message)
    async with serving(lab(1)) as (node, _):
        # One long call keeps the process busy. With many calls, a check could find one of them queued, and the
        # process would then rightly repeat its counters as a sign of life.
        async with trio.open_nursery() as nursery:
            nursery.start_soon(node.stub(Lab).hold, "holds")
            await until(lambda: reports)
            await trio.sleep(1.5)  # The process checks its counters six more times.
            (folder() / "go").touch()
        assert reports
        assert all(map(list.__ne__, reports, reports[1:]))
