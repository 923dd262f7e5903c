"""Exclusive and stored values beside the last release, which keeps changes in memory until their key moves."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
import trio
from _pools import command, connected, is_running, needs_workers, until
from _saving_carts import Carts, create, stored
from test_process_versions import install
from test_worker_handovers import USERS, patient, shopping

import rpcnet
from test_released_api import RELEASES, ROOT, unpack_release

pytestmark = [needs_workers, pytest.mark.release]
LAST = RELEASES[-1]
ENGINE = {"RPCNET_ENGINE": "aioquic"}
"""A release is unpacked without its native engine."""
APP = """
import os, rpcnet

@rpcnet.service
class Notes:
    @rpcnet.rpc
    def pid(self) -> int:
        return os.getpid()
"""
STORED = """
    @rpcnet.stored("notes")
    def note(self, key: str) -> list[str]:
        return []
"""
EXCLUSIVE = """
    @rpcnet.loaded(exclusive=True)
    def note(self, key):
        return []
"""


@rpcnet.service
class Notes:
    @rpcnet.rpc
    async def pid(self) -> int: ...


@pytest.fixture
def path(signs):
    create(str(signs / "carts.db"))
    return str(signs / "carts.db")


@asynccontextmanager
async def joined(front, name, directory, path, *options):
    """Run a node with the rpcnet in a directory, and check at the end of the block that it stops cleanly."""
    settings = Path(path).with_name("node.toml")
    await trio.Path(settings).write_text("drain_timeout = 120\n[detector]\npause_tolerance = 60\n")
    node = ["_saving_carts:Carts", f"path={path}", f"--name={name}", "--bind=127.0.0.1:0", f"--seed={front.address}"]
    arguments = [sys.executable, "-m", "rpcnet", "run", *node, f"--config={settings}", *options]
    environment = {**os.environ, **ENGINE, "PYTHONPATH": str(Path(__file__).parent)}
    process = await trio.lowlevel.open_process(arguments, cwd=directory, env=environment, stdin=subprocess.DEVNULL)
    try:
        await until(lambda: front.registry.get(name) is not None and front.registry.get(name).services)
        _, package = await front.stub(Carts, node=name, wait_for_worker=120).process()
        assert package == str(directory)
        yield
        process.terminate()
        assert await process.wait() == 0
    finally:
        process.kill()
        with trio.CancelScope(shield=True):
            await process.wait()


@pytest.mark.parametrize("options", [[], ["--workers=1"]], ids=["in the node", "in a worker"])
async def test_nodes_of_both_releases_hand_keys_to_each_other(path, tmp_path, options):
    unpack_release(LAST, tmp_path / "old")
    async with (
        rpcnet.Node("front", bind="127.0.0.1:0", config=patient()) as front,
        joined(front, "old", tmp_path / "old", path, *options),
        joined(front, "new", ROOT, path, *options),
    ):
        for count, name in enumerate(["old", "old", "new", "old", "new", "new", "old"], 1):
            for user in USERS:
                assert len(await front.stub(Carts, node=name).add(user, name)) == count
        assert len(stored(path)) == 6 * len(USERS)  # The old node has the last items in memory.
    assert len(stored(path)) == 7 * len(USERS)


async def test_a_rolling_upgrade_loses_nothing_and_fails_no_call(path, tmp_path):
    async def serve(name, directory, task_status):
        async with joined(front, name, directory, path):
            stop = trio.Event()
            stopped = trio.Event()
            task_status.started((stop, stopped))
            await stop.wait()
        stopped.set()

    unpack_release(LAST, tmp_path / "old")
    async with rpcnet.Node("front", bind="127.0.0.1:0", config=patient()) as front, trio.open_nursery() as nursery:
        old_nodes = [await nursery.start(serve, f"old-{number}", tmp_path / "old") for number in range(2)]
        new_nodes = []
        async with shopping(front.stub(Carts)) as added:
            assert stored(path) == []
            for number, (stop, stopped) in enumerate(old_nodes):
                new_nodes.append(await nursery.start(serve, f"new-{number}", ROOT))
                stop.set()
                await stopped.wait()
        assert stored(path) == sorted(added)
        for stop, _ in new_nodes:
            stop.set()


async def test_a_released_node_reloads_into_new_workers_with_save_and_stops_cleanly(path, tmp_path):
    install(LAST, tmp_path)
    arguments = ["-m", "rpcnet", "run", "_saving_carts:Carts", f"path={path}", "--workers=2", "--drain-timeout=120"]
    async with command(*arguments, directory=tmp_path, environment=ENGINE) as (process, output):
        async with connected(process, output) as connection, shopping(connection.stub(Carts)) as added:
            assert stored(path) == []
            install("current", tmp_path)
            process.send_signal(signal.SIGHUP)
            await until(lambda: len(stored(path)) > 0 and "reloaded" in output())
        assert stored(path) == sorted(added)
        process.terminate()
        assert await process.wait() == 0
        assert "loses" not in output()
        assert "Traceback" not in output()


@pytest.mark.parametrize(
    ("node", "processes", "before", "after"),
    [(LAST, "current", "", STORED), ("current", LAST, EXCLUSIVE, EXCLUSIVE)],
    ids=["stored under the last release", "the last release with exclusive values"],
)
async def test_a_worker_whose_values_need_another_node_asks_for_a_restart(node, processes, before, after, tmp_path):
    (tmp_path / "app.py").write_text(APP + before, "utf-8")
    install(node, tmp_path)
    arguments = ["-m", "rpcnet", "run", "app:Notes", "--workers=1"]
    environment = {**ENGINE, "RPCNET_STORE": str(tmp_path / "notes.db")}
    async with (
        command(*arguments, directory=tmp_path, environment=environment) as (process, output),
        connected(process, output) as connection,
    ):
        pid = await connection.stub(Notes).pid()
        install(processes, tmp_path)
        (tmp_path / "app.py").write_text(APP + after, "utf-8")
        process.send_signal(signal.SIGHUP)
        await until(lambda: not is_running(pid) or "has stopped" in output())
        assert "needs a node of this release; restart the node" in output()
        assert await connection.stub(Notes).pid() == pid
