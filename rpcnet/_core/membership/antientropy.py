"""Hashes of record buckets, with which two nodes find out cheaply whether, and where, their member tables differ.

Gossip may miss a node, so nodes regularly compare their tables of member records (*anti-entropy*; see
``exchanges.py``). Sending a whole table would be expensive. Instead, the records are divided into *record buckets*, the
nodes compare one hash per bucket, and they transfer only the buckets that differ. A *mask* is a set of buckets, as
bits.

The rules of this file:

* A table has 64 buckets. A record's bucket depends only on its id. The record's hash covers its id, its address, and
  the fields that tell which of two records is newer (``members.py``): boot id, incarnation, state and meta version. The
  address is included because two nodes of one name that started in the same millisecond differ in nothing else.
* A node's metadata is not hashed, because the node promises one content per meta version. Neither are its *vitals*,
  such as its stalls and network coordinates, which change without being news.
* A bucket's hash is the exclusive or of its records' hashes, so a change costs two hashes regardless of the table's
  size, and the order of changes does not matter. Equal tables have equal hashes. Different tables have equal hashes by
  accident once in 2**64; a member could hide a difference on purpose, but could as well keep silent.
* The bucket is derived from the end of the id, which is random even if ids start with a time.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Sequence
from functools import reduce
from operator import xor

from .members import MemberRecord

N_BUCKETS = 64
"""With a thousand members, some 16 records share a bucket, so one difference costs about 1.5 KB to find and repair."""

ALL_BUCKETS = 2**N_BUCKETS - 1
"""The mask of all buckets; bit ``i`` stands for bucket ``i``."""

_BUCKETS = {f"{last:02x}": last % N_BUCKETS for last in range(256)}
_TABLE = struct.Struct(f"!{N_BUCKETS}Q")

HASHES_BYTES = _TABLE.size


def bucket_of(node_id: str) -> int:
    """Return the bucket of a node, from 0 to 63."""
    return _BUCKETS[node_id[-2:]]


def is_in(node_id: str, mask: int) -> bool:
    """Return whether ``mask`` includes a node's bucket."""
    return mask == ALL_BUCKETS or bool(mask >> _BUCKETS[node_id[-2:]] & 1)


def _is_same(old: MemberRecord, new: MemberRecord) -> bool:
    """Return whether two records of one node agree in everything that their hash covers."""
    return (
        old.incarnation == new.incarnation
        and old.state is new.state
        and old.meta_version == new.meta_version
        and old.boot_id == new.boot_id
        and old.address == new.address
    )


class BucketHashes:
    """The hashes of a table's buckets, updated with every change of the table.

    Args:
        hashes: one per bucket; by default those of an empty table.
    """

    __slots__ = ("_hashes", "_total")

    def __init__(self, hashes: Sequence[int] = (0,) * N_BUCKETS) -> None:
        self._hashes = list(hashes)
        self._total = reduce(xor, hashes)

    @classmethod
    def of(cls, records: Iterable[MemberRecord]) -> BucketHashes:
        """Return the hashes of a table with one record per node."""
        table = cls()
        for record in records:
            table.update(None, record)
        return table

    def copy(self) -> BucketHashes:
        return BucketHashes(self._hashes)

    @classmethod
    def decode(cls, data: bytes) -> BucketHashes:
        """Return the hashes encoded by :meth:`encode`."""
        return cls(_TABLE.unpack(data))

    def encode(self) -> bytes:
        """Return the hashes encoded in ``HASHES_BYTES`` bytes."""
        return _TABLE.pack(*self._hashes)

    def __eq__(self, other: object) -> bool:
        return self._hashes == other._hashes if isinstance(other, BucketHashes) else NotImplemented

    __hash__ = None  # type: ignore[assignment]

    def __repr__(self) -> str:
        return f"<BucketHashes of {sum(map(bool, self._hashes))} buckets in use>"

    def update(self, old: MemberRecord | None, new: MemberRecord | None) -> None:
        """Replace a record's hash; ``old`` is None for a new node, ``new`` for a forgotten one."""
        if old is not None and new is not None and _is_same(old, new):
            return
        for record in (old, new):
            if record is not None:
                change = record.table_hash()
                self._hashes[bucket_of(record.id)] ^= change
                self._total ^= change

    @property
    def summary(self) -> int:
        """The hash of the whole table, 32 bits."""
        return self._total & 0xFFFF_FFFF

    def differing(self, other: BucketHashes) -> int:
        """Return the mask of the buckets whose hashes differ; 0 if the tables are equal."""
        pairs = zip(self._hashes, other._hashes, strict=True)
        return sum(1 << bucket for bucket, (ours, theirs) in enumerate(pairs) if ours != theirs)
