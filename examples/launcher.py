"""Start the processes of an example on this machine, show their output, and stop them in order.

This replaces a real process manager (systemd, Kubernetes, a person at several terminals), and is not part of what the
examples show. Every line of output begins with the id of its process, so that you know which one to kill.
"""

from __future__ import annotations

import os
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Awaitable, Callable

import attrs
import trio

__all__ = ["EndedEarly", "Launcher", "Program", "launch"]

GRACE_SECONDS = 15.0
"""Seconds that a program has to end after SIGTERM; a node drains for up to ten."""
RESTART_SECONDS = 1.0
"""Seconds before a program is restarted."""
_READY = re.compile(r"(?: serves at |^ready: ).*|^http\S+(?= offers )")
"""Matches the line with which a program says that it serves. The last word of the match is its address.

The examples, ``rpcnet run`` and ``rpcnet gateway`` each print that line in a form of their own.
"""
_DIES_WITH_US = ("setpriv", "--pdeathsig", "KILL") if shutil.which("setpriv") else ()
"""A prefix for commands that makes Linux kill the program if the launcher dies."""


class EndedEarly(Exception):
    """A program ended before it reported that it serves."""


@attrs.define(eq=False)
class Program:
    """One program of an example: a process, or several in sequence if it is restarted."""

    command: tuple[str, ...]
    """The module and its arguments."""
    is_restarted: bool
    """Whether to restart the program when it ends."""
    under: tuple[str, ...] = ()
    """A command that is put before ``python``, such as ``opentelemetry-instrument``."""
    process: subprocess.Popen[bytes] = attrs.field(init=False)
    """The current or last process."""
    address: str = ""
    """The address at which it serves, once it has reported that."""
    ready: trio.Event = attrs.field(factory=trio.Event)
    """Set when it serves, or has ended."""
    stopping: trio.Event = attrs.field(factory=trio.Event)
    """Set when it must not be restarted any more."""
    ended: trio.Event = attrs.field(factory=trio.Event)
    """Set when it has ended and will not be restarted."""

    def start(self) -> None:
        """Start a process. Takes a few milliseconds; not a checkpoint."""
        # trio.lowlevel.open_process starts a process from a worker thread. With `--pdeathsig`, the process would then
        # die with that thread, instead of with the launcher.
        self.process = subprocess.Popen(  # noqa: S603 - a module of the examples
            [*_DIES_WITH_US, *self.under, sys.executable, "-m", *self.command],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            env={**os.environ, "PYTHONUNBUFFERED": "1"},
            start_new_session=True,  # so that Ctrl-C reaches only the launcher
        )

    async def follow(self) -> int:
        """Show the output of the process until it ends; return its exit code."""
        process = self.process
        unfinished_line = b""
        assert process.stdout is not None
        async with trio.lowlevel.FdStream(os.dup(process.stdout.fileno())) as output:
            process.stdout.close()
            async for chunk in output:
                *lines, unfinished_line = (unfinished_line + chunk).split(b"\n")
                for line in lines:
                    self._hear(line.decode(errors="replace"))
        return await trio.to_thread.run_sync(process.wait)

    def _hear(self, line: str) -> None:
        """Show a line of output, and note the address if the line says that the program serves."""
        self.say(line)
        if match := _READY.search(line):
            self.address = match[0].rpartition(" ")[2]
            self.ready.set()

    def say(self, line: str) -> None:
        """Print a line with the id of the process."""
        print(f"[{self.process.pid}] {line}", flush=True)


class Launcher:
    """The programs of one example."""

    def __init__(self, nursery: trio.Nursery) -> None:
        self._nursery = nursery
        self._programs: list[Program] = []

    async def serve(
        self, module: str, *arguments: str, is_restarted: bool = False, under: tuple[str, ...] = ()
    ) -> Program:
        """Start ``python -m module arguments`` and return when it serves.

        It says so by printing "NAME serves at ADDRESS", or "ready: ..." as ``rpcnet run`` does.

        Args:
            module: the module to run.
            arguments: its arguments.
            is_restarted: whether to restart it a second after it ends, as process managers do.
            under: a command that runs Python, such as ``opentelemetry-instrument``.

        Raises:
            EndedEarly: it ended before it served.
        """
        program = Program((module, *arguments), is_restarted, under)
        self._begin(program)
        await program.ready.wait()
        if not program.address:
            raise EndedEarly(f"{module} ended before it served")
        return program

    def start(self, module: str, *arguments: str) -> Program:
        """Start ``python -m module arguments``, which need not serve anything."""
        program = Program((module, *arguments), is_restarted=False)
        self._begin(program)
        return program

    async def stop(self, program: Program) -> None:
        """Stop a program as process managers do: by SIGTERM and, if that does not help, by SIGKILL."""
        program.stopping.set()
        program.process.terminate()
        with trio.move_on_after(GRACE_SECONDS):
            await program.ended.wait()
        program.process.kill()
        await program.ended.wait()

    async def stop_all(self) -> None:
        """Stop all running programs, the last one first."""
        for program in reversed(self._programs):
            await self.stop(program)

    def _begin(self, program: Program) -> None:
        program.start()
        self._programs.append(program)
        self._nursery.start_soon(self._keep, program)

    async def _keep(self, program: Program) -> None:
        """Follow a program until it ends for good. It is only restarted if it has served at least once."""
        while True:
            code = await program.follow()
            program.say(f"was ended by {signal.Signals(-code).name}" if code < 0 else f"ended with code {code}")
            if not program.is_restarted or not program.address:
                break
            with trio.move_on_after(RESTART_SECONDS):  # Pause before the restart. A stop during the pause prevents it.
                await program.stopping.wait()
                break
            program.start()
        program.ended.set()
        program.ready.set()


def launch(example: Callable[[Launcher], Awaitable[int | None]], *, interrupted_code: int = 0) -> None:
    """Run an example until it returns or SIGINT or SIGTERM arrives, stop its programs, and exit.

    Args:
        example: starts the programs; may return an exit code.
        interrupted_code: the exit code after such a signal.
    """
    try:
        sys.exit(trio.run(_launched, example, interrupted_code))
    except KeyboardInterrupt:  # a second Ctrl-C; all programs have ended by now
        sys.exit(128 + signal.SIGINT)


async def _launched(example: Callable[[Launcher], Awaitable[int | None]], interrupted_code: int) -> int | str | None:
    """Run an example and stop its programs. Return the argument for ``sys.exit``: a code, or an error message."""
    code: int | str | None = interrupted_code
    with trio.open_signal_receiver(signal.SIGINT, signal.SIGTERM) as signals:
        async with trio.open_nursery() as nursery:
            launcher = Launcher(nursery)
            with trio.CancelScope() as until_signal:

                async def wait_for_signal() -> None:
                    await anext(signals)
                    until_signal.cancel()

                nursery.start_soon(wait_for_signal)
                try:
                    code = await example(launcher)
                except EndedEarly as error:
                    code = str(error)
            await launcher.stop_all()
            nursery.cancel_scope.cancel()
    return code
