"""Write to the cache: one node decides about the changes of a key, and informs all replicas.

The *replicas* of a key are the nodes that store it, which are the first nodes of its ranking (``peers.py``). The
*sender* is the node on which the application has asked for a change. A write has three steps::

    sender (`make`)  --changes, version-->  deciding node (`decide`)  --new entries-->  replicas (`keep`)

A *request* is a list of changes, such as puts or counts. Each entry has a *version*, which is roughly the time of its
write, and the higher version wins.

The rules of this file:

* All changes of a key are sent to its first replica, which applies them one after another. So counting and comparing
  are exact while the nodes agree on the ranking.
* If that node cannot be reached, the next replica decides. A change that may have been applied is repeated only if that
  is harmless; otherwise the caller is told that the outcome is unknown.
* The sender chooses the version, and not the deciding node. Suppose that a deciding node is paused, and later finds
  requests in its socket that their senders gave up long ago. With new versions, these would overwrite later writes.
* If the key already has a later version than a request, the deciding node asks the sender to *renew* the request with
  a new version. The sender only does that if it still waits for the result; see :meth:`Writer._write`.
* If a replica does not answer, another node stores the value in its place. It also records a *hint*, a note that the
  replica has missed this key, so that the replica gets the value later (``moving.py``).
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import AsyncGenerator, Callable, Generator, Iterable, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager
from weakref import WeakValueDictionary

import trio

from .contract import Change, Count, Entry, Extend, Outcome, Put, Replica, Request, Result, Version
from .peers import Peers, Progress, by_node, parcels
from .reading import Reader, keep_all
from .store import Store

__all__ = ["KeyLocks", "Writer"]

_ROUNDS = 10
"""How often a change is retried because of a concurrent write; even a single retry is rare."""
_PATIENCE = 4
"""The timeout for the deciding node, as a multiple of ``call_timeout``. That node makes up to three calls in turn."""
_NEVER_WRITTEN = Version(0, "")
"""A version below all real ones."""


class KeyLocks:
    """One lock per key, which exists only while it is in use."""

    def __init__(self) -> None:
        self._locks: WeakValueDictionary[str, trio.Lock] = WeakValueDictionary()

    def __len__(self) -> int:
        """Return the number of locks."""
        return len(self._locks)

    @asynccontextmanager
    async def hold(self, keys: Iterable[str]) -> AsyncGenerator[None]:
        """Hold the locks of keys, acquired in sorted order, which prevents deadlocks. A checkpoint."""
        async with AsyncExitStack() as stack:
            for key in sorted(set(keys)):
                await stack.enter_async_context(self._locks.setdefault(key, trio.Lock()))
            yield


class Writer:
    """Applies changes.

    Args:
        store: the local entries.
        peers: the nodes.
        reader: reads the current entries.
        miss: records that a node could not be sent the entries of keys.
        max_value_bytes: the maximum size of a value.
    """

    def __init__(
        self,
        store: Store,
        peers: Peers,
        reader: Reader,
        miss: Callable[[str, Iterable[str]], None],
        max_value_bytes: int,
    ) -> None:
        self._store = store
        self._peers = peers
        self._reader = reader
        self._miss = miss
        self._max_value_bytes = max_value_bytes
        self._locks = KeyLocks()
        self._counter = 0
        """The hybrid logical clock: the highest counter that this node has used or seen."""
        self._waiting: dict[Request, int] = {}
        """The requests whose results this node waits for, each with its number of changes."""

    def see(self, counter: int) -> None:
        """Record a version's counter, so that the next version of this node is higher."""
        self._counter = max(self._counter, counter)

    # --- on the sender

    def _reserve(self, count: int) -> Version:
        """Take consecutive versions from the clock, and return the first."""
        first = max(self._counter + 1, int(time.time() * 1e6))
        self.see(first + count)
        local = self._peers.node.membership.local
        return Version(first, f"{local.id}/{local.boot_id}")

    @contextmanager
    def request(self, count: int) -> Generator[Request]:
        """Begin a request for a number of changes, which can be renewed until the block ends."""
        request = Request(self._peers.node.id, self._reserve(count))
        self._waiting[request] = count
        try:
            yield request
        finally:
            del self._waiting[request]

    def renew(self, request: Request, above: int) -> Version | None:
        """Give a request a new version, above the counter ``above``; None if this node no longer waits for it."""
        if request not in self._waiting:
            return None
        self.see(above)
        return self._reserve(self._waiting[request])

    def begin_load(self, tombstone: Entry | None) -> Request:
        """Return the request that will store a value whose load, by ``get_or_load``, begins now.

        Such a value is as old as the start of its load, and is only written if its key has not changed since.
        ``tombstone`` is the key's current entry, which marks a deletion; None if there is none.
        """
        since = _NEVER_WRITTEN if tombstone is None else tombstone.version
        self.see(since.counter)
        return Request(self._peers.node.id, self._reserve(1), unchanged_since=since)

    async def make(self, changes: Sequence[Change], load: Request | None = None) -> list[Result]:
        """Send changes to the nodes that decide about them; return the result of each. A checkpoint.

        Args:
            changes: the changes.
            load: the result of :meth:`begin_load`, if the only change stores a loaded value.
        """
        results = [Result(Outcome.UNREACHABLE)] * len(changes)
        # By the index of each unfinished change: the nodes that remain to be tried, in order.
        deciding = {number: self._peers.deciding(change.key) for number, change in enumerate(changes)}
        while deciding:
            work = by_node({number: node_ids[:1] for number, node_ids in deciding.items()})
            for number, result in (await self._ask(work, changes, load)).items():
                results[number] = result
            undone = [number for number in deciding if results[number].outcome is Outcome.UNREACHABLE]
            deciding = {number: deciding[number][1:] for number in undone if deciding[number][1:]}
        return results

    async def _ask(
        self, work: Mapping[str, list[int]], changes: Sequence[Change], load: Request | None
    ) -> dict[int, Result]:
        """Send each node in ``work`` the changes with its indices, and return the results by index."""
        results: dict[int, Result] = {}

        async def decide(replica: Replica, numbers: list[int], progress: Progress) -> None:
            for parcel in parcels(numbers, lambda number: _size(changes[number])):
                for number in parcel:  # If the call fails or is cancelled, this outcome stays.
                    results[number] = Result(Outcome.UNKNOWN)
                decided = await self._send(replica, [changes[number] for number in parcel], load)
                results.update(zip(parcel, decided, strict=True))
                progress()

        timeout = _PATIENCE * self._peers.call_timeout
        _, failures = await self._peers.ask(work, decide, timeout=timeout)
        # UNREACHABLE makes `make` try the next node, and UNKNOWN is final. So a change that was sent but not answered
        # becomes UNREACHABLE if it cannot have been applied, or if applying it twice is harmless.
        for node_id, error in failures.items():
            never_ran = getattr(error, "never_ran", True)
            for number in work[node_id]:
                is_unanswered = results.get(number, Result(Outcome.UNREACHABLE)).outcome is Outcome.UNKNOWN
                if is_unanswered and (never_ran or changes[number].may_repeat):
                    results[number] = Result(Outcome.UNREACHABLE)
        return results

    async def _send(self, replica: Replica, changes: list[Change], load: Request | None) -> list[Result]:
        """Send changes to the node that decides. With ``replica.change``, that node chooses their versions itself."""
        is_draining = self._peers.node.id not in self._peers.ids
        if is_draining and load is None:
            # After `decide`, the deciding node may have to call `renew` here, and a draining node refuses all calls.
            return await replica.change(changes)
        if load is not None:
            return await replica.decide(changes, load)
        with self.request(len(changes)) as request:
            return await replica.decide(changes, request)

    # --- on the node that decides

    async def decide(self, changes: Sequence[Change], request: Request) -> list[Result]:
        """Apply changes one after another, and inform all replicas.

        A checkpoint; if cancelled, some changes may not be applied.
        """
        results = [Result(Outcome.UNKNOWN)] * len(changes)
        # On a side of a partition without a quorum, reject the changes that depend on the current value: the other side
        # may be changing the same number. Plain values are written on both sides, and the later write wins.
        has_quorum = self._peers.node.membership.writable
        async with self._locks.hold(change.key for change in changes):
            todo = dict(enumerate(changes))
            for number in [number for number, change in todo.items() if not (has_quorum or change.may_repeat)]:
                results[number] = Result(Outcome.HALTED)
                del todo[number]
            await self._write(todo, request, results)
        return results

    async def _write(self, todo: Mapping[int, Change], request: Request, results: list[Result]) -> None:
        """Apply changes whose keys are locked, and repeat those for which a replica has a later entry.

        ``todo`` has the changes by their index in ``results``, where their outcomes are stored. Each round has three
        steps:

        1. Read the current entries, and make sure that the request's version is above theirs.
        2. Apply the changes, and write the new entries to the replicas.
        3. The replicas report the keys of which they have later versions. Keep those changes for the next round, which
           applies them on top of these versions.
        """
        version = request.version
        since = request.unchanged_since  # Only set for a loaded value; see `begin_load`.
        # A plain put does not depend on the current entry, so it needs no read from the other replicas.
        to_read = {change.key for change in todo.values() if since is not None or not _is_plain_put(change)}
        for round_number in range(_ROUNDS):
            current = await self._current(todo.values(), to_read)
            latest = max((entry.version for entry in current.values()), default=_NEVER_WRITTEN)
            if since is not None and latest > since:  # The key has changed while its value was being loaded.
                _conclude(todo, Outcome.CHANGED, results)
                return
            # The key may already have a later version. If the sender has given up, the request must not overwrite that
            # version. If the sender still waits, its request was merely overtaken, or its clock is slow, so ask it for
            # a new version. The keys stay locked meanwhile, so the request cannot be overtaken again.
            if latest.counter >= version.counter:
                renewed = await self._ask_to_renew(request, latest.counter)
                if renewed is None:
                    # In round 0, nothing has been written yet. Later, some replicas may already have the changes.
                    _conclude(todo, Outcome.UNKNOWN if round_number else Outcome.UNREACHABLE, results)
                    return
                version = renewed
            written = self._apply(todo, version, current, results)
            overtaken = await self._tell(written) if written else set()
            todo = {number: change for number, change in todo.items() if change.key in overtaken}
            to_read = overtaken
            if not todo:
                return
        _conclude(todo, Outcome.UNKNOWN, results)

    async def _current(self, changes: Iterable[Change], to_read: set[str]) -> dict[str, Entry]:
        """Return the entries that changes will replace. Only the keys in ``to_read`` are read from all replicas."""
        current = await self._reader.read(to_read) if to_read else {}
        now = trio.current_time()
        for change in changes:
            if change.key not in to_read and (entry := self._store.peek(change.key, now)):
                current[change.key] = entry
        return current

    async def _ask_to_renew(self, request: Request, above: int) -> Version | None:
        """Return a later version for a request; None if its sender has abandoned it, or does not answer."""
        answers, _ = await self._peers.ask({request.node_id: None}, lambda sender, *_: sender.renew(request, above))
        return answers.get(request.node_id)

    def _apply(
        self, todo: Mapping[int, Change], first: Version, current: dict[str, Entry], results: list[Result]
    ) -> dict[str, Entry]:
        """Apply changes to the current entries, in order; return the entries to write."""
        written: dict[str, Entry] = {}
        for number, change in todo.items():
            entry = current.get(change.key)
            version = Version(first.counter + number, first.writer)
            applied = change.apply(None if entry is None or entry.value is None else entry, version)
            if applied.entry is not None and len(applied.entry.value or b"") > self._max_value_bytes:
                results[number] = Result(Outcome.TOO_LARGE)
                continue
            counted = applied.entry.value if applied.entry is not None and isinstance(change, Count) else None
            results[number] = Result(applied.outcome, int(counted or 0))
            if applied.entry is not None:
                current[change.key] = written[change.key] = applied.entry
        return written

    async def _tell(self, entries: Mapping[str, Entry]) -> set[str]:
        """Write entries to their replicas, and return the keys of which some replica has a later version."""
        peers = self._peers
        places = {key: peers.places(key) for key in entries}
        work = {node_id: {key: entries[key] for key in keys} for node_id, keys in by_node(places).items()}
        later_keys_by_node, failures = await peers.ask(work, keep_all)
        # Every node that has answered has a copy of the keys that it was sent.
        copies = Counter(key for node_id in later_keys_by_node for key in work[node_id])
        for node_id in failures:
            self._miss(node_id, work[node_id])
        missed = {key for node_id in failures for key in work[node_id]}
        await self._tell_others({key: entries[key] for key in missed}, places, copies)
        return set().union(*later_keys_by_node.values())

    async def _tell_others(
        self, entries: Mapping[str, Entry], places: Mapping[str, list[str]], copies: Counter[str]
    ) -> None:
        """Store entries that a replica has missed on spare nodes, until each key has enough copies.

        The spare nodes are this node, which has recorded the hint, and then the next nodes in the key's ranking.
        ``places`` has the replicas of each key, and ``copies`` counts its copies so far.
        """
        local_id = self._peers.node.id
        for turn in range(1 + self._peers.replicas):
            # In each turn, a key that still lacks copies goes to its next spare node. This node always takes a copy.
            work: dict[str, dict[str, Entry]] = {}
            for key, entry in entries.items():
                spare = [] if local_id in places[key] else [local_id]
                spare += [node_id for node_id in self._peers.ranked(key)[self._peers.replicas :] if node_id != local_id]
                if turn < len(spare) and (copies[key] < self._peers.replicas or spare[turn] == local_id):
                    work.setdefault(spare[turn], {})[key] = entry
            kept, _ = await self._peers.ask(work, keep_all)
            copies.update(key for node_id in kept for key in work[node_id])


def _conclude(numbers: Iterable[int], outcome: Outcome, results: list[Result]) -> None:
    """Give the changes with these indices the same outcome."""
    for number in numbers:
        results[number] = Result(outcome)


def _is_plain_put(change: Change) -> bool:
    """Return whether a change does not depend on the current entry."""
    return isinstance(change, Put) and change.may_repeat


def _size(change: Change) -> int:
    return len(change.key) + (len(change.value) if isinstance(change, Put | Extend) else 0)
