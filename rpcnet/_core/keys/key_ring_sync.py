"""Synchronization of the key ring between the nodes of a cluster.

The *key ring* is the few symmetric keys with which a node encrypts and decrypts membership datagrams (``keyring.py``).
A node that was away during a key rotation has an old ring, and could no longer read the datagrams of the others. But it
can still connect to them over TLS. Nodes regularly compare their member tables over such connections, in an *exchange
of state*, and this file adds the comparison of rings to it. The messages for that are called *notes*.

For example, node a has a newer ring than node b, and b begins an exchange. Both see from the other's tag that the rings
differ. b sends a note that proves that it knows one of the older keys. a answers with its keys, and b adopts them.

The rules of this file:

* A ring has a version: the number of changes, and a hash of its content. The ring with the greater version replaces the
  other ring as a whole. That is a total order, so nodes converge on the same ring, in whatever order they talk.
* A ring without changes comes from the configuration. If two such rings differ, both stay, because neither is newer.
* Every exchange of state is *tagged* with the version, in both directions. If the versions differ, the node that began
  the exchange sends a note. The answer contains the other node's keys if these are newer. If its own ring is the newer
  one, the first node sends its keys in a second note.
* A certificate alone is not enough to get or set keys. The connection must have verified the other node's name, and
  that node must also prove that it knows a key that this node has or had.
* A *MAC* (message authentication code) is a keyed hash of the prover's name, so it is useless to other nodes. The hash
  is keyed with the key's *checker*, a value that is derived from the key and cannot decrypt. Of a removed key, a node
  only keeps the checker.
* A configured key also stands for its *substitutes*, the derived keys that a ring installs if the key's one-byte id is
  taken (``keyring.py``). The cluster may have installed one of them instead of the key.
* Messages are validated completely before any part is used.

Layouts, with the size of each part in bytes::

    tag       kind 1 | changes 8 | hash 8 | the exchange of state
    note      kind 1 | changes 8 | hash 8 | count 1 | MAC 16 each | count 1 | key 32 each, the one in use first
"""

from __future__ import annotations

import hashlib
import struct
from collections.abc import Iterable, Sequence
from typing import Protocol

import msgspec

from rpcnet._core.builtin_contracts import KeyListing
from rpcnet._core.membership.message_reader import Reader
from rpcnet._core.membership.messages import MessageError
from rpcnet.errors import SecurityError

from .keyring import KEY_BYTES, GossipKey, KeyRing

MAX_CHANGES = 2**32
"""How often a ring may be changed; messages that claim more are rejected."""

_TAG = 0x4B
_NOTE = 0x4E
_HEAD = struct.Struct("!BQ8s")
_PRINT_BYTES = 8
_MAC_BYTES = 16
_MAX_FORMER = 8
"""How many removed keys are still accepted in MACs, besides those that the node started with."""


class RingVersion(msgspec.Struct, frozen=True, order=True):
    """Orders key rings: the greater version replaces the other."""

    changes: int
    """The number of changes."""
    hash: bytes
    """The hash of the content; the order of the keys that are not in use does not matter."""

    def is_newer_than(self, other: RingVersion) -> bool:
        """Return whether a ring of this version replaces one of the other version."""
        return self.changes > 0 and self > other


def print_of(fingerprints: Sequence[str]) -> bytes:
    """Return the hash (the *print*) of a ring, given the fingerprints of its keys, the one in use first."""
    text = "/".join((fingerprints[0], *sorted(fingerprints[1:])))
    return hashlib.blake2b(text.encode(), digest_size=_PRINT_BYTES, person=b"rpcnet key ring").digest()


def _checker(key: GossipKey) -> bytes:
    """Derive the value that makes and checks the MACs that show knowledge of a key, without revealing the key."""
    return hashlib.blake2b(key.secret, digest_size=KEY_BYTES, person=b"rpcnet key knows").digest()


def is_note(message: bytes) -> bool:
    """Return whether a message is a note that compares rings."""
    return message[:1] == bytes((_NOTE,))


def carries_keys(note: bytes) -> bool:
    """Return whether a note contains keys, which is the case if anything follows the byte with their number."""
    n_macs = int.from_bytes(note[_HEAD.size : _HEAD.size + 1])
    return len(note) > _HEAD.size + 1 + n_macs * _MAC_BYTES + 1


class RingHolder(Protocol):
    """The object that encrypts and decrypts datagrams with a ring."""

    @property
    def ring(self) -> KeyRing:
        """The current keys."""

    def adopt(self, ring: KeyRing) -> bool:
        """Replace the ring as a whole; return whether it differs."""


class _Note(msgspec.Struct, frozen=True):
    """A decoded note. ``ring`` is None if the note has no keys."""

    version: RingVersion
    macs: tuple[bytes, ...]
    ring: KeyRing | None


class KeyRingSync:
    """Changes a node's key ring, and compares it with the rings of other nodes.

    Args:
        holder: the object that uses the ring.
        cluster: the name of the cluster.
        name: this node's name, as in its certificate.
    """

    def __init__(self, holder: RingHolder, cluster: str, name: str) -> None:
        self._holder = holder
        self._cluster = cluster
        self._name = name
        self._configured = holder.ring.keys
        """The keys of the configuration when it was last read. The ring may since have been changed in other ways."""
        self._first = [_checker(variant) for key in holder.ring.keys for variant in key.variants()]
        """The checkers of the keys that the node started with, and of their substitutes."""
        self._former: list[bytes] = []
        """The checkers of the present keys and of the latest removed ones, the oldest first."""
        self._changes = 0
        self._take(holder.ring, 0)

    @property
    def ring(self) -> KeyRing:
        """The current ring."""
        return self._holder.ring

    @property
    def version(self) -> RingVersion:
        """The version of the ring."""
        return self._version

    def listing(self) -> KeyListing:
        """Return the public information about the ring."""
        return KeyListing(self._changes, [*self.ring.list()])

    def change(self, ring: KeyRing) -> bool:
        """Replace the ring, as one more change; return False if the new ring equals the present one.

        Raises:
            SecurityError: the ring has reached the limit of changes.
        """
        if print_of([key.fingerprint for key in ring.keys]) == self._version.hash:
            return False
        if self._changes >= MAX_CHANGES:
            raise SecurityError(f"the key ring was changed {MAX_CHANGES} times; restart the cluster to change it again")
        self._take(ring, self._changes + 1)
        return True

    def follow(self, configured: Sequence[GossipKey]) -> bool:
        """Apply the configured keys if they have changed since the last call; return whether the ring has changed."""
        if tuple(configured) == self._configured:
            return False
        ring = KeyRing(tuple(configured))
        self._configured = ring.keys
        # Where the present ring has a substitute for a configured key, keep the substitute. If two keys of the result
        # would then have the same id, use the configured keys as they are.
        installed = tuple(self.ring.find(key) or key for key in ring.keys)
        is_possible = len({key.key_id for key in installed}) == len(installed)
        return self.change(KeyRing(installed) if is_possible else ring)

    def _take(self, ring: KeyRing, changes: int) -> None:
        """Make a ring the present one, with this number of changes."""
        self._holder.adopt(ring)
        self._changes = changes
        self._version = RingVersion(changes, print_of([key.fingerprint for key in ring.keys]))
        # Move the checkers of the present keys to the end of `_former`, and keep a limited number of older ones.
        new = [_checker(key) for key in ring.keys]
        former = [known for known in self._former if known not in new] + new
        self._former = former[-(_MAX_FORMER + len(new)) :]

    # --- versions in exchanges of state

    def tag(self, message: bytes) -> bytes:
        """Prepend the version of the ring to an exchange of state, or to the answer."""
        return _HEAD.pack(_TAG, self._version.changes, self._version.hash) + message

    def untag(self, message: bytes) -> tuple[RingVersion | None, bytes]:
        """Split a message into the version in its tag and the exchange of state; the version is None without a tag."""
        if message[:1] != bytes((_TAG,)) or len(message) < _HEAD.size:
            return None, message
        _, changes, hashed = _HEAD.unpack_from(message)
        return RingVersion(changes, hashed), message[_HEAD.size :]

    # --- comparing rings

    def should_compare(self, theirs: RingVersion) -> bool:
        """Return whether one of two rings replaces the other, given the version of another node's ring."""
        return theirs.is_newer_than(self._version) or self._version.is_newer_than(theirs)

    def ask(self) -> bytes:
        """Return the note that begins a comparison."""
        return self._note(has_keys=False)

    def answer(self, note: bytes, peer: str) -> bytes:
        """Process another node's note, adopt its ring if that is newer, and return the answer.

        Args:
            note: the note.
            peer: the verified name of the node.

        Raises:
            MessageError: the note is malformed; nothing has changed.
        """
        theirs = _read(note)
        knows_key = self._is_proven(theirs, peer)
        if knows_key:
            self._adopt(theirs)
        return self._note(has_keys=knows_key and self._version.is_newer_than(theirs.version))

    def handle_answer(self, answer: bytes, peer: str) -> bytes | None:
        """Process the answer to :meth:`ask`, and adopt the ring in it if that is newer.

        Returns:
            A second note with this node's keys, if its own ring is the newer one; otherwise None.

        Raises:
            MessageError: the answer is malformed; nothing has changed.
            SecurityError: one of the rings is newer, but the peer does not know any key that this node has or had.
        """
        theirs = _read(answer)
        if self._is_proven(theirs, peer):
            self._adopt(theirs)
        elif self.should_compare(theirs.version):
            raise SecurityError(f"{peer} has another key ring, and none of the keys that this node has or had")
        else:
            return None  # The peer has proved nothing, but neither ring would replace the other anyway.
        return self._note(has_keys=True) if self._version.is_newer_than(theirs.version) else None

    def _adopt(self, note: _Note) -> None:
        if note.ring is not None and note.version.is_newer_than(self._version):
            self._take(note.ring, note.version.changes)

    def _note(self, *, has_keys: bool) -> bytes:
        """Encode a note with this node's version and a MAC for each key that it has or had."""
        macs = [_prove(known, self._cluster, self._name) for known in self._known()]
        keys = [key.secret for key in self.ring.keys] if has_keys else []
        head = _HEAD.pack(_NOTE, self._version.changes, self._version.hash)
        return b"".join((head, bytes((len(macs),)), *macs, bytes((len(keys),)), *keys))

    def _known(self) -> Iterable[bytes]:
        """Return the checkers of all keys that count in MACs, each once."""
        return dict.fromkeys((*self._first, *self._former))

    def _is_proven(self, note: _Note, peer: str) -> bool:
        """Return whether a note proves that ``peer`` knows a key that this node has or had."""
        return any(_prove(known, self._cluster, peer) in note.macs for known in self._known())


def _prove(checker: bytes, cluster: str, name: str) -> bytes:
    """Return the MAC which shows that the node with this name knows the key behind a checker."""
    data = f"{cluster}/{name}".encode()
    return hashlib.blake2b(data, key=checker, digest_size=_MAC_BYTES, person=b"rpcnet key proof").digest()


def _read(message: bytes) -> _Note:
    """Decode a note, and check it completely."""
    reader = Reader(message)
    kind, changes, hashed = reader.unpack(_HEAD)
    if kind != _NOTE:
        raise MessageError(f"a note of kind {kind} about keys")
    if changes > MAX_CHANGES:
        raise MessageError(f"a key ring that was changed {changes} times")
    macs = tuple(reader.take(_MAC_BYTES) for _ in range(reader.byte()))
    secrets = [reader.take(KEY_BYTES) for _ in range(reader.byte())]
    reader.finish()
    ring = None
    if secrets:
        try:
            ring = KeyRing(tuple(GossipKey.of(secret) for secret in secrets))
        except SecurityError as error:
            raise MessageError(f"invalid key ring: {error}") from None
        if print_of([key.fingerprint for key in ring.keys]) != hashed:
            raise MessageError("a key ring that does not match its hash")
    return _Note(RingVersion(changes, hashed), macs, ring)
