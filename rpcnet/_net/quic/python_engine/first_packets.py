"""Checks and answers the first packet of a connection, before aioquic creates that connection.

Anyone can send a first (Initial) packet, and a connection is expensive. So ``endpoint.py`` uses this file to sort out
noise, to answer other versions of QUIC, and to make a client prove that it owns its source address.

The rules of this file:

* Nothing here keeps memory after the call, or raises for invalid input from the network.
* A first packet is encrypted with keys that anyone can derive from its header (RFC 9001, 5.2). So decrypting it only
  proves that its sender speaks QUIC. That is enough to reject noise, in a tenth of the time of setting up a connection.
"""

from __future__ import annotations

import os

from aioquic._crypto import CryptoError
from aioquic.buffer import Buffer, BufferReadError
from aioquic.quic.crypto import INITIAL_CIPHER_SUITE, INITIAL_SALT_VERSION_1, CryptoContext
from aioquic.quic.packet import (
    encode_quic_retry,
    encode_quic_version_negotiation,
    pull_quic_header,
)
from aioquic.quic.retry import QuicRetryTokenHandler
from aioquic.tls import cipher_suite_hash, hkdf_expand_label, hkdf_extract

from rpcnet._net.quic.connection import CID_BYTES, VERSION

_HASH = cipher_suite_hash(INITIAL_CIPHER_SUITE)


def packet_number(data: bytes) -> int | None:
    """Return the number of the packet at the start of a datagram; None if it is not an authentic first packet."""
    buffer = Buffer(data=data)
    try:
        header = pull_quic_header(buffer, CID_BYTES)
        keys = _first_keys(header.destination_cid)
        _header, _frames, number, _ = keys.decrypt_packet(data[: header.packet_length], buffer.tell(), 0)
    except CryptoError, ValueError, BufferReadError:
        return None
    return number


def _first_keys(connection_id: bytes) -> CryptoContext:
    """Return the keys of a client's first packets, derived from the connection id that it chose."""
    common = hkdf_extract(_HASH, INITIAL_SALT_VERSION_1, connection_id)
    keys = CryptoContext()
    secret = hkdf_expand_label(_HASH, common, b"client in", b"", _HASH.digest_size)
    keys.setup(cipher_suite=INITIAL_CIPHER_SUITE, secret=secret, version=VERSION)
    return keys


def version_negotiation(source_cid: bytes, destination_cid: bytes) -> bytes:
    """Return the answer to a client whose QUIC version is not supported (RFC 9000, 6.1)."""
    packet = encode_quic_version_negotiation(source_cid, destination_cid, [VERSION])
    return bytes([packet[0] | 0x40]) + packet[1:]  # the bit that identifies QUIC (RFC 9000, 17.2.1)


class RetryTokens:
    """Makes clients prove their address (RFC 9000, 8.1.2), without storing anything about them."""

    def __init__(self) -> None:
        self._handler = QuicRetryTokenHandler()

    def retry(self, data: bytes, source: tuple[str, int], now: float) -> bytes | None:
        """Return a Retry packet, whose token the client must send back; None if the datagram is invalid."""
        try:
            header = pull_quic_header(Buffer(data=data), CID_BYTES)
        except ValueError, BufferReadError:
            return None
        source_cid = os.urandom(CID_BYTES)
        token = self._handler.create_token(
            address=source,
            original_destination_connection_id=header.destination_cid,
            retry_source_connection_id=source_cid,
            now=now,
        )
        return encode_quic_retry(VERSION, source_cid, header.source_cid, header.destination_cid, token)

    def original_destination(self, data: bytes, source: tuple[str, int], now: float) -> bytes | None:
        """Return the client's first choice of connection id, if its packet has a token that was sent to its address.

        Tokens that are too old, were sent to another address or come from an earlier process are ignored.
        """
        try:
            header = pull_quic_header(Buffer(data=data), CID_BYTES)
            if not header.token:
                return None
            return self._handler.validate_token(
                address=source, destination_cid=header.destination_cid, token=header.token, now=now
            )
        except ValueError, BufferReadError:
            return None
