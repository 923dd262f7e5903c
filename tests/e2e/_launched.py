"""Start an example as its README does: with one command, whose output says which process to kill."""

from __future__ import annotations

import functools
import os
import re
import secrets
import signal
import subprocess
import sys
from collections import defaultdict
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path

import trio

ROOT = Path(__file__).resolve().parent.parent.parent
PATIENCE = 500
"""Seconds after which a test gives up; nothing waits that long when things are well."""
_LINE = re.compile(r"\[(\d+)\] (.*)")
_SERVES = re.compile(r"(\S+) serves at \S+")


class Launched:
    """A running command and its output so far."""

    def __init__(self, process: trio.Process, environment: dict[str, str]) -> None:
        self.process = process
        self.environment = environment
        self.lines: list[str] = []
        """All lines, without the ids of processes."""
        self.pids: dict[str, int] = {}
        """The process that each node, by its name, is now."""
        self.starts: defaultdict[str, int] = defaultdict(int)
        """How often each node has come to serve."""
        self._heard = trio.Event()
        self._is_over = False

    async def listen(self) -> None:
        """Read the output to its end."""
        assert self.process.stdout is not None
        begun = b""
        async for chunk in self.process.stdout:
            *lines, begun = (begun + chunk).split(b"\n")
            for line in lines:
                self._take(line.decode())
            self._heard.set()
            self._heard = trio.Event()
        self._is_over = True
        self._heard.set()

    async def _hear(self) -> None:
        """Wait for more output."""
        assert not self._is_over, "it has ended, after saying\n" + "\n".join(self.lines)
        await self._heard.wait()

    def _take(self, line: str) -> None:
        found = _LINE.fullmatch(line)
        pid, text = (int(found[1]), found[2]) if found else (0, line)
        self.lines.append(text)
        if serves := _SERVES.fullmatch(text):
            self.pids[serves[1]] = pid
            self.starts[serves[1]] += 1

    async def says(self, pattern: str, *, after: int = 0) -> re.Match[str]:
        """Wait for a line, after a number of others, that matches a pattern completely."""
        while True:
            for line in self.lines[after:]:
                if match := re.fullmatch(pattern, line):
                    return match
            after = len(self.lines)
            await self._hear()

    async def is_back(self, name: str, number: signal.Signals) -> None:
        """Send a signal to a node, and wait until it has been restarted."""
        starts = self.starts[name]
        os.kill(self.pids[name], number)
        await self.has_served(name, starts + 1)

    async def has_served(self, name: str, times: int) -> None:
        """Wait until a node has been started this many times."""
        while self.starts[name] < times:
            await self._hear()

    async def output_of(self, *command: str, on_line: Callable[[str], object] = bool) -> str:
        """Run ``python -m command`` to its end, as in another terminal; return its output.

        Args:
            command: the module and its arguments.
            on_line: called with each line when it is written.
        """
        lines: list[str] = []
        run = functools.partial(trio.run_process, cwd=ROOT, env=self.environment, stdout=subprocess.PIPE)
        async with trio.open_nursery() as nursery:
            process: trio.Process = await nursery.start(run, [sys.executable, "-m", *command])
            assert process.stdout is not None
            begun = b""
            async for chunk in process.stdout:
                *written, begun = (begun + chunk).split(b"\n")
                for line in written:
                    lines.append(line.decode())
                    on_line(lines[-1])
        return "\n".join(lines)


@asynccontextmanager
async def launched(*command: str) -> AsyncIterator[Launched]:
    """Run ``python -m command`` during the block; it must exit successfully when it is stopped."""
    environment = {**os.environ, "RPCNET_SECRET": secrets.token_urlsafe(32)}
    process = await trio.lowlevel.open_process(
        [sys.executable, "-m", *command], cwd=ROOT, env=environment, stdout=subprocess.PIPE
    )
    try:
        with trio.fail_after(PATIENCE):
            async with trio.open_nursery() as nursery:
                example = Launched(process, environment)
                nursery.start_soon(example.listen)
                yield example
                process.send_signal(signal.SIGINT)
                assert await process.wait() == 0
    finally:
        process.kill()
        with trio.CancelScope(shield=True):
            await process.wait()
