"""The key ring: the symmetric keys with which a node encrypts and decrypts membership datagrams.

A node *seals* (encrypts and authenticates) with one key, which is *in use*, and *opens* (decrypts) with any key of its
ring. That allows key rotation without downtime.

The rules of this file:

* A ring is immutable. Operations return a new ring, or the same one if nothing changes, so repeated commands do no
  harm.
* A cluster rotates its key in three steps, like serf: every node installs the new key, then every node uses it, then
  every node removes the old one. At each step, every node can open what any other seals. A rotation needs two keys; the
  third leaves room for an unfinished rotation.
* The id of a key is one byte of a hash of the key, so all nodes agree on it without coordination. A second key with the
  same id could not be told apart in a datagram, so a ring never contains one.
* If the id of a key to install is taken, the ring gets a *substitute* for it: a key that is derived from it by a
  one-way hash, and has another id. Other nodes treat the substitute like any other key.
* Secrets appear in no repr and no error. People only see ids and fingerprints.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence

import attrs

from rpcnet._core.builtin_contracts import KeyInfo
from rpcnet.errors import SecurityError

__all__ = ["KEY_BYTES", "MAX_KEYS", "GossipKey", "KeyInfo", "KeyRing"]

MAX_KEYS = 3

KEY_BYTES = 32
"""The length of a key's secret."""

_MIN_DIFFERENT_BYTES = KEY_BYTES // 4
_FINGERPRINT_BYTES = 8


@attrs.frozen
class GossipKey:
    """A key that every node of the cluster has."""

    key_id: int
    """One byte in the header of each datagram, so that several keys can coexist during a rotation."""
    secret: bytes = attrs.field(repr=False)
    """32 bytes."""

    @classmethod
    def of(cls, secret: bytes) -> GossipKey:
        """Create a key from its secret, from which the id is derived.

        Raises:
            SecurityError: if the secret does not have 32 bytes, or is clearly not random.
        """
        if len(secret) != KEY_BYTES or len(set(secret)) < _MIN_DIFFERENT_BYTES:
            raise SecurityError(f"a key of membership datagrams must be {KEY_BYTES} random bytes")
        return cls(hashlib.blake2b(secret, digest_size=1, person=b"rpcnet key id").digest()[0], bytes(secret))

    @property
    def fingerprint(self) -> str:
        """16 hexadecimal digits that identify this key without revealing it."""
        return hashlib.blake2b(self.secret, digest_size=_FINGERPRINT_BYTES, person=b"rpcnet key print").hexdigest()

    def variants(self) -> tuple[GossipKey, ...]:
        """Return this key and its substitutes. Their ids all differ, so one of them fits into any ring with room."""
        by_id = {self.key_id: self}
        secret = self.secret
        while len(by_id) < MAX_KEYS:
            secret = hashlib.blake2b(key=secret, digest_size=KEY_BYTES, person=b"rpcnet key subst").digest()
            substitute = GossipKey.of(secret)
            by_id.setdefault(substitute.key_id, substitute)
        return tuple(by_id.values())


def _check_keys(_: object, __: object, keys: tuple[GossipKey, ...]) -> None:
    """Validate the keys of a ring; attrs also passes the instance and the attribute."""
    if not keys:
        raise SecurityError("a key ring needs a key")
    if len(keys) > MAX_KEYS:
        raise SecurityError(f"a key ring has at most {MAX_KEYS} keys, not {len(keys)}; remove one that is not in use")
    known: dict[int, GossipKey] = {}
    for key in keys:
        if not 0 <= key.key_id <= 0xFF:
            raise SecurityError(f"a key's id is one byte, not {key.key_id}")
        if key.key_id in known:
            raise SecurityError(
                f"two keys with the id {key.key_id}, {known[key.key_id].fingerprint} and {key.fingerprint}: "
                "datagrams could not say which one they mean; make another key"
            )
        known[key.key_id] = key


@attrs.frozen
class KeyRing:
    """A set of keys: the first one seals, and all of them open.

    Raises:
        SecurityError: if there are no keys, too many, or two with the same id.
    """

    keys: tuple[GossipKey, ...] = attrs.field(validator=_check_keys)
    """The key in use, then the others in order of installation."""

    @property
    def in_use(self) -> GossipKey:
        """The key that seals."""
        return self.keys[0]

    def get(self, key_id: int) -> GossipKey | None:
        """Return the key with this id; None if there is none."""
        for key in self.keys:
            if key.key_id == key_id:
                return key
        return None

    def find(self, key: GossipKey) -> GossipKey | None:
        """Return this key or its substitute, whichever the ring has; None if it has neither."""
        secrets = [variant.secret for variant in key.variants()]
        return next((known for known in self.keys if known.secret in secrets), None)

    def install(self, key: GossipKey) -> KeyRing:
        """Return a ring that also has this key, or a substitute if its id is taken; the same ring if it has either.

        Raises:
            SecurityError: if the ring is full.
        """
        if self.find(key) is not None:
            return self
        # Only a full ring can have taken the ids of all variants. The default, `key`, then makes `KeyRing` raise.
        free = next((variant for variant in key.variants() if self.get(variant.key_id) is None), key)
        return KeyRing((*self.keys, free))

    def use(self, key_id: int) -> KeyRing:
        """Return a ring that seals with one of its keys; the same ring if it already does.

        Raises:
            SecurityError: if the ring has no such key.
        """
        key = self.get(key_id)
        if key is None:
            raise SecurityError(f"no key has the id {key_id}, only {_listed(self.keys)}; install it first")
        if key is self.in_use:
            return self
        return KeyRing((key, *(kept for kept in self.keys if kept is not key)))

    def remove(self, key_id: int) -> KeyRing:
        """Return a ring without this key; the same ring if it has no such key.

        Raises:
            SecurityError: if the key is in use.
        """
        if key_id == self.in_use.key_id:
            raise SecurityError(f"the key with the id {key_id} is in use; use another one first")
        if self.get(key_id) is None:
            return self
        return KeyRing(tuple(key for key in self.keys if key.key_id != key_id))

    def list(self) -> tuple[KeyInfo, ...]:
        """Return the public information about the keys, the one in use first."""
        return tuple(KeyInfo(key.key_id, key.fingerprint, key is self.in_use) for key in self.keys)


def _listed(keys: Sequence[GossipKey]) -> str:
    return ", ".join(str(key.key_id) for key in keys)
