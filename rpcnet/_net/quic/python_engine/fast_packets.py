"""The bytes of 1-RTT packets: variable-length integers, and packet protection.

The fast paths (``fast.py`` and ``fast_receive.py``) use this file instead of the general code of aioquic.
A 1-RTT packet is any packet after the handshake. It has a short header, and is protected in two steps (RFC 9001, 5)::

    | first byte | connection id | packet number | frames | tag |

First, the frames are encrypted (*sealed*), with the header as associated data. Then a *sample* of the result gives a
*mask*, which hides the packet number and five bits of the first byte. One of these bits is the *key phase*, which flips
whenever the keys change.

The rules of this file:

* Only packets with a short header and the current key phase are decrypted here. For any other packet,
  ``PacketKeys.open`` returns None without changing anything, and aioquic's own code handles the packet.
* The ciphers are aioquic's own objects, called directly: one call to seal or open, and one for the mask. They are
  fetched again after aioquic has changed its keys.
* After a key change, :class:`RenewableKeys` still decrypts late packets with the previous keys. aioquic alone would
  drop these packets: after a change that this side has started, that is everything that the peer had in flight.
* Integers are read without checking the length of the data. A truncated integer raises ``IndexError``, which the reader
  of the frame catches.
"""

# ruff: noqa: SLF001 - this file knows the private names of aioquic

from __future__ import annotations

import copy
from collections.abc import Callable

from aioquic._crypto import CryptoError
from aioquic.quic.crypto import CryptoContext, CryptoPair
from aioquic.quic.packet import decode_packet_number
from cryptography.exceptions import InvalidTag

TAG_BYTES = 16
_SAMPLE_BYTES = 16
_LONGEST_NUMBER = 4
_SHORT_HEADER = 0x40
_SENT_NUMBER_BYTES = 2  # as aioquic sends them
_PHASE_AND_RESERVED = 0x1C  # The bits of the first byte for the key phase, and two bits that must be zero.
_HIGHEST_NUMBER = 1 << 62
_BYTES = [bytes((value,)) for value in range(256)]  # A lookup is faster than creating the object.

Seal = Callable[[bytes, bytes, bytes], bytes]
"""Takes nonce, data and associated data; returns the result."""


def read_varint(data: bytes, position: int) -> tuple[int, int]:
    """Return the integer at a position and the position after it (RFC 9000, 16)."""
    first = data[position]  # Its two highest bits say whether the integer has 1, 2, 4 or 8 bytes.
    if first < 0x40:
        return first, position + 1
    if first < 0x80:
        return (first & 0x3F) << 8 | data[position + 1], position + 2
    size = 4 if first < 0xC0 else 8
    end = position + size
    data[end - 1]  # raises if the integer is truncated
    return int.from_bytes(data[position:end], "big") & ((1 << (8 * size - 2)) - 1), end


def write_varint(value: int) -> bytes:
    """Return an integer in as few bytes as possible."""
    if value < 0x40:
        return _BYTES[value]
    if value < 0x4000:
        return (value | 0x4000).to_bytes(2, "big")
    if value < 0x4000_0000:
        return (value | 0x8000_0000).to_bytes(4, "big")
    return (value | 0xC000_0000_0000_0000).to_bytes(8, "big")


class RenewableKeys(CryptoPair):
    """aioquic's pair of 1-RTT keys, extended to keep the previous receiving keys for a while after a change."""

    on_change: Callable[[], None]
    """Called when new keys are requested, and when they are in use, whichever side started the change."""
    former: CryptoContext | None = None
    """Decrypts packets sent before the last change. ``fast.py`` resets it to None when none can arrive any more."""
    former_stop: int
    """The first packet number that is too high for the previous keys (RFC 9001, 6.4)."""

    def _update_key(self, trigger: str) -> None:
        """Let aioquic change the keys, and keep the previous receiving keys."""
        former = copy.copy(self.recv)
        super()._update_key(trigger)
        self.former = former
        self.former_stop = _HIGHEST_NUMBER  # No limit is known until a packet with the peer's new keys has arrived.
        self.on_change()

    def update_key(self) -> None:
        """Use new keys from aioquic's next packet on."""
        super().update_key()
        self.on_change()

    def decrypt_packet(
        self, packet: bytes, encrypted_offset: int, expected_packet_number: int
    ) -> tuple[bytes, bytes, int]:
        """Decrypt a packet with the current or the previous keys."""
        former = self.former
        try:
            opened = super().decrypt_packet(packet, encrypted_offset, expected_packet_number)
        except CryptoError:
            if former is None:
                raise
            header, payload, number, _ = former.decrypt_packet(packet, encrypted_offset, expected_packet_number)
            if number >= self.former_stop:
                raise
            return header, payload, number
        # If the packet has the other key phase, aioquic has just called `_update_key`, which has replaced `former`.
        if self.former is not former:  # This is the first packet with the peer's new keys.
            self.former_stop = opened[2]  # its packet number
        return opened


class PacketKeys:
    """Protects and unprotects the packets of one connection.

    Args:
        pair: aioquic's 1-RTT keys of both directions; they must exist.
    """

    __slots__ = (
        "_decrypt",
        "_encrypt",
        "_iv_in",
        "_iv_out",
        "_mask_in",
        "_mask_out",
        "_opens",
        "_phase",
        "_seals",
        "pair",
    )

    def __init__(self, pair: CryptoPair) -> None:
        self.pair = pair
        self._fetch()

    def _fetch(self) -> None:
        """Fetch the ciphers after aioquic has changed its keys."""
        recv = self.pair.recv
        send = self.pair.send
        if recv.aead is None or send.aead is None or recv.hp is None or send.hp is None:
            raise ValueError("the connection has no keys")
        # The cipher objects themselves are kept only to notice that aioquic has replaced them.
        self._opens = recv.aead
        self._seals = send.aead
        self._decrypt: Seal = recv.aead._aead.decrypt
        self._encrypt: Seal = send.aead._aead.encrypt
        self._iv_in = recv.aead._iv
        self._iv_out = send.aead._iv
        # For AES, the mask is simply the encrypted sample, so the encryptor is called without aioquic's wrapper.
        self._mask_in: Callable[[bytes], bytes] = recv.hp._mask if recv.hp._is_chacha20 else recv.hp._encryptor.update
        self._mask_out: Callable[[bytes], bytes] = send.hp._mask if send.hp._is_chacha20 else send.hp._encryptor.update
        self._phase = recv.key_phase << 2  # The key phase, at its position in the first byte.

    def open(self, data: bytes, offset: int, expected: int) -> tuple[int, int, bytes] | None:
        """Decrypt a datagram that contains one packet with a short header.

        Args:
            data: the datagram, long enough for the sample.
            offset: the position of the packet number.
            expected: the next packet number.

        Returns:
            The unprotected first byte, the packet number and the frames; None if the packet is not authentic, has
            another key phase or is invalid. aioquic then finds out which of these applies.
        """
        if self.pair.recv.aead is not self._opens:
            self._fetch()
        # Remove the mask from the first byte, and then from the packet number, whose size is in the first byte.
        sample = offset + _LONGEST_NUMBER
        mask = self._mask_in(data[sample : sample + _SAMPLE_BYTES])
        first = data[0] ^ (mask[0] & 0x1F)
        if first & _PHASE_AND_RESERVED != self._phase:
            return None
        size = (first & 3) + 1
        end = offset + size
        truncated = int.from_bytes(data[offset:end], "big") ^ int.from_bytes(mask[1 : 1 + size], "big")
        number = decode_packet_number(truncated, size * 8, expected)
        header = b"".join((_BYTES[first], data[1:offset], truncated.to_bytes(size, "big")))
        # The nonce is the IV, combined with the packet number (RFC 9001, 5.3).
        try:
            return first, number, self._decrypt((self._iv_in ^ number).to_bytes(12, "big"), data[end:], header)
        except InvalidTag:
            return None

    def seal(self, frames: bytes, peer_cid: bytes, number: int, *, spin: bool) -> bytes:
        """Return the datagram of one packet.

        Args:
            frames: at least two bytes of frames.
            peer_cid: the peer's connection id.
            number: the packet number.
            spin: the bit that lets observers measure round trips (RFC 9000, 17.4).
        """
        if self.pair.send.aead is not self._seals:
            self._fetch()
        # Build the header, which has only the lowest 16 bits of the packet number, and encrypt the frames.
        first = _SHORT_HEADER | spin << 5 | self._phase | (_SENT_NUMBER_BYTES - 1)
        truncated = number & 0xFFFF
        header = b"".join((_BYTES[first], peer_cid, truncated.to_bytes(2, "big")))
        sealed = self._encrypt((self._iv_out ^ number).to_bytes(12, "big"), frames, header)
        # Hide the packet number and five bits of the first byte with the mask.
        mask = self._mask_out(sealed[2:18])  # the sample begins four bytes after the start of the number
        number_out = truncated ^ (mask[1] << 8 | mask[2])
        return b"".join((_BYTES[first ^ (mask[0] & 0x1F)], peer_cid, number_out.to_bytes(2, "big"), sealed))
