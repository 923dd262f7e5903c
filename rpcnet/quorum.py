"""Strategies that decide which side of a partitioned cluster stays writable.

When the network splits a cluster, each side sees the other side fail. If both sides carried on, they could make
conflicting changes (split brain). So every node computes ``node.membership.writable``: whether it may do what only one
side may do. The classes here only describe the strategies; ``_core/partition/`` evaluates them.

For example, five nodes split into three and two. With the default, ``KeepMajority``, the three stay writable, and the
two do not.

The rules of this file:

* Every node of a cluster must use the same strategy. Each node evaluates it from its own view of the cluster.
* ``KeepMajority`` and ``KeepOldest`` are best effort, because they rely on the failure detector, which may be late.
* ``StaticQuorum`` and ``LeaseQuorum`` give a guarantee, because a node is only writable while a quorum has answered it
  recently. By default, an answer counts for 20 s, so two sides are writable together for at most 20 s.
  ``docs/reference/failures.md`` lists the assumptions.
* To change how long an answer counts, set ``DetectorConfig.pause_tolerance``. An answer counts four times as long as
  that setting, but never for less than 8 s.
* The timing that the strategies share, such as ``stable_after``, is set in ``PartitionConfig``.
* No strategy is a lock: a process can pause between reading ``writable`` and writing.
* No strategy ends a process. A strategy decides ``writable``, and the application decides what follows from that.

Starting more nodes must not turn a minority into a majority. So ``KeepMajority`` and ``KeepOldest`` only count the
members that are *voters*:

* On a writable side, a new member becomes a voter within about a minute, and a failed member stops being one.
* On any other side, a new member gets no vote. It is not writable until it meets a writable side, even if all older
  nodes of its side are gone. If there is no writable side to meet, replacing the nodes one by one does not help: all
  nodes of the side must be stopped together, and then started again.

For example, five nodes split into three and two, and the operator starts four more nodes beside the two. That side now
has six members, but still only two of the five voters, so it does not become writable.

``StaticQuorum`` is different: it counts a new node towards the quorum on any side.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import attrs

from ._util.by_fields import ByFields
from ._util.checks import check_number, check_whole
from .errors import ConfigError
from .selectors import Selector

__all__ = ["KeepMajority", "KeepOldest", "LeaseQuorum", "QuorumStrategy", "StaticQuorum"]


@attrs.frozen(eq=False, repr=False)
class QuorumStrategy(ByFields):
    """The base class of the four strategies. It is not a strategy itself, and applications cannot add others."""


@attrs.frozen(eq=False, repr=False)
class KeepMajority(QuorumStrategy):
    """The side with more than half of the voters stays writable.

    The voters are normally all members. But a new member only gets its vote after a while, and only on a writable side.

    Of two equal halves, the half with the lowest node id stays writable. This strategy needs no configured size, so it
    suits a cluster that grows and shrinks. If a cluster splits into three parts, possibly none of them stays writable.
    It is best effort: a late or paused node may stay writable for a while after the network has split.
    """


@attrs.frozen(eq=False, repr=False)
class StaticQuorum(QuorumStrategy):
    """A side is writable if it has at least ``n`` matching nodes; a new cluster is not writable until it has that many.

    The nodes must have answered recently: by default within 20 s. So no order of failures, pauses, restarts and joins
    can make two sides writable for longer than that, as long as there are fewer than ``2 * n`` matching nodes.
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


@attrs.frozen(eq=False, repr=False)
class KeepOldest(QuorumStrategy):
    """The side with the member that started first stays writable; for clusters in which that member has a special role.

    The oldest member has the lowest boot id, a number that is based on the time of its start. If only that member is
    cut off or crashes, the whole rest of the cluster would stop being writable. ``down_if_alone`` prevents that: the
    rest stays writable instead of the oldest member, provided that the rest has at least two members. Like
    ``KeepMajority``, this strategy is best effort.
    """

    down_if_alone: bool = attrs.field(default=True)
    """Whether the oldest member gives way to the other members if it is alone on its side."""

    @down_if_alone.validator
    def _is_bool(self, attribute: attrs.Attribute[bool], value: object) -> None:
        if not isinstance(value, bool):
            raise ConfigError(f"KeepOldest.down_if_alone = {value!r}: must be True or False")


@attrs.frozen(eq=False, repr=False)
class LeaseQuorum(QuorumStrategy):
    """The side that holds an external lease stays writable; for example, a database row or an object in cloud storage.

    Whether a node needs the lease depends on the state of the cluster:

    * All members have answered the node recently, by default within 20 s. The node is writable without a lease.
    * A member's answer is overdue, but no member has failed yet. The node requests the lease before the last answer
      expires, so that the lease can take its place.
    * A member has failed. Every node requests the lease independently, and again every ``renew_interval`` until the
      cluster is whole. A node is writable if it has the lease, and no member has changed its state for
      ``stable_after``. So every crash stops writes for some seconds.

    ``acquire`` must give the same answer to all nodes of one side. So it must not request the lease for the node that
    calls it, but for the side's lowest node id, the first in ``node.membership.partition.reachable``. It tries to store
    that id as the owner of the lease, and returns whether that id is now the owner. rpcnet relies on this choice: it
    only counts the lease while the node with that id answers.
    """

    acquire: Callable[[], Awaitable[bool]] = attrs.field()
    """Takes or renews the lease, and returns whether this side has it. An exception is logged and counts as False."""
    renew_interval: float = attrs.field(default=10.0)
    """Seconds between the starts of two attempts; the lease must last longer than this and ``timeout`` together.

    A node that was paused for longer than ``renew_interval + timeout`` does not have the lease until it has requested
    it again.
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
