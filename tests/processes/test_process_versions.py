"""A reload after the files of rpcnet were replaced under a running node."""

from __future__ import annotations

import logging
import pickle
import shutil
import signal
from pathlib import Path
from types import SimpleNamespace

import pytest
from _pools import command, connected, is_running, needs_workers, until

import rpcnet
from rpcnet._assembly.run_worker import _agree_on_version
from rpcnet._handlers.processes.app_metrics import Family
from rpcnet._processes.logs import pickled
from rpcnet._processes.process_socket import OTHER_VERSION, Message
from test_released_api import RELEASES, remove_release, unpack_release

pytestmark = [needs_workers, pytest.mark.slow]
APP = """
import logging, os, rpcnet

@rpcnet.service
class Echo:
    @rpcnet.rpc
    def echo(self, data: bytes) -> tuple[int, bytes]:
        logging.getLogger("app").error("echoing", exc_info=KeyError(f"missing in {os.getpid()}"))
        return os.getpid(), data
"""


@rpcnet.service
class Echo:
    @rpcnet.rpc
    async def echo(self, data: bytes) -> tuple[int, bytes]: ...


def install(release, directory):
    remove_release(directory)
    if release == "current":
        shutil.copytree(Path(rpcnet.__file__).parent, directory / "rpcnet")
    else:
        unpack_release(release, directory)


@pytest.mark.parametrize(
    ("node", "processes", "works"),
    [
        (RELEASES[-1], "current", True),
        pytest.param("current", RELEASES[-1], True, marks=pytest.mark.release),
        ("current", "cb6e9977", False),
    ],
)
async def test_a_reload_into_another_version_works_or_asks_for_a_restart(node, processes, works, tmp_path):
    (tmp_path / "app.py").write_text(APP, "utf-8")
    install(node, tmp_path)
    data, arguments = bytes(range(256)) * 1000, ("-m", "rpcnet", "run", "app:Echo", "--workers", "1")
    async with (
        command(*arguments, directory=tmp_path, environment={"RPCNET_ENGINE": "aioquic"}) as (process, output),
        connected(process, output) as connection,
    ):
        before, _ = await connection.stub(Echo).echo(data)
        install(processes, tmp_path)
        process.send_signal(signal.SIGHUP)
        await until(lambda: not is_running(before) or "has stopped" in output())
        after, echoed = await connection.stub(Echo).echo(data)
        assert (echoed, after != before, "restart the node" in output()) == (data, works, not works)
        await until(lambda: f"KeyError: 'missing in {after}'" in output())


def test_a_node_of_0_12_0_is_asked_for_a_restart_although_it_has_the_version_of_0_13_0():
    messages = []
    sock = SimpleNamespace(tell=lambda *message: messages.append(message))
    assert not _agree_on_version(sock, {"version": 3})
    assert messages == [(Message.FAILED, (True, OTHER_VERSION))]


def test_the_pickles_of_a_child_name_only_modules_that_a_released_parent_has():
    record = logging.makeLogRecord({"exc_info": (KeyError, KeyError("key"), None)})
    assert b"rpcnet._handlers.processes.logs" in pickled(record)
    assert b"rpcnet._handlers.processes.app_metrics" in pickle.dumps(Family("calls", "", "counter", "", []))
