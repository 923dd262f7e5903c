"""One session: every workload with all its peers in turn, each round with a fresh server and a fresh client."""

from __future__ import annotations

import contextlib
import json
import subprocess
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path

import attrs

from harness import BENCHMARKS, peer_environment
from harness.measure import Load, median_load
from harness.network import Side
from harness.peering import Settings
from harness.workloads import PATHS, PEERS, Workload

__all__ = ["PeerFailed", "Result", "Session"]

PATIENCE_SECONDS = 240.0
"""A load that takes this much longer than it should has failed."""


class PeerFailed(Exception):
    """A program of a peer ended without a result."""


@attrs.frozen
class Result:
    """The result of one peer under one workload."""

    workload: Workload
    peer: str
    rounds: tuple[Load, ...]
    """Every round that succeeded."""
    failures: tuple[str, ...] = ()
    """The reason why a round failed; the peer then gets no further rounds."""

    @property
    def median(self) -> Load | None:
        """The median of all rounds; None if every one failed."""
        return median_load(self.rounds) if self.rounds else None


@attrs.frozen(kw_only=True)
class Session:
    """Runs workloads."""

    directory: Path
    """The directory of the session's certificates."""
    rounds: int
    """The number of rounds per peer."""
    seconds: float
    """The duration of each round."""
    networks: Mapping[str, tuple[Side, Side]]
    """Where server and client run, by the network of a workload."""

    def run(self, workload: Workload, peers: Sequence[str]) -> list[Result]:
        """Run the peers alternately (A B A B), and report progress."""
        loads: dict[str, list[Load]] = {peer: [] for peer in peers}
        failures: dict[str, list[str]] = {peer: [] for peer in peers}
        for number in range(1, (workload.rounds or self.rounds) + 1):
            for peer in [peer for peer in peers if not failures[peer]]:
                try:
                    load = self.measure(workload, peer)
                except PeerFailed as failure:
                    failures[peer].append(str(failure))
                    said = f"failed: {failure}"
                else:
                    loads[peer].append(load)
                    said = f"{load.rate:,.0f} {workload.unit}/s"
                print(f"{workload.name}, round {number}, {peer}: {said}", file=sys.stderr, flush=True)
        return [Result(workload, peer, tuple(loads[peer]), tuple(failures[peer])) for peer in peers]

    def measure(self, workload: Workload, peer: str) -> Load:
        """Start a server and a load on it, wait for the load, and return what it measured.

        Raises:
            PeerFailed: one of the two ended without a result, or took too long.
        """
        path = PATHS.get(workload.network)
        settings = Settings(
            workload=workload.load,
            directory=self.directory,
            variant=PEERS[peer].variant,
            congestion_control="cubic" if path is None else path.congestion_control,
            in_flight=workload.in_flight,
            size=workload.size,
            count=workload.count,
            seconds=max(self.seconds, workload.least_seconds),
        )
        server_side, client_side = self.networks[workload.network]
        environment = peer_environment(RPCNET_ENGINE=PEERS[peer].engine)
        if workload.is_traced:
            environment["PYTHONTRACEMALLOC"] = "1"
        program = BENCHMARKS / PEERS[peer].file
        with _running(server_side, program, "serve", settings, environment) as server:
            output: Iterable[str] = server.stdout or ()
            line = next((line for line in output if line.startswith("{")), "")
            if not line:
                raise PeerFailed(f"the server ended with code {server.wait()} and said nothing")
            settings = attrs.evolve(settings, address=json.loads(line)["address"])
            with _running(client_side, program, "load", settings, environment) as load:
                return _wait(load, PATIENCE_SECONDS + settings.seconds)


@contextlib.contextmanager
def _running(
    side: Side, program: Path, role: str, settings: Settings, environment: dict[str, str]
) -> Iterator[subprocess.Popen[str]]:
    said = json.dumps(attrs.asdict(attrs.evolve(settings, host=side.address)), default=str)
    arguments = [*side.prefix, sys.executable, str(program), role, said]
    with subprocess.Popen(arguments, stdout=subprocess.PIPE, text=True, env=environment) as process:
        try:
            yield process
        finally:
            process.kill()


def _wait(load: subprocess.Popen[str], timeout: float) -> Load:
    try:
        said, _ = load.communicate(timeout=timeout)
    except subprocess.TimeoutExpired:
        raise PeerFailed(f"the load was not done after {timeout:.0f} s") from None
    if load.returncode or not said:
        raise PeerFailed(f"the load ended with code {load.returncode}")
    measured = Load.from_json(json.loads(said))
    if not measured.count:
        raise PeerFailed(f"nothing was completed within {measured.seconds:.1f} s")
    return measured
