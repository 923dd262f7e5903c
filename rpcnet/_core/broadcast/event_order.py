"""Ordering, deduplication and repair of user events.

An application publishes *user events* to all nodes. They spread by gossip, so they may arrive twice, out of order, or
not at all. Each sender therefore numbers its events. Suppose that 1, 2 and 5 arrive from one sender. The node delivers
1 and 2, and *holds* 5 behind the *gap* 3 to 4. If gossip does not fill the gap soon, the node requests these events. If
they still do not come, it *skips* them, and delivers 5.

The rules of ordering (:class:`EventOrder`):

* A sender has a new, higher *boot id* whenever it starts. Events with the same sender and boot id are delivered in the
  order of their numbers, each at most once.
* An event is held for a bounded time, and only so many events are held. Skipped events are counted, and are ignored if
  they still arrive.
* A gap is only requested when gossip should have filled it, because the missing events may still be on their way. All
  such gaps of a sender are requested together, again and again until they are skipped.
* The first event from an unknown sender says where to begin: at the sender's oldest event that may not have reached all
  nodes by then. So a new member neither waits for nor delivers events from before it joined.
* A higher boot id means that the sender has restarted. The held events of its old boot are delivered, and a new
  sequence begins. Events with lower boot ids are ignored.
* If there are too many senders, the least recently heard ones are forgotten.

The rules of repair (:class:`EventRepair`):

* A node keeps its own latest 1,024 events, and as many from all other nodes together, for the nodes that missed them.
  Older events cannot be repaired.
* A node with a gap asks either the sender or a random other member. That member may have the events even if the sender
  has left just after publishing them.
* A node only resends a bounded number of events per gossip interval, however many nodes ask.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from types import MappingProxyType

import attrs

from rpcnet._util.bounded_dict import BoundedDict

from .user_messages import MAX_BEHIND, MAX_MISSING, Event, Identity, Missing, Send

_WINDOW = 256  # How many of the latest numbers a ``Window`` remembers.
_MAX_REQUESTS = 16  # How many requests for the gaps of one sender are made at once.


@attrs.frozen
class Heard:
    """The progress in delivering the events of one sender."""

    boot_id: int
    next: int
    """The number of the next event to deliver."""


@attrs.frozen
class Window:
    """Which numbers of one boot of a sender have been seen. Queries use it, because their order does not matter."""

    boot_id: int
    highest: int = 0
    mask: int = 0
    """Bit n says whether ``highest - n`` has been seen; lower numbers than the mask covers count as seen.

    For example, after 7 and 5 have been seen, ``highest`` is 7 and the mask is ``0b101``.
    """

    def add(self, boot_id: int, number: int) -> Window | None:
        """Return the window with one more number; None if that number has been seen before."""
        if boot_id > self.boot_id:
            return Window(boot_id, number, 1)
        if boot_id < self.boot_id:
            return None
        if number > self.highest:
            shift = min(number - self.highest, _WINDOW)
            return Window(boot_id, number, (self.mask << shift | 1) & ((1 << _WINDOW) - 1))
        behind = self.highest - number
        is_seen = behind >= _WINDOW or self.mask >> behind & 1
        if is_seen:
            return None
        return Window(boot_id, self.highest, self.mask | 1 << behind)


class EventOrder:
    """Puts the events of each sender in order.

    Args:
        gap_timeout: seconds that an event waits for an earlier one.
        max_senders: how many senders are remembered.
        max_held: how many events wait, over all senders.
        known: the progress that an earlier instance had made, if the task that owns it was restarted.
        gossip_delay: returns the seconds in which gossip should deliver a missing event.
        interval: seconds between two requests for the same gap.
    """

    def __init__(
        self,
        *,
        gap_timeout: float,
        max_senders: int,
        max_held: int,
        known: Mapping[str, Heard],
        gossip_delay: Callable[[], float],
        interval: float,
    ) -> None:
        self._gap_timeout = gap_timeout
        self._gossip_delay = gossip_delay
        self._interval = interval
        self._ask_at: dict[str, float] = {}
        """When the gaps of each sender are requested next."""
        self._max_senders = max_senders
        self._max_held = max_held
        self._heard = dict(known)
        """The progress of each sender, the least recently heard first."""
        self._held: dict[str, dict[int, tuple[Event, float]]] = {}
        """By sender and number: each held event and when it arrived, in the order of arrival."""
        self._n_held = 0
        self._state: Mapping[str, Heard] | None = None
        """The cached result of :meth:`heard`."""
        self.skipped = 0
        """Events that did not arrive in time."""
        self.repeated = 0
        """Events that had arrived before, or that had been skipped."""

    def heard(self) -> Mapping[str, Heard]:
        """Return the progress of each sender; the same object until something changes."""
        if self._state is None:
            self._state = MappingProxyType(dict(self._heard))
        return self._state

    def accept(self, event: Event, now: float) -> list[Event] | None:
        """Add an event.

        Returns:
            The events to deliver now; None if the event has been seen before.
        """
        sender = event.identity.sender
        boot_id = event.identity.boot_id
        number = event.identity.number
        heard = self._heard.get(sender)
        delivered = list[Event]()
        if heard is None or boot_id > heard.boot_id:
            # The sender is new or has restarted. Deliver all that is held of its old boot, and begin a new sequence.
            # ``behind`` says how many earlier events may still be on their way. For example, event 9 with a ``behind``
            # of 2 makes the sequence begin at 7.
            delivered = self._release(sender, float("inf"))
            heard = Heard(boot_id, max(1, number - event.behind))
        elif boot_id < heard.boot_id or number < heard.next or number in self._held.get(sender, ()):
            self.repeated += 1
            return None

        # Every event is first held, and then delivered if it is next in turn.
        self._heard.pop(sender, None)  # This moves the sender to the end, as the most recently heard.
        self._heard[sender] = heard
        self._state = None
        self._hold(sender, number, event, now)
        delivered += self._in_turn(sender) + self._within_bounds()
        if sender in self._held and sender not in self._ask_at:  # There is a new gap, which gossip may still fill.
            self._ask_at[sender] = now + self._gossip_delay()
        return delivered

    def _hold(self, sender: str, number: int, event: Event, now: float) -> None:
        self._held.setdefault(sender, {})[number] = (event, now)
        self._n_held += 1

    def _in_turn(self, sender: str) -> list[Event]:
        """Remove and return a sender's held events up to the first gap."""
        held = self._held.get(sender, {})
        delivered = list[Event]()
        heard = self._heard[sender]
        number = heard.next
        while number in held:
            event, _ = held.pop(number)
            delivered.append(event)
            number += 1
        if delivered:
            self._n_held -= len(delivered)
            self._heard[sender] = Heard(heard.boot_id, number)
            self._state = None
        if not held:
            self._held.pop(sender, None)
            self._ask_at.pop(sender, None)
        return delivered

    def _release(self, sender: str, until: float) -> list[Event]:
        """Skip a sender's gaps until no event is held that arrived by ``until``; return the events to deliver."""
        delivered: list[Event] = []
        # Each pass skips the first gap, and `_in_turn` then removes at least the event behind that gap from `held`.
        while (held := self._held.get(sender)) and _oldest(held) <= until:
            heard = self._heard[sender]
            first = min(held)
            self.skipped += first - heard.next
            self._heard[sender] = Heard(heard.boot_id, first)
            self._state = None
            delivered += self._in_turn(sender)
        return delivered

    def _within_bounds(self) -> list[Event]:
        """Enforce the limits on held events and on senders; return the events that this releases."""
        delivered: list[Event] = []
        # `_release` removes at least the event that has waited longest, and so lowers `_n_held`.
        while self._n_held > self._max_held:
            sender = min(self._held, key=lambda sender: _oldest(self._held[sender]))
            delivered += self._release(sender, _oldest(self._held[sender]))
        while len(self._heard) > self._max_senders:
            sender = next(iter(self._heard))
            delivered += self._release(sender, float("inf"))
            del self._heard[sender]
        return delivered

    def next_timer(self) -> float | None:
        """Return the Trio time at which an event has waited long enough, or a gap must be requested."""
        if not self._held:
            return None
        oldest = min(_oldest(held) for held in self._held.values())
        return min(oldest + self._gap_timeout, *self._ask_at.values())

    def due(self, now: float) -> list[Event]:
        """Skip the gaps behind which events have waited long enough, and return the events to deliver."""
        delivered: list[Event] = []
        for sender in tuple(self._held):
            held = self._held[sender]
            if _oldest(held) + self._gap_timeout <= now:
                delivered += self._release(sender, now - self._gap_timeout + _ROUNDING)
        return delivered

    def missing(self, now: float) -> list[tuple[Identity, int]]:
        """Return the gaps to request now, each as its first event and the number of events."""
        requests: list[tuple[Identity, int]] = []
        for sender, at in self._ask_at.items():
            if at <= now:
                self._ask_at[sender] = now + self._interval
                requests += self._gaps(sender, now - self._gossip_delay() + _ROUNDING)
        return requests

    def _gaps(self, sender: str, until: float) -> list[tuple[Identity, int]]:
        """Return the gaps of a sender before the events that arrived by ``until``, split to fit into requests.

        For example, 3 is the next event to deliver, and 5 and 9 are held. The requests are then for two events from 3
        on, and for three events from 6 on. If 9 has arrived after ``until``, there is only the first request.
        """
        heard = self._heard[sender]
        held = self._held[sender]
        requests: list[tuple[Identity, int]] = []
        first = heard.next
        for number in sorted(number for number, (_, arrived_at) in held.items() if arrived_at <= until):
            while first < number and len(requests) < _MAX_REQUESTS:
                if first in held:
                    first += 1
                    continue
                # The request ends before the next held event, or at the limit.
                count = next((n for n in range(1, MAX_MISSING) if first + n in held), MAX_MISSING)
                requests.append((Identity(sender, heard.boot_id, first), count))
                first += count
        return requests


_ROUNDING = 1e-6
"""Seconds by which adding and subtracting the same times may differ."""


def _oldest(held: Mapping[int, tuple[Event, float]]) -> float:
    """Return when the event arrived that has been held longest."""
    _, arrived_at = next(iter(held.values()))
    return arrived_at


_MAX_KEPT = 1024  # Enough for publishing at full speed while a gap may still be requested; up to 600 bytes each.
_PER_INTERVAL = 128  # How many events a node resends per gossip interval.


@attrs.frozen
class Kept:
    """A published event."""

    number: int
    at: float
    """When it was published, in Trio time."""
    data: bytes = attrs.field(repr=False)


class EventRepair:
    """Keeps the latest events that this node has published or received, and resends them on request.

    Args:
        spread_after: seconds after which an event should have reached all nodes.
        interval: seconds to which the limit on repeated events applies.
        known: the latest events of an earlier instance in this process.
    """

    def __init__(self, *, spread_after: float, interval: float, known: Sequence[Kept]) -> None:
        self._spread_after = spread_after
        self._interval = interval
        self._kept: BoundedDict[int, Kept] = BoundedDict(_MAX_KEPT, {kept.number: kept for kept in known})
        self._others: BoundedDict[Identity, bytes] = BoundedDict(_MAX_KEPT)
        """The latest events of other nodes, encoded. ``_kept`` has this node's own events, by number."""
        self._frozen: tuple[Kept, ...] | None = None
        """The cached result of :meth:`kept`."""
        # The start of the current interval, and the events that were resent in it.
        self._began = 0.0
        self._n_sent = 0

    def kept(self) -> tuple[Kept, ...]:
        """Return the latest own events, oldest first; the same object until another one is published."""
        if self._frozen is None:
            self._frozen = tuple(self._kept.values())
        return self._frozen

    def keep(self, kept: Kept) -> None:
        """Keep an event that this node has published, and drop the oldest if there are too many."""
        self._kept[kept.number] = kept
        self._frozen = None

    def forget_own(self) -> None:
        """Drop the events that this node has published."""
        self._kept.clear()
        self._frozen = None

    def keep_of_others(self, identity: Identity, data: bytes) -> None:
        """Keep an event from another node, and drop the oldest if there are too many."""
        self._others[identity] = data

    def behind(self, number: int, now: float) -> int:
        """Return how many own events before the event ``number`` may not have reached all nodes yet.

        For example, if event 7 is the oldest event that may still be spreading, the result for event 10 is 3.
        """
        oldest = number
        for kept in reversed(self._kept.values()):
            if kept.at < now - self._spread_after or number - kept.number > MAX_BEHIND:
                break
            oldest = kept.number
        return number - oldest

    def repair(self, missing: Missing, source: str, now: float, *, is_own: bool) -> Sequence[Send]:
        """Resend the events that another node is missing, if they are kept; ``is_own`` if they are this node's."""
        if now >= self._began + self._interval:
            self._began = now
            self._n_sent = 0
        first = missing.identity.number
        numbers = range(first, first + missing.count)
        if is_own:
            available = [self._kept[number].data for number in numbers if number in self._kept]
        else:
            wanted = [attrs.evolve(missing.identity, number=number) for number in numbers]
            available = [self._others[identity] for identity in wanted if identity in self._others]
        available = available[: _PER_INTERVAL - self._n_sent]
        self._n_sent += len(available)
        return [Send(missing.node, source, data) for data in available]
