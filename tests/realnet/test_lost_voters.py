"""Real processes lose voters, also beside nodes of 0.4.0. A frozen process is as silent as a host without power."""

from __future__ import annotations

import json
import os
import secrets
import signal
import subprocess
import sys
import time

import pytest

from rpcnet._core.membership.members import node_id_of
from test_released_api import RELEASES, unpack_release

RPCNET = [sys.executable, "-m", "rpcnet"]
SETTLED = 10
"""Seconds after which a few nodes are sure of their voters; nothing reports that."""


class Agents:
    def __init__(self, folder):
        self.folder, self.other_version = folder, folder / "other"
        self.other_version.mkdir()
        self.environment = os.environ | {"RPCNET_SECRET": secrets.token_urlsafe(32)}
        self.started, self.processes, self.addresses = [], {}, {}

    def start(self, name, seed=None, *, is_replacement=False):
        command = [*RPCNET, "agent", "--json", "--bind", "127.0.0.1:0", "--name", name]
        command += ["--seed", self.addresses[seed]] if seed else []
        folder = self.other_version if is_replacement else self.folder
        with (self.folder / f"{name}.log").open("w") as log:
            process = subprocess.Popen(command, cwd=folder, env=self.environment, stdout=subprocess.PIPE, stderr=log)
        self.started.append(process)
        self.processes[name], self.addresses[name] = process, json.loads(process.stdout.readline())["address"]

    def form(self, first, *others):
        self.start(first)
        for name in others:
            self.start(name, first)
        time.sleep(SETTLED)

    def wait_for(self, text, command, *names):
        deadline = time.monotonic() + 120
        for name in names:
            words = [*RPCNET, command, "--node", self.addresses[name]]
            while text not in (output := subprocess.check_output(words, env=self.environment, text=True)):
                assert time.monotonic() < deadline, output
                time.sleep(2)
        return output


@pytest.fixture(params=["current", RELEASES[-1]])
def agents(request, tmp_path):
    agents = Agents(tmp_path)
    if request.param != "current":
        unpack_release(request.param, agents.other_version)
    yield agents
    for process in agents.started:
        process.kill()
        process.communicate()


def test_the_remedy_that_a_halted_node_names_ends_the_halt(agents):
    agents.form(*"abcde")
    for name in "cde":
        agents.processes[name].send_signal(signal.SIGSTOP)
    agents.wait_for("minority, not writable", "info", *"ab")
    for name in "cd":
        agents.start(name, "a", is_replacement=True)
    remedy = "rpcnet agent --name NAME --seed ADDRESS"
    assert remedy in agents.wait_for("a is not writable: it does not reach e, which", "members", "a")
    assert remedy in (agents.folder / "a.log").read_text()
    agents.start("e", "a")
    agents.wait_for("whole, writable", "info", *"abcde")
    agents.processes["e"].terminate()
    agents.wait_for("1 left; whole, writable", "info", *"abcd")
    assert "not writable" not in agents.wait_for("left", "members", "a")


def test_a_quick_rolling_update_survives_a_lost_host(agents):
    lost, b, c, x, y = sorted("abcde", key=lambda name: node_id_of("rpcnet", name))  # the first one wins ties
    agents.form(lost, b, c)
    agents.processes[lost].send_signal(signal.SIGSTOP)
    for old, new in [(b, x), (c, y)]:
        agents.start(new, old, is_replacement=True)
        time.sleep(1)
        agents.processes[old].terminate()
    assert [agents.processes[old].wait(60) for old in (b, c)] == [0, 0]
    agents.wait_for("2 alive, 0 suspect", "info", x, y)
    agents.wait_for("whole, writable", "info", x, y)
