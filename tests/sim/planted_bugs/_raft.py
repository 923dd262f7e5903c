"""Raft (Ongaro and Ousterhout, 2014), which replicates one register. The sections are those of the extended paper.

Every host has a replica and a client. The invariants are the safety properties of figure 3, and linearizability.
"""

from __future__ import annotations

import enum
import logging
import random
import uuid
from contextlib import suppress

import attrs
import trio
from _hosts import HOSTS, MAJORITY, FakeLog, open_replica, register_model

import rpcnet
from rpcnet.testing import FaultSchedule, History, SimulatedCluster

SECONDS = 10
SYMPTOM = "two leaders|the committed entry|applies entry|not linearizable"
HEARTBEAT_INTERVAL = 0.15
ELECTION_TIMEOUT = (0.3, 0.6)
TIMEOUT = 0.5
MAX_BATCH = 3
"""The number of entries in one request."""

logger = logging.getLogger("raft")


class Bug(enum.Enum):
    FORGOTTEN_VOTE = "a restart forgets the vote"
    UNSYNCED_ENTRIES = "a follower acknowledges entries before they are synced"
    LONGEST_LOG_WINS = "a voter compares the lengths of logs, but not their terms"
    OLD_TERM_COMMIT = "a leader commits an entry of an earlier term by counting replicas (figure 8)"
    EAGER_TRUNCATION = "a follower truncates its log without a conflict"
    LOCAL_READ = "a leader answers reads without asking a majority"


@attrs.frozen
class Entry:
    term: int
    id: str
    """Identifies the request. A write stores its id in the register."""
    is_write: bool


@attrs.frozen
class Reply:
    term: int
    agrees: bool
    next_index: int = 0
    """The index at which the leader should continue. Indexes begin at 0."""


@attrs.define
class Safety:
    """What the replicas have done. Only the invariants read this."""

    leaders: dict[int, str] = attrs.Factory(dict)
    committed: list[tuple[Entry, int]] = attrs.Factory(list)
    """Each entry, with the term in which it was committed."""

    def note_leader(self, name: str, term: int, entries: list[Entry]) -> None:
        first = self.leaders.setdefault(term, name)
        assert first == name, f"two leaders in term {term}: {first} and {name}"
        for index, (entry, committed_in) in enumerate(self.committed):
            assert committed_in >= term or entry in entries[index : index + 1], (
                f"{name} leads term {term}, but lacks the committed entry {entry.id} of term {entry.term}"
            )

    def note_replaced(self, name: str, first_index: int, old: list[Entry], new: list[Entry]) -> None:
        for entry, (committed, _) in zip(old, self.committed[first_index:], strict=False):
            assert entry != committed or entry in new, f"{name} deletes the committed entry {entry.id}"

    def note_applied(self, name: str, term: int, index: int, entry: Entry) -> None:
        if index == len(self.committed):
            self.committed.append((entry, term))
        first, _ = self.committed[index]
        assert entry == first, f"{name} applies entry {entry.id} at index {index}, where {first.id} was committed"


@rpcnet.service
class Replica:
    def __init__(self, name: str, log: FakeLog, safety: Safety, bug: Bug | None) -> None:
        self._name = name
        self._peers = [host for host in HOSTS if host != name]
        self._log = log
        self._safety = safety
        self._bug = bug
        # The persistent state of figure 2. It must be synced before any request or reply that depends on it.
        self._term = 0
        self._vote: str | None = None
        self._entries: list[Entry] = []
        for record in log.open():
            self._replay(record)
        if bug is Bug.FORGOTTEN_VOTE:
            self._vote = None
        # The volatile state.
        self.leader: str | None = None
        self._supporters: set[str] = set()
        self._n_matching: dict[str, int] = {}
        """For a leader, how many of its entries each follower is known to have."""
        self._results: list[tuple[Entry, str | None]] = []
        """Each applied entry, with the value of the register after it."""
        self._changed = trio.Event()
        self._postpone_election()

    # --- state

    def _store(self, *record: object) -> None:
        self._log.append(record)
        self._replay(record)

    def _replay(self, record: tuple) -> None:
        match record:
            case ("term", term, vote):
                self._term = term
                self._vote = vote
            case ("entries", index, entries):
                self._entries[index:] = entries

    def _term_before(self, index: int) -> int:
        return self._entries[index - 1].term if index else 0

    def _notice(self, term: int) -> None:
        """Become a follower if another replica has a later term (section 5.1)."""
        if term > self._term:
            self._store("term", term, None)
            self.leader = None

    def _leads(self, term: int) -> bool:
        return self.leader == self._name and self._term == term

    def _wake(self) -> None:
        self._changed.set()
        self._changed = trio.Event()

    async def _reply(self, agrees: bool, next_index: int = 0) -> Reply:
        reply = Reply(self._term, agrees, next_index)
        await self._log.sync()
        return reply

    # --- elections (section 5.2)

    def _postpone_election(self) -> None:
        self._election_at = trio.current_time() + random.uniform(*ELECTION_TIMEOUT)

    async def run(self, node: rpcnet.Node) -> None:
        async with trio.open_nursery() as nursery:
            while True:
                await trio.sleep_until(self._election_at)
                if trio.current_time() < self._election_at:
                    continue
                self._postpone_election()
                if self.leader == self._name:
                    continue
                self._store("term", self._term + 1, self._name)
                self.leader = None
                self._supporters = {self._name}
                for peer in self._peers:
                    nursery.start_soon(self._ask_for_vote, node, nursery, peer, self._term)

    async def _ask_for_vote(self, node: rpcnet.Node, nursery: trio.Nursery, peer: str, term: int) -> None:
        length = len(self._entries)
        last_term = self._term_before(length)
        await self._log.sync()
        try:
            reply = await node.stub(Replica, node=peer, timeout=TIMEOUT).vote(term, self._name, last_term, length)
        except rpcnet.RpcNetError:
            return
        self._notice(reply.term)
        if not reply.agrees or self._term != term:
            return
        self._supporters.add(peer)
        if len(self._supporters) == MAJORITY:
            logger.info("leads term %d", term)
            self._safety.note_leader(self._name, term, self._entries)
            self.leader = self._name
            self._n_matching = dict.fromkeys(self._peers, 0)
            for follower in self._peers:
                nursery.start_soon(self._replicate, node, follower, term)

    @rpcnet.rpc
    async def vote(self, term: int, candidate: str, last_term: int, length: int) -> Reply:
        self._notice(term)
        own_length = len(self._entries)
        is_up_to_date = (last_term, length) >= (self._term_before(own_length), own_length)  # section 5.4.1
        if self._bug is Bug.LONGEST_LOG_WINS:
            is_up_to_date = length >= own_length
        agrees = term == self._term and self._vote in (None, candidate) and is_up_to_date
        if agrees:
            self._store("term", term, candidate)
            self._postpone_election()
        return await self._reply(agrees)

    # --- replication (section 5.3)

    async def _replicate(self, node: rpcnet.Node, follower: str, term: int) -> None:
        stub = node.stub(Replica, node=follower, timeout=TIMEOUT)
        index = len(self._entries)
        while self._leads(term):
            previous_term = self._term_before(index)
            entries = self._entries[index : index + MAX_BATCH]
            n_committed = len(self._results)
            await self._log.sync()
            try:
                reply = await stub.append(term, self._name, index, previous_term, entries, n_committed)
            except rpcnet.RpcNetError:
                await trio.sleep(HEARTBEAT_INTERVAL)
                continue
            self._notice(reply.term)
            if not self._leads(term):
                return
            index = reply.next_index
            if reply.agrees:
                self._n_matching[follower] = index
                self._commit()
            with trio.move_on_after(HEARTBEAT_INTERVAL):
                while index == len(self._entries):
                    await self._changed.wait()

    def _commit(self) -> None:
        # The leader syncs entries before it sends them, so it forms a majority with any one follower.
        n_replicated = max(self._n_matching.values())
        is_of_this_term = self._term_before(n_replicated) == self._term  # section 5.4.2
        if is_of_this_term or self._bug is Bug.OLD_TERM_COMMIT:
            self._apply(n_replicated)

    @rpcnet.rpc
    async def append(
        self, term: int, leader: str, index: int, previous_term: int, entries: list[Entry], n_committed: int
    ) -> Reply:
        self._notice(term)
        if term < self._term:
            return await self._reply(False)
        self.leader = leader
        self._postpone_election()
        if index > len(self._entries):
            return await self._reply(False, len(self._entries))
        if self._term_before(index) != previous_term:
            terms = [entry.term for entry in self._entries]
            return await self._reply(False, terms.index(self._term_before(index)))  # Skip the whole conflicting term.

        end = index + len(entries)
        has_entries = self._entries[index:end] == entries
        if not has_entries or (self._bug is Bug.EAGER_TRUNCATION and end < len(self._entries)):
            self._safety.note_replaced(self._name, index, self._entries[index:], entries)
            self._store("entries", index, entries)
        self._apply(min(n_committed, end))
        if self._bug is Bug.UNSYNCED_ENTRIES:
            return Reply(self._term, True, end)
        return await self._reply(True, end)

    # --- the register

    def _value(self) -> str | None:
        return self._results[-1][1] if self._results else None

    def _apply(self, n_committed: int) -> None:
        for entry in self._entries[len(self._results) : n_committed]:
            self._safety.note_applied(self._name, self._term, len(self._results), entry)
            self._results.append((entry, entry.id if entry.is_write else self._value()))
            self._wake()

    @rpcnet.rpc
    async def write(self, value: str) -> None:
        await self._execute(Entry(self._term, value, is_write=True))

    @rpcnet.rpc
    async def read(self) -> str | None:
        has_committed = bool(self._results) and self._results[-1][0].term == self._term
        if self._bug is Bug.LOCAL_READ and self.leader == self._name and has_committed:
            return self._value()
        return await self._execute(Entry(self._term, uuid.uuid4().hex[:6], is_write=False))

    async def _execute(self, entry: Entry) -> str | None:
        if self.leader != self._name:
            raise rpcnet.FailedPrecondition("not the leader")
        index = len(self._entries)
        self._store("entries", index, [entry])
        self._wake()
        while len(self._results) <= index:
            await self._changed.wait()
        applied, value = self._results[index]
        if applied != entry:
            raise rpcnet.Aborted("another leader has replaced the entry")
        return value


async def use_register(node: rpcnet.Node, replica: Replica, history: History, think_time: float) -> None:
    while True:
        await trio.sleep(random.uniform(0, 2 * think_time))
        if replica.leader is None:
            continue
        leader = node.stub(Replica, node=replica.leader, timeout=TIMEOUT)
        with suppress(rpcnet.RpcNetError):
            if random.random() < 0.5:
                value = uuid.uuid4().hex[:6]
                with history.record("write", value) as operation:
                    operation.result = await leader.write(value)
            else:
                with history.record("read") as operation:
                    operation.result = await leader.read()


async def main(name: str, log: FakeLog, safety: Safety, history: History, think_time: float, bug: Bug | None) -> None:
    replica = Replica(name, log, safety, bug)
    async with open_replica(name, replica) as node, trio.open_nursery() as nursery:
        nursery.start_soon(replica.run, node)
        nursery.start_soon(use_register, node, replica, history, think_time)


async def scenario(cluster: SimulatedCluster, schedule: FaultSchedule, bug: Bug | None) -> None:
    safety, history = Safety(), History()
    # Some bugs need a busy cluster, and others a term without any request. So the load differs from run to run.
    think_time = random.Random(repr(schedule)).choice([0.4, 1.0, 2.5])
    for name in HOSTS:
        await cluster.spawn(main, name, FakeLog(), safety, history, think_time, bug, name=name)
    await cluster.converged()
    await trio.sleep(1)  # for the first election
    await cluster.play(schedule)
    await trio.sleep(1)
    history.check(register_model)
