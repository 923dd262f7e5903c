"""Which sources a port still reads when more datagrams arrive than it can process."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from random import Random

import attrs
import pytest
import trio
from trio.testing import MockClock

from rpcnet._core.calls.bodies import Hello
from rpcnet._net.addresses import Address
from rpcnet._net.endpoint import Endpoint
from rpcnet._net.ports import SAFE_DATAGRAM_BYTES, PortStatistics
from rpcnet._net.security.identity import Security
from rpcnet._net.security.sealing import Sealer
from rpcnet._net.udp.udp import RealEnvironment
from rpcnet._net.udp.unknown_sources import UnknownSourceLimiter
from rpcnet.config import RpcConfig

FRIEND, STRANGER, OTHER = ("10.0.0.2", 1), ("10.0.0.66", 1), ("10.0.0.67", 1)
SECURITY = Security.shared_secret("a secret that is long enough for a test")
PER_SECOND = 2000
SEALED, FIRST, HANDSHAKE, SHORT = b"\x20", b"\xc0", b"\xe0", b"\x40"


def strangers(
    connected: Callable[[], list[Address]] = list, awaited: bytes = b"", first: float = 1000, other: float = 1000
) -> UnknownSourceLimiter:
    """Return a limiter that allows this many datagrams from unknown sources per second."""
    return UnknownSourceLimiter(connected, lambda data: data == awaited, first, other)


def admitted(known: UnknownSourceLimiter, source: Address, count: int, data: bytes = SEALED) -> int:
    return sum(known.admits(source, data) for _ in range(count))


def hosts(count: int) -> list[Address]:
    return [(f"10.0.1.{number}", 1) for number in range(count)]


def test_connected_sources_are_never_limited() -> None:
    known = strangers(lambda: [FRIEND], other=10)
    known.begin(0.0)
    assert admitted(known, FRIEND, 1000) == 1000
    assert known.dropped == 0


def test_unknown_sources_share_a_budget_that_grows_with_time() -> None:
    known = strangers()
    known.begin(0.0)
    assert admitted(known, STRANGER, 40) + admitted(known, OTHER, 40) == 50
    assert known.dropped == 30
    known.begin(0.01)
    assert admitted(known, STRANGER, 100) == 10
    known.begin(1000.0)
    assert admitted(known, STRANGER, 100) == 50


@pytest.mark.parametrize(("flood", "newcomer"), [(SEALED, FIRST), (SHORT, FIRST), (HANDSHAKE, FIRST), (FIRST, SEALED)])
def test_a_flood_of_one_kind_leaves_the_other_budget(flood: bytes, newcomer: bytes) -> None:
    known = strangers()
    for turn in range(100):
        known.begin(turn * 0.001)
        for stranger in hosts(100):
            known.admits(stranger, flood)
    assert admitted(known, FRIEND, 50, newcomer) == 50


@pytest.mark.parametrize("kind", [SEALED, FIRST])
def test_a_flood_from_one_host_leaves_most_of_the_budget(kind: bytes) -> None:
    known = strangers()
    let_in = 0
    for turn in range(1000):
        known.begin(turn * 0.001)
        admitted(known, ("10.0.0.66", turn), 20, kind)
        if turn % 20 == 0:
            let_in += known.admits(FRIEND, kind)
    assert let_in > 40


def test_one_host_gets_a_quarter_of_the_budget() -> None:
    known = strangers()
    taken = 0
    for turn in range(250):
        known.begin(turn * 0.001)
        taken += admitted(known, STRANGER, 10)
    assert taken == 63
    assert admitted(known, OTHER, 100) == 50
    known.begin(0.25)
    assert admitted(known, STRANGER, 10) == 1


def test_handshakes_in_progress_are_not_limited() -> None:
    known = strangers(awaited=HANDSHAKE, other=10)
    known.begin(0.0)
    assert admitted(known, STRANGER, 100, HANDSHAKE) == 100
    assert admitted(known, STRANGER, 100, SHORT) == 1


def test_a_source_of_valid_membership_datagrams_is_known() -> None:
    known = strangers(other=1)
    known.know(FRIEND)
    known.begin(0.0)
    assert (admitted(known, FRIEND, 50), admitted(known, STRANGER, 50)) == (50, 1)


def test_the_oldest_known_source_is_forgotten_first() -> None:
    known = strangers(other=1)
    for number in range(20_000):
        known.know(("10.0.0.1", number))
    known.begin(0.0)
    assert admitted(known, ("10.0.0.1", 19_999), 50) == 50
    assert (admitted(known, ("10.0.0.1", 0), 15), known.dropped) == (1, 14)


def test_new_and_closed_connections_are_noticed_shortly_after() -> None:
    connected: list[Address] = []
    asked = 0

    def far_ends() -> list[Address]:
        nonlocal asked
        asked += 1
        return connected

    known = strangers(far_ends, other=1)
    known.begin(0.0)
    assert admitted(known, FRIEND, 15) == 1
    connected.append(FRIEND)
    for turn in range(50):
        known.begin(turn * 0.01)
    assert admitted(known, FRIEND, 50) == 50
    assert asked < 5
    connected.clear()
    known.begin(20.0)
    assert admitted(known, FRIEND, 15) == 1


def test_a_clock_that_stops_or_jumps_gives_no_extra_budget() -> None:
    known = strangers()
    known.begin(100.0)
    assert admitted(known, STRANGER, 100) == 50
    for at in (100.0, 50.0, 50.0):
        known.begin(at)
        assert admitted(known, OTHER, 100) == 0
    known.begin(1e9)
    assert admitted(known, OTHER, 100) == 50


@attrs.define(eq=False)
class FullPort:
    """A port whose datagrams are set by a test."""

    waiting: deque[tuple[bytes, Address]] = attrs.field(factory=deque)
    local_address: str = "10.0.0.1:7946"

    def receive(self) -> tuple[bytes, Address] | None:
        return self.waiting.popleft() if self.waiting else None

    async def wait_readable(self) -> None:
        await trio.sleep_forever()

    def send(self, datagrams: object) -> int:
        return 0

    def refused(self) -> list[Address]:
        return []

    def max_datagram_bytes(self, host: str) -> int:
        return SAFE_DATAGRAM_BYTES

    def close(self) -> None:
        """Do nothing."""

    def statistics(self) -> PortStatistics:
        return PortStatistics(*[0] * 6)


@pytest.fixture
def port() -> FullPort:
    return FullPort()


def endpoint(port: FullPort) -> Endpoint:
    return Endpoint(
        port,
        environment=RealEnvironment(),
        security=SECURITY,
        name="a",
        config=RpcConfig(),
        hello=lambda: Hello(
            protocol_min=1,
            protocol_max=1,
            library="test",
            node_id="0" * 32,
            boot_id=1,
            max_calls=16,
            max_message_bytes=1 << 20,
        ),
        rng=Random(1),
    )


def forged(count: int) -> list[tuple[bytes, Address]]:
    """Return datagrams from unknown sources that resemble membership datagrams and take long to reject."""
    head = Sealer(SECURITY.cluster, SECURITY.gossip_keys, bytes(8)).seal(b"")[:6]
    rng = Random(2)
    return [(head + rng.randbytes(60), STRANGER) for _ in range(count)]


def read_all(opened: Endpoint, port: FullPort) -> int:
    """Let the pump read until nothing is pending; return how many turns it took."""
    turns = 0
    while port.waiting:
        opened.pump.read_burst()
        turns += 1
    return turns


async def test_a_port_drops_most_of_a_flood_in_few_turns(port: FullPort, autojump_clock: MockClock) -> None:
    opened = endpoint(port)
    port.waiting.extend(forged(20_000))
    turns = read_all(opened, port)
    looked_at = opened.sealing_statistics().forged
    assert 0 < looked_at <= PER_SECOND // 20 + 200
    assert opened.pump.statistics().strangers_dropped == 20_000 - looked_at
    assert opened.pump.statistics().datagrams_read == 20_000
    assert turns < 100


async def test_a_member_is_heard_during_a_flood(port: FullPort, autojump_clock: MockClock) -> None:
    opened = endpoint(port)
    member = Sealer(SECURITY.cluster, SECURITY.gossip_keys, b"a member")
    port.waiting.append((member.seal(b"one"), FRIEND))
    read_all(opened, port)
    port.waiting.extend(forged(20_000))
    port.waiting.append((member.seal(b"two"), FRIEND))
    read_all(opened, port)
    assert opened.sealing_statistics().opened == 2


@pytest.mark.medium
async def test_an_idle_port_processes_everything(port: FullPort, autojump_clock: MockClock) -> None:
    opened = endpoint(port)
    for _ in range(80):
        port.waiting.extend(forged(50))
        read_all(opened, port)
    assert opened.sealing_statistics().forged == 4_000
    assert opened.pump.statistics().strangers_dropped == 0


async def test_unknown_sources_are_accepted_again_after_a_flood(port: FullPort, autojump_clock: MockClock) -> None:
    opened = endpoint(port)
    port.waiting.extend(forged(20_000))
    read_all(opened, port)
    dropped = opened.pump.statistics().strangers_dropped
    assert dropped > 0
    await trio.sleep(0.1)
    port.waiting.extend(forged(30))
    read_all(opened, port)
    assert opened.pump.statistics().strangers_dropped == dropped
