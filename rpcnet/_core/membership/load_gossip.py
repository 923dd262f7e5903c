"""Load reports: how nodes tell each other how busy they are.

Clients use the loads of nodes to balance their calls. :class:`LoadMeter` measures the load of this node, and
:class:`LoadGossip` spreads it and receives the loads of the others. Below, N is the size of the cluster.

The rules of this file:

* A load is the number of calls in progress, averaged over some seconds, plus one for each 10 ms by which the event loop
  is late. A node at its limit of handlers reports the highest load.
* Loads are rounded to *steps*, two per doubling (0, 1, 2, 3, 4, 6, 8, 12 ...). The reported load only changes when the
  average has moved away from it by more than a factor of 1.5. So a fluctuating load is reported once, and an idle node
  reports nothing.
* A node reports a change at most every two seconds, in large clusters every ``N / 8`` seconds. It repeats an unchanged
  load after four such intervals or after half a minute, whichever is longer. A load that is not repeated expires.
* Loads are piggybacked on the pings of the failure detector and their answers, and never cause a datagram. A datagram
  carries at most 16, and a node passes each on four times. So the traffic is at most half a kilobyte per second.
* The latest report counts, and receivers tell which one that is from its age. Ages may be wrong by a second or two, but
  a node's reports are too far apart for that to matter.

Loads are sent as one byte string in a datagram's section for user data. ``key`` is the beginning of a node's id, and
``boot`` the end of its *boot id*, which tells the starts of a node apart. The layout, with sizes in bytes::

    LOADS 1 | age ms 2, key 8, boot 2, step 1 | ...
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Sequence

import msgspec

from rpcnet._core.common_signals import LoadReported
from rpcnet.events import NodeState

from .gossip import MUCH_NEWS, RefreshQueue
from .messages import MessageError
from .roster import Roster

LOADS = b"\x07"
"""The first byte of a string of loads."""

_FULL_STEP = 41  # The highest step, which stands for a node at its limit.
_ENTRY = struct.Struct("!8sHB")  # Key, boot and step, as they are put into the queue.
_AGED = struct.Struct("!H8sHB")  # An entry as it is sent: the queue puts the age in front.
_MOST_AT_ONCE = 16  # Loads in one datagram.
_TRANSMISSIONS = 4  # How often a node passes each load on.
_LEAST_INTERVAL = 2.0
_MEMBERS_PER_SECOND = 8.0  # All nodes together report at most this many changes per second.
_REPEAT_AFTER = 30.0
_REPEAT_INTERVALS = 4.0
_LEASE = 3.0  # A load expires after this many times the period in which it should be repeated.
_DOUBT = 1.0  # Seconds. Ages are inexact, so a report that is not newer by this much counts as a copy.
_HALF_LIFE = 2.0  # Seconds in which a measurement loses half of its weight in the average.
_LATENESS_OF_A_CALL = 0.01  # This many seconds of lateness weigh as much as one call.
_HYSTERESIS = 1.5  # The average must leave the reported load by this factor before another load is reported.
_IDLE_AFTER = 60.0  # Seconds without a call after which the lateness of the event loop no longer counts.


def value_of(step: int) -> int:
    """Return the load that a step represents: 0, 1, 2, 3, 4, 6, 8, 12, 16 and so on."""
    if step < 2:
        return step
    # An even step is a power of two, and the following odd step is 1.5 times as much.
    return (2 + step % 2) << (step // 2 - 1)


FULL = value_of(_FULL_STEP)
"""The highest load, reported by a node at its limit of handlers."""


def step_of(load: float) -> int:
    """Return the highest step that does not exceed a load."""
    if load < 2:
        return int(load >= 1)
    octave = int(load).bit_length() - 1
    step = 2 * octave
    if load >= 3 << (octave - 1):  # That is 1.5 * 2**octave.
        step += 1
    return min(step, _FULL_STEP)


class LoadMeter:
    """Measures how busy this node is.

    Args:
        load: the load reported before.
    """

    def __init__(self, now: float, load: int = 0) -> None:
        self.load = load
        """The load to report."""
        self._mean = self._lateness = 0.0
        """The moving average of the load, and the lateness in the previous measurement."""
        self._at = now  # The time of the previous measurement.
        self._idle_from = now
        """From when on the node counts as idle, so that its lateness is ignored."""

    def observe(
        self, calls: int, lateness: float, now: float, *, is_full: bool = False, was_called: bool = False
    ) -> bool:
        """Add a measurement; return whether the load has changed.

        Args:
            calls: calls in progress.
            lateness: seconds by which the event loop was late just now.
            now: Trio time.
            is_full: whether further calls must wait.
            was_called: whether a call has arrived since the last measurement.
        """
        # Only the smaller of two consecutive measurements of lateness counts. A single pause is not load, and must not
        # make clients move their calls to other nodes.
        previous_lateness = self._lateness
        self._lateness = lateness
        lateness = min(lateness, previous_lateness)
        # Lateness counts only for a minute after a call. Idle nodes on a busy machine are late too, and their reports
        # would keep the machine busy.
        if calls or was_called:
            self._idle_from = now + _IDLE_AFTER
        elif now >= self._idle_from:
            lateness = 0.0
        # An exponential moving average, in which ``kept`` is the weight of the old mean.
        kept = 0.5 ** (max(now - self._at, 0.0) / _HALF_LIFE)
        self._at = now
        self._mean = self._mean * kept + (calls + max(lateness, 0.0) / _LATENESS_OF_A_CALL) * (1.0 - kept)
        reported = self.load
        mean = self._mean
        if is_full:
            self.load = FULL
        elif reported == FULL or mean > reported * _HYSTERESIS + 1.0 or mean < reported / _HYSTERESIS - 0.5:
            # The node is no longer full, or its mean has left the band around the reported load. For a reported load of
            # 6, that band is from 3.5 to 10. Adding 0.5 rounds the mean, and only a full node may use the highest step.
            self.load = value_of(min(step_of(mean + 0.5), _FULL_STEP - 1))
        return self.load != reported


class _Heard(msgspec.Struct, frozen=True):
    """The latest report that was received about another node."""

    boot_id: int
    published_at: float


class LoadGossip:
    """Reports this node's load, and receives and relays the loads of other nodes.

    Args:
        roster: this node and the members that it knows.
        is_new: gets the time, and returns whether this node has joined only recently.
    """

    def __init__(self, roster: Roster, is_new: Callable[[float], bool]) -> None:
        self._roster = roster
        self._is_new = is_new
        self._queue = RefreshQueue(_AGED.size, _MOST_AT_ONCE, _TRANSMISSIONS)
        self._heard: dict[str, _Heard] = {}
        self._own = self._reported = 0
        """This node's present load, and the load that it has last reported."""
        self._reported_at = -1.0e9  # Long ago.

    @property
    def _interval(self) -> float:
        """The least number of seconds between two reports of a node."""
        return max(_LEAST_INTERVAL, self._roster.n_present / _MEMBERS_PER_SECOND)

    @property
    def _repeat_after(self) -> float:
        """The seconds after which a node repeats an unchanged load."""
        return max(_REPEAT_AFTER, _REPEAT_INTERVALS * self._interval)

    def set_own(self, load: int, now: float) -> LoadReported:
        """Set this node's load, and return the event for its own clients."""
        self._own = load
        return LoadReported(node_id=self._roster.local.id, load=load, until=float("inf"), at=now)

    def take(self, budget_bytes: int, now: float) -> list[bytes]:
        """Return a list with one string of loads, of at most ``budget_bytes``; an empty list if no load waits."""
        if self._own or self._reported:  # A node that has become idle must still report that, once.
            self._report(now)
        entries = self._queue.take(budget_bytes - 1, now)  # One byte is for ``LOADS``.
        return [LOADS + b"".join(entries)] if entries else []

    def _report(self, now: float) -> None:
        """Queue a report of this node's own load, if a report is due."""
        local = self._roster.local
        silence = now - self._reported_at
        must_repeat = self._own and silence >= self._repeat_after  # 0 is not repeated: an expired load means idle.
        has_nothing_to_say = self._own == self._reported and not must_repeat
        # When many nodes start at once, their event loops are late, and reports about that would keep them busy.
        # `MUCH_NEWS`, which elsewhere counts waiting updates, serves here as the size of a large cluster.
        is_new_in_large_cluster = self._roster.n_present > MUCH_NEWS and self._is_new(now)
        is_alive = local.state is NodeState.ALIVE
        if has_nothing_to_say or silence < self._interval or is_new_in_large_cluster or not is_alive:
            return
        self._reported = self._own
        self._reported_at = now
        entry = _ENTRY.pack(bytes.fromhex(local.id[:16]), local.boot_id & 0xFFFF, step_of(self._own))
        self._queue.put(local.id, entry, now)

    def receive(self, text: bytes, now: float) -> Sequence[LoadReported]:
        """Process a string of loads; return an event for each load that is news.

        Raises:
            MessageError: the string is malformed; nothing changed.
        """
        if (len(text) - 1) % _AGED.size:
            raise MessageError(f"loads of {len(text)} bytes")
        entries = list(_AGED.iter_unpack(text[1:]))
        if any(step > _FULL_STEP for _, _, _, step in entries):
            raise MessageError("a load that is out of range")
        events = [self._receive(key.hex(), boot, step, now - age / 1000, now) for age, key, boot, step in entries]
        return [event for event in events if event is not None]

    def _receive(self, key: str, boot: int, step: int, published_at: float, now: float) -> LoadReported | None:
        """Process one report, and queue it to be passed on; return None if it is not news."""
        member = self._roster.by_key(key)
        if member is None or not member.record.is_present or member.record.boot_id & 0xFFFF != boot:
            return None  # The node is unknown or has gone, or the report is from another start of the node.
        node_id = member.record.id
        boot_id = member.record.boot_id
        heard = self._heard.get(node_id)
        if heard is not None and heard.boot_id == boot_id and published_at < heard.published_at + _DOUBT:
            return None  # This is an older report, or the known report, which has come again through another node.
        self._heard[node_id] = _Heard(boot_id, published_at)
        if len(self._heard) > self._roster.n_present:
            # Forget the nodes that have gone.
            present = set(self._roster.peers())
            self._heard = {known: reported for known, reported in self._heard.items() if known in present}
        self._queue.put(node_id, _ENTRY.pack(bytes.fromhex(key), boot, step), published_at)
        return LoadReported(
            node_id=node_id, load=value_of(step), until=published_at + _LEASE * self._repeat_after, at=now
        )
