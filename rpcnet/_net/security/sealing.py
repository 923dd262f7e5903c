"""Sealed membership datagrams: encrypted, authenticated, bound to one cluster, and protected against replay.

Gossip travels in plain UDP datagrams, outside of QUIC, so it needs its own protection. To *seal* a payload is to
encrypt and authenticate it with AES-GCM; to *open* a datagram is the reverse. All nodes share a *ring* of cluster keys.
One key of the ring seals, and all of them open, which lets the keys be rotated. With sizes in bytes, a datagram is::

    | type 1 | key id 1 | cluster 4 | salt 8 | counter 6 | encrypted payload | tag 16 |

The first 20 bytes are the header, which is authenticated with the payload. A datagram has at most 1200 bytes.

The rules of this file:

* A nonce must never repeat under one key. So each sender has a key of its own, HKDF-SHA256(cluster key, salt), and the
  nonce is its counter. The salt is random for each start of a node. Any node with the cluster key can derive the key of
  an unknown sender from the header.
* The ring may change between any two datagrams. The counter continues, so that a nonce does not repeat even if a key is
  used again later.
* For each salt, a counter is rejected if it was seen before, or if it is 64 or more behind the highest counter (the
  replay window of RFC 4303, 3.4.3).
* A node can only recognize datagrams that it has received itself since it started. So a different node, or the same
  node after a restart, accepts a recorded datagram once. Preventing this would need a handshake before the first
  datagram. Instead, the payloads are safe to replay: news about a member carries a version, so old news is ignored,
  and an answer must carry the number of a question that is still open. Removing a key makes all recordings with that
  key useless.
* A datagram that does not open only increases a counter for its reason. A sender is remembered only after one of its
  datagrams has opened, so that forgeries cannot displace real senders.
"""

from __future__ import annotations

import hashlib
import struct
from collections.abc import Sequence

import attrs
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from rpcnet._core.keys.keyring import GossipKey, KeyRing
from rpcnet._net.ports import SAFE_DATAGRAM_BYTES
from rpcnet._util.bounded_dict import BoundedDict
from rpcnet._util.by_fields import ByFields

__all__ = ["MAX_PAYLOAD_BYTES", "REFUSALS", "SALT_BYTES", "SEALED_TYPES", "GossipKey", "Sealer", "SealingStatistics"]

SEALED_TYPES = range(0x20, 0x40)
"""The first bytes that QUIC leaves to other protocols on the same port (RFC 9443)."""
SALT_BYTES = 8

_TYPE_SEALED = 0x20
_HEADER = struct.Struct(">BB4s8sHI")  # `struct` has no integer of six bytes, so the counter is in two parts.
_HEADER_BYTES = _HEADER.size
_TAG_BYTES = 16
_KEY_BYTES = 16
_COUNTER_BYTES = 6
_NONCE_PREFIX = bytes(12 - _COUNTER_BYTES)
_WINDOW = 64
_WINDOW_MASK = (1 << _WINDOW) - 1

MAX_PAYLOAD_BYTES = SAFE_DATAGRAM_BYTES - _HEADER_BYTES - _TAG_BYTES
"""The largest payload that fits into one sealed datagram."""


@attrs.frozen(eq=False, repr=False)
class SealingStatistics(ByFields):
    """Counters of a sealer, with one per reason for rejection."""

    sealed: int
    """Membership datagrams that were encrypted."""
    opened: int
    """Membership datagrams that were decrypted and accepted."""
    malformed: int
    """Too short, or of an unknown type."""
    too_long: int
    """Longer than any membership datagram may be."""
    foreign_cluster: int
    """From another cluster."""
    own: int
    """Sent by this node itself."""
    unknown_key: int
    """Sealed with an unknown key."""
    forged: int
    """The tag does not match the content."""
    replayed: int
    """Received before, or too old to decide."""


REFUSALS = ("malformed", "too_long", "foreign_cluster", "own", "unknown_key", "forged", "replayed")
"""The counters of rejected datagrams."""


@attrs.define(eq=False, weakref_slot=False)
class _Sender:
    """What is known about the sender with one salt: the key that it last used, and the counters that it has sent.

    There is one for every member. The key is stored as bytes, because a cipher object takes 2.5 KB, and creating one
    takes only 1.5 microseconds.
    """

    key_id: int = -1
    """The id of the cluster key from which ``derived`` comes; -1 if there is none."""
    derived: bytes = attrs.field(default=b"", repr=False)
    highest: int = -1
    seen: int = 0
    """The replay window as a bitmap: bit ``n`` is set if the counter ``highest - n`` has been seen."""

    def is_replay(self, counter: int) -> bool:
        behind = self.highest - counter
        return behind >= 0 and (behind >= _WINDOW or bool(self.seen >> behind & 1))

    def accept(self, counter: int) -> None:
        """Record a counter as seen. A new highest counter moves the window forward."""
        ahead = counter - self.highest
        if ahead > 0:
            self.seen = (self.seen << min(ahead, _WINDOW) | 1) & _WINDOW_MASK
            self.highest = counter
        else:
            self.seen |= 1 << -ahead


class Sealer:
    """Seals this node's membership datagrams and opens those of others.

    Args:
        cluster: the name of the cluster; datagrams of others are rejected.
        keys: the initial keys; the first one seals.
        salt: 8 bytes, random for every start of a node.
        max_senders: for how many senders a replay window is kept; the least recent sender is dropped first. It should
            not be below the size of the cluster, because old datagrams of a dropped sender are accepted once more.

    Raises:
        SecurityError: the keys do not form a valid ring.
    """

    def __init__(self, cluster: str, keys: Sequence[GossipKey], salt: bytes, *, max_senders: int = 16384) -> None:
        if len(salt) != SALT_BYTES:
            raise ValueError(f"a salt has {SALT_BYTES} bytes, not {len(salt)}")
        self._cluster = hashlib.blake2b(cluster.encode(), digest_size=4, person=b"rpcnet cluster").digest()
        self._salt = salt
        self._ring = KeyRing(tuple(keys))
        self._sealing = AESGCM(self._derive(self._ring.in_use, salt))
        self._counter = 0
        self._senders: BoundedDict[bytes, _Sender] = BoundedDict(max_senders)  # By salt.
        self._opened = 0
        self._malformed = 0
        self._too_long = 0
        self._foreign = 0
        self._own = 0
        self._unknown_key = 0
        self._forged = 0
        self._replayed = 0

    @property
    def ring(self) -> KeyRing:
        return self._ring

    def adopt(self, ring: KeyRing) -> bool:
        """Use another ring from now on; return whether it differs from the previous ring."""
        before = self._ring
        self._ring = ring
        if ring.in_use != before.in_use:
            self._sealing = AESGCM(self._derive(ring.in_use, self._salt))
        # Forget the senders' keys that were derived from a cluster key that has been removed or replaced.
        gone = [key.key_id for key in before.keys if key != ring.get(key.key_id)]
        if gone:
            for sender in self._senders.values():
                if sender.key_id in gone:
                    sender.key_id = -1
                    sender.derived = b""
        return ring != before

    def seal(self, payload: bytes) -> bytes:
        """Return a datagram that carries ``payload``.

        Raises:
            ValueError: the payload is larger than ``MAX_PAYLOAD_BYTES``.
        """
        if len(payload) > MAX_PAYLOAD_BYTES:
            raise ValueError(f"a sealed datagram carries at most {MAX_PAYLOAD_BYTES} bytes, not {len(payload)}")
        self._counter = counter = self._counter + 1
        header = _HEADER.pack(
            _TYPE_SEALED, self._ring.in_use.key_id, self._cluster, self._salt, counter >> 32, counter & 0xFFFFFFFF
        )
        return header + self._sealing.encrypt(_NONCE_PREFIX + header[-_COUNTER_BYTES:], payload, header)

    def open(self, datagram: bytes) -> bytes | None:
        """Return the payload of a datagram. If it is rejected, count the reason and return None. Never raises."""
        size = len(datagram)
        if size < _HEADER_BYTES + _TAG_BYTES or datagram[0] != _TYPE_SEALED:
            self._malformed += 1
            return None
        if size > SAFE_DATAGRAM_BYTES:
            self._too_long += 1
            return None
        _, key_id, cluster, salt, high, low = _HEADER.unpack_from(datagram)
        if cluster != self._cluster:
            self._foreign += 1
            return None
        if salt == self._salt:
            self._own += 1
            return None
        key = self._ring.get(key_id)
        if key is None:
            self._unknown_key += 1
            return None
        return self._open(datagram, key, salt, high << 32 | low)

    def statistics(self) -> SealingStatistics:
        return SealingStatistics(
            sealed=self._counter,
            opened=self._opened,
            malformed=self._malformed,
            too_long=self._too_long,
            foreign_cluster=self._foreign,
            own=self._own,
            unknown_key=self._unknown_key,
            forged=self._forged,
            replayed=self._replayed,
        )

    def _open(self, datagram: bytes, key: GossipKey, salt: bytes, counter: int) -> bytes | None:
        """Check for a replay and decrypt. The sender's state changes only after the datagram has proved authentic."""
        known = self._senders.get(salt)
        sender = known or _Sender()
        if sender.is_replay(counter):
            self._replayed += 1
            return None
        derived = sender.derived if sender.key_id == key.key_id else self._derive(key, salt)
        header = datagram[:_HEADER_BYTES]
        try:
            payload = AESGCM(derived).decrypt(
                _NONCE_PREFIX + header[-_COUNTER_BYTES:], datagram[_HEADER_BYTES:], header
            )
        except InvalidTag:
            self._forged += 1
            return None
        sender.accept(counter)
        sender.key_id = key.key_id
        sender.derived = derived
        self._senders.renew(salt, sender)
        self._opened += 1
        return payload

    def _derive(self, key: GossipKey, salt: bytes) -> bytes:
        """Derive from a cluster key the key of the sender with this salt."""
        info = b"rpcnet membership datagram v1 " + self._cluster
        hkdf = HKDF(algorithm=hashes.SHA256(), length=_KEY_BYTES, salt=salt, info=info)
        return hkdf.derive(key.secret)
