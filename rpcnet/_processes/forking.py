"""The node's side of a fork server, whose protocol is in ``fork_server.py``.

Importing rpcnet takes most of the start of a worker process. A fork server imports it once, and then forks each worker
process of a pool. The alternative is to *spawn* a process, which starts a new interpreter.

The node must be the parent of its worker processes, to learn how they end. So the server forks twice, and the *middle
process* then exits. The node *adopts* the orphaned fork (``adoption.py``).

The rules of this file:

* Forking only saves time. Whenever it does not work, the caller spawns the process instead.
* A spawned process inherits the current state of the program, but a fork inherits the state at the server's start. So
  nothing is forked while the two states differ, as after the program has redirected its output or dropped its
  privileges.
* A fork becomes a child of this program, so it is not affected if the server is killed. The next start of a worker
  process replaces a dead server, unless that server has never forked anything.

A forked worker process, or *fork*, becomes a child of the script, or of the host's node, so ``os.getppid()`` and
psutil's ``children()`` work as usual. A fork inherits the same things as a spawned process, has its own random
generators, and runs its exit handlers. In the following cases, a fork would differ from a spawned process, so the
worker process is spawned instead:

* The pool or its host has ``env=``. So any variable there, such as ``env={"SPAWNED": "1"}``, turns the fork server off.
* You have a ``sitecustomize`` or a ``usercustomize`` module.
* A ``.pth`` file starts a thread, keeps a file open, or imports a library, as those of coverage.py and tracing agents
  do. The ``.pth`` files of editable installations do not count.
* The process replaces another, and since the server's start, the script has changed its standard output or error, its
  umask, its resource limits, its user, or the signals that it ignores.
* The script cannot become the fork's parent, as in a sandbox that forbids ``prctl``.

Some differences remain. In a fork, ``ps`` and ``/proc`` show the server's command line and environment, the hashes of
strings have the same seed as in the other forks, and the ``.pth`` files are those of the server's start.

If the server is killed, the workers go on, and the next replacement starts a new server. While the server is suspended,
as by a debugger, no worker starts. If the script is killed, the server and the workers end. There is one exception: if
the script is killed in the middle of a worker's start, and has itself forked a child during that start, the server and
the unfinished worker stay until that child ends.
"""

from __future__ import annotations

import contextlib
import json
import logging
import os
import re
import signal
import socket
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

import trio

from .adoption import AdoptedProcess, reap_group, subreaper
from .fork_server import FORKED, MAX_VARIABLES_BYTES, ORPHANED, RELEASE, REPORT, is_customized

log = logging.getLogger("rpcnet.node")
_SWITCH_FOR_TESTS = "_RPCNET_NO_FORK_SERVER"
_OWN_VARIABLES = re.compile(r"_?RPCNET_(?!ENGINE$)")
"""Matches the environment variables that are sent to each fork, but hidden from the server.

Examples are the index of the worker process and a cluster's secret. The server does get ``RPCNET_ENGINE``, because the
engine decides what the server imports.
"""
_INHERITED_STATUS = re.compile(rb"^(?:Umask|[UG]id|Groups|Cap\w+|NoNewPrivs|Seccomp\w*|\w+_allowed):.*", re.MULTILINE)
"""Finds the lines of ``/proc/thread-self/status`` that a child inherits, such as the user and the allowed CPUs."""
_INHERITED_SIGNALS = re.compile(rb"^Sig(?:Blk|Ign):(.*)", re.MULTILINE)
"""Finds the hexadecimal masks of the blocked and the ignored signals in the same file."""
_ADOPTION_TIMEOUT = 5.0
"""An adoption takes milliseconds, unless someone has suspended the server."""
_SERVER_CHECK_INTERVAL = 0.1
_EXIT_TIMEOUT = 1.0


def is_available() -> bool:
    """Return whether worker processes can be forked. On macOS, system libraries crash in a fork."""
    return sys.platform == "linux" and not os.environ.get(_SWITCH_FOR_TESTS) and not is_customized()


class Forker:
    """Runs the fork server of one pool.

    Args:
        command: the command of the server. The descriptor of its socket and the id of this process are appended.
        environment: the environment of any worker process of the pool.
    """

    def __init__(self, command: Sequence[str], environment: Mapping[str, str]) -> None:
        self._command = command
        self._environment = {name: value for name, value in environment.items() if not _OWN_VARIABLES.match(name)}
        self._server: subprocess.Popen[bytes] | None = None
        """None while no server runs, so that processes are spawned."""
        self._requests: socket.socket
        """The node's end of the socket on which the server takes requests. :meth:`start` creates it."""
        self._state_at_start: object = None
        """What :func:`_inherited_state` returned when the server was started."""
        self._has_forked = False
        """Whether the latest server has proved to work."""
        self.start_lock = trio.Lock()
        """Lets one process start at a time, because a starting process takes twice the descriptors of a running one."""

    def start(self, directory: Path | None) -> None:
        """Start the server if that is possible, and do not wait for its imports. It needs no event loop."""
        self._has_forked = False
        with contextlib.suppress(OSError), contextlib.ExitStack() as stack:
            self._state_at_start = _inherited_state(directory)
            self._requests, theirs = _socket_pair()
            stack.enter_context(self._requests)
            with theirs:
                self._server = subprocess.Popen(  # noqa: S603 - this interpreter
                    [*self._command, str(theirs.fileno()), str(os.getpid())],
                    stdin=subprocess.DEVNULL,
                    env=self._environment,
                    cwd=directory,
                    pass_fds=[theirs.fileno()],
                    start_new_session=True,
                )
            stack.pop_all()  # The server has started, so its socket stays open.

    async def fork(
        self, descriptors: Sequence[int], environment: Mapping[str, str], directory: Path | None
    ) -> AdoptedProcess | None:
        """Return a new worker process; None if it must be spawned. Cancelling leaves no process behind."""
        self._replace_lost_server(directory)
        variables = {name: value for name, value in environment.items() if _OWN_VARIABLES.match(name)}
        encoded = json.dumps(variables).encode()
        if self._server is None or len(encoded) > MAX_VARIABLES_BYTES:
            return None
        try:
            if _inherited_state(directory) == self._state_at_start:
                return await self._request(self._server, descriptors, encoded)
            log.debug("a worker process is spawned, because the program has changed what its children inherit")
        except OSError as error:
            log.debug("a worker process is spawned, because it cannot be forked: %s", error)
        return None

    def _replace_lost_server(self, directory: Path | None) -> None:
        """If the server has exited, start a new one, or give up forking if the old server never worked."""
        if self._server is None or (code := self._server.poll()) is None:
            return
        self.stop()
        if self._has_forked:
            log.info("the fork server has ended with code %d, and is replaced", code)
            self.start(directory)
        elif code == 0:  # The server has refused to work.
            log.info("worker processes are spawned, because a hook runs at the start of Python, as from a .pth file")
        else:
            log.info("worker processes are spawned, because the fork server has ended with code %d", code)

    async def _request(
        self, server: subprocess.Popen[bytes], descriptors: Sequence[int], variables: bytes
    ) -> AdoptedProcess | None:
        """Ask the server for a fork, and adopt the fork. Return None if the server refuses or is gone."""
        if sys.platform != "linux":
            raise NotImplementedError
        # Send the server one end of a new *status socket*, on which all further messages about this fork arrive. The
        # byte "." means nothing, but descriptors cannot be sent without data.
        status, theirs = _socket_pair()
        try:
            with theirs:
                socket.send_fds(self._requests, [b"."], [theirs.fileno(), *descriptors])
            pid = await _receive(status, FORKED, server)
            if pid is None:
                return None
            try:
                process = await _adopt(pid, status, server)
            except OSError as error:
                if not self._has_forked:  # as in a sandbox that forbids prctl, or before Linux 4.11
                    # Give up forking for good. The hang-up comes first, so that the fork and its middle process exit,
                    # and the server, which waits for the middle process, can end by itself.
                    log.info("worker processes are spawned, because the first fork could not be adopted: %s", error)
                    _hang_up(status)
                    self._stop(_EXIT_TIMEOUT)
                raise
            self._has_forked = True
            # The fork waits for its environment variables, and only begins its work when it has them.
            with contextlib.suppress(OSError):  # the fork was killed, which its exit code will tell
                status.send(variables)
            return process
        finally:
            _hang_up(status)

    def stop(self) -> None:
        """End the server, and wait for it. That blocks for some milliseconds."""
        # A server that has not forked may still be importing, so it is killed immediately. If it has just begun to
        # fork, its forks exit by themselves.
        self._stop(_EXIT_TIMEOUT if self._has_forked else 0)

    def _stop(self, kill_after: float) -> None:
        """Tell the server to exit by closing its socket, and kill it if it still runs after some seconds."""
        if (server := self._server) is None:
            return
        self._server = None
        _hang_up(self._requests)
        with contextlib.suppress(subprocess.TimeoutExpired):
            server.wait(kill_after)
        server.kill()
        server.wait()


def _socket_pair() -> tuple[socket.socket, socket.socket]:
    ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
    ours.settimeout(0)
    theirs.settimeout(None)  # the program may have set a default
    return ours, theirs


def _hang_up(sock: socket.socket) -> None:
    """Close a socket so that its peer notices, even if a fork of the program has a copy."""
    with sock, contextlib.suppress(OSError):
        sock.shutdown(socket.SHUT_RDWR)


async def _adopt(pid: int, status: socket.socket, server: subprocess.Popen[bytes]) -> AdoptedProcess:
    """Take over a fork from its middle process, or raise ``OSError``.

    This is shielded from cancellation, which could leave a zombie behind.
    """
    with trio.CancelScope(shield=True):
        # An orphan only becomes a child of this program while the program is a *subreaper*. The server reports ORPHANED
        # when the middle process has ended. The report itself is not needed: whether or not it comes,
        # `AdoptedProcess` below raises if the fork has not become a child.
        with subreaper.enabled(), trio.move_on_after(_ADOPTION_TIMEOUT):
            status.send(RELEASE)  # lets the middle process exit
            await _receive(status, ORPHANED, server)
        if server.poll() is not None:
            # The server was just killed, so this program may have adopted the middle process too.
            await reap_group(server.pid)
    return AdoptedProcess(pid)


async def _receive(status: socket.socket, expected: bytes, server: subprocess.Popen[bytes]) -> int | None:
    """Return the process id in the next report on a status socket.

    Returns None if the report is not of the expected kind, or if no report will come.
    """
    # The death of the server does not always close the status socket: a fork of the program may have a copy of the
    # server's socket, in which the unread request keeps the status socket open. So check the server regularly.
    while server.poll() is None:
        with trio.move_on_after(_SERVER_CHECK_INTERVAL):
            await trio.lowlevel.wait_readable(status)
            break
    with contextlib.suppress(ConnectionError, BlockingIOError):
        if report := status.recv(REPORT.size):
            kind, pid = REPORT.unpack(report)
            if kind == expected:
                return int(pid)
    return None


def _inherited_state(directory: Path | None) -> object:
    """Return a snapshot of what a process would inherit from this thread now, or raise ``OSError``.

    The snapshot is only compared with other snapshots.
    """
    if sys.platform != "linux":
        raise NotImplementedError
    thread = Path("/proc/thread-self")
    files = (os.fstat(1), os.fstat(2), (directory or Path()).stat())  # stdout, stderr and the working directory
    status = (thread / "status").read_bytes()
    # The C library has further signals of its own, which it sets up when the program starts its first thread.
    valid_signals = sum(1 << (number - 1) for number in signal.valid_signals())
    return (
        [(file.st_dev, file.st_ino) for file in files],
        _INHERITED_STATUS.findall(status),
        [int(mask, 16) & valid_signals for mask in _INHERITED_SIGNALS.findall(status)],
        [(thread / name).read_bytes() for name in ("limits", "cgroup", "oom_score_adj")],
        os.getpriority(os.PRIO_PROCESS, 0),
        sorted(link.readlink() for link in (thread / "ns").iterdir()),
    )
