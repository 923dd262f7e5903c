"""Tells a client that its connection is refused, without creating the connection (RFC 9000, 5.2.2).

A server that is at one of its limits (``admission.py``) must not spend memory on another client, but the client should
learn why it is refused. So this file builds the one packet that is needed by hand: an Initial packet with a
CONNECTION_CLOSE frame. That takes a small part of QUIC's packet protection (RFC 9001, 5).

The rules of this file:

* The native QUIC engine uses this file too, so it does not import aioquic, which such a process never loads.
* Nothing here keeps memory after the call, or raises for invalid input from the network.
* Only a packet that decrypts is answered. Anyone can derive the keys of an Initial packet from its header (RFC 9001,
  5.2), so this only proves that the sender speaks QUIC.
"""

from __future__ import annotations

import hmac
import io
import os

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from .connection import CID_BYTES, VERSION

_SALT = bytes.fromhex("38762cf7f55934b34d179ae6a4c80cadccbb7f0a")  # RFC 9001, 5.2
_INITIAL = 0xC0
"""The upper four bits of the first byte of an Initial packet. The lower four bits are protected."""
_MAX_CID_BYTES = 20
_MAX_NUMBER_BYTES = 4
_SAMPLE_BYTES = _TAG_BYTES = 16
_CONNECTION_REFUSED = b"\x1c\x02\x00"
"""The start of the frame CONNECTION_CLOSE: its type, the error code, and no frame as the cause."""


def refusal(data: bytes, reason: str) -> bytes | None:
    """Return the answer to a first packet that is rejected; None to send none.

    Args:
        data: the datagram that starts with the packet.
        reason: a short message.
    """
    if data[:1] == b"" or data[0] & 0xF0 != _INITIAL or data[1:5] != VERSION.to_bytes(4):
        return None
    # Parse the client's packet (RFC 9000, 17.2.2), and check that it decrypts.
    stream = io.BytesIO(data)
    try:
        _read(stream, 5)  # the first byte and the version
        destination = _read_id(stream)
        source = _read_id(stream)
        _read(stream, _read_varint(stream))  # the token
        rest = _read(stream, _read_varint(stream))
        _Keys(destination, b"client in").open(data[: stream.tell() - len(rest)], rest)
    except ValueError, InvalidTag:
        return None

    # Build the answer. It goes to the client's source id, and comes from a random id.
    reason_bytes = reason.encode()
    frame = _CONNECTION_REFUSED + _varint(len(reason_bytes)) + reason_bytes
    ids = b"".join(bytes([len(connection_id)]) + connection_id for connection_id in (source, os.urandom(CID_BYTES)))
    header = bytes([_INITIAL]) + data[1:5] + ids + b"\0" + _varint(1 + len(frame) + _TAG_BYTES)  # without a token
    return _Keys(destination, b"server in").seal_first(header, frame)


class _Keys:
    """One side's keys for the first packets of a connection, derived from the id that the client chose."""

    def __init__(self, connection_id: bytes, side: bytes) -> None:
        secret = _expand(hmac.digest(_SALT, connection_id, "sha256"), side, 32)
        self._aead = AESGCM(_expand(secret, b"quic key", 16))
        self._iv = _expand(secret, b"quic iv", 12)
        self._header_key = _expand(secret, b"quic hp", 16)

    def open(self, header: bytes, rest: bytes) -> bytes:
        """Decrypt a packet and return its frames. ``header`` ends before the packet number, where ``rest`` begins."""
        # Unmask the first byte and the packet number (RFC 9001, 5.4), and derive the nonce from that number (5.3).
        mask = self._mask(rest)
        first = header[0] ^ mask[0] & 0x0F
        size = (first & 0x03) + 1  # of the packet number
        number = bytes(byte ^ mask_byte for byte, mask_byte in zip(rest[:size], mask[1:], strict=False))
        nonce = (int.from_bytes(self._iv) ^ int.from_bytes(number)).to_bytes(len(self._iv))
        return self._aead.decrypt(nonce, rest[size:], bytes([first]) + header[1:] + number)

    def seal_first(self, header: bytes, frames: bytes) -> bytes:
        """Encrypt frames, and return them as the packet with the number 0, whose number takes one byte."""
        # With the number 0, the nonce is the IV itself, and the masked number is a byte of the mask.
        sealed = self._aead.encrypt(self._iv, frames, header + b"\0")
        mask = self._mask(b"\0" + sealed)
        return bytes([header[0] ^ mask[0] & 0x0F]) + header[1:] + mask[1:2] + sealed

    def _mask(self, rest: bytes) -> bytes:
        """Return the bytes that protect the first byte and the number of a packet (RFC 9001, 5.4)."""
        sample = rest[_MAX_NUMBER_BYTES : _MAX_NUMBER_BYTES + _SAMPLE_BYTES]
        if len(sample) < _SAMPLE_BYTES:
            raise ValueError("the packet is too short")
        return Cipher(algorithms.AES(self._header_key), modes.ECB()).encryptor().update(sample)  # noqa: S305 - one block


def _expand(secret: bytes, label: bytes, size: int) -> bytes:
    """Return HKDF-Expand-Label without a context (RFC 8446, 7.1), for at most 32 bytes."""
    name = b"tls13 " + label
    return hmac.digest(secret, size.to_bytes(2) + bytes([len(name)]) + name + b"\0\x01", "sha256")[:size]


def _read(stream: io.BytesIO, size: int) -> bytes:
    data = stream.read(min(size, 1 << 16))
    if len(data) < size:
        raise ValueError("the packet is cut short")
    return data


def _read_id(stream: io.BytesIO) -> bytes:
    (size,) = _read(stream, 1)
    if size > _MAX_CID_BYTES:
        raise ValueError("the connection id is too long")
    return _read(stream, size)


def _read_varint(stream: io.BytesIO) -> int:
    """Read a variable-length integer, whose first two bits give its length (RFC 9000, 16)."""
    (first,) = _read(stream, 1)
    return int.from_bytes(bytes([first & 0x3F]) + _read(stream, (1 << (first >> 6)) - 1))


def _varint(value: int) -> bytes:
    """Return an integer below 16,384 in two bytes (RFC 9000, 16)."""
    return (0x4000 | value).to_bytes(2)
