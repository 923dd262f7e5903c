"""Keys are updated while a connection is open: in time, and without losing packets in flight."""

from __future__ import annotations

import copy
from itertools import pairwise
from random import Random

import pytest
from _engine_wire import LATENCY, Wire, engines, send
from aioquic.tls import Epoch

from rpcnet._net.quic.python_engine.engine import Engine
from rpcnet._net.quic.python_engine.fast_packets import PacketKeys


@pytest.mark.slow
@pytest.mark.parametrize("ours", ["both", "client", "server"])
@pytest.mark.parametrize(("loss", "jitter"), [(0.0, 0.0), (0.05, 0.01)])
def test_keys_are_updated_in_time_under_load(
    ours: str, loss: float, jitter: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Engine, "packets_per_key", 50)
    wire = Wire(ours, loss=loss, jitter=jitter, window_bytes=8 << 20)
    keys: tuple[dict[bytes, int], ...] = ({}, {})

    def look(wire: Wire) -> None:
        for side, end in enumerate(wire.ends):
            keys[side].setdefault(end._cryptos[Epoch.ONE_RTT].send.secret or b"", end._packet_number)

    wire.on_step = look
    streams = [send(wire, side, b"", end=False) for side in (0, 1)]
    data = Random(1).randbytes(200_000)
    for start in range(0, len(data), 10_000):
        for side in (0, 1):
            wire.ends[side].send_stream_data(streams[side], data[start : start + 10_000])
        wire.run(0.1)
    wire.run(5)
    assert bytes(wire.heard[1][streams[0]].data) == data
    assert bytes(wire.heard[0][streams[1]].data) == data
    assert wire.closed == []
    for side, end in enumerate(wire.ends):
        began = [*keys[side].values(), end._packet_number]
        assert len(began) > 4
        assert max(after - before for before, after in pairwise(began)) < 150


def test_a_key_update_loses_no_packets_in_flight(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Engine, "packets_per_key", 100)
    wire = Wire("client", window_bytes=8 << 20)
    lost: list[int] = []
    recovery = wire.server._loss
    monkeypatch.setattr(recovery, "_on_packets_lost", lambda **named: lost.append(len(named["packets"])))
    send(wire, 1, bytes(400_000))
    send(wire, 0, bytes(200_000))
    wire.run(10)
    assert isinstance(wire.client, Engine)
    assert wire.client._keys_since > 0
    assert sum(lost) == 0


def test_old_keys_are_dropped_soon_after_an_update() -> None:
    wire = Wire()
    client, server = engines(wire)
    client.request_key_update()
    send(wire, 0, b"with new keys")
    wire.run(LATENCY * 1.5)
    assert client._keys.former is not None
    assert server._keys.former is not None
    for _ in range(3):
        wire.run(0.5)
        for side in (0, 1):
            send(wire, side, b"x")
    assert client._keys.former is server._keys.former is None


def test_old_keys_decrypt_only_packets_sent_before_the_update() -> None:
    wire = Wire()
    client, server = engines(wire)
    late = []
    for text in (b"first", b"second"):
        send(wire, 0, text)
        late += client.datagrams_to_send(wire.now)
    pair = copy.copy(client._keys)
    pair.recv, pair.send = copy.copy(pair.recv), copy.copy(pair.send)
    stolen = PacketKeys(pair)
    client.request_key_update()
    send(wire, 0, b"third")
    wire.run(LATENCY * 1.5)
    server.receive_datagram(late[1][0], wire.client_address, wire.now)
    forged = stolen.seal(b"\x01\x01", client._peer_cid.cid, client._packet_number + 1, spin=False)
    server.receive_datagram(forged, wire.client_address, wire.now)
    wire._listen()
    assert [bytes(heard.data) for heard in wire.heard[1].values()] == [b"third", b"second"]
    assert client._packet_number + 1 not in server._spaces[Epoch.ONE_RTT].received_packets
