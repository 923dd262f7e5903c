"""Strategies that decide which side of a partitioned cluster stays writable.

The rules of this file:

* A strategy is a value, and every node of a cluster must use the same one. It is evaluated in one place, from what that
  node sees.
* With ``KeepMajority`` and ``KeepOldest``, the voters of a writable side follow its members within about a minute.
  A node that joins another side has no vote.
* A node that starts on a side that is not writable is not writable either, until it meets a side that is;
  ``StaticQuorum`` counts the node instead. Once all older nodes of that side are gone, only stopping all of its nodes
  together ends that state.
* ``KeepMajority`` and ``KeepOldest`` are best effort: they rely on the failure detector, which may be late. With the
  other two, a node needs recent answers. So two sides are writable for four times ``pause_tolerance`` at most, or for
  8 s if that is more. ``docs/reference/failures.md`` lists the assumptions.
* No strategy is a lock: a process can pause between reading ``writable`` and writing.
* No strategy ends a process. It decides ``writable``, and the application decides what follows from that.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import attrs

from ._util.checks import check_number, check_whole
from .errors import ConfigError
from .selectors import Selector

__all__ = ["KeepMajority", "KeepOldest", "LeaseQuorum", "QuorumStrategy", "StaticQuorum"]


@attrs.frozen
class QuorumStrategy:
    """The base class of the four strategies; not a strategy itself, and not meant for others."""


@attrs.frozen
class KeepMajority(QuorumStrategy):
    """The side with more than half of the members stays writable; of two equal halves, the one with the lowest node id.

    It needs no configured size, so it suits a cluster that grows and shrinks. If a cluster splits into three parts,
    possibly none of them stays writable. It is best effort: a late or paused node may stay writable beyond a cut.
    """


@attrs.frozen
class StaticQuorum(QuorumStrategy):
    """A side is writable if it has at least ``n`` matching nodes; a new cluster is not writable until it has that many.

    They must have answered recently: by default within 20 s. So no order of failures, pauses, restarts and joins can
    make two sides writable for longer, as long as there are never ``2 * n`` matching nodes.
    """

    n: int = attrs.field()
    """The required number: more than half of the matching nodes that will ever run at the same time."""
    where: str = ""
    """A selector over the tags of the nodes that count, such as ``role=core``; default all nodes."""

    @n.validator
    def _is_count(self, attribute: attrs.Attribute[int], value: object) -> None:
        check_whole("StaticQuorum.n", value, 1)

    def __attrs_post_init__(self) -> None:
        """Check the selector."""
        Selector.parse(self.where)


@attrs.frozen
class KeepOldest(QuorumStrategy):
    """The side with the oldest member, by boot id, stays writable; for clusters whose oldest member has a special role.

    With ``down_if_alone``, an oldest member that has lost all others, at least two, is not writable. The others stay
    writable if they have lost only that member. Like ``KeepMajority``, it is best effort.
    """

    down_if_alone: bool = attrs.field(default=True)
    """Whether the oldest member gives way when it is alone against all others."""

    @down_if_alone.validator
    def _is_bool(self, attribute: attrs.Attribute[bool], value: object) -> None:
        if not isinstance(value, bool):
            raise ConfigError(f"KeepOldest.down_if_alone = {value!r}: must be True or False")


@attrs.frozen
class LeaseQuorum(QuorumStrategy):
    """The side that holds an external lease stays writable; for example, a database row or an object in cloud storage.

    As soon as one member has failed, every node requests the lease independently, and again every ``renew_interval``
    until the cluster is whole. A node is writable when it has the lease and nothing has changed for ``stable_after``.
    So every crash stops writes for some seconds. Without the lease, a node is only writable if all members have
    answered recently: by default within 20 s. It requests the lease before that time ends.

    All nodes of one side should get the same answer. Let ``acquire`` write the lowest id of
    ``node.membership.partition.reachable`` as the owner, and return whether that is now the owner. The lease
    only counts while that node answers.
    """

    acquire: Callable[[], Awaitable[bool]] = attrs.field()
    """Takes or renews the lease, and returns whether this side has it. An exception is logged and counts as False."""
    renew_interval: float = attrs.field(default=10.0)
    """Seconds between the starts of two attempts; the lease must last longer than this and ``timeout`` together.

    A node that was paused for longer than both does not have the lease until it has requested it again.
    """
    timeout: float = attrs.field(default=5.0)
    """Seconds after which an attempt is cancelled and counts as False; not above ``renew_interval``."""

    @acquire.validator
    def _is_callable(self, attribute: attrs.Attribute[object], value: object) -> None:
        if not callable(value):
            raise ConfigError(f"LeaseQuorum.acquire = {value!r}: must be an async function")

    @renew_interval.validator
    @timeout.validator
    def _is_duration(self, attribute: attrs.Attribute[float], value: object) -> None:
        check_number(f"LeaseQuorum.{attribute.name}", value, 0.01, 3600)

    def __attrs_post_init__(self) -> None:
        """Check that the fields are consistent."""
        if self.timeout > self.renew_interval:
            raise ConfigError(
                f"LeaseQuorum.timeout = {self.timeout}: must not be above renew_interval = {self.renew_interval}"
            )
