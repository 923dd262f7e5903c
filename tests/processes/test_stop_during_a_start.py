"""A node is stopped while one of its worker processes is still starting."""

from __future__ import annotations

import re
import signal

import pytest
import trio
from _pools import command, connected, needs_workers, until

import rpcnet

pytestmark = [needs_workers, pytest.mark.slow]
RUN = ("-m", "rpcnet", "run", "shop:Shop", "--workers=2", "--drain-timeout=600")
SHOP = """
import os, pathlib, time
import rpcnet

IS_LATE = os.environ["RPCNET_WORKER_INDEX"] == "1"

def wait_for(name):
    print("waiting for", name)
    while not pathlib.Path(name).exists():
        time.sleep(0.01)

@rpcnet.service
class Shop:
    def __enter__(self):
        if IS_LATE:
            wait_for("the start")

    def __exit__(self, kind, error, traceback):
        if IS_LATE:
            print("the late process has left with", kind)
            {last_step}

    @rpcnet.rpc
    def pay(self) -> None:
        wait_for("the payment")
"""


@rpcnet.service
class Shop:
    @rpcnet.rpc
    async def pay(self) -> None: ...


async def stop_during_the_start(last_step, directory):
    """Let a worker process enter its service while the node drains, and return the node's exit code and output."""
    (directory / "shop.py").write_text(SHOP.format(last_step=last_step), "utf-8")
    async with command(*RUN, directory=directory) as (process, output), connected(process, output) as connection:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(connection.stub(Shop, timeout=600).pay)  # This call keeps the node draining.
            await until(lambda: "for the start" in output() and "for the payment" in output())
            process.terminate()
            await until(lambda: "draining" in output())
            (directory / "the start").touch()
            await until(lambda: "has left" in output())
            (directory / "the payment").touch()
        return await process.wait(), output()


async def test_a_process_that_becomes_ready_too_late_is_no_failure(tmp_path):
    code, output = await stop_during_the_start("pass", tmp_path)
    assert code == 0
    assert "has left with None" in output
    assert "ERROR" not in output


@pytest.mark.parametrize(
    ("last_step", "cause"), [("raise OSError('not saved')", "OSError: not saved"), ("os._exit(7)", "with code 7")]
)
async def test_a_failed_exit_of_such_a_process_is_logged(last_step, cause, tmp_path):
    code, output = await stop_during_the_start(last_step, tmp_path)
    assert code == 1
    assert "ERROR rpcnet.node: worker process 1 of shop:Shop" in output
    assert cause in output


async def test_a_process_that_cannot_connect_to_a_running_node_has_failed_to_start(tmp_path):
    refusing = """
from rpcnet._builtin.cluster_follower import ClusterFollower

async def refuse(self):
    raise rpcnet.JoinError("the port is blocked", {})

if IS_LATE:
    ClusterFollower.enter = refuse
"""
    slow_exit = "time.sleep(0.5); print('saved')"  # This takes longer than the first pause before a restart.
    (tmp_path / "shop.py").write_text(SHOP.format(last_step=slow_exit) + refusing, "utf-8")
    (tmp_path / "the start").touch()
    async with command(*RUN, directory=tmp_path) as (_, output):
        await until(lambda: "cannot connect to its node: the port is blocked" in output())
        await until(lambda: output().count("for the start") > 1)  # The node has tried again.
        assert re.findall("for the start|left with None|saved|cannot connect", output())[:4] == [
            "for the start",
            "left with None",
            "saved",
            "cannot connect",
        ]


async def test_a_reload_that_the_stop_ends_is_no_failure(tmp_path):
    (tmp_path / "shop.py").write_text(SHOP.format(last_step="pass"), "utf-8")
    async with command(*RUN[:4], "--workers=1", directory=tmp_path) as (process, output):
        await until(lambda: "ready:" in output())
        (tmp_path / "shop.py").write_text(SHOP.format(last_step="pass") + "IS_LATE = True", "utf-8")
        process.send_signal(signal.SIGHUP)
        await until(lambda: "for the start" in output())
        process.terminate()
        assert await process.wait() == 0
        assert "ERROR" not in output()
