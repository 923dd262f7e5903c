"""Adopts a worker process that the fork server has forked, so that it becomes a child of this program.

Programs rely on being the parent of their workers: a watchdog compares ``os.getppid()``, a task signals its parent, and
a monitor lists the children. A process cannot change its parent directly. But when its parent exits, Linux gives the
orphan to its nearest ancestor that is a *child subreaper*; see prctl(2). ``forking.py`` uses that to adopt each fork.

The rules of this file:

* A subreaper gets all orphans among its descendants, including those of the application. So this program is a subreaper
  only for the moment in which the parent of a fork exits.
* Only known processes and process groups are reaped, because the program may be waiting for the exit code of any other
  child.

If any other descendant of a script loses its parent while the script is a subreaper, it becomes the script's child too,
and ``os.wait()`` sees it. rpcnet reaps such orphans if they are in the process group of a worker. Two kinds of orphans
remain as zombies until the script ends:

* background commands of the script itself, as from ``os.system("command &")``;
* a task's subprocesses in another process group, as with ``start_new_session=True``, ``timeout`` or a pool of the
  task's own, if they outlive their parent.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import sys
import threading
from collections.abc import Iterator

import trio

_PR_SET_CHILD_SUBREAPER = 36
_PR_GET_CHILD_SUBREAPER = 37
_GROUP_INTERVAL = 0.005
"""Seconds between two attempts to reap the members of a killed process group."""
_GROUP_TIMEOUT = 1.0
"""Seconds after which these attempts are given up."""


class _Subreaper:
    """The subreaper flag of this process. The threads of all its pools share the flag, so its users are counted."""

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        """Start afresh. A fork inherits neither the setting nor the threads that hold it."""
        self._lock = threading.Lock()
        self._holders = 0
        """How many blocks of :meth:`enabled` are running."""
        self._previous = ctypes.c_int()
        """The flag before the first of these blocks, which the last block restores."""

    @contextlib.contextmanager
    def enabled(self) -> Iterator[None]:
        """Adopt orphans during a block, or raise ``OSError``."""
        with self._lock:
            if self._holders == 0:
                _prctl(_PR_GET_CHILD_SUBREAPER, ctypes.addressof(self._previous))
                _prctl(_PR_SET_CHILD_SUBREAPER, 1)
            self._holders += 1
        try:
            yield
        finally:
            with self._lock:
                self._holders -= 1
                if self._holders == 0:
                    _prctl(_PR_SET_CHILD_SUBREAPER, self._previous.value)


subreaper = _Subreaper()
if sys.platform == "linux":  # pragma: no branch: for mypy
    os.register_at_fork(after_in_child=subreaper.reset)


def _prctl(option: int, argument: int) -> None:
    """Call prctl(2), or raise ``OSError``."""
    # `PyDLL` keeps the GIL during the call. If the GIL were released, a busy thread would be slow to return it.
    prctl = ctypes.PyDLL(None, use_errno=True).prctl
    if prctl(option, *map(ctypes.c_ulong, (argument, 0, 0, 0))) != 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


class AdoptedProcess:
    """An adopted child process, with the part of the interface of ``trio.Process`` that a node needs.

    Raises:
        ChildProcessError: the process has another parent.
    """

    def __init__(self, pid: int) -> None:
        self.pid = pid
        self._code = _poll(pid)

    @property
    def returncode(self) -> int | None:
        """The exit code, or None while the process runs."""
        if self._code is None:
            try:
                self._code = _poll(self.pid)
            except ChildProcessError:
                # The program ignores SIGCHLD, or has reaped the process itself. `subprocess` reports 0 in that case
                # too.
                self._code = 0
        return self._code

    async def wait(self) -> int:
        """Wait until the process is gone, and return its exit code. A checkpoint, and safe to cancel."""
        await trio.lowlevel.checkpoint()
        while (code := self.returncode) is None:
            await _wait_for_exit(self.pid)
        return code


def _poll(pid: int) -> int | None:
    """Reap a child if it has exited, and return its exit code; otherwise None. A negative id means a process group."""
    if sys.platform == "win32":
        raise NotImplementedError
    reaped, status = os.waitpid(pid, os.WNOHANG)
    return os.waitstatus_to_exitcode(status) if reaped else None


async def _wait_for_exit(pid: int) -> None:
    """Wait until a child can be reaped. A checkpoint, and safe to cancel."""
    if sys.platform != "linux":
        raise NotImplementedError
    try:
        descriptor = os.pidfd_open(pid)
    except AttributeError, OSError:  # Linux before 5.3 and some builds of Python have no pidfd
        own_thread = trio.CapacityLimiter(1)  # a large pool would use up Trio's default limit
        with contextlib.suppress(ChildProcessError):
            await trio.to_thread.run_sync(
                os.waitid, os.P_PID, pid, os.WEXITED | os.WNOWAIT, abandon_on_cancel=True, limiter=own_thread
            )
        return
    try:
        await trio.lowlevel.wait_readable(descriptor)
    finally:
        trio.lowlevel.notify_closing(descriptor)
        os.close(descriptor)


async def reap_group(group: int) -> None:
    """Reap those members of a killed process group that this program has adopted. Usually there are none.

    A worker process often ends just while another worker process is being adopted. This program is a subreaper at that
    moment, so it inherits the subprocesses of the ended process, which would pile up as zombies.
    """
    # The loop normally ends with `ChildProcessError`, when no member is left. The timeout is for a member that could
    # not be killed, for example because it runs under sudo.
    with trio.move_on_after(_GROUP_TIMEOUT), contextlib.suppress(ChildProcessError):
        while True:
            if _poll(-group) is None:
                await trio.sleep(_GROUP_INTERVAL)
