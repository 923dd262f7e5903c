"""Queries to all nodes and their answers, on both sides.

A *query* is a question that an application sends by gossip to all nodes whose tags match a selector. Each of these
nodes *replies* directly to the asker, twice: with a *receipt* as soon as the query arrives, and with the *answer* when
its application has one. Datagrams may be lost, so each reply is repeated until the asker *acknowledges* it::

    asker  --- query, by gossip --->  node
           <-- receipt -------------        --- acknowledgement --->
           <-- answer --------------        --- acknowledgement --->

:class:`SentQueries` is the asker's side, :class:`ReceivedQueries` the other, and :class:`QueryMachine` joins the two.
The task that runs them may be restarted, so all state can be handed to a new instance in the same process.

These classes do no I/O, but return *effects* for that task: ``Send(node id, address, data)`` sends a datagram, ``Emit``
gives an event to the application, and ``EndQuery`` gives it the outcome of its own query. The ``Identity`` of a query
consists of the asker's id, the asker's *boot id*, which tells its starts apart, and a serial number.

The rules for queries from this node:

* Nodes that have sent no receipt by the time that the query should have spread are asked directly and repeatedly, so
  packet loss excludes no node.
* The nodes that should answer are the ones that match, in this node's view, at the time of the query. Nodes that fail
  or leave meanwhile are not waited for.
* A query ends when all expected answers have arrived, when the application cancels it, or at its deadline. Answers that
  arrive later, or after a restart of this node, are only counted in the statistics.
* An open query contains the application's command, so that a restarted task can still reply to the application.
* Every reply is acknowledged, even a late one, because it is repeated until then.
* The number of answers is bounded by the number of members and by the configuration.

The rules for queries from other nodes:

* A query is processed once, however often it arrives. Nodes that do not match the selector do not reply. If a node
  matches its own query, it answers like any other node; messages to itself are handled locally.
* Only the application's first answer counts.
* A reply is repeated until it is acknowledged or the query expires, at intervals that grow up to a second. From the
  second attempt on, or the first if time is short, it is also sent through some other nodes, which forward it once.
  That gets around a broken link to the asker.
* The number of open queries is bounded. Further ones are counted, but not answered.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from types import MappingProxyType
from typing import TYPE_CHECKING

import attrs
import msgspec

from rpcnet._core.signals import Ask, QueryOutcome, Respond
from rpcnet._core.timers import earlier
from rpcnet._util.bounded_dict import BoundedDict
from rpcnet.config import GossipConfig
from rpcnet.errors import DeadlineExceeded, FailedPrecondition
from rpcnet.events import NodeInfo, NodeState, QueryReceived
from rpcnet.selectors import Selector

from .event_order import Window
from .user_event_queue import UserQueue, Waiting
from .user_messages import (
    Emit,
    EndQuery,
    Identity,
    Query,
    Reply,
    ReplyAck,
    Send,
    UserEffect,
    decode_user,
    encode_query,
    encode_reply,
    encode_reply_ack,
    with_remaining,
)

if TYPE_CHECKING:
    import random

_MAX_INTERVAL = 1.0
_DOUBLINGS = 7  # Enough to raise the shortest configurable interval, 0.01 s, above the longest.
_JITTER = 0.2
_SHORT_OF_TIME = 4  # Time is short if fewer gossip intervals than this are left.
_NEVER = float("inf")


@attrs.frozen
class ReceivedQuery:
    """An open query that this node should answer."""

    identity: Identity
    address: str
    """The address of the node that asks."""
    deadline: float
    answer: bytes | None = attrs.field(default=None, repr=False)
    """The application's answer; None until there is one."""
    attempts: int = 0
    """How many times the receipt, or the answer if there is one, was sent."""
    next_at: float = _NEVER
    """When the reply is sent again; infinite once it is acknowledged."""


class ReceivedQueries:
    """Manages the queries from other nodes.

    Args:
        local: returns this node's current information.
        members: returns every known node, including this one.
        config: the gossip settings.
        rng: the source of randomness.
        known: the open queries of an earlier instance in this process.
        windows: by the id of each asking node, the numbers of its queries that have been seen.
    """

    def __init__(
        self,
        *,
        local: Callable[[], NodeInfo],
        members: Callable[[], Sequence[NodeInfo]],
        config: GossipConfig,
        rng: random.Random,
        known: Sequence[ReceivedQuery],
        windows: Mapping[str, Window],
    ) -> None:
        self._local = local
        self._members = members
        self._config = config
        self._rng = rng
        self._open = {received.identity: received for received in known}
        self._windows: BoundedDict[str, Window] = BoundedDict(config.max_event_senders, windows)
        self._frozen_windows: Mapping[str, Window] | None = None
        """The cached result of :meth:`windows`."""
        self.refused = 0
        """Queries that were rejected because too many were open."""

    def received(self) -> tuple[ReceivedQuery, ...]:
        """Return the open queries."""
        return tuple(self._open.values())

    def windows(self) -> Mapping[str, Window]:
        """Return which queries have been seen; the same object until another one arrives."""
        if self._frozen_windows is None:
            self._frozen_windows = MappingProxyType(dict(self._windows))
        return self._frozen_windows

    def is_new(self, identity: Identity) -> bool:
        """Return whether a query is new, and mark it as seen."""
        old = self._windows.get(identity.sender) or Window(identity.boot_id)
        new = old.add(identity.boot_id, identity.number)  # None if the query was seen, or is too old to tell.
        self._windows.renew(identity.sender, new or old)  # Even a repeated query keeps its sender from being evicted.
        self._frozen_windows = None
        return new is not None

    def take(self, query: Query, now: float) -> list[Send] | None:
        """Accept a new query and return the receipt; None if this node does not answer it."""
        if not query.where.matches(self._local().tags):
            return None
        if len(self._open) >= self._config.max_queued_events:
            self.refused += 1
            return None
        deadline = now + query.remaining
        return self._attempt(ReceivedQuery(query.identity, query.address, deadline), now)

    def respond(self, command: Respond, now: float) -> list[Send]:
        """Answer a query.

        Raises:
            DeadlineExceeded: it has expired.
            FailedPrecondition: it has an answer, or this node was not asked.
        """
        query = command.query
        if query.deadline <= now:
            raise DeadlineExceeded(f"the query {query.name!r} no longer accepts answers")
        received = self._open.get(Identity(query.sender, query.boot_id, query.number))
        if received is None:
            raise FailedPrecondition(f"the query {query.name!r} was not sent to this node")
        if received.answer is not None:
            raise FailedPrecondition(f"the query {query.name!r} was already answered; only the first answer counts")
        # The answer takes the place of the receipt, and its repetitions start again at the shortest interval.
        return self._attempt(attrs.evolve(received, answer=command.payload, attempts=0), now)

    def acknowledged(self, ack: ReplyAck) -> None:
        """Stop repeating a reply that was acknowledged."""
        received = self._open.get(ack.identity)
        if received is None or ack.node != self._local().id:
            return
        # The acknowledgement must be for the reply that is being repeated now. For example, a late acknowledgement of
        # the receipt must not stop the answer.
        if ack.for_answer is (received.answer is not None):
            self._open[ack.identity] = attrs.evolve(received, next_at=_NEVER)

    def _attempt(self, received: ReceivedQuery, now: float) -> list[Send]:
        """Send the present reply to a query, which is the receipt or the answer, and schedule its repetition.

        This also stores the query in ``_open``.
        """
        # The interval doubles with each attempt.
        interval = min(self._config.gossip_interval * 2 ** min(received.attempts, _DOUBLINGS), _MAX_INTERVAL)
        left = received.deadline - now
        reply = Reply(received.identity, self._local().id, received.answer)
        sends = [Send(received.identity.sender, received.address, encode_reply(reply))]
        if received.attempts > 0 or left < _SHORT_OF_TIME * self._config.gossip_interval:
            relayed = encode_reply(msgspec.structs.replace(reply, is_relayed=True))
            sends += [Send(node.id, node.address, relayed) for node in self._relays(received.identity.sender)]
        next_at = now + interval * self._rng.uniform(1 - _JITTER, 1 + _JITTER)
        self._open[received.identity] = attrs.evolve(received, attempts=received.attempts + 1, next_at=next_at)
        return sends

    def _relays(self, asker: str) -> list[NodeInfo]:
        """Choose the random nodes through which a reply is also sent."""
        excluded = (asker, self._local().id)
        if asker == self._local().id:
            return []  # The reply does not cross the network.
        others = [node for node in self._members() if node.state is NodeState.ALIVE and node.id not in excluded]
        return self._rng.sample(others, min(self._config.query_relays, len(others)))

    def next_timer(self) -> float | None:
        """Return the Trio time at which :meth:`due` must run."""
        return min(min(received.deadline, received.next_at) for received in self._open.values()) if self._open else None

    def due(self, now: float) -> list[Send]:
        """Repeat replies that were not acknowledged, and drop expired queries."""
        sends: list[Send] = []
        for received in tuple(self._open.values()):
            if received.deadline <= now:
                del self._open[received.identity]
            elif received.next_at <= now:
                sends += self._attempt(received, now)
        return sends


_ASKED_AGAIN = 32
"""How many nodes are asked directly in one round."""

_MAX_UNKNOWN_REPLIES = 64
"""How many more replies than members are accepted: a new member may get a query before this node learns of it."""


def spread_time(config: GossipConfig, n_members: int) -> float:
    """Return the seconds in which gossip reaches nearly all nodes if no packets are lost."""
    # Gossip spreads like an epidemic, so the number of rounds grows with the logarithm of the size of the cluster.
    return config.gossip_interval * (math.log(n_members + 1) + 3) / (config.gossip_fanout / 2)


@attrs.frozen
class SentQuery:
    """An open query from this node, and the replies so far."""

    command: Ask
    """The command of the application, which waits for the outcome."""
    identity: Identity
    data: bytes = attrs.field(repr=False)
    """The encoded query."""
    expected: tuple[str, ...]
    """The ids of the nodes that should answer."""
    receipts: tuple[str, ...] = ()
    """The ids of the nodes that have sent a receipt or an answer."""
    answers: Mapping[str, bytes] = attrs.field(factory=dict)
    """The answers by node id."""


@attrs.define(eq=False)
class _OpenQuery:
    """A query that still accepts answers."""

    sent: SentQuery
    """The query as it was at its start. Its current replies are in the fields below."""
    missing: dict[str, None]
    """The nodes that should answer and have not. Like ``receipts``, this dictionary serves as an ordered set."""
    receipts: dict[str, None]
    answers: dict[str, bytes]
    again_at: float
    """When the nodes without a receipt are asked directly."""
    _frozen: SentQuery | None = None

    def changed(self) -> None:
        """Drop the cached result of :meth:`frozen`."""
        self._frozen = None

    def frozen(self) -> SentQuery:
        """Return the query and its replies as an immutable value."""
        if self._frozen is None:
            self._frozen = attrs.evolve(
                self.sent, receipts=tuple(self.receipts), answers=MappingProxyType(dict(self.answers))
            )
        return self._frozen

    def end(self) -> EndQuery:
        outcome = QueryOutcome(self.sent.expected, tuple(self.receipts), MappingProxyType(self.answers))
        return EndQuery(self.sent.command, outcome)


class SentQueries:
    """Manages the queries of this node.

    Args:
        local: returns this node's current information.
        members: returns every known node, including this one.
        config: the gossip settings.
        queue: the queue of encoded events and queries to gossip.
        known: the open queries of an earlier instance in this process.
        now: Trio time.
    """

    def __init__(
        self,
        *,
        local: Callable[[], NodeInfo],
        members: Callable[[], Sequence[NodeInfo]],
        config: GossipConfig,
        queue: UserQueue,
        known: Sequence[SentQuery],
        now: float,
    ) -> None:
        self._local = local
        self._members = members
        self._config = config
        self._queue = queue
        self._open = {sent.identity.number: _reopened(sent, now) for sent in known}
        self.late = 0
        """Answers that arrived after the end of their query, or that exceeded the limit."""

    def sent(self) -> tuple[SentQuery, ...]:
        """Return the open queries."""
        return tuple(entry.frozen() for entry in self._open.values())

    def ask(self, command: Ask, now: float) -> Query | EndQuery:
        """Ask a query.

        Returns:
            The query, for this node itself to answer; or its end, if no node matches or it has expired.

        Raises:
            ConfigError: the query is too large. Nothing has changed.
        """
        local = self._local()
        identity = Identity(local.id, local.boot_id, command.number)
        where = Selector.parse(command.where)
        query = Query(identity, command.deadline - now, local.address, where, command.name, command.payload)
        expected = tuple(node.id for node in self._members() if node.is_usable and where.matches(node.tags))
        sent = SentQuery(command, identity, encode_query(query), expected)
        again_at = now + spread_time(self._config, len(self._members()))
        entry = _OpenQuery(sent, missing=dict.fromkeys(expected), receipts={}, answers={}, again_at=again_at)
        if not expected or command.deadline <= now:
            return entry.end()
        self._open[command.number] = entry
        if expected != (local.id,):
            # Gossip is only needed if another node must answer.
            self._queue.put(("query", identity), Waiting(sent.data, command.deadline, is_own=True))
        return query

    def cancel(self, number: int) -> None:
        """Forget a query, if it is open, and stop gossiping it."""
        entry = self._open.pop(number, None)
        if entry is not None:
            self._queue.discard(("query", entry.sent.identity))

    def reply(self, reply: Reply, source: str) -> tuple[list[Send], list[EndQuery]]:
        """Process a receipt or an answer.

        Returns:
            The acknowledgement, and the end of the query if this was the last answer.
        """
        identity = reply.identity
        node = reply.node
        is_answer = reply.payload is not None
        ack = [Send(node, source, encode_reply_ack(ReplyAck(identity, node, for_answer=is_answer)))]
        entry = self._open.get(identity.number)
        if entry is not None and entry.sent.identity != identity:
            entry = None  # The reply is for an earlier process, whose query had the same number.
        # Ignore the reply if its query has ended, or if it comes from a further node when too many have replied.
        if entry is None or (node not in entry.receipts and len(entry.receipts) >= self._most_replies()):
            if is_answer:
                self.late += 1
            return ack, []
        if node not in entry.receipts:  # An answer counts as a receipt too.
            entry.receipts[node] = None
            entry.changed()
        if reply.payload is not None and node not in entry.answers:
            entry.answers[node] = reply.payload
            entry.missing.pop(node, None)
            entry.changed()
        return ack, self._end_if_complete(entry)

    def _most_replies(self) -> int:
        return min(self._config.max_query_answers, len(self._members()) + _MAX_UNKNOWN_REPLIES)

    def _end_if_complete(self, entry: _OpenQuery) -> list[EndQuery]:
        """If no answer is missing, close the query and return its end, in a list. Otherwise return an empty list."""
        if entry.missing:
            return []
        self.cancel(entry.sent.identity.number)
        return [entry.end()]

    def next_timer(self) -> float | None:
        """Return the Trio time at which :meth:`due` must run."""
        if not self._open:
            return None
        return min(min(entry.sent.command.deadline, entry.again_at) for entry in self._open.values())

    def due(self, now: float) -> tuple[list[Send], list[EndQuery]]:
        """Repeat queries to the nodes that have sent no receipt, and end the queries that have expired."""
        sends = list[Send]()
        ended = list[EndQuery]()
        for entry in tuple(self._open.values()):
            if entry.sent.command.deadline <= now:
                entry.missing.clear()  # This ends the query below.
            elif entry.again_at <= now:
                entry.again_at = now + 2 * self._config.gossip_interval
                sends += self._ask_again(entry, now)
            ended += self._end_if_complete(entry)
        return sends, ended

    def _ask_again(self, entry: _OpenQuery, now: float) -> list[Send]:
        """Stop waiting for nodes that have gone, and send the query directly to some nodes without a receipt."""
        usable = {node.id: node.address for node in self._members() if node.is_usable}
        for node_id in [node_id for node_id in entry.missing if node_id not in usable]:
            del entry.missing[node_id]
        unreached = [node_id for node_id in entry.missing if node_id not in entry.receipts][:_ASKED_AGAIN]
        for node_id in unreached:
            # The nodes that are asked now come last next time.
            entry.missing[node_id] = entry.missing.pop(node_id)
        data = with_remaining(entry.sent.data, entry.sent.command.deadline - now)
        return [Send(node_id, usable[node_id], data) for node_id in unreached]


def _reopened(sent: SentQuery, now: float) -> _OpenQuery:
    """Continue a query of an earlier instance in this process. The nodes without a receipt are asked again now."""
    missing = {node_id: None for node_id in sent.expected if node_id not in sent.answers}
    return _OpenQuery(sent, missing, dict.fromkeys(sent.receipts), dict(sent.answers), now)


@attrs.frozen
class QueryState:
    """The state of all queries."""

    sent: tuple[SentQuery, ...] = ()
    """The open queries of this node."""
    received: tuple[ReceivedQuery, ...] = ()
    """The open queries that this node should answer."""
    windows: Mapping[str, Window] = attrs.field(factory=dict)
    """Which queries have been seen, by the id of the asking node."""


class QueryMachine:
    """Asks queries, answers them, and forwards replies.

    Args:
        local: returns this node's current information.
        members: returns every known node, including this one.
        config: the gossip settings.
        rng: the source of randomness.
        queue: the queue of encoded events and queries to gossip.
        known: the state of an earlier instance in this process.
        now: Trio time.
    """

    def __init__(
        self,
        *,
        local: Callable[[], NodeInfo],
        members: Callable[[], Sequence[NodeInfo]],
        config: GossipConfig,
        rng: random.Random,
        queue: UserQueue,
        known: QueryState,
        now: float,
    ) -> None:
        self._local = local
        self._queue = queue
        self._sent = SentQueries(
            local=local,
            members=members,
            config=config,
            queue=queue,
            known=known.sent,
            now=now,
        )
        self._received = ReceivedQueries(
            local=local, members=members, config=config, rng=rng, known=known.received, windows=known.windows
        )

    @property
    def late(self) -> int:
        """Answers that arrived too late, or that exceeded the limit."""
        return self._sent.late

    @property
    def refused(self) -> int:
        """Queries that were rejected because too many were open."""
        return self._received.refused

    def state(self) -> QueryState:
        """Return the current state of all queries."""
        asker = self._sent
        answerer = self._received
        return QueryState(asker.sent(), answerer.received(), answerer.windows())

    # --- commands from the application

    def ask(self, command: Ask, now: float) -> list[UserEffect]:
        """Ask all nodes.

        Raises:
            ConfigError: the query is too large. Nothing has changed.
        """
        query = self._sent.ask(command, now)
        # Gossip does not bring this node its own query, so the node takes the query here. If no node matches, or the
        # deadline has passed, `query` is instead an `EndQuery`, the effect that gives the application its outcome.
        return self._take(query, now) if isinstance(query, Query) else [query]

    def cancel(self, number: int) -> None:
        """Forget a query of this node."""
        self._sent.cancel(number)

    def respond(self, command: Respond, now: float) -> list[UserEffect]:
        """Answer a query; raises like :meth:`ReceivedQueries.respond`."""
        return self._route(self._received.respond(command, now), now)

    # --- what comes in

    def query(self, query: Query, data: bytes, now: float) -> list[UserEffect]:
        """Process a query: gossip it, and answer it if this node matches."""
        if query.identity.sender == self._local().id or query.remaining <= 0:
            return []  # This node has taken its own query in `ask`, and an expired query is not passed on.
        if not self._received.is_new(query.identity):
            return []
        self._queue.put(("query", query.identity), Waiting(data, now + query.remaining))
        return self._take(query, now)

    def _take(self, query: Query, now: float) -> list[UserEffect]:
        """Send the receipt and pass the query to the application, if this node should answer it."""
        sends = self._received.take(query, now)
        if sends is None:
            return []
        received = QueryReceived(
            sender=query.identity.sender,
            name=query.name,
            payload=query.payload,
            number=query.identity.number,
            deadline=now + query.remaining,
            boot_id=query.identity.boot_id,
            at=now,
        )
        return [*self._route(sends, now), Emit(received)]

    def reply(self, reply: Reply, source: str, now: float) -> list[UserEffect]:
        """Process a receipt or an answer, or forward it."""
        asker = reply.identity.sender
        if asker != self._local().id:
            # This node is only a relay. It clears the flag, so that the reply is forwarded only once. It knows the
            # asker only by its id, so the address is None.
            passed_on = encode_reply(msgspec.structs.replace(reply, is_relayed=False))
            return [Send(asker, None, passed_on)] if reply.is_relayed else []
        sends, ended = self._sent.reply(reply, source)
        return [*self._route(sends, now), *ended]

    def acknowledge(self, ack: ReplyAck) -> None:
        """Process the acknowledgement of a reply."""
        self._received.acknowledged(ack)

    def _route(self, sends: Sequence[Send], now: float) -> list[UserEffect]:
        """Return the messages to send, and handle the messages to this node itself immediately."""
        effects: list[UserEffect] = []
        for send in sends:
            if send.node_id != self._local().id:
                effects.append(send)
                continue
            match decode_user(send.data):
                case Reply() as reply:
                    effects += self.reply(reply, self._local().address, now)
                case ReplyAck() as ack:
                    self.acknowledge(ack)
        return effects

    # --- timers

    def next_timer(self) -> float | None:
        """Return the Trio time at which :meth:`on_timer` must run."""
        return earlier(self._sent.next_timer(), self._received.next_timer())

    def on_timer(self, now: float) -> list[UserEffect]:
        """Repeat messages and end queries that are due."""
        sends, ended = self._sent.due(now)
        return [*self._route([*sends, *self._received.due(now)], now), *ended]
