"""Runs ``rpcnet`` commands and Python programs in forks of a process that has already imported everything.

A fork starts in a tenth of the time of a new process, and the commands behave the same.
"""

from __future__ import annotations

import multiprocessing
import os
import re
import runpy
import shlex
import signal
import sys
import tempfile
import threading
from collections.abc import Mapping, Sequence
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Self

import rpcnet.cli

__all__ = ["Forked", "plain_commands"]

_PLAIN = re.compile(r"(rpcnet|python \w+\.py)( [^|&;<>$`\\]+)?")
_context = multiprocessing.get_context("forkserver")
_COMMANDS = Path(rpcnet.cli.__file__).parent.glob("[a-z]*.py")
_LIBRARIES = ("rpcnet._assembly.node", "rpcnet.ext.asyncio", "rpcnet.ext.sync", "rpcnet.ext.gateway._server")
_context.set_forkserver_preload([*_LIBRARIES, *(f"rpcnet.cli.{path.stem}" for path in _COMMANDS)])


def plain_commands(text: str) -> list[list[str]]:
    """Return the words of each line, if all lines are commands that need no shell; else nothing."""
    lines = text.splitlines()
    are_plain = all(_PLAIN.fullmatch(line) for line in lines)
    return [shlex.split(line, comments=True) for line in lines] if are_plain else []


def _run(
    words: Sequence[str], directory: str, environment: Mapping[str, str], said: Connection, complaint: str
) -> None:
    from rpcnet.cli.app import app  # noqa: PLC0415 - imported already, where this is forked from

    os.chdir(directory)
    os.environ.clear()
    os.environ.update(environment)
    os.dup2(said.fileno(), 1)
    os.dup2(os.open(complaint, os.O_WRONLY), 2)
    said.close()
    sys.path.insert(0, directory)
    program, *arguments = words
    if program == "python":
        sys.argv = arguments
        runpy.run_path(arguments[0], run_name="__main__")
    else:
        app(arguments, prog_name=program)


class Forked:
    """One command that runs; as much of ``subprocess.Popen`` as is needed here.

    Args:
        words: ``rpcnet`` or ``python``, and its arguments.
        directory: where it runs.
        environment: its variables.
    """

    def __init__(self, words: Sequence[str], directory: Path, environment: Mapping[str, str]) -> None:
        reader, writer = _context.Pipe(duplex=False)
        with tempfile.NamedTemporaryFile(delete=False) as file:
            self._complaint = Path(file.name)
        arguments = (words, str(directory), dict(environment), writer, file.name)
        self._process = _context.Process(target=_run, args=arguments, daemon=True)
        self._process.start()
        writer.close()
        self.stdout = os.fdopen(os.dup(reader.fileno()), encoding="utf-8")
        self.pid = self._process.pid
        reader.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        """Kill it if it still runs, and leave its errors to the test's report."""
        self.kill()
        sys.stderr.write(self.communicate()[1])

    @property
    def returncode(self) -> int | None:
        """Its exit code."""
        return self._process.exitcode

    def send_signal(self, number: signal.Signals) -> None:
        """Send it a signal, if it runs."""
        if self._process.is_alive() and self._process.pid is not None:
            os.kill(self._process.pid, number)

    def terminate(self) -> None:
        """Ask it to end."""
        self._process.terminate()

    def wait(self, timeout: float | None = None) -> int:
        """Return its exit code when it has ended."""
        self._process.join(timeout)
        assert self.returncode is not None, "the command has not ended"
        return self.returncode

    def kill(self) -> None:
        """End it at once."""
        self._process.kill()

    def communicate(self, timeout: float = 60.0) -> tuple[str, str]:
        """Wait until it has ended, or kill it at the timeout; return its output."""
        limit = threading.Timer(timeout, self.kill)
        limit.start()
        try:
            with self.stdout:
                said = self.stdout.read()
            self._process.join()
        finally:
            limit.cancel()
        complaint = self._complaint.read_text(encoding="utf-8")
        self._complaint.unlink()
        return said, complaint
