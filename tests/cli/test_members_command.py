"""``rpcnet members`` in a cluster with a name, and in one that many nodes have left."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys

import pytest

import rpcnet
from rpcnet.cli._quick_ping import quick_ping
from rpcnet.cli.app import app
from rpcnet.testing import local_cluster

pytestmark = pytest.mark.slow
SECRET = "kh2OhM8AnJ0b7vIfVxyDzqEEJ3n5pJ5C"


@pytest.fixture
def address(monkeypatch):
    monkeypatch.setenv("RPCNET_SECRET", SECRET)
    with local_cluster(1, security=rpcnet.Security.shared_secret(SECRET, cluster="job-7")) as cluster:
        yield cluster.addresses[0]


def members(address, *options):
    with pytest.raises(SystemExit) as ended:
        app.main(["members", "--node", address, *options])
    return ended.value.code


def test_the_option_or_the_variable_names_the_cluster(address, monkeypatch):
    assert members(address) != 0
    assert members(address, "--cluster", "job-7") == 0
    monkeypatch.setenv("RPCNET_CLUSTER", "job-7")
    assert members(address) == quick_ping([address]) == 0
    assert members(address, "--cluster", "rpcnet") != 0
    assert rpcnet.Security.default().cluster == "job-7"


@pytest.mark.parametrize(("options", "count"), [([], 20), (["--all"], 50), (["--json"], 50)])
def test_the_table_has_only_the_latest_departures(address, options, count, monkeypatch, capfd):
    async def read_members(*_):
        states = {age: rpcnet.NodeState.LEFT if age < 50 else rpcnet.NodeState.ALIVE for age in range(50, -1, -1)}
        return [
            rpcnet.MemberReport(f"w{age}", str(age), "host:1", state, age, None, None, 0, 0, {}, [])
            for age, state in states.items()
        ]

    monkeypatch.setattr("rpcnet.cli.members.read_members", read_members)
    assert members(address, "--cluster", "job-7", *options) == 0
    printed = capfd.readouterr().out
    assert sorted(map(int, re.findall(r"\bw(\d+)", printed))) == [*range(count), 50]
    assert ("30 more have failed or left" in printed) == (not options)


def test_no_command_prints_the_control_characters_of_a_name():
    name, escaped = "Köln\n東京\x1b[2J", "Köln\\n東京\\x1b[2J"
    options = {"env": os.environ | {"RPCNET_SECRET": SECRET}, "encoding": "utf-8", "stdout": subprocess.PIPE}
    command = [sys.executable, "-m", "rpcnet"]
    with subprocess.Popen([*command, "agent", "--name", name, "--bind", "127.0.0.1:0"], **options) as agent:
        try:
            ready = next(line for line in agent.stdout if line.startswith("ready"))
            address = re.search(r"127\.0\.0\.1:\d+", ready)[0]
            assert ready.startswith(f"ready: {escaped} at {address}")
            for words in [
                ["monitor", "--count", "1", "--node", address],
                ["query", "load", "--wait", "0.1", "--node", address],
                ["rtt", name, "--node", address],
                ["calls", "--where", "zone=none", "--seed", address],
                ["schema", "rpcnet.Health", "--seed", address],
                ["schema", "rpcnet.Health", "--cddl", "--seed", address],
            ]:
                asking = [*command, *words]
                printed = subprocess.run(asking, stderr=subprocess.STDOUT, check=False, **options).stdout
                assert escaped in printed, words
            as_json = subprocess.run([*command, "keys", "list", "--json", "--node", address], check=True, **options)
            assert list(json.loads(as_json.stdout)["nodes"]) == [name]
            with subprocess.Popen(
                [*command, "dashboard", "--bind", "127.0.0.1:0", "--node", address], **options
            ) as web:
                announced = web.stdout.readline()
                web.terminate()
            assert escaped in announced
        finally:
            agent.terminate()
        assert "\x1b" not in agent.stdout.read()
