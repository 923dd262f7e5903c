"""The *workspaces* in a host's cache: directories that keep the mirrored files between runs, to avoid resending them.

A *host* runs tasks for the user's *script*, and a *keeper* is the program that serves one script there. An *output* is
a file that a task has written. A workspace has the mirrored files, and these small files:

* ``lock`` and ``owner`` say who uses the workspace. The keeper locks the first, and puts the name of its machine into
  the second, which is a link. Machines with a shared home directory may not share locks, so only that same machine
  takes over a workspace whose keeper has died.
* ``used`` is touched by each keeper that takes the workspace. A workspace that was not used for 30 days is emptied.
* ``unfetched`` exists until a keeper has seen that all outputs are back. Such workspaces are taken first, so that those
  outputs are fetched.
* ``identity`` has random bytes, and ``notices`` has warnings for the next run; see the methods of :class:`Workspace`.

A workspace belongs to one project and one entry of ``hosts``, which together form its *key*. It is used by one keeper
at a time, so a second script with the same key gets the workspace with the next number.

A workspace is in ``$XDG_CACHE_HOME/rpcnet/mirrors``. If its keeper was killed on a file system without locks, no
machine takes it over. To free such a workspace, delete its link ``owner``.
"""

from __future__ import annotations

import contextlib
import os
import socket
import time
from pathlib import Path
from typing import IO, NamedTuple

from rpcnet._hosts.keeper.copies import try_lock
from rpcnet._hosts.project import Project

from .replica import Replica

_MAX_WORKSPACES = 64
_UNUSED_SECONDS = 30 * 86400


class Workspace(NamedTuple):
    """A directory that this process has taken."""

    directory: Path
    lock: IO[bytes]
    was_released: bool
    """Whether its last keeper has released it before ending, or there was no earlier keeper."""

    def identity(self) -> str:
        """Return a text that differs from that of any other workspace, also one with this path on a new machine."""
        path = self.directory / "identity"
        if not (path.exists() and path.stat().st_size):
            path.write_bytes(os.urandom(16))
        return path.read_bytes().hex()

    def mark_fetched(self) -> None:
        (self.directory / "unfetched").unlink(missing_ok=True)

    def take_notices(self) -> list[str]:
        """Return and delete the warnings that :func:`empty_unused` has left for the workspace's own project."""
        notices = []
        path = self.directory / "notices"
        with contextlib.suppress(OSError):
            notices = path.read_text("utf-8", "replace").splitlines()
            path.unlink()
        return notices

    def release(self) -> None:
        with self.lock, contextlib.suppress(OSError):
            (self.directory / "owner").unlink()


def take_workspace(cache: Path, key: str, preferred: str) -> Workspace:
    """Take a free workspace of a key: the preferred one, or else one with unfetched outputs, or else any other.

    ``preferred`` is the workspace that this script had before it lost the host; empty if there is none.
    """
    names = [f"{key}-{number}" for number in range(_MAX_WORKSPACES)]
    # False sorts first, so the preferred workspace leads, followed by the workspaces with the file `unfetched`.
    names.sort(key=lambda name: (name != preferred, not (cache / name / "unfetched").exists()))
    for name in names:
        (cache / name).mkdir(mode=0o700, exist_ok=True)
        if (workspace := _try_to_take(cache / name)) is not None:
            (workspace.directory / "used").touch()
            with contextlib.suppress(OSError):  # a full disk must not keep outputs from leaving it
                (workspace.directory / "unfetched").touch()
            return workspace
    remedy = f"if no script runs there, delete the links {cache / key}-*/owner"
    raise OSError(f"{_MAX_WORKSPACES} trees of this project are in use; {remedy}")


def _try_to_take(directory: Path) -> Workspace | None:
    """Take a workspace; return None if another keeper has it, or may have it."""
    owner = directory / "owner"
    machine = socket.gethostname()
    with contextlib.ExitStack() as stack:
        lock = stack.enter_context((directory / "lock").open("ab+"))
        try:
            if not try_lock(lock):
                return None
        except OSError:
            # Without locks, nothing shows that an owner has died. So use a name that matches no earlier owner.
            machine += f" {os.urandom(8).hex()}"
        was_released = not owner.is_symlink()
        try:
            owner.symlink_to(machine)  # atomic with its content, also on NFS
        except FileExistsError:
            # The last keeper has not released the workspace. If it ran on this machine, the free lock proves that it
            # has died, and the workspace is taken over. A keeper on another machine may still be running.
            try:
                if os.readlink(owner) != machine:
                    return None
            except FileNotFoundError:
                return None
        stack.pop_all()
        return Workspace(directory, lock, was_released)


def empty_unused(cache: Path) -> list[str]:
    """Remove the copies of scripts' files from old workspaces, and return notices of the outputs that were in them."""
    notices = []
    for used in list(cache.glob("*/used")):
        with contextlib.suppress(OSError):
            if (
                used.stat().st_mtime < time.time() - _UNUSED_SECONDS
                and (workspace := _try_to_take(used.parent)) is not None
            ):
                try:
                    # This project mirrors nothing, so all files go.
                    replica = Replica(workspace.directory, Project("/"))
                    replica.drop_unlisted()
                    replica.sweep()
                    moved = replica.take_notices("no run has fetched them for 30 days")
                    notices += moved
                    (workspace.directory / "notices").write_text("\n".join(moved), "utf-8")
                    if not moved:
                        # Otherwise `unfetched` stays, so the next run takes this workspace and shows the notices.
                        workspace.mark_fetched()
                    used.unlink()
                finally:
                    workspace.release()
    return notices
