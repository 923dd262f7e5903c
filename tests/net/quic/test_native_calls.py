"""The boundary between Python and the native engine: invalid calls are rejected, and nothing makes the engine panic."""

from __future__ import annotations

from random import Random
from types import SimpleNamespace

import pytest

pytest.importorskip("rpcnet._net.quic._native", exc_type=ImportError)

from _native_calls import CLIENT, SERVER, Calls, survive
from _quic_pair import Pair


@pytest.mark.parametrize("seed", range(10))
def test_no_sequence_of_calls_breaks_the_engine(seed: int) -> None:
    rng = Random(seed)
    for _ in range(20):
        survive(rng.randbytes(200))


def test_a_client_that_returns_a_token_is_known_as_new_while_others_send() -> None:
    calls = Calls(b"")
    server, first = calls.ends[SERVER], calls.dial()
    for _ in range(4):
        calls.exchange()
    second = calls.dial()
    [(data, _)] = second.datagrams_to_send(calls.now)
    token = server.retry(server.receive(data, CLIENT, calls.now))
    first.send_ping(0)
    for data, _ in first.datagrams_to_send(calls.now):
        assert isinstance(server.receive(data, CLIENT, calls.now), int)
    calls.ends[CLIENT].receive(token, SERVER, calls.now)
    [(data, _)] = second.datagrams_to_send(calls.now)
    assert server.find(data[6 : 6 + data[5]], data) is None
    assert server.receive(data, CLIENT, calls.now).is_proved


def native_pair() -> Pair:
    return Pair(engines={CLIENT: "native", SERVER: "native"})


def panic(*_: object) -> None:
    """Let the engine panic: the first packet of a connection is unknown to all other endpoints."""
    calls = Calls(b"")
    [(first, _)] = calls.dial().datagrams_to_send(0.0)
    calls.ends[CLIENT].ignore(calls.ends[SERVER].receive(first, CLIENT, 0.0))


@pytest.mark.slow
def test_a_panic_is_raised_as_an_ordinary_exception() -> None:
    with pytest.raises(RuntimeError, match="panic in the native engine: invalid key"):
        panic()


def test_a_panic_while_dialling_ends_that_connection(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    pair = native_pair()
    with monkeypatch.context() as broken:
        broken.setattr(pair.client, "_use", panic)
        dialled = [pair.dial()[1] for _ in range(2)]
    *_, theirs = pair.connect()
    assert theirs.kinds == ["ready"]
    for recorder in dialled:
        assert recorder.closed is not None
        assert recorder.closed.message == "the QUIC engine failed on this connection"
    assert "the QUIC engine failed on a connection with 10.0.0.2:7946" in caplog.text
    assert pair.client.statistics().engine_errors == 2


def test_a_panic_without_a_connection_loses_one_datagram(caplog: pytest.LogCaptureFixture) -> None:
    pair = native_pair()
    link, _, _, theirs = pair.connect()
    engine, pair.server._native = pair.server._native, SimpleNamespace(receive=panic)
    pair.server.receive(b"\x40" + bytes(30), CLIENT, pair.now)
    pair.server._native = engine
    link.send(link.open_stream(), b"still here")
    pair.run(0.1)
    assert theirs.received == {0: b"still here"}
    assert "the QUIC engine failed on a datagram from 10.0.0.1:7946" in caplog.text
    assert pair.server.statistics().engine_errors == 1
