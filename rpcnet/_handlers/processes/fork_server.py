"""The fork server of a pool: a process that has imported rpcnet once, and forks each worker process.

``forking.py`` is the node's side. For each worker process, the node creates a *status socket*::

    node    -> server   on the socket for requests: the status socket, and the descriptors of the worker process
    node    -> worker   the variables that the server does not have
    worker  -> node     STARTED, with its process id
    server  -> node     EXITED, with the exit code
    node    -> server   the end of the stream; the server kills the process group, reaps it, and closes the socket

The rules of this file:

* The server reads nothing but descriptors, so it has no secret that it could pass on to another process.
* It reaps a process only when the node says so. Until then, no other process can get the id that the node may kill.
* If a fork would differ from a new interpreter, the server exits. The node then spawns the processes.
* A fork undoes all that the server has set up, and returns from :meth:`ForkServer.serve`. So it ends like any program,
  with its threads and exit handlers.
* Only the node ends the server, or the death of the node. The server takes its forks with it.
"""

from __future__ import annotations

import contextlib
import json
import os
import select
import signal
import socket
import struct
import sys
from pathlib import Path
from typing import NamedTuple

REPORT = struct.Struct("ci")
"""A message to the node: its kind, and a number."""
STARTED = b"S"
EXITED = b"E"
MAX_VARIABLES_BYTES = 1 << 16
_MAX_DESCRIPTORS = 16
_NODE_CHECK_MILLISECONDS = 1000
_BOUND_TO_PROCESS = ("numpy", "coverage")
"""numpy seeds its generator only once, and coverage.py writes one file for each process that it has seen start."""


class Forked(NamedTuple):
    """What a new worker process has got from its node."""

    descriptors: list[int]
    variables: dict[str, str]


def can_fork(requests: int) -> bool:
    """Return whether forks of this process would equal new interpreters. Hooks, as in ``.pth`` files, can prevent that.

    Args:
        requests: the only descriptor that it should have besides the standard streams.
    """
    if len(list(Path("/proc/self/task").iterdir())) > 1:
        return False  # A fork would lack the other threads, and might inherit a lock that one of them holds.
    descriptors = {int(link.name) for link in Path("/proc/self/fd").iterdir() if link.is_symlink()}
    if descriptors != {0, 1, 2, requests}:
        return False  # All forks would share a file or a connection.
    if any(name in sys.modules for name in _BOUND_TO_PROCESS):
        return False
    return not any(map(_is_from_user, ("sitecustomize", "usercustomize")))  # It expects to run in each process.


def _is_from_user(module: str) -> bool:
    """Return whether a module was imported, and not from the standard library, to which Debian adds its own hook."""
    file = getattr(sys.modules.get(module), "__file__", None)
    return file is not None and Path(file).parent != Path(contextlib.__file__).parent


if sys.platform == "linux":  # pragma: no branch: for mypy

    class ForkServer:
        """The loop of the server.

        Args:
            requests: the descriptor of the socket for requests.
            node: the process id of the node.
        """

        def __init__(self, requests: int, node: int) -> None:
            self._requests = socket.socket(fileno=requests)
            self._node = node
            self._statuses: dict[int, socket.socket] = {}
            """The status socket of each fork that has not been reaped, by its process id."""
            self._running: set[int] = set()
            """The forks whose exit has not been reported."""
            self._wakeups, self._wakeup_writer = os.pipe2(os.O_NONBLOCK)
            signal.set_wakeup_fd(self._wakeup_writer, warn_on_full_buffer=False)
            self._inherited_handler = signal.signal(signal.SIGCHLD, lambda *_: None)
            # systemd and Slurm signal every process of a job, and the program may go on for a while.
            self._inherited_mask = signal.pthread_sigmask(
                signal.SIG_SETMASK, {signal.SIGTERM, signal.SIGINT, signal.SIGHUP}
            )

        def serve(self) -> Forked | None:
            """Fork on request. This returns in each fork, and with None in the server when its work is over."""
            while os.getppid() == self._node:  # a fork of a killed node would keep the sockets open
                readable = self._wait()
                if self._wakeups in readable:
                    self._report_exits()
                for pid, status in list(self._statuses.items()):
                    if status.fileno() in readable:
                        self._reap(pid)
                if self._requests.fileno() in readable:
                    request, descriptors, flags, _ = socket.recv_fds(self._requests, 1, _MAX_DESCRIPTORS)
                    if not request:
                        break
                    is_complete = not flags & socket.MSG_CTRUNC  # the limit of open files can cut it off
                    if is_complete and (forked := self._fork(descriptors[0], descriptors[1:])):
                        return forked
                    for descriptor in descriptors:
                        os.close(descriptor)
            for pid in list(self._statuses):
                self._reap(pid)
            self._requests.close()
            return None

        def _wait(self) -> set[int]:
            poller = select.poll()
            poller.register(self._requests, select.POLLIN)
            poller.register(self._wakeups, select.POLLIN)
            for status in self._statuses.values():
                poller.register(status, select.POLLRDHUP)  # its data is for the fork
            return {descriptor for descriptor, _ in poller.poll(_NODE_CHECK_MILLISECONDS)}

        def _fork(self, status_descriptor: int, descriptors: list[int]) -> Forked | None:
            with contextlib.ExitStack() as stack:
                try:
                    status = stack.enter_context(socket.socket(fileno=os.dup(status_descriptor)))
                    pid = os.fork()
                except OSError:
                    return None  # The node tries to spawn the process, and reports why that fails.
                if pid == 0:
                    os.close(status_descriptor)
                    self._leave()
                    return Forked(descriptors, _greet_node(status))
                stack.pop_all()
            self._statuses[pid] = status
            self._running.add(pid)
            return None

        def _leave(self) -> None:
            """Turn a fork into what the node would have spawned."""
            os.setsid()
            signal.set_wakeup_fd(-1)
            signal.signal(signal.SIGCHLD, self._inherited_handler)
            signal.pthread_sigmask(signal.SIG_SETMASK, self._inherited_mask)
            os.close(self._wakeups)
            os.close(self._wakeup_writer)
            for sock in (self._requests, *self._statuses.values()):
                sock.close()

        def _report_exits(self) -> None:
            os.read(self._wakeups, 4096)
            for pid in list(self._running):
                ended = os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG | os.WNOWAIT)
                if ended is None:
                    continue
                self._running.remove(pid)
                code = ended.si_status if ended.si_code == os.CLD_EXITED else -ended.si_status
                with contextlib.suppress(OSError):  # the node no longer waits for it
                    self._statuses[pid].send(REPORT.pack(EXITED, code))

        def _reap(self, pid: int) -> None:
            for kill in (os.kill, os.killpg):  # a new fork has no group yet
                with contextlib.suppress(OSError):
                    kill(pid, signal.SIGKILL)
            os.waitpid(pid, 0)
            self._running.discard(pid)
            self._statuses.pop(pid).close()


def _greet_node(status: socket.socket) -> dict[str, str]:
    """Return the variables of this fork. It reports its start itself, because the server could die before it does."""
    try:
        variables: dict[str, str] = json.loads(status.recv(MAX_VARIABLES_BYTES))
        status.send(REPORT.pack(STARTED, os.getpid()))
    except (OSError, ValueError):  # the node has given up, or the variables are too long and it will spawn the process
        os._exit(1)
    return variables
