"""Record which links are undisturbed, and since when, because checkers make no demands on disturbed ones.

A link is a pair of node numbers. A disturbance in one direction affects both, because answers travel, too. A fault of a
node disturbs all of its links, but is grave only for the node itself: its peers may not be declared failed. A paused
node also has a disturbed link with itself.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator
from contextlib import contextmanager

import attrs
import trio

__all__ = ["Disturbances"]

Link = tuple[int, int]


@attrs.define
class _Trouble:
    active: int = 0
    until: float = -math.inf

    def since(self) -> float:
        return math.inf if self.active else self.until


@attrs.define(eq=False)
class Disturbances:
    """The disturbances of every link."""

    nodes: int
    """The number of nodes."""
    _all: dict[Link, _Trouble] = attrs.field(factory=dict, init=False)
    _grave: dict[Link, _Trouble] = attrs.field(factory=dict, init=False)

    @contextmanager
    def during(self, links: Iterable[Link], *, is_grave: bool, victim: int | None = None) -> Iterator[None]:
        """Record that links are disturbed while the block runs.

        Args:
            links: the disturbed links.
            is_grave: whether nodes that depend on them may be declared failed.
            victim: the node with the fault; None for a fault of the links.
        """
        pairs = {(min(link), max(link)): None for link in links}
        troubles = [self._all.setdefault(pair, _Trouble()) for pair in pairs]
        if is_grave:
            concerned = pairs if victim is None else [(victim, victim)]
            troubles += [self._grave.setdefault(pair, _Trouble()) for pair in concerned]
        for trouble in troubles:
            trouble.active += 1
        try:
            yield
        finally:
            for trouble in troubles:
                trouble.active -= 1
                trouble.until = trio.current_time()

    def quiet_since(self, one: int, other: int) -> float:
        """Return since when a link has been undisturbed: infinity if it is disturbed, -infinity if it never was."""
        trouble = self._all.get((min(one, other), max(one, other)))
        return -math.inf if trouble is None else trouble.since()

    def stable_since(self, node: int) -> float:
        """Return since when a node and its links have been without grave disturbances, in the same way."""
        return max((trouble.since() for pair, trouble in self._grave.items() if node in pair), default=-math.inf)
