"""Healing: decides which failed nodes and which seeds a node tries to reach again.

After a partition, each side lists the other side as failed and no longer probes it, so the sides would never meet
again. Therefore a node occasionally tries an *exchange* (a comparison of member tables) with a failed node, and with a
*seed*, which is an address that is configured for joining the cluster. Seeds are tried indefinitely, failed nodes until
they are forgotten. A member is *present* if it is alive or suspect.

The rules of this file:

* Every ``heal_interval``, jittered, the node may try one seed and one failed node. The probability is the ratio of
  failed to present nodes. A node that is alone or cut off, or has more failed nodes than present ones, always tries.
  One success is enough: the exchange updates both sides completely.
* A seed address without a present member may lead to a part of the cluster that this node has never seen. All nodes
  together try such seeds about once per interval.
* The seeds are the addresses that the seed sources have returned last; their number is bounded.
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
        """Replace the seed addresses."""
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
        must_try = self.is_urgent or roster.n_present == 1
        self.is_urgent = False
        if must_try or self._rng.random() < roster.n_failed / roster.n_present:
            groups = [seeds, [record.address for record in roster.failed()]]
        elif seeds and self._rng.random() < 1 / roster.n_present:
            # Only one node in the cluster, on average, looks for a part that nobody has seen.
            present = {member.record.address for member in roster.members() if member.record.is_present}
            groups = [[seed for seed in seeds if seed not in present]]
        else:
            return []
        return [self._rng.choice(group) for group in groups if group]
