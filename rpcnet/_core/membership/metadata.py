"""Tags and services that are too large for gossip: sent as a digest, fetched as a body, kept while a record needs them.

A member record must fit into a datagram. If a node's tags and services are too large for that, its record carries only
their digest, and every other node fetches the content over a stream. :class:`MetadataStore` keeps the fetched content,
and decides what to request, when, and from whom. A *holder* of a body is a node whose record has its digest.

The rules of this file:

* The *body* is what ``encode_metadata`` returns for tags and services. A body above ``MAX_INLINE_BYTES`` is represented
  by its digest: 4 bytes of size and 8 of hash. The record's tags and services stay empty until the body is here.
* A body is used only if it matches the size and hash of the digest, and is the canonical encoding of its content.
* Bodies are identified by content, not by holder: a thousand workers with the same services share one body.
* The first attempt goes to a holder, and the next two go to any member. That cycle repeats, with exponential backoff.
  After six attempts, the body is not requested again until :meth:`MetadataStore.want` is called.
* A node that lacks many bodies, because it is new, first asks one member for all of them.
* The first attempt waits for a random time, longer in larger clusters. So the members do not all ask the holder at
  once, and most find the body elsewhere.
* Storage is bounded: per body, in total, and to bodies that a record needs.
"""

from __future__ import annotations

import struct
from collections.abc import Container, Iterable, Mapping, Sequence
from hashlib import blake2b
from types import MappingProxyType
from typing import TYPE_CHECKING

import attrs
import msgspec

from rpcnet._util.bounded_dict import BoundedDict

from .members import MAX_INLINE_BYTES
from .message_codec import DIGEST_BYTES, decode_metadata
from .messages import MessageError

if TYPE_CHECKING:
    import random

MAX_BODIES = 255
"""Maximum number of bodies per request: it is sent in one byte."""

MAX_FETCH_BYTES = 192 << 10
"""Maximum total size of the bodies in one request; a single body may be larger."""

_SIZE = struct.Struct("!I")
_MAX_STORE_BYTES = 64 << 20
_MAX_FETCHES = 4  # Concurrent requests.
_MANY = 8  # If more bodies than this are due at once, the node first asks one member for all of them.
_MAX_ATTEMPTS = 6
_MAX_SILENT = 64  # How many of the nodes that did not answer are remembered.
_FETCH_TIMEOUT = 15.0
# The range of the backoff between two attempts, in seconds.
_FIRST_PAUSE = 1.0
_LONGEST_PAUSE = 30.0
_SOON = 0.1  # Seconds after which a body is considered again if no request had room for it.
# The longest random wait before a first attempt, in seconds: for each member, and in total.
_SPREAD_PER_MEMBER = 0.002
_LONGEST_SPREAD = 2.0


def digest_of(data: bytes) -> bytes:
    """Return the digest of encoded tags and services, or an empty one if they are small enough to be sent inline.

    Eight bytes of hash suffice against accidents. A holder could forge two bodies with one digest, but would only harm
    its own tags.
    """
    if len(data) <= MAX_INLINE_BYTES:
        return b""
    return _SIZE.pack(len(data)) + blake2b(data, digest_size=DIGEST_BYTES - _SIZE.size).digest()


def size_of(digest: bytes) -> int:
    """Return the size of the body with this digest."""
    (size,) = _SIZE.unpack_from(digest)
    return int(size)


def fetch_batches(digests: Iterable[bytes], max_body_bytes: int) -> list[list[bytes]]:
    """Divide digests among requests. Leave out repetitions, and the bodies for which a store would have no room."""
    batches: list[list[bytes]] = []
    batch_bytes = 0
    free_bytes = _MAX_STORE_BYTES
    for digest in dict.fromkeys(filter(None, digests)):
        size = size_of(digest)
        if not MAX_INLINE_BYTES < size <= min(max_body_bytes, free_bytes):
            continue
        if not batches or len(batches[-1]) == MAX_BODIES or batch_bytes + size > MAX_FETCH_BYTES:
            batches.append([])
            batch_bytes = 0
        batches[-1].append(digest)
        batch_bytes += size
        free_bytes -= size
    return batches


@attrs.frozen
class Body:
    """A checked body, with its content."""

    data: bytes = attrs.field(repr=False)
    tags: Mapping[str, str]
    """The tags; shared between records, so do not modify them."""
    services: tuple[str, ...]

    @classmethod
    def read(cls, digest: bytes, data: bytes) -> Body:
        """Check and decode a received body.

        Raises:
            MessageError: the body does not match the digest, or does not encode tags and services.
        """
        if digest_of(data) != digest:
            raise MessageError(f"{len(data)} bytes are not the {size_of(digest)} of {digest.hex()} that were asked for")
        tags, services = decode_metadata(data)
        return cls(data, MappingProxyType(tags), services)


class Fetch(msgspec.Struct, frozen=True):
    """A request for bodies to ``node_id``; its answer is passed to :meth:`MetadataStore.answered`."""

    node_id: str
    digests: tuple[bytes, ...]


class _Wanted(msgspec.Struct, eq=False):
    """A body that a record needs and that is not here.

    ``MetadataStore`` moves it through these states::

        state      sign                            what follows
        new        `is_spread` is False            `due` postpones it by a random time, unless many bodies are due
        scheduled  `at` is a time                  at that time, `due` requests it, or postpones it for lack of room
        requested  a `Fetch` in `_asked` has it    `at` is ignored; a failure schedules it again, or gives it up
        given up   `at` is None                    `want` replaces it with a new `_Wanted`

    In any state, it is removed when the body arrives, or when no record needs the body any more.
    """

    at: float | None
    """When to request the body next; None if the attempts were given up."""
    attempts: int = 0
    """How many attempts have failed."""
    is_spread: bool = False
    """Whether the first attempt has already been postponed by its random time."""


class MetadataStore:
    """The bodies that one node has and needs.

    Args:
        rng: source of randomness for pauses and for the choice of nodes.
        max_body_bytes: larger bodies are not requested.
        max_bytes: limit for all bodies together, except this node's own.
    """

    def __init__(self, *, rng: random.Random, max_body_bytes: int, max_bytes: int = _MAX_STORE_BYTES) -> None:
        self._rng = rng
        self._max_body_bytes = max_body_bytes
        self._max_bytes = max_bytes
        self._own: tuple[bytes, Body] | None = None
        """This node's own digest and body; None if its tags and services fit into its record."""
        self._holders: dict[bytes, dict[str, None]] = {}
        """By digest, the ids of the nodes whose records have that digest."""
        self._bodies: dict[bytes, Body] = {}
        self._held_bytes = 0
        self._wants: dict[bytes, _Wanted] = {}
        """By digest, the missing bodies that a record needs, including the bodies that are being requested."""
        self._asked: dict[str, tuple[Fetch, float]] = {}
        """The requests in progress and their deadlines, by the id of the asked node."""
        self._silent: BoundedDict[str, None] = BoundedDict(_MAX_SILENT)
        """The nodes that did not answer their last request."""
        self._timer: float | None = None
        self._is_timer_known = True
        """Whether ``_timer``, the cached result of :meth:`next_timer`, is still valid."""

    # --- reading

    def body(self, digest: bytes) -> Body | None:
        """Return a body, or None if it is not here."""
        if self._own is not None and self._own[0] == digest:
            return self._own[1]
        return self._bodies.get(digest)

    @property
    def held_bytes(self) -> int:
        """The total size of other nodes' bodies."""
        return self._held_bytes

    def is_wanted(self, digest: bytes) -> bool:
        """Return whether a body is being requested, or will be."""
        want = self._wants.get(digest)
        return want is not None and want.at is not None

    # --- digests in records

    def set_own(self, data: bytes) -> bytes:
        """Replace this node's own encoded tags and services; return their digest, empty if they are sent inline.

        The caller has checked their size.
        """
        digest = digest_of(data)
        self._own = None if not digest else (digest, Body.read(digest, data))
        return digest

    def update(self, node_id: str, old: bytes, new: bytes, now: float) -> None:
        """Note that the digest in another node's record has changed from ``old`` to ``new``.

        A digest is empty if the tags are in the record itself, or if there is no record.
        """
        if old == new:
            return
        if old and node_id in self._holders.get(old, ()):
            del self._holders[old][node_id]
            self._release(old)
        # A digest is ignored if its body is above the limit, or so small that it should have been sent inline.
        if new and MAX_INLINE_BYTES < size_of(new) <= self._max_body_bytes:
            self._holders.setdefault(new, {})[node_id] = None
            self.want(new, now)

    def want(self, digest: bytes, now: float) -> None:
        """Begin the attempts for a body that a record needs, unless the body is here or the attempts are under way.

        If earlier attempts were given up, they start over.
        """
        if digest not in self._holders or self.is_wanted(digest):
            return
        known = self.body(digest)
        if known is not None:
            # The body may be here only as this node's own. Store it for the other holders too, because this node's tags
            # may change.
            self._keep(digest, known)
        else:
            self._wants[digest] = _Wanted(now)
            self._is_timer_known = False

    def _release(self, digest: bytes) -> None:
        """Forget a body if no record needs it any more."""
        if self._holders[digest]:
            return
        del self._holders[digest]
        self._is_timer_known = False
        self._wants.pop(digest, None)
        if self._bodies.pop(digest, None) is not None:
            self._held_bytes -= size_of(digest)

    def _keep(self, digest: bytes, body: Body) -> None:
        self._wants.pop(digest, None)
        if digest not in self._bodies:
            self._bodies[digest] = body
            self._held_bytes += size_of(digest)

    # --- requests

    def next_timer(self) -> float | None:
        """Return the Trio time at which :meth:`due` should be called; None if no body is needed."""
        if not self._is_timer_known:
            self._timer = self._find_timer()
            self._is_timer_known = True
        return self._timer

    def _find_timer(self) -> float | None:
        if not self._wants and not self._asked:
            return None
        times = [deadline for _, deadline in self._asked.values()]
        # A body only needs the timer if another request may begin, and no request in progress covers that body.
        if len(self._asked) < _MAX_FETCHES:
            asked = frozenset(self._asked_digests())
            times += [want.at for digest, want in self._wants.items() if want.at is not None and digest not in asked]
        return min(times, default=None)

    def due(self, now: float, peers: Sequence[str]) -> list[Fetch]:
        """Return the requests to send now, and count them as sent.

        Args:
            now: Trio time.
            peers: the ids of the other nodes that are alive.
        """
        # End the requests that have timed out, and then collect the bodies whose next attempt is due.
        for fetch, deadline in tuple(self._asked.values()):
            if deadline <= now:
                self.failed(fetch, now)
        self._is_timer_known = False
        asked = frozenset(self._asked_digests())
        ready = [
            (digest, want)
            for digest, want in self._wants.items()
            if want.at is not None and want.at <= now and digest not in asked
        ]
        is_many = len(ready) > _MANY
        if not is_many:
            # A first attempt waits for a random time, so that the members do not all ask the holder at once. With many
            # bodies, the first attempt goes to any member instead, and need not wait.
            ready = [(digest, want) for digest, want in ready if not self._spread(want, now, len(peers))]
        chosen = self._choose(ready, now, peers, is_many=is_many)
        return [self._ask(node_id, digests, now) for node_id, digests in chosen.items()]

    def answered(self, fetch: Fetch, bodies: Mapping[bytes, Body], now: float) -> list[str]:
        """Process an answer; bodies that the node does not have are left out of ``bodies``.

        Returns:
            The ids of the nodes whose tags and services are now known.
        """
        self._silent.pop(fetch.node_id, None)
        return self._take(fetch, bodies, now)

    def _take(self, fetch: Fetch, bodies: Mapping[bytes, Body], now: float) -> list[str]:
        """End a request: keep the received bodies, postpone the others, and return the holders of the received ones."""
        in_progress = self._asked.get(fetch.node_id)
        # The answer may be late: the request has timed out, and the node may have been sent another one since. The
        # bodies of a late answer are still used, but the missing ones were already postponed at the timeout.
        in_time = in_progress is not None and in_progress[0] is fetch
        if in_time:
            del self._asked[fetch.node_id]
        self._is_timer_known = False
        holders: list[str] = []
        for digest in fetch.digests:
            want = self._wants.get(digest)
            body = bodies.get(digest)
            if want is not None and body is not None:
                self._keep(digest, body)
                holders += self._holders[digest]
            elif want is not None and in_time:
                self._postpone(want, now)
        return holders

    def failed(self, fetch: Fetch, now: float) -> None:
        """Record that a node did not answer.

        From now on, it is only asked for the bodies that it owns, unless all other members are silent too.
        """
        self._silent[fetch.node_id] = None
        self._take(fetch, {}, now)

    def _asked_digests(self) -> list[bytes]:
        return [digest for fetch, _ in self._asked.values() for digest in fetch.digests]

    def _spread(self, want: _Wanted, now: float, n_peers: int) -> bool:
        """Postpone a body by a random time, unless that was done before; return whether the body must now wait."""
        if want.is_spread:
            return False
        want.is_spread = True
        want.at = now + self._rng.uniform(0, min(_LONGEST_SPREAD, _SPREAD_PER_MEMBER * n_peers))
        return want.at > now

    def _choose(
        self, ready: Sequence[tuple[bytes, _Wanted]], now: float, peers: Sequence[str], *, is_many: bool
    ) -> dict[str, list[bytes]]:
        """Return which bodies to request from which node; postpone the bodies that cannot be requested now."""
        if not ready:
            return {}
        responsive = [node_id for node_id in peers if node_id not in self._silent] or peers
        # All bodies that need not come from a holder are requested from the same member, so that they share a request.
        any_member = self._rng.choice(responsive) if responsive else None
        alive = frozenset(peers)
        chosen: dict[str, list[bytes]] = {}
        free_bytes = self._max_bytes - self._held_bytes - sum(size_of(digest) for digest in self._asked_digests())
        for digest, want in ready:
            node_id = self._choose_holder(digest, want, alive, is_many=is_many) or any_member
            if size_of(digest) > free_bytes:
                # The store is full.
                want.at = now + _LONGEST_PAUSE
            elif node_id is None or not self._has_room(chosen, node_id, digest):
                # If no request has room for the body, one will soon. If no member is alive, the wait is longer.
                want.at = now + _SOON if peers else now + _FIRST_PAUSE
            else:
                chosen.setdefault(node_id, []).append(digest)
                free_bytes -= size_of(digest)
        return chosen

    def _choose_holder(self, digest: bytes, want: _Wanted, alive: Container[str], *, is_many: bool) -> str | None:
        """Return a live holder of a body if this attempt should go to a holder; None means any member.

        Every third attempt goes to a holder, beginning with the first, or with the second if many bodies are missing.
        """
        holder_attempt = 1 if is_many else 0
        if want.attempts % 3 != holder_attempt:
            return None
        holders = [node_id for node_id in self._holders[digest] if node_id in alive]
        return self._rng.choice(holders) if holders else None

    def _has_room(self, chosen: Mapping[str, Sequence[bytes]], node_id: str, digest: bytes) -> bool:
        """Return whether a body can be added to the request for a node, or a new request to that node can begin."""
        digests = chosen.get(node_id)
        if digests is None:
            return node_id not in self._asked and len(chosen) + len(self._asked) < _MAX_FETCHES
        return len(digests) < MAX_BODIES and sum(map(size_of, digests)) + size_of(digest) <= MAX_FETCH_BYTES

    def _ask(self, node_id: str, digests: Sequence[bytes], now: float) -> Fetch:
        fetch = Fetch(node_id, tuple(digests))
        self._asked[node_id] = fetch, now + _FETCH_TIMEOUT
        return fetch

    def _postpone(self, want: _Wanted, now: float) -> None:
        """Count a failed attempt, and schedule the next one with exponential backoff, or give up."""
        want.attempts += 1
        pause = min(_LONGEST_PAUSE, _FIRST_PAUSE * 2.0 ** (want.attempts - 1))
        want.at = None if want.attempts >= _MAX_ATTEMPTS else now + pause * self._rng.uniform(0.5, 1.5)
