"""Decides what happens to the files that tasks have changed on hosts, without I/O.

The *script* is the user's program, and a *host* is another machine that runs its tasks on copies of its files.

Suppose that a host has received ``out.csv`` from the script, and a task has rewritten it there. The version that the
host received is the file's *base*: the last version that this host and the script have exchanged.

* If the script still has the base, it fetches the host's version.
* If the script has rewritten the file too, that is a conflict. The script's version stays, and the host's version is
  *kept aside*: it goes into a separate directory, so that it is not lost.

Each decision is about one *name*, a path on the script's machine. Its inputs are what the script has under that name
(:class:`Ours`), and a :class:`Change` for each host that has changed it. These describe a file with a *digest*, a hash
of its content, and with a *stamp*, a summary of its ``stat``. The caller asks three questions, in this order:

1. :func:`remover`: is the script's file removed?
2. :func:`incoming`: which :class:`Action` does each change get?
3. :func:`must_wait`: is that action postponed until no task runs?

The rules of this file:

* A side has changed a file if it no longer has the base. The times of two machines are never compared.
* A host's change may only discard the script's file if that file is still the host's base. In a conflict, the version
  that loses is kept aside.
* A version that a failed task may have written loses to a version that deserves more trust, even if the winner has the
  old content. For example, yesterday's run of the script has left ``out.csv``. Today a task writes half of that file,
  and its worker process dies. The retry writes yesterday's content again. The half is the only new content, yet it must
  lose.
* If a finished task's version loses while tasks still run, keeping it aside is postponed. The file may be temporary, so
  that the conflict is gone in the end.

Each branch has a named case in ``tests/hosts/test_mirror_decisions.py``.
"""

from __future__ import annotations

import enum
from collections.abc import Mapping
from typing import NamedTuple

from .stamps import DIRECTORY, NEVER, OTHER, Stamp


class Base(NamedTuple):
    """The last version of a file that a host and the script have exchanged."""

    digest: str
    stamp: Stamp
    """The stamp of the script's file when it had this digest; ``NEVER`` if this version was only kept aside."""


class Origin(enum.IntEnum):
    """Why a version may be incomplete. A higher value deserves less trust."""

    FINISHED = 0
    SUSPECT = 1
    """A task that was running on its host has raised ``OSError``, or may have met a full disk."""
    INTERRUPTED = 2
    """A task that was running on its host has timed out, or was *lost*: its process or its connection has died."""
    REPEATED = 3
    """A task has begun to write this very file, or has removed it. The task has then failed, and will be retried."""
    INHERITED = 4
    """An earlier run, or a host before it was lost, has left the change. Or somebody has cleaned the host's cache."""


class Ours(NamedTuple):
    """What the script's machine has under a name."""

    digest: str | None = None
    """None if the name is free, ``DIRECTORY`` for a directory, and ``OTHER`` for something that is never replaced."""
    stamp: Stamp = NEVER
    origin: Origin = Origin.FINISHED
    """How far the version can be trusted, since a task may have written it: on a host, or on a shared disk."""
    is_fetched: bool = False
    """Whether the script has taken that version, or that deletion, from a host, instead of making it itself."""
    is_open: bool = False
    """Whether a process is still writing it, as with a log."""


class Change(NamedTuple):
    """What a host has instead of its base."""

    base: Base | None
    """None if the host and the script have never exchanged this name, as with a new output."""
    digest: str | None
    """None if it was deleted."""
    size: int = 0
    origin: Origin = Origin.FINISHED
    is_written: bool = True
    """Whether its modification time has changed. A new hard link, for example, only changes its stamp."""
    has_new_mode: bool = False

    @property
    def base_digest(self) -> str | None:
        return None if self.base is None else self.base.digest

    @property
    def removes_base(self) -> bool:
        """Whether it is a deletion, or needs one because a directory and a file cannot replace each other."""
        if self.base is None:
            return False
        return self.digest is None or (self.digest == DIRECTORY) != (self.base.digest == DIRECTORY)


class Action(enum.Enum):
    """What happens to a change."""

    FETCH = "it becomes the script's file"
    DISPLACE = "it becomes the script's file, and the present one is kept aside"
    TOUCH = "the script's file gets its time and its mode"
    KEEP = "it is kept aside"
    AGREE = "the script has it, or gets it from another host"
    IGNORE = "it is still the base"
    FORGET = "the host has no such file, and gets the script's if there is one"


def remover(ours: Ours, changes: Mapping[str, Change]) -> str | None:
    """Return the host for which the script removes a name, if any. That comes before :func:`incoming`."""
    if ours.is_open:
        return None  # All further writes would be lost.
    if any(_is_candidate(change) and not change.removes_base for change in changes.values()):
        return None  # Another host has written it, and writing wins against deleting.
    return next((host for host, change in changes.items() if _may_remove(ours, change)), None)


def _may_remove(ours: Ours, change: Change) -> bool:
    """Return whether one host's change is a reason to remove the script's file."""
    if change.base is None or not change.removes_base:
        return False
    if change.origin is Origin.INHERITED:
        return False  # No task of this run has deleted the file. For example, somebody has cleaned the host's cache.
    if change.origin is Origin.REPEATED:
        return False  # The retry of the task needs its input.
    if change.base.digest != ours.digest:
        return False  # The task has not seen what the script has now.
    # The script may have written the same content again, for a later task, and that file must stay. So its modification
    # time must be unchanged. A whole stamp would be too strict, because removing one hard link changes the stamps of
    # the other links.
    return change.base.stamp.modified == ours.stamp.modified


def incoming(ours: Ours, changes: Mapping[str, Change]) -> dict[str, Action]:
    """Return what happens to the changes of one name, by host."""
    # At most one change, the best candidate, becomes the script's file. All other changes are judged by `_beside`,
    # against the content that the script has in the end.
    candidates = [host for host, change in changes.items() if _is_candidate(change)]
    if candidates:
        best = candidates[0] if len(candidates) == 1 else max(candidates, key=lambda host: _rank(changes[host]))
        if (action := _replacing(ours, changes[best])) is not None:
            final = changes[best].digest
            return {host: action if host == best else _beside(final, change) for host, change in changes.items()}
    return {host: _beside(ours.digest, change) for host, change in changes.items()}


def _is_candidate(change: Change) -> bool:
    """Return whether a change may become the script's file."""
    if change.digest is None:
        return False
    if change.origin is Origin.INHERITED:
        # The script has gone on without this file, and would take it for an output of this run, or of a retry. It may
        # be half written, or the user may have deleted the other outputs of its run since.
        return False
    return change.is_written or change.has_new_mode or change.digest != change.base_digest


def _rank(change: Change) -> tuple[int, bool, int]:
    """Return a key by which the best of several candidates is the largest: by trust, new content, and then size."""
    # Among finished versions, new content beats the old content. Among versions that may be incomplete, the old
    # content may be the only whole one.
    is_news = change.origin is Origin.FINISHED and change.digest != change.base_digest
    return -change.origin, is_news, change.size


def _replacing(ours: Ours, change: Change) -> Action | None:
    """Return how the best change becomes the script's file; None if it does not."""
    if ours.digest is None:
        script_had_it = change.base is not None and change.base.stamp != NEVER
        if script_had_it and not ours.is_fetched:
            return None  # Fetching would undo the script's own deletion.
        return Action.FETCH
    has_seen_ours = change.base_digest == ours.digest  # The task has started from the content that the script has now.
    if ours.digest == change.digest:
        # If the task has not seen ours, two machines have written the same, and `_beside` answers with AGREE.
        return Action.TOUCH if has_seen_ours else None
    if ours.is_open:
        return None  # All further writes would be lost.
    if ours.digest in (DIRECTORY, OTHER) or change.digest == DIRECTORY:
        # Something other than a file is involved, so the script's entry would have to be removed first. It is still
        # there, so `remover` has not allowed that.
        return None
    # A finished task may replace the content that it has seen. A failed task may only do so if the script's file has
    # not been written since. For example, its retry may have written the old content again, which only the stamp shows.
    is_untouched = change.base is not None and change.base.stamp == ours.stamp
    if has_seen_ours and (is_untouched or change.origin is Origin.FINISHED):
        return Action.FETCH
    if change.origin < ours.origin:  # The host's version deserves more trust than the script's.
        return Action.DISPLACE  # This is probably the retry of the task that has left the script's version.
    if ours.origin is not Origin.FINISHED and change.origin is ours.origin and change.size > ours.stamp.size:
        return Action.DISPLACE  # Both may be cut short, and the longer one has got further.
    return None


def _beside(final: str | None, change: Change) -> Action:
    """Return what happens to any other change, given the digest that the script has in the end."""
    if change.digest is None:
        return Action.FORGET
    if change.digest == final:
        return Action.AGREE
    if change.digest != change.base_digest:
        return Action.KEEP  # No other machine has this content.
    # From here on, the host has the content of its base, and the script ends up with other content or with none.
    if not change.is_written:
        return Action.IGNORE  # It is only an old copy.
    if final is None or change.origin is Origin.FINISHED:
        # A task has written the old content again, so it is an output. Even a failed task's output is kept if the
        # script ends up without any version.
        return Action.KEEP
    if change.origin is Origin.INHERITED:
        # An earlier run has delivered this output. A power cut on the script's machine may have emptied the script's
        # copy since, so the host may have the only good copy.
        return Action.KEEP
    return Action.IGNORE  # A failed task has written nothing new, and there is a newer version.


def must_wait(change: Change, action: Action) -> bool:
    """Return whether an action is left until no task runs."""
    if action is Action.KEEP:
        # If a finished task's version has lost, the dispute may be over a scratch file that will be deleted, so it
        # waits. But a failed task's version must make way now: later tasks on its host need the retry's version.
        return change.origin is Origin.FINISHED
    # Half a file must not reach the retry of its task, which may read it as its input.
    return change.origin is Origin.REPEATED and action is Action.FETCH
