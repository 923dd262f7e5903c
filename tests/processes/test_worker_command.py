"""``rpcnet run --workers`` as a process manager and an operator see it."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
import trio
from _pools import PATIENCE, config, gil_held, is_running, needs_workers, sign, until
from _worker_apps import Work

import rpcnet

pytestmark = [needs_workers, pytest.mark.slow]
HERE = Path(__file__).parent
RPCNET = (sys.executable, "-m", "rpcnet")


async def read_line(stream):
    line = b""
    while not line.endswith(b"\n"):
        byte = await stream.receive_some(1)
        assert byte, line
        line += byte
    return json.loads(line)


@asynccontextmanager
async def running(*arguments, directory=HERE):
    """Yield the command, its first line, and a client of its node."""
    command = [*RPCNET, "run", *arguments, "--json"]
    environment = {**os.environ, "RPCNET_BIND": "127.0.0.1:0", "PYTHONPATH": str(HERE)}
    process = await trio.lowlevel.open_process(command, cwd=directory, env=environment, stdout=subprocess.PIPE)
    try:
        with trio.fail_after(3 * PATIENCE):
            while (ready := await read_line(process.stdout))["event"] != "ready":
                pass
            async with rpcnet.connect(ready["address"], config=config().rpc) as client:
                yield process, ready, client
    finally:
        process.kill()
        with trio.CancelScope(shield=True):
            await process.wait()
            await process.stdout.aclose()


async def ready_workers(client, count, *, but=()):
    """Wait until so many workers are ready and no other exists, and return their pids."""
    while True:
        found = (await client.stub(rpcnet.Admin).info()).statistics["processes"]
        pids = [each["pid"] for each in found if each["state"] == "ready" and each["pid"] not in but]
        if len(pids) == len(found) == count:
            return pids
        await trio.sleep(0.05)


async def test_only_workers_import_the_application_and_signals_reload_and_drain_them(signs):
    source = "import os, pathlib\nfrom _worker_apps import Work\npathlib.Path(f'imported {os.getpid()}').touch()\n"
    (signs / "heavy.py").write_text(source, "utf-8")
    async with running("heavy:Work", "--workers", "2", directory=signs) as (node, _, client):
        old = await ready_workers(client, 2)
        node.send_signal(signal.SIGHUP)
        new = await ready_workers(client, 2, but=old)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(client.stub(Work).wait, "call")
            await sign("call")
            for pid in (*new, node.pid):  # as systemd does
                os.kill(pid, signal.SIGTERM)
            assert (await read_line(node.stdout))["event"] == "draining"
            (signs / "go").touch()
        assert await node.wait() == 0
    for what in ("imported", "left"):
        assert {path.name for path in signs.glob(f"{what} *")} == {f"{what} {pid}" for pid in (*old, *new)}


async def test_no_process_survives_a_node_that_is_killed():
    async with running("_worker_apps:node") as (node, _, client), trio.open_nursery() as nursery:
        [worker], helper = await ready_workers(client, 1), await client.stub(Work).start_helper()
        if sys.platform == "linux":
            assert os.environ["RPCNET_SECRET"] not in await trio.Path(f"/proc/{worker}/cmdline").read_text("utf-8")

        async def block():
            with pytest.raises(rpcnet.Unavailable):
                await client.stub(Work).block("held")

        with gil_held():
            nursery.start_soon(block)
            await sign("held")
            node.kill()
            await until(lambda: not is_running(worker) and not is_running(helper))
        nursery.cancel_scope.cancel()


@pytest.mark.release
async def test_top_and_info_show_the_workers_and_their_restarts():
    async def output(*arguments):
        command = [*RPCNET, *arguments, "--node", ready["address"]]
        done = await trio.run_process(command, capture_stdout=True, env={**os.environ, "COLUMNS": "200"})
        return " ".join(done.stdout.decode().split())

    async with running("_worker_apps:Work", "--workers", "1", "--kill-after", "5") as (_, ready, client):
        old = await ready_workers(client, 1)
        os.kill(*old, signal.SIGKILL)
        [pid] = await ready_workers(client, 1, but=old)
        assert f"worker 0 _worker_apps:Work: ready, pid {pid}, calls 0, restarts 1" in await output("info")
        top = await output("top", "--count", "2", "--interval", "0.5")
        assert "workers restarts" in top
        assert " 1/1 1 " in top


@pytest.mark.parametrize(
    ("arguments", "code", "message"),
    [
        (["_worker_apps:Work", "--workers", "1"], 1, 'raise RuntimeError("no model")\nRuntimeError: no model'),
        (["_worker_apps:node", "--workers", "1"], 2, "is a Node, but worker processes run services"),
        (["_worker_apps:Work", "--workers", "many"], 2, "workers = 'many': must be 'auto' or a whole number"),
        (["_worker_apps:Work", "--kill-after", "1"], 2, "--kill-after: needs --workers"),
    ],
)
def test_an_application_that_cannot_start_ends_the_command(signs, arguments, code, message):
    (signs / "broken").touch()
    command = [*RPCNET, "run", *arguments, "--bind", "127.0.0.1:0"]
    done = subprocess.run(command, cwd=HERE, capture_output=True, text=True, timeout=PATIENCE, check=False)
    assert (done.returncode, done.stderr.count(message)) == (code, 1), done.stderr
