"""Networks for benchmarks: two hosts on Ethernet or on a long path, or one host that only this program sees."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import attrs
from _lab import LabError, LongPath, hosts, hosts_on, run

__all__ = ["PRIVATE_IP", "LongPath", "NoNetwork", "Side", "leave_network", "lose", "sent_bytes", "two_hosts"]

PRIVATE_IP = "10.77.0.1"
"""The address of this host after :func:`leave_network`."""


class NoNetwork(Exception):
    """This machine does not allow the network; the message says why."""


@attrs.frozen
class Side:
    """Where one of the two processes runs."""

    address: str
    """The IP address of its sockets."""
    prefix: tuple[str, ...] = ()
    """The prefix of its command."""


@contextmanager
def two_hosts(path: LongPath | None = None) -> Iterator[tuple[Side, Side]]:
    """Create the hosts of the server and the client, and remove them after the block.

    Args:
        path: the path between them; None for Ethernet.

    Raises:
        NoNetwork: this needs Linux, root and iproute2, and for a path a C compiler.
    """
    _check()
    with ExitStack() as stack:
        try:
            made = stack.enter_context(hosts(2) if path is None else hosts_on(path))
        except LabError as error:
            raise NoNetwork(str(error)) from error
        server, client = (Side(host.ip, host.prefix) for host in made)
        yield server, client


def _check() -> None:
    if not sys.platform.startswith("linux"):
        raise NoNetwork("network namespaces exist only on Linux")
    if os.geteuid():
        raise NoNetwork("network namespaces need root")


def leave_network(mtu: int = 1500) -> None:
    """Move this process, and the children that it starts from now on, into a network namespace of their own.

    It contains one host, and disappears with the last process in it.

    Raises:
        NoNetwork: this needs Linux, root and iproute2.
    """
    _check()
    try:
        os.unshare(os.CLONE_NEWNET)
    except OSError as error:
        raise NoNetwork(f"a network namespace cannot be created: {error.strerror}") from error
    try:
        run("ip", "address", "add", f"{PRIVATE_IP}/24", "dev", "lo")
        run("ip", "link", "set", "lo", "mtu", str(mtu), "up")
    except LabError as error:
        raise NoNetwork(str(error)) from error


def lose(share: float) -> None:
    """Drop a random share of all packets; only after :func:`leave_network`.

    Raises:
        NoNetwork: this needs iptables.
    """
    rule = f"-A INPUT -m statistic --mode random --probability {share} -j DROP\n" if share else ""
    try:
        run("iptables-restore", "-w", text=f"*filter\n:INPUT ACCEPT [0:0]\n{rule}COMMIT\n")
    except LabError as error:
        raise NoNetwork(str(error)) from error


def sent_bytes() -> int:
    """Return the size of all packets that this host has sent to itself, with the headers of IP, UDP and TCP."""
    devices = Path("/proc/self/net/dev").read_text(encoding="ascii")  # that of this network, unlike /sys
    counters = next(line.partition(":")[2].split() for line in devices.splitlines() if line.strip().startswith("lo:"))
    return int(counters[8])  # after those of received packets
