"""The workers of ``rpcnet demo``: their service, and their processes.

``Workers`` runs in the demo's own process, the coordinator, and starts the worker processes. Each of those runs
:func:`work`, which starts a node with the service ``Analyser``.

The rules of this file:

* Each worker is a new interpreter, because Windows cannot fork, and on macOS a forked process may crash in system
  libraries. All workers are spawned at the beginning, including the one that later replaces the killed worker. Each
  then waits for its *orders*: its name, the address of the coordinator, the directory and the secret.
* The orders come through standard input, so that the secret is not in the arguments of the process. When the demo ends,
  for whatever reason, that pipe closes, and the worker leaves the cluster and ends.
* A worker that fails writes the reason to standard output.
* Ctrl-C in the terminal reaches only the coordinator, which then ends the workers gracefully.
"""

from __future__ import annotations

import json
import os
import secrets
import subprocess
import sys
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO, Self

import attrs
import trio

import rpcnet

from .job import FileReport, analyse

__all__ = ["Analyser", "Workers", "config", "messages", "security", "work"]

GOODBYE_SECONDS = 4.0
"""Seconds that workers get to leave before they are killed."""


def security(secret: str) -> rpcnet.Security:
    """Return the security settings of the demo's cluster, which uses a new secret for every run."""
    return rpcnet.Security.shared_secret(secret, cluster="rpcnet-demo")


def config() -> rpcnet.NodeConfig:
    """Return the profile for one machine, with a long timeout for joining and short ones for leaving."""
    return attrs.evolve(rpcnet.NodeConfig.local(), join_timeout=30.0, drain_timeout=1.0, leave_timeout=0.5)


def messages(error: BaseException) -> str:
    """Return the class and message of an error, or one line for each error of a group."""
    if isinstance(error, BaseExceptionGroup):
        return "\n".join(map(messages, error.exceptions))
    return f"{type(error).__name__}: {error}"


@rpcnet.service
class Analyser:
    """Reads files below one directory and reports on them.

    Args:
        root: the directory. Files outside it are never opened, whatever a caller requests.
    """

    def __init__(self, root: Path) -> None:
        self._root = root.resolve()

    # Two threads in one interpreter would only slow down each other and the node's event loop.
    @rpcnet.rpc(idempotent=True, concurrency=1)
    def analyse(self, path: str) -> FileReport:
        """Report on one file. The analysis runs in a thread, so that the node keeps answering probes.

        Args:
            path: relative to the directory.

        Raises:
            InvalidArgument: the path leads out of the directory.
        """
        if not (self._root / path).resolve().is_relative_to(self._root):
            raise rpcnet.InvalidArgument(f"path = {path!r}: must lie below the directory of the demo")
        return analyse(self._root, path)


class Workers:
    """The worker processes of one demo, by name. At the end of the block, none of them is left.

    Args:
        names: the names of the workers.
        root: the directory whose files they analyse.
    """

    def __init__(self, names: Iterable[str], root: Path) -> None:
        self.secret: str = secrets.token_urlsafe(32)
        """The secret of the cluster."""
        self._root = root
        self._processes = {name: _spawn() for name in names}

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        for process in self._processes.values():
            with process:  # Leaving this block closes the pipes, and waits for the process.
                process.kill()

    def start(self, name: str, seed: str) -> int:
        """Send a worker its orders, so that it joins the node at the address ``seed``. Return its process id."""
        process = self._processes[name]
        orders = json.dumps([name, seed, str(self._root), self.secret])
        if process.stdin is not None:
            with suppress(OSError):  # The worker has ended, and the demo will notice that it does not join.
                process.stdin.write(f"{orders}\n".encode())
        return process.pid

    def kill(self, name: str) -> None:
        """Kill one worker with SIGKILL, as the kernel does when memory runs out."""
        self._processes[name].kill()

    def failures(self) -> dict[str, str]:
        """Return why workers have ended, by name."""
        return {name: _reason(process) for name, process in self._processes.items() if process.poll() is not None}

    async def end(self) -> None:
        """Ask all workers to leave, and wait for them for a limited time. Cannot be cancelled."""
        for process in self._processes.values():
            if process.stdin is not None:
                # The worker takes the end of its standard input as the request to leave.
                process.stdin.close()
        with trio.CancelScope(shield=True, deadline=trio.current_time() + GOODBYE_SECONDS):
            for process in self._processes.values():
                await trio.to_thread.run_sync(process.wait, abandon_on_cancel=True)


def _spawn() -> subprocess.Popen[bytes]:
    """Start a worker that finds its modules where this process does."""
    return subprocess.Popen(  # noqa: S603 - a fixed command
        [sys.executable, "-P", "-c", f"from {__name__} import work; work()"],
        env={**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)},
        bufsize=0,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
        start_new_session=True,  # Ctrl-C in the terminal then does not reach the worker.
        creationflags=getattr(subprocess, "CREATE_NEW_PROCESS_GROUP", 0),  # This is the equivalent on Windows.
    )


def _reason(process: subprocess.Popen[bytes]) -> str:
    """Return why a worker has ended: what it has written, or else its exit code."""
    output = process.stdout.read().decode(errors="replace") if process.stdout else ""
    return output or f"it ended with code {process.returncode}"


def work() -> None:
    """Be a worker: wait for the address of the coordinator, join, and serve until standard input closes."""
    # This node is never started. Creating it imports the networking code now, while the worker is waiting anyway.
    rpcnet.Node(security=security(secrets.token_urlsafe(32)))
    # On Windows, loading a library can hang while another thread reads standard input. So the pipe gets another
    # descriptor, and standard input becomes the null device.
    pipe = open(os.dup(0), "rb", buffering=0)  # noqa: PTH123, SIM115 - a thread may read it until the process ends
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    if orders := pipe.readline():  # The line is empty if the demo has ended before it needed this worker.
        name, seed, root, secret = json.loads(orders)
        try:
            trio.run(_serve, name, seed, Path(root), secret, pipe)
        except Exception as error:  # noqa: BLE001 - the demo reports it
            sys.stdout.buffer.write(messages(error).encode(errors="backslashreplace"))
            sys.stdout.flush()
    os._exit(0)  # This does not wait for the thread that reads the pipe.


async def _serve(name: str, seed: str, root: Path, secret: str, pipe: BinaryIO) -> None:
    """Run the worker's node until the pipe from the coordinator is closed."""
    async with trio.open_nursery() as nursery:

        async def end_with_demo() -> None:
            # The coordinator writes nothing after the orders, so this read only returns when the pipe is closed.
            await trio.to_thread.run_sync(pipe.read, 1, abandon_on_cancel=True)
            nursery.cancel_scope.cancel()

        nursery.start_soon(end_with_demo)
        async with rpcnet.Node(
            name,
            seeds=[seed],
            tags={"role": "worker"},
            services=[Analyser(root)],
            security=security(secret),
            config=config(),
        ):
            await trio.sleep_forever()
