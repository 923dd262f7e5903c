"""The cache: one service object per node, for the local application, for clients, and for the other nodes.

Each key is stored on a few nodes, its *replicas*. :class:`Cache` checks the arguments of each operation, and leaves the
work to ``reading.py``, ``writing.py`` and ``moving.py``. The README lists what is guaranteed, and what is not.

Only :meth:`Cache.get_or_load` has rules of its own. It loads a missing value only once, however many callers request it
at the same time:

* Within a process, the first caller loads the value, and the other callers wait for its result or error. Such a load is
  a *flight*. If the first caller is cancelled, the next caller takes over.
* Between nodes, the first replica of the key lets one caller load at a time, which is that caller's *turn*. A turn
  lasts as long as a streaming call. When the caller is done, or dead, the next caller gets its turn, and finds the
  value.
* If the key is written or deleted during a load, the loaded value may be outdated. It is not stored, and callers that
  arrive after the change do not share it.
* Loading never depends on the cache. If no node can assign a turn, the caller loads without a turn.
"""

from __future__ import annotations

import math
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Hashable
from contextlib import AsyncExitStack, asynccontextmanager

import attrs
import trio

import rpcnet

from .contract import (
    SERVICE,
    Change,
    Count,
    Delete,
    Entry,
    Extend,
    Found,
    If,
    Outcome,
    Put,
    Request,
    Result,
    Touch,
    Version,
)
from .moving import HintBook, Mover
from .peers import PARCEL_BYTES, Peers
from .reading import Reader
from .store import Store, StoreStatistics
from .writing import KeyLocks, Writer

__all__ = ["MAX_KEY_BYTES", "Cache", "Flights"]


@attrs.define(eq=False)
class _Flight:
    """One load. If it is over with neither a value nor an error, its caller was cancelled."""

    over: trio.Event = attrs.field(factory=trio.Event)
    value: bytes | None = None
    error: Exception | None = None


class Flights:
    """The values that this process is loading."""

    def __init__(self) -> None:
        self._flights: dict[Hashable, _Flight] = {}

    async def join(self, key: Hashable, load: Callable[[], Awaitable[bytes]]) -> bytes:
        """Load a value, or wait for a caller that is already loading it. A checkpoint.

        Raises:
            Exception: any error from ``load``, for all callers that waited for it.
        """
        while (flight := self._flights.get(key)) is not None:
            await flight.over.wait()
            if flight.error is not None:
                raise flight.error
            if flight.value is not None:
                return flight.value
        flight = self._flights[key] = _Flight()
        try:
            flight.value = await load()
        except Exception as error:
            flight.error = error
            raise
        finally:
            del self._flights[key]
            flight.over.set()
        return flight.value


MAX_KEY_BYTES = 250
"""The maximum length of a key in UTF-8, as in memcached."""


@rpcnet.service(name=SERVICE)
class Cache:
    """One node's part of the cache, and the interface to all of it.

    Args:
        replicas: the number of nodes that store each key.
        max_bytes: the maximum memory for the entries of one node, as measured by Python.
        max_value_bytes: the maximum size of a value.
        call_timeout: seconds after which an operation continues without a silent node.
        tombstone_seconds: how long deletions are remembered; longer than a node may be away and return.
        settle_seconds: how long to wait after a change of the cluster for the next one, before entries are moved.
        unsettled_seconds: how long after a change a miss asks all nodes; longer than moving entries takes.
        hand_over_timeout: seconds that a node may take to move its entries before it leaves.
    """

    def __init__(
        self,
        *,
        replicas: int = 2,
        max_bytes: int = 64 << 20,
        max_value_bytes: int = 1 << 20,
        call_timeout: float = 2.0,
        tombstone_seconds: float = 600.0,
        settle_seconds: float = 0.2,
        unsettled_seconds: float = 60.0,
        hand_over_timeout: float = 10.0,
    ) -> None:
        if replicas < 1:
            raise rpcnet.ConfigError(f"replicas = {replicas}: must be 1 or more")
        if not 0 < max_value_bytes <= min(max_bytes // 2, 2 << 20):
            limit = "half of max_bytes, and 2 MiB"
            raise rpcnet.ConfigError(f"max_value_bytes = {max_value_bytes}: must be above 0, and at most {limit}")
        self.max_value_bytes = max_value_bytes
        """The maximum size of a value."""
        self._hand_over_timeout = hand_over_timeout
        self._store = Store(max_bytes=max_bytes, tombstone_seconds=tombstone_seconds)
        self._peers = Peers(self, replicas=replicas, call_timeout=call_timeout, unsettled_seconds=unsettled_seconds)
        self._reader = Reader(self._peers)
        self._mover = Mover(self._store, self._peers, HintBook(), settle_seconds)
        self._writer = Writer(self._store, self._peers, self._reader, self._mover.miss, max_value_bytes)
        self._flights = Flights()
        self._turns = KeyLocks()

    # --- running next to a node

    def attach(self, node: rpcnet.Node) -> None:
        """Set the node that serves this object; operations that need other nodes fail until then."""
        self._peers.attach(node)

    async def follow(self) -> None:
        """Move entries whenever nodes join, leave, or have missed a write. Runs until it is cancelled.

        Raises:
            Unavailable: no node is attached yet.
        """
        await self._mover.follow()

    async def hand_over(self) -> None:
        """Drain the node, and move all entries to the remaining nodes, within a time limit. A checkpoint."""
        with trio.move_on_after(self._hand_over_timeout):
            await self._peers.node.drain()
            self._peers.leave()
            await self._mover.hand_over()

    @asynccontextmanager
    async def running(self, node: rpcnet.Node) -> AsyncGenerator[None]:
        """Attach the node, move entries during the block, and hand over at its end, however it ends."""
        self.attach(node)
        ended_by: BaseException | None = None
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.follow)
            try:
                yield
            except BaseException as error:  # noqa: BLE001 - raised again below, without a group
                ended_by = error
            nursery.cancel_scope.shield = True  # a cancellation from outside must not skip the hand-over below
            nursery.cancel_scope.cancel()
        with trio.CancelScope(shield=True):
            await self.hand_over()
        if ended_by is not None:
            raise ended_by

    def held(self, key: str) -> Entry | None:
        """Return this node's own entry of a key, which may be a deletion, without counting this as a use."""
        return self._store.peek(key, trio.current_time())

    def statistics(self) -> StoreStatistics:
        """Return the counters of this node's part."""
        return self._store.statistics()

    # --- reading, on any node

    @rpcnet.rpc(idempotent=True)
    async def get(self, key: str) -> bytes | None:
        """Return the value of a key, or None if it does not exist or has expired."""
        found = await self.find([key])
        return found[key].value if key in found else None

    @rpcnet.rpc(idempotent=True)
    async def get_many(self, keys: list[str]) -> dict[str, bytes]:
        """Return the values of those keys that exist; each node is asked only once."""
        return {key: found.value for key, found in (await self.find(keys)).items()}

    @rpcnet.rpc(idempotent=True)
    async def find(self, keys: list[str]) -> dict[str, Found]:
        """Return the values of those keys that exist, each with the token for ``compare_and_set``."""
        for key in keys:
            _check_key(key)
        entries = await self._reader.read(keys)
        return {
            key: Found(entry.value, entry.version.token, entry.flags)
            for key, entry in entries.items()
            if entry.value is not None
        }

    async def get_or_load(self, key: str, load: Callable[[], Awaitable[bytes]], ttl: float | None = None) -> bytes:
        """Return the value of a key; if it does not exist, load and store it.

        If several callers request a key at the same time, on any nodes, one loads it and the others wait for the value.
        If loading fails on one node, each of the others tries for itself. If the key is written or deleted during the
        load, the loaded value is returned but not stored. A checkpoint.

        Args:
            key: the key.
            load: loads the value; may raise any exception.
            ttl: seconds for which the value is stored; None for no expiry.

        Raises:
            Exception: any error from ``load``, for all callers in this process that waited for it.
            InvalidArgument: an argument is invalid, or the loaded value is too large.
            Unavailable: the value was loaded, but no node has confirmed that it is stored.
        """
        _check_ttl(ttl)
        _check_key(key)
        entry = (await self._reader.read([key])).get(key)
        if entry is not None and entry.value is not None:
            return entry.value
        # The key's last deletion is part of the flight's name, so callers after a new deletion start a new load.
        last_deletion = None if entry is None else entry.version
        return await self._flights.join((key, last_deletion), lambda: self._load(key, load, ttl))

    async def _load(self, key: str, load: Callable[[], Awaitable[bytes]], ttl: float | None) -> bytes:
        """Wait for the turn, and then load and store a value, unless another caller has stored one meanwhile."""
        async with AsyncExitStack() as stack:
            found = await self._take_turn(key, stack)
            if found is not None:
                return found.value
            entry = (await self._reader.read([key])).get(key)  # it may have changed during the wait for the turn
            if entry is not None and entry.value is not None:
                return entry.value
            request = self._writer.begin_load(entry)
            put = Put(key, await load(), ttl)
            self._check_change(put)
            [result] = await self._writer.make([put], request)
            _check(result)
            return put.value

    async def _take_turn(self, key: str, stack: AsyncExitStack) -> Found | None:
        """Wait for the turn to load a key, which ends with the stack; return the value if it has been loaded."""
        for node_id in self._peers.deciding(key):
            try:
                return await anext(await stack.enter_async_context(self._peers.at(node_id).turn(key)))
            except rpcnet.RpcNetError:
                continue
        return None

    # --- writing, on any node

    @rpcnet.rpc(idempotent=True)
    async def set(self, key: str, value: bytes, ttl: float | None = None) -> None:
        """Write a value. When this returns, all replicas that answer have stored it.

        Args:
            key: 1 to 250 bytes in UTF-8.
            value: at most ``max_value_bytes``.
            ttl: seconds after which it expires; None for no expiry.

        Raises:
            InvalidArgument: an argument is invalid; nothing has changed.
            Unavailable: no node that could write it was reached in time.
        """
        await self.set_many({key: value}, ttl)

    @rpcnet.rpc(idempotent=True)
    async def set_many(self, values: dict[str, bytes], ttl: float | None = None) -> None:
        """Write several values; each node is called only once. If one fails, the others are still written."""
        _check_ttl(ttl)
        for result in await self.apply([Put(key, value, ttl) for key, value in values.items()]):
            _check(result)

    @rpcnet.rpc
    async def add(self, key: str, value: bytes, ttl: float | None = None) -> bool:
        """Write a value if the key does not exist; return whether it was written."""
        _check_ttl(ttl)
        return await self._apply(Put(key, value, ttl, when=If.ABSENT))

    @rpcnet.rpc
    async def compare_and_set(self, key: str, value: bytes, token: int, ttl: float | None = None) -> bool:
        """Write a value if it has not changed since it was read; return whether it was written.

        This is exact while the cluster does not change; while a node joins or leaves, another write may be lost.

        Args:
            key: the key.
            value: the value.
            token: the token of the value that was read, from :meth:`find`.
            ttl: seconds after which it expires; None for no expiry.

        Raises:
            Unavailable: the node that decides was lost, or is on a side of a partition that may not decide.
        """
        _check_ttl(ttl)
        return await self._apply(Put(key, value, ttl, token=token))

    @rpcnet.rpc
    async def incr(self, key: str, by: int = 1, start: int = 0, ttl: float | None = None) -> int:
        """Increase a number, or decrease it if ``by`` is negative, and return the result. It never falls below 0.

        This is exact while the cluster does not change, as with :meth:`compare_and_set`.

        Args:
            key: the key; its value is a number in decimal digits.
            by: the amount.
            start: the initial number if the key does not exist.
            ttl: seconds after which a new number expires; None for no expiry.

        Raises:
            FailedPrecondition: the value is not a number.
            Unavailable: as with :meth:`compare_and_set`; the number may have changed.
        """
        _check_ttl(ttl)
        [result] = await self.apply([Count(key, by, start, ttl)])
        _check(result)
        return result.number

    @rpcnet.rpc(idempotent=True)
    async def touch(self, key: str, ttl: float | None = None) -> bool:
        """Change the lifetime of a value; return whether the key exists."""
        _check_ttl(ttl)
        return await self._apply(Touch(key, ttl))

    @rpcnet.rpc(idempotent=True)
    async def delete(self, key: str) -> bool:
        """Delete a key; return whether it existed."""
        return await self._apply(Delete(key))

    @rpcnet.rpc(idempotent=True)
    async def clear(self) -> None:
        """Delete everything on all reachable nodes."""
        await self._peers.ask(dict.fromkeys(self._peers.usable()), lambda replica, *_: replica.forget())

    @rpcnet.rpc
    async def apply(self, changes: list[Change]) -> list[Result]:
        """Apply changes of any kind, and return the result of each. Changes of the same key are applied in order.

        Raises:
            InvalidArgument: a change is invalid; nothing has changed.
        """
        for change in changes:
            self._check_change(change)
        return await self._writer.make(changes)

    async def _apply(self, change: Change) -> bool:
        """Apply one change, and return whether its condition held. Raise if it has failed."""
        [result] = await self.apply([change])
        _check(result)
        return result.outcome is Outcome.DONE

    def _check_change(self, change: Change) -> None:
        _check_key(change.key)
        if isinstance(change, Put | Extend):
            _check_type(f"the value of {change.key!r}", change.value, bytes)
            if len(change.value) > self.max_value_bytes:
                size = len(change.value)
                limit = self.max_value_bytes
                raise rpcnet.InvalidArgument(
                    f"the value of {change.key!r} has {size} bytes: max_value_bytes is {limit}"
                )
        if isinstance(change, Put) and change.token is not None:
            _check_type("token", change.token, int)
        if isinstance(change, Count):
            _check_type("by", change.by, int)
            _check_type("start", change.start or 0, int)
        if isinstance(change, Put | Count | Touch) and change.seconds is not None:
            _check_type("seconds", change.seconds, int, float)
            if not 0 <= change.seconds < math.inf:
                raise rpcnet.InvalidArgument(f"seconds = {change.seconds}: must be 0 or more and finite, or None")

    # --- calls between nodes: see Replica

    @rpcnet.rpc(idempotent=True)
    async def fetch(self, keys: list[str]) -> list[Entry | None]:
        """Return the local entries of keys, including deletions. The list ends early if it would be too large."""
        now = trio.current_time()
        entries = list[Entry | None]()
        total = 0
        for key in keys:
            entry = self._store.get(key, now)
            total += len(entry.value or b"") if entry is not None else 0
            if entries and total > PARCEL_BYTES:
                break
            entries.append(entry)
        return entries

    @rpcnet.rpc(idempotent=True)
    async def keep(self, entries: dict[str, Entry]) -> dict[str, Version]:
        """Store entries. For each key of which this node already has a later version, return that version."""
        now = trio.current_time()
        later = {key: self._store.put(key, entry, now) for key, entry in entries.items()}
        self._writer.see(max((entry.version.counter for entry in entries.values()), default=0))  # advances the clock
        self._mover.took(entries)  # passes on the entries of which this node is not a replica
        return {key: version for key, version in later.items() if version is not None}

    @rpcnet.rpc(idempotent=True)
    async def lacks(self, versions: dict[str, Version]) -> list[str]:
        """Return the keys for which neither this version nor a later one exists here."""
        now = trio.current_time()
        having = {key: self._store.peek(key, now) for key in versions}
        return [key for key, entry in having.items() if entry is None or entry.version < versions[key]]

    @rpcnet.rpc
    async def decide(self, changes: list[Change], request: Request) -> list[Result]:
        """Decide about changes, one after another, and write the results to all replicas."""
        return await self._writer.decide(changes, request)

    @rpcnet.rpc(idempotent=True)
    async def renew(self, request: Request, above: int) -> Version | None:
        """Give a request of this node a new version, above the counter ``above``; None if the node has given it up."""
        return self._writer.renew(request, above)

    @rpcnet.rpc
    async def change(self, changes: list[Change]) -> list[Result]:
        """Decide about changes as if they were requested here and now. Caches up to rpcnet 0.8 lack ``decide``."""
        with self._writer.request(len(changes)) as request:
            return await self._writer.decide(changes, request)

    @rpcnet.rpc(idempotent=True)
    async def forget(self) -> None:
        """Delete all local entries."""
        self._writer.see(self._store.clear(trio.current_time()))

    @rpcnet.rpc
    async def turn(self, key: str) -> AsyncIterator[Found | None]:
        """Wait for the turn to load a key. The first item is its value, or None if the caller has to load it."""
        async with self._turns.hold([key]):
            found = (await self.find([key])).get(key)
            yield found
            if found is None:
                await trio.sleep_forever()  # until the caller is done, or dead


def _check_type(name: str, value: object, *types: type) -> None:
    """Reject a value of the wrong type. Direct calls on the object bypass the codec, which would reject it."""
    if not isinstance(value, types):
        wanted = " or ".join(type_.__name__ for type_ in types)
        hint = "; encode it first" if isinstance(value, str) and bytes in types else ""
        raise rpcnet.InvalidArgument(f"{name} is {type(value).__name__}, not {wanted}{hint}")


def _check_key(key: str) -> None:
    _check_type("key", key, str)
    if not 0 < len(key.encode()) <= MAX_KEY_BYTES:
        raise rpcnet.InvalidArgument(f"key = {key[:80]!r}: must have 1 to {MAX_KEY_BYTES} bytes in UTF-8")


def _check_ttl(ttl: float | None) -> None:
    if ttl is None:
        return
    _check_type("ttl", ttl, int, float)
    if not 0 < ttl < math.inf:
        raise rpcnet.InvalidArgument(f"ttl = {ttl}: must be above 0 and finite, or None")


def _check(result: Result) -> None:
    """Raise the error for a change that has failed. An unmet condition, such as an absent key, is not an error."""
    match result.outcome:
        case Outcome.TOO_LARGE:
            raise rpcnet.InvalidArgument("the value is larger than max_value_bytes")
        case Outcome.NOT_A_NUMBER:
            raise rpcnet.FailedPrecondition("the value is no number of 64 bits in decimal digits")
        case Outcome.HALTED:
            raise rpcnet.Unavailable("this side of a partition may not decide that", never_ran=True)
        case Outcome.UNREACHABLE:
            raise rpcnet.Unavailable("nobody who could write it was reached in time")
        case Outcome.UNKNOWN:
            raise rpcnet.Unavailable("the node that decides was lost meanwhile; the change may have been made")
