"""The latency of small calls on a path that loses packets: both engines of rpcnet, next to gRPC with TLS.

The server and the client are processes on two hosts in network namespaces. The path between them decides about each
packet separately. Its devices have no offloads, which would make one decision cover several packets. TCP uses CUBIC, as
rpcnet does. ``peers/loss_calls.py`` describes the two loads.

It needs Linux, root, iproute2 and a C compiler. The defaults take about five minutes. The result is a table in
Markdown.
"""

from __future__ import annotations

import argparse
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

import attrs

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # for the code that all benchmarks share

from harness import BENCHMARKS
from harness.certificates import make_certificates
from harness.launcher import Child, Launcher
from harness.measure import Moment, machine, quantile, versions
from harness.network import LongPath, NoNetwork, Side, two_hosts

LOADS = {"paused": "one call at a time, with pauses", "open": "200 calls per second"}
PORT = 7000


@attrs.frozen
class Candidate:
    """A column of the table."""

    title: str
    library: str
    engine: str = ""
    checkout: Path | None = None
    """Where rpcnet is imported from, if not from this checkout."""


CANDIDATES = {
    "native": Candidate("rpcnet native", "rpcnet", "native"),
    "aioquic": Candidate("rpcnet aioquic", "rpcnet", "aioquic"),
    "grpc": Candidate("grpc.aio", "grpc"),
}


@attrs.define
class Cell:
    """The calls of one candidate in all rounds of a row."""

    latencies: list[float] = attrs.field(factory=list)
    packets: int = 0

    def text(self, *, with_packets: bool) -> str:
        ordered = sorted(self.latencies)
        milliseconds = [1000 * quantile(ordered, fraction) for fraction in (0.5, 0.99)]
        text = " / ".join(f"{value:.1f}" if value < 9.95 else f"{value:.0f}" for value in milliseconds)
        if with_packets:
            text += f" ({self.packets / len(ordered):.2f} packets)"
        return text


def start(launcher: Launcher, candidate: Candidate, hosts: tuple[Side, Side], address: str, directory: Path) -> Child:
    """Start the server and the client of a candidate, and return the client."""
    variables = {"RPCNET_ENGINE": candidate.engine, "GRPC_VERBOSITY": "ERROR"}
    for role, host in zip(("serve", "call"), hosts, strict=True):
        program = [sys.executable, BENCHMARKS / "peers/loss_calls.py", candidate.library, role, address, directory]
        child = launcher.start([*host.prefix, *program], **variables)
        child.line("ready")
    return child


def measure(candidates: Sequence[Candidate], rtt: float, options: argparse.Namespace) -> dict[str, list[Cell]]:
    """Return the cells of all candidates for each load, on a path whose round trip takes ``rtt`` seconds."""
    path = LongPath(rtt=rtt, mbit=100_000, queue_bytes=1 << 24, loss=options.loss / 100)
    rows = {load: [Cell() for _ in candidates] for load in options.loads}
    with two_hosts(path) as hosts, tempfile.TemporaryDirectory() as directory, Launcher() as stack:
        server_ip = hosts[0].address
        make_certificates(Path(directory), [server_ip])
        clients = []
        for port, candidate in enumerate(candidates, PORT):
            launcher = stack.enter_context(Launcher(candidate.checkout))
            clients.append(start(launcher, candidate, hosts, f"{server_ip}:{port}", Path(directory)))
        for load in options.loads:
            for seed in range(options.rounds):
                for client, cell in zip(clients, rows[load], strict=True):
                    client.send({"load": load, "rtt": rtt, "seconds": options.seconds, "seed": seed})
                    result = client.receive()
                    cell.latencies += result["latencies"]
                    cell.packets += result["packets"]
    return rows


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--peers", nargs="+", choices=CANDIDATES, default=list(CANDIDATES))
    parser.add_argument("--loads", nargs="+", choices=LOADS, default=list(LOADS))
    parser.add_argument("--rtts", nargs="+", type=float, default=[0, 40], help="added to the round trip, in ms")
    parser.add_argument("--loss", type=float, default=1, help="percent of the packets, in each direction")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=5, help="of each round and candidate")
    parser.add_argument("--packets", action="store_true", help="add the packets that the client sees for each call")
    parser.add_argument("--against", type=Path, help="add the native engine of another checkout")
    return parser.parse_args()


def main() -> None:
    options = parse_options()
    candidates = [CANDIDATES[name] for name in options.peers]
    if options.against is not None:
        candidates.append(Candidate(options.against.name, "rpcnet", "native", options.against.resolve()))
    began = Moment.now()
    print(f"The median and the p99 in milliseconds, at {options.loss:g} % loss.\n")
    print("| load | added round trip |", " | ".join(candidate.title for candidate in candidates), "|")
    print("| --- " * (2 + len(candidates)) + "|")
    for rtt in options.rtts:
        for load, cells in measure(candidates, rtt / 1000, options).items():
            texts = [cell.text(with_packets=options.packets) for cell in cells]
            print(f"| {LOADS[load]} | {rtt:g} ms |", " | ".join(texts), "|", flush=True)
    others = began.conditions_since()["others_share"]
    print(f"\n{machine()['processor']}, {versions(['grpcio'])}. Other programs used {others:.1%} of the processors.")


if __name__ == "__main__":
    try:
        main()
    except NoNetwork as error:
        sys.exit(f"no network for this benchmark: {error}")
