"""Run ``rpcnet`` commands inside the test process, on its own descriptors, and in separate processes."""

from __future__ import annotations

import json
import os
import re
import secrets
import subprocess
import sys
import tempfile
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import attrs
import pytest
from _peer import PATIENCE
from click.testing import CliRunner

from rpcnet.cli.app import app

ROOT = Path(__file__).resolve().parent.parent.parent
APPLICATIONS = Path(__file__).parent.parent / "cli"
SECRET = secrets.token_urlsafe(32)
ENVIRONMENT = {**os.environ, "RPCNET_SECRET": SECRET, "RPCNET_BIND": "127.0.0.1:0"}


@attrs.frozen
class Server:
    """A server process."""

    popen: subprocess.Popen[str]
    address: str


@attrs.frozen
class Outcome:
    """The result of a command."""

    code: int
    said: str
    complained: str

    @property
    def values(self) -> list[Any]:
        assert self.code == 0, self.complained
        return [json.loads(line) for line in self.said.splitlines()]

    @property
    def value(self) -> Any:
        [value] = self.values
        return value


@contextmanager
def process(*arguments: str) -> Iterator[subprocess.Popen[str]]:
    with subprocess.Popen(
        [sys.executable, "-m", "rpcnet", *arguments],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        cwd=APPLICATIONS,
        env=ENVIRONMENT,
        text=True,
    ) as popen:
        try:
            yield popen
        finally:
            popen.kill()


def line_of(stream: Any) -> str:
    line = stream.readline()
    assert isinstance(line, str)
    assert line.endswith("\n"), "it has ended"
    return line.rstrip()


def address_of(popen: subprocess.Popen[str]) -> str:
    """Wait until a command with ``--json`` is ready, and return its address."""
    while "address" not in (event := json.loads(line_of(popen.stdout))):
        pass  # A slow start is reported first.
    return str(event["address"])


@contextmanager
def serving(*arguments: str, application: str = "_called:services") -> Iterator[Server]:
    with process("run", application, "--profile", "local", "--json", *arguments) as popen:
        yield Server(popen, address_of(popen))


@contextmanager
def standard_input(descriptor: int) -> Iterator[None]:
    own = os.dup(0)
    os.dup2(descriptor, 0)
    try:
        yield
    finally:
        os.dup2(own, 0)
        os.close(own)


@attrs.frozen
class Runner:
    """Runs commands in this process, with the given standard input or its descriptor."""

    capfd: pytest.CaptureFixture[str]

    def __call__(self, *arguments: str, stdin: bytes | int = b"") -> Outcome:
        with tempfile.TemporaryFile() as file:
            if isinstance(stdin, bytes):
                file.write(stdin)
                file.seek(0)
                stdin = file.fileno()
            with standard_input(stdin):
                result = CliRunner().invoke(app, [*arguments, "--timeout", str(PATIENCE)])
        assert result.exception is None or isinstance(result.exception, SystemExit)
        assert result.stdout == ""  # results bypass Python's own streams
        return Outcome(result.exit_code, self.capfd.readouterr().out, result.stderr)


@contextmanager
def module_serving(*arguments, **variables):
    """Run a module; yield the process and the first address of loopback that it prints."""
    command, environment = [sys.executable, "-m", *arguments], ENVIRONMENT | variables
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    with subprocess.Popen(command, cwd=ROOT, env=environment, text=True, **pipes) as process:
        reader = threading.Thread(target=process.stdout.read)
        try:
            address = next(found[0] for line in process.stdout if (found := re.search(r"127\.0\.0\.1:\d+", line)))
            reader.start()  # or the log of requests would fill the pipe
            yield process, address
        finally:
            process.terminate()
            if reader.is_alive():
                reader.join()
