"""Hosts in network namespaces: on one bridge, where ``iptables`` controls the traffic, or at the ends of a long path.

The rules of this file:

* Nothing outside is changed: the bridge and every host have their own namespaces, and a namespace removes its contents
  when it is deleted. Names contain the id of this process; remains of finished processes are removed.
* Rules drop arriving packets, like a lossy network: the sender is not notified.
* A host has one address, ``10.77.0.1`` and so on, and one port for rpcnet, so that a restarted member keeps its
  address.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import shutil
import subprocess
import tempfile
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import attrs

PORT = 7077
_PREFIX = "rpcnet-test"
_TIMEOUT = 30
_WIRE = Path(__file__).with_name("_wire.c")
_path_numbers = itertools.count(1)


class LabError(Exception):
    """This machine cannot create the hosts; the text contains the reason."""


def run(*command: str, text: str | None = None) -> str:
    """Run a command to its end and return its output.

    Raises:
        LabError: it failed, or does not exist.
    """
    try:
        done = subprocess.run(command, input=text, check=True, capture_output=True, text=True, timeout=_TIMEOUT)
    except subprocess.CalledProcessError as error:
        raise LabError(f"`{' '.join(command)}`: {error.stderr.strip()}") from error
    except OSError as error:
        raise LabError(f"`{command[0]}`: {error.strerror}") from error
    return done.stdout


def why_not() -> str | None:
    """Return why this machine cannot create hosts; None if it can."""
    if os.name != "posix" or not Path("/proc/self/ns/net").exists():
        return "needs network namespaces, which only Linux has"
    if os.geteuid():
        return "needs root"
    missing = [program for program in ("ip", "iptables", "iptables-restore") if shutil.which(program) is None]
    if missing:
        return f"needs {' and '.join(missing)}"
    try:
        with hosts(1) as (host,):
            host.rule(("-m", "statistic", "--mode", "random", "--probability", "0.5"))
    except LabError as error:
        return f"this machine does not allow it: {error}"
    return None


@attrs.frozen
class Host:
    """One host: a namespace with its own address."""

    name: str
    """Of the namespace."""
    ip: str

    @property
    def address(self) -> str:
        """The address of its member."""
        return f"{self.ip}:{PORT}"

    @property
    def prefix(self) -> tuple[str, ...]:
        """The prefix of a command that is to run on this host."""
        return ("ip", "netns", "exec", self.name)

    def drop_from(self, others: Iterable[Host]) -> None:
        """Drop everything that arrives from these hosts."""
        self.rule(*(("-s", other.ip) for other in others))

    def lose(self, share: float) -> None:
        """Drop a random share of the arriving packets."""
        self.rule(("-i", "eth0", "-m", "statistic", "--mode", "random", "--probability", str(share)))

    def rule(self, *matches: Sequence[str]) -> None:
        """Drop arriving packets that match one of these rules, which replace the earlier ones."""
        lines = [f"-A INPUT {' '.join(match)} -j DROP" for match in matches]
        text = "\n".join(["*filter", ":INPUT ACCEPT [0:0]", *lines, "COMMIT", ""])
        run(*self.prefix, "iptables-restore", "-w", text=text)

    def set_link(self, *, is_up: bool) -> None:
        """Connect or disconnect the network cable."""
        run("ip", "-n", self.name, "link", "set", "eth0", "up" if is_up else "down")


@contextmanager
def hosts(count: int) -> Iterator[list[Host]]:
    """Create hosts that can reach each other; they are removed when the block ends.

    Raises:
        LabError: this machine cannot create them.
    """
    _sweep()
    switch = f"{_PREFIX}-{os.getpid()}-switch"
    made = [Host(f"{_PREFIX}-{os.getpid()}-{number}", f"10.77.0.{number}") for number in range(1, count + 1)]
    try:
        run("ip", "netns", "add", switch)
        run("ip", "-n", switch, "link", "add", "bridge", "type", "bridge")
        run("ip", "-n", switch, "link", "set", "bridge", "up")
        for number, host in enumerate(made, 1):
            _connect(host, switch, f"port{number}")
        yield made
    finally:
        for name in (*(host.name for host in made), switch):
            _remove(name)


@attrs.frozen(kw_only=True)
class LongPath:
    """A path between two sites. Jitter, loss and the bottleneck apply to each direction."""

    rtt: float
    """The shortest round trip in seconds."""
    mbit: float
    """The rate of the bottleneck in Mbit/s."""
    queue_bytes: int
    """The size of the queue before the bottleneck, which drops what does not fit."""
    jitter: float = 0.0
    """Each packet is delayed by a random part of this many seconds, which reorders packets."""
    loss: float = 0.0
    """The share of packets that is dropped at random."""
    congestion_control: str = "cubic"
    """The algorithm that TCP uses on this route."""


@contextmanager
def hosts_on(path: LongPath) -> Iterator[list[Host]]:
    """Create two hosts at the ends of a path; they are removed when the block ends.

    Raises:
        LabError: this machine cannot create them; they also need a C compiler and ``/dev/net/tun``.
    """
    _sweep()
    prefix = f"{_PREFIX}-{os.getpid()}-path{next(_path_numbers)}"
    made = [Host(f"{prefix}-{number}", f"10.77.0.{number}") for number in (1, 2)]
    with contextlib.ExitStack() as stack:
        for host in made:
            stack.callback(_remove, host.name)
            run("ip", "netns", "add", host.name)
        stack.enter_context(_wire(path, made))
        for host in made:
            commands = (
                "link set lo up",
                "link set eth0 mtu 1500 txqueuelen 20000 up",
                f"address add {host.ip}/32 dev eth0",
                f"route add 10.77.0.0/24 dev eth0 congctl {path.congestion_control}",
            )
            run("ip", "-n", host.name, "-batch", "-", text="\n".join(commands) + "\n")
        yield made


@contextmanager
def _wire(path: LongPath, ends: Sequence[Host]) -> Iterator[None]:
    """Build and run the program that forwards packets; it ends with its standard input."""
    figures = (path.rtt / 2, path.jitter, path.loss, path.mbit * 1e6 / 8, path.queue_bytes)
    with tempfile.TemporaryDirectory() as folder:
        program = str(Path(folder) / "wire")
        run("cc", "-O2", "-o", program, str(_WIRE))
        command = [program, *(host.name for host in ends), *map(str, figures)]
        pipe = subprocess.PIPE
        with subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=subprocess.STDOUT, text=True) as wire:
            answer = wire.stdout.readline().strip() if wire.stdout else ""
            if answer != "ready":
                raise LabError(f"the path cannot be created: {answer}")
            yield


def _connect(host: Host, switch: str, port: str) -> None:
    run("ip", "netns", "add", host.name)
    run("ip", "-n", switch, "link", "add", port, "type", "veth", "peer", "name", "eth0", "netns", host.name)
    run("ip", "-n", switch, "link", "set", port, "master", "bridge", "up")
    run("ip", "-n", host.name, "address", "add", f"{host.ip}/24", "dev", "eth0")
    for link in ("lo", "eth0"):
        run("ip", "-n", host.name, "link", "set", link, "up")


def _remove(name: str) -> None:
    with contextlib.suppress(LabError, subprocess.TimeoutExpired):
        run("ip", "netns", "delete", name)


def _sweep() -> None:
    """Remove the remains of finished processes; those of running ones are in use."""
    for line in run("ip", "netns", "list").splitlines():
        name = line.split()[0]
        prefix, _, rest = name.partition(f"{_PREFIX}-")
        process = rest.partition("-")[0]
        if not prefix and process.isdecimal() and not Path(f"/proc/{process}").exists():
            _remove(name)
