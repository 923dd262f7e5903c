"""How soon callers and handlers notice that a peer was killed, restarted or readdressed, in rpcnet and in gRPC.

Run it with ``python benchmarks/failures/lost_peers.py``; it takes about five minutes. Each case has its own processes,
with one call of each shape in flight: unary, server streaming, client streaming and bidirectional. These calls share a
connection, so ``--shape`` measures a shape alone. Both libraries have their default options. The cases wait
concurrently, because timers decide the results.

Each process gets a host of its own, in a network namespace. That needs root, iproute2 and iptables. Without them, the
processes use loopback, and the cases that change the network are left out.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import signal
import socket
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import attrs

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # for the code that all benchmarks share

from harness.launcher import Child, Launcher
from harness.session import PeerFailed
from peers.lost_journal import SHAPES, VARIABLE

# isort: split
import _lab  # The harness makes it importable.

ROLES = ("server", "middle", "client")
"""The middle is a gateway or a relay."""
SIDES = ("caller", "handler")
PAUSE = 25.0
PATIENCE = 90.0
"""Seconds after which a side counts as not having noticed."""
_RECOVERY = 15.0
"""Seconds after a fault. Calls whose values arrive later than that have survived."""
_START_TIMEOUT = 120.0
_CONCURRENT_CASES = 12
_SPARE_ADDRESSES = 128
"""A host's new address is its old one plus this number."""
_starting = threading.Semaphore(2)
"""A start takes much CPU time, which would delay the processes of other cases."""


class Deployment:
    """The processes of one case.

    Args:
        launcher: starts them.
        library: ``"rpcnet"`` or ``"gRPC"``.
        layout: ``"direct"``, ``"gateway"``, ``"relay"`` or ``"workers"``.
        hosts: the host of each role; empty for loopback.
        shapes: the calls that the client makes.
    """

    def __init__(
        self, launcher: Launcher, library: str, layout: str, hosts: dict[str, _lab.Host], shapes: list[str]
    ) -> None:
        self._launcher = launcher
        self._library = library
        self._layout = layout
        self._hosts = hosts
        self._shapes = shapes
        self._journal = Path(launcher.enter_context(tempfile.TemporaryDirectory())) / "journal"
        self._journal.touch()
        self._ports = {role: _free_port() for role in ROLES}
        self._children: dict[str, Child] = {}
        self._first_pids: set[int] = set()

    def start_all(self) -> None:
        """Start the processes, and wait until every handler runs."""
        self.start("server")
        if self._layout in ("gateway", "relay"):
            self.start("middle")
        self.start("client")
        deadline = time.monotonic() + _START_TIMEOUT
        while len(self.events("handler", "started")) < len(self._shapes):
            if time.monotonic() > deadline or self.events("caller", "ended"):
                raise PeerFailed(f"the calls of {self._library} have not started:\n{self._journal.read_text()}")
            time.sleep(0.1)
        self._first_pids = {entry["pid"] for side in SIDES for entry in self.events(side, "started")}

    def start(self, role: str) -> None:
        prefix = self._hosts[role].prefix if self._hosts else ()
        command = [*prefix, sys.executable, "-m", *self._arguments(role)]
        if role == "client":
            command += self._shapes
        child = self._launcher.start(command, HTTPS_PROXY="", https_proxy="", **{VARIABLE: str(self._journal)})
        self._children[role] = child
        if role != "client":
            child.line(f":{self._ports[role]}")

    def _arguments(self, role: str) -> list[str]:
        server = self._address("server")
        bind = f"0.0.0.0:{self._ports[role]}" if self._hosts else self._address(role)
        if self._library == "gRPC":
            return ["peers.lost_grpc", "serve", bind] if role == "server" else ["peers.lost_grpc", "call", server]
        match role, self._layout:
            case "server", _:
                workers = ["--workers", "2"] if self._layout == "workers" else []
                return ["rpcnet", "run", "peers.lost_rpcnet:Endless", "--bind", bind, "--advertise", server, *workers]
            case "middle", "gateway":
                return ["rpcnet", "gateway", "--expose", "Endless", "--no-token", "--bind", bind, "--seed", server]
            case "middle", _:
                return ["rpcnet", "relay", "--bind", bind, "--seed", server]
            case _, "gateway":
                return ["peers.lost_http", self._address("middle")]
            case _, "relay":
                return ["peers.lost_rpcnet", f"ws://{self._address('middle')}"]
        return ["peers.lost_rpcnet", server]

    def _address(self, role: str) -> str:
        ip = self._hosts[role].ip if self._hosts else "127.0.0.1"
        return f"{ip}:{self._ports[role]}"

    def events(self, side: str, event: str) -> list[dict[str, Any]]:
        """Return the entries of the journal for a side and an event. Restarted processes are left out."""
        *lines, _incomplete = self._journal.read_text(encoding="ascii").split("\n")
        entries = [entry for entry in map(json.loads, lines) if (entry["side"], entry["event"]) == (side, event)]
        return [entry for entry in entries if not self._first_pids or entry["pid"] in self._first_pids]

    # --- faults

    def kill(self, role: str) -> None:
        if self._layout == "workers":
            for pid in {entry["pid"] for entry in self.events("handler", "started")}:
                os.kill(pid, signal.SIGKILL)
        else:
            self._children[role].kill()

    def restart(self, role: str) -> None:
        self.kill(role)
        self.start(role)

    def pause(self, role: str) -> None:
        process = self._children[role].process
        process.send_signal(signal.SIGSTOP)
        time.sleep(PAUSE)
        process.send_signal(signal.SIGCONT)

    def unplug(self, role: str) -> None:
        self._hosts[role].set_link(is_up=False)

    def readdress(self, role: str) -> None:
        host = self._hosts[role]
        network, _, number = host.ip.rpartition(".")
        new_ip = f"{network}.{int(number) + _SPARE_ADDRESSES}"
        commands = f"address del {host.ip}/24 dev eth0\naddress add {new_ip}/24 dev eth0\n"
        _lab.run("ip", "-n", host.name, "-batch", "-", text=commands)


@attrs.frozen
class Case:
    """One row of the table."""

    title: str
    fault: Callable[[Deployment, str], None]
    role: str
    layout: str = "direct"
    sides: tuple[str, ...] = SIDES
    """The sides that are left to notice."""

    @property
    def changes_network(self) -> bool:
        return self.fault in (Deployment.unplug, Deployment.readdress)

    @property
    def libraries(self) -> tuple[str, ...]:
        return ("rpcnet", "gRPC") if self.layout == "direct" else ("rpcnet",)


_CALLER, _HANDLER = ("caller",), ("handler",)
CASES = (
    Case("server killed", Deployment.kill, "server", sides=_CALLER),
    Case("server restarted", Deployment.restart, "server", sides=_CALLER),
    Case("server's host lost", Deployment.unplug, "server", sides=_CALLER),
    Case("server readdressed", Deployment.readdress, "server"),
    Case("worker process killed and replaced", Deployment.kill, "server", "workers", _CALLER),
    Case("client killed", Deployment.kill, "client", sides=_HANDLER),
    Case("client restarted", Deployment.restart, "client", sides=_HANDLER),
    Case("client's host lost", Deployment.unplug, "client", sides=_HANDLER),
    Case("client readdressed", Deployment.readdress, "client"),
    Case(f"client paused for {PAUSE:g} s", Deployment.pause, "client"),
    Case("gateway killed", Deployment.kill, "middle", "gateway"),
    Case("gateway restarted", Deployment.restart, "middle", "gateway"),
    Case("gateway readdressed", Deployment.readdress, "middle", "gateway"),
    Case("gateway's client killed", Deployment.kill, "client", "gateway", _HANDLER),
    Case("relay killed", Deployment.kill, "middle", "relay"),
    Case("relay restarted", Deployment.restart, "middle", "relay"),
    Case("relay readdressed", Deployment.readdress, "middle", "relay"),
    Case("relay's client killed", Deployment.kill, "client", "relay", _HANDLER),
    Case("relay's client readdressed", Deployment.readdress, "client", "relay"),
)


def measure(case: Case, library: str, hosts: dict[str, _lab.Host], shapes: list[str]) -> dict[str, str]:
    """Cause the fault of a case, and return what each side has noticed."""
    with Launcher() as launcher:
        deployment = Deployment(launcher, library, case.layout, hosts, shapes)
        with _starting:
            deployment.start_all()
        time.sleep(2)
        began = time.monotonic()
        case.fault(deployment, case.role)
        recovered_by = time.monotonic() + _RECOVERY
        while True:
            ends = {side: deployment.events(side, "ended") for side in case.sides}
            has_late_value = any(entry["at"] > recovered_by for entry in deployment.events("caller", "value"))
            if has_late_value and not any(ends.values()):
                return dict.fromkeys(case.sides, "calls continue")
            have_all_ended = all(len(entries) == len(shapes) for entries in ends.values())
            if have_all_ended or time.monotonic() > began + PATIENCE:
                return {side: _describe(ends[side], began, len(shapes)) for side in case.sides}
            time.sleep(0.5)


def _describe(ends: list[dict[str, Any]], began: float, n_calls: int) -> str:
    seconds = [entry["at"] - began for entry in ends]
    if not seconds:
        return f"over {PATIENCE:g} s"
    first = f"{min(seconds):.1f}"
    last = f"{max(seconds):.1f}"
    if len(seconds) < n_calls:
        last = f"over {PATIENCE:g}"
    return f"{first} s" if first == last else f"{first} to {last} s"


def _free_port() -> int:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return probe.getsockname()[1]


@contextlib.contextmanager
def _hosts_for(count: int, *, is_loopback: bool) -> Iterator[list[dict[str, _lab.Host]]]:
    """Create the hosts of so many runs."""
    if is_loopback:
        yield [{}] * count
        return
    with _lab.hosts(count * len(ROLES)) as hosts:
        remaining = iter(hosts)
        yield [{role: next(remaining) for role in ROLES} for _ in range(count)]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    titles = [case.title for case in CASES]
    parser.add_argument("--case", action="append", choices=titles, metavar="TITLE", help="only this row; repeatable")
    parser.add_argument("--shape", choices=SHAPES, help="only a call of this shape")
    parser.add_argument("--loopback", action="store_true", help="use no network namespaces")
    options = parser.parse_args()
    shapes = [options.shape] if options.shape else list(SHAPES)
    obstacle = "--loopback was given" if options.loopback else _lab.why_not()
    cases = [case for case in CASES if case.title in (options.case or titles)]
    if obstacle is not None:
        print(f"without the cases that change the network: {obstacle}", file=sys.stderr)
        cases = [case for case in cases if not case.changes_network]
    runs = [(case, library) for case in cases for library in case.libraries]
    runs.sort(key=lambda run: not run[0].changes_network)  # the longest first
    with (
        _hosts_for(len(runs), is_loopback=obstacle is not None) as hosts,
        ThreadPoolExecutor(_CONCURRENT_CASES) as pool,
    ):
        results = {run: pool.submit(measure, *run, own, shapes) for run, own in zip(runs, hosts, strict=True)}
    print("| event | rpcnet: caller | rpcnet: handler | gRPC: caller | gRPC: handler |")
    print("| --- | --- | --- | --- | --- |")
    for case in cases:
        noticed = {library: results[case, library].result() for library in case.libraries}
        cells = [noticed.get(library, {}).get(side, "") for library in ("rpcnet", "gRPC") for side in SIDES]
        print("|", " | ".join([case.title, *cells]), "|")


if __name__ == "__main__":
    main()
