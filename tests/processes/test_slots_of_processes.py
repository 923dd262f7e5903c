"""Slots with real worker processes, also beside a released node."""

import os
import signal
import subprocess
import sys
import time
import zlib
from functools import partial

import pytest
import trio
from _pools import PATIENCE, config, needs_workers, pids, serving, sign, states, until
from _worker_apps import folder

import rpcnet
from test_released_api import LAST_RELEASE, unpack_release

pytestmark = [needs_workers, pytest.mark.slow]


def run_job(name):
    with (folder() / name).open("a") as starts:
        print(os.getpid(), file=starts)
    if name == "poison":
        os.kill(os.getpid(), signal.SIGKILL)
    if name == "watching":
        trio.from_thread.run(rpcnet.current_call().draining.wait)
        (folder() / "draining").touch()
    while not (folder() / "go").exists():
        time.sleep(0.01)
    return "current"


@rpcnet.service
class Farm:
    @rpcnet.rpc(idempotent=True, concurrency=1)
    def job(self, name: str) -> str:
        return run_job(name)

    @rpcnet.rpc(idempotent=True)
    def plain(self, name: str) -> str:
        return run_job(name)


def pool(workers):
    return rpcnet.ProcessPool(f"{__name__}:Farm", workers=workers)


def starts(name):
    return len((folder() / name).read_text().split())


@pytest.mark.release
@pytest.mark.parametrize(("method", "limits"), [("job", {}), ("plain", {"max_running_handlers": 2})])
async def test_the_retry_of_a_crashing_job_spares_the_job_of_another_process(method, limits):
    async with serving(pool(2), config=config(**limits)) as (node, _), trio.open_nursery() as nursery:
        work = getattr(rpcnet.ClusterClient(node, retry=rpcnet.RetryPolicy(max_attempts=2)).stub(Farm), method)
        nursery.start_soon(work, "healthy")
        await sign("healthy")
        with pytest.raises(rpcnet.Unavailable):
            await work("poison")
        (folder() / "go").touch()
    assert (starts("healthy"), starts("poison")) == (1, 2)


async def test_a_crash_among_short_jobs_costs_no_other_an_attempt():
    (folder() / "go").touch()
    names = [str(number) for number in range(100)]
    async with serving(pool(2), config=config(queue_timeout=None)) as (node, _):
        job = rpcnet.ClusterClient(node, retry=rpcnet.RetryPolicy(max_attempts=1)).stub(Farm).job
        async with rpcnet.scatter(job, [*names[:50], "poison", *names[50:]], return_errors=True) as batch:
            results = [result async for result in batch]
    assert isinstance(results.pop(50), rpcnet.Unavailable)
    assert results == ["current"] * 100
    assert set(map(starts, names)) == {1}


@rpcnet.service
class Batches:
    @rpcnet.rpc
    @rpcnet.batched(max_size=1)
    def job(self, name: list[str]) -> list[str]:
        run_job(*name)
        return name


@pytest.mark.parametrize(("service", "method", "moved"), [(Farm, "plain", 3), (Batches, "job", 1)])
async def test_a_drain_hands_back_only_those_calls_in_a_worker_process_that_can_move(service, method, moved):
    name = service.__name__
    async with (
        serving(rpcnet.ProcessPool(f"{__name__}:{name}", workers=1), config=config(max_threads=1)) as (node, _),
        rpcnet.connect(node.address) as connection,
        rpcnet.connect_cluster([node.address]) as client,
        rpcnet.Node("other", bind="127.0.0.1:0", services=[service()]) as other,
        trio.open_nursery() as nursery,
    ):
        movable, fixed = getattr(client.stub(service, key=1), method), getattr(connection.stub(service), method)
        nursery.start_soon(fixed, "running")
        await sign("running")
        for count, job in enumerate("abcd", 1):
            nursery.start_soon(fixed if job == "d" else movable, job)
            await until(lambda count=count: node.statistics().waiting_calls[name] == count)
        await other.join([node.address])
        await until(lambda: len(client.registry.snapshot().nodes) == 2)
        nursery.start_soon(node.drain)
        await sign("c")  # the count also drops for a moment when the worker process reads a call
        await until(lambda: node.statistics().waiting_calls[name] == 4 - moved)
        (folder() / "go").touch()
    assert [int((folder() / job).read_text()) == os.getpid() for job in "abcd"] == [moved == 3, moved == 3, True, False]


@pytest.mark.parametrize(("method", "key"), [("job", None), ("job", 1), ("plain", None)])
async def test_a_stopping_node_starts_no_call_in_a_worker_process_that_it_would_cut_off(method, key):
    async def expect_refusal():
        with pytest.raises(rpcnet.Unavailable, match="draining") as caught:
            await work("queued")
        assert caught.value.never_ran

    async with (
        serving(pool(1), config=config(drain_timeout=3, max_threads=1)) as (node, _),
        rpcnet.connect_cluster([node.address], retry=rpcnet.RetryPolicy(max_attempts=1)) as client,
        trio.open_nursery() as nursery,
    ):
        work = getattr(client.stub(Farm, **{"key": key} if key else {"node": node.name}), method)
        nursery.start_soon(work, "watching")
        await sign("watching")
        nursery.start_soon(expect_refusal)
        await until(lambda: node.statistics().waiting_calls["Farm"] == 1)
        await trio.sleep(3)  # so that a call takes longer than the drain
        nursery.start_soon(node.leave)
        await sign("draining")  # the worker process learns of it later than the node
        (folder() / "go").touch()
    assert not (folder() / "queued").exists()


@rpcnet.service
class Rooms:
    @rpcnet.rpc(concurrency=1, key="room")
    def job(self, name: str, room: str | None = None) -> None:
        with (folder() / "order").open("a") as order:
            print(name, file=order)
        run_job(name)

    @rpcnet.rpc(concurrency=1)
    async def pid(self, data: bytes) -> int:
        await trio.sleep(0.02)
        return os.getpid()

    @rpcnet.rpc
    async def give_up(self) -> int:
        rpcnet.current_call().node.health.set_ready(False)
        await trio.sleep(0.1)
        return os.getpid()


def rooms(**limits):
    return serving(rpcnet.ProcessPool(f"{__name__}:Rooms", workers=2), config=config(**limits))


async def test_a_process_that_is_not_ready_has_no_slots():
    async with rooms() as (node, _):
        broken = await node.stub(Rooms).give_up()
        async with rpcnet.scatter(node.stub(Rooms).pid, [b""] * 6) as results:
            assert broken not in [each async for each in results]


@pytest.mark.parametrize("limits", [{}, {"max_running_handlers": 2}])
async def test_a_frozen_process_has_no_slots_and_its_job_is_next(limits):
    async with rooms(**limits) as (node, _), trio.open_nursery() as nursery:
        nursery.start_soon(node.stub(Rooms).job, "first")
        await until(lambda: (folder() / "first").exists() and starts("first"))
        await until(lambda: "stalled" not in states(node))  # a busy machine may have delayed the first job
        [idle] = set(pids(node)) - {int((folder() / "first").read_text())}
        os.kill(idle, signal.SIGSTOP)
        ended = []

        async def call(name):
            await node.stub(Rooms).job(name)
            ended.append(name)

        nursery.start_soon(call, "second")
        await until(lambda: "stalled" in states(node))
        nursery.start_soon(call, "third")
        await until(lambda: node.statistics().waiting_calls["Rooms"] == 2)
        (folder() / "go").touch()
        await until(lambda: len(ended) == 2)
        os.kill(idle, signal.SIGCONT)
    assert (folder() / "order").read_text().split() == ["first", "second", "third"]


async def test_calls_that_wait_for_the_owner_of_their_key_leave_other_slots_free():
    async with rooms() as (node, _), trio.open_nursery() as nursery:
        for _ in range(2):
            nursery.start_soon(node.stub(Rooms).job, "keyed", "hall")
        await until(lambda: any(each.calls == 2 for each in node.statistics().processes))
        nursery.start_soon(node.stub(Rooms).job, "other")
        await sign("other")
        (folder() / "go").touch()


RELEASED = """
import inspect, pathlib, sys, time
import rpcnet, trio

seed, folder = sys.argv[1], pathlib.Path(sys.argv[2])
assert pathlib.Path(rpcnet.__file__).is_relative_to(pathlib.Path.cwd())
slots = {"concurrency": 1} if "concurrency" in inspect.signature(rpcnet.rpc).parameters else {}

@rpcnet.service
class Farm:
    @rpcnet.rpc(idempotent=True, **slots)
    def job(self, name: str) -> str:
        with (folder / name).open("a") as starts:
            print("released", file=starts)
        while not (folder / "go").exists():
            time.sleep(0.01)
        return "released"

async def main():
    config = rpcnet.NodeConfig(join_timeout=60, rpc=rpcnet.RpcConfig(max_threads=1))
    async with rpcnet.Node("released", bind="127.0.0.1:0", seeds=[seed], services=[Farm()], config=config) as node:
        await node.registry.wait_for(2)
        async with rpcnet.scatter(node.stub(Farm, node="front").job, [f"old{n}" for n in range(10)]) as results:
            assert [each async for each in results] == ["current"] * 10
        (folder / "done").touch()
        await trio.sleep_forever()

trio.run(main)
"""


@pytest.mark.parametrize("commit", LAST_RELEASE)
async def test_a_released_node_and_its_client_share_a_busy_farm(commit, tmp_path_factory, monkeypatch):
    monkeypatch.setenv("RPCNET_SECRET", "a secret for one test only, long enough")
    unpack_release(commit, release := tmp_path_factory.mktemp("release"))
    served_by = []

    async def call(name):
        served_by.append(await node.stub(Farm, timeout=2 * PATIENCE).job(name))

    async with serving(pool(1)) as (node, _), trio.open_nursery() as processes:
        command, env = (
            [sys.executable, "-c", RELEASED, node.address, folder()],
            {**os.environ, "RPCNET_ENGINE": "aioquic"},
        )
        processes.start_soon(partial(trio.run_process, command, cwd=release, env=env, stdin=subprocess.DEVNULL))
        await until(lambda: node.statistics().waiting_calls["Farm"] == 9)
        async with trio.open_nursery() as calls:
            for number in range(20):
                calls.start_soon(call, f"new{number}")
            # The caller reports its waiting calls to only one node, which may be the released one.
            await until(lambda: node.client.statistics().reported_calls and any(folder().glob("new*")))
            (folder() / "go").touch()
        await sign("done")
        processes.cancel_scope.cancel()
        assert node.client.statistics().retries == 0
    assert "released" in served_by
    assert [starts(path.name) for path in (*folder().glob("old*"), *folder().glob("new*"))] == [1] * 30


@rpcnet.service
class Letters:
    @rpcnet.rpc(concurrency=1)
    def send(self, letter: bytes) -> tuple[str, int]:
        time.sleep(0.2)
        return "current", zlib.crc32(letter)


RELEASED_LETTERS = """
import os, pathlib, sys, time, zlib, trio, rpcnet

assert pathlib.Path(rpcnet.__file__).is_relative_to(pathlib.Path.cwd())

@rpcnet.service
class Letters:
    @rpcnet.rpc(concurrency=1)
    def send(self, letter: bytes) -> tuple[str, int]:
        time.sleep(0.2)
        return "released", zlib.crc32(letter)

async def main():
    config, letters = rpcnet.NodeConfig(join_timeout=60), [os.urandom(200_000) for _ in range(10)]
    async with rpcnet.Node("old", bind="127.0.0.1:0", seeds=[sys.argv[1]], services=[Letters()], config=config) as node:
        await node.registry.wait_for(2)
        async with rpcnet.scatter(node.stub(Letters).send, letters) as results:
            names, sums = zip(*[each async for each in results])
        assert "current" in names and list(sums) == list(map(zlib.crc32, letters))
        pathlib.Path(sys.argv[2], "done").touch()
        await trio.sleep_forever()

trio.run(main)
"""


@pytest.mark.parametrize("commit", LAST_RELEASE)
async def test_large_jobs_pass_between_a_release_and_a_worker_process(commit, tmp_path_factory, monkeypatch):
    monkeypatch.setenv("RPCNET_SECRET", "a secret for one test only, long enough")
    unpack_release(commit, release := tmp_path_factory.mktemp("release"))
    letters, env = [os.urandom(200_000) for _ in range(12)], {**os.environ, "RPCNET_ENGINE": "aioquic"}
    async with (
        serving(rpcnet.ProcessPool(f"{__name__}:Letters", workers=1)) as (node, _),
        trio.open_nursery() as processes,
    ):
        command = [sys.executable, "-c", RELEASED_LETTERS, node.address, folder()]
        processes.start_soon(partial(trio.run_process, command, cwd=release, env=env, stdin=subprocess.DEVNULL))
        await sign("done")
        async with rpcnet.scatter(node.stub(Letters).send, letters) as results:
            names, sums = zip(*[each async for each in results], strict=True)
        processes.cancel_scope.cancel()
    assert (set(names), list(sums)) == ({"current", "released"}, list(map(zlib.crc32, letters)))
