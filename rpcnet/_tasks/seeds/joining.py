"""How a node joins a cluster through its seeds, and keeps the addresses of the seeds up to date.

The user lists *sources* of seeds: plain addresses, DNS names, files or custom objects. Each source has a *label*, by
which messages refer to it. Querying a source returns the addresses of *seeds*: nodes through which this node can join.

A join is a tree of tasks, and the first seed that answers cancels all of them::

    Joiner._join_once
        _ask_source("dns://seeds:7946")    queries DNS again and again
        _ask_source("10.0.0.9:7946")
        _ask_seed("10.0.0.1:7946")         one task for each address that a source has returned
        _ask_seed("10.0.0.9:7946")

The rules of this file:

* All seeds are contacted concurrently, and the first answer is enough. Each seed is retried with exponential backoff
  and jitter until the timeout, unless it has refused permanently or there is no route to it. If all sources are plain
  addresses and no seed is left, joining fails immediately. The error contains the last answer of each seed.
* The sources are also queried concurrently and repeatedly, so a source that hangs or fails does not delay the others.
  An address is contacted for as long as a source lists it.
* If all seeds of a node lead to the node itself, it is the first node of its cluster, and counts as joined.
* At first, a joining node only reads the seed's records. If they contain a live node with the same name at another
  address, that node is contacted directly. If it answers, this node does not join, and has disturbed nothing. Only
  after this check does the node send its own record.
* A record has only a digest of large tags and services. The node reads them from the seed before it uses any record.
  Otherwise its first calls would overlook those members, and send their keys to other nodes.
* With the first answer, the node also takes over the seed's key ring if that is newer (``_net/key_exchange.py`` does
  that). So it can decrypt the cluster's datagrams from the moment at which other nodes know it.
* After the join, :class:`SeedTask` queries the sources every ``heal_interval``, plus or minus a fifth. Membership
  decides when to contact these addresses, which is how it finds the other side of a partition again. The latest
  addresses are also posted as a snapshot, for a restarted membership task.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from random import Random

import attrs
import msgspec
import trio
from trio.lowlevel import enable_ki_protection

from rpcnet._core.membership.exchanges import AskerExchange, EmptyView, ReceivedRecord, decode_bodies, encode_fetch
from rpcnet._core.membership.members import MemberRecord
from rpcnet._core.membership.messages import MessageError
from rpcnet._core.membership.metadata import Body, fetch_batches
from rpcnet._core.signals import SeedsResolved
from rpcnet._net.addresses import format_address, parse_address
from rpcnet._net.endpoint import Endpoint, Pause
from rpcnet._net.membership_port import ReceivedRecords
from rpcnet._net.rpc.connection_errors import UDP_HINT
from rpcnet._net.rpc.dialling import STARTING
from rpcnet._net.seeds.seeds import SeedBook, SeedResult
from rpcnet._net.udp.host_names import unresolved
from rpcnet._net.udp.routes import NoRouteError, source_towards
from rpcnet._net.udp.udp import RealEnvironment
from rpcnet._tasks.bus import Bus
from rpcnet._tasks.channels.snapshots import MembershipSnapshot
from rpcnet.config import GossipConfig, NodeConfig
from rpcnet.errors import JoinError, NameConflict, RpcNetError, Unauthenticated, VersionMismatch
from rpcnet.events import NodeState

log = logging.getLogger("rpcnet.membership")
_SHOW_TIMEOUT = 1.0
_MAX_SHOWN = 16
"""Limits of :meth:`Joiner.show_record`. After a second, gossip has usually told all members."""
# The limits of the backoff between two attempts, in seconds.
_FIRST_PAUSE = 0.1
_LONGEST_PAUSE = 2.0
_HEAL_JITTER = 0.2
# What a JoinError says about a seed.
_NO_ANSWER = "no answer"
_IS_SELF = "is this node itself"
_WAIT_HINT = (
    '. To wait for a seed that starts later, set a longer join_timeout or join = "background", in NodeConfig or in the '
    "file of --config"
)
_UNPINGED_INTERVALS = 20
"""Probe intervals without a ping after which a node seems unreachable. On average, it gets one in each interval."""
_NAMESAKE_TIMEOUT = 1.0
"""Seconds that a node with the same name has to answer. Usually it is the previous run of this node, and is gone."""


class Joiner:
    """Joins a node to the cluster behind seeds.

    Args:
        bus: where membership posts its state.
        endpoint: the node's port.
        local: the node's initial record.
        config: how long to try.
        rng: the random generator for the jitter of the backoff.
    """

    def __init__(self, bus: Bus, endpoint: Endpoint, local: MemberRecord, config: NodeConfig, rng: Random) -> None:
        self._bus = bus
        self._endpoint = endpoint
        self._local = local
        self._config = config
        self._rng = rng
        self._seed = ""
        """The last seed through which the node has joined."""
        self._has_joined = trio.Event()
        """Set by the first join through a seed. :meth:`check_guessed_address` waits for it."""

    async def join(self, seeds: SeedBook, *, is_patient: bool = False) -> None:
        """Join through the first seed that answers. A checkpoint; cancelling stops the attempt.

        Args:
            seeds: the sources of seeds.
            is_patient: whether to start again after the timeout while there is hope: while a seed is still starting,
                or is not in DNS yet. If any seed has refused permanently, there is no second attempt.

        Raises:
            JoinError: no seed answered within ``join_timeout``; the message lists each seed with its answer.
            NameConflict: another live node has this node's name.
        """
        while True:
            attempt = _Attempt(seeds)
            try:
                return await self._join_once(attempt)
            except JoinError as error:
                should_retry = is_patient and attempt.awaits_seed and not attempt.was_refused
                if not should_retry:
                    raise
                log.warning("%s cannot join yet: %s", self._local.name, error)
                await trio.sleep(_FIRST_PAUSE)

    async def _join_once(self, attempt: _Attempt) -> None:
        """Try all seeds for ``join_timeout`` seconds, and raise an error unless the node has joined.

        The nursery ends in one of three ways: a task cancels it after a success or a name conflict, the time is up, or
        all tasks have given up. The tasks leave the outcome in ``attempt``.
        """
        with trio.move_on_after(self._config.join_timeout) as limit:
            async with trio.open_nursery() as attempt.nursery:
                for label in attempt.seeds.labels:
                    attempt.nursery.start_soon(self._ask_source, label, attempt, name=f"rpcnet seeds of {label}")
        if attempt.conflict is not None:
            raise attempt.conflict
        if attempt.is_joined:
            return
        self._note_pending_seeds(attempt)
        raise self._join_error(attempt, has_timed_out=limit.cancelled_caught)

    def _note_pending_seeds(self, attempt: _Attempt) -> None:
        """After a failed attempt, record the seeds that are not ready yet, and so may still answer later."""
        for seed, answer in attempt.asked.items():
            host, _ = parse_address(seed)
            if self._endpoint.is_starting(seed):
                attempt.asked[seed] = STARTING
            elif answer == _NO_ANSWER and self._endpoint.names.awaits_first_answer(host):
                # The seed is only silent because the DNS lookup of its name has not finished.
                attempt.asked[seed] = unresolved(host)
                attempt.awaits_seed = True
        seeds = attempt.seeds
        is_any_starting = any(STARTING in answer for answer in attempt.asked.values())
        is_dns_silent = any(seeds.is_in_dns(label) and label not in attempt.found for label in seeds.labels)
        if is_any_starting or is_dns_silent:
            attempt.awaits_seed = True

    def _join_error(self, attempt: _Attempt, *, has_timed_out: bool) -> JoinError:
        """Return the error for a failed attempt. It lists the answer of each seed, and suggests remedies."""
        answers = attempt.answers()
        if not answers:
            return JoinError("there are no seeds to join through")
        listed = "; ".join(f"{seed}: {answer}" for seed, answer in answers.items())
        within = f" within {self._config.join_timeout} s" if has_timed_out else ""
        hint = ""
        if _NO_ANSWER in attempt.asked.values() and UDP_HINT not in listed:
            hint += f" {UDP_HINT}"
        if has_timed_out and self._config.join == "required" and not attempt.was_refused:
            hint += _WAIT_HINT
        return JoinError(f"no seed could be joined{within}: {listed}{hint}", answers)

    async def keep_joining(self, seeds: SeedBook) -> None:
        """Join through the seeds, and retry until that succeeds."""
        while True:
            try:
                await self.join(seeds)
            except (JoinError, NameConflict) as error:
                log.warning("%s cannot join yet: %s", self._local.name, error)
                await trio.sleep(_LONGEST_PAUSE)
            else:
                return

    async def check_guessed_address(self, environment: RealEnvironment) -> None:
        """Warn if the node seems to advertise the wrong one of its addresses.

        That is the case if no ping has arrived for a while after the join, and the route to the seed uses another local
        address than the one that the node advertises.
        """
        await self._has_joined.wait()
        await trio.sleep(_UNPINGED_INTERVALS * self._config.detector.probe_interval)
        snapshot = self._bus.latest(MembershipSnapshot)
        has_peers = snapshot is not None and sum(node.state is not NodeState.LEFT for node in snapshot.nodes) > 1
        if self._endpoint.membership.count_pings() > 0 or not has_peers:
            return
        host, port = parse_address(self._local.address)
        seed_host, _ = parse_address(self._seed)
        try:
            seed_ips = await environment.resolve(seed_host)
        except OSError:
            return
        # Only compare addresses of the same family. An IPv6 address contains colons.
        source = next((source_towards(ip) for ip in seed_ips if (":" in ip) == (":" in host)), None)
        if source is not None and source != host:
            log.warning(
                "other nodes cannot reach this node at %s, and its route to the seed %s has another address. "
                "Pass --advertise %s, or advertise=; the seed may need that option too",
                self._local.address,
                self._seed,
                format_address((source, port)),
            )

    async def _ask_source(self, label: str, attempt: _Attempt) -> None:
        """Query a source again and again, and start a task for each new address. A plain address is only read once."""
        pauses = self._pauses()
        while True:
            finding = await attempt.seeds.ask(label)
            # `take` stores the result, and returns only the new addresses.
            for address in attempt.take(label, finding):
                attempt.nursery.start_soon(self._ask_seed, address, attempt, name=f"rpcnet join through {address}")
            if attempt.is_first_node():
                attempt.joined("this node is the first one")
            if attempt.seeds.is_address(label):
                return
            await trio.sleep(next(pauses))

    async def _ask_seed(self, seed: str, attempt: _Attempt) -> None:
        """Try to join through one seed. End the whole attempt if that succeeds, or if the node's name is taken."""
        try:
            if await self._ask_until_it_answers(seed, attempt):
                self._seed = seed
                self._has_joined.set()
                attempt.joined("a seed has answered")
        except NameConflict as conflict:
            attempt.conflict = conflict
            attempt.nursery.cancel_scope.cancel(reason="the name is taken")

    async def _ask_until_it_answers(self, seed: str, attempt: _Attempt) -> bool:
        """Contact a seed until it answers, and return True; return False when further attempts are useless."""
        pauses = self._pauses()
        while attempt.is_wanted(seed):
            try:
                await self._join_through(seed)
            except NameConflict:
                raise
            except _IsSelf:
                attempt.found_self(seed)  # If no other seed is listed, this ends the attempt as a success.
                return False
            except (Unauthenticated, VersionMismatch) as error:
                attempt.asked[seed] = str(error)
                attempt.was_refused = True
                return False
            except (RpcNetError, OSError) as error:
                attempt.asked[seed] = str(error)
                if isinstance(error.__cause__, NoRouteError):
                    return False
                if isinstance(error.__cause__, OSError):  # The name of the seed does not resolve yet.
                    attempt.awaits_seed = True
            else:
                return True
            await trio.sleep(next(pauses))
        # No source lists this address any more. Forget it, so that it gets a new task if a source lists it again.
        del attempt.asked[seed]
        return False

    def _pauses(self) -> Iterator[float]:
        """Yield the pauses of an exponential backoff. Each is shortened by a random part of up to one half."""
        pause = _FIRST_PAUSE
        while True:
            yield pause * (0.5 + self._rng.random() / 2)
            pause = min(_LONGEST_PAUSE, pause * 2)

    def _own_record(self) -> MemberRecord:
        """Return the current record of this node."""
        snapshot = self._bus.latest(MembershipSnapshot)
        return self._local if snapshot is None else snapshot.local

    async def _join_through(self, seed: str) -> None:
        """Take all steps of a join through one seed.

        Raises:
            _IsSelf: the seed is this node itself.
            NameConflict: another live node has this node's name.
        """
        local = self._own_record()
        # Skip the endpoint's pause after a failed dial, because the caller has its own backoff.
        session = await self._endpoint.connect(seed, pause=Pause.IGNORE)
        # Has the node dialled itself? Then the seed has this node's id and boot id. But so has another node with the
        # same name that started in the same millisecond. So also check that the connection has arrived here.
        hello = session.peer_hello
        has_own_identity = hello is not None and (hello.node_id, hello.boot_id) == (local.id, local.boot_id)
        if has_own_identity and self._endpoint.has_accepted(local.name):
            raise _IsSelf

        # Read the seed's records without revealing this node, and make sure that its name is free.
        # `EmptyView` stands for this node's own table of members, which it does not show to the seed.
        listing = AskerExchange.listen(EmptyView(), max_records=self._config.gossip.max_members)
        received = await self._run_exchange(listing, seed)
        await self._check_name([item.record for item in received])
        received = await self._with_large_tags(received, seed)

        # Give the records to the membership task, and wait until it has processed them. If its inbox is full, the
        # records are dropped, and there is nothing to wait for.
        records = ReceivedRecords(tuple(received), seed, trio.Event())
        if self._endpoint.membership.deliver(records):
            await records.taken.wait()

        # Announce this node. Its record is read again, because it may have changed in the meantime.
        await self._run_exchange(AskerExchange.show(EmptyView(), [self._own_record()]), seed)

    async def show_record(self, addresses: list[str]) -> None:
        """Send this node's record to some members without waiting for gossip. Failures are ignored. A checkpoint."""

        async def show(address: str) -> None:
            try:
                await self._run_exchange(AskerExchange.show(EmptyView(), [self._own_record()]), address)
            except (RpcNetError, OSError) as error:
                log.debug("%s learns the record of %s by gossip: %s", address, self._local.name, error)

        with trio.move_on_after(_SHOW_TIMEOUT):
            async with trio.open_nursery() as nursery:
                for address in addresses[:_MAX_SHOWN]:
                    nursery.start_soon(show, address)

    async def _run_exchange(self, exchange: AskerExchange, seed: str) -> list[ReceivedRecord]:
        """Run an exchange of member records to its end, and return the received records."""
        heard: list[ReceivedRecord] = []
        request: bytes | None = exchange.start(trio.current_time())
        while request is not None:
            reply = await self._endpoint.membership.exchange(seed, request)
            try:
                request = exchange.handle(reply, trio.current_time())
            except MessageError as error:
                raise JoinError(f"sent an invalid answer: {error}") from error
            heard += exchange.records  # These are only the records of the latest reply.
        return heard

    async def _with_large_tags(self, received: list[ReceivedRecord], seed: str) -> list[ReceivedRecord]:
        """Fill in the tags and services of the records that only have their digest, as far as the seed knows them."""
        digests = [item.record.digest for item in received if item.record.is_present]
        bodies: dict[bytes, Body] = {}
        for batch in fetch_batches(digests, self._config.gossip.max_metadata_bytes):
            reply = await self._endpoint.membership.exchange(seed, encode_fetch(batch))
            try:
                bodies |= decode_bodies(reply, batch)
            except MessageError as error:
                raise JoinError(f"sent an invalid answer: {error}") from error
        completed = []
        for item in received:
            body = bodies.get(item.record.digest)
            if body is None:
                completed.append(item)
            else:
                record = attrs.evolve(item.record, tags=body.tags, services=body.services)
                completed.append(msgspec.structs.replace(item, record=record))
        return completed

    async def _check_name(self, records: list[MemberRecord]) -> None:
        """Raise ``NameConflict`` if the records contain another node with this node's name, and that node answers."""
        for record in records:
            # The id of a node is derived from its name.
            is_namesake = record.id == self._local.id and record.address != self._local.address
            if is_namesake and record.is_present and await self._is_running(record):
                raise NameConflict(
                    f"the name {record.name!r} belongs to a live node at {record.address}; "
                    f"this one, at {self._local.address}, did not join"
                )

    async def _is_running(self, record: MemberRecord) -> bool:
        """Return whether the very process that a record describes answers at its address."""
        with trio.move_on_after(_NAMESAKE_TIMEOUT):
            try:
                session = await self._endpoint.connect(record.address, record.name, pause=Pause.IGNORE)
            except RpcNetError:
                return False
            hello = session.peer_hello
            return hello is not None and hello.boot_id == record.boot_id
        return False


class _IsSelf(Exception):
    """The address of a seed leads to this node itself."""


@attrs.define(eq=False)
class _Attempt:
    """The state of one attempt to join, which all tasks of that attempt share."""

    seeds: SeedBook
    nursery: trio.Nursery = attrs.field(init=False)
    found: dict[str, SeedResult] = attrs.field(factory=dict)
    """The latest result of each source, by label."""
    asked: dict[str, str] = attrs.field(factory=dict)
    """The latest answer of each seed, by its address, in the words of the error message."""
    conflict: NameConflict | None = None
    is_joined: bool = False
    awaits_seed: bool = False
    """Whether a seed was still starting, or was not in DNS, at some time. A later attempt may then succeed."""
    was_refused: bool = False
    """Whether a seed has refused permanently."""

    def joined(self, why: str) -> None:
        """End the attempt successfully."""
        self.is_joined = True
        self.nursery.cancel_scope.cancel(reason=why)

    def take(self, label: str, finding: SeedResult) -> list[str]:
        """Store the result of a source, and return the addresses that are not being contacted yet."""
        self.found[label] = finding
        if self.seeds.is_in_dns(label) and not finding.addresses:
            self.awaits_seed = True
        new_addresses = [address for address in finding.addresses if address not in self.asked]
        for address in new_addresses:
            self.asked[address] = _IS_SELF if self.seeds.is_own(address) else _NO_ANSWER
        return [address for address in new_addresses if not self.seeds.is_own(address)]

    def is_wanted(self, address: str) -> bool:
        """Return whether any source still lists an address."""
        return any(address in finding.addresses for finding in self.found.values())

    def found_self(self, address: str) -> None:
        """Record that an address belongs to this node itself."""
        self.seeds.note_own(address)
        self.asked[address] = _IS_SELF
        if self.is_first_node():
            self.joined("this node is the first one")

    def is_first_node(self) -> bool:
        """Return whether every source has listed this node, and no source has listed another node."""
        findings = [self.found.get(label, SeedResult()) for label in self.seeds.labels]
        addresses = [address for finding in findings for address in finding.addresses]
        all_have_answered = bool(findings) and all(finding.is_answer and finding.addresses for finding in findings)
        return all_have_answered and all(self.seeds.is_own(address) for address in addresses)

    def answers(self) -> dict[str, str]:
        """Return the result of each source, followed by the answer of each address that it listed."""
        answers: dict[str, str] = {}
        for label in self.seeds.labels:
            finding = self.found.get(label, SeedResult())
            answers[label] = finding.answer
            # The label of a plain address is that address, so the seed's answer then replaces the source's result.
            answers |= {address: self.asked.get(address, _NO_ANSWER) for address in finding.addresses}
        return answers


class SeedTask:
    """Queries the sources of a node's seeds at intervals, and publishes their addresses as ``SeedsResolved``.

    Args:
        bus: carries the addresses to membership.
        seeds: the sources of seeds.
        config: how often the sources are queried.
        rng: the random generator for the jitter of the intervals.
    """

    def __init__(self, *, bus: Bus, seeds: SeedBook, config: GossipConfig, rng: Random) -> None:
        self._bus = bus
        self._seeds = seeds
        self._config = config
        self._rng = rng

    @enable_ki_protection
    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Query and publish until cancelled."""
        task_status.started()
        while True:
            resolved = SeedsResolved(tuple(await self._seeds.addresses()), at=trio.current_time())
            self._bus.post(resolved)  # Keeps it as the latest snapshot, which a restarted membership task reads.
            self._bus.publish(resolved)  # Delivers it to the running membership task.
            await trio.sleep(self._config.heal_interval * self._rng.uniform(1 - _HEAL_JITTER, 1 + _HEAL_JITTER))
