"""The fast parser of a packet's frames against that of aioquic, on generated packets."""

from __future__ import annotations

from random import Random

import pytest
from _engine_wire import Wire, engines
from aioquic.quic.connection import QuicConnectionError, QuicReceiveContext
from aioquic.tls import Epoch

from rpcnet._net.quic.python_engine.fast_packets import write_varint

WINDOW_BYTES = 1 << 16


def any_frame(rng: Random, offsets: dict[int, int]) -> bytes:
    """Return padding, a PING, an ACK or, mostly, a STREAM frame that continues its stream."""
    if rng.random() < 0.3:
        acknowledgement = bytes([2, rng.choice([0, 1, 2, 60]), 0, 0, rng.choice([0, 0, 0, 1])])
        return rng.choice([b"\0\0", b"\1", acknowledgement])
    stream_id = rng.choice([*list(offsets) * 10, 1, 3, 1 << 30])
    data = rng.randbytes(rng.choice([0, 1, 20, 100]))
    offset = offsets.get(stream_id, 0)
    if stream_id in offsets:
        offsets[stream_id] += len(data)
    offset = rng.choice([*[offset] * 20, 0, offset + 1, 4 * WINDOW_BYTES])
    has_length = rng.random() < 0.9
    is_last = rng.random() < 0.1
    frame = bytes([0x08 | bool(offset) << 2 | has_length << 1 | is_last]) + write_varint(stream_id)
    if offset:
        frame += write_varint(offset)
    if has_length:
        frame += write_varint(len(data))
    return frame + data


def fast(engine, payload: bytes, now: float) -> bool:
    return engine._take_frames(engine._established, payload, engine._network_paths[0], now)


def general(engine, payload: bytes, now: float) -> bool:
    context = QuicReceiveContext(Epoch.ONE_RTT, engine.host_cid, engine._network_paths[0], None, now, None)
    return engine._payload_received(context, payload)[0]


def effects(parse, seed: int) -> list[tuple[object, ...]]:
    """Return the effect of each packet. The connection stays open after an error, which saves handshakes."""
    rng = Random(seed)
    wire = Wire(window_bytes=WINDOW_BYTES)
    _, server = engines(wire)
    found = []
    for first_stream in range(0, 160, 4):
        offsets = {first_stream: 0, first_stream + 2: 0}
        for _ in range(3):
            payload = b"".join(any_frame(rng, offsets) for _ in range(rng.randint(1, 3)))
            if rng.random() < 0.2:
                payload = payload[: rng.randrange(len(payload))]
            try:
                outcome = parse(server, payload, wire.now)
            except QuicConnectionError as error:
                outcome = (error.error_code, error.frame_type, error.reason_phrase)
            found.append((payload, outcome, list(iter(server.next_event, None)), server._local_max_data.used))
    return found


@pytest.mark.medium
def test_the_frames_of_a_packet_have_the_same_effect_as_in_aioquic() -> None:
    for seed in range(6):
        expected = effects(general, seed)
        assert effects(fast, seed) == expected, seed
        assert len({outcome for _, outcome, _, _ in expected}) > 4
