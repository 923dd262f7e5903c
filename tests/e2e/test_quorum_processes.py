"""The proof of a quorum with real processes: a stopped process, and a process of the last release."""

import contextlib
import os
import signal
import subprocess
import sys
from pathlib import Path

import attrs
import pytest
import trio
from _commands import SECRET
from _peer import PATIENCE, eventually

import rpcnet
from test_released_api import LAST_RELEASE, unpack_release

pytestmark = pytest.mark.slow

PROOF_DURATION = 8.0
PROGRAM = """
import sys, attrs, rpcnet, trio

async def refuse():
    return False

def report(node):
    print(rpcnet.__file__, flush=True)
    for _ in sys.stdin:
        print(node.membership.writable, flush=True)

async def main(kind, seed):
    strategy = rpcnet.StaticQuorum(2) if kind == "static" else rpcnet.LeaseQuorum(refuse)
    config = attrs.evolve(rpcnet.NodeConfig.local(), partition=rpcnet.PartitionConfig(strategy=strategy))
    async with rpcnet.Node("child", bind="127.0.0.1:0", seeds=[seed], config=config) as node:
        await trio.to_thread.run_sync(report, node)

trio.run(main, *sys.argv[1:])
"""


async def refuse():
    return False


def parent(kind):
    strategy = rpcnet.StaticQuorum(2) if kind == "static" else rpcnet.LeaseQuorum(refuse)
    config = attrs.evolve(rpcnet.NodeConfig.local(), partition=rpcnet.PartitionConfig(strategy=strategy))
    return rpcnet.Node("parent", bind="127.0.0.1:0", security=rpcnet.Security.shared_secret(SECRET), config=config)


@contextlib.contextmanager
def child(kind, seed, source):
    environment = {**os.environ, "RPCNET_SECRET": SECRET, "PYTHONPATH": str(source)}
    environment.pop("RPCNET_ENGINE", None)  # A release is unpacked without its native engine.
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    command = [sys.executable, "-c", PROGRAM, kind, seed]
    with subprocess.Popen(command, cwd=source, env=environment, text=True, **pipes) as process:
        try:
            yield process
        finally:
            process.kill()
        assert "malformed" not in process.stderr.read()


async def next_line(process):
    with trio.fail_after(PATIENCE):
        return (await trio.to_thread.run_sync(process.stdout.readline, abandon_on_cancel=True)).strip()


async def is_writable(process):
    print(file=process.stdin, flush=True)
    return {"True": True, "False": False}[await next_line(process)]


async def for_both_strategies(check):
    async with trio.open_nursery() as nursery:
        for kind in ("static", "lease"):
            nursery.start_soon(check, kind)


@pytest.mark.skipif(sys.platform == "win32", reason="needs SIGSTOP")
async def test_a_thread_of_a_stopped_process_wakes_up_halted():
    async def check(kind):
        async with parent(kind) as node:
            with child(kind, node.address, Path(rpcnet.__file__).parents[1]) as process:
                await next_line(process)
                with trio.fail_after(PATIENCE):
                    while not await is_writable(process):  # noqa: ASYNC110 - no event crosses the pipe
                        await trio.sleep(0.1)
                process.send_signal(signal.SIGSTOP)
                await trio.sleep(PROOF_DURATION + 0.5)
                assert not node.membership.writable
                print(file=process.stdin, flush=True)
                process.send_signal(signal.SIGCONT)
                # This read blocks the parent's event loop, so the child gets no new answer before it.
                assert process.stdout.readline() == "False\n"
                await eventually(lambda: node.membership.writable)

    await for_both_strategies(check)


@pytest.mark.parametrize("release", LAST_RELEASE)
async def test_a_node_stays_writable_beside_a_released_one(release, tmp_path):
    unpack_release(release, tmp_path)

    async def check(kind):
        async with parent(kind) as node:
            with child(kind, node.address, tmp_path) as process:
                assert Path(await next_line(process)).is_relative_to(tmp_path)
                await eventually(lambda: node.membership.writable)
                await trio.sleep(PROOF_DURATION + 1)
                assert node.membership.writable
                assert await is_writable(process)

    await for_both_strategies(check)
