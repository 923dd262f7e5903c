"""Stateless resets (RFC 9000, 10.3), with which a restarted process ends the connections of its predecessor at once.

After a crash, peers keep sending on connections that the new process does not know, and would wait for a timeout. QUIC
solves this with *tokens*. Each connection id comes with a secret token, and a datagram that ends with the token, a
*reset*, tells the peer that the connection is gone. Here, a token is computed from the id and a key, so the next
process can compute it too.

The rules of this file:

* The key is derived from the cluster's secret or the private key, the host's name and the bound address. So the next
  process at the same address has the same key. No other running process has it, which matters because that process
  could be made to reveal the tokens of live connections (RFC 9000, 21.11).
* Machines from one image may have the same name and all bind ``0.0.0.0``. For such a bound address, the machine's
  address in the network is also part of the key.
* A connection id has six random bytes, followed by the first two bytes of their HMAC-SHA256. Only such ids are
  answered, so noise and the resets of other processes are not. The token is the first 16 bytes of the id's HMAC-SHA256.
* A reset is shorter than the datagram that it answers, so that two endpoints cannot answer each other forever. The
  number of resets per second is limited.
* The native engine makes ids and resets of the same format itself (``engine/src/ids.rs``).
"""

from __future__ import annotations

import hmac
import os

ID_BYTES = 8
TOKEN_BYTES = 16
_RANDOM_BYTES = 6
_SHORTEST = TOKEN_BYTES + 5  # RFC 9000, 10.3
_LONGEST = 43  # A reset should look like an ordinary packet. A longer reset would not hide any better.
_PER_SECOND = 1000


class StatelessResets:
    """Makes the connection ids of an endpoint, and the answers to ids that it does not know.

    Args:
        key: see :meth:`Security.reset_key`.
    """

    def __init__(self, key: bytes) -> None:
        self.key = key
        self._second = 0  # The second in which `_sent` resets were counted.
        self._sent = 0

    def new_id(self) -> bytes:
        return self._with_tag(os.urandom(_RANDOM_BYTES))

    def token_of(self, connection_id: bytes) -> bytes:
        return hmac.digest(self.key, connection_id, "sha256")[:TOKEN_BYTES]

    def answer(self, data: bytes) -> bytes | None:
        """Return the reset for a datagram with a short header and an unknown id; None if it should get no reset."""
        connection_id = data[1 : 1 + ID_BYTES]
        size = min(len(data) - 1, _LONGEST)
        if size < _SHORTEST or connection_id != self._with_tag(connection_id[:_RANDOM_BYTES]):
            return None
        # Random bytes that begin like a short header (the bits 01), followed by the token.
        first, *noise = os.urandom(size - TOKEN_BYTES)
        return bytes([0x40 | first >> 2, *noise]) + self.token_of(connection_id)

    def may_send(self, now: float) -> bool:
        """Count a reset, and return whether it is within the limit."""
        if int(now) != self._second:
            self._second = int(now)
            self._sent = 0
        self._sent += 1
        return self._sent <= _PER_SECOND

    def _with_tag(self, random: bytes) -> bytes:
        """Return the connection id that begins with these random bytes: they are followed by part of their HMAC."""
        return random + hmac.digest(self.key, random, "sha256")[: ID_BYTES - _RANDOM_BYTES]
