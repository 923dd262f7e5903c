"""Floods of handshakes use limited resources, and clients at real addresses can still connect."""

from __future__ import annotations

import os
from random import Random

import attrs
import pytest
from _quic_engines import pytest_generate_tests, quic_engine  # noqa: F401
from _quic_pair import CLIENT, SERVER, EarlyRecorder, Pair, Recorder, aioquic_settings
from aioquic.quic.connection import QuicConnectionState

from rpcnet._net.addresses import Address
from rpcnet._net.quic.admission import Admission, Claim, Verdict
from rpcnet._net.quic.endpoint import CLOSE_TOO_MANY, CloseKind
from rpcnet._net.quic.python_engine.engine import Engine
from rpcnet._net.quic.python_engine.first_packets import RetryTokens
from rpcnet.config import NodeConfig, RpcConfig
from rpcnet.errors import ConfigError

BYE = 0x100
GOOD: Address = ("10.0.1.1", 7946)


def spoofed(number: int) -> Address:
    return (f"192.168.{number // 250}.{number % 250 + 1}", 1000 + number % 7)


@attrs.define(eq=False)
class UnknownSourceLimiter:
    """Clients that start handshakes from any address and complete them only if they are at that address."""

    pair: Pair
    engines: dict[Address, list[Engine]] = attrs.field(factory=dict)

    def begin(self, source: Address) -> bytes:
        """Send a first packet from an address, which need not exist."""
        first = self.first(source)
        self.pair.server.receive(first, source, self.pair.now)
        return first

    def first(self, source: Address) -> bytes:
        """Return a first packet."""
        configuration = aioquic_settings()
        engine = Engine(configuration, lambda cid: None)
        engine.connect(SERVER, self.pair.now)
        [(first, _), *_] = engine.datagrams_to_send(self.pair.now)
        self.engines.setdefault(source, []).append(engine)
        return first

    def answer(self, source: Address) -> None:
        """Receive what was sent to one address, and answer with at most one more first packet."""
        for data, destination in self.pair.ports[SERVER].sent:
            if destination == source:
                for engine in self.engines[source]:
                    engine.receive_datagram(data, SERVER, self.pair.now)
        for engine in self.engines[source]:
            if engine._retry_count and engine._state is QuicConnectionState.FIRSTFLIGHT:
                for data, _ in engine.datagrams_to_send(self.pair.now)[:1]:
                    self.pair.server.receive(data, source, self.pair.now)

    def settle(self) -> None:
        self.pair.server.settle(self.pair.now)
        self.pair.server.flush(self.pair.now)


def assert_gets_in(pair: Pair, source: Address = GOOD, within: float = 2.0) -> Recorder:
    link, recorder = pair.dial(expected_name="b", source=source)
    pair.run(within)
    assert recorder.kinds == ["ready"]
    link.close(BYE, "")
    pair.run(0.1)
    return recorder


@pytest.mark.slow
def test_a_flood_from_spoofed_addresses_blocks_nobody() -> None:
    pair = Pair()
    strangers = UnknownSourceLimiter(pair)
    for number in range(400):
        strangers.begin(spoofed(number))
    strangers.settle()
    statistics = pair.server.statistics()
    assert statistics.handshaking == 64
    assert statistics.retried == 400 - 64
    assert_gets_in(pair)
    link, recorder = pair.dial(expected_name="b", source=GOOD)
    for number in range(100):
        strangers.begin(spoofed(1000 + number))
        pair.run(0.002)
    assert recorder.kinds == ["ready"]
    assert link.is_ready
    pair.run(10)
    assert pair.server.statistics().handshaking == 0


@pytest.mark.slow
def test_a_flood_that_spoofs_a_clients_address_does_not_block_it() -> None:
    pair = Pair(config=RpcConfig(max_connections_per_address=20, max_handshakes_per_second=30))
    strangers = UnknownSourceLimiter(pair)
    for _ in range(300):
        strangers.begin(GOOD)
    strangers.settle()
    assert pair.server.statistics().handshaking == 20
    assert_gets_in(pair)


def test_a_flood_of_fake_first_packets_gets_no_answer_and_costs_newcomers_no_round_trip() -> None:
    pair = Pair(config=RpcConfig(max_handshakes_per_second=50))
    strangers = UnknownSourceLimiter(pair)
    first = strangers.first(spoofed(0))
    start = 6 + first[5]
    for number in range(500):
        forged = first[:6] + number.to_bytes(8, "big").ljust(first[5], b"\0") + first[start:]
        pair.server.receive(forged, spoofed(number), pair.now)
    statistics = pair.server.statistics()
    assert (statistics.garbage, statistics.retried, statistics.links) == (500, 0, 0)
    assert pair.ports[SERVER].sent == []
    assert_gets_in(pair)
    assert pair.server.statistics().retried == 0
    assert pair.server._routes.keys() == {cid for link in pair.server._links for cid in link.cids}


@pytest.mark.medium
def test_an_answer_to_an_unknown_source_is_smaller_than_its_datagram_and_needs_no_memory() -> None:
    pair = Pair(config=RpcConfig(max_unauthenticated=4))
    strangers = UnknownSourceLimiter(pair)
    strangers.begin(spoofed(0))
    routes = dict(pair.server._routes)
    for number in range(1, 50):
        first = strangers.begin(spoofed(number))
        answer, destination = pair.ports[SERVER].sent[-1]
        assert destination == spoofed(number)
        assert len(answer) < len(first) / 3
    assert pair.server._routes == routes
    assert pair.server.statistics().links == 1
    assert len(pair.server._admission._origins) == 1


@pytest.mark.slow
def test_a_flood_from_one_real_address_blocks_no_other_address() -> None:
    pair = Pair(config=RpcConfig(max_unauthenticated=40))
    strangers = UnknownSourceLimiter(pair)
    hostile = spoofed(1)
    for _ in range(60):
        strangers.begin(hostile)
    strangers.answer(hostile)
    strangers.settle()
    statistics = pair.server.statistics()
    assert statistics.handshaking == 20
    assert statistics.retried == 50
    assert statistics.refused == 40
    assert_gets_in(pair)


@pytest.mark.medium
def test_the_total_number_of_handshakes_is_limited() -> None:
    pair = Pair(config=RpcConfig(max_unauthenticated=8))
    strangers = UnknownSourceLimiter(pair)
    for number in range(10):
        for _ in range(3):
            strangers.begin(spoofed(number))
        strangers.answer(spoofed(number))
    assert pair.server.statistics().handshaking == 8
    pair.run(6)
    assert pair.server.statistics().handshaking == 0
    assert_gets_in(pair)


def test_the_number_of_connections_per_address_is_limited() -> None:
    pair = Pair(config=RpcConfig(max_connections_per_address=3, connect_timeout=1))
    links = [pair.dial(expected_name="b") for _ in range(5)]
    pair.run(0.9)
    assert [recorder.kinds for _, recorder in links] == [["ready"]] * 3 + [["ready", "closed"]] * 2
    reason = links[4][1].closed
    assert reason is not None
    assert (reason.code, reason.kind, reason.by_peer) == (CLOSE_TOO_MANY, CloseKind.CLOSED, True)
    assert reason.message == "RpcConfig.max_connections_per_address = 3 is reached by this address"
    assert len(pair.accepted) == 3
    assert_gets_in(pair)
    _, late = pair.dial(expected_name="b")
    pair.run(0.05)
    assert late.closed == reason
    links[0][0].close(BYE, "")
    pair.run(0.1)
    assert_gets_in(pair, CLIENT)


def test_a_full_server_says_so_immediately(caplog: pytest.LogCaptureFixture) -> None:
    pair = Pair(config=RpcConfig(max_connections=2))
    first, *_ = pair.connect()
    pair.connect()
    for source in (CLIENT, GOOD, GOOD):
        _, recorder = pair.dial(expected_name="b", source=source)
        pair.run(0.05)
        assert recorder.closed is not None
        assert (recorder.closed.code, recorder.closed.kind) == (CLOSE_TOO_MANY, CloseKind.CLOSED)
        assert recorder.closed.message == "RpcConfig.max_connections = 2 is reached"
    assert [record.getMessage() for record in caplog.records if record.name == "rpcnet.quic"] == [
        "no connection for 10.0.0.1:7946: RpcConfig.max_connections = 2 is reached"
    ]
    first.close(BYE, "")
    pair.run(0.1)
    assert_gets_in(pair)


def test_early_data_for_a_full_server_does_not_run() -> None:
    pair = Pair(config=RpcConfig(max_connections=1), accepts_early=True)
    first, *_ = pair.connect()
    first.close(BYE, "")
    pair.run(0.1)
    pair.dial(expected_name="b", source=GOOD)
    pair.run(0.05)
    heard = len(pair.accepted)
    recorder = EarlyRecorder(on_early=lambda link: link.send(link.open_stream(), b"early", end=True))
    pair.client.dial(SERVER, recorder, expected_name="b", now=pair.now, early=recorder)
    pair.run(0.05)
    assert recorder.kinds == ["early", "ready", "closed"]
    assert len(pair.accepted) == heard


@pytest.mark.medium
def test_a_server_with_too_many_handshakes_says_so_immediately(caplog: pytest.LogCaptureFixture) -> None:
    pair = Pair(config=RpcConfig(max_unauthenticated=8))
    strangers = UnknownSourceLimiter(pair)
    for number in range(10):
        for _ in range(3):
            strangers.begin(spoofed(number))
        strangers.answer(spoofed(number))
    _, recorder = pair.dial(expected_name="b", source=GOOD)
    pair.run(0.05)
    assert recorder.closed is not None
    assert recorder.closed.kind is CloseKind.BUSY
    assert recorder.closed.message == "10.0.0.2:7946 refused this node: RpcConfig.max_unauthenticated = 8 is reached"
    assert "no connection for 192.168.0." in caplog.text


def test_a_client_above_the_handshake_rate_is_told_after_a_long_wait() -> None:
    pair = Pair(config=RpcConfig(max_handshakes_per_second=1))
    for is_proved in [False, *[True] * 10]:
        pair.server._admission.end(pair.server._admission.begin(GOOD, 0.0, is_proved=is_proved))
    _, recorder = pair.dial(expected_name="b", source=GOOD)
    pair.run(0.5)
    assert recorder.closed is None
    pair.run(3)
    assert recorder.closed is not None
    assert recorder.closed.kind is CloseKind.BUSY
    assert "RpcConfig.max_handshakes_per_second = 1 is reached by this address" in recorder.closed.message


def test_handshakes_above_the_rate_limit_take_an_extra_round_trip_and_then_wait() -> None:
    pair = Pair(config=RpcConfig(max_handshakes_per_second=2))
    dialled = [pair.dial(expected_name="b")[1] for _ in range(6)]
    pair.run(0.02)
    assert [recorder.kinds for recorder in dialled] == [["ready"]] * 4 + [[]] * 2
    assert pair.server.statistics().retried == 4
    assert pair.server.statistics().refused == 2
    assert_gets_in(pair, within=0.02)
    pair.run(4)
    assert [recorder.kinds for recorder in dialled] == [["ready"]] * 6


def test_the_bytes_accepted_for_one_handshake_are_limited() -> None:
    pair = Pair(config=RpcConfig(max_unauthenticated=2, max_unauthenticated_bytes=65536))
    strangers = UnknownSourceLimiter(pair)
    first = strangers.begin(spoofed(1))
    for _ in range(100):
        pair.server.receive(first, spoofed(1), pair.now)
    strangers.settle()
    statistics = pair.server.statistics()
    assert statistics.datagrams == 32768 // 1200
    assert statistics.refused == 101 - 32768 // 1200
    assert_gets_in(pair)
    pair.run(6)
    assert pair.server.statistics().links == 0


def test_handshake_datagrams_are_expected_until_their_byte_limit_is_reached() -> None:
    pair = Pair(config=RpcConfig(max_unauthenticated=2, max_unauthenticated_bytes=65536))
    strangers = UnknownSourceLimiter(pair)
    first, other = strangers.begin(spoofed(1)), strangers.first(spoofed(2))
    assert pair.server.awaits(first)
    assert not pair.server.awaits(other)
    for junk in (b"\x40", b"\xc0", b"\x40" + bytes(20), other[:7]):
        assert not pair.server.awaits(junk)
    for _ in range(30):
        pair.server.receive(first, spoofed(1), pair.now)
    assert not pair.server.awaits(first)
    pair.run(6)
    assert not pair.server.awaits(first[:40])


def test_only_datagrams_of_a_handshake_count_as_expected_on_both_sides() -> None:
    seen: list[tuple[Address, bool]] = []

    def look(data: bytes, source: Address, destination: Address) -> bool:
        seen.append((destination, pair.ends[destination].awaits(data)))
        return False

    pair = Pair(drop=look)
    link, *_ = pair.connect()
    assert [awaited for destination, awaited in seen if destination == SERVER][:2] == [False, True]
    assert [awaited for destination, awaited in seen if destination == CLIENT][:1] == [True]
    pair.run(1)
    seen.clear()
    link.send(link.open_stream(), b"x", end=True)
    pair.run(1)
    assert seen
    assert not any(awaited for _, awaited in seen)


def test_data_of_a_verified_peer_does_not_count_as_unauthenticated() -> None:
    pair = Pair(config=RpcConfig(max_unauthenticated=2, max_unauthenticated_bytes=65536))
    link, _, _, server = pair.connect()
    stream = link.open_stream()
    link.send(stream, bytes(300_000), end=True)
    pair.run(2)
    assert server.received == {stream: bytes(300_000)}
    assert pair.server.statistics().refused == 0


def test_the_byte_limit_must_be_enough_for_one_handshake() -> None:
    with pytest.raises(ConfigError, match="max_unauthenticated_bytes = 65536: must be at least 32768 times"):
        NodeConfig(rpc=RpcConfig(max_unauthenticated=3, max_unauthenticated_bytes=65536))


@pytest.mark.parametrize("broken", ["short", "token", "length", "cid"])
def test_invalid_first_packets_get_no_token(broken: str) -> None:
    pair = Pair(config=RpcConfig(max_unauthenticated=4))
    strangers = UnknownSourceLimiter(pair)
    strangers.begin(spoofed(0))
    first = strangers.first(spoofed(1))
    end = 7 + first[5] + first[6 + first[5]]
    forged = {
        "short": first[:7] + bytes(1193),
        "token": first[:end] + b"\x7f\xff" + first[end + 2 :],
        "length": first[:end] + b"\x00\x7f\xff" + first[end + 3 :],
        "cid": first[: 6 + first[5]] + b"\xff" + first[7 + first[5] :],
    }[broken]
    before = len(pair.ports[SERVER].sent)
    pair.server.receive(forged, spoofed(1), pair.now)
    statistics = pair.server.statistics()
    if broken == "short":  # its fields happen to be read as empty
        assert statistics.retried + statistics.garbage == 1
    else:
        assert statistics.garbage == 1
        assert len(pair.ports[SERVER].sent) == before


def test_random_first_packets_never_raise_while_tokens_are_required() -> None:
    pair = Pair(config=RpcConfig(max_unauthenticated=4))
    UnknownSourceLimiter(pair).begin(spoofed(0))
    rng = Random(9)
    for _ in range(500):
        data = bytes([0xC0 | rng.randrange(16)]) + b"\x00\x00\x00\x01\x08" + rng.randbytes(8 + rng.randrange(1, 60))
        pair.server.receive(data.ljust(1200, bytes([rng.randrange(256)])), spoofed(2), pair.now)
    statistics = pair.server.statistics()
    assert statistics.links == 1
    assert statistics.retried + statistics.garbage == 500


# --- tokens


def first_and_second_packet(pair: Pair, tokens: RetryTokens, source: Address) -> tuple[bytes, bytes]:
    configuration = aioquic_settings()
    engine = Engine(configuration, lambda cid: None)
    engine.connect(SERVER, 0.0)
    [(first, _), *_] = engine.datagrams_to_send(0.0)
    answer = tokens.retry(first, source, 0.0)
    assert answer is not None
    engine.receive_datagram(answer, SERVER, 0.0)
    [(second, _), *_] = engine.datagrams_to_send(0.0)
    return first, second


def test_a_token_is_valid_only_for_its_address_and_for_a_short_time() -> None:
    tokens = RetryTokens()
    first, second = first_and_second_packet(Pair(), tokens, GOOD)
    assert tokens.original_destination(first, GOOD, 0.0) is None
    assert tokens.original_destination(second, GOOD, 20.0) == first[6 : 6 + first[5]]
    assert tokens.original_destination(second, GOOD, 31.0) is None
    assert tokens.original_destination(second, (GOOD[0], 1), 0.0) is None
    assert tokens.original_destination(second, ("10.0.1.2", GOOD[1]), 0.0) is None
    assert RetryTokens().original_destination(second, GOOD, 0.0) is None
    elsewhere = second[:6] + os.urandom(second[5]) + second[6 + second[5] :]
    assert tokens.original_destination(elsewhere, GOOD, 0.0) is None
    assert tokens.original_destination(second[:40], GOOD, 0.0) is None


def test_a_token_is_valid_for_addresses_of_both_families() -> None:
    tokens = RetryTokens()
    for source in (("2001:db8::1", 7), ("fe80::1%eth0", 7), ("10.0.0.1", 7)):
        first, second = first_and_second_packet(Pair(), tokens, source)
        assert tokens.original_destination(second, source, 0.0) == first[6 : 6 + first[5]]


def test_a_token_from_before_a_server_restart_ends_the_handshake_immediately() -> None:
    pair = Pair(config=RpcConfig(max_handshakes_per_second=1))
    pair.connect()
    _, recorder = pair.dial(expected_name="b")
    pair.client.flush(pair.now)
    pair.run(0.0015)
    assert pair.server.statistics().retried == 1
    pair.restart_server()
    pair.run(0.5)
    assert recorder.closed is not None
    assert recorder.closed.kind is CloseKind.HANDSHAKE_FAILED
    assert_gets_in(pair)


# --- the counts


def admission(**settings: float) -> Admission:
    return Admission(RpcConfig(**settings))  # type: ignore[arg-type]


def test_the_oldest_addresses_are_forgotten_but_not_their_open_connections() -> None:
    strict = admission(max_connections=100_000)
    kept = strict.begin(spoofed(0), 0.0, is_proved=True)
    assert strict.verify(kept)
    for number in range(1, 20_000):
        strict.end(strict.begin((f"10.{number >> 16}.{number >> 8 & 255}.{number & 255}", 1), 0.0, is_proved=False))
    assert len(strict._origins) <= 4096
    assert strict._origins[spoofed(0)[0]] is kept.origin
    assert kept.origin.verified == 1


@pytest.mark.parametrize(
    ("other", "is_same"),
    [("2001:db8:1:2::7", True), ("2001:db8:1:2:ffff::", True), ("2001:db8:1:3::7", False), ("10.0.0.1", False)],
)
def test_ipv6_addresses_are_counted_per_site_prefix(other: str, is_same: bool) -> None:
    strict = admission(max_connections_per_address=1)
    strict.verify(strict.begin(("2001:db8:1:2::1", 1), 0.0, is_proved=True))
    assert strict.verify(strict.begin((other, 1), 0.0, is_proved=True)) is not is_same


def test_the_handshake_budget_refills_to_at_most_one_second() -> None:
    strict = admission(max_handshakes_per_second=2)

    def admitted(now: float) -> int:
        count = 0
        while strict.judge(GOOD, now, is_proved=False) is Verdict.ADMIT:
            strict.end(strict.begin(GOOD, now, is_proved=False))
            count += 1
        return count

    assert [admitted(now) for now in (0.0, 0.1, 0.5, 100.0, 99.0)] == [2, 0, 1, 2, 0]


def test_a_reserve_is_only_for_its_name_is_limited_and_is_returned() -> None:
    strict = admission(max_connections=1)
    strict.reserved["node"] = 2
    claims = [strict.begin(GOOD, 0.0, is_proved=True) for _ in range(7)]
    names = ["node", "client", "client", "node", "node"]
    assert list(map(strict.verify, claims, names)) == [True, True, False, True, False]
    strict.end(claims.pop(4))  # a refused one returns nothing
    assert strict.reserved == {"node": 0}
    strict.end(claims.pop(0))
    assert list(map(strict.verify, claims[-2:], ["client", "node"])) == [False, True]
    for claim in claims:
        strict.end(claim)
    assert (strict.reserved, strict._verified, strict.accepted) == ({"node": 2}, 0, 0)


@pytest.mark.slow
def test_the_counters_are_consistent_and_the_limits_hold_for_any_sequence() -> None:
    for seed in range(30):
        rng = Random(seed)
        strict = admission(
            max_connections=20, max_unauthenticated=8, max_connections_per_address=5, max_handshakes_per_second=1000
        )
        alive: list[Claim] = []
        for step in range(400):
            source, is_proved = spoofed(rng.randrange(6)), rng.random() < 0.5
            act = rng.random()
            if act < 0.5 and strict.judge(source, step / 10, is_proved=is_proved) is Verdict.ADMIT:
                alive.append(strict.begin(source, step / 10, is_proved=is_proved))
            elif act < 0.75 and alive:
                claim = rng.choice(alive)
                if not claim.is_verified and not strict.verify(claim):
                    alive.remove(claim)
                    strict.end(claim)
            elif alive:
                strict.end(alive.pop(rng.randrange(len(alive))))
            handshaking = [claim for claim in alive if not claim.is_verified]
            assert strict.accepted == len(alive)
            assert strict._verified == sum(claim.is_verified for claim in alive) <= 20
            assert strict.handshaking == len(handshaking) <= 8
            assert strict._unproved == sum(not claim.is_proved for claim in handshaking) <= 2
            for origin in strict._origins.values():
                mine = [claim for claim in alive if claim.origin is origin]
                assert origin.claims == len(mine)
                assert origin.verified == sum(claim.is_verified for claim in mine) <= 5
                assert origin.handshakes == sum(claim.is_proved and not claim.is_verified for claim in mine) <= 2
        while alive:
            strict.end(alive.pop())
        assert strict.accepted == strict.handshaking == strict._unproved == 0
