"""The snapshot file: what a node remembers of its cluster and itself, in order to rejoin after a restart.

The file lists some peers, so that the node needs no configured addresses (seeds) to find them. It also has two counters
by which other nodes order the news about this node. The *boot id* numbers the starts of the node, and the *incarnation*
numbers the versions of its membership record within one start.

The rules of this file:

* A file is one CBOR map with three entries: the file type with its version, a checksum, and the content, which is
  another CBOR map. Older versions of rpcnet ignore additions to the content.
* Problems with the file are never errors. If it is missing, damaged, unreadable or another node's, the node logs one
  line and starts without it. A file that cannot be written is also only logged.
* A file is overwritten only if it is clearly this node's own, even if damaged. Any other file may belong to another
  node or be something else entirely, and a wrong setting must not destroy data.
* A new boot id is above the last boot id in the file. So the news of a new start wins even if the clock has gone back.
"""

from __future__ import annotations

import hashlib
import logging
from typing import Any, NoReturn

import cbor2
import msgspec
import trio

from rpcnet._core.codec.cbor import CBOR_ERRORS, reader, reason
from rpcnet._core.membership.members import MAX_BOOT_ID, MAX_INCARNATION, MAX_NAME_CHARS, is_address
from rpcnet._net.ports import Environment
from rpcnet._util.late_regex import compile_later

log = logging.getLogger("rpcnet.membership")

MAX_PEERS = 256
"""The limit of peers in a file. One peer that still runs is enough to rejoin."""

_VERSION = 1
_WHAT = "rpcnet snapshot"
_HEAD = b"\xa3" + cbor2.dumps(_WHAT)
"""How every snapshot file begins: a CBOR map of three entries, and its first key."""
_CHECKSUM_BYTES = 16
_READ_TIMEOUT = 10.0
_ID_RULE = compile_later(r"[0-9a-f]{32}")
_read = reader(max_depth=8, other_keys=False)


class KnownPeer(msgspec.Struct, frozen=True):
    """Another node, as it was last known."""

    id: str
    """32 hexadecimal digits."""
    name: str
    address: str
    """The ``"host:port"`` that it advertised."""


class Snapshot(msgspec.Struct, frozen=True):
    """What a node remembers."""

    boot_id: int
    """The node's highest boot id."""
    incarnation: int
    """The highest incarnation in that boot."""
    peers: tuple[KnownPeer, ...] = ()
    """The known peers, the most useful ones first; at most ``MAX_PEERS``."""


class _DamagedError(ValueError):
    """This node cannot use the file; the message says why."""


class _ForeignError(_DamagedError):
    """The file does not belong to this node."""


def next_boot_id(last: Snapshot | None, wall_clock: float) -> int:
    """Return the boot id of a new start: milliseconds since 1970, but above all previous ones.

    Args:
        last: the node's last snapshot; None if there is none.
        wall_clock: seconds since 1970.
    """
    now = max(0, int(wall_clock * 1000))
    return now if last is None else max(last.boot_id + 1, now)


def encode_snapshot(snapshot: Snapshot, cluster: str, name: str) -> bytes:
    """Return the content of a node's file.

    Args:
        snapshot: the snapshot; peers beyond ``MAX_PEERS`` are left out.
        cluster: the cluster's name.
        name: the node's name.
    """
    content = cbor2.dumps(
        {
            "cluster": cluster,
            "name": name,
            "boot_id": snapshot.boot_id,
            "incarnation": snapshot.incarnation,
            "peers": [[peer.id, peer.name, peer.address] for peer in snapshot.peers[:MAX_PEERS]],
        }
    )
    return cbor2.dumps({_WHAT: _VERSION, "checksum": _checksum(content), "content": content})


def decode_snapshot(data: bytes, cluster: str, name: str) -> Snapshot:
    """Return the snapshot in a node's file.

    Raises:
        ValueError: the file is damaged, of another version, or another node's; the message says which.
    """
    if data and not data.startswith(_HEAD[: len(data)]):  # A file that is cut off within the head is only damaged.
        raise _ForeignError("is not a snapshot of a node")
    file = _map(data)
    if file.get(_WHAT) != _VERSION:
        raise _ForeignError(f"has version {file.get(_WHAT)!r}, and only version {_VERSION} is known")
    content = file.get("content")
    if not isinstance(content, bytes) or file.get("checksum") != _checksum(content):
        raise _DamagedError("is damaged: the checksum is wrong")
    fields = _map(content)
    if (fields.get("cluster"), fields.get("name")) != (cluster, name):
        raise _ForeignError(f"is of node {fields.get('name')!r} of cluster {fields.get('cluster')!r}")
    return Snapshot(
        boot_id=_number(fields, "boot_id", MAX_BOOT_ID - 1),  # The next start must be able to add 1.
        incarnation=_number(fields, "incarnation", MAX_INCARNATION),
        peers=_peers(fields.get("peers")),
    )


class SnapshotFile:
    """The snapshot file of one node; problems with it are logged, not raised.

    Args:
        path: the path of the file.
        name: the node's name.
    """

    def __init__(self, path: str, environment: Environment, cluster: str, name: str) -> None:
        self._path = path
        self._environment = environment
        self._cluster = cluster
        self._name = name
        self._is_ours = True
        """Whether the file may be overwritten."""
        self._is_failing = False
        """Whether the last attempt to write has failed, so that the next failure is not logged."""
        self.last: Snapshot | None = None
        """The content of the file, as last read or written by this object."""

    async def load(self) -> Snapshot | None:
        """Read the file; return None and log one line if it has nothing for this node. A checkpoint."""
        try:
            with trio.fail_after(_READ_TIMEOUT):
                data = await self._environment.read_file(self._path)
        except trio.TooSlowError:
            self._disown(f"could not be read within {_READ_TIMEOUT:g} s")
            return None
        except OSError as error:
            self._disown(f"cannot be read: {error.strerror or error}")
            return None
        if data is None:
            log.info("snapshot file %s: does not exist yet", self._path)
            return None
        try:
            self.last = decode_snapshot(data, self._cluster, self._name)
        except _ForeignError as error:
            self._disown(str(error))
        except ValueError as error:
            # The file is this node's own, but damaged. So the next `save` may replace it.
            log.warning("snapshot file %s %s; %s starts without it", self._path, error, self._name)
        return self.last

    async def save(self, snapshot: Snapshot) -> bool:
        """Write the snapshot if it differs from the file. A checkpoint if it writes.

        Cancelling leaves either the old or the new file. Only one task at a time may call this. Of several failures in
        a row, only the first is logged.

        Returns:
            False if writing has failed and should be tried again; True if there is nothing left to do.
        """
        if not self._is_ours or snapshot == self.last:
            return True
        try:
            await self._environment.write_file(self._path, encode_snapshot(snapshot, self._cluster, self._name))
        except OSError as error:
            if not self._is_failing:
                log.warning("snapshot file %s cannot be written: %s", self._path, error.strerror or error)
            self._is_failing = True
            return False
        self.last = snapshot
        self._is_failing = False
        return True

    def _disown(self, why: str) -> None:
        """Never write the file, because it may not be this node's."""
        self._is_ours = False
        log.warning("snapshot file %s %s; it is not changed, and %s saves no snapshots", self._path, why, self._name)


def _checksum(content: bytes) -> bytes:
    return hashlib.blake2b(content, digest_size=_CHECKSUM_BYTES, person=b"rpcnet snapshot").digest()


def _map(data: bytes) -> dict[str, Any]:
    """Decode a CBOR map, or raise ``_DamagedError``."""
    try:
        decoded = _read(data)
    except CBOR_ERRORS as error:
        raise _DamagedError(f"is damaged: {reason(error)}") from None
    return decoded if isinstance(decoded, dict) else _refuse("it has no map")


def _number(fields: dict[str, Any], key: str, most: int) -> int:
    """Return the integer under a key, which must be between 0 and ``most``, or raise ``_DamagedError``."""
    value = fields.get(key)
    return value if type(value) is int and 0 <= value <= most else _refuse(f"{key} is out of range")


def _peers(listed: object) -> tuple[KnownPeer, ...]:
    if not isinstance(listed, list) or len(listed) > MAX_PEERS:
        _refuse(f"the list of peers is missing or longer than {MAX_PEERS}")
    return tuple(_peer(fields) for fields in listed)


def _peer(fields: object) -> KnownPeer:
    match fields:
        case [str() as node_id, str() as name, str() as address, *_] if (
            _ID_RULE.fullmatch(node_id) and 1 <= len(name) <= MAX_NAME_CHARS and is_address(address)
        ):
            return KnownPeer(node_id, name, address)
        case _:
            return _refuse("the entry of a peer is malformed")


def _refuse(what: str) -> NoReturn:
    raise _DamagedError(f"is damaged: {what}")
