"""The peers and the workloads, as data."""

from __future__ import annotations

import attrs

from harness.network import LongPath

__all__ = ["ETHERNET", "LOOPBACK", "NATIVE", "PARTS", "PATHS", "PEERS", "RUST", "WORKLOADS", "Program", "Workload"]

MOST_IN_FLIGHT = 10_000
IDLE_CONNECTIONS = 1_000
SOAK_CALLS = 1_000_000
LOOPBACK = "loopback"
ETHERNET = "MTU 1500"
_LOSSY = LongPath(rtt=0.04, mbit=100, queue_bytes=500_000, loss=0.01)
PATHS = {
    "40 ms, 300 Mbit/s": LongPath(rtt=0.04, mbit=300, queue_bytes=1_500_000),
    "150 ms, 300 Mbit/s": LongPath(rtt=0.15, mbit=300, queue_bytes=5_600_000),
    "40 ms, 100 Mbit/s, 1 % loss": _LOSSY,
    "40 ms, 100 Mbit/s, 1 % loss, BBR": attrs.evolve(_LOSSY, congestion_control="bbr"),
    "37 to 119 ms, 50 Mbit/s, reordering": LongPath(rtt=0.037, mbit=50, queue_bytes=500_000, jitter=0.041),
}
"""Networks between two sites, by their round trip. Each queue holds about one round trip of data."""


@attrs.frozen
class Program:
    """How to run one peer."""

    file: str
    """Its file, relative to ``benchmarks/``."""
    variant: str = ""
    """The variant of that program."""
    packages: tuple[str, ...] = ()
    """The packages whose versions affect its figures."""
    engine: str = "aioquic"
    """The QUIC engine, if the program uses rpcnet."""


NATIVE = "rpcnet native"
RUST = "Rust crate"
_RPCNET = ("rpcnet", "trio", "aioquic", "attrs", "cbor2", "cryptography")
PEERS = {
    "rpcnet": Program("peers/rpcnet_peer.py", "client", _RPCNET),
    NATIVE: Program("peers/rpcnet_peer.py", "client", _RPCNET, "native"),
    "rpcnet pinned": Program("peers/rpcnet_peer.py", "pinned", _RPCNET),
    RUST: Program("peers/rust_peer.py"),
    "rpcnet node": Program("peers/cluster_peer.py", packages=_RPCNET),
    "grpc.aio": Program("peers/grpc_peer.py", packages=("grpcio",)),
}
"""In the order of the table; the others are compared with the first."""


@attrs.frozen(kw_only=True)
class Workload:
    """One block of the table."""

    part: str
    """Its name for ``--only``."""
    name: str
    """Its name in the table and the budgets."""
    load: str
    """The function of ``loads.py``."""
    peers: tuple[str, ...]
    """The peers that run it."""
    network: str = LOOPBACK
    """The network between server and client."""
    unit: str = "calls"
    """The unit of its count."""
    in_flight: int = 1
    """Calls at a time, or connections."""
    size: int = 64
    """Bytes of a payload or message."""
    count: int = 0
    """Messages of a stream, or calls."""
    rounds: int | None = None
    """A fixed number of rounds, which overrides ``--rounds``."""
    least_seconds: float = 0.0
    """The minimum duration, which overrides a lower ``--seconds``."""
    is_memory: bool = False
    """Whether the result is the memory per unit."""
    is_traced: bool = False
    """Whether tracemalloc runs; it is so slow that rates are meaningless."""


_PYTHON = ("rpcnet", NATIVE, "grpc.aio")
_REALISTIC = ("rpcnet", NATIVE, RUST, "grpc.aio")


def _unary(in_flight: int) -> Workload:
    peers = ("rpcnet", NATIVE, "rpcnet pinned", RUST, "grpc.aio")
    return Workload(
        part="unary", name=f"unary 64 B, {in_flight} in flight", load="unary", peers=peers, in_flight=in_flight
    )


def _payload(name: str, in_flight: int, size: int) -> Workload:
    name = f"unary {name}, {in_flight} in flight"
    peers = ("rpcnet", NATIVE, RUST, "grpc.aio")
    return Workload(part="payload", name=name, load="unary", peers=peers, in_flight=in_flight, size=size)


def _stream(load: str, name: str) -> tuple[Workload, Workload]:
    small = Workload(
        part="stream", name=f"{name} of 64 B", load=load, peers=_PYTHON, unit="messages", count=10_000, size=64
    )
    return small, attrs.evolve(small, name=f"{name} of 64 KiB", count=200, size=1 << 16)


def _memory(name: str, peers: tuple[str, ...], *, is_traced: bool = False) -> Workload:
    return Workload(
        part="memory",
        name=name,
        load="idle",
        peers=peers,
        unit="connections",
        in_flight=IDLE_CONNECTIONS,
        rounds=1,
        is_memory=True,
        is_traced=is_traced,
    )


def _array(megabytes: int) -> Workload:
    return Workload(
        part="data",
        name=f"array of {megabytes} MB, there and back",
        load="arrays",
        peers=("rpcnet", NATIVE, "grpc.aio"),
        unit="arrays",
        size=megabytes * 1_000_000,
    )


def _ethernet(workload: Workload) -> Workload:
    """Return the same workload between two hosts."""
    peers = tuple(peer for peer in _REALISTIC if peer in workload.peers)
    part = "data" if workload.part == "data" else "ethernet"
    return attrs.evolve(workload, part=part, name=f"{ETHERNET}, {workload.name}", network=ETHERNET, peers=peers)


def long_stream(path: str) -> Workload:
    """Return the workload of one stream on a path."""
    return Workload(
        part="paths",
        name=f"one stream, {path}",
        load="long_stream",
        peers=(NATIVE, "grpc.aio"),
        network=path,
        unit="messages",
        size=1 << 16,
        rounds=1,
        least_seconds=8.0,
    )


_CONNECTIONS = Workload(
    part="connect", name="connection, full", load="connections", peers=_REALISTIC, unit="connections"
)

_FILE = Workload(
    part="data",
    name="stream of 200 MB, blocks of 256 KiB",
    load="client_stream",
    peers=("rpcnet", NATIVE, "grpc.aio"),
    unit="blocks",
    size=1 << 18,
    count=200_000_000 >> 18,
    rounds=1,
)

WORKLOADS = (
    *(_ethernet(_unary(in_flight)) for in_flight in (1, 64, 512)),
    _ethernet(_payload("4 KiB", 64, 4 << 10)),
    _ethernet(_payload("1 MiB", 4, 1 << 20)),
    _ethernet(_stream("server_stream", "server streaming")[1]),
    _ethernet(_CONNECTIONS),
    _ethernet(_FILE),
    *(_ethernet(_array(megabytes)) for megabytes in (1, 10, 100)),
    *map(long_stream, PATHS),
    _unary(1),
    _unary(64),
    _unary(512),
    _payload("4 KiB", 64, 4 << 10),
    _payload("1 MiB", 4, 1 << 20),
    *_stream("server_stream", "server streaming"),
    *_stream("client_stream", "client streaming"),
    *_stream("echo_stream", "bidirectional echo"),
    Workload(
        part="scatter",
        name="scatter of 10,000 items of 64 B, 64 in flight",
        load="scatter",
        peers=("rpcnet", NATIVE, "grpc.aio"),
        in_flight=64,
        count=10_000,
    ),
    _CONNECTIONS,
    Workload(
        part="connect",
        name="connection, resumed",
        load="resumed",
        peers=("rpcnet", NATIVE),
        unit="connections",
    ),
    _memory("idle connections", _REALISTIC),
    _memory("idle connections, traced", ("rpcnet",), is_traced=True),
    Workload(part="flood", name="unary 64 B, 10000 in flight", load="unary", peers=_PYTHON, in_flight=MOST_IN_FLIGHT),
    Workload(
        part="flood", name="10000 calls held", load="held", peers=_PYTHON, in_flight=MOST_IN_FLIGHT, is_memory=True
    ),
    Workload(
        part="cluster",
        name="one idle node of 50",
        load="quiet",
        peers=("rpcnet node",),
        unit="seconds",
        rounds=1,
        least_seconds=10.0,
    ),
    Workload(part="cluster", name="choice among 1000 workers", load="choose", peers=("rpcnet node",), unit="choices"),
    Workload(
        part="soak",
        name="soak",
        load="soak",
        peers=("rpcnet",),
        in_flight=64,
        count=SOAK_CALLS,
        rounds=1,
        is_memory=True,
    ),
)
PARTS = tuple(dict.fromkeys(workload.part for workload in WORKLOADS))
