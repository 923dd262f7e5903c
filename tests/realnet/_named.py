"""Nodes that find each other through a DNS server, and see its answers change. Run by `test_real_dns.py`.

It runs in isolation: with its own loopback interface, and its own file that names the DNS server. The server is a real
one on its usual port, so nothing here but the addresses is specific to the test.
"""

from __future__ import annotations

import signal
import subprocess
from pathlib import Path

import attrs
import trio

import rpcnet

PORT = 7946
NAME = "members.cluster.test"
HOSTS = Path("hosts")


class Server:
    """A DNS server that reads the names of hosts from a file."""

    def __init__(self) -> None:
        self._process = subprocess.Popen(
            [
                *("dnsmasq", "--keep-in-foreground", "--conf-file=/dev/null", "--no-resolv", "--no-hosts", "--user="),
                *("--listen-address=127.0.0.1", "--bind-interfaces", "--log-facility=-", "--pid-file="),
                "--local=/cluster.test/",  # Other names in the domain do not exist, instead of being refused.
                *(f"--addn-hosts={HOSTS.resolve()}", f"--srv-host=_rpcnet._udp.cluster.test,{NAME},{PORT}"),
            ],
            stderr=subprocess.PIPE,
            text=True,
        )
        self._hear("read ")

    def _hear(self, word: str) -> None:
        """Wait until it reports that it has read the file."""
        assert self._process.stderr is not None
        for line in self._process.stderr:
            if word in line and str(HOSTS.resolve()) in line:
                return
        raise AssertionError("the DNS server has ended")

    def change(self, *addresses: str) -> None:
        """Answer with other addresses from now on."""
        HOSTS.write_text("".join(f"{address} {NAME}\n" for address in addresses), encoding="utf-8")
        self._process.send_signal(signal.SIGHUP)
        self._hear("read ")

    def end(self) -> None:
        """Stop it."""
        self._process.terminate()
        self._process.communicate()


def node(name: str, address: str, seed: str) -> rpcnet.Node:
    config = rpcnet.NodeConfig.local()
    config = attrs.evolve(config, gossip=attrs.evolve(config.gossip, heal_interval=0.5))
    return rpcnet.Node(name, bind=f"{address}:{PORT}", seeds=[seed], config=config)


async def main(server: Server) -> None:
    try:
        async with (
            node("a", "127.0.0.2", f"dns://{NAME}:{PORT}") as a,
            node("b", "127.0.0.3", "dns+srv://_rpcnet._udp.cluster.test") as b,
        ):
            print("joined by name and by service:", *sorted(each.name for each in b.registry.nodes()))
            server.change("127.0.0.4")
            async with node("c", "127.0.0.4", f"dns://{NAME}:{PORT}") as c:
                print("named only itself:", *(each.name for each in c.registry.nodes()))
                server.change("127.0.0.4", "127.0.0.3")
                await c.registry.wait_for(3)
                await a.registry.wait_for(3)
                print("found after the answer changed:", *sorted(each.name for each in c.registry.nodes()))
    finally:
        server.end()


if __name__ == "__main__":
    HOSTS.write_text(f"127.0.0.2 {NAME}\n", encoding="utf-8")
    trio.run(main, Server())
