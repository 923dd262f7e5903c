"""The simulated network reports the fate of each datagram to an observer."""

from __future__ import annotations

from random import Random

import trio
from trio.testing import MockClock

from rpcnet._net.ports import Address
from rpcnet._simulator.net.memory import DatagramKind, MemoryNetwork

A, B, C = ("10.0.0.1", 7946), ("10.0.0.2", 7946), ("10.0.0.3", 7946)
Told = list[tuple[str, float, str, int, int]]


def watched(network: MemoryNetwork) -> Told:
    told: Told = []

    def note(
        kind: DatagramKind, at: float, source: Address, destination: Address, data: bytes, reason: str, number: int
    ) -> None:
        assert source == A
        assert destination in {B, C}
        told.append((f"{kind} {reason}".strip(), at, destination[0], len(data), number))

    network.observer = note
    return told


async def test_an_observer_follows_a_datagram_by_its_number(autojump_clock: MockClock) -> None:
    network = MemoryNetwork(Random(1), latency=(0.5, 0.5))
    told = watched(network)
    async with trio.open_nursery() as nursery:
        await nursery.start(network.run)
        a, b = network.bind(A), network.bind(B)
        a.send([(b"one", B), (b"four", B)])
        await trio.sleep(1)
        assert told == [
            ("sent", 0.0, B[0], 3, 1),
            ("sent", 0.0, B[0], 4, 2),
            ("delivered", 0.5, B[0], 3, 1),
            ("delivered", 0.5, B[0], 4, 2),
        ]
        assert b.receive() == (b"one", A)
        nursery.cancel_scope.cancel()


async def test_an_observer_learns_why_a_datagram_did_not_arrive(autojump_clock: MockClock) -> None:
    network = MemoryNetwork(Random(1))
    told = watched(network)
    async with trio.open_nursery() as nursery:
        await nursery.start(network.run)
        a, b = network.bind(A), network.bind(B)
        a.send([(bytes(1201), B), (b"nowhere", C)])
        network.change(A[0], B[0], loss=1.0)
        a.send([(b"chance", B)])
        network.change(A[0], B[0], is_blocked=True)
        a.send([(b"cut", B)])
        network.repair()
        network.change(A[0], B[0], loss=0.0)
        b.close()
        a.send([(b"closed", B)])
        await trio.sleep(1)
        a.close()
        a.send([(b"late", B)])
        nursery.cancel_scope.cancel()
    assert [(what, number) for what, _, _, _, number in told if what != "sent"] == [
        ("refused too large", 0),
        ("lost chance", 2),
        ("blocked partition", 3),
        ("lost the host is gone", 1),
        ("refused nobody listens", 4),
        ("refused closed", 0),
    ]
