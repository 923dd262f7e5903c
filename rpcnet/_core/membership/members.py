"""Member records, and the order in which one record replaces another.

Every node keeps one :class:`MemberRecord` for each member, and receives newer and older versions of it in any order.
:func:`merge` combines two versions. The *subject* of a record is the node that it describes. The subject numbers its
versions with four counters:

* ``boot_id`` grows with every start of its process;
* ``incarnation`` grows when the subject refutes a suspicion that it has failed;
* ``meta_version`` grows when its address, tags or services change;
* ``epoch`` grows with every report of its condition.

The rules of this file:

* A record has three parts that grow independently, and merging takes the greater of each. *Status* is ordered by
  ``(boot_id, incarnation, state)`` with Left > Failed > Suspect > Alive (SWIM, section 4.2, plus boot ids and Left).
  *Metadata* (name, address, tags, services) is ordered by ``(boot_id, meta_version)``. *Vitals*, the condition that a
  node reports (stalls of its event loop, network coordinates, whether a partition has halted it), are ordered by
  ``(boot_id, epoch)``.
* So a suspicion with old tags never reverts newer ones, and new tags never clear a suspicion.
* All three orders start with ``boot_id``, so a merged record always belongs to a single boot.
* Only the subject raises its ``boot_id``, ``incarnation``, ``meta_version`` and ``epoch``. If two records have the same
  ``meta_version`` or ``epoch`` but different content, the content decides, in the same way on every node.
* Tags and services that are too large for a datagram are represented by their digest, and fetched separately
  (``metadata.py``). Whether they have been fetched does not affect the order.
* Each part is a maximum over a total order, so merging is commutative, associative and idempotent: nodes that have seen
  the same records agree, regardless of the order of arrival.
"""

from __future__ import annotations

import hashlib
import struct
from collections.abc import Mapping, Sequence
from types import MappingProxyType

import attrs
import cbor2

from rpcnet._core.addresses import is_wildcard, parse_address
from rpcnet._core.signals import Coordinates
from rpcnet.errors import ConfigError
from rpcnet.events import NodeInfo, NodeState


def node_id_of(cluster: str, name: str) -> str:
    """Return the id of the node with this name: 32 hexadecimal digits, the same in every process."""
    return hashlib.blake2b(f"{cluster}/{name}".encode(), digest_size=16).hexdigest()


MAX_INLINE_BYTES = 512
"""Limit for encoded tags and services; leaves room for a probe in the same datagram (serf also allows 512)."""

MAX_NAME_CHARS = 128
"""Characters in a node or service name (DNS allows 253 bytes for a whole host name, 63 for a label)."""

MAX_BOOT_ID = 2**63 - 1
"""The largest valid boot id; milliseconds since 1970 reach it in the year 292 million."""

MAX_INCARNATION = 2**32 - 1
"""The largest incarnation and meta version: 32 bits on the wire."""

MAX_EPOCH = 2**32 - 1
"""The largest epoch: 32 bits on the wire."""

FIRST_EPOCH = 2**32 - 2**28
"""The first epoch of a node. Do not lower it: other nodes take a record with a lower epoch for one without vitals."""

MAX_TEXT_BYTES = 255
"""Limit for a name or address in UTF-8: its length is sent in one byte."""

STATE_ORDER = (NodeState.ALIVE, NodeState.SUSPECT, NodeState.FAILED, NodeState.LEFT)
"""The states from weakest to strongest; the index is sent on the wire."""

_HASHED = struct.Struct("!16sQIBI")
_PRESENT = (NodeState.ALIVE, NodeState.SUSPECT)


UNFETCHED_TAGS: Mapping[str, str] = MappingProxyType({})
"""The tags in the ``NodeInfo`` of a member whose large tags have not arrived yet. Only their identity tells them from
the tags of a member that has none."""


def _frozen(tags: Mapping[str, str]) -> Mapping[str, str]:
    return tags if isinstance(tags, MappingProxyType) else MappingProxyType(dict(tags))


@attrs.frozen
class Vitals:
    """The condition that a node reports about itself."""

    epoch: int = 0
    """Raised by the subject with every report; 32 bits."""
    stall: float = 0.0
    """Seconds for which its event loop occasionally stops, rounded to a class; see ``stalls.py``."""
    coordinates: Coordinates | None = None
    """Its network coordinates; None while unknown."""
    is_halted: bool = False
    """Whether the node is halted, because its side of a partition may not continue; see ``partition.py``."""
    is_following: bool = False
    """Whether the node is halted only because other nodes are."""

    @property
    def public(self) -> tuple[float, bool, bool]:
        """The values that are part of a :class:`~rpcnet.NodeInfo`."""
        return self.stall, self.is_halted, self.is_following


NO_VITALS = Vitals()
"""The vitals of a node that has not reported any."""

FIRST_VITALS = Vitals(FIRST_EPOCH)
"""The vitals with which a node starts."""


@attrs.frozen(cache_hash=True, weakref_slot=False)
class MemberRecord:
    """What one node publishes about a node, possibly itself."""

    id: str
    """32 hexadecimal digits."""
    name: str
    """Unique in the cluster."""
    address: str
    """``"host:port"`` that the node advertises."""
    boot_id: int
    """Grows with every process start; 64 bits."""
    incarnation: int = 0
    """Raised by the subject to refute a suspicion; 32 bits."""
    state: NodeState = NodeState.ALIVE
    """The state according to the sender."""
    meta_version: int = 0
    """Raised by the subject with every change of address, tags or services; 32 bits."""
    tags: Mapping[str, str] = attrs.field(factory=dict, converter=_frozen, hash=False)
    """The tags that the node set."""
    services: tuple[str, ...] = ()
    """The names of the services that it provides, sorted."""
    digest: bytes = b""
    """Size and hash of the encoded tags and services, if these are too large for the record."""
    vitals: Vitals = NO_VITALS
    """Its reported condition."""
    # The caches of `info` and `table_hash`. The record is frozen, so they are filled with `object.__setattr__`.
    _info: NodeInfo | None = attrs.field(default=None, init=False, eq=False, repr=False)
    _table_hash: int = attrs.field(default=0, init=False, eq=False, repr=False)

    @property
    def is_present(self) -> bool:
        """Whether the node counts as a member: alive or suspect."""
        return self.state in _PRESENT

    @property
    def has_vitals(self) -> bool:
        """Whether the node itself has reported. A record that only comes from accusations has no vitals."""
        return self.vitals.epoch >= FIRST_EPOCH

    def table_hash(self) -> int:
        """Return the hash by which tables are compared, 64 bits; see ``antientropy.py``."""
        if not self._table_hash:
            data = _HASHED.pack(bytes.fromhex(self.id), *_status(self), self.meta_version) + self.address.encode()
            object.__setattr__(self, "_table_hash", int.from_bytes(hashlib.blake2b(data, digest_size=8).digest()))
        return self._table_hash

    def info(self) -> NodeInfo:
        """Return the record in its public form; always the same object."""
        if self._info is not None:
            return self._info
        is_unfetched = self.digest and not (self.tags or self.services)
        info = NodeInfo(
            id=self.id,
            name=self.name,
            address=self.address,
            boot_id=self.boot_id,
            incarnation=self.incarnation,
            state=self.state,
            tags=UNFETCHED_TAGS if is_unfetched else self.tags,
            services=self.services,
            meta_version=self.meta_version,
            stall=self.vitals.stall,
            is_halted=self.vitals.is_halted,
            is_following=self.vitals.is_following,
        )
        object.__setattr__(self, "_info", info)
        return info


def rank(state: NodeState) -> int:
    """Return the precedence of a state at the same incarnation: 0 for alive, 3 for left."""
    return STATE_ORDER.index(state)


def _status(record: MemberRecord) -> tuple[int, int, int]:
    return record.boot_id, record.incarnation, STATE_ORDER.index(record.state)


def _content(record: MemberRecord) -> tuple[str, str, bytes, tuple[tuple[str, str], ...], tuple[str, ...]]:
    """Return the metadata in a form that can be ordered, to break a tie between equal meta versions."""
    if record.digest:  # The digest stands for the tags and services, which one node may have fetched and another not.
        return record.name, record.address, record.digest, (), ()
    return record.name, record.address, b"", tuple(sorted(record.tags.items())), record.services


def _has_newer_metadata(a: MemberRecord, b: MemberRecord) -> bool:
    if a.boot_id != b.boot_id:
        return a.boot_id > b.boot_id
    if a.meta_version != b.meta_version:
        return a.meta_version > b.meta_version
    same = a.tags == b.tags and a.services == b.services and a.digest == b.digest
    if same and a.address == b.address and a.name == b.name:
        return False  # The usual case, which saves sorting the tags.
    return _content(a) > _content(b)


def _vitals_order(vitals: Vitals) -> tuple[int, bool, bool, float, bool, Coordinates]:
    """Return the sort key of vitals: the epoch, and then the content, to break a tie."""
    place = vitals.coordinates
    placed = (place is not None, place or (0.0, 0.0, 0.0, 0.0))
    return vitals.epoch, vitals.is_halted, vitals.is_following, vitals.stall, *placed


def _has_newer_vitals(a: MemberRecord, b: MemberRecord) -> bool:
    # Between different boots, the later boot wins. For the very same vitals, this is a quick way to return False.
    if a.vitals is b.vitals or a.boot_id != b.boot_id:
        return a.boot_id > b.boot_id
    return _vitals_order(a.vitals) > _vitals_order(b.vitals)


def merge(old: MemberRecord, new: MemberRecord) -> MemberRecord:
    """Merge two records of the same node; returns ``old`` itself if ``new`` adds nothing."""
    # Each of these three names holds the record that has the newer version of that part.
    status = new if _status(new) > _status(old) else old
    metadata = new if _has_newer_metadata(new, old) else old
    vitals = new if _has_newer_vitals(new, old) else old
    if status is metadata is vitals:
        return status
    # The newer parts come from both records. Begin with the record that has the newer metadata, and add the others.
    merged = attrs.evolve(metadata, incarnation=status.incarnation, state=status.state, vitals=vitals.vitals)
    if status is metadata is old and new.vitals.public == old.vitals.public:
        # Only vitals that are not public have changed, such as the coordinates. That causes no event, so other tasks
        # keep the old ``NodeInfo``, and it must remain the current one.
        object.__setattr__(merged, "_info", old.info())
    return merged


def is_news(new: MemberRecord, old: MemberRecord | None) -> bool:
    """Return whether ``new`` has a newer status or newer metadata than ``old``, which is None for an unknown node.

    Newer vitals alone are not news.
    """
    if new is old:
        return False
    return old is None or _status(new) > _status(old) or _has_newer_metadata(new, old)


def supersedes(new: MemberRecord, old: MemberRecord) -> bool:
    """Return whether merging ``new`` into ``old`` changes anything."""
    return is_news(new, old) or _has_newer_vitals(new, old)


def encode_metadata(tags: Mapping[str, str], services: Sequence[str]) -> bytes:
    """Encode tags and services as one canonical CBOR array; empty if there are none."""
    if not tags and not services:
        return b""
    return cbor2.dumps([dict(sorted(tags.items())), list(services)])


def _check_text(what: str, value: object, limit: int) -> None:
    if not isinstance(value, str):
        raise ConfigError(f"{what} = {value!r}: must be a str, not {type(value).__name__}")
    if not 1 <= len(value) <= limit:
        raise ConfigError(f"{what} = {value[:40]!r}: must have 1 to {limit} characters, has {len(value)}")
    try:
        size = len(value.encode())
    except UnicodeEncodeError as error:
        raise ConfigError(f"{what} = {value[:40]!r}: must be valid Unicode: {error}") from error
    if size > MAX_TEXT_BYTES:
        raise ConfigError(f"{what} = {value[:40]!r}: must have at most {MAX_TEXT_BYTES} bytes in UTF-8, has {size}")


def is_address(address: str) -> bool:
    """Return whether ``address`` is a usable ``"host:port"`` of printable ASCII.

    Nodes send datagrams to every address they accept, so untrusted addresses are validated here.
    """
    if len(address) > MAX_TEXT_BYTES or not address.isascii() or not address.isprintable():
        return False
    try:
        host, port = parse_address(address)
    except ConfigError:
        return False
    return port > 0 and not is_wildcard(host)


def check_address(address: str) -> None:
    """Check an address that a node wants to advertise.

    Raises:
        ConfigError: the address is not ``"host:port"``, or cannot be dialed. Nothing changed.
    """
    if not is_address(address):
        raise ConfigError(f"address = {address!r}: must be 'host:port', one host and a port from 1 to 65535")


def check_metadata(
    name: str, tags: Mapping[str, str], services: Sequence[str], max_bytes: int = MAX_INLINE_BYTES
) -> None:
    """Check the metadata that a node wants to publish.

    Raises:
        ConfigError: a name, tag or service is not text or too long, or the encoded tags and services exceed
            ``max_bytes``; the message gives both sizes. Nothing changed.
    """
    _check_text("name", name, MAX_NAME_CHARS)
    for key, value in tags.items():
        _check_text("tag", key, MAX_NAME_CHARS)
        if not isinstance(value, str):
            raise ConfigError(f"tag {key!r} = {value!r}: must be a str, not {type(value).__name__}")
    for service in services:
        _check_text("service", service, MAX_NAME_CHARS)
    try:
        size = len(encode_metadata(tags, services))
    except (cbor2.CBOREncodeError, UnicodeEncodeError) as error:
        raise ConfigError(f"tags and services must be valid Unicode: {error}") from error
    if size > max_bytes:
        raise ConfigError(
            f"tags and services take {size} bytes encoded, at most {max_bytes} are allowed (max_metadata_bytes)"
        )
