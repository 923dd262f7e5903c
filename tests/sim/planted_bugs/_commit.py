"""Two-phase commit with presumed abort (Mohan, Lindsay and Obermarck, 1986).

Every host coordinates transactions of its own, in which the two other hosts participate. A coordinator only logs its
commits. A participant that has voted yes is *in doubt*, and asks the coordinator until it learns the outcome.
"""

from __future__ import annotations

import enum
import logging
import random
import uuid
from contextlib import suppress

import attrs
import trio
from _hosts import HOSTS, FakeLog, open_replica

import rpcnet
from rpcnet.testing import FaultSchedule, SimulatedCluster

SECONDS = 8
SYMPTOM = "is not atomic|was lost"
TIMEOUT = 1.0
PATIENCE = 3.0
"""Seconds in doubt after which a participant with ``Bug.IMPATIENT_PARTICIPANT`` aborts."""

logger = logging.getLogger("commit")


class Bug(enum.Enum):
    UNSYNCED_DECISION = "the coordinator announces a commit before it is synced"
    UNSYNCED_VOTE = "a participant votes yes before that is synced"
    IMPATIENT_PARTICIPANT = "a participant in doubt aborts after a timeout"
    EARLY_PRESUMPTION = "the coordinator presumes an abort while it still collects votes"


@attrs.define
class Ledger:
    """The outcomes that the hosts have acted on. Only the invariants read this."""

    committed: dict[str, set[str]] = attrs.Factory(dict)
    aborted: dict[str, set[str]] = attrs.Factory(dict)

    def note(self, transaction: str, host: str, *, commits: bool) -> None:
        (self.committed if commits else self.aborted).setdefault(transaction, set()).add(host)
        committed, aborted = self.committed.get(transaction), self.aborted.get(transaction)
        assert not (committed and aborted), (
            f"transaction {transaction} is not atomic: committed on {sorted(committed)}, aborted on {sorted(aborted)}"
        )

    def check_complete(self, transactions: list[str]) -> None:
        for transaction in transactions:
            missing = sorted(set(HOSTS) - self.committed[transaction])
            assert not missing, f"transaction {transaction} has committed, but was lost on {missing}"


@rpcnet.service
class Coordinator:
    def __init__(self, name: str, log: FakeLog, ledger: Ledger, bug: Bug | None) -> None:
        self._name = name
        self._log = log
        self._ledger = ledger
        self._bug = bug
        self._committed = set(log.open())
        self._undecided: set[str] = set()

    async def recover(self) -> None:
        """Redo the logged commits, because an earlier process may have ended before it acted on one."""
        await self._log.sync()  # A killed process may have left a decision that a crash would still undo.
        for transaction in sorted(self._committed):
            self._ledger.note(transaction, self._name, commits=True)

    @rpcnet.rpc(idempotent=True)
    async def has_committed(self, transaction: str) -> bool | None:
        """Return the outcome of a transaction, or None if it has none yet."""
        if transaction in self._undecided and self._bug is not Bug.EARLY_PRESUMPTION:
            return None
        return transaction in self._committed

    async def run(self, node: rpcnet.Node) -> None:
        participants = [node.stub(Participant, node=host, timeout=TIMEOUT) for host in HOSTS if host != self._name]
        while True:
            await trio.sleep(random.uniform(0.2, 0.8))
            await self._transact(uuid.uuid4().hex[:6], participants)

    async def _transact(self, transaction: str, participants: list[Participant]) -> None:
        self._undecided.add(transaction)
        commits = await self._collect_votes(transaction, participants)
        if commits:
            self._log.append(transaction)
            if self._bug is not Bug.UNSYNCED_DECISION:
                await self._log.sync()
            self._committed.add(transaction)
        self._undecided.remove(transaction)
        self._ledger.note(transaction, self._name, commits=commits)
        for participant in participants:
            with suppress(rpcnet.RpcNetError):  # The participant will ask.
                await participant.finish(transaction, commits)
        await self._log.sync()

    async def _collect_votes(self, transaction: str, participants: list[Participant]) -> bool:
        for participant in participants:
            try:
                if not await participant.prepare(transaction, self._name):
                    return False
            except rpcnet.RpcNetError:
                return False
        return True


@rpcnet.service
class Participant:
    def __init__(self, name: str, log: FakeLog, ledger: Ledger, bug: Bug | None) -> None:
        self._name = name
        self._log = log
        self._ledger = ledger
        self._bug = bug
        self._in_doubt: dict[str, tuple[str, float]] = {}
        """The coordinator of each transaction, and the time at which the doubt began."""
        for kind, transaction, coordinator in log.open():
            if kind == "prepared":
                self._in_doubt[transaction] = (coordinator, trio.current_time())
            else:
                del self._in_doubt[transaction]

    @rpcnet.rpc
    async def prepare(self, transaction: str, coordinator: str) -> bool:
        if random.random() < 0.1:  # The transaction violates a constraint.
            self._ledger.note(transaction, self._name, commits=False)
            return False
        self._log.append(("prepared", transaction, coordinator))
        self._in_doubt[transaction] = (coordinator, trio.current_time())
        if self._bug is not Bug.UNSYNCED_VOTE:
            await self._log.sync()
        return True

    @rpcnet.rpc(idempotent=True)
    async def finish(self, transaction: str, commits: bool) -> None:
        if self._in_doubt.pop(transaction, None):
            self._log.append(("finished", transaction, None))
            self._ledger.note(transaction, self._name, commits=commits)
            await self._log.sync()

    async def resolve_doubts(self, node: rpcnet.Node) -> None:
        while True:
            await trio.sleep(0.25)
            for transaction, (coordinator, since) in list(self._in_doubt.items()):
                waited = trio.current_time() - since
                if waited > PATIENCE and self._bug is Bug.IMPATIENT_PARTICIPANT:
                    logger.info("gives up on transaction %s", transaction)
                    await self.finish(transaction, commits=False)
                elif waited > TIMEOUT / 2:
                    await self._ask(node.stub(Coordinator, node=coordinator, timeout=TIMEOUT), transaction)

    async def _ask(self, coordinator: Coordinator, transaction: str) -> None:
        with suppress(rpcnet.RpcNetError):
            commits = await coordinator.has_committed(transaction)
            if commits is not None:
                await self.finish(transaction, commits)


async def main(name: str, decisions: FakeLog, votes: FakeLog, ledger: Ledger, bug: Bug | None) -> None:
    coordinator = Coordinator(name, decisions, ledger, bug)
    participant = Participant(name, votes, ledger, bug)
    await coordinator.recover()
    async with open_replica(name, coordinator, participant) as node, trio.open_nursery() as nursery:
        nursery.start_soon(coordinator.run, node)
        nursery.start_soon(participant.resolve_doubts, node)


async def scenario(cluster: SimulatedCluster, schedule: FaultSchedule, bug: Bug | None) -> None:
    ledger = Ledger()
    for name in HOSTS:
        await cluster.spawn(main, name, FakeLog(), FakeLog(), ledger, bug, name=name)
    await cluster.converged()
    await cluster.play(schedule)
    await cluster.converged(within=60)
    if len(cluster.running) < len(HOSTS):
        return  # Two-phase commit blocks if a host never returns.
    await trio.sleep(1)
    committed = list(ledger.committed)
    # A correct participant learns an outcome as soon as it reaches the coordinator again.
    with trio.move_on_after(30):
        while any(len(ledger.committed[transaction]) < len(HOSTS) for transaction in committed):  # noqa: ASYNC110
            await trio.sleep(0.5)
    ledger.check_complete(committed)
