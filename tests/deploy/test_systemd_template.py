"""The unit for several nodes on one machine. The test takes the part of systemd, and runs its command lines."""

from __future__ import annotations

import itertools
import os
import re
import secrets
import shutil
import socket
import subprocess
import sys
import time
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import httpx
import pytest

import rpcnet
import rpcnet.ext.sync
from _ports import free_port
from _stepping import PATIENCE

UNITS = Path(__file__).resolve().parents[2] / "deploy" / "systemd"
SECRET = secrets.token_urlsafe(32)
SHOP = """
import os, rpcnet

@rpcnet.service
class Shop:
    @rpcnet.rpc
    def pid(self) -> int:
        return os.getpid()
"""


@rpcnet.service
class Shop:
    @rpcnet.rpc
    def pid(self) -> int: ...


def settings_of(name):
    return dict(re.findall(r"^(\w+)=(.*)", (UNITS / name).read_text("utf-8"), re.MULTILINE))


TEMPLATE = settings_of("rpcnet@.service")


def test_the_template_has_the_protections_and_timeouts_of_the_single_unit():
    different = {name for name, _ in TEMPLATE.items() ^ settings_of("rpcnet.service").items()}
    assert different == {"Description", "ExecStart", "ExecReload", "Environment"}


@pytest.mark.medium
@pytest.mark.skipif(not all(map(shutil.which, ["systemd-analyze", "kill"])), reason="needs systemd-analyze and kill")
def test_systemd_understands_an_instance(tmp_path):
    unit = (UNITS / "rpcnet@.service").read_text("utf-8")
    (tmp_path / "rpcnet@7946.service").write_text(unit.replace("/opt/rpcnet/bin/rpcnet", sys.executable), "utf-8")
    command = ["systemd-analyze", "verify", "--man=no", str(tmp_path / "rpcnet@7946.service")]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert "rpcnet@" not in done.stderr, done.stderr


@contextmanager
def instance(port, seed, directory):
    """Start the unit on loopback, and wait for its notification."""

    def words_of(setting):
        line = TEMPLATE[setting].replace("%H", "machine").replace("%i", str(port)).replace("0.0.0.0", "127.0.0.1")
        return [word.replace("%C", str(directory)) for word in line.split()]

    name = secrets.token_hex(8)
    from_unit = dict(word.split("=", 1) for word in words_of("Environment"))
    from_file = {"RPCNET_SECRET": SECRET, "RPCNET_SEEDS": seed, "RPCNET_WORKERS": "2"}
    environment = os.environ | from_unit | from_file | {"NOTIFY_SOCKET": f"@{name}"}
    command = [sys.executable, "-m", "rpcnet", *words_of("ExecStart")[1:]]
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as notifications:
        notifications.bind(f"\0{name}")
        notifications.settimeout(1)
        with subprocess.Popen(command, cwd=directory, env=environment) as node:
            try:
                wait_until_ready(node, notifications)
                yield node
            finally:
                node.terminate()


def wait_until_ready(node, notifications):
    while node.poll() is None:
        with suppress(TimeoutError):
            if b"READY=1" in notifications.recv(4096):
                return
    pytest.fail("the node has ended")


def call_until_answered_by(count, cluster, *, besides=frozenset()):
    deadline = time.monotonic() + PATIENCE
    pids = set()
    keys = map(str, itertools.count())
    while len(pids - besides) < count:
        assert time.monotonic() < deadline
        pids.add(cluster.stub(Shop, key=next(keys)).pid())
        time.sleep(0.02)
    return pids


@pytest.mark.slow
@pytest.mark.untraced
@pytest.mark.skipif(sys.platform != "linux", reason="needs Linux")
def test_instances_form_a_cluster_and_are_reloaded_and_stopped_singly(tmp_path):
    (tmp_path / "shop.py").write_text(SHOP, "utf-8")
    ports = [free_port() for _ in range(3)]
    seed = f"127.0.0.1:{ports[0]}"
    with ExitStack() as stack:
        nodes = [stack.enter_context(instance(port, seed, tmp_path)) for port in ports]
        security = rpcnet.Security.shared_secret(SECRET)
        cluster = stack.enter_context(rpcnet.ext.sync.connect_cluster([seed], security=security))
        workers = call_until_answered_by(6, cluster)
        for port in ports:
            assert httpx.get(f"http://127.0.0.1:{port}/readyz", trust_env=False, timeout=PATIENCE).text == "ready\n"
        subprocess.run(["sh", "-c", TEMPLATE["ExecReload"].replace("$MAINPID", str(nodes[1].pid))], check=True)
        call_until_answered_by(2, cluster, besides=workers)
        nodes[0].terminate()
        nodes[0].wait(PATIENCE)
        call_until_answered_by(4, cluster)
    assert [node.returncode for node in nodes] == [0, 0, 0]
