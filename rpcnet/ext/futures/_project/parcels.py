"""The outcomes that wait for the files of their hosts, while the workers go on with their next tasks."""

from __future__ import annotations

import enum
import time
from collections import Counter
from collections.abc import Sequence
from typing import TYPE_CHECKING

import attrs

from rpcnet.ext.futures._groups import Group, Outcome, Task

if TYPE_CHECKING:
    from rpcnet._hosts.mirror.remote import Remote

_MAX_LEAD = 5.0
"""Seconds by which a host may run ahead of its files. That is the work that its loss costs beside the running tasks.
With less, workers would wait for each scan of a large tree."""


class Progress(enum.Enum):
    """Where the files of a parcel are."""

    TRAVELLING = enum.auto()
    ARRIVED = enum.auto()
    LOST = enum.auto()


@attrs.define(eq=False)
class Parcel:
    """The outcomes of one chunk."""

    group: Group
    tasks: list[Task]
    outcomes: dict[int, Outcome]
    remote: Remote | None
    """None if it needs no files, as from a host that works in place."""
    moment: int
    is_of_former_host: bool
    """Whether its host has been lost since, so that ``remote`` may be the successor."""
    ended_at: float = attrs.field(factory=time.monotonic)

    @property
    def progress(self) -> Progress:
        if self.remote is None:
            return Progress.ARRIVED
        if self.is_of_former_host:
            return Progress.LOST
        if self.remote.receipt.moment > self.moment:
            return Progress.ARRIVED
        return Progress.LOST if self.remote.link.is_closed else Progress.TRAVELLING


def hosts_far_ahead(parcels: Sequence[Parcel], workers_per_host: float) -> set[str]:
    """Return the hosts that get no task until more of their files are back. The oldest parcel is the first."""
    long_ago = time.monotonic() - _MAX_LEAD
    if not parcels or parcels[0].ended_at > long_ago:
        return set()
    waiting = [(parcel.remote.host, parcel.ended_at) for parcel in parcels if parcel.remote is not None]
    counts = Counter(host for host, _ in waiting)
    # However long a transfer takes, each worker may run one task beside it.
    return {host for host, ended_at in waiting if ended_at <= long_ago and counts[host] > workers_per_host}
