"""Healing: which lost nodes and seeds a node tries to reach again, seeds indefinitely, nodes until they are forgotten.

The rules of this file:

* Every ``heal_interval``, jittered, the node may try an exchange with a seed and with a failed node. The probability is
  the ratio of failed to present nodes. A node that is alone or cut off, or has more failed nodes than present ones,
  always tries. One success is enough: the exchange updates both sides completely.
* A seed address without a present member may lead to a part of the cluster that this one has never seen. All nodes
  together try such seeds about once per interval.
* The seeds are the present addresses from the seed sources; their number is bounded.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from .roster import Roster

if TYPE_CHECKING:
    import random

_MAX_SEEDS = 64
_JITTER = 0.2


class Healing:
    """Decides what to try again, and when.

    Args:
        seeds: the initial seed addresses.
        interval: seconds between attempts.
        rng: source of randomness.
        now: Trio time.
    """

    def __init__(self, seeds: Sequence[str], interval: float, rng: random.Random, now: float) -> None:
        self._interval = interval
        self._rng = rng
        self.at = now
        """When the next attempt is due."""
        self.is_urgent = False
        """Whether the next attempt is made regardless of the probability."""
        self.resolve(seeds)
        self._postpone(now)

    def resolve(self, addresses: Sequence[str]) -> None:
        self._seeds = list(dict.fromkeys(addresses))[:_MAX_SEEDS]

    def is_seed(self, address: str) -> bool:
        return address in self._seeds

    def _postpone(self, now: float) -> None:
        self.at = now + self._interval * self._rng.uniform(1 - _JITTER, 1 + _JITTER)

    def hasten(self, now: float) -> None:
        """Make the next attempt now, regardless of the probability."""
        self.at = now
        self.is_urgent = True

    def choose(self, roster: Roster, now: float) -> list[str]:
        """Return the addresses to try now, if any."""
        self._postpone(now)
        seeds = [seed for seed in self._seeds if seed != roster.local.address]
        must = self.is_urgent or roster.n_present == 1
        self.is_urgent = False
        if must or self._rng.random() < roster.n_failed / roster.n_present:
            groups = [seeds, [record.address for record in roster.failed()]]
        elif seeds and self._rng.random() < 1 / roster.n_present:
            present = {member.record.address for member in roster.members() if member.record.is_present}
            groups = [[seed for seed in seeds if seed not in present]]
        else:
            return []
        return [self._rng.choice(group) for group in groups if group]
