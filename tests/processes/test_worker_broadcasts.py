"""A broadcast, and a periodic method on each node, leave out no worker process silently."""

from __future__ import annotations

import os
import signal

import pytest
import trio
from _pools import command, config, gil_held, needs_workers, pids, pool_of, serving, sign, states, until
from _worker_apps import Work, folder

import rpcnet
from test_released_api import LAST_RELEASE, unpack_release

pytestmark = [needs_workers, pytest.mark.slow]


async def answer_of(node, method, *arguments, **options):
    (answer,) = (await node.client.call_all_workers(method, *arguments, **options)).values()
    return answer


async def test_a_broadcast_must_choose_if_a_node_has_several_processes(signs):
    async with serving(pool_of(1)) as (node, _):
        assert await answer_of(node, Work.who) == (0, *pids(node))
        assert await answer_of(node, Work.who, processes="all") == [(0, *pids(node))]
    async with serving(pool_of(3)) as (node, _):
        for method in (Work.who, "Work.who"):
            with pytest.raises(
                rpcnet.ConfigError, match=r"front runs Work\.who in 3 worker processes: pass processes="
            ):
                await answer_of(node, method)
        assert await answer_of(node, Work.who, processes="one") in enumerate(pids(node))
        assert await answer_of(node, Work.who, processes="all") == list(enumerate(pids(node)))
        assert await answer_of(node, Work.echo, bytes(100_000), processes="all") == [bytes(100_000)] * 3
        failure = await answer_of(node, Work.fail, "declared", processes="all")
        assert isinstance(failure, rpcnet.RpcNetError)
        assert "The call has failed in the worker processes [0, 1, 2], of 3 in all." in failure.__notes__


async def test_no_other_process_answers_for_one_that_is_blocked_or_replaced(signs):
    async def broadcast():
        answers.append(await answer_of(node, Work.who, processes="all"))

    answers = []
    async with serving(pool_of(3)) as (node, work):
        async with trio.open_nursery() as nursery:
            with gil_held():
                nursery.start_soon(work.block, "blocked")
                await sign("blocked")
                blocked = next(process for process in node.statistics().processes if process.calls)
                killed = next(pid for pid in pids(node) if pid != blocked.pid)
                os.kill(killed, signal.SIGKILL)
                await until(lambda: killed not in pids(node))
                nursery.start_soon(broadcast)
                # Any other call would have left the blocked process by the end of this broadcast.
                late = await answer_of(node, Work.who, processes="all", within=3)
                assert isinstance(late, rpcnet.DeadlineExceeded)
                assert answers == []
        await until(lambda: states(node) == ["ready"] * 3)
        assert answers == [list(enumerate(pids(node)))]


def buffers(app, workers=2):
    return rpcnet.ProcessPool(f"_buffer_apps:{app}", workers=workers)


async def test_a_periodic_method_on_each_node_must_choose_if_there_are_several_processes(signs):
    with pytest.raises(rpcnet.ConfigError, match=r"Work.flush: this node has 2 worker processes.*processes='all'"):
        async with rpcnet.Node(services=[buffers("Undecided")], config=config()):
            pass
    for pool in (buffers("Undecided", workers=1), buffers("InOne")):
        async with serving(pool) as (node, _):
            await until(lambda: any((folder() / f"flushed {pid}").exists() for pid in pids(node)))


async def test_a_periodic_method_runs_in_all_processes_although_one_is_blocked(signs):
    async with serving(buffers("InAll")) as (node, work), trio.open_nursery() as nursery:
        nursery.start_soon(work.wait, "held")  # The least busy process is then always the other one.
        await sign("held")
        for pid in pids(node):
            (folder() / f"flushed {pid}").unlink(missing_ok=True)
            await sign(f"flushed {pid}")
        stopped, running = pids(node)
        os.kill(stopped, signal.SIGSTOP)
        for _ in range(5):
            (folder() / f"flushed {running}").unlink()
            await sign(f"flushed {running}")
        os.kill(stopped, signal.SIGCONT)
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize(
    ("options", "message"),
    [({"processes": "all"}, "needs on='each'"), ({"on": "each", "processes": 2}, "must be 'one' or 'all'")],
)
def test_an_invalid_choice_of_a_periodic_method_is_refused(options, message):
    with pytest.raises(rpcnet.ConfigError, match=message):
        rpcnet.periodic(every=1, **options)(lambda self: None)


@pytest.mark.parametrize("release", LAST_RELEASE)
async def test_a_released_node_with_several_processes_is_not_taken_for_one(release, signs, tmp_path):
    unpack_release(release, released := tmp_path / "released")
    async with rpcnet.Node(bind="127.0.0.1:0", config=config()) as node:
        arguments = ("-m", "rpcnet", "run", "_worker_apps:Work", "--workers", "2", "--seed", node.address)
        async with command(*arguments, directory=released, environment={"RPCNET_ENGINE": "aioquic"}):
            await node.stub(Work, wait_for_worker=60).who()
            with pytest.raises(rpcnet.ConfigError, match="pass processes='all'"):
                await answer_of(node, Work.who)
            assert len(set(await answer_of(node, Work.who, processes="all"))) == 2
            assert isinstance(await answer_of(node, Work.who, processes="one"), tuple)
