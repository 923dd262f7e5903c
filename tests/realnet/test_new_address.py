"""``--exit-on-new-address`` on a host whose addresses change."""

from __future__ import annotations

import os
import subprocess
import sys
from contextlib import ExitStack

import pytest
from _lab import PORT, LabError, hosts, run

OWN_NODE = f"""
import os, rpcnet
node = rpcnet.Node("b", bind="0.0.0.0:{PORT}", seeds=[os.environ["SEED"]], config=rpcnet.NodeConfig(drain_timeout=1))
"""
NEW_IP = "10.77.0.33"
LONGER_THAN_THE_CHECKS = 25


class Site:
    """A seed, and a host whose name only has a loopback address."""

    def __init__(self, stack, folder):
        self.stack, self.folder = stack, folder
        self.seed, self.host = stack.enter_context(hosts(2))
        self.lease(self.host.ip)
        self.start(self.seed, "agent", f"--bind={self.seed.address}")

    def ip(self, *commands):
        for command in commands:
            run("ip", "-n", self.host.name, *command.split())

    def lease(self, ip):
        self.ip("address flush dev eth0", f"address add {ip}/24 dev eth0", f"route add default via {self.seed.ip}")

    def start(self, host, *words, **variables):
        own_name = ("unshare", "--uts", "sh", "-c", 'hostname localhost && exec "$@"', "sh")
        command = [*host.prefix, *own_name, sys.executable, "-m", "rpcnet", *words]
        environment = {**os.environ, "RPCNET_SECRET": bytes(range(32)).hex(), "SEED": self.seed.address, **variables}
        pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
        process = self.stack.enter_context(subprocess.Popen(command, cwd=self.folder, env=environment, **pipes))
        self.stack.callback(process.kill)
        process.ready = process.stdout.readline()
        return process

    def agent(self, *words, port=PORT, **variables):
        options = [f"--bind=0.0.0.0:{port}", f"--seed={self.seed.address}", "--drain-timeout=1"]
        return self.start(self.host, "agent", *options, *words, **variables)


@pytest.fixture
def site(tmp_path):
    with ExitStack() as stack:
        try:
            site = Site(stack, tmp_path)
        except LabError as error:
            pytest.skip(f"no hosts in network namespaces: {error}")
        yield site


def test_after_a_new_lease_only_the_nodes_exit_that_have_the_option_and_a_guessed_address(site):
    (site.folder / "own.py").write_text(OWN_NODE)
    (site.folder / "node.toml").write_text("exit_on_new_address = true")
    exiting = [
        site.start(site.host, "run", "own:node", "--exit-on-new-address"),
        site.agent(port=PORT + 1, RPCNET_EXIT_ON_NEW_ADDRESS="1"),
        site.agent("--config=node.toml", port=PORT + 2),
    ]
    staying = [
        site.agent(port=PORT + 3),
        site.agent(port=PORT + 4, RPCNET_EXIT_ON_NEW_ADDRESS="0"),
        site.agent("--exit-on-new-address", f"--advertise={site.host.ip}:{PORT + 5}", port=PORT + 5),
    ]
    site.lease(NEW_IP)
    for process in exiting:
        _, log = process.communicate(timeout=120)
        assert process.returncode == 1
        assert f"so that a restart advertises {NEW_IP} instead of {site.host.ip}:" in log
        assert "has no effect" not in log
    with pytest.raises(subprocess.TimeoutExpired):
        staying[-1].wait(10)
    assert [process.poll() for process in staying] == [None] * 3
    assert f" at {NEW_IP}:{PORT}" in site.agent("--name=b", "--exit-on-new-address").ready


@pytest.mark.parametrize("change", ["VPN", "link down"])
def test_a_node_keeps_running_if_its_address_works_or_there_is_no_other(site, change):
    node = site.agent("--exit-on-new-address")
    if change == "VPN":
        site.ip("link add name vpn type veth peer name far", "address add 10.78.0.2/24 dev vpn")
        site.ip("link set vpn up", "link set far up", "route replace default via 10.78.0.1")
    else:
        site.ip("address flush dev eth0")
    with pytest.raises(subprocess.TimeoutExpired):
        node.wait(LONGER_THAN_THE_CHECKS)
