"""The keeper: prepares its host, starts a node, forwards the node's datagrams and output, and leaves nothing behind.

A *script* is the user's program, and a *host* is a machine on which it starts workers. The script starts the keeper
there through a command such as ssh, and exchanges frames with it on stdin and stdout (``frames.py``). The node's QUIC
datagrams travel in these frames too.

:meth:`Keeper._serve` has the steps of the start: enter the working directory, clean up after earlier keepers, install
packages, store the script's code, and start the node. With ``mirror=``, the keeper also runs an *agent*, which keeps
the listed files equal to those of the script (``mirror/agent.py``).

The rules of this file:

* The keeper exits when its input ends, on a signal, when its node ends, or after an hour without a byte from the
  script. That time is so long because the keeper cannot tell a suspended script from an unreachable one.
* It also exits when its *lease*, a locked file in its temporary directory, is deleted. In that way a new keeper of the
  same script ends a keeper whose connection was lost (``copies.py``).
* Any write to the script may block forever. So each activity has its own thread, and cleaning up never waits for a
  write.
"""

from __future__ import annotations

import contextlib
import functools
import importlib.util
import json
import os
import pickle
import queue
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
import traceback
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import IO, Any, NamedTuple, NoReturn

from .copies import (
    CODE,
    LEASE,
    PREFIX,
    RUNNING,
    StartFailure,
    end_predecessor,
    hold,
    remove_abandoned,
    remove_copy,
    unpack,
)
from .environments import Environment, Installation, installed_versions
from .frames import (
    HEARTBEAT_INTERVAL,
    READ_BYTES,
    FrameReader,
    Kind,
    Step,
    digest_of_variable,
    encode_datagrams,
    encode_frame,
    enlarge_pipe,
)
from .node_socket import NodeSocket
from .sharing import look

ABANDONED_AFTER = 3600.0
STOP_TIMEOUT = 7.0
"""Seconds for the node to leave its services, after which it is killed."""
_FAREWELL_TIMEOUT = 1.0
"""Seconds that an exiting keeper waits for the node's last output. All its last frames together get twice as long."""
_INSTALL = "pass install=True, or choose another Python with Host(python=...)"
"""The advice at the end of errors about missing packages."""


class Settings(NamedTuple):
    """What a script tells a keeper. It is sent as a plain tuple, because this module has another name on the host."""

    version: str
    """The script's version of rpcnet."""
    code: bytes
    """The archive of the program's code."""
    node: bytes
    """The settings of the node, which the keeper does not read."""
    directory: str | None
    """The working directory that the user has chosen."""
    script_directory: str
    """The working directory of the script."""
    installation: tuple[Any, ...] | None
    """The fields of an ``Installation``; None if the keeper installs no packages."""
    predecessor: str | None
    """The temporary directory of the last keeper that the script has lost on this host."""
    places: list[str]
    """The directories of the script that the host may have too, as on a network file system."""
    mirror: tuple[Any, ...] | None
    """The fields of :class:`MirrorSettings`; None without ``mirror=``."""
    variables: list[str]
    """Names of environment variables. The keeper reports the digests of their values on the host."""
    hash_seed: str
    """The ``PYTHONHASHSEED`` that all hosts of the script share."""
    is_local: bool
    """Whether the host is the script's machine, so that it already has the script's own ``PATH``."""
    is_activated: bool
    """Whether ``python3`` in the script's ``PATH`` is the script's own Python, as in an activated environment."""


class MirrorSettings(NamedTuple):
    """The part of the settings for ``mirror=``; also sent as a plain tuple."""

    project: tuple[Any, ...]
    """The description of the files to mirror, which is passed on to the agent unread."""
    places: list[str]
    """The directories that a host must share with the script to use them directly, without copies."""
    owner: str
    """Names the script's machine and the host. Each owner has its own cache directories for the copies."""
    workspace: str
    """The cache directory that the previous keeper has used for the copies; empty if there was none."""
    workers: int | None
    """The number of the host's worker processes, if the script has chosen it; also for the agent."""


class Keeper:
    """The state that the threads of the keeper share."""

    def __init__(self) -> None:
        self._sending = threading.Lock()
        """Held while a frame is written."""
        self._changing = threading.Lock()
        """Held while files are stored or a process starts, and forever once the keeper ends."""
        self._messages: queue.SimpleQueue[bytes] = queue.SimpleQueue()
        """The contents of the script's frames for :meth:`_serve`, which knows their order."""
        self._heard_at = time.monotonic()
        self._directory: Path | None = None
        """The temporary directory with the copy of the code."""
        self._locks: list[IO[bytes]] = []
        """Locked files, which must stay open until the keeper exits."""
        self._child: subprocess.Popen[bytes] | None = None
        """The latest child process: a step of the installation, or the node."""
        self._output: list[threading.Thread] = []
        """The threads that forward the node's stdout and stderr."""
        self._socket = NodeSocket()
        self._mirror: Any = None
        """The agent of ``mirror=``, if there is one."""

    def run(self) -> NoReturn:
        """Serve the script until the process ends."""
        if sys.platform == "win32":
            raise NotImplementedError
        for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
            signal.signal(number, lambda number, _: self._start(self._end, f"has got {signal.Signals(number).name}"))
        for descriptor in (0, 1):
            enlarge_pipe(descriptor)
        for job in (self._receive, self._serve, self._send_heartbeats):
            self._start(job)
        while time.monotonic() < self._heard_at + ABANDONED_AFTER:
            if self._directory is not None and not (self._directory / LEASE).exists():
                self._end(f"has lost its copy of the code, {self._directory}")
            time.sleep(0.25)
        self._end(f"has not heard from the script for {ABANDONED_AFTER:g} s")

    def _start(self, job: Callable[..., object], *args: object) -> threading.Thread:
        """Run a function in a new thread. Any exception in it ends the keeper."""

        def run() -> None:
            try:
                job(*args)
            except StartFailure as failure:
                self._end(str(failure))
            except Exception:  # noqa: BLE001 - the script reports it
                self._end(f"has failed:\n{traceback.format_exc()}")

        thread = threading.Thread(target=run, daemon=True)
        thread.start()
        return thread

    def _end(self, reason: str = "") -> NoReturn:
        """Stop the child, clean up, tell the script, and exit. An empty reason means that the input has ended."""
        # The lock is never released. So no other thread can store files or start a process after the cleanup, and a
        # second thread that calls this method waits here until the process exits.
        self._changing.acquire()
        try:
            if (child := self._child) is not None and child.poll() is None:
                _stop(child)
            notices = [] if self._mirror is None else self._mirror.close()
            if self._directory is not None:
                notices.append(remove_copy(self._directory))
            # A write may block forever, so another thread sends the last frames, and is only given a limited time.
            self._start(self._say_farewell, notices, reason).join(2 * _FAREWELL_TIMEOUT)
        finally:
            os._exit(1 if reason else 0)

    # --- the tunnel

    def _send(self, kind: Kind, content: bytes | str = b"") -> None:
        self._write(encode_frame(kind, content.encode(errors="replace") if isinstance(content, str) else content))

    def _write(self, data: bytes) -> None:
        # If the write fails, the script is gone. The input has then ended too, which ends the keeper.
        with self._sending, contextlib.suppress(OSError):
            rest = memoryview(data)
            while rest:
                rest = rest[os.write(1, rest) :]

    def _receive(self) -> None:
        """Pass each frame of the script to the node, the mirror or :meth:`_serve`. Exit when the input ends."""
        reader = FrameReader(1 << 32)  # The argument is the size limit of a frame.
        buffer = memoryview(bytearray(READ_BYTES))
        with contextlib.suppress(OSError):
            while size := sys.stdin.buffer.readinto1(buffer):  # type: ignore[union-attr]
                self._heard_at = time.monotonic()
                frames = reader.feed(buffer[:size])
                self._socket.send([content for kind, content in frames if kind is Kind.DATAGRAM])
                for kind, content in frames:
                    if kind is Kind.FILES:
                        self._mirror.link.deliver(content)
                    elif kind not in (Kind.DATAGRAM, Kind.HEARTBEAT):
                        self._messages.put(content)
        self._end()

    def _send_heartbeats(self) -> None:
        while True:
            self._send(Kind.HEARTBEAT)
            time.sleep(HEARTBEAT_INTERVAL)

    def _send_datagrams(self) -> None:
        while True:
            self._write(b"".join(encode_datagrams(self._socket.receive())))

    def _send_output(self, kind: Kind, pipe: IO[bytes]) -> None:
        while data := os.read(pipe.fileno(), 65536):
            self._send(kind, data)

    def _say_farewell(self, notices: list[str], reason: str) -> None:
        """Send the node's last output, the warnings of the cleanup, and the reason for the exit."""
        for thread in self._output:
            thread.join(_FAREWELL_TIMEOUT / 2)
        for notice in filter(None, notices):
            self._send(Kind.NOTICE, notice)
        if reason:
            self._send(Kind.FAILED, reason[-100_000:])

    # --- the node

    def _serve(self) -> None:
        """Prepare the host step by step, start the node, and wait until it ends.

        A ``STEP`` frame tells the script which step begins. The script's frames are taken from ``_messages`` in this
        order: the settings, the shared directories (if asked for), and the packages to install (if asked for).
        """
        settings = Settings(*pickle.loads(self._messages.get()))  # noqa: S301 - from the script
        self._send(Kind.STEP, Step.ENTER.name)
        _enter_directory(settings)
        shared = self._find_shared(settings.places)
        self._send(Kind.STEP, Step.CLEAN.name)
        self._clean(settings.predecessor)
        python = sys.executable if settings.installation is None else self._install(settings.installation)
        if not settings.is_local:
            # After an installation, no other Python of the host has the script's packages.
            _add_programs(python, first=settings.is_activated or settings.installation is not None)
        self._send(Kind.STEP, Step.STORE.name)
        if settings.installation is None:
            _check_rpcnet(settings.version)
        directory = self._store(settings.code)
        self._send(Kind.DIRECTORY, os.fsencode(directory))
        tree = "" if settings.mirror is None else self._open_mirror(settings, shared, python, directory)
        self._send(Kind.STEP, Step.START.name)
        # The workers inherit the seed. As one of their own variables, it would keep them from using the fork server.
        os.environ["PYTHONHASHSEED"] = settings.hash_seed
        # The node reads two pickles: the script's settings, and where the project's files are on this host. `shared`
        # has the script's directories that the host has too, and `tree` is the directory with the mirror's copies.
        node, report = self._start_node(python, directory, settings.node + pickle.dumps((shared, tree)))
        versions = installed_versions([] if settings.installation is None else _packages_of(python))
        digests = {name: digest_of_variable(name) for name in settings.variables}
        del settings  # frees the archive of the code
        self._socket.connect(_socket_of(node, report))
        self._start(self._send_datagrams)
        self._send(Kind.READY, json.dumps([versions, digests]))
        self._end(f"has lost its node ({_status(node.wait())})")

    def _find_shared(self, places: list[str]) -> list[str]:
        """Return which of the script's directories this host shares with it, as on a network file system.

        The keeper only reports what it sees at these paths. The script compares that with its own directories, and
        answers with the result; see ``sharing.py``.
        """
        if not (seen := look(places)):
            return []
        self._send(Kind.SHARING, json.dumps(seen))
        return list(json.loads(self._messages.get()))

    def _open_mirror(self, settings: Settings, shared: list[str], python: str, directory: Path) -> str:
        """Start the agent of ``mirror=``, and change to the working directory among the host's copies.

        Returns:
            The directory below which the copies are; empty if the host uses the script's own files.
        """
        self._send(Kind.STEP, Step.MIRROR.name)
        mirror = MirrorSettings(*settings.mirror or ())
        notices = []
        # The agent is a part of rpcnet, and perhaps only the new virtual environment has rpcnet. That environment
        # was made from the keeper's Python, so the keeper can import its packages.
        if settings.installation is not None:
            sys.path[:0] = _packages_of(python)
        try:
            module = importlib.import_module("rpcnet._hosts.mirror.agent")
            send = functools.partial(self._send, Kind.FILES)
            self._mirror = module.Agent(mirror.project, directory / RUNNING, send, mirror.workers)
            # If the host already works in the script's own directories, no copies are needed.
            works_in_place = set(mirror.places) <= set(shared) and Path().samefile(settings.script_directory)
            if not works_in_place:
                # The copies go below the directory that the user has chosen, or else into the user's cache.
                below = None if settings.directory is None else Path.cwd()
                notices = self._mirror.open_tree(mirror.owner, mirror.workspace, settings.code, below=below)
                os.chdir(self._mirror.prefix + settings.script_directory)
        except ImportError as error:
            raise StartFailure(f"needs {error.name} for mirror=; install it there, or {_INSTALL}") from None
        except OSError as error:
            raise StartFailure(f"cannot store its mirror: {error}; make room, or set Host(directory=...)") from None
        for notice in notices:
            self._send(Kind.NOTICE, notice)
        self._start(self._mirror.serve)
        return str(self._mirror.prefix)

    def _clean(self, predecessor: str | None) -> None:
        """End the previous keeper of this script, and remove the directories that other keepers have left behind."""
        notices = []
        if predecessor is not None:
            end_predecessor(Path(predecessor))
            notices.append(remove_copy(Path(predecessor)))
        for notice in filter(None, [*notices, *remove_abandoned()]):
            self._send(Kind.NOTICE, notice)

    def _store(self, code: bytes) -> Path:
        """Unpack the code into a new temporary directory, and return that directory."""
        try:
            with self._changing:
                directory = Path(tempfile.mkdtemp(prefix=PREFIX)).resolve()
                try:
                    lease = (directory / LEASE).open("wb", buffering=0)
                    self._locks.append(lease)
                finally:
                    self._directory = directory  # not earlier, because `run` exits if the lease is missing
                hold(lease)  # Lock it, so that other keepers do not take the directory for abandoned.
                unpack(code, directory / CODE)
        except OSError as error:
            place = tempfile.tempdir or "a temporary directory"
            raise StartFailure(
                f"cannot store the code in {place}: {error.strerror}; make room, or set TMPDIR"
            ) from None
        return directory

    def _install(self, installation: tuple[Any, ...]) -> str:
        """Find or create the virtual environment with the script's packages, and return its Python."""
        self._send(Kind.STEP, Step.INSTALL.name)
        environment = Environment(Installation(*installation))

        def fetch_packages() -> bytes:
            """Ask the script for the packages, and wait for its answer."""
            self._send(Kind.PACKAGES)
            self._send(Kind.STDERR, f"installing packages into {environment.directory}\n")
            return self._messages.get()

        def run(command: Sequence[str], lock: IO[bytes]) -> tuple[int, str]:
            """Run one command of the installation, which inherits the lock. Return its exit code and its output."""
            child = self._spawn(command, lock.fileno(), stdin=subprocess.DEVNULL, stderr=subprocess.STDOUT)
            output = child.communicate()[0].decode(errors="replace")
            return child.returncode, output

        try:
            self._locks.append(environment.acquire(run, fetch_packages))
        except OSError as error:
            problem = f"cannot install into {environment.directory}: {error.strerror}"
            raise StartFailure(f"{problem}; make room, or set XDG_CACHE_HOME") from None
        os.environ.pop("PYTHONPATH", None)  # it would hide the packages of the environment
        return environment.python

    def _start_node(
        self, python: str, directory: Path, settings: bytes
    ) -> tuple[subprocess.Popen[bytes], socket.socket]:
        """Start the node, and return it together with the socket on which it reports its start."""
        ours, other = socket.socketpair()
        theirs = other.detach()
        command = [python, "-P", "-m", "rpcnet._hosts.node", str(directory), str(theirs)]
        node = self._spawn(command, theirs, stdin=subprocess.PIPE, stderr=subprocess.PIPE)
        os.close(theirs)
        pipes = {Kind.STDOUT: node.stdout, Kind.STDERR: node.stderr}
        self._output = [self._start(self._send_output, *kind_and_pipe) for kind_and_pipe in pipes.items()]
        # Write the settings to the node's stdin. The pipe stays open afterwards, because closing it stops the node.
        with contextlib.suppress(OSError, ValueError):  # it has ended, or was stopped
            rest = memoryview(settings)
            while rest and node.stdin is not None:
                rest = rest[node.stdin.write(rest) :]
        return node, ours

    def _spawn(self, command: Sequence[str], inherited: int, **streams: Any) -> subprocess.Popen[bytes]:
        """Start a child process that inherits one descriptor, and remember it so that :meth:`_end` stops it."""
        with self._changing:
            self._child = subprocess.Popen(  # noqa: S603 - Python
                command, bufsize=0, stdout=subprocess.PIPE, pass_fds=[inherited], start_new_session=True, **streams
            )
            return self._child


def _packages_of(python: str) -> list[str]:
    """Return the ``site-packages`` directories of a virtual environment, given the path of its ``bin/python``."""
    return list(map(str, Path(python).parents[1].glob("lib/*/site-packages")))


def _add_programs(python: str, *, first: bool) -> None:
    """Let jobs find the programs of their environment, which a login through ssh has not activated.

    The directory of ``python`` is added to ``PATH``: at the front if ``first`` is true, and otherwise at the end.
    """
    programs = str(Path(python).parent)
    path = os.get_exec_path()
    if programs not in path:
        os.environ["PATH"] = os.pathsep.join((programs, *path) if first else (*path, programs))


def _socket_of(node: subprocess.Popen[bytes], report: socket.socket) -> socket.socket:
    """Wait until a node is ready, and return its UDP socket."""
    if sys.platform == "win32":
        raise NotImplementedError
    first, descriptors, _, _ = socket.recv_fds(report, 1, 1)  # one byte, with at most one descriptor
    if descriptors:
        return socket.socket(fileno=descriptors[0])
    if first:  # This byte begins a line of JSON with the reason for a failure.
        raise StartFailure(json.loads(first + report.makefile("rb").readline()))
    raise StartFailure(f"could not start its node ({_status(node.wait())}); if a package is missing, {_INSTALL}")


def _stop(child: subprocess.Popen[bytes]) -> None:
    """End a node by closing its input, and pip by Ctrl-C, after which it removes its temporary files."""
    if sys.platform == "win32":
        raise NotImplementedError
    with contextlib.suppress(OSError, subprocess.TimeoutExpired):
        if child.stdin is None:  # Only the node has a pipe as its input, so this is a step of the installation.
            os.killpg(child.pid, signal.SIGINT)
        else:
            child.stdin.close()
        child.wait(STOP_TIMEOUT)
    if child.returncode is None:
        with contextlib.suppress(OSError):
            os.killpg(child.pid, signal.SIGKILL)


def _status(code: int) -> str:
    hint = ", perhaps for lack of memory" if code == -9 else ""  # SIGKILL
    return f"exit code {code}" if code >= 0 else f"signal {-code}, {signal.strsignal(-code)}{hint}"


def _enter_directory(settings: Settings) -> None:
    """Change to the directory that the user has chosen, or else to the script's directory, or else to the home."""
    if settings.directory is not None:
        try:
            os.chdir(os.path.expanduser(settings.directory))  # noqa: PTH111 - Path would raise for an unknown user
        except OSError as error:
            problem = f"cannot work in {settings.directory}: {error.strerror}"
            raise StartFailure(f"{problem}; create it, or change Host(directory=...)") from None
    else:
        for directory in (settings.script_directory, os.path.expanduser("~")):  # noqa: PTH111 - as above
            with contextlib.suppress(OSError):
                os.chdir(directory)
                break
    os.environ.pop("PWD", None)  # `chdir` does not update this variable, so it may name the old directory.


def _check_rpcnet(wanted: str) -> None:
    """Require the script's version, because the script and the node share private code."""
    spec = importlib.util.find_spec("rpcnet")
    if spec is None or spec.origin is None:
        raise StartFailure(f"has no rpcnet in {sys.executable}; install it there, or {_INSTALL}")
    package = Path(spec.origin).parent
    names: dict[str, str] = {}
    exec((package / "_version.py").read_bytes(), names)  # noqa: S102 - importing the package takes far longer
    version = names["__version__"]
    if version != wanted or not (package / "_hosts").is_dir():
        problem = f"has another rpcnet than the script's {wanted} in {sys.executable}, of version {version}"
        raise StartFailure(f"{problem}; install the same, or {_INSTALL}")
