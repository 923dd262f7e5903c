"""Decides what travels, without I/O.

The rules of this file:

* For each name, a host remembers a *base*: the last version that it has exchanged with the script. A side has changed a
  file if it has something else now. The times of two machines are never compared.
* A version only replaces its own base. Any other that is in its way, or that it loses to, is kept aside.
* A version that a lost task may have written never replaces one that has been written since, even if that has the old
  content. The retry of a task often writes what an earlier run has written.
* Deletions only travel from the script to the hosts.
"""

from __future__ import annotations

import enum
from collections.abc import Mapping, Sequence
from typing import NamedTuple

DIRECTORY, OTHER = "directory", "other"
"""The stamps and digests of what is not a regular file. ``OTHER`` is never replaced, and never travels."""


class Base(NamedTuple):
    """What the script knows about a file of a host."""

    digest: str
    stamp: str
    """That of the script's file when it had this digest; empty if it has never had it."""


class Origin(enum.IntEnum):
    """How far a changed file of a host can be trusted to be complete."""

    FINISHED = 0
    INTERRUPTED = 1
    """A task was lost on that host meanwhile."""
    INHERITED = 2
    """It was there when the host started, so the whole machine may have failed."""


class Ours(NamedTuple):
    """What the script's machine has under a name; its digest and its stamp are None for nothing."""

    digest: str | None
    stamp: str | None
    size: int = 0
    is_doubted: bool = False
    """Whether a lost task may have written it."""
    is_open: bool = False
    """Whether a process is still writing it, as with a log."""


class Change(NamedTuple):
    """What a host has instead of its base."""

    base: Base | None
    digest: str | None
    """None if it was deleted."""
    size: int
    origin: Origin
    is_written: bool
    """Whether its modification time has changed. A new hard link, for example, only changes its stamp."""

    @property
    def base_digest(self) -> str | None:
        return None if self.base is None else self.base.digest


class Action(enum.Enum):
    """What happens to a change."""

    FETCH = "it becomes the script's file"
    DISPLACE = "it becomes the script's file, and the present one is kept aside"
    KEEP = "it is kept aside"
    AGREE = "the script has it, or gets it from another host"
    IGNORE = "it is still the base"
    FORGET = "it is a deletion, so the host gets the file again"


def incoming(ours: Ours, changes: Mapping[str, Change]) -> dict[str, Action]:
    """Return what happens to the changes of one name, by host."""
    candidates = [host for host, change in changes.items() if _is_candidate(change)]
    best = max(candidates, key=lambda host: _rank(changes[host]), default="")
    replacing = _replacing(ours, changes[best]) if candidates else None
    final = ours.digest if replacing is None else changes[best].digest
    actions = {host: _beside(final, change) for host, change in changes.items()}
    return actions if replacing is None else actions | {best: replacing}


def _is_candidate(change: Change) -> bool:
    # After a power cut, a file may have its old time but not its content. That must not replace the script's input.
    is_new = change.digest != change.base_digest and change.origin is not Origin.INHERITED
    return change.digest is not None and (change.is_written or is_new)


def _rank(change: Change) -> tuple[bool, bool, int]:
    is_finished = change.origin is Origin.FINISHED
    return is_finished, is_finished and change.digest != change.base_digest, change.size


def _replacing(ours: Ours, change: Change) -> Action | None:
    if ours.digest is None:
        return Action.FETCH if change.base is None or not change.base.stamp else None
    if ours.is_open or ours.digest in (change.digest, DIRECTORY, OTHER) or change.digest == DIRECTORY:
        return None
    is_finished = change.origin is Origin.FINISHED
    is_untouched = change.base is not None and change.base.stamp == ours.stamp
    if change.base_digest == ours.digest and (is_finished or is_untouched):
        return Action.DISPLACE if change.origin is Origin.INHERITED else Action.FETCH
    return Action.DISPLACE if ours.is_doubted and (is_finished or change.size > ours.size) else None


def _beside(final: str | None, change: Change) -> Action:
    if change.digest is None:
        return Action.FORGET
    if change.digest == final:
        return Action.AGREE
    is_made_again = change.is_written and (final is None or change.origin is Origin.FINISHED)
    return Action.IGNORE if change.digest == change.base_digest and not is_made_again else Action.KEEP


def outgoing(stamps: Mapping[str, str], bases: Mapping[str, Base]) -> tuple[Sequence[str], Sequence[str]]:
    """Return the names that a host must remove, children first, and those that it must get, parents first.

    The host does neither to a file that differs from its base.
    """
    sent = [name for name, stamp in stamps.items() if (base := bases.get(name)) is None or base.stamp != stamp]
    retyped = [n for n in sent if n in bases and (stamps[n] == DIRECTORY) != (bases[n].digest == DIRECTORY)]
    return sorted([*(bases.keys() - stamps.keys()), *retyped], reverse=True), sorted(sent)
