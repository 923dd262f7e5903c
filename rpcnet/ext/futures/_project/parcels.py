"""A *parcel* holds the outcomes of a chunk of tasks until the files that those tasks have written are back.

With ``mirror=``, a program that gets a result may rely on the task's output files being on its own machine. So the
dispatcher keeps the outcomes in a parcel while the mirror fetches the files. The workers do not wait for that, and go
on with their next tasks. But if a host is lost, so are its parcels. So a host must not run too far ahead of its files.
"""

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
    """The mirror's state for the host. None if no files have to come back, as from a host that uses the originals."""
    moment: int
    """When the chunk has ended, on the mirror's clock. Only a later fetch is sure to have all its files."""
    is_of_former_host: bool
    """Whether the host has been lost since it ran the chunk, so that ``remote`` may belong to its replacement."""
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
    """Return the hosts that get no task until more of their files are back. ``parcels`` begins with the oldest."""
    long_ago = time.monotonic() - _MAX_LEAD
    if not parcels or parcels[0].ended_at > long_ago:
        return set()
    waiting = [(parcel.remote.host, parcel.ended_at) for parcel in parcels if parcel.remote is not None]
    counts = Counter(host for host, _ in waiting)
    # However long a transfer takes, each worker may run one task beside it.
    return {host for host, ended_at in waiting if ended_at <= long_ago and counts[host] > workers_per_host}
