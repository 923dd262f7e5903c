"""A refusal is a packet that aioquic can read, and only an authentic first packet gets one."""

from __future__ import annotations

import pytest
from aioquic.buffer import Buffer, BufferWriter
from aioquic.quic.crypto import CryptoPair
from aioquic.quic.packet import QuicErrorCode, QuicFrameType, pull_quic_header

from rpcnet._net.quic.refusal import refusal

CHOSEN, OWN = bytes(range(8)), b"client"


def keys(connection_id: bytes = CHOSEN) -> CryptoPair:
    pair = CryptoPair()
    pair.setup_initial(connection_id, is_client=True, version=1)
    return pair


def first_packet(number_bytes: int = 2, token: bytes = b"", chosen: bytes = CHOSEN, own: bytes = OWN) -> bytes:
    frames, header = b"\x01" + bytes(99), BufferWriter()
    header.push_bytes(bytes([0xC0 | number_bytes - 1, 0, 0, 0, 1, len(chosen), *chosen, len(own), *own]))
    header.push_uint_var(len(token))
    header.push_bytes(token)
    header.push_uint_var(number_bytes + len(frames) + 16)
    header.push_bytes((7).to_bytes(number_bytes))
    return keys(chosen).encrypt_packet(bytes(header), frames, 7)


@pytest.mark.parametrize("reason", ["", "RpcConfig.max_connections = 1 is reached" * 3])
@pytest.mark.parametrize(("number_bytes", "token"), [(1, b""), (2, b"t" * 100), (3, b"t"), (4, b"")])
def test_the_client_can_read_the_reason(number_bytes: int, token: bytes, reason: str) -> None:
    answer = refusal(first_packet(number_bytes, token).ljust(1200, b"\0"), reason)
    buffer = Buffer(data=answer)
    header = pull_quic_header(buffer, 8)
    assert (header.destination_cid, header.packet_length) == (OWN, len(answer))
    frame = Buffer(data=keys().decrypt_packet(answer, buffer.tell(), 0)[1])
    kind, code, _, size = (frame.pull_uint_var() for _ in range(4))
    assert (kind, code) == (QuicFrameType.TRANSPORT_CLOSE, QuicErrorCode.CONNECTION_REFUSED)
    assert (frame.pull_bytes(size), frame.eof()) == (reason.encode(), True)


def test_a_packet_that_is_cut_or_changed_anywhere_gets_no_answer() -> None:
    packet = first_packet(token=b"token")
    broken = [packet[:size] for size in range(len(packet))]
    broken += [
        packet[:at] + bytes([packet[at] ^ bits]) + packet[at + 1 :]
        for at in range(len(packet))
        for bits in (0x01, 0x40, 0x60, 0xFF)
    ]
    assert {refusal(data, "full") for data in broken} == {None}


def test_connection_ids_have_at_most_twenty_bytes() -> None:
    assert refusal(first_packet(chosen=bytes(20), own=bytes(20)), "full") is not None
    assert refusal(first_packet(chosen=bytes(21)), "full") is None
    assert refusal(first_packet(own=bytes(21)), "full") is None
