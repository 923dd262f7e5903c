"""Start the processes of a benchmark, exchange lines with them, and kill them at the end."""

from __future__ import annotations

import contextlib
import json
import os
import queue
import secrets
import signal
import subprocess
import tempfile
import threading
import time
from collections.abc import Sequence
from pathlib import Path
from typing import IO, Any

from harness import peer_environment
from harness.session import PeerFailed


class Child:
    """A running process. A thread reads its standard output, so it never blocks on that."""

    def __init__(self, process: subprocess.Popen[str], errors: IO[str]) -> None:
        self.process = process
        self._errors = errors
        self._lines = queue.SimpleQueue[str]()
        self._reader = threading.Thread(target=self._read)
        self._reader.start()

    def _read(self) -> None:
        for line in self.process.stdout:
            self._lines.put(line)
        self._lines.put("")

    def line(self, containing: str = "", timeout: float = 120.0) -> str:
        """Return the next line of its standard output that contains a text.

        Raises:
            PeerFailed: it has ended, or the time is up; the message has the end of its standard error.
        """
        deadline = time.monotonic() + timeout
        with contextlib.suppress(queue.Empty):
            while line := self._lines.get(timeout=max(0.0, deadline - time.monotonic())):
                if containing in line:
                    return line
        self._errors.seek(0)
        raise PeerFailed(f"{self.process.args} has ended or is silent:\n{self._errors.read()[-2000:]}")

    def receive(self) -> Any:
        """Return the JSON value in its next line."""
        return json.loads(self.line())

    def address(self) -> str:
        """Wait until a server prints its address as JSON, as ``rpcnet run --json`` does, and return that."""
        return json.loads(self.line('"address"'))["address"]

    def send(self, value: object) -> None:
        """Write a line of JSON to its standard input."""
        print(json.dumps(value), file=self.process.stdin, flush=True)

    def kill(self) -> None:
        """Kill its process group, and wait for the end."""
        if self.process.returncode is None:
            os.killpg(self.process.pid, signal.SIGKILL)
            self.process.wait()
        self._reader.join()


class Launcher(contextlib.ExitStack):
    """A block whose processes share a new secret, can import ``harness``, and end with it.

    Args:
        checkout: the directory in which they run, and from which they import rpcnet instead of the installed one.
    """

    def __init__(self, checkout: Path | None = None) -> None:
        super().__init__()
        self._checkout = checkout
        self.secret = secrets.token_urlsafe(32)

    def start(self, command: Sequence[str | Path], **variables: str) -> Child:
        """Start a process, with further environment variables."""
        errors = self.enter_context(tempfile.TemporaryFile("a+"))  # noqa: SIM115 - this is an exit stack
        environment = peer_environment(**{"RPCNET_SECRET": self.secret, **variables})
        if self._checkout is not None:
            environment["PYTHONPATH"] = os.pathsep.join([str(self._checkout), environment["PYTHONPATH"]])
        process = subprocess.Popen(
            command,
            cwd=self._checkout,
            env=environment,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=errors,
            text=True,
            process_group=0,
        )
        child = Child(self.enter_context(process), errors)
        self.callback(child.kill)
        return child
