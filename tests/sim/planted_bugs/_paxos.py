"""Single-decree Paxos (Lamport, "Paxos Made Simple", 2001) for a sequence of write-once registers.

Every host has an acceptor and a proposer. A host appends a value by proposing it for the first register that the host
has not learned. If another value is chosen there, the host tries the next register. So every host runs both phases for
every register, and all hosts must learn the same values.
"""

from __future__ import annotations

import enum
import random
import uuid
from collections import defaultdict
from collections.abc import Awaitable, Callable
from contextlib import suppress

import attrs
import trio
from _hosts import HOSTS, MAJORITY, FakeLog, open_replica

import rpcnet
from rpcnet.testing import FaultSchedule, SimulatedCluster

SECONDS = 8
SYMPTOM = "has two values"
TIMEOUT = 1.0
LATENCY = 0.025
"""Seconds between the hosts, which are in different regions."""


class Bug(enum.Enum):
    FORGOTTEN_PROMISE = "an acceptor keeps its promises only in memory"
    REUSED_BALLOT = "a proposer keeps its rounds only in memory, and uses a ballot again after a restart"
    ACCEPT_WITHOUT_PROMISE = "an acceptor does not raise its promise to the ballot that it accepts"
    FIRST_VALUE_WINS = "a proposer adopts the first value that is reported, not the value with the highest ballot"


@attrs.frozen(order=True)
class Ballot:
    round: int = 0
    host: str = ""

    def __str__(self) -> str:
        return f"{self.round}{self.host}"


@attrs.frozen
class Proposal:
    ballot: Ballot
    value: str


@attrs.frozen
class AcceptorState:
    """What an acceptor knows about one register. It is also the response to both requests."""

    promised: Ballot = Ballot()
    accepted: Proposal | None = None


@attrs.frozen
class Disk:
    states: FakeLog = attrs.Factory(FakeLog)
    rounds: FakeLog = attrs.Factory(FakeLog)
    learned: FakeLog = attrs.Factory(FakeLog)


class NoMajorityError(Exception):
    """Too few acceptors have granted a request. The others may still act on it."""


@rpcnet.service
class Acceptor:
    """Grants a request unless it has promised a higher ballot. A repeated request is granted again."""

    def __init__(self, log: FakeLog, bug: Bug | None) -> None:
        self._log = log
        self._bug = bug
        self._states = defaultdict(AcceptorState, log.open())

    @rpcnet.rpc(idempotent=True)
    async def prepare(self, register: int, ballot: Ballot) -> AcceptorState:
        state = self._states[register]
        if ballot < state.promised:
            return state
        state = AcceptorState(ballot, state.accepted)
        self._states[register] = state
        if self._bug is not Bug.FORGOTTEN_PROMISE:
            self._log.append((register, state))
        await self._log.sync()
        return state

    @rpcnet.rpc(idempotent=True)
    async def accept(self, register: int, proposal: Proposal) -> AcceptorState:
        state = self._states[register]
        if proposal.ballot < state.promised:
            return state
        # The acceptor may have missed the first phase of this ballot. It must still refuse lower ballots from now on.
        promised = state.promised if self._bug is Bug.ACCEPT_WITHOUT_PROMISE else proposal.ballot
        state = AcceptorState(promised, proposal)
        self._states[register] = state
        self._log.append((register, state))
        await self._log.sync()
        return state


class Proposer:
    def __init__(self, name: str, acceptors: list[Acceptor], log: FakeLog, bug: Bug | None) -> None:
        self._name = name
        self._acceptors = acceptors
        self._log = log
        self._bug = bug
        self._rounds = defaultdict(int, log.open())  # For each register, the highest round that was used or seen.

    async def propose(self, register: int, value: str) -> Proposal:
        """Return a chosen proposal for the register. Its value may be that of another host."""
        while True:
            with suppress(NoMajorityError):
                return await self._run_ballot(register, value)
            await trio.sleep(
                random.uniform(0, 0.3)
            )  # Without a backoff, two proposers could outbid each other forever.

    async def _run_ballot(self, register: int, value: str) -> Proposal:
        ballot = await self._next_ballot(register)
        promises = await self._ask_majority(register, ballot, lambda acceptor: acceptor.prepare(register, ballot))
        reported = [promise.accepted for promise in promises if promise.accepted is not None]
        if reported and self._bug is Bug.FIRST_VALUE_WINS:
            value = reported[0].value
        elif reported:
            value = max(reported, key=lambda proposal: proposal.ballot).value
        proposal = Proposal(ballot, value)
        await self._ask_majority(register, ballot, lambda acceptor: acceptor.accept(register, proposal))
        return proposal

    async def _next_ballot(self, register: int) -> Ballot:
        self._rounds[register] += 1
        ballot = Ballot(self._rounds[register], self._name)
        if self._bug is not Bug.REUSED_BALLOT:
            self._log.append((register, ballot.round))
            await self._log.sync()
        return ballot

    async def _ask_majority(
        self, register: int, ballot: Ballot, request: Callable[[Acceptor], Awaitable[AcceptorState]]
    ) -> list[AcceptorState]:
        """Send a request to all acceptors, and return the states of the first majority that grants it."""
        granted = []

        async def ask(acceptor: Acceptor) -> None:
            with suppress(rpcnet.RpcNetError):
                state = await request(acceptor)
                is_outbid = state.promised > ballot
                if is_outbid:
                    self._rounds[register] = max(self._rounds[register], state.promised.round)
                else:
                    granted.append(state)
                if is_outbid or len(granted) >= MAJORITY:
                    nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            for acceptor in self._acceptors:
                nursery.start_soon(ask, acceptor)
        if len(granted) < MAJORITY:
            raise NoMajorityError
        return granted


@attrs.define
class Observer:
    """Checks that all hosts learn the same value for a register."""

    first_learned: dict[int, tuple[str, Proposal]] = attrs.Factory(dict)
    """For each register, the host that learned it first, and what that host learned."""
    caught_up: dict[str, trio.Event] = attrs.Factory(lambda: defaultdict(trio.Event))
    """For each host, whether it has stopped appending and has learned what the other hosts had learned by then."""

    def check(self, host: str, register: int, chosen: Proposal) -> None:
        first_host, first = self.first_learned.setdefault(register, (host, chosen))
        assert chosen.value == first.value, (
            f"register {register} has two values: {first_host} learned {first.value} in ballot {first.ballot}, "
            f"and {host} learned {chosen.value} in ballot {chosen.ballot}"
        )


@attrs.define
class Sequence:
    """The values of the registers that one host has learned."""

    name: str
    proposer: Proposer
    log: FakeLog
    observer: Observer
    values: list[str]

    async def append(self, value: str) -> None:
        while await self.learn_next(value) != value:
            pass

    async def learn_next(self, value: str) -> str:
        """Propose a value for the next register, and return the value that is chosen."""
        register = len(self.values)
        chosen = await self.proposer.propose(register, value)
        self.observer.check(self.name, register, chosen)
        self.values.append(chosen.value)
        self.log.append(chosen.value)
        await self.log.sync()
        return chosen.value


async def main(name: str, disk: Disk, observer: Observer, ends_at: float, bug: Bug | None) -> None:
    acceptor = Acceptor(disk.states, bug)
    async with open_replica(name, acceptor) as node:
        peers = [node.stub(Acceptor, node=host, timeout=TIMEOUT) for host in HOSTS if host != name]
        proposer = Proposer(name, [acceptor, *peers], disk.rounds, bug)
        sequence = Sequence(name, proposer, disk.learned, observer, disk.learned.open())
        while trio.current_time() < ends_at:
            await trio.sleep(random.uniform(0, 1.5))
            await sequence.append(f"{name}-{uuid.uuid4().hex[:6]}")
        while len(sequence.values) < len(observer.first_learned):
            await sequence.learn_next("nothing")
        observer.caught_up[name].set()
        await trio.sleep_forever()


async def scenario(cluster: SimulatedCluster, schedule: FaultSchedule, bug: Bug | None) -> None:
    observer = Observer()
    ends_at = trio.current_time() + schedule.end + 1
    cluster.set_latency(None, None, LATENCY)
    for name in HOSTS:
        await cluster.spawn(main, name, Disk(), observer, ends_at, bug, name=name)
    await cluster.converged()
    await cluster.play(schedule)
    await cluster.converged(within=60)
    if len(cluster.running) >= MAJORITY:
        with trio.fail_after(120):
            for host in cluster.running:
                await observer.caught_up[host.name].wait()
