"""The caller's record of a job, from its call to its end. "One job's route" in docs/architecture.md has a picture.

The rules of this file:

* Only :meth:`Job.move` changes the state, and with it the count of a node's slots. So a slot cannot leak.
* A job that leaves an offer without running gives it back, so that the node need not wait for it to expire. One that
  gets an error from the node does not: the node would take back another offer, and give a slot away twice.
* A job that is returned or retried gets a new record with the same ``order``, and so keeps its place.
"""

from __future__ import annotations

import enum
from typing import Protocol


class Slots(Protocol):
    """What a job needs from ``RemoteSlots``."""

    in_flight: int
    cost: float

    def tell(self, *, declined: int) -> None:
        """Give offers back."""


class JobState(enum.IntEnum):
    """Where a job is. A call that needs no slot stays ``NEW``."""

    NEW = enum.auto()
    """It has neither a place in a backlog nor a slot. That is decided when it is sent, at the latest."""
    BOUND = enum.auto()
    """It waits at its node for a thread or a handler, so the caller does not count it."""
    WAITING = enum.auto()
    """It is in a backlog."""
    OFFERED = enum.auto()
    """A node keeps a slot for it. A large call stays so until its answer: nothing else says that it has arrived."""
    EARLY = enum.auto()
    """The same for a slot that is still busy, so that the arguments can travel meanwhile."""
    RUNNING = enum.auto()
    """It has been sent, and counts against the room of its node, which may still return it."""
    DONE = enum.auto()
    """It has ended, or has found no room."""


OFFERS = (JobState.OFFERED, JobState.EARLY)
_RUNNING = JobState.RUNNING  # looking up the member of an enum is slow


class Job:
    """What the rules of slots know about a call."""

    order: int
    """Grows with each new call."""
    deadline: float
    body: bytes
    """Its encoded arguments."""
    number: int = 0
    """Its method, for a ``QueuePolicy``. A backlog has only one."""
    state: JobState = JobState.NEW
    slots: Slots | None = None
    """Those against which it counts."""
    waits_since: float | None = None
    """When it has entered a backlog; None if it never has."""

    def move(self, state: JobState, slots: Slots | None = None) -> None:
        """Change the state; from now on, the job counts against these slots."""
        before = self.slots
        had_offer = self.state in OFFERS
        self.state, self.slots = state, slots
        if slots is not None:
            slots.in_flight += 1
        if before is not None:
            before.in_flight -= 1
            if had_offer and state is not _RUNNING:
                before.tell(declined=1)
