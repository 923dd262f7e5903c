"""The data and the changes of a key, and the service that the nodes of a cache offer each other. No I/O.

Each key is stored on several nodes, its *replicas*. The rules of this file:

* Every write has a version: the time of a hybrid logical clock, and the writer to break ties. That clock follows the
  wall clock, but always stays above every version that the node has seen. The higher version always wins, so all nodes
  end up with the same entry, in whatever order they received the writes.
* A deletion is an entry without a value (a tombstone), and has a version like any other entry. It is written even if
  the key seems absent, because an unreachable node may hold it.
* Lifetimes are sent as durations, because nodes do not share a clock.
* A *change* describes a write as data, such as :class:`Put` or :class:`Count`. It is sent to the one node that
  *decides* about its key, which means that this node applies it and informs the others; see ``writing.py``.
* A change that depends on the current value, such as counting or comparing, must not be applied twice. All other
  changes may be repeated if their outcome is unknown.
* Numbers follow memcached: decimal digits, 64 bits; counting up wraps around and counting down stops at 0.
"""

from __future__ import annotations

import enum
import hashlib
from collections.abc import AsyncIterator, Iterable
from typing import Protocol, TypeAlias

import attrs

import rpcnet

__all__ = [
    "SERVICE",
    "Applied",
    "Change",
    "Count",
    "Delete",
    "Entry",
    "Extend",
    "Found",
    "If",
    "Outcome",
    "Put",
    "Replica",
    "Request",
    "Result",
    "Touch",
    "Version",
    "newest",
]


@attrs.frozen(order=True, weakref_slot=False)
class Version:
    """Determines which of two writes is the later one."""

    counter: int
    """The writer's clock in microseconds since 1970, raised above every counter that it had seen."""
    writer: str
    """The writer, which decides between concurrent writes."""

    @property
    def token(self) -> int:
        """A 64-bit number that identifies this version, for compare-and-set."""
        digest = hashlib.blake2b(f"{self.counter}/{self.writer}".encode(), digest_size=8).digest()
        return int.from_bytes(digest, "big")


@attrs.frozen
class Entry:
    """The data of one key, as sent between nodes."""

    version: Version
    value: bytes | None
    """The value; None if it was deleted or has expired."""
    seconds_left: float | None = None
    """Seconds until it expires; None for never. For a deletion: how long it is remembered; None for the default."""
    flags: int = 0
    """A number that memcached clients store with a value, to identify its type."""


@attrs.frozen
class Found:
    """A value as returned to a reader."""

    value: bytes
    token: int
    """Identifies this write of the value, for ``compare_and_set``."""
    flags: int = 0
    """The number that the writer stored with the value."""


def newest(entries: Iterable[Entry | None]) -> Entry | None:
    """Return the entry with the highest version; None if there is none."""
    return max((entry for entry in entries if entry is not None), key=lambda entry: entry.version, default=None)


_NUMBERS = 1 << 64
_MOST_DIGITS = 20
"""Counters stay below ``_NUMBERS``, and so have at most this many digits."""


class Outcome(enum.Enum):
    """The outcome of a change."""

    DONE = "done"
    """It was applied."""
    ABSENT = "absent"
    """The key does not exist. Nothing was written, except that a ``Delete`` still writes its tombstone."""
    PRESENT = "present"
    """Not applied: the key exists."""
    CHANGED = "changed"
    """Not applied: the value has been overwritten since it was read."""
    NOT_A_NUMBER = "not a number"
    """Not applied: the value is not a number."""
    TOO_LARGE = "too large"
    """Not applied: the value would exceed the size limit."""
    HALTED = "halted"
    """Not applied: the network is partitioned, and the other side may be changing the same value."""
    UNREACHABLE = "unreachable"
    """Not applied: no node that could decide about it was reached in time."""
    UNKNOWN = "unknown"
    """Unknown: the node that decides was lost, and may have applied it."""


class If(enum.Enum):
    """The condition for writing a value."""

    ANY = "any"
    """No condition."""
    ABSENT = "absent"
    """The key does not exist."""
    PRESENT = "present"
    """The key exists."""


@attrs.frozen
class Result:
    """The result of a change, as returned to the caller."""

    outcome: Outcome
    number: int = 0
    """The new number, if the change was a count."""


@attrs.frozen
class Request:
    """Identifies a list of changes: which node has sent them, and with which version."""

    node_id: str
    """The node that waits for the results."""
    version: Version
    """The version of the first change. Each further change has the next counter."""
    unchanged_since: Version | None = None
    """If this is set, the change is only applied if the key has no later version than this one.

    ``Cache.get_or_load`` passes the version that the key had before the value was loaded, for example from a database.
    If the key was written or deleted during the load, the loaded value may be stale, and must not be stored.
    """


@attrs.frozen
class Applied:
    """The effect of a change on an entry."""

    outcome: Outcome
    entry: Entry | None = None
    """The new entry; None if nothing changed."""


@attrs.frozen
class Put:
    """Write a value."""

    key: str
    value: bytes
    seconds: float | None = None
    """The lifetime in seconds; None for no expiry."""
    flags: int = 0
    """The number that memcached clients store with it."""
    when: If = If.ANY
    """The condition for writing it."""
    token: int | None = None
    """Write only if the value still has this token; None to write in any case."""

    @property
    def may_repeat(self) -> bool:
        """Whether applying it twice is harmless."""
        return self.when is If.ANY and self.token is None

    def apply(self, live: Entry | None, version: Version) -> Applied:
        """Return the effect on the current entry, ``live``, which is None if the key has no value."""
        if self.when is If.ABSENT and live is not None:
            return Applied(Outcome.PRESENT)
        if live is None and (self.when is If.PRESENT or self.token is not None):
            return Applied(Outcome.ABSENT)
        if live is not None and self.token not in (None, live.version.token):
            return Applied(Outcome.CHANGED)
        return Applied(Outcome.DONE, Entry(version, self.value, self.seconds, self.flags))


@attrs.frozen
class Extend:
    """Append to a value, or prepend. Lifetime and flags stay."""

    key: str
    value: bytes
    """The bytes to add."""
    in_front: bool = False
    """Whether to prepend them."""

    @property
    def may_repeat(self) -> bool:
        """Whether applying it twice is harmless."""
        return False

    def apply(self, live: Entry | None, version: Version) -> Applied:
        """Return the effect on the current entry, ``live``, which is None if the key has no value."""
        if live is None or live.value is None:
            return Applied(Outcome.ABSENT)
        value = self.value + live.value if self.in_front else live.value + self.value
        return Applied(Outcome.DONE, attrs.evolve(live, version=version, value=value))


@attrs.frozen
class Count:
    """Increase or decrease a number. Lifetime and flags stay."""

    key: str
    by: int
    """The amount; negative to count down."""
    start: int | None = None
    """The initial number if the key does not exist; None to reject the change then."""
    seconds: float | None = None
    """The lifetime of a new number in seconds; None for no expiry."""

    @property
    def may_repeat(self) -> bool:
        """Whether applying it twice is harmless."""
        return False

    def apply(self, live: Entry | None, version: Version) -> Applied:
        """Return the effect on the current entry, ``live``, which is None if the key has no value."""
        if live is None or live.value is None:
            if self.start is None:
                return Applied(Outcome.ABSENT)
            live = Entry(version, str(self.start).encode(), self.seconds)
        digits = live.value or b""
        if not digits.isdigit() or len(digits) > _MOST_DIGITS or int(digits) >= _NUMBERS:
            return Applied(Outcome.NOT_A_NUMBER)
        number = max(int(digits) + self.by, 0) % _NUMBERS
        return Applied(Outcome.DONE, attrs.evolve(live, version=version, value=str(number).encode()))


@attrs.frozen
class Touch:
    """Change the lifetime of a value."""

    key: str
    seconds: float | None = None
    """The new lifetime in seconds; None for no expiry."""

    @property
    def may_repeat(self) -> bool:
        """Whether applying it twice is harmless."""
        return True

    def apply(self, live: Entry | None, version: Version) -> Applied:
        """Return the effect on the current entry, ``live``, which is None if the key has no value."""
        if live is None:
            return Applied(Outcome.ABSENT)
        # The version must grow, so that the replicas accept the entry, but it only grows by 1. Suppose that one side of
        # a partition overwrites the key at 12:00, and the other side touches the old value at 12:01. If the touch had
        # the version of 12:01, the old value would replace the new one when the partition heals.
        version = Version(live.version.counter + 1, version.writer)
        return Applied(Outcome.DONE, attrs.evolve(live, version=version, seconds_left=self.seconds))


@attrs.frozen
class Delete:
    """Delete a key."""

    key: str

    @property
    def may_repeat(self) -> bool:
        """Whether applying it twice is harmless."""
        return True

    def apply(self, live: Entry | None, version: Version) -> Applied:
        """Return the effect on the current entry, ``live``, which is None if the key has no value."""
        return Applied(Outcome.ABSENT if live is None else Outcome.DONE, Entry(version, None))


Change: TypeAlias = Put | Extend | Count | Touch | Delete
"""All changes of a key."""


SERVICE = "p2p_cache"
"""The name under which nodes advertise the cache."""


@rpcnet.service(name=SERVICE)
class Replica(Protocol):
    """One node's part of the cache."""

    @rpcnet.rpc(idempotent=True)
    async def fetch(self, keys: list[str]) -> list[Entry | None]:
        """Return the local entries of keys, including deletions. The list ends early if it would be too large."""
        ...

    @rpcnet.rpc(idempotent=True)
    async def keep(self, entries: dict[str, Entry]) -> dict[str, Version]:
        """Store entries. For each key of which this node already has a later version, return that version."""
        ...

    @rpcnet.rpc(idempotent=True)
    async def lacks(self, versions: dict[str, Version]) -> list[str]:
        """Return the keys for which neither this version nor a later one exists here."""
        ...

    @rpcnet.rpc
    async def decide(self, changes: list[Change], request: Request) -> list[Result]:
        """Decide about changes, one after another, and write the results to all replicas."""
        ...

    @rpcnet.rpc(idempotent=True)
    async def renew(self, request: Request, above: int) -> Version | None:
        """Return a new version for one of this node's own requests. Its counter is higher than ``above``.

        The deciding node calls this on the request's sender if the key already has a later version than the request.
        The result is None if the sender no longer waits for the request, which must then not be applied.
        """
        ...

    @rpcnet.rpc
    async def change(self, changes: list[Change]) -> list[Result]:
        """Like ``decide``, but this node chooses the versions. Caches up to rpcnet 0.8 have only this method."""
        ...

    @rpcnet.rpc(idempotent=True)
    async def forget(self) -> None:
        """Delete all local entries."""
        ...

    @rpcnet.rpc
    async def turn(self, key: str) -> AsyncIterator[Found | None]:
        """Take the lock for loading a missing key, and yield one item: the key's value, or None if it is still missing.

        A caller that gets None loads and stores the value, and keeps the stream open meanwhile. The next caller then
        gets the lock and finds the value, so the value is loaded only once. The method is a stream because the lock is
        held until the call ends. So a caller that dies releases the lock too.
        """
        ...
