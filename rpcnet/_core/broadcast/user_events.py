"""User events and queries: what applications send to each other by gossip.

An *event* goes to all nodes, and has no reply. A *query* goes to the nodes that match a selector, and collects their
answers (``queries.py``). Both are encoded as byte *strings*, which are piggybacked on the datagrams of the membership
protocol. :class:`UserEventMachine` does no I/O. Its caller, the membership task, takes strings from it when a datagram
has room, passes received strings to it, and performs the returned effects in order.

The rules of this file:

* An event is delivered once to every node, including its sender, in the order of the sender's numbers
  (``event_order.py``). Every node passes on what is new to it. A node that joins more than ``event_gap_timeout``
  seconds after an event does not get it.
* Events are not acknowledged. A node that receives a later event requests the missing ones, so only the last events
  before a pause can be lost, which is unlikely. Use a query or a call for anything that must arrive.
* Gossip continues as long as strings wait, which ``len()`` of the machine tells.
* The application must wait with new events and queries while :attr:`UserEventMachine.has_room` is false. That is the
  case while too many strings, from any node, have not yet been sent in one full round of gossip. So all nodes together
  publish no more than gossip can carry. A node without peers queues nothing.
* The task may be restarted after a crash. A new machine in the same process then continues from the old machine's
  :class:`UserState`: it reuses no numbers, delivers nothing twice, and still sends the waiting strings.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING

import attrs

from rpcnet._core.signals import Ask, Publish, Respond
from rpcnet._core.timers import earlier
from rpcnet._util.by_fields import ByFields
from rpcnet.config import GossipConfig
from rpcnet.events import NodeInfo, UserEvent

from .event_order import EventOrder, EventRepair, Heard, Kept
from .queries import QueryMachine, QueryState, spread_time
from .user_event_queue import Key, UserQueue, Waiting
from .user_messages import (
    Emit,
    Event,
    Identity,
    Missing,
    Query,
    Reply,
    Send,
    UserEffect,
    decode_user,
    encode_event,
    encode_missing,
)

if TYPE_CHECKING:
    import random

__all__ = ["Emit", "Send", "UserEffect", "UserEventMachine", "UserState", "UserStatistics"]

_ASKS_SENDER = 0.5
"""The share of requests for missing events that go to their sender. The others go to random members, so that a sender
does not get a request from every node."""


@attrs.frozen(eq=False, repr=False)
class UserStatistics(ByFields):
    """Counters of user events and queries."""

    published: int = 0
    """Events that this node has published."""
    delivered: int = 0
    """Events from all nodes that were delivered to the application."""
    repeated: int = 0
    """Events that arrived again, or after they had been skipped."""
    skipped: int = 0
    """Events that did not arrive in time."""
    dropped: int = 0
    """Events and queries that are no longer passed on because there were too many."""
    late_answers: int = 0
    """Answers that arrived after the end of their query, or that exceeded the limit."""
    refused_questions: int = 0
    """Queries that were rejected because too many were open."""
    waiting: int = 0
    """Events and queries that wait to be sent to other nodes."""


@attrs.frozen
class UserState:
    """The state that outlives the machine, and that the node reads."""

    boot_id: int
    """The boot id under which the events in ``recent`` were published. A node's boot id grows whenever it starts."""
    number: int = 0
    """The number of the last published event."""
    waiting: tuple[tuple[Key, Waiting], ...] = ()
    """This node's own strings that wait to be sent."""
    recent: tuple[Kept, ...] = ()
    """The latest own events, for nodes that missed one."""
    heard: Mapping[str, Heard] = attrs.field(factory=dict)
    """The progress in delivering the events of each sender."""
    queries: QueryState = attrs.field(factory=QueryState)
    """The state of the queries."""
    statistics: UserStatistics = attrs.field(factory=UserStatistics)
    """The counters, as of the last change of any other field."""


class UserEventMachine:
    """Handles the user events and queries of one node.

    Args:
        local: returns this node's current information.
        members: returns every known node, including this one.
        config: the gossip settings.
        rng: the source of randomness.
        now: Trio time.
        known: the state of an earlier machine in this process; None for the first one.
    """

    def __init__(
        self,
        *,
        local: Callable[[], NodeInfo],
        members: Callable[[], Sequence[NodeInfo]],
        config: GossipConfig,
        rng: random.Random,
        now: float,
        known: UserState | None = None,
    ) -> None:
        self._local = local
        self._members = members
        self._config = config
        self._rng = rng
        self._round = config.gossip_fanout
        """To how many nodes one round of gossip goes."""
        known = UserState(local().boot_id) if known is None else known
        self._boot_id = known.boot_id
        self._number = known.number
        self._before = known.statistics
        """The counters of the earlier machines of this process."""
        self._delivered = 0
        self._queue = UserQueue(multiplier=config.transmit_multiplier, size=config.max_queued_events)
        for key, waiting in known.waiting:
            self._queue.put(key, waiting)
        self._order = EventOrder(
            gap_timeout=config.event_gap_timeout,
            max_senders=config.max_event_senders,
            max_held=config.max_queued_events,
            known=known.heard,
            gossip_delay=lambda: spread_time(config, len(members())),
            interval=2 * config.gossip_interval,
        )
        self._repair = EventRepair(
            spread_after=config.event_gap_timeout, interval=config.gossip_interval, known=known.recent
        )
        self._queries = QueryMachine(
            local=local,
            members=members,
            config=config,
            rng=rng,
            queue=self._queue,
            known=known.queries,
            now=now,
        )
        self._state: UserState | None = None
        """The cached result of :meth:`state`; every change resets it to None."""

    def __len__(self) -> int:
        return len(self._queue)

    @property
    def next_bytes(self) -> int:
        """The size of the next string in a datagram, with its length field; 0 if no string waits."""
        return self._queue.next_bytes

    @property
    def waiting_bytes(self) -> int:
        """The size of all waiting strings in datagrams, with their length fields."""
        return self._queue.waiting_bytes

    def state(self) -> UserState:
        """Return the state for the next machine; the same object until something changes."""
        if self._state is None:
            self._state = UserState(
                boot_id=self._boot_id,
                number=self._number,
                waiting=self._queue.own(),
                recent=self._repair.kept(),
                heard=self._order.heard(),
                queries=self._queries.state(),
                statistics=self.statistics(),
            )
        return self._state

    def statistics(self) -> UserStatistics:
        """Return the counters of this process."""
        before = self._before
        return UserStatistics(
            published=self._number,
            delivered=before.delivered + self._delivered,
            repeated=before.repeated + self._order.repeated,
            skipped=before.skipped + self._order.skipped,
            dropped=before.dropped + self._queue.dropped,
            late_answers=before.late_answers + self._queries.late,
            refused_questions=before.refused_questions + self._queries.refused,
            waiting=len(self._queue),
        )

    # --- gossip

    def take(self, budget_bytes: int, n_members: int, now: float) -> list[bytes]:
        """Return strings for a datagram, and count each as sent once.

        Args:
            budget_bytes: the space for them, including ``STRING_OVERHEAD`` bytes for each length field.
            n_members: the size of the cluster, for the transmit limit.
            now: Trio time.
        """
        return self.take_many((budget_bytes,), n_members, now)[0]

    def take_many(self, budgets: Sequence[int], n_members: int, now: float) -> list[list[bytes]]:
        """Return strings for several datagrams to the same receiver, without repeating any."""
        self._round = min(self._config.gossip_fanout, max(n_members - 1, 1))
        n_own = self._queue.n_own
        taken = self._queue.take_many(budgets, n_members, now)
        # The state has only this node's own strings, so it only changes if one of them has just left the queue.
        if self._queue.n_own != n_own:
            self._state = None
        return taken

    def handle(self, data: bytes, source: str, now: float) -> list[UserEffect]:
        """Process a string from the user section of a datagram.

        Raises:
            MessageError: it is malformed. Nothing has changed.
        """
        message = decode_user(data)
        if isinstance(message, Event):
            return self._receive(message, data, now)
        if isinstance(message, Missing):
            return self._send_again(message, source, now)
        self._state = None
        if isinstance(message, Query):
            return self._queries.query(message, data, now)
        if isinstance(message, Reply):
            return self._queries.reply(message, source, now)
        self._queries.acknowledge(message)
        return []

    def _receive(self, event: Event, data: bytes, now: float) -> list[UserEffect]:
        """Process an event of another node: pass it on if it is new, and deliver the events that are next in order."""
        if event.identity.sender == self._local().id:
            return []
        delivered = self._order.accept(event, now)
        if delivered is None:
            return []
        self._state = None
        self._queue.put(("event", event.identity), Waiting(data))
        self._repair.keep_of_others(event.identity, data)
        return self._deliver(delivered, now)

    def _send_again(self, missing: Missing, source: str, now: float) -> list[UserEffect]:
        """Answer a request for missing events. This node's own events are kept apart from those of other senders."""
        is_own = missing.identity.sender == self._local().id and missing.identity.boot_id == self._boot_id
        return [*self._repair.repair(missing, source, now, is_own=is_own)]

    def _deliver(self, events: Sequence[Event], now: float) -> list[UserEffect]:
        self._delivered += len(events)
        return [Emit(_user_event(event, now)) for event in events]

    # --- commands from the application

    @property
    def has_room(self) -> bool:
        """Whether gossip can carry another event or query now."""
        # Count the strings that have not yet been sent to as many nodes as one round of gossip reaches.
        return self._queue.n_sent_below(self._round) < self._config.max_waiting_events or not self._has_peers()

    def publish(self, command: Publish, now: float) -> list[UserEffect]:
        """Publish an event to all nodes; the name and the payload must be valid."""
        local = self._local()
        if local.boot_id != self._boot_id:
            # The node has raised its boot id, to get above an earlier process whose clock was ahead. Receivers ignore
            # lower boot ids, so events need the new one. The earlier events had the old boot id, and are forgotten here
            # so that the next event does not make receivers wait for them.
            self._boot_id = local.boot_id
            self._repair.forget_own()
        identity = Identity(local.id, self._boot_id, self._number + 1)
        # `behind` tells the receivers how many earlier events of this node may still be on their way to them.
        event = Event(identity, self._repair.behind(identity.number, now), command.name, command.payload)
        data = encode_event(event)
        self._number = identity.number
        self._state = None
        self._repair.keep(Kept(identity.number, now, data))
        if self._has_peers():
            self._queue.put(("event", identity), Waiting(data, is_own=True))
        return self._deliver([event], now)

    def ask(self, command: Ask, now: float) -> list[UserEffect]:
        """Ask all nodes a query; name, payload and selector must be valid.

        Raises:
            ConfigError: the query is too large. Nothing has changed.
        """
        self._state = None
        return self._queries.ask(command, now)

    def cancel_query(self, number: int) -> None:
        """Forget a query of this node."""
        self._state = None
        self._queries.cancel(number)

    def respond(self, command: Respond, now: float) -> list[UserEffect]:
        """Answer a query.

        Raises:
            DeadlineExceeded: it has expired.
            FailedPrecondition: it has an answer, or this node was not asked.
        """
        self._state = None
        return self._queries.respond(command, now)

    def _has_peers(self) -> bool:
        local_id = self._local().id
        return any(node.is_usable and node.id != local_id for node in self._members())

    # --- timers

    def next_timer(self) -> float | None:
        """Return the Trio time at which :meth:`on_timer` must run."""
        return earlier(self._order.next_timer(), self._queries.next_timer())

    def on_timer(self, now: float) -> list[UserEffect]:
        """Deliver events that have waited too long for missing ones, repeat messages, and end queries."""
        timer = self.next_timer()
        if timer is None or timer > now:
            return []
        self._state = None
        return self._deliver(self._order.due(now), now) + self._queries.on_timer(now) + self._request_missing(now)

    def _request_missing(self, now: float) -> list[UserEffect]:
        """Request missing events from their sender, or from another member that may have received them."""
        gaps = self._order.missing(now)
        local_id = self._local().id
        if not gaps:
            return []
        others = [node.id for node in self._members() if node.is_usable and node.id != local_id]
        asked: dict[str, str] = {}  # By sender: the node that is asked for all of that sender's gaps.
        for first, _ in gaps:  # A gap is the identity of its first event, and the number of its events.
            if first.sender not in asked:
                asks_sender = first.sender in others and self._rng.random() < _ASKS_SENDER
                asked[first.sender] = first.sender if asks_sender or not others else self._rng.choice(others)
        # The None is for an address, which only a receiver that is not a known member needs.
        return [
            Send(asked[first.sender], None, encode_missing(Missing(first, local_id, count))) for first, count in gaps
        ]


def _user_event(event: Event, now: float) -> UserEvent:
    identity = event.identity
    return UserEvent(
        sender=identity.sender,
        name=event.name,
        payload=event.payload,
        number=identity.number,
        boot_id=identity.boot_id,
        at=now,
    )
