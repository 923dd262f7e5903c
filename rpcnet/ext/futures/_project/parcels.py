"""A *parcel* holds the outcomes of some tasks until the files that those tasks have written are back.

The tasks of a parcel are one *chunk*, which means that they have run in one RPC call.

With ``mirror=``, a program that gets a result may rely on the task's output files being on its own machine. So the
executor keeps the outcomes in a parcel while the mirror fetches the files. The workers do not wait for that, and go
on with their next tasks. But if a host is lost, so is the work in its parcels. To limit that loss, a host gets no new
tasks while its files are far behind (:func:`hosts_far_ahead`).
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
"""For how many seconds a parcel may wait before its host has to pause. Losing the host then costs about this much
finished work. With a shorter time, workers would pause whenever the mirror scans a large directory tree."""


class Progress(enum.Enum):
    """Where the files of a parcel are."""

    TRAVELLING = enum.auto()
    ARRIVED = enum.auto()
    LOST = enum.auto()


@attrs.define(eq=False)
class Parcel:
    """The outcomes of one chunk."""

    group: Group
    """The ``submit`` or ``map`` to which the tasks belong."""
    tasks: list[Task]
    outcomes: dict[int, Outcome]
    """The results and exceptions, by the position of each task in its group."""
    remote: Remote | None
    """The mirror's state for the host. None if no files have to come back, as from a host that uses the originals."""
    moment: int
    """When the chunk has ended, on the mirror's clock. Only a later fetch is sure to have all its files."""
    is_of_former_host: bool
    """Whether the host has been lost since it ran the chunk, so that ``remote`` may belong to its replacement."""
    ended_at: float = attrs.field(factory=time.monotonic)
    replaced_results: int = 0
    """How many results have been replaced by an error of the mirror. Their tasks count as failed."""

    def replace_result(self, position: int, error: Outcome) -> None:
        """Make a task that has returned a result fail with an error of the mirror."""
        self.outcomes[position] = error
        self.replaced_results += 1

    @property
    def progress(self) -> Progress:
        if self.remote is None:
            return Progress.ARRIVED
        if self.is_of_former_host:
            return Progress.LOST
        if self.remote.receipt.moment > self.moment:  # `receipt` describes the latest fetch from the host.
            return Progress.ARRIVED
        return Progress.LOST if self.remote.link.is_closed else Progress.TRAVELLING


def hosts_far_ahead(parcels: Sequence[Parcel], workers_per_host: float) -> set[str]:
    """Return the hosts that get no task until more of their files are back. ``parcels`` begins with the oldest."""
    long_ago = time.monotonic() - _MAX_LEAD
    if not parcels or parcels[0].ended_at > long_ago:
        return set()
    waiting = [(parcel.remote.host, parcel.ended_at) for parcel in parcels if parcel.remote is not None]
    counts = Counter(host for host, _ in waiting)
    # Only pause a host that has more parcels than workers, so that each worker can run a task during a long transfer.
    return {host for host, ended_at in waiting if ended_at <= long_ago and counts[host] > workers_per_host}
