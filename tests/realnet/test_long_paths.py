"""Streams between two sites: real processes on a path with delay, loss, reordering and a bottleneck.

The programs are those of ``make bench``, which compare every message with what was sent. The lowest rates are far below
what a quiet machine reaches, and above what a fixed window, or a sender that takes reordering for loss, can reach.
"""

from __future__ import annotations

import sys
from contextlib import ExitStack
from pathlib import Path

import attrs
import pytest

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "benchmarks"))

from bench import find_peers
from harness.network import LongPath, NoNetwork, two_hosts
from harness.session import Session
from harness.workloads import NATIVE, PATHS, long_stream

LOSSY = "40 ms, 100 Mbit/s, 1 % loss, BBR"
REORDERING = "37 to 119 ms, 50 Mbit/s, reordering"


@pytest.fixture
def mbit(tmp_path, monkeypatch):
    """Return a function that measures the rate of one stream in Mbit/s."""
    monkeypatch.setenv("RPCNET_SECRET", "the secret of the tests on long paths 0123456789")

    def measure(peer: str, path: LongPath, size: int = 1 << 16) -> float:
        if not find_peers([peer]):
            pytest.skip("needs the native engine")
        monkeypatch.setitem(PATHS, "tested", path)
        workload = attrs.evolve(long_stream("tested"), least_seconds=0, size=size)
        with ExitStack() as stack:
            try:
                sides = stack.enter_context(two_hosts(path))
            except NoNetwork as error:
                pytest.skip(f"no such path on this machine: {error}")
            session = Session(directory=tmp_path, rounds=1, seconds=4, networks={"tested": sides})
            return session.measure(workload, peer).rate * size * 8e-6

    return measure


@pytest.mark.parametrize("peer", ["rpcnet", NATIVE])
def test_a_stream_arrives_intact_despite_loss_and_reordering(mbit, peer):
    """The messages are just long enough to be assembled from parts."""
    path = LongPath(rtt=0.004, mbit=50, queue_bytes=60_000, jitter=0.002, loss=0.02)
    assert mbit(peer, path, size=66_000) > 0


def test_a_stream_sends_more_than_its_initial_window_per_round_trip(mbit):
    """One MiB per round trip is 34 Mbit/s."""
    assert mbit(NATIVE, LongPath(rtt=0.25, mbit=100, queue_bytes=6_000_000)) > 45


def test_reordering_is_not_taken_for_congestion(mbit):
    assert mbit(NATIVE, PATHS[REORDERING]) > 3


def test_bbr_keeps_its_rate_despite_random_loss(mbit):
    """CUBIC reaches 3 Mbit/s."""
    assert mbit(NATIVE, PATHS[LOSSY]) > 12
