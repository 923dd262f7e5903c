"""The fork server of a pool: a process that has imported rpcnet once, and forks each worker process.

The *node* is the process that owns the pool; ``forking.py`` is its side. Without this server, the node *spawns* each
worker process: it starts a new interpreter, which is slower.

A worker process must be a child of the node, but a fork of the server would be a child of the server. Linux can only
give a process a new parent when the old parent exits (``adoption.py``). So the server forks twice::

    server --forks--> middle process --forks--> worker process

The middle process then exits, and the node adopts the orphaned worker process. For each such start, the node creates a
*status socket*. The first message passes that socket to the server, and all further messages travel on it::

    node    -> server   on the socket for requests: the status socket, and the descriptors for the worker process
    middle  -> node     FORKED, with the id of the worker process
    node    -> middle   RELEASE, when the node is ready to adopt; the middle process exits
    server  -> node     ORPHANED, when the server has reaped the middle process
    node    -> worker   rpcnet's own environment variables, such as the cluster's secret, once the node is the parent

The rules of this file:

* The node hides those variables from the server, and sends it nothing but descriptors. So the server has no secret that
  one of its forks could inherit.
* The node gives up on a start by shutting down the status socket. A worker process leaves its other descriptors alone
  until it has received its variables, so the node can still pass those descriptors to a spawned process instead.
* A fork must behave like a new interpreter. If the checks at the server's start, such as :func:`has_run_hooks`, show
  that it would not, the server exits without serving. The node then spawns the processes.
* A worker process closes the server's sockets, unblocks the signals, and returns from :func:`serve`. It does not end
  with ``os._exit``, but like any program: it waits for its threads, and runs its exit handlers.
* A server that has begun to serve only ends when the node closes the socket for requests, or when the node dies. A
  worker process that has started does not need the server.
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
from typing import NamedTuple, NoReturn

REPORT = struct.Struct("ci")
"""A message to the node: its kind, and a process id."""
FORKED = b"F"
ORPHANED = b"O"
RELEASE = b"R"
MAX_VARIABLES_BYTES = 1 << 16
_MAX_DESCRIPTORS = 16
_NODE_CHECK_INTERVAL = 1.0
_STANDARD_LIBRARY = Path(contextlib.__file__).parent
"""This directory also has the modules that a build of Python generates, and Debian's own ``sitecustomize``."""
_HARMLESS_MODULES = re.compile(
    r"rpcnet|__main__|apport_python_hook|_virtualenv|_distutils_hack|editables|_.*editable.*|_cuda_bindings_redirector"
)
"""This program, Ubuntu's crash reporter, and the hooks in ``.pth`` files that only help to find modules."""


class Forked(NamedTuple):
    """What a new worker process has got from its node."""

    descriptors: list[int]
    variables: dict[str, str]


def find_pickler(path: list[str]) -> str:
    """Return the file of cloudpickle in a search path; empty if it is not there.

    cloudpickle is the only library that a spawned process imports from its program's path. So the node tells the server
    which file a spawned process would import.
    """
    spec = PathFinder.find_spec("cloudpickle", path)
    if spec is None:
        return ""
    return spec.origin or ""


def is_customized() -> bool:
    """Return whether the user has a ``sitecustomize``, which expects to run in each process."""
    for name in ("sitecustomize", "usercustomize"):
        spec = PathFinder.find_spec(name)
        if spec is not None and Path(spec.origin or "").parent != _STANDARD_LIBRARY:
            return True
    return False


def has_run_hooks() -> bool:
    """Return whether this new interpreter has run unknown code at its start, as from a ``.pth`` file.

    Such code may have drawn a random id or noted the process id, which all forks would then share.
    """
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
        requests: the only descriptor that the process should have besides the standard streams.
    """
    threads = list(Path("/proc/self/task").iterdir())
    links = list(Path("/proc/self/fd").iterdir())
    # The listing includes the descriptor that was used for listing. That one is closed by now, so its link is gone.
    descriptors = {int(link.name) for link in links if link.is_symlink()}
    return len(threads) > 1 or descriptors != {0, 1, 2, requests}


if sys.platform == "linux":  # pragma: no branch: for mypy
    _FOR_NODE = {signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT, signal.SIGUSR1, signal.SIGUSR2}
    """The signals that are meant for the node. The server blocks them, because systemd and Slurm signal a whole job."""

    def serve(requests_descriptor: int, node: int) -> Forked | None:
        """Fork a worker process for each request of the node.

        Like ``os.fork``, this function returns in several processes: with a :class:`Forked` in each worker process, and
        with None in the server when its work is over.

        Args:
            requests_descriptor: the socket for requests.
            node: the process id of the node.
        """
        inherited_mask = signal.pthread_sigmask(signal.SIG_BLOCK, _FOR_NODE)
        with socket.socket(fileno=requests_descriptor) as requests:
            while _wait_for_request(requests, node):
                _, received, flags, _ = socket.recv_fds(requests, 1, _MAX_DESCRIPTORS)
                if not received:  # the node has closed the socket
                    break
                descriptors = received[1:]
                with socket.socket(fileno=received[0]) as status:
                    if flags & socket.MSG_CTRUNC:  # the limit of open files has cut off the request
                        _refuse(status)
                    elif _fork_twice(status):
                        # This is the new worker process. It keeps its descriptors, and gets its signals back.
                        signal.pthread_sigmask(signal.SIG_SETMASK, inherited_mask)
                        return Forked(descriptors, _receive_variables(status))
                for descriptor in descriptors:  # This is the server, which no longer needs its copies.
                    os.close(descriptor)
        return None

    def _wait_for_request(requests: socket.socket, node: int) -> bool:
        """Return True when the socket is readable, or False when the node has died."""
        poller = select.poll()
        poller.register(requests, select.POLLIN)
        # The parent's id changes when the node dies. The end of the socket would not always show that, because a fork
        # of the killed node may keep the socket open.
        while os.getppid() == node:
            if poller.poll(_NODE_CHECK_INTERVAL * 1000):
                return True
        return False

    def _fork_twice(status: socket.socket) -> bool:
        """Return True in the worker process, and False in the server."""
        try:
            middle = os.fork()
        except OSError:
            _refuse(status)
            return False
        if middle == 0:
            _fork_worker(status)
            return True
        with contextlib.suppress(ChildProcessError):  # if SIGCHLD is ignored, the call waits and then fails
            os.waitpid(middle, 0)
        with contextlib.suppress(OSError):  # the node has given up
            status.send(REPORT.pack(ORPHANED, middle))
        return False

    def _fork_worker(status: socket.socket) -> None:
        """Be the middle process. This returns only in the worker process, when the middle process exits."""
        try:
            to_worker, to_middle = socket.socketpair()
            worker = os.fork()
        except OSError:
            _refuse(status)
            os._exit(1)
        # The socket pair carries no data. Each `recv(1)` below returns when the other process ends its side.
        if worker != 0:  # This is the middle process.
            to_middle.close()
            # Wait until the worker has called `setsid`. The node kills a worker by its group, which must exist first.
            to_worker.recv(1)
            # `to_worker` must stay open until the exit, because the worker takes its end as the sign of that exit.
            _hand_over_and_exit(worker, status)
        # This is the worker process.
        to_worker.close()
        with to_middle:
            os.setsid()
            to_middle.shutdown(socket.SHUT_WR)
            # Wait until the middle process has exited. Reading the status socket earlier could steal its RELEASE.
            to_middle.recv(1)

    def _hand_over_and_exit(worker: int, status: socket.socket) -> NoReturn:
        """End the middle process when the node is ready to adopt the worker process."""
        with contextlib.suppress(OSError):
            status.send(REPORT.pack(FORKED, worker))
            if status.recv(1) == RELEASE:
                os._exit(0)
        # The node has given up. An orphan would go to process 1, which in a container may never reap it.
        with contextlib.suppress(OSError):
            os.kill(worker, signal.SIGKILL)
            os.waitpid(worker, 0)
        os._exit(1)


def _refuse(status: socket.socket) -> None:
    """Make the node spawn the process instead.

    Closing the status socket would not be enough, because a fork of the program may have a copy of this end.
    """
    with contextlib.suppress(OSError):
        status.shutdown(socket.SHUT_RDWR)


def _receive_variables(status: socket.socket) -> dict[str, str]:
    """Wait for the node's last message in a new worker process. Exit if the node has given up."""
    try:
        variables: dict[str, str] = json.loads(status.recv(MAX_VARIABLES_BYTES))
    except OSError, ValueError:  # the node has not adopted this process
        os._exit(1)
    return variables
