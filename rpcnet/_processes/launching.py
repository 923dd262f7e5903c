"""Starts worker processes: their command line, descriptors, environment and working directory.

A :class:`Launcher` belongs to a pool, and returns a :class:`Launch`, which says how to start one process. A
:class:`Child` has the sockets of that process, and starts it. A process is either *spawned*, as a new interpreter, or
forked from a *fork server* that has already imported rpcnet (``forking.py``).

The rules of this file:

* A worker process gets the options of the node's interpreter, as with ``multiprocessing``, including ``-u`` if set.
* Numerical libraries start one thread for each CPU in every process. So the CPUs are divided among the worker
  processes, unless the user has chosen a number of threads.
* A deployment often switches a symbolic link from one release to the next. If the node was started in such a link,
  according to ``PWD``, each worker process starts in the directory to which the link points at that time, as in
  gunicorn. The process then stays with that release, even for later imports.
* Only a script that starts its own pool, with ``start_workers`` or the executor, uses a fork server. Even then,
  processes with environment variables of their own are spawned, because a fork would get the variables too late for
  the dynamic loader, the interpreter and the imports.
"""

from __future__ import annotations

import contextlib
import os
import socket
import subprocess
import sys
from collections.abc import AsyncGenerator, Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import attrs
import trio

from rpcnet._middleware.instruments import auto_instrumentation_path
from rpcnet._util.system.processors import usable_processors
from rpcnet.errors import ConfigError

from . import forking, journals, open_files
from .adoption import AdoptedProcess
from .claims import ClaimIssuer
from .fork_server import find_pickler

_MAIN = "rpcnet._assembly.run_worker"
"""The module that a worker process runs. It must keep this name, because a node that is running during an upgrade of
rpcnet starts it from the new files."""
_FORK_SERVER = "rpcnet._assembly.run_fork_server"
_THREAD_VARIABLES = ("OMP_NUM_THREADS", "VECLIB_MAXIMUM_THREADS")
"""OpenBLAS, MKL, BLIS, numexpr and PyTorch read the first, unless a variable of their own is set."""


@attrs.frozen
class Launch:
    """How to start one worker process."""

    command: list[str]
    """The command line, without the descriptors that are appended to it."""
    environment: dict[str, str] = attrs.field(repr=False)
    """May contain credentials."""
    directory: Path | None
    """The working directory; None for the node's own."""
    path: list[str]
    """The ``sys.path`` of the process."""
    child: Child | None = None
    """The process, if :class:`EagerLauncher` has already spawned it before the node started."""
    has_journal: bool = False
    """Whether the process gets a file in which it records its progress, for the case of a crash (``journals.py``)."""
    forker: forking.Forker | None = None
    """The fork server of the pool; None if the process must be spawned."""

    def start_lock(self) -> contextlib.AbstractAsyncContextManager[None]:
        """Return the context manager inside which the caller creates the descriptors of the process, and starts it.

        With a fork server, it is a lock that lets only one process start at a time, because the node has twice as
        many descriptors for a process that is starting as for a process that runs.
        """
        return contextlib.nullcontext() if self.forker is None else self.forker.start_lock


class Child:
    """A worker process that may not run yet, with the node's ends of its descriptors."""

    def __init__(self, *, has_journal: bool = False) -> None:
        self.spawned: trio.Process | None = None
        """The process, if it was spawned; None before its start, and for a fork."""
        with contextlib.ExitStack() as stack:
            # There is one socket pair each for calls, log records, questions about running calls (`inspection.py`), and
            # large arguments (`passed_parts.py`). The pipe of claims lets the node take calls back (`claims.py`).
            pairs = [[stack.enter_context(end) for end in socket.socketpair()] for _ in range(4)]
            self.calls, self.log, self.inspection, self.parts = (ours for ours, _ in pairs)
            self._theirs = [theirs for _, theirs in pairs]
            """The process's ends of the sockets, which the node closes once the process has them."""
            self.claims = stack.enter_context(contextlib.closing(ClaimIssuer()))
            self.journal = stack.enter_context(journals.create()) if has_journal else None
            self._stack = stack.pop_all()

    def close(self) -> None:
        """Close the descriptors."""
        self._stack.close()

    async def start(self, launch: Launch) -> trio.Process | AdoptedProcess:
        """Fork or spawn the process, unless it was spawned before its node."""
        if self.spawned is not None:
            return self.spawned
        descriptors = [end.fileno() for end in self._theirs]
        # The worker process expects this order: calls, log, claims, inspection, parts.
        descriptors.insert(2, self.claims.pipe)
        command = [*launch.command, *map(str, descriptors)]
        environment = launch.environment
        if self.journal is not None:
            # The journal's descriptor is inherited too, but is named in the environment instead of the command line.
            descriptors.append(self.journal.fileno())
            environment = environment | {journals.VARIABLE: str(descriptors[-1])}
        process: trio.Process | AdoptedProcess | None = None
        if launch.forker is not None:
            process = await launch.forker.fork(descriptors, environment, launch.directory)
        if process is None:  # There is no fork server, or it could not fork the process.
            process = self.spawned = await spawn(
                command, stdin=subprocess.DEVNULL, env=environment, cwd=launch.directory, pass_fds=descriptors
            )
        for end in self._theirs:
            end.close()
        return process


class Launcher:
    """Describes the worker processes of one pool.

    Args:
        app: the name of the application.
        n_processes: the number of worker processes in all pools of the node.
        roots: directories to search before ``sys.path``.
        main: the module that the processes run.

    Raises:
        ConfigError: this program has no interpreter to start.
    """

    def __init__(self, app: str, n_processes: int, roots: Sequence[str] = (), *, main: str = _MAIN) -> None:
        if getattr(sys, "frozen", False):
            raise ConfigError(
                "a frozen program, as from PyInstaller, cannot start worker processes, because each would run the "
                "whole program again: run it with a Python interpreter, or serve the classes in a node without a pool"
            )
        open_files.raise_limit(n_processes)
        self._app = app
        self._main = main
        self._roots = roots
        self._threads = max(1, usable_processors() // n_processes)
        self._link: tuple[Path, Path] | None = None
        """The symbolic link that is the working directory, and its target at the node's start; None without a link."""
        with contextlib.suppress(KeyError, OSError):
            # `PWD` has the directory as the shell has named it, while `Path.cwd` resolves symbolic links.
            named = Path(os.environ["PWD"])
            real = Path.cwd()
            if named != real and named.is_absolute() and named.samefile(real):
                self._link = named, real

    def launch(self, index: int) -> Launch:
        """Return how to start the worker process with this index now."""
        return self._launch(index, {})

    def _launch(self, index: int, variables: Mapping[str, str]) -> Launch:
        """Return how to start a worker process, given further environment variables for it."""
        environment = {**os.environ, **variables, "RPCNET_WORKER_INDEX": str(index)}
        environment.pop("NOTIFY_SOCKET", None)  # only the node talks to systemd
        self._limit_threads(environment)

        options = _interpreter_options()
        root = Path(__file__).parents[2]  # the directory that contains the package rpcnet
        if root.name not in ("site-packages", "dist-packages"):
            # The program may have found rpcnet by its own means, so the worker process must be told where it is.
            _prepend_to_python_path(environment, str(root))
            options = [option for option in options if option not in ("-E", "-I")]  # they would ignore PYTHONPATH
        instrumentation = auto_instrumentation_path()
        if instrumentation is not None:
            # Older versions of OpenTelemetry's auto-instrumentation remove their directory from the variable.
            _prepend_to_python_path(environment, instrumentation)

        # Build `sys.path`, and move it to the current release if the working directory is a symbolic link.
        added = filter(None, variables.get("PYTHONPATH", "").split(os.pathsep))
        directory = None
        path = [*self._roots, *added, *map(str, sys.path)]
        if self._link is not None:
            link, _ = self._link
            directory = Path(os.path.realpath(link))
            path = [_moved(entry, self._link, directory) for entry in path]
        # `-P` keeps the working directory out of `sys.path`. The process receives `path` later, with its settings.
        return Launch([sys.executable, *options, "-P", "-m", self._main, self._app], environment, directory, path)

    def _limit_threads(self, environment: dict[str, str]) -> None:
        """Set the variables that restrict libraries to a process's share of the CPUs, unless the user has set them."""
        if self._threads < (os.cpu_count() or 1):  # Otherwise the share is all CPUs, which is the libraries' default.
            if not any(map(environment.get, _THREAD_VARIABLES)):
                environment |= dict.fromkeys(_THREAD_VARIABLES, str(self._threads))
            for name in ("POLARS_MAX_THREADS", "NUMBA_NUM_THREADS"):
                environment.setdefault(name, str(self._threads))
        # glibc gives each thread an arena, and each arena keeps up to 16 MB of the messages that were decoded in it.
        environment.setdefault("MALLOC_ARENA_MAX", str(max(2, self._threads)))


class EagerLauncher(Launcher):
    """The launcher of a script's only pool. It starts the fork server or the processes before the node starts.

    That saves time, because the processes import their modules while the script imports the node.

    A replacement process gets the same directory and environment as the first process. Otherwise a relative path would
    mean different files in different processes, once the program has changed its directory.

    Args:
        variables: returns further environment variables for the process with an index.
        processors: the number of CPUs that the processes share.
        has_journals: see ``Launch.has_journal``.
    """

    def __init__(
        self,
        app: str,
        n_processes: int,
        roots: Sequence[str],
        *,
        variables: Callable[[int], Mapping[str, str]],
        processors: int,
        has_journals: bool,
    ) -> None:
        super().__init__(app, n_processes, roots)
        open_files.check_limit(n_processes, further=n_processes if has_journals else 0)
        self._threads = max(1, processors // n_processes)
        self._launches = [
            attrs.evolve(self._launch(index, variables(index)), has_journal=has_journals)
            for index in range(n_processes)
        ]
        self._forker: forking.Forker | None = None
        if forking.is_available() and not any(map(variables, range(n_processes))):
            # The fork server has the command line of a worker process, but runs another module. It also gets the file
            # of the cloudpickle that a spawned process would import.
            first = self._launches[0]
            command = [_FORK_SERVER if word == _MAIN else word for word in first.command]
            self._forker = forking.Forker([*command, find_pickler(first.path)], first.environment)
        self._children: dict[int, Child] = {}
        """The processes that were spawned early, and that the node has not taken over yet, by index."""
        self._directory: Path | None = None
        with contextlib.suppress(OSError):  # the working directory was deleted
            self._directory = Path.cwd()

    def launch(self, index: int) -> Launch:
        """Return how to start the worker process with this index. If it was spawned early, hand it over."""
        directory = self._directory if self._directory and self._directory.is_dir() else None
        child = self._children.pop(index, None)
        return attrs.evolve(self._launches[index], directory=directory, child=child, forker=self._forker)

    def start_fork_server(self) -> None:
        """Start the fork server, if the pool has one. This precedes :meth:`started`, and needs no event loop."""
        if self._forker is not None:
            self._forker.start(self._directory)

    def stop_fork_server(self) -> None:
        """End the fork server, if it runs."""
        if self._forker is not None:
            self._forker.stop()

    @contextlib.asynccontextmanager
    async def started(self) -> AsyncGenerator[None]:
        """Spawn the processes, unless they will be forked. After the block, kill any that the node has not taken."""
        try:
            if self._forker is None:
                await self._spawn_all()
            yield
        finally:
            self.stop_fork_server()
            for child in self._children.values():
                child.close()
                if child.spawned is not None:
                    child.spawned.kill()
                    with trio.CancelScope(shield=True):
                        await child.spawned.wait()

    async def _spawn_all(self) -> None:
        with contextlib.suppress(OSError):  # the node tries again, and reports it
            # Windows has no worker processes. The node reports that when it starts.
            for index, launch in enumerate(self._launches if sys.platform != "win32" else ()):
                child = self._children[index] = Child(has_journal=launch.has_journal)
                await child.start(launch)


async def spawn(command: Sequence[str], **options: Any) -> trio.Process:
    """Start a process in a session of its own, which signals to the node's process group do not reach."""
    options["start_new_session"] = True
    return await trio.lowlevel.open_process(command, **options)


def _interpreter_options() -> list[str]:
    """Return the command-line options of this interpreter that a worker process gets too."""
    options: list[str] = subprocess._args_from_interpreter_flags()  # type: ignore[attr-defined]  # noqa: SLF001
    # That function passes on only some of the `-X` options, so add all of them.
    for name, value in sys._xoptions.items():  # noqa: SLF001 - documented, despite its underscore
        options += ["-X", name if value is True else f"{name}={value}"]
    if getattr(sys.__stdout__, "write_through", False):  # This interpreter is unbuffered.
        options.append("-u")
    # `-S` would hide site-packages. The process must import rpcnet's dependencies before it gets the node's `sys.path`.
    return [option for option in options if option != "-S"]


def _prepend_to_python_path(environment: dict[str, str], directory: str) -> None:
    entries = (directory, environment.get("PYTHONPATH"))
    environment["PYTHONPATH"] = os.pathsep.join(filter(None, entries))


def _moved(entry: str, old_directories: tuple[Path, Path], new: Path) -> str:
    """Move an entry of ``sys.path`` from the old release to the new release, if it exists there.

    The old release has two names: the symbolic link, and the link's target at the node's start.
    """
    for old in old_directories:
        if Path(entry).is_relative_to(old):
            moved = new / Path(entry).relative_to(old)
            if moved.exists():
                return str(moved)
    return entry
