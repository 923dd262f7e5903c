"""Gossip: which news to piggyback next (SWIM, section 4.1), and how long it takes to reach all nodes.

News about a member (its *subject*) is encoded as an *update*. Every node that learns of an update sends it on a limited
number of times: on its probes and answers, and in *rounds*, in which it sends to ``fanout`` random members. A *refresh*
is a short report that a node is still alive. Below, N is the size of the cluster.

The rules of the queue of updates:

* At most one update per subject is queued, the newest. A newer update restarts the count of transmissions.
* One node sends an update at least 8 times, more in a large cluster or with packet loss, and then drops it.
* Failures and departures are sent twice as often. A node that misses a failure notices nothing until it probes the
  subject or compares tables with another node, and the loss rate is known only after many probes.
* The least-sent update goes first, the older before the newer. An update about the receiver precedes all others.
* An update carries its age: the sum of the times that it has spent in nodes since it was first published.
* A refresh is not news: it waits to be piggybacked on a probe or an answer, and each node passes it on at most six
  times. So all refreshes together use a bounded share of existing traffic.

The failure detector must know how long a suspect's refutation may take to arrive. So each node also estimates how long
news takes to spread, from the ages of the news that it receives (:class:`DisseminationTime`).
"""

from __future__ import annotations

import math
from collections.abc import Container, Sequence
from itertools import chain
from typing import TYPE_CHECKING

from rpcnet._util.bounded_dict import BoundedDict

from .message_codec import REFRESH_BYTES, SMALLEST_UPDATE_BYTES, encode_age
from .message_reader import AGE_BYTES

if TYPE_CHECKING:
    import random


DEATH_FACTOR = 2
"""Factor by which failures and departures are sent more often."""

MUCH_NEWS = 32
"""More waiting updates than this count as much news, of which the less important may be delayed or dropped."""

_MIN_TRANSMISSIONS = 8
_REFRESH_TRANSMISSIONS = 6
_MAX_REFRESHES = 512
_REFRESHES_PER_DATAGRAM = 16
_LEAVE_HASTE = 4  # a leaving node waits until its departure has spread, so it gossips four times as fast
_PAUSE_IF_LATE = 4.0  # A late round postpones the next round by this many times its lateness.
_FEW_PEERS = 32  # With up to this many peers, a round avoids the receivers of the last rounds.
_MAX_PAUSES = 10.0  # A round is postponed by at most this many intervals.


def transmit_limit(multiplier: int, n_members: int) -> int:
    """Return how often one node sends an update in a cluster of ``n_members``.

    This is memberlist's formula with a floor of 8. Without the floor, the limit would be 4 below ten nodes, and at 30 %
    loss some nodes would wait for seconds.
    """
    return max(_MIN_TRANSMISSIONS, multiplier * math.ceil(math.log10(n_members + 1)))


class GossipRounds:
    """When gossip is sent, and to which nodes.

    The membership machine calls these methods for each round, in this order:

    1. :meth:`begin` sets ``at``, the earliest time of the next round. A late round postpones the next round.
    2. :meth:`choose` returns the receivers.
    3. :meth:`end` records whether news is left. If so, the next round is *expected* at ``at``, and is late if it begins
       after that time. If not, the next round waits for news, and is never late.

    Args:
        interval: seconds between rounds.
        now: the current time.
    """

    def __init__(self, interval: float, now: float) -> None:
        self._interval = interval
        self._expected = math.inf
        """When the next round is expected; infinite if no round is expected."""
        self._latest: list[str] = []
        """The receivers of the last rounds, the latest last."""
        self.at: float = now
        """When the next round may begin."""

    @property
    def is_expected(self) -> bool:
        """Whether the last round left news for the next one.

        An expected round must take place even if probes and answers have carried the news away meanwhile, because only
        :meth:`end` clears the expected time. Otherwise the next round, perhaps much later, would count as late.
        """
        return self._expected < math.inf

    def begin(self, now: float, *, is_leaving: bool) -> None:
        """Begin a round, and schedule the next."""
        interval = self._interval / (_LEAVE_HASTE if is_leaving else 1)
        # A round that begins late shows that the machine is overloaded, so the next round is postponed.
        lateness = max(now - self._expected, 0.0)
        self.at = now + interval + min(_PAUSE_IF_LATE * lateness, _MAX_PAUSES * interval)

    def choose(self, peers: Sequence[str], fanout: int, rng: random.Random) -> list[str]:
        """Return the receivers of a round."""
        n_others = len(peers) - fanout
        if n_others <= 0 or len(peers) > _FEW_PEERS:
            return rng.sample(peers, min(fanout, len(peers)))
        # In a small cluster, avoid the receivers of the last rounds. With independent choices, one update in forty
        # misses one of ten nodes when 30 % loss has just begun.
        # At most `n_others` peers are avoided, so that `fanout` peers remain to choose from.
        avoided = self._latest[-min(n_others, _MIN_TRANSMISSIONS) :]
        chosen = rng.sample([peer for peer in peers if peer not in avoided], fanout)
        self._latest = avoided + chosen
        return chosen

    def end(self, *, has_news: bool) -> None:
        """End a round; if there is more news, the next one should begin on time."""
        self._expected = self.at if has_news else math.inf


class TransmitQueue[K, V]:
    """Entries by how often they were sent, the least sent first, and among these the older before the newer."""

    def __init__(self) -> None:
        self._sent: dict[K, int] = {}
        """How often each entry was sent."""
        self._levels: list[dict[K, V]] = [{}]
        """``_levels[n]`` has the entries that were sent ``n`` times, the oldest first."""

    def __len__(self) -> int:
        return len(self._sent)

    def __contains__(self, key: object) -> bool:
        return key in self._sent

    def discard(self, key: K) -> V | None:
        """Remove and return an entry; None if it is not in the queue."""
        level = self._sent.pop(key, None)
        return None if level is None else self._levels[level].pop(key)

    def _add(self, key: K, value: V) -> None:
        self._sent[key] = 0
        self._levels[0][key] = value

    def _count(self, key: K, limit: int) -> None:
        """Count an entry as sent once more, and drop it at the limit."""
        sent = self._sent[key] + 1
        if sent >= limit:
            self.discard(key)
            return
        if sent == len(self._levels):
            self._levels.append({})
        self._levels[sent][key] = self._levels[sent - 1].pop(key)
        self._sent[key] = sent

    def _drop_most_sent(self) -> None:
        """Make room by dropping the oldest of the entries that were sent most often."""
        most_sent = next(level for level in reversed(self._levels) if level)
        self.discard(next(iter(most_sent)))


class GossipQueue(TransmitQueue[str, tuple[bytes, float]]):
    """The updates that wait to be sent, by the id of their subject. An entry is (encoded update, time of publication).

    Args:
        multiplier: factor of the transmit limit.
        max_subjects: maximum number of updates; beyond it, the one sent most often is dropped.
    """

    def __init__(self, *, multiplier: int, max_subjects: int) -> None:
        super().__init__()
        self._multiplier = multiplier
        self._max_subjects = max_subjects
        self.loss = 0.0
        """The probability that a datagram is lost, at most 0.5. The membership machine keeps it up to date."""
        self._latest_limit = 0
        """The transmit limit in the previous call of :meth:`take`, to notice when the limit has fallen."""
        self._deaths: dict[str, None] = {}
        """The subjects whose update is a failure or a departure."""
        self._arrivals: dict[str, None] = {}
        """The subjects whose update says that they have joined."""

    def transmit_limit(self, n_members: int) -> int:
        """Return how often an update is sent in a cluster of ``n_members``, given the loss.

        If k datagrams of each sender arrive, a share of ``exp(-k)`` of the nodes misses the update. To keep k constant,
        the limit is divided by the share that arrives. Otherwise one node in 5,000 would miss an update at 30 % loss.
        """
        return round(transmit_limit(self._multiplier, n_members) / (1.0 - self.loss))

    def put(
        self, subject: str, update: bytes, published_at: float, *, is_death: bool = False, is_arrival: bool = False
    ) -> None:
        """Queue an update about ``subject``, first published at ``published_at``, in place of any older one."""
        self.discard(subject)
        if len(self._sent) >= self._max_subjects:
            self._drop_most_sent()
        if is_death:
            self._deaths[subject] = None
        if is_arrival:
            self._arrivals[subject] = None
        self._add(subject, (update, published_at))

    def discard(self, key: str) -> tuple[bytes, float] | None:
        """Remove and return the update about a subject; None if there is none."""
        self._deaths.pop(key, None)
        self._arrivals.pop(key, None)
        update = super().discard(key)
        if update is not None and not self._sent:
            # The queue has just become empty. An empty dict keeps the memory of its largest size, so replace the dicts.
            self._sent = {}
            self._levels = [{}]
            self._deaths = {}
            self._arrivals = {}
        return update

    def drop_arrivals(self, more_than: int = MUCH_NEWS) -> None:
        """Drop all updates about nodes that have joined, if there are more than ``more_than`` of them.

        This is called when another member's table equals this node's, which shows that these updates have spread.
        After hundreds of nodes have started at once, every node would otherwise repeat them for many seconds. A node
        that missed some of the updates notices this when it compares its table.
        """
        if len(self._arrivals) > more_than:
            for subject in tuple(self._arrivals):
                self.discard(subject)

    def take(
        self,
        budget_bytes: int,
        n_members: int,
        first_about: str | None = None,
        *,
        now: float,
        without: Container[str] = (),
    ) -> list[bytes]:
        """Return updates with their ages, at most ``budget_bytes`` in total, and count each as sent once.

        Args:
            budget_bytes: room in the datagram.
            n_members: the cluster size, for the transmit limit.
            first_about: id of the receiver; an update about it goes first, so that it can refute.
            now: Trio time, for the ages.
            without: subjects to skip, because the datagram covers them already.
        """
        if not self._sent:
            return []
        limit = self.transmit_limit(n_members)
        if limit < self._latest_limit:
            self._drop_spent(limit)  # The cluster has shrunk or the loss has fallen.
        self._latest_limit = limit
        # `_pick` fills both lists in step: `chosen` gets the subjects, and `taken` gets their encoded updates.
        chosen: list[str] = []
        taken: list[bytes] = []
        if first_about is not None and first_about in self._sent and first_about not in without:
            budget_bytes = self._pick(first_about, budget_bytes, chosen, taken, now)
        # A single update needs no order, and skipping the walk through the levels is cheaper.
        least_sent_first = self._sent if len(self._sent) == 1 else chain.from_iterable(filter(None, self._levels))
        for subject in least_sent_first:
            if budget_bytes < SMALLEST_UPDATE_BYTES:
                break
            if subject != first_about and subject not in without:
                budget_bytes = self._pick(subject, budget_bytes, chosen, taken, now)
        # Counting moves entries between the levels, so it must wait until the loop above has ended.
        for subject in chosen:
            self._count(subject, self._limit_of(subject, limit))
        return taken

    def _pick(self, subject: str, budget_bytes: int, chosen: list[str], taken: list[bytes], now: float) -> int:
        """Append the update about a subject to ``chosen`` and ``taken`` if it fits; return the remaining budget."""
        update, published_at = self._levels[self._sent[subject]][subject]
        size = AGE_BYTES + len(update)
        if size > budget_bytes:
            return budget_bytes
        chosen.append(subject)
        taken.append(encode_age(now - published_at) + update)
        return budget_bytes - size

    def _drop_spent(self, limit: int) -> None:
        """Drop the updates that have already been sent as often as a lowered limit allows."""
        for sent, level in enumerate(self._levels[limit:], limit):
            for subject in tuple(level):
                if sent >= self._limit_of(subject, limit):
                    self.discard(subject)

    def _limit_of(self, subject: str, limit: int) -> int:
        """Return how often the update about a subject is sent, if ordinary updates are sent ``limit`` times."""
        return limit * DEATH_FACTOR if subject in self._deaths else limit


class RefreshQueue:
    """Encoded refreshes that wait to be piggybacked; only the newest of each node is kept.

    ``load_gossip.py`` has a second such queue, for the reports of each node's load.

    Args:
        size: encoded size of one entry in bytes, including its age.
        most: maximum number of entries per datagram.
        transmissions: how often each entry is sent.
    """

    def __init__(
        self,
        size: int = REFRESH_BYTES,
        most: int = _REFRESHES_PER_DATAGRAM,
        transmissions: int = _REFRESH_TRANSMISSIONS,
    ) -> None:
        self._size = size
        self._most = most
        self._transmissions = transmissions
        self._waiting: BoundedDict[str, tuple[bytes, float, int]] = BoundedDict(_MAX_REFRESHES)
        """By subject: the encoded refresh, when it was published, and how often it was sent."""

    def __len__(self) -> int:
        return len(self._waiting)

    def put(self, subject: str, refresh: bytes, published_at: float) -> None:
        """Queue a node's newest refresh; if there are too many, drop the oldest."""
        self._waiting.renew(subject, (refresh, published_at, 0))

    def take(self, budget_bytes: int, now: float) -> list[bytes]:
        """Return refreshes with their ages, the least-sent first, and count each as sent once."""
        if not self._waiting or budget_bytes < self._size:
            return []
        fitting = min(budget_bytes // self._size, self._most)
        chosen = sorted(self._waiting.items(), key=lambda item: item[1][2])[:fitting]  # By how often each was sent.
        for subject, (refresh, published_at, sent) in chosen:
            if sent + 1 < self._transmissions:
                self._waiting[subject] = (refresh, published_at, sent + 1)
            else:
                del self._waiting[subject]
        return [encode_age(now - published_at) + refresh for _, (refresh, published_at, _) in chosen]


# --- how long news takes to spread
#
# News spreads like an epidemic. At first, the number of informed nodes grows exponentially with the time constant
# *tau*, so a typical node is informed after tau ln(N + 1). Then the number of uninformed nodes shrinks with the same
# constant, so one node in k is still uninformed tau ln(k) later.
# *The formula* is the sum of both times: tau (ln(N + 1) + ln(k)).

# These four constants are in units of tau.
_NEARLY_ALL = 9.21  # ln(k) for k = 10,000
_MOST = 4.61  # ln(k) for k = 100
_MAX_SURPRISE = math.log(100.0)  # One sample in a hundred is this much later than usual.
_DEVIATIONS = math.pi / math.sqrt(3.0)  # The standard deviation of the ages, as the formula predicts it.

_PRIOR_WEIGHT = 10.0  # Mean and variance start at the formula's values, with the weight of this many samples.
_FORGET = 0.99  # At the two samples per minute of a quiet cluster, old ones lose half their weight in half an hour.
# The measured time is always between these multiples of the formula's value.
_LEAST_PART = 0.5
_MOST_PART = 6.0


def time_constant(interval: float, fanout: int, one_way_loss: float) -> float:
    """Return tau: the seconds in which the number of informed nodes grows by the factor e."""
    return interval / ((fanout / 2) * (1.0 - one_way_loss))


def dissemination_time(interval: float, fanout: int, n_members: int, one_way_loss: float) -> float:
    """Return the seconds until news has reached 99.99 % of the cluster, by the formula alone.

    A node uses this time to tell fresh gossip from old gossip, by its age.
    """
    return time_constant(interval, fanout, one_way_loss) * (math.log(n_members + 1) + _NEARLY_ALL)


class DisseminationTime:
    """Estimates D, the seconds in which news reaches 99 % of the nodes.

    The estimate starts from the formula above, with k = 100::

        D = tau(ln(N + 1) + ln(100))

    It is acceptable that one node in 100 misses a refutation, because a node probes the suspect itself shortly before
    it declares the suspect failed.

    Measurements correct both terms: the mean age of the news shifts the first, and the spread of the ages scales the
    second. Both are kept in units of ``tau``, so that they stay valid when the cluster grows or the loss changes.
    """

    def __init__(self, interval: float, fanout: int) -> None:
        self._interval = interval
        self._fanout = fanout
        self._weight = _PRIOR_WEIGHT
        self._shift = 0.0
        """By how much the mean age exceeds the formula's ``ln(N + 1)``, in units of tau."""
        self._variance = _DEVIATIONS * _DEVIATIONS
        """The variance of the ages, in units of tau squared."""

    def observe(self, age: float, n_members: int, one_way_loss: float) -> None:
        """Add a sample: news was ``age`` seconds old when it reached this node."""
        if not 0.0 <= age < math.inf:
            return
        tau = time_constant(self._interval, self._fanout, one_way_loss)
        # `surprise` is how much later than usual the news came, in units of tau. A node that was away for an hour hears
        # news that is an hour old, and one such sample must not ruin the estimate. So the surprise is capped at the
        # value that only one sample in a hundred exceeds, according to the measurements so far.
        surprise = age / tau - math.log(n_members + 1) - self._shift
        surprise = min(surprise, _MAX_SURPRISE * math.sqrt(self._variance) / _DEVIATIONS)
        # Update the exponentially weighted mean and variance.
        self._weight = max(self._weight * _FORGET, _PRIOR_WEIGHT) + 1.0
        gain = 1.0 / self._weight
        self._shift += gain * surprise
        self._variance = (1.0 - gain) * (self._variance + gain * surprise * surprise)

    def time(self, n_members: int, one_way_loss: float) -> float:
        """Return D: the seconds after which all but one node in 100 are informed."""
        tau = time_constant(self._interval, self._fanout, one_way_loss)
        formula = tau * (math.log(n_members + 1) + _MOST)
        # `spread` is the measured spread of the ages, relative to the spread that the formula predicts.
        spread = math.sqrt(self._variance) / _DEVIATIONS
        measured = tau * (math.log(n_members + 1) + self._shift + spread * _MOST)
        return min(max(measured, _LEAST_PART * formula), _MOST_PART * formula)
