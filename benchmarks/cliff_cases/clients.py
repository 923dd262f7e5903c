"""The cases of ``cliffs.py`` for ``scatter``, streams of requests and files.

Loopback carries larger packets than a network, which favours QUIC. To measure files with an MTU of 1500, as root:
``unshare -nm sh -c 'mount -t sysfs sysfs /sys; ip link set lo mtu 1500 up;
python benchmarks/calls/cliffs.py --only file'``.
"""

from __future__ import annotations

import filecmp
import os
import tempfile
import time
from functools import partial
from pathlib import Path

from harness.network import Side
from harness.ordinary_calls import HOST
from harness.ordinary_report import Candidate
from harness.session import PeerFailed, Session
from harness.workloads import LOOPBACK, RUST, Workload
from ordinary import Bench
from peers import rust_peer

from cliff_cases.case import Case, Figures, Measure, Row, calls
from cliff_cases.clients_calls import FILE_BYTES, ITEMS, REQUESTS, SOURCE

_PROGRAMS = {
    "rpcnet": ("cliff_cases/clients_rpcnet.py", ()),
    "grpc": ("cliff_cases/clients_grpc.py", ("grpc", "google.protobuf")),
}
_IN_FLIGHT = (64, 512)
_MEGABYTES = FILE_BYTES // 1_000_000
_SETTLED_AFTER = 2.0
"""Seconds after its last change during which rpcnet reads a file twice, to be sure that it has sent one version."""


def _times(factor: int, library: str, variant: str, *workloads: str) -> Measure:
    """Return a turn whose figures are the calls per second of workloads, times what one call stands for."""
    program, needs = _PROGRAMS[library]
    turn = calls(library, Candidate("", program, variant, needs), [(workload, 1) for workload in workloads])
    return lambda bench: {name.removesuffix(" 1"): rate * factor for name, rate in turn(bench).items()}


def _rust_crate(bench: Bench) -> Figures:
    """Measure the Rust crate as ``bench.py`` does, if that has built it."""
    if not rust_peer.PROGRAM.exists():
        return {}
    networks = {LOOPBACK: (Side(HOST), Side(HOST))}
    session = Session(directory=bench.directory, rounds=1, seconds=bench.seconds, networks=networks)
    echo = partial(Workload, part="unary", name="echo", load="unary", peers=(RUST,))
    return {f"rust {count}": session.measure(echo(in_flight=count), RUST).rate for count in _IN_FLIGHT}


def _upload(library: str, bench: Bench) -> Figures:
    """Measure uploads, and then compare every copy with its source."""
    with tempfile.TemporaryDirectory() as folder:
        source = Path(folder, SOURCE)
        with source.open("wb") as file:
            block = os.urandom(1_000_000)
            file.writelines(block[number:] + block[:number] for number in range(_MEGABYTES))
            file.flush()
            os.fsync(file.fileno())
        time.sleep(_SETTLED_AFTER)
        figures = _times(_MEGABYTES, library, folder, "upload")(bench)
        if not all(filecmp.cmp(source, copy, shallow=False) for copy in Path(folder).iterdir() if copy != source):
            raise PeerFailed(f"{library}: a copy differs from its source")
    return figures


CASES: dict[str, Case] = {
    "scatter": Case(
        [
            _times(
                ITEMS, "rpcnet", "trio", *(f"{way} {count}" for count in _IN_FLIGHT for way in ("scatter", "tasks"))
            ),
            _rust_crate,
        ],
        [
            Row(f"`scatter` with 64 B, {count} in flight", f"rpcnet scatter {count}", title, f"{reference} {count}")
            for title, reference in (("the Rust crate", "rust"), ("a task for each call in flight", "rpcnet tasks"))
            for count in _IN_FLIGHT
        ],
    ),
    "requests": Case(
        [_times(REQUESTS, "rpcnet", "asyncio", "generator", "list"), _times(REQUESTS, "grpc", "-", "generator")],
        [
            Row("requests from an async generator in asyncio", "rpcnet generator", title, reference, "items/s")
            for title, reference in (("grpc.aio", "grpc generator"), ("requests from a list", "rpcnet list"))
        ],
    ),
    "file": Case(
        [partial(_upload, library) for library in _PROGRAMS],
        [Row(f"a file of {_MEGABYTES} MB, from disk to disk", "rpcnet upload", "grpc.aio", "grpc upload", "MB/s")],
    ),
}
