"""``rpcnet relay`` as a process: commands and all kinds of clients use it, also with released members."""

from __future__ import annotations

import asyncio
import http.client
import os
import re
import signal
import subprocess
import sys
from contextlib import closing, contextmanager

import pytest
from _commands import ENVIRONMENT, SECRET, Runner, line_of, process, serving
from _peer import PATIENCE

import rpcnet
import rpcnet.ext.asyncio
from test_released_api import LAST_RELEASE, unpack_release

pytestmark = pytest.mark.medium

RELEASED_NODE = """
import sys, rpcnet, trio

async def main():
    async with rpcnet.Node("released", bind="127.0.0.1:0") as node:
        print(rpcnet.__file__, node.address, sep="\\n", flush=True)
        await trio.to_thread.run_sync(sys.stdin.read)

trio.run(main)
"""
FORKING_CLIENT = """
import os, sys, warnings, rpcnet, rpcnet.ext.sync

assert "wsproto" not in sys.modules
warnings.simplefilter("ignore", DeprecationWarning)  # about forking with threads
with rpcnet.ext.sync.connect_cluster([sys.argv[1]], timeout=60) as cluster:
    info = cluster.stub(rpcnet.Admin, node="till").info
    print("parent", info().name, flush=True)
    if not os.fork():
        print("child", info().name, flush=True)
        sys.exit()
    os.wait()
    print("parent", info().name, flush=True)
"""


def get(url, path):
    with closing(http.client.HTTPConnection(url.split("/")[2], timeout=PATIENCE)) as connection:
        connection.request("GET", path)
        response = connection.getresponse()
        return response.status, response.read().decode()


@contextmanager
def relaying(seed, *options):
    with process("relay", "--bind", "127.0.0.1:0", "--seed", seed, *options) as popen:
        url = line_of(popen.stdout).split()[0]
        while get(url, "/readyz")[0] != 200:
            with pytest.raises(subprocess.TimeoutExpired):
                popen.wait(0.05)
        yield popen, url


@pytest.fixture(scope="module")
def relay():
    """The addresses of the relay and of its metrics."""
    with serving("--name", "till") as node, relaying(node.address, "--metrics", "127.0.0.1:0") as (popen, url):
        yield url, next(line for line in popen.stderr if line.startswith("metrics at")).split()[-1]


@pytest.fixture
def run(capfd, monkeypatch):
    monkeypatch.setenv("RPCNET_SECRET", SECRET)
    return Runner(capfd)


def accepted(metrics):
    found = re.search(r'rpcnet_relay_connections_total{outcome="accepted"} (\d+)', get(metrics, "/metrics")[1])
    return int(found[1]) if found else 0


@pytest.mark.slow
def test_commands_take_a_relay_as_node_or_as_seed(relay, run):
    url, _ = relay
    assert run("info", "--json", "--node", url).value["name"] == "till"
    assert run("info", "--json", "--seed", url, "--node", "till").value["name"] == "till"
    assert run("ping", url).said.startswith("ready")
    assert "service " in run("schema", "--node", url).said


def test_a_command_that_changes_a_node_needs_its_name(relay, run):
    url, _ = relay
    refused = run("tags", "set", "a=b", "--node", url)
    assert refused.code == 2
    assert "a relay does not say which node to change" in refused.complained
    changed = run("tags", "set", "a=b", "--seed", url, "--node", "till")
    assert (changed.code == 0) == (sys.platform != "linux")  # only there can the node tell that it is relayed


@pytest.mark.slow
def test_top_asks_the_workers_through_the_relay_too(relay):
    url, metrics = relay
    before = accepted(metrics)
    with process("top", "--node", url) as popen:
        while accepted(metrics) < before + 2:
            with pytest.raises(subprocess.TimeoutExpired):
                popen.wait(0.05)


def test_an_asyncio_client(relay):
    async def ask():
        async with rpcnet.ext.asyncio.connect_cluster(relay[:1], security=rpcnet.Security.shared_secret(SECRET)) as it:
            return (await it.stub(rpcnet.Admin, node="till").info()).name

    with asyncio.Runner(loop_factory=asyncio.SelectorEventLoop) as runner:
        assert runner.run(ask()) == "till"


@pytest.mark.slow
@pytest.mark.skipif(not hasattr(os, "fork"), reason="needs fork")
def test_a_forked_child_opens_its_own_tunnel_and_leaves_that_of_its_parent_alone(relay):
    url, metrics = relay
    before = accepted(metrics)
    command = [sys.executable, "-c", FORKING_CLIENT, url]
    done = subprocess.run(command, env=ENVIRONMENT, capture_output=True, text=True, timeout=2 * PATIENCE, check=False)
    assert (done.stdout, done.stderr) == ("parent till\nchild till\nparent till\n", "")
    assert accepted(metrics) == before + 2


@pytest.mark.slow
def test_the_gateway(relay):
    with process("gateway", "--bind", "127.0.0.1:0", "--seed", relay[0], "--expose", "Printing") as popen:
        status, document = get(line_of(popen.stdout).split()[0], "/openapi.json")
    assert status == 200
    assert "/Printing/" in document


@pytest.mark.slow
@pytest.mark.parametrize("release", LAST_RELEASE)
def test_released_members_need_no_change(release, tmp_path, run):
    unpack_release(release, tmp_path)
    command, pipe = [sys.executable, "-c", RELEASED_NODE], subprocess.PIPE
    with subprocess.Popen(command, cwd=tmp_path, env=ENVIRONMENT, stdin=pipe, stdout=pipe, text=True) as node:
        assert line_of(node.stdout).startswith(str(tmp_path))
        with relaying(line_of(node.stdout)) as (popen, url):
            assert run("ping", url).said.startswith("ready")
            popen.send_signal(signal.SIGTERM)
            assert popen.wait(PATIENCE) == 0
