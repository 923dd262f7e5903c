"""The caller's record of a job, from its call to its end. "One job's route" in rpcnet/README.md has a picture.

A *job* is a call that needs a *slot*: one of the limited number of calls of its method that a node runs concurrently.
If no node has a free slot, the job waits at its caller in a *backlog* (``backlog.py``), until a node makes an *offer*:
the promise to keep a slot for it. The caller counts how many slots of each node its jobs have taken.

The usual paths through the states::

    NEW -> RUNNING -> DONE                                  a slot is free
    NEW -> WAITING -> OFFERED or EARLY -> RUNNING -> DONE   the job waits for an offer
    NEW -> BOUND                                            the call waits at its node instead

A job passes through ``NEW`` again whenever it leaves its backlog, or gives up a slot before it is sent. A job that is
cancelled or refused while it waits or has a slot goes straight to ``DONE``.

The rules of this file:

* Only :meth:`Job.move` changes the state of a job, and with it the count of the node's slots. So a slot cannot leak.
* An offer is declined whenever its job moves to a state other than ``RUNNING``, for example because the job is
  cancelled. So the node need not wait for the offer to expire.
* If the node has answered, even with an error, it has used up the offer. Declining would then take back another offer,
  and give a slot away twice. So ``Attempt.use_offer`` moves an answered job to ``RUNNING`` before the job ends.
* A node that has no room *returns* a job without running it. A job that is returned or retried gets a new record with
  the same ``order``, and so keeps its place in the backlog.
"""

from __future__ import annotations

import enum
from typing import Protocol


class Slots(Protocol):
    """What a job needs from ``RemoteSlots``."""

    in_flight: int
    """How many of the node's slots this caller's jobs have taken."""
    cost: float
    """The seconds that a call usually takes on the node."""

    def tell(self, *, declined: int) -> None:
        """Give offers back."""


class JobState(enum.IntEnum):
    """Where a job is. A call of a method without slots stays ``NEW``."""

    NEW = enum.auto()
    """The job has neither a place in a backlog nor a slot."""
    BOUND = enum.auto()
    """The call's method has no ``concurrency``, and the call waits at its node for a thread or a handler, for example
    because it has a key or little time. The caller does not count it."""
    WAITING = enum.auto()
    """The job is in a backlog."""
    OFFERED = enum.auto()
    """A node keeps a slot for the job. A large job stays in this state after it is sent, until the node answers,
    because the answer is the first sign that the upload has arrived."""
    EARLY = enum.auto()
    """Like ``OFFERED``, but the slot is still busy. The arguments can travel in the meantime."""
    RUNNING = enum.auto()
    """The job has been sent, and counts against its node, which may still return it if it has no room."""
    DONE = enum.auto()
    """The job has ended, or has found no room."""


OFFERS = (JobState.OFFERED, JobState.EARLY)
_RUNNING = JobState.RUNNING  # Looking up the member of an enum is slow.


class Job:
    """What the rules of slots know about a call."""

    order: int
    """The job's place in a backlog, where lower numbers go first. It grows with each new call."""
    deadline: float
    body: bytes
    """The encoded arguments."""
    number: int = 0
    """The number of the method, as a ``QueuePolicy`` requires. It is always 0, because a backlog has one method."""
    state: JobState = JobState.NEW
    slots: Slots | None = None
    """The slots of the node against which the job counts now."""
    waits_since: float | None = None
    """When the job entered a backlog; None if it never has."""

    def move(self, state: JobState, slots: Slots | None = None) -> None:
        """Change the state. The job stops counting against its old slots, and counts against ``slots``, if given."""
        before = self.slots
        had_offer = self.state in OFFERS
        self.state = state
        self.slots = slots
        if slots is not None:
            slots.in_flight += 1
        if before is not None:
            before.in_flight -= 1
            if had_offer and state is not _RUNNING:
                before.tell(declined=1)
