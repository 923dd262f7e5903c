"""A *session* is one run of a host's command, such as ssh, from its start to its end.

The *script* is the user's program, and a *host* is a machine on which it starts workers. The command starts Python on
the host, which *greets* by printing its version, and then runs the *keeper* (``keeper/``). The keeper prepares the host
and starts a node. All communication consists of frames on the command's standard streams (``keeper/frames.py``).

The client calls :meth:`Session.open` to start the command, :meth:`Session.run` to serve it until the host is lost, and
:meth:`Session.close` to end it.

The rules of this file:

* A host is lost when its command ends, when its keeper says so, or after ``silence_timeout`` without a sign of life.
  Once the node runs, heartbeats of the keeper no longer count, so that a frozen node is noticed too.
* Each wait of the start has a limit: ``start_timeout`` until Python greets, and ``setup_timeout`` until the node is
  ready. The script enforces both limits, because a keeper may hang in any system call.
* Silence is counted in *ticks*, the iterations of a loop, and not with a clock. So if the script was suspended, it does
  not take that time for the silence of its hosts.
* To stop a host, the script closes the command's input, and shows its last output. It kills the command only if the
  keeper has fallen silent or takes too long, and then with its whole process group.
"""

from __future__ import annotations

import contextlib
import errno
import json
import logging
import os
import pickle
import shlex
import signal
import socket
import sys
from collections.abc import Callable, Mapping
from typing import NoReturn

import trio

from rpcnet._net.environment import current_environment
from rpcnet._net.ports import Address
from rpcnet._processes.launching import spawn
from rpcnet._util.hidden import hides_variables
from rpcnet._util.log_text import on_one_line
from rpcnet._version import __version__

from . import launcher, packages
from .host import is_local
from .keeper import sharing
from .keeper.frames import HEARTBEAT_INTERVAL, FrameError, FrameReader, Kind, Step, encode_frame, enlarge_pipe
from .keeper.main import STOP_TIMEOUT, MirrorSettings, Settings
from .mirror.link import Link, LinkClosed
from .output import Output
from .plan import Plan
from .tunnel import Pipe, TunnelPort
from .variables import remedy_for

log = logging.getLogger("rpcnet.client")
_MAX_FRAME_BYTES = 1 << 20
_KEPT_BYTES = 8192
"""How much of the command's own output is kept for error messages."""
_SHOWN_LINES = 20
_OLDEST_PYTHON = (3, 14)
_EXIT_TIMEOUT = 1.0
_SETUP_TIMEOUT = 300.0
_INSTALLING_SETUP_TIMEOUT = 1800.0
_NOTICE_AFTER = 60.0
"""Seconds after which a warning says what holds up the start."""
_BUFFERED = "check the network, and that its command does not buffer output, as srun does without --unbuffered"
_MISSED_HEARTBEATS = 4
"""After this many missed heartbeats, that warning blames the silence, and not the keeper's latest step."""


class HostLost(Exception):
    """A host has not started, or has ended; the message continues a sentence that begins with its name."""


class VariablesDiffer(HostLost):
    """A host lacks the value that the script has given to an environment variable."""


class Session:
    """The command of a host, and what it has said.

    A session has four phases. In the first three, the host is lost when it exceeds a limit::

        phase     begins when                          limits
        login     `run` is called                      start_timeout
        setup     Python greets (`has_greeted`)        setup_timeout; silence for silence_timeout + start_timeout
        ready     the keeper says so (`is_ready`)      silence for silence_timeout, where heartbeats count as silence
        closing   `close` is called, in any phase      the keeper's STOP_TIMEOUT and a margin; three missed heartbeats

    During the login, the command's stdout is plain text (``_noise``). After the greeting, it consists of frames, which
    :meth:`_take` handles. The command's stderr is always plain text (``_said``).

    Args:
        plan: what the host runs.
        name: the name of the host's node.
        port: gets the host's datagrams.
        directory: the temporary directory of the host's previous keeper, if there was one.
    """

    _process: trio.Process
    # The command's stdin, stdout and stderr.
    _input: Pipe
    _frames: Pipe
    _errors: Pipe
    address: Address
    """The address under which the host's node appears at ``port``."""

    def __init__(self, plan: Plan, name: str, port: TunnelPort, directory: str | None) -> None:
        self._plan = plan
        self._name = name
        self._host = plan.hosts[name]
        self._port = port
        self._reader = FrameReader(_MAX_FRAME_BYTES)
        self._outputs = {Kind.STDOUT: Output(name, "stdout"), Kind.STDERR: Output(name, "stderr")}
        self._noise = b""
        """The end of the command's stdout before the greeting, as from a login script."""
        self._said = b""
        """The end of the command's stderr, with the messages of ssh."""
        self._has_said_all = trio.Event()
        """Set when the command's stderr has ended."""
        self._tick = min(HEARTBEAT_INTERVAL, plan.silence_timeout / 8)
        """The seconds of one tick."""
        self._silent_ticks = 0
        """The ticks since the last sign of life. ``_count_silence`` increases this, and ``_take`` resets it."""
        self._step = Step.RECEIVE
        """The step of the start that the keeper has last reported. Its value is a description and a remedy."""
        self._installation = None if is_local(self._host) else plan.installation
        """The packages that the host must install; None if it installs nothing."""
        self._expects_farewell = False
        """Whether :meth:`close` waits for the keeper's last frames: from the setup on, unless frames are unreadable."""
        self._touched: dict[str, tuple[int, int]] = {}
        """The inode and the change time of each directory that the script has touched to detect a shared disk.

        A host that reports the same values has the same disk; see ``keeper/sharing.py``. This is filled when the
        settings are sent, and emptied when the keeper's report has been answered.
        """
        self._token = trio.lowlevel.current_trio_token()
        self._link = Link(self._send_files)
        """Carries the files of ``mirror=``, which are kept equal on the script's machine and on this host."""
        self._unjoined_mirror = plan.mirror
        """The script's mirror; None if there is none, or once :meth:`join_mirror` has begun."""
        self.directory = directory
        """The keeper's temporary directory. Until the keeper reports it, it is the directory of the previous keeper."""
        self.is_ready = trio.Event()
        """Set when the host's node takes calls."""
        self.versions: dict[str, object] = {}
        """The versions of the host's packages, once it is ready."""
        self.missing_variables: list[str] = []
        """The environment variables that the program names and the script has, but the host lacks."""
        self.has_greeted = False
        """Whether Python has started on the host, so that the login has succeeded."""

    async def open(self) -> None:
        """Start the command. :meth:`close` must follow unless this raises.

        Raises:
            HostLost: it cannot be started.
        """
        command = launcher.command_of(self._host)
        # The user's own command may set a credential.
        shown = shlex.join(command) if self._host.command is None else f"{command[0]} ..."
        log.debug("%s is starting with `%s`", self._name, shown)
        # The child's ends of the pipes are closed here in any case, and our own ends only after a failure.
        with contextlib.ExitStack() as theirs, contextlib.ExitStack() as ours:
            try:
                pipes = []
                for is_input in (True, False, False):  # stdin, stdout and stderr
                    pipe = ours.enter_context(contextlib.closing(Pipe(is_input=is_input)))
                    pipes.append(pipe)
                    theirs.callback(os.close, pipe.theirs)
                    # A fork of the program must not keep the pipe open. If the environment lacks this method, `bool`
                    # stands in as a function that does nothing.
                    getattr(current_environment(), "note_connection", bool)(pipe)
                streams = dict(zip(("stdin", "stdout", "stderr"), (pipe.theirs for pipe in pipes), strict=True))
                self._process = await spawn(command, env=launcher.environment_of(self._host), **streams)
            except OSError as error:
                if error.errno == errno.EMFILE:
                    remedy = "raise the limit of open files (`ulimit -n`)"
                elif launcher.uses_ssh(self._host):
                    remedy = "install OpenSSH's client"
                else:
                    remedy = "check Host(command=...)"
                raise HostLost(f"needs {command[0]}, which cannot be run: {error.strerror}; {remedy}") from None
            ours.pop_all()  # The command runs, so keep our ends open.
        self._input, self._frames, self._errors = pipes
        enlarge_pipe(self._input.fileno())
        enlarge_pipe(self._frames.fileno())
        self.address = self._port.attach(self._input)

    async def run(self, on_greeting: Callable[[], object]) -> NoReturn:
        """Serve the command until the host is lost.

        Raises:
            HostLost: always, in a group.
        """
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._input.keep_writing)
            nursery.start_soon(self._read_errors)
            rest = await self._greeting()
            self.has_greeted = True
            on_greeting()
            self._begin(Step.RECEIVE)
            self._send_settings()
            self._expects_farewell = True
            nursery.start_soon(self._count_silence)
            nursery.start_soon(self._limit_setup)
            self._take(rest)
            while data := await self._frames.read():
                self._take(data)
            raise HostLost(await self._why_ended())

    async def close(self) -> None:
        """Let the host clean up, and end the command, in bounded time. Cannot be cancelled."""
        self._link.close()
        self._port.detach(self.address)
        self._input.close()
        # Closing the input has told the keeper to stop. Show its last frames until its output ends. Give up if the
        # keeper is silent for three heartbeats, or if it takes a little longer than its own limit for stopping.
        with trio.move_on_after(STOP_TIMEOUT + 1.5, shield=True) as scope:
            limit = scope.deadline
            with contextlib.suppress(HostLost):
                while self._expects_farewell:
                    scope.deadline = min(limit, trio.current_time() + 3 * HEARTBEAT_INTERVAL)
                    if not (data := await self._frames.read()):
                        await self._process.wait()
                        break
                    self._take(data)
        # If the command has ended by itself, its children are not killed. With ControlPersist, such a child may be a
        # proxy that other ssh sessions still use.
        if self._process.poll() is None:
            await self._end_process_group()
        self._frames.close()
        self._errors.close()
        for output in self._outputs.values():
            output.flush()

    async def _end_process_group(self) -> None:
        """End the command and its children, such as a ``ProxyCommand``, which may be stopped or ignore SIGTERM."""
        if sys.platform == "win32":
            raise NotImplementedError
        with trio.move_on_after(_EXIT_TIMEOUT, shield=True):
            self._signal(signal.SIGTERM)
            await self._process.wait()
            # Signal 0 only checks whether any process of the group is left.
            while self._signal(0):  # noqa: ASYNC110 - only a parent can wait for a process
                await trio.sleep(0.02)
            return
        # Some process has outlived SIGTERM.
        with trio.move_on_after(_EXIT_TIMEOUT, shield=True):
            self._signal(signal.SIGKILL)
            await self._process.wait()

    def _signal(self, number: int) -> bool:
        """Send a signal to the command's process group, and return whether that still exists."""
        if sys.platform == "win32":
            raise NotImplementedError
        with contextlib.suppress(OSError):
            os.killpg(self._process.pid, number)
            return True
        return False

    # --- starting

    async def _greeting(self) -> bytes:
        """Wait until Python runs on the host, and return what has followed its greeting."""
        plan = self._plan
        host = self._host
        prefers_same = plan.needs_same_python or plan.installation is not None
        self._input.write(launcher.shell_input(host, prefers_same_version=prefers_same))
        with trio.move_on_after(host.start_timeout):
            while (greeting := launcher.GREETING.search(self._noise)) is None:
                if not (data := await self._frames.read()):
                    problem = f"has not started, because {await self._exit_status()}"
                    raise HostLost(launcher.with_remedy(host, problem, self.last_words()))
                self._noise = self._noise[-_KEPT_BYTES:] + data
            self._check_python((int(greeting[1]), int(greeting[2])))  # the major and the minor version
            self._noise = self._said = b""  # The login has worked, so its output would not explain a later error.
            return greeting.string[greeting.end() :]
        problem = f"has not answered within start_timeout, {host.start_timeout:g} s"
        raise HostLost(launcher.with_remedy(host, problem, self.last_words()))

    def _begin(self, step: Step) -> None:
        """Record which step of its start the keeper has reached."""
        self._step = step
        log.debug("%s is %s", self._name, step.value[0])

    def _check_python(self, version: tuple[int, int]) -> None:
        has = "has Python {}.{}".format(*version)
        ours = "{}.{}".format(*sys.version_info)
        remedy = f"choose another with Host(python=...), which `uv python install {ours}` can install there"
        log.debug("%s %s", self._name, has)
        if self._plan.needs_same_python and version != sys.version_info[:2]:
            raise HostLost(f"{has}, which cannot run the functions of a script on Python {ours}; {remedy}")
        if version < _OLDEST_PYTHON:
            raise HostLost(f"{has}, but rpcnet needs 3.14 or newer; {remedy}")

    @hides_variables
    def _send_settings(self) -> None:
        """Send the source code of the keeper, followed by its settings and the program's code."""
        plan = self._plan
        mirror = None
        # Touch the directories of the data and the code, so that the keeper can find out which of them it shares.
        places = self._plan.places_of_data()
        self._touched = sharing.touch(dict.fromkeys(places + plan.places_of_code()))
        if plan.mirror is not None:
            owner = f"{socket.gethostname()} {self._name}"  # Each owner has its own cache directories on the host.
            # The cache directory that the previous keeper has used, if any.
            workspace = plan.mirror.workspace_of(self._name)
            mirror = tuple(MirrorSettings(tuple(plan.project), places, owner, workspace, self._host.workers))
        # All settings are pickled as plain tuples, because the modules of their classes have other names on the host.
        settings = Settings(
            version=__version__,
            code=plan.code.archive,
            node=plan.node_settings(self._name).reveal(),
            directory=self._host.directory,
            script_directory=plan.project.directory,
            installation=None if self._installation is None else tuple(self._installation),
            predecessor=self.directory,
            places=list(self._touched),
            mirror=mirror,
            variables=[*plan.named_variables, *plan.required_variables],
            hash_seed=plan.hash_seed,
            is_local=is_local(self._host),
            is_activated=launcher.is_activated(),
        )
        self._input.write(launcher.keeper_source() + encode_frame(Kind.START, pickle.dumps(tuple(settings))))

    async def _limit_setup(self) -> None:
        """Warn if the node is not ready after a minute, and raise :class:`HostLost` after ``setup_timeout``."""
        usual = _SETUP_TIMEOUT if self._installation is None else _INSTALLING_SETUP_TIMEOUT
        timeout = self._host.setup_timeout or usual
        with trio.move_on_after(timeout):
            with trio.move_on_after(_NOTICE_AFTER):
                await self.is_ready.wait()
            if not self.is_ready.is_set():
                activity, _ = self._delay()
                log.warning("%s is still %s; its setup_timeout is %g s", self._name, activity, timeout)
            await self.is_ready.wait()
            return
        activity, remedy = self._delay()
        raise HostLost(f"is still {activity} after {timeout:g} s; {remedy}, or raise Host(setup_timeout=...)")

    def _delay(self) -> tuple[str, str]:
        """Return what holds up the start, such as "silent" or the keeper's latest step, and the remedy."""
        # If heartbeats are missing, reports of further steps may be missing too, so the latest step is not blamed.
        is_silent = self._silent_ticks * self._tick >= _MISSED_HEARTBEATS * HEARTBEAT_INTERVAL
        return ("silent", _BUFFERED) if is_silent else self._step.value

    async def join_mirror(self) -> None:
        """Give the host the mirrored files, unless it has them. That has no time limit.

        Raises:
            HostLost: it cannot get them.
        """
        mirror = self._unjoined_mirror
        self._unjoined_mirror = None
        if mirror is not None:
            try:
                problems = await trio.to_thread.run_sync(mirror.join, self._name, self._link, abandon_on_cancel=True)
            except LinkClosed:
                problems = ["the transfer has ended"]
            if problems:
                raise HostLost("has no mirror, because " + "\n".join(problems))

    # --- running

    def _send_files(self, frame: bytes) -> None:
        """Send a frame of the link, from another thread."""
        with contextlib.suppress(trio.RunFinishedError):  # the link is closed by then
            self._token.run_sync_soon(self._input.write, encode_frame(Kind.FILES, frame))

    def _take(self, data: bytes) -> None:
        """Handle bytes from the command's output."""
        try:
            frames = self._reader.feed(data)
        except FrameError as error:
            self._expects_farewell = False
            remedy = "keep login scripts from writing in the background, and give the command no terminal"
            raise HostLost(f"has sent stray output, {error}; {remedy}") from None
        # Heartbeats come from the keeper, and would go on even if the node were frozen. So once the node runs, only
        # other output is a sign of life.
        has_only_heartbeats = frames and all(kind is Kind.HEARTBEAT for kind, _ in frames)
        if not (self.is_ready.is_set() and has_only_heartbeats):
            self._silent_ticks = 0
        for kind, content in frames:
            if kind is Kind.DATAGRAM:
                self._port.deliver(content, self.address)
            elif kind is Kind.FILES:
                self._link.deliver(content)
            elif kind in self._outputs:
                self._outputs[kind].write(content)
            elif kind is not Kind.HEARTBEAT:
                self._take_message(kind, content)

    def _take_message(self, kind: Kind, content: bytes) -> None:
        """Handle a message of the keeper. The host is not trusted, so malformed content is ignored."""
        text = content.decode(errors="replace")
        if kind is Kind.FAILED:
            raise HostLost(_printable(text.strip()) or "has failed")
        if kind is Kind.NOTICE:
            log.warning("%s: %s", self._name, on_one_line(text))
        elif kind is Kind.STEP:
            self._begin(Step.__members__.get(text, self._step))
        elif kind is Kind.DIRECTORY:
            self.directory = os.fsdecode(content)
        elif kind is Kind.PACKAGES and self._installation is not None and not self._input.is_full:
            # The keeper asks for rpcnet and pip. Its request is ignored while too much input is already queued.
            self._input.write(encode_frame(Kind.PACKAGES, packages.rpcnet_and_pip()))
        elif kind is Kind.SHARING and self._touched:
            # The keeper reports what it sees of the script's directories, and is told which of them it really shares.
            touched = self._touched
            self._touched = {}  # The question is only answered once.
            shared = []
            with contextlib.suppress(ValueError, RecursionError):
                shared = list(touched) if is_local(self._host) else sharing.proved(touched, json.loads(text))
            self._input.write(encode_frame(Kind.SHARING, json.dumps(shared).encode()))
        elif kind is Kind.READY:
            digests: dict[str, object] = {}
            with contextlib.suppress(ValueError, TypeError, RecursionError):
                self.versions, digests = map(dict, json.loads(text))  # of the host's packages and of its variables
            self._check_variables(digests)
            self.is_ready.set()

    def _check_variables(self, digests: Mapping[str, object]) -> None:
        """Note the variables that the host lacks, and raise :class:`VariablesDiffer` if the script has set one."""
        given = self._host.env or {}
        self.missing_variables = [
            name for name in self._plan.named_variables if name not in given and not digests.get(name)
        ]
        required = {} if is_local(self._host) else self._plan.required_variables
        differing = [name for name, digest in required.items() if name not in given and digests.get(name) != digest]
        if differing:
            # The values are never sent unasked, because they may be secrets.
            problem = f"would run tasks without the script's value of {', '.join(differing)}, which the script has set"
            raise VariablesDiffer(f"{problem}; {remedy_for(differing)}")

    async def _count_silence(self) -> None:
        """Send a heartbeat in each tick, and raise :class:`HostLost` when the host has been silent for too long."""
        timeout = self._plan.silence_timeout
        timeout_of_start = timeout + self._host.start_timeout  # the longer limit that applies until the node is ready
        tick = self._tick
        while self._silent_ticks * tick < (timeout if self.is_ready.is_set() else timeout_of_start):
            self._input.write(encode_frame(Kind.HEARTBEAT))
            await trio.sleep(tick)
            self._silent_ticks += 1
        remedy = "check the machine and the network" if self.is_ready.is_set() else _BUFFERED
        raise HostLost(f"has been silent for silence_timeout, {timeout:g} s; {remedy}")

    async def _read_errors(self) -> None:
        while data := await self._errors.read():
            self._said = (self._said + data)[-_KEPT_BYTES:]
        self._has_said_all.set()

    async def _why_ended(self) -> str:
        status = await self._exit_status()
        words = self.last_words()
        return f"is cut off, because {status}; check the machine and the network" + (f":\n{words}" if words else "")

    async def _exit_status(self) -> str:
        """Wait briefly for the command to exit, and describe how it has ended."""
        # The wait has a limit because stderr may never end: with ControlPersist, a background ssh keeps it open.
        with trio.move_on_after(_EXIT_TIMEOUT):
            await self._process.wait()
            await self._has_said_all.wait()
        program = launcher.command_of(self._host)[0]
        code = self._process.poll()
        if code is None:
            return f"{program} has closed its output"
        return f"{program} has ended with {'exit code' if code >= 0 else 'signal'} {abs(code)}"

    def last_words(self) -> str:
        """Return the last lines that the command itself has written."""
        lines = (self._noise[-_KEPT_BYTES:] + self._said).decode(errors="replace").strip().splitlines()
        return _printable("\n".join(lines[-_SHOWN_LINES:]))


def _printable(text: str) -> str:
    return "\n".join(map(on_one_line, text.splitlines()))
