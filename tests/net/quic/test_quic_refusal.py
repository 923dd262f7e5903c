"""Whom a full endpoint tells that it is full, and whether clients of every engine understand it."""

from __future__ import annotations

import socket

import pytest
import trio
from _quic_engines import ENGINES, pytest_generate_tests, quic_engine  # noqa: F401
from _quic_pair import CLIENT, SERVER, Pair

import rpcnet
from rpcnet._net.addresses import parse_address
from rpcnet._net.quic.close import CloseKind
from rpcnet._net.rpc.dialling import DialledSession
from rpcnet.config import RpcConfig

FULL = f"RpcConfig.max_unauthenticated = {RpcConfig().max_unauthenticated} is reached"
clients = pytest.mark.parametrize("client_engine", ENGINES)


@rpcnet.service
class Echo:
    @rpcnet.rpc
    async def echo(self, value: int) -> int:
        return value


def fill(endpoint) -> None:
    endpoint._admission.handshaking += RpcConfig().max_unauthenticated


def first_datagram(engine: str) -> bytes:
    pair = Pair(engines={CLIENT: engine}, drop=lambda *_: True)
    pair.dial()
    pair.run(0.01)
    return pair.ports[CLIENT].sent[0][0]


@clients
def test_answers_are_small_and_limited_in_rate(client_engine: str) -> None:
    pair, first = Pair(config=RpcConfig(max_handshakes_per_second=5)), first_datagram(client_engine)
    fill(pair.server)
    for now, answers in ((0.0, 5), (0.5, 7), (100.0, 12)):
        for port in range(1000, 1020):
            pair.server.receive(first, (CLIENT[0], port), now)
        assert len(pair.ports[SERVER].sent) == answers
    assert max(len(data) for data, _ in pair.ports[SERVER].sent) < len(first) // 8
    assert pair.server.statistics().links == 0


@clients
def test_neither_a_short_datagram_nor_a_refusal_is_answered(client_engine: str) -> None:
    pair, first = Pair(), first_datagram(client_engine)
    fill(pair.server)
    pair.server.receive(first, CLIENT, 0.0)
    [(answer, _)] = pair.ports[SERVER].sent
    for data in (answer, answer.ljust(1200, b"\0"), *(first[:size] for size in (1, 6, 7, 30, 600, 1199))):
        pair.server.receive(data, CLIENT, 0.0)
    assert len(pair.ports[SERVER].sent) == 1


@clients
def test_a_client_that_returns_with_a_token_understands_the_answer(client_engine: str) -> None:
    pair = Pair(config=RpcConfig(max_unauthenticated=4), engines={CLIENT: client_engine})
    pair.server._admission.begin(SERVER, 0.0, is_proved=False)
    _, recorder = pair.dial()
    pair.run(0.0015)
    assert pair.server.statistics().retried == 1
    fill(pair.server)
    pair.run(0.05)
    assert recorder.closed.kind is CloseKind.BUSY
    assert recorder.closed.message.endswith("RpcConfig.max_unauthenticated = 4 is reached")


@clients
def test_a_client_is_told_again_if_the_answer_is_lost(client_engine: str) -> None:
    pair = Pair(engines={CLIENT: client_engine})
    pair.drop = lambda data, source, destination: source == SERVER and pair.now < 0.05
    fill(pair.server)
    _, recorder = pair.dial()
    pair.run(0.04)
    assert pair.ports[SERVER].sent
    assert recorder.closed is None
    pair.run(2)
    assert recorder.closed.kind is CloseKind.BUSY


@clients
def test_an_answer_that_arrives_after_the_handshake_does_not_end_the_connection(client_engine: str) -> None:
    pair = Pair(engines={CLIENT: client_engine})
    pair.drop = lambda data, source, destination: source == SERVER and pair.now < 0.05
    fill(pair.server)
    link, recorder = pair.dial()
    pair.run(0.04)
    late = pair.ports[SERVER].sent[0][0]
    pair.server._admission.handshaking = 0
    pair.run(2)
    pair.client.receive(late, SERVER, pair.now)
    link.send(link.open_stream(), b"still open", end=True)
    pair.run(0.05)
    assert recorder.kinds == ["ready"]
    assert list(pair.accepted[-1].received.values()) == [b"still open"]


@pytest.mark.medium
@clients
async def test_a_client_is_told_while_calls_and_cut_packets_use_the_same_socket(
    client_engine: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    first, reasons, was_told = first_datagram(client_engine), [], trio.Event()
    link_closed = DialledSession.link_closed

    def record(session, link, reason) -> None:
        reasons.append(reason)
        was_told.set()
        link_closed(session, link, reason)

    async def come_late() -> None:
        async with rpcnet.connect(server.address, config=RpcConfig(connect_timeout=100.0)) as late:
            assert await late.stub(Echo).echo(2) == 2

    monkeypatch.setattr(DialledSession, "link_closed", record)
    with trio.fail_after(60), socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as other:
        async with rpcnet.Server([Echo()], bind="127.0.0.1:0") as server, rpcnet.connect(server.address) as client:
            assert await client.stub(Echo).echo(1) == 1
            endpoint = server._running.endpoint._quic
            fill(endpoint)
            monkeypatch.setenv("RPCNET_ENGINE", client_engine)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(come_late)
                for size in range(20):
                    for data in (first[:size], first[:100].ljust(1200, b"\0"), first):
                        other.sendto(data, parse_address(server.address))
                    assert await client.stub(Echo).echo(size) == size
                await was_told.wait()
                endpoint._admission.handshaking -= RpcConfig().max_unauthenticated
    assert (reasons[0].kind, reasons[0].message) == (CloseKind.BUSY, f"{server.address} refused this node: {FULL}")
