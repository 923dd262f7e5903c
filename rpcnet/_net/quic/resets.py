"""Stateless resets (RFC 9000, 10.3), with which a restarted process ends the connections of its predecessor at once.

The rules of this file:

* The key follows from the secret or the private key, the host's name and the bound address. So the next process at the
  same address has the same key, and no other running process does: it could be made to reveal tokens (RFC 9000, 21.11).
  Machines from one image may have one name and all bind ``0.0.0.0``; then their addresses in the network count too.
* A connection id has six random bytes, and then the first two of their HMAC-SHA256. Only such ids are answered, so
  noise and the resets of other processes are not. The token of an id is the first 16 bytes of its HMAC-SHA256.
* A reset is shorter than the datagram that it answers, and only so many are sent per second.
* The native engine makes ids and resets of the same format itself (``engine/src/ids.rs``).
"""

from __future__ import annotations

import hmac
import os

ID_BYTES = 8
TOKEN_BYTES = 16
_RANDOM_BYTES = 6
_SHORTEST = TOKEN_BYTES + 5
_LONGEST = 43  # longer ones would hide nothing more
_PER_SECOND = 1000


class StatelessResets:
    """Makes the connection ids of an endpoint, and the answers to ids that it does not know.

    Args:
        key: see :meth:`Security.reset_key`.
    """

    def __init__(self, key: bytes) -> None:
        self.key = key
        self._second = self._sent = 0

    def new_id(self) -> bytes:
        return self._with_tag(os.urandom(_RANDOM_BYTES))

    def token_of(self, connection_id: bytes) -> bytes:
        return hmac.digest(self.key, connection_id, "sha256")[:TOKEN_BYTES]

    def answer(self, data: bytes) -> bytes | None:
        """Return the reset for a datagram with a short header whose id no connection has; None if it gets none."""
        connection_id = data[1 : 1 + ID_BYTES]
        size = min(len(data) - 1, _LONGEST)
        if size < _SHORTEST or connection_id != self._with_tag(connection_id[:_RANDOM_BYTES]):
            return None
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
        return random + hmac.digest(self.key, random, "sha256")[: ID_BYTES - _RANDOM_BYTES]
