"""The fork server of a pool: a process that has imported rpcnet once, and forks each worker process.

``forking.py`` is the node's side. For each worker process, the node creates a *status socket*::

    node    -> server   on the socket for requests: the status socket, and the descriptors of the worker process
    node    -> worker   the variables that the server does not have
    worker  -> node     STARTED, with its process id
    server  -> node     EXITED, with the exit code
    node    -> server   the end of the stream; the server kills the process group, reaps it, and closes the socket

The rules of this file:

* The server reads nothing but descriptors, so it has no secret that it could pass on to another process.
* It reaps a process only when the node says so. So the id stays reserved until the node knows of the exit.
* If a fork would differ from a new interpreter, the server exits. The node then spawns the processes.
* A fork undoes all that the server has set up, and returns from :meth:`ForkServer.serve`. So it ends like any program,
  with its threads and exit handlers.
* A signal that a fork sends to its parent is meant for the node, and goes there.
* Only the node ends the server, or the death of the node. The server takes its forks with it.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import select
import signal
import socket
import struct
import sys
from importlib.machinery import PathFinder
from pathlib import Path
from typing import NamedTuple

REPORT = struct.Struct("ci")
"""A message to the node: its kind, and a number."""
STARTED = b"S"
EXITED = b"E"
_MAX_VARIABLES_BYTES = 1 << 16
_MAX_DESCRIPTORS = 16
_NODE_CHECK_INTERVAL = 1.0
_STANDARD_LIBRARY = Path(contextlib.__file__).parent
"""It also has the modules that a build of Python generates, and Debian's own ``sitecustomize``."""
_HARMLESS_MODULES = re.compile(
    r"rpcnet|__main__|apport_python_hook|_virtualenv|_distutils_hack|editables|_.*editable.*|_cuda_bindings_redirector"
)
"""This program, Ubuntu's crash reporter, and the hooks in ``.pth`` files that only help to find modules."""


class Forked(NamedTuple):
    """What a new worker process has got from its node."""

    descriptors: list[int]
    variables: dict[str, str]


def find_pickler(path: list[str]) -> str:
    """Return the file of cloudpickle, the only library that a spawned process imports from its program's path."""
    spec = PathFinder.find_spec("cloudpickle", path)
    return "" if spec is None else spec.origin or ""


def is_customized() -> bool:
    """Return whether the user has a ``sitecustomize``, which expects to run in each process."""
    for name in ("sitecustomize", "usercustomize"):
        spec = PathFinder.find_spec(name)
        if spec is not None and Path(spec.origin or "").parent != _STANDARD_LIBRARY:
            return True
    return False


def has_run_hooks() -> bool:
    """Return whether this new interpreter has run unknown code, which may have drawn an id or noted the process id."""
    for name, module in sys.modules.copy().items():
        file = getattr(module, "__file__", None)
        if file is None:
            continue  # It is built in, or a namespace package.
        package = name.partition(".")[0]
        is_standard = package in sys.stdlib_module_names or Path(file).parent == _STANDARD_LIBRARY
        if not (is_standard or _HARMLESS_MODULES.fullmatch(package)):
            return True
    return is_customized()


def has_threads_or_files(requests: int) -> bool:
    """Return whether this process has a thread that its forks would lack, or a file that they would share.

    Args:
        requests: the only descriptor that it should have besides the standard streams.
    """
    threads = list(Path("/proc/self/task").iterdir())
    links = list(Path("/proc/self/fd").iterdir())
    descriptors = {int(link.name) for link in links if link.is_symlink()}  # that of the listing is closed by now
    return len(threads) > 1 or descriptors != {0, 1, 2, requests}


if sys.platform == "linux":  # pragma: no branch: for mypy
    import fcntl

    _FOR_NODE = {signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT, signal.SIGUSR1, signal.SIGUSR2}
    _AWAITED = {signal.SIGCHLD, signal.SIGIO, *_FOR_NODE}

    def _signal_when_readable(sock: socket.socket) -> None:
        """Ask for SIGIO. The server waits with ``sigtimedwait``, because only that tells who has sent a signal."""
        fcntl.fcntl(sock, fcntl.F_SETOWN, os.getpid())
        fcntl.fcntl(sock, fcntl.F_SETFL, os.O_ASYNC)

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
            self._inherited_handler = signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # SIG_IGN would drop exit codes
            self._inherited_mask = signal.pthread_sigmask(signal.SIG_BLOCK, _AWAITED)
            _signal_when_readable(self._requests)

        def serve(self) -> Forked | None:
            """Fork on request. This returns in each fork, and with None in the server when its work is over."""
            while os.getppid() == self._node:  # a fork of a killed node would keep the sockets open
                readable = self._readable()
                self._take_signal(timeout=0 if readable else _NODE_CHECK_INTERVAL)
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

        def _take_signal(self, timeout: float) -> None:
            received = signal.sigtimedwait(_AWAITED, timeout)
            if received is None:
                return
            if received.si_signo == signal.SIGCHLD:
                self._report_exits()
            # Other senders do not count: systemd and Slurm signal every process of a job, including the node.
            elif received.si_signo in _FOR_NODE and received.si_pid in self._statuses:
                with contextlib.suppress(OSError):
                    os.kill(self._node, received.si_signo)

        def _readable(self) -> set[int]:
            poller = select.poll()
            poller.register(self._requests, select.POLLIN)
            for status in self._statuses.values():
                poller.register(status, select.POLLRDHUP)  # its data is for the fork
            return {descriptor for descriptor, _ in poller.poll(0)}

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
            _signal_when_readable(status)
            self._statuses[pid] = status
            self._running.add(pid)
            return None

        def _leave(self) -> None:
            """Turn a fork into what the node would have spawned."""
            os.setsid()
            signal.signal(signal.SIGCHLD, self._inherited_handler)
            signal.pthread_sigmask(signal.SIG_SETMASK, self._inherited_mask)
            for sock in (self._requests, *self._statuses.values()):
                sock.close()

        def _report_exits(self) -> None:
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
            with self._statuses.pop(pid) as status, contextlib.suppress(OSError):
                status.shutdown(socket.SHUT_RDWR)  # a fork of the program may have a copy of this end


def _greet_node(status: socket.socket) -> dict[str, str]:
    """Return the variables of this fork. It reports its start itself, because the server could die before it does."""
    try:
        variables: dict[str, str] = json.loads(status.recv(_MAX_VARIABLES_BYTES))
        status.send(REPORT.pack(STARTED, os.getpid()))
    except (OSError, ValueError):  # the node has given up, or the variables are too long and it will spawn the process
        os._exit(1)
    return variables
