"""Hosts whose default route leads to another network than that of the cluster."""

from __future__ import annotations

import os
import subprocess
import sys
from contextlib import ExitStack

import pytest
from _lab import LabError, hosts, run

PROGRAM = """
import sys, rpcnet, trio

async def main(*seeds):
    config = rpcnet.NodeConfig(detector=rpcnet.DetectorConfig(probe_interval=0.2), join_timeout=60)
    async with rpcnet.Node(bind="0.0.0.0:7077", seeds=seeds, config=config) as node:
        print(node.address, flush=True)
        await (trio.sleep(7) if seeds else trio.sleep_forever())

trio.run(main, *sys.argv[1:])
"""


def add_default_route(host, network):
    for command in (
        "link add name outside type veth peer name nowhere",
        f"address add {network}.15/24 dev outside",
        "link set outside up",
        "link set nowhere up",
        f"route add default via {network}.1",
    ):
        run("ip", "-n", host.name, *command.split())


def start(stack, host, *seeds):
    own_name = ("unshare", "--uts", "sh", "-c", 'hostname localhost && exec "$@"', "sh")
    command = [*host.prefix, *own_name, sys.executable, "-c", PROGRAM, *seeds]
    environment = {**os.environ, "RPCNET_SECRET": bytes(range(32)).hex()}
    process = subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
    stack.enter_context(process)
    stack.callback(process.kill)
    return process


@pytest.mark.parametrize(
    ("network", "is_routed"),
    [("10.78.2", False), ("10.78.1", False), ("10.78.2", True)],
    ids=["separate networks", "equal addresses behind NAT", "reachable"],
)
def test_a_node_names_the_address_towards_its_seed_only_if_its_own_is_unreachable(network, is_routed):
    with ExitStack() as stack:
        try:
            first, second = stack.enter_context(hosts(2))
        except LabError as error:
            pytest.skip(f"no hosts in network namespaces: {error}")
        add_default_route(first, "10.78.1")
        add_default_route(second, network)
        if is_routed:
            run("ip", "-n", first.name, "route", "add", "10.78.2.0/24", "via", second.ip)
            run("ip", "-n", second.name, "route", "add", "10.78.1.0/24", "via", first.ip)
        assert start(stack, first).stdout.readline() == "10.78.1.15:7077\n"
        output, log = start(stack, second, first.address).communicate(timeout=120)
    assert output == f"{network}.15:7077\n", log
    assert log.count(f"--advertise {second.address}") == (0 if is_routed else 1), log
