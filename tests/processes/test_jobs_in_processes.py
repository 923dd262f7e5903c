"""A bad process or input costs only itself, with real worker processes."""

import os
import signal
import subprocess
import sys
import tracemalloc
from collections import Counter
from types import SimpleNamespace

import pytest
import trio
from _job_app import Desk, Lab
from _pools import PATIENCE, command, config, connected, gil_held, needs_workers, pids, serving, sign, states, until
from _worker_apps import folder

import rpcnet
from rpcnet._core.codec.typed_arrays import ReceivedParts
from rpcnet._processes import pool_seat, supervisor
from rpcnet._processes.jobs import pool_jobs as jobs
from rpcnet.services import Shape
from test_released_api import LAST_RELEASE, unpack_release

pytestmark = [needs_workers, pytest.mark.slow]


def lab(workers, **options):
    return serving(rpcnet.ProcessPool("_job_app:APP", workers=workers, **options), config=config(queue_timeout=None))


def without_retries(node):
    return rpcnet.ClusterClient(node, retry=rpcnet.RetryPolicy(max_attempts=1)).stub(Lab)


async def until_waiting(node, count):
    await until(lambda: node.statistics().waiting_calls["Lab"] == count)


async def crash(stub):
    with pytest.raises(rpcnet.Unavailable, match="SIGSEGV"):
        await stub.crash()


async def test_a_crash_harms_no_job_of_another_method_and_delays_no_restart(monkeypatch):
    for name in ("_FIRST_PAUSE", "_LONGEST_PAUSE", "_STABLE_AFTER"):
        monkeypatch.setattr(supervisor, name, 1000)
    async with lab(2) as (node, _):
        stub, first = node.stub(Lab), pids(node)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(stub.hold, "a")
            await sign("a")
            [idle] = [each.pid for each in node.statistics().processes if not each.calls]
            assert await node.stub(Desk).job() == await node.stub(Desk).job() == idle
            nursery.start_soon(stub.hold, "b")
            await sign("b")
            nursery.start_soon(crash, stub)
            await until_waiting(node, 1)
            (folder() / "go").touch()
        await until(lambda: set(pids(node)) - {None, *first})


async def test_the_caller_says_that_its_jobs_wait_for_a_process(monkeypatch):
    for name in ("_FIRST_PAUSE", "_LONGEST_PAUSE", "_STABLE_AFTER"):
        monkeypatch.setattr(supervisor, name, 1000)
    async with lab(1) as (node, _), trio.open_nursery() as nursery:
        await node.stub(Lab).check(0)
        os.kill(*pids(node), signal.SIGKILL)
        await until(lambda: not any(pids(node)))
        nursery.start_soon(node.stub(Lab).check, 0)
        await until(lambda: node.client.statistics().waiting_reasons == {"no_process": 1})
        nursery.cancel_scope.cancel()


async def test_a_broken_process_loses_no_job_and_still_serves_other_methods():
    failures = Counter()

    async def job(item):
        try:
            return await stub.predict(item)
        except rpcnet.Internal:
            failures[item] += 1
            return await stub.predict(item)

    async with lab(2) as (node, _):
        stub = without_retries(node)
        broken = await stub.lose_device()
        async with rpcnet.scatter(job, range(-8, 0)) as results:  # these prove that it is broken
            assert {pid async for pid in results} == set(pids(node)) - {broken}
        assert failures
        failures.clear()
        async with trio.open_nursery() as nursery, rpcnet.scatter(job, range(40)) as results:
            assert {pid async for pid in results} == set(pids(node)) - {broken}
            assert len(failures) <= 10
            for name in "ab":
                nursery.start_soon(stub.hold, name)
                await sign(name)
            (folder() / "go").touch()


async def test_a_retry_waits_for_an_untried_process_without_a_slot_and_not_for_a_cancelled_job():
    async def fail():
        with pytest.raises(rpcnet.Internal, match=r"\(on front\)"):
            await stub.predict(1)

    async with lab(2, kill_after=1000) as (node, _):
        stub = without_retries(node)
        async with trio.open_nursery() as retries, trio.open_nursery() as holding:
            holding.start_soon(stub.hold, "a")
            await sign("a")
            idle = await stub.lose_device()
            await fail()
            retries.start_soon(fail)
            await until_waiting(node, 1)
            assert await stub.lose_device() == idle
            assert node.statistics().waiting_calls["Lab"] == 1
            holding.cancel_scope.cancel()
        (folder() / "go").touch()


async def test_only_a_second_crash_keeps_a_job_from_the_successor():
    async def kill_its_process():
        await sign("1001")
        (folder() / "1001").unlink()
        [victim] = set(pids(node)) - {other}
        os.kill(victim, signal.SIGKILL)
        await until(lambda: victim not in pids(node) and states(node) == ["ready"] * 2)

    async def free_the_other():
        await until_waiting(node, 1)
        (folder() / "go").touch()

    async with lab(2) as (node, _), trio.open_nursery() as nursery:
        nursery.start_soon(node.stub(Lab).hold, "a")
        await sign("a")
        [other] = [each.pid for each in node.statistics().processes if each.calls]
        for _ in range(2):
            async with trio.open_nursery() as killing:
                killing.start_soon(kill_its_process)
                with pytest.raises(rpcnet.Unavailable, match="SIGKILL"):
                    await without_retries(node).check(1001)
        nursery.start_soon(free_the_other)
        assert await without_retries(node).check(1001) == other


async def test_invalid_inputs_in_a_row_idle_no_process_beside_a_long_job():
    async with lab(2) as (node, _), trio.open_nursery() as nursery:
        nursery.start_soon(node.stub(Lab).check, 1001)
        await sign("1001")
        async with rpcnet.scatter(node.stub(Lab).check, range(-80, 1), ordered=False, return_errors=True) as results:
            while isinstance(await anext(results), rpcnet.Internal):
                pass
            assert results.item == 0
        (folder() / "go").touch()


async def test_a_caller_with_only_bad_requests_pauses_no_process_for_another():
    async with lab(3) as (node, _), rpcnet.connect_cluster([node.address]) as other, trio.open_nursery() as nursery:
        for _ in range(45):
            with pytest.raises(rpcnet.Internal):
                await other.stub(Lab).hold("")
        with trio.fail_after(PATIENCE / 4):  # so many failures would cost a pause of 30 s
            for name in "abc":
                nursery.start_soon(node.stub(Lab).hold, name)
                await sign(name)
        (folder() / "go").touch()


@pytest.mark.parametrize("is_full", [False, True])
async def test_a_retry_outlasts_long_jobs_after_a_quick_one(is_full):
    async def predict():
        results.append(await stub.predict(0))

    results = []
    async with lab(2) as (node, _), trio.open_nursery() as nursery:
        stub = node.stub(Lab)
        await stub.predict(0)
        nursery.start_soon(stub.predict, 1001)
        await sign("1001")
        broken = await stub.lose_device()
        nursery.start_soon(predict)
        if is_full:
            await trio.lowlevel.checkpoint()
            nursery.start_soon(stub.predict, 1002)
        await trio.sleep(5)  # far longer than the jobs have taken so far; nothing must happen
        (folder() / "go").touch()
    assert len(results) == 1
    assert broken not in results


async def test_a_stream_that_has_failed_does_not_wait_for_the_end_of_another():
    async def first_value():
        async with stub.watch() as values:
            return await anext(values)

    async with lab(2) as (node, _), (stub := without_retries(node)).watch() as endless:
        busy = await anext(endless)
        (folder() / "no camera").touch()
        with pytest.raises(rpcnet.Internal):
            await first_value()
        (folder() / "no camera").unlink()
        began = trio.current_time()
        assert await first_value() != busy
        assert trio.current_time() - began < PATIENCE  # a retry would wait for half of three times that


def test_a_large_job_is_recognized_without_a_copy():
    route = SimpleNamespace(number=1, method=SimpleNamespace(idempotent=True, shape=Shape.UNARY))
    parts = [b"a", bytes(8 << 20), b"z"]
    expected = jobs._checksum(route, SimpleNamespace(body=b"".join(parts)))
    tracemalloc.start()
    try:
        assert jobs._checksum(route, SimpleNamespace(body=ReceivedParts(parts))) == expected
        assert tracemalloc.get_traced_memory()[1] < 1 << 20
    finally:
        tracemalloc.stop()


async def test_a_process_gets_no_job_beyond_max_calls():
    async with lab(2, max_calls=1) as (node, _), rpcnet.scatter(node.stub(Lab).predict, range(5)) as results:
        assert len({pid async for pid in results}) == 5
        assert not any(each.restarts for each in node.statistics().processes)


@pytest.mark.parametrize(("obstacle", "seconds"), [("no start", None), ("slow start", 10)])
async def test_a_worn_process_goes_on_if_its_jobs_cannot_wait_for_the_successor(obstacle, seconds):
    async with lab(1, max_calls=1) as (node, _):
        (folder() / obstacle).touch()
        assert len({await node.stub(Lab, timeout=seconds).predict(item) for item in range(3)}) == 1


async def test_a_worn_process_goes_on_if_the_start_of_its_successor_hangs(monkeypatch):
    monkeypatch.setattr(pool_seat, "PATIENT_AFTER", 0)
    async with lab(1, max_calls=1) as (node, _):
        (folder() / "slow start").touch()
        assert len({await node.stub(Lab, timeout=None).predict(item) for item in range(3)}) == 1


async def test_the_successor_of_a_frozen_process_adds_no_slot():
    async with lab(1, kill_after=1) as (node, _), trio.open_nursery() as nursery:
        [first] = pids(node)
        with gil_held():
            nursery.start_soon(node.stub(Lab).hold_gil)
            await sign("holds")
            while await node.stub(Desk).pid() == first:
                pass
            nursery.start_soon(node.stub(Lab).predict, 1)
            await until_waiting(node, 1)
            await node.stub(Desk).job()
            assert node.statistics().waiting_calls["Lab"] == 1


async def test_a_key_stays_through_failed_jobs_and_two_seconds_of_a_stall():
    async with lab(2) as (node, _):
        stub = without_retries(node)
        owner = await stub.serve("ada")
        for _ in range(8):
            with pytest.raises(rpcnet.Internal):
                await stub.serve("ada", fails=True)
        assert await stub.serve("ada") == owner
        os.kill(owner, signal.SIGSTOP)
        os.waitpid(owner, os.WUNTRACED)  # noqa: ASYNC222 - only until the signal has arrived
        begun = trio.current_time()
        assert await stub.serve("ada") != owner
        os.kill(owner, signal.SIGCONT)
        assert trio.current_time() - begun >= 2


RELEASED_CLIENT = """
import sys, rpcnet
from rpcnet.ext.sync import connect_cluster, scatter

@rpcnet.service
class Lab:
    @rpcnet.rpc
    def hold(self, name: str) -> int: ...
    @rpcnet.rpc(idempotent=True)
    def predict(self, item: int) -> int: ...

assert rpcnet.__file__.startswith(sys.argv[2])
with connect_cluster([sys.argv[1]], config=rpcnet.RpcConfig(connect_timeout=60)) as cluster:
    lab = cluster.stub(Lab)
    with scatter(lambda n: lab.predict(n) if n % 2 else lab.hold(str(n)), range(6)) as results:
        assert len(list(results)) == 6
"""


@pytest.mark.parametrize("commit", LAST_RELEASE)
async def test_a_released_client_waits_for_the_slot_of_a_service(commit, tmp_path_factory):
    unpack_release(commit, release := tmp_path_factory.mktemp("release"))

    async def run_client():
        arguments = [sys.executable, "-c", RELEASED_CLIENT, node.address, release]
        await trio.run_process(
            arguments, cwd=release, env={**os.environ, "RPCNET_ENGINE": "aioquic"}, stdin=subprocess.DEVNULL
        )

    async with lab(1) as (node, _), trio.open_nursery() as nursery:
        nursery.start_soon(node.stub(Lab).hold, "first")
        await sign("first")
        nursery.start_soon(run_client)
        await until_waiting(node, 6)
        assert [each.calls for each in node.statistics().processes] == [1]
        (folder() / "go").touch()


async def test_a_crash_leaves_its_node_method_stack_and_output(tmp_path, monkeypatch):
    monkeypatch.delenv("PYTHONFAULTHANDLER", raising=False)
    arguments = ["-m", "rpcnet", "run", "_job_app:Lab", "--workers", "1", "--name", "rack7"]
    async with command(*arguments, directory=tmp_path) as (process, output), connected(process, output) as connection:
        with pytest.raises(rpcnet.Unavailable, match=r"SIGSEGV \(on rack7\)"):
            await connection.stub(Lab).crash()
        await until(lambda: "SIGSEGV; it was running Lab.crash" in output())
        assert " in crash\n" in output()
        assert "last words" in output()
