"""``random_schedule``: a dense schedule of faults that follows from a seed.

A protocol rarely breaks under one long fault. It breaks when the next fault arrives while it is still recovering from
the previous one. So a schedule is a series of *episodes*, each of which begins as the previous one ends. A *pattern* is
a function that returns the faults of one episode. For example, with the patterns ``_isolate`` and ``_restart_all``::

    seconds   0         1         2         3         4
    node 0      [cut off ]        x                   x
    node 1               [cut off]x                   x         x: crashes, and restarts immediately
    node 2                        x         [cut off ]x

A server that forgets its leases in a restart only does harm if a holder cannot notice that restart. So with
``overlap=True``, some seeds give an *overlapping* schedule, in which nodes restart during a fault of another node::

    seconds   0         1         2         3         4
    node 0      [paused          ]     x
    node 1       x                     x
    node 2       x                    [paused            ]

The rules of this file:

* A schedule repeats only one or two patterns at one *pace*, which is the mean length of its episodes. The patterns and
  the pace differ from seed to seed. This is swarm testing (Groce et al., 2012): in a mixture of all kinds of faults,
  the kinds mask each other, and no kind occurs often enough in a row.
* Episodes do not overlap each other, and an episode stops each node at most once, because ``play`` ignores a fault of a
  node that is down.
* With ``store=True``, faults of the store are added to the same schedule. They have episodes and random numbers of
  their own, so they overlap the other faults, and do not change them.
* A correct program can survive every schedule. All faults end within ``seconds``, every node returns with its disk, and
  clocks keep their rate.
* Users keep seeds in their tests, so the schedule of a seed must never change. Of ``random.Random``, only the method
  ``random`` promises the same numbers in every version of Python, so ``_Dice`` uses no other method.
* Times are whole milliseconds until a fault is built. So rounding cannot make faults overlap, and reports are short.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from itertools import permutations, product
from random import Random
from typing import TypeAlias

import attrs

from rpcnet._simulator.membership.scenario import Block, Partition, Pause, Restart
from rpcnet._util.checks import check_number, check_whole
from rpcnet.errors import ConfigError

from ._schedules import Bounce, ClusterFault, FaultSchedule, Loss, LostCommitAnswers, SlowLink, StoreOutage

MAX_NODES = 100
MIN_SECONDS = 1.0
MAX_SECONDS = 3600.0
MAX_EPISODES = 500
"""A long schedule gets a slower pace, so that it has about this many episodes at most."""

_CIRCLE = 2**32
_GOLDEN_STEP = 2_654_435_769
"""``_CIRCLE`` divided by the golden ratio."""
_SEEDS_PER_OVERLAP = 3
"""With ``overlap=True``, the last of every three seeds gives an overlapping schedule."""

# These times are in milliseconds.
_QUICK_RESTART = (10, 200)
_LATENCY_OF_ALL_LINKS = (10, 120)
_SHORTEST_EPISODE = 50
_REST = 2
"""The time between two episodes, in which a node that was down starts again."""


class _Dice:
    """The random choices of one schedule."""

    def __init__(self, seed: int, purpose: str = "schedule") -> None:
        # The run usually has the same seed. The prefix makes these numbers independent of the numbers of the run.
        self._random = Random(f"{purpose} {seed:x}").random

    def chance(self, probability: float) -> bool:
        return self._random() < probability

    def between(self, low: int, high: int) -> int:
        """Return a whole number in a range, including its ends."""
        return low + int(self._random() * (high - low + 1))

    def magnitude(self, low: int, high: int) -> int:
        """Return a log-uniform whole number: 10 to 20 is as likely as 100 to 200."""
        ratio: float = (high / low) ** self._random()
        return round(low * ratio)

    def choice[T](self, items: Sequence[T]) -> T:
        return items[self.between(0, len(items) - 1)]

    def shuffled[T](self, items: Sequence[T]) -> list[T]:
        return sorted(items, key=lambda _: self._random())


def _spread[T](number: int, choices: Sequence[T]) -> T:
    """Return the choice for a number, such that any range of numbers is spread evenly over the choices.

    A search tries consecutive seeds. With independent choices, a hundred seeds could miss a pattern by bad luck. Steps
    of the golden ratio avoid that (Fibonacci hashing).
    """
    position = number * _GOLDEN_STEP % _CIRCLE
    return choices[position * len(choices) // _CIRCLE]


@attrs.frozen
class _Episode:
    """The time and the nodes that a pattern may use."""

    start: int
    """Milliseconds since the start of the schedule."""
    length: int
    """Milliseconds."""
    victim: int
    """The node that a fault of a single node hits."""
    others: Sequence[int]
    """All other nodes, in random order."""

    @property
    def at(self) -> float:
        return self.start / 1000

    @property
    def seconds(self) -> float:
        return self.length / 1000

    @property
    def nodes(self) -> int:
        return 1 + len(self.others)


_Pattern: TypeAlias = Callable[[_Episode, _Dice], Sequence[ClusterFault]]


# --- patterns of processes


def _crash(episode: _Episode, _: _Dice) -> list[Bounce]:
    return [Bounce(episode.at, episode.victim, episode.seconds)]


def _restart_quickly(episode: _Episode, dice: _Dice) -> list[Bounce]:
    """Restart a node before the other nodes notice that it is down."""
    return [Bounce(episode.at, episode.victim, _short_downtime(episode, dice) / 1000)]


def _restart_all(episode: _Episode, dice: _Dice) -> list[Bounce]:
    """Crash all hosts together, so that only stored state survives."""
    down = _short_downtime(episode, dice)
    return [Bounce(episode.at, node, down / 1000) for node in range(episode.nodes)]


def _crash_then_restart_all(episode: _Episode, dice: _Dice) -> list[Bounce]:
    """Let one node miss some work. Then crash the nodes that did the work, and let all nodes return together."""
    down = _short_downtime(episode, dice)
    at = (episode.start + episode.length - down) / 1000
    restarts = [Bounce(at, node, down / 1000) for node in sorted(episode.others)]
    return [Bounce(episode.at, episode.victim, episode.seconds), *restarts]


def _restart_in_turn(episode: _Episode, dice: _Dice) -> list[Restart]:
    """Kill one process after the other. Unlike a crash of the host, that keeps writes that are not yet synced."""
    return [Restart(episode.at, episode.seconds, _short_downtime(episode, dice) / 1000)]


def _pause(episode: _Episode, _: _Dice) -> list[Pause]:
    return [Pause(episode.at, episode.victim, episode.seconds)]


def _short_downtime(episode: _Episode, dice: _Dice) -> int:
    return min(dice.magnitude(*_QUICK_RESTART), episode.length // 2)


# --- patterns of the network


def _isolate(episode: _Episode, dice: _Dice) -> list[Partition]:
    """Cut off the victim, in a larger cluster together with up to half of the nodes."""
    size = dice.between(1, episode.nodes // 2)
    minority = sorted([episode.victim, *episode.others][:size])
    return [Partition(episode.at, (size, episode.nodes - size), episode.seconds, tuple(minority))]


def _cut_links(episode: _Episode, dice: _Dice) -> list[Block]:
    """Cut some links, so that the nodes disagree about which nodes are reachable."""
    return [Block(episode.at, *link, episode.seconds) for link in _some_links(episode, dice)]


def _lose_datagrams(episode: _Episode, dice: _Dice) -> list[Loss]:
    probability = dice.choice([0.2, 0.5, 0.8])
    return [Loss(episode.at, *link, probability, episode.seconds) for link in _some_links(episode, dice)]


def _delay_requests(episode: _Episode, dice: _Dice) -> list[SlowLink]:
    """Make some links so slow that a request arrives after its caller has given up, and after later requests."""
    latency = dice.magnitude(episode.length // 5, episode.length) / 1000
    return [SlowLink(episode.at, *link, latency, episode.seconds) for link in _some_links(episode, dice)]


def _some_links(episode: _Episode, dice: _Dice) -> list[tuple[int, int]]:
    """Choose links between the victim and one or all other nodes, in one direction or in both."""
    peers = dice.choice([episode.others[:1], sorted(episode.others)])
    outgoing = [(episode.victim, peer) for peer in peers]
    incoming = [(peer, episode.victim) for peer in peers]
    return dice.choice([outgoing, incoming, outgoing + incoming])


_NEED_LINKS = (_isolate, _cut_links, _lose_datagrams, _delay_requests)


# --- tempos


@attrs.frozen
class _Tempo:
    """A range of paces, and the patterns that are worth trying at those paces."""

    paces: tuple[int, int]
    weights: Mapping[_Pattern, int]
    """How often each pattern is chosen, relative to the other patterns of both tempos."""

    def candidates(self, nodes: int) -> list[_Pattern]:
        """Return the patterns that are possible with this many nodes, each as often as its weight says."""
        patterns = [pattern for pattern in self.weights if nodes > 1 or pattern not in _NEED_LINKS]
        return [pattern for pattern in patterns for _ in range(self.weights[pattern])]


_FAST = _Tempo(
    (400, 1600),
    {
        _isolate: 10,
        _crash_then_restart_all: 6,
        _pause: 3,
        _crash: 1,
        _restart_quickly: 1,
        _restart_all: 1,
        _restart_in_turn: 1,
        _cut_links: 2,
        _lose_datagrams: 1,
        _delay_requests: 1,
    },
)
"""Faults interrupt a recovery. An election, a retry or a restart takes about as long as one episode."""
_SLOW = _Tempo(
    (3000, 20_000),
    {_isolate: 4, _delay_requests: 3, _pause: 3, _crash_then_restart_all: 1, _cut_links: 1, _lose_datagrams: 1},
)
"""Faults outlast timeouts, leases and the failure detector."""


# --- overlapping faults

# These times are in milliseconds too.
_OVERLAP_PACES = (1500, 6000)
"""A fault must outlast a short lease, and still occur several times in a schedule."""
_OVERLAP_DOWNTIME = (10, 80)
_OVERLAP_RECOVERY = (10, 1000)
"""The time before an episode, in which the previous victim can act on its outdated state."""

_Moment: TypeAlias = Callable[[_Episode, _Dice], int]
"""Returns the milliseconds from the start of an episode to its restarts, which must end before the episode does."""


def _soon_after_start(_: _Episode, dice: _Dice) -> int:
    """Restart while the victim's lease is still valid."""
    return dice.between(10, 200)


def _shortly_before_end(episode: _Episode, dice: _Dice) -> int:
    """Restart after another node has taken over, and just before the victim returns."""
    return episode.length - dice.between(100, min(500, episode.length - 10))


def _at_any_moment(episode: _Episode, dice: _Dice) -> int:
    return dice.between(10, episode.length - 100)


def _isolate_victim(episode: _Episode, _: _Dice) -> list[Partition]:
    return [Partition(episode.at, (1, episode.nodes - 1), episode.seconds, (episode.victim,))]


def _overlapping_faults(seed: int, dice: _Dice, nodes: int, end: int) -> Iterator[ClusterFault]:
    """Pause or isolate one node after another, and meanwhile restart one other node or all other nodes."""
    patterns: list[_Pattern] = [_pause, _isolate_victim]
    moments: list[_Moment] = [_soon_after_start, _shortly_before_end, _at_any_moment]
    variants = list(product(patterns, moments, [1, nodes - 1]))
    pattern, moment, n_restarted = _spread(seed // _SEEDS_PER_OVERLAP, variants)
    for episode in _long_episodes(dice, nodes, end):
        yield from pattern(episode, dice)
        restart_at = episode.start + moment(episode, dice)
        for node in sorted(episode.others[:n_restarted]):
            yield Bounce(restart_at / 1000, node, dice.between(*_OVERLAP_DOWNTIME) / 1000)


def _long_episodes(dice: _Dice, nodes: int, end: int) -> Iterator[_Episode]:
    """Divide the time until ``end`` into episodes that are long enough for a restart, with time between them."""
    pace = max(dice.magnitude(*_OVERLAP_PACES), end // MAX_EPISODES)
    pace = min(pace, end // 2)  # Even the shortest schedule must have room for its first episode.
    start = min(dice.between(*_OVERLAP_RECOVERY), end // 4)
    while True:
        length = dice.between(pace * 7 // 10, pace * 13 // 10)
        if start + length > end:
            return
        victim, *others = dice.shuffled(range(nodes))
        yield _Episode(start, length, victim, others)
        start += length + dice.between(*_OVERLAP_RECOVERY)


# --- faults of the store

# These times are in milliseconds too.
_STORE_PACES = ((100, 2000), (100, 2000), (100, 2000), (5000, 15_000))
"""Most faults hit a few commits. In every fourth schedule, they can outlast the timeout of a request."""


def _store_faults(seed: int, nodes: int, end: int) -> Iterator[ClusterFault]:
    """Repeat one or two kinds of faults of the store, each for one node or for all nodes."""
    dice = _Dice(seed, "store")
    builders: list[Callable[[float, int, float], ClusterFault]] = [
        StoreOutage,
        partial(StoreOutage, hangs=True),
        LostCommitAnswers,
    ]
    first, paces = _spread(seed, list(product(builders, _STORE_PACES)))
    chosen = [first] if dice.chance(0.5) else [first, dice.choice(builders)]
    pace = max(dice.magnitude(*paces), end // MAX_EPISODES)
    start = dice.between(0, min(pace, end // 4))
    while end - start >= _SHORTEST_EPISODE:
        length = min(dice.between(pace // 2, pace * 3 // 2), end - start)
        victims = range(nodes) if dice.chance(0.4) else [dice.between(0, nodes - 1)]
        build = dice.choice(chosen)
        for node in victims:
            yield build(start / 1000, node, length / 1000)
        # The store works for most of the time, because the other faults only do harm while values change.
        start += length + dice.between(pace, pace * 4)


# --- schedules


def random_schedule(
    seed: int, *, nodes: int, seconds: float, overlap: bool = False, store: bool = False
) -> FaultSchedule:
    """Return a schedule that repeats one or two kinds of faults; the kinds and their pace depend on the seed.

    The faults are crashes and restarts of one node or of all nodes, pauses, partitions, one-way cuts, loss and slow
    links. Every node returns with its disk. The same arguments give the same schedule in every version of Python.

    Args:
        seed: a whole number, 0 or more; usually the fixture ``rpcnet_seed``.
        nodes: the number of nodes that the faults may hit, from 1 to 100.
        seconds: the time by which all faults have ended, from 1 to 3,600.
        overlap: whether every third seed instead pauses or isolates a node, and meanwhile restarts other nodes. That
            reveals leases and fencing tokens that a restart forgets. It has no effect with a single node.
        store: whether to add faults of the store of ``@rpcnet.stored``: outages in which requests fail or hang, and
            commits whose answers are lost. The other faults stay the same.

    Raises:
        ConfigError: an argument is not a number in its range, or ``overlap`` or ``store`` is not a bool.
    """
    check_whole("random_schedule: seed", seed, 0)
    check_whole("random_schedule: nodes", nodes, 1, MAX_NODES)
    check_number("random_schedule: seconds", seconds, MIN_SECONDS, MAX_SECONDS)
    for what, flag in (("overlap", overlap), ("store", store)):
        if not isinstance(flag, bool):
            raise ConfigError(f"random_schedule: {what} = {flag!r}: must be True or False")
    dice = _Dice(seed)
    end = int(seconds * 1000) - _REST

    is_overlapping_seed = seed % _SEEDS_PER_OVERLAP == _SEEDS_PER_OVERLAP - 1
    if overlap and is_overlapping_seed and nodes > 1:
        faults = list(_overlapping_faults(seed, dice, nodes, end))
    else:
        faults = list(_consecutive_faults(seed, dice, nodes, end))
    if store:
        faults += _store_faults(seed, nodes, end)
    return FaultSchedule(nodes, faults)


def _consecutive_faults(seed: int, dice: _Dice, nodes: int, end: int) -> Iterator[ClusterFault]:
    """Repeat one or two patterns back to back, in half of the schedules on a slow network."""
    if dice.chance(0.5):
        yield from _slow_network(dice, nodes, end)
    tempo, patterns = _choose_patterns(seed, dice, nodes)
    for episode in _episodes(dice, tempo, nodes, end):
        pattern = dice.choice(patterns)
        yield from pattern(episode, dice)


def _slow_network(dice: _Dice, nodes: int, end: int) -> Iterator[SlowLink]:
    """Give each link a latency for the whole schedule. That widens the windows between the steps of a protocol."""
    for source, destination in permutations(range(nodes), 2):
        latency = dice.magnitude(*_LATENCY_OF_ALL_LINKS)
        yield SlowLink(0, source, destination, latency / 1000, end / 1000)


def _choose_patterns(seed: int, dice: _Dice, nodes: int) -> tuple[_Tempo, list[_Pattern]]:
    """Choose the tempo of a schedule, and one or two of its patterns."""
    choices = [(tempo, pattern) for tempo in (_FAST, _SLOW) for pattern in tempo.candidates(nodes)]
    tempo, first = _spread(seed, choices)
    if dice.chance(0.5):
        return tempo, [first]
    return tempo, [first, dice.choice(tempo.candidates(nodes))]


def _episodes(dice: _Dice, tempo: _Tempo, nodes: int, end: int) -> Iterator[_Episode]:
    """Divide the time until ``end`` into episodes, and choose their victims."""
    pace = max(dice.magnitude(*tempo.paces), end // MAX_EPISODES)
    start = dice.between(0, min(pace, end // 10))
    victim = dice.between(0, nodes - 1)
    while end - start >= _SHORTEST_EPISODE:
        interval = min(dice.between(pace // 2, pace * 3 // 2), end - start)
        # Most faults last until the next one begins. After the others, the cluster has some time to recover.
        length = dice.between(interval // 3, interval) if dice.chance(0.3) else interval
        others = dice.shuffled([node for node in range(nodes) if node != victim])
        yield _Episode(start, length - _REST, victim, others)
        start += interval
        # A fault that moves on can hit the node that has just taken over, which changes the leader again and again.
        if others and dice.chance(0.85):
            victim = dice.choice(others)
