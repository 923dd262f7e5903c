"""A restarted process ends the connections of its predecessor with a stateless reset, and nobody else can."""

from __future__ import annotations

import time
from pathlib import Path

import pytest
from _own_network import run_in_own_network
from _quic_engines import ENGINES, pytest_generate_tests, quic_engine  # noqa: F401
from _quic_pair import CLIENT, LATENCY, SERVER, Pair, WirePort, security

import rpcnet
from _pki import Files, root
from rpcnet._net.quic.endpoint import CloseKind, QuicLink
from rpcnet._net.quic.engines import open_endpoint
from rpcnet._net.quic.resets import StatelessResets
from rpcnet._net.udp.udp import RealEnvironment

ELSEWHERE = ("10.0.0.3", 7946)
NO_TIME = 1e-6


def send(pair: Pair, link: QuicLink) -> bytes:
    """Send a request, and return its datagram."""
    link.send(link.open_stream(), b"a request of some length", end=True)
    pair.client.flush(pair.now)
    return pair.ports[CLIENT].sent[-1][0]


@pytest.mark.parametrize("before", ENGINES)
@pytest.mark.parametrize("after", ENGINES)
def test_a_client_notices_a_restarted_server_within_a_round_trip(before: str, after: str) -> None:
    pair = Pair(engines={SERVER: before})
    link, client, _, _ = pair.connect()
    pair.run(1)
    pair.engines[SERVER] = after
    pair.restart_server()
    request = send(pair, link)
    pair.run(2 * LATENCY + NO_TIME)
    assert client.closed.kind is CloseKind.LOST
    assert "restart" in client.closed.message
    assert pair.server.statistics().resets == 1
    assert len(pair.ports[SERVER].sent[-1][0]) < len(request)
    pair.connect()


def test_a_server_with_certificate_files_resets_connections_after_a_restart(tmp_path: Path) -> None:
    top = root()
    a, b = (Files(tmp_path / name).write(ca=top.pem, leaf=top.leaf(name)) for name in "ab")
    pair = Pair(client_security=a.security(), server_security=b.security())
    link, client, _, _ = pair.connect()
    pair.start(SERVER, b.security())
    send(pair, link)
    pair.run(0.01)
    assert client.closed.kind is CloseKind.LOST


@pytest.mark.parametrize("other", ["address", "host", "secret"])
def test_no_other_process_answers_for_a_connection(other: str) -> None:
    pair = Pair()
    link, _, _, _ = pair.connect()
    port = WirePort(ELSEWHERE if other == "address" else SERVER, lambda *_: None, 1200)
    secure = security("Gq7_bYt2-VnXw5Zr9KdLm1") if other == "secret" else security()
    options = {"clock": lambda: 0.0, "wall_clock": time.time, "machine": "other" if other == "host" else ""}
    end = open_endpoint(port, secure, "b", pair.config, pair._accept, **options)
    end.receive(send(pair, link), CLIENT, 0.0)
    assert (end.statistics().unknown_connection, port.sent) == (1, [])


@pytest.mark.parametrize(("outward", "resets"), [("10.0.0.2", 1), ("10.0.0.3", 0)])
def test_machines_of_one_name_that_bind_all_addresses_do_not_answer_for_each_other(
    monkeypatch: pytest.MonkeyPatch, outward: str, resets: int
) -> None:
    def server_at(address: str) -> rpcnet.Server:
        monkeypatch.setattr(RealEnvironment, "outward_address", lambda _self, is_ipv6: address)
        return rpcnet.Server([], bind="0.0.0.0:7946", security=security())

    async def main() -> None:
        async with server_at("10.0.0.2") as first:
            datagram = b"\x40" + first._running.endpoint._quic._resets.new_id() + bytes(40)
        async with server_at(outward) as second:
            second._running.endpoint._quic.receive(datagram, ("127.0.0.1", 9), 0.0)
            assert second.statistics().quic.resets == resets

    run_in_own_network(main)


def test_damaged_datagrams_of_an_open_connection_never_reveal_its_token() -> None:
    pair = Pair()
    link, client, _, server = pair.connect()
    request = send(pair, link)
    for size in range(9, len(request)):
        for first in (0x40, 0x7F):
            pair.server.receive(bytes([first]) + request[1:size], ELSEWHERE, pair.now)
    pair.run(1)
    assert pair.server.statistics().resets == 0
    assert client.closed is server.closed is None


def test_a_reset_with_a_wrong_token_is_ignored() -> None:
    pair = Pair()
    link, client, _, _ = pair.connect()
    pair.restart_server()
    pair.drop = lambda _data, source, _destination: source == SERVER
    send(pair, link)
    pair.run(0.01)
    reset, _ = pair.ports[SERVER].sent[-1]
    pair.client.receive(reset[:-1] + bytes([reset[-1] ^ 1]), SERVER, pair.now)
    pair.client.receive(reset, ELSEWHERE, pair.now)
    pair.run(0.01)
    assert client.closed is None
    assert pair.client.statistics().resets == 0
    pair.client.receive(reset, SERVER, pair.now)
    pair.run(0.01)
    assert client.closed is not None


def test_resets_are_limited_per_second() -> None:
    pair = Pair()
    link, _, _, _ = pair.connect()
    request = send(pair, link)
    pair.restart_server()
    for now in (10.0, 11.0):
        for _ in range(1100):
            pair.server.receive(request, CLIENT, now)
    assert pair.server.statistics().resets == 2000


def test_a_datagram_that_is_no_longer_than_a_reset_gets_none() -> None:
    resets = StatelessResets(b"key")
    start = b"\x40" + resets.new_id()
    assert resets.answer(start.ljust(21, b"\0")) is None
    assert len(resets.answer(start.ljust(22, b"\0"))) == 21


def test_a_reset_that_is_read_together_with_a_close_leaves_its_reason() -> None:
    pair = Pair()
    link, client, accepted, _ = pair.connect()
    request = send(pair, link)
    accepted.close(0x100, "the real reason")
    pair.server.flush(pair.now)
    close, _ = pair.ports[SERVER].sent[-1]
    pair.restart_server()
    pair.server.receive(request, CLIENT, pair.now)
    reset, _ = pair.ports[SERVER].sent[-1]
    assert pair.server.statistics().resets == 1
    for data in (close, reset):
        pair.client.receive(data, SERVER, pair.now)
    pair.client.settle(pair.now)
    assert (client.closed.kind, client.closed.message) == (CloseKind.CLOSED, "the real reason")
