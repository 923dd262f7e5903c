"""Runs commands of ``rpcnet`` in processes, with their output in files, and ends them with the test."""

import os
import re
import secrets
import subprocess
import sys
from pathlib import Path

import trio

import rpcnet

PATIENCE = 120
"""Seconds after which a test gives up; nothing waits that long when things are well."""
SECRET = secrets.token_urlsafe(32)


def security():
    return rpcnet.Security.shared_secret(SECRET)


async def until(condition):
    """Wait for something in another process, and return it."""
    with trio.fail_after(PATIENCE):
        while not (result := condition()):  # noqa: ASYNC110 - there is no event
            await trio.sleep(0.02)
    return result


class Command:
    """One process."""

    def __init__(self, process, output):
        self.process = process
        self._output = output

    @property
    def output(self):
        return self._output.read_text("utf-8")

    async def says(self, pattern):
        """Wait for output that matches a pattern, and return the match."""
        await until(lambda: self.process.poll() is not None or re.search(pattern, self.output))
        found = re.search(pattern, self.output)
        assert found, self.output
        return found

    async def address(self):
        """Wait until the node is ready, and return its address."""
        return (await self.says(r"ready.* at (?:http://)?(127\.0\.0\.1:\d+)"))[1]

    async def exit_code(self):
        await until(lambda: self.process.poll() is not None)
        return self.process.returncode


class Commands:
    """Starts commands in a directory. Leaving the block kills them, and prints their output for a failed test."""

    def __init__(self, directory):
        self._directory = directory
        self._started = []

    def __enter__(self):
        return self

    def __exit__(self, *error):
        for command in self._started:
            command.process.kill()
            command.process.wait()
            print(f"--- process {command.process.pid}\n{command.output}")

    def start(self, *words, before=(), **variables):
        """Start ``rpcnet`` with these arguments and variables. ``before`` is a program that runs Python."""
        # Python looks in the directory first, so a test can put modules there.
        path = os.pathsep.join([str(self._directory), str(Path(__file__).parent)])
        environment = {**os.environ, "RPCNET_SECRET": SECRET, "PYTHONPATH": path, **variables}
        output = self._directory / f"output-{len(self._started)}.txt"
        with output.open("w") as file:
            command = [*before, sys.executable, "-m", "rpcnet", *map(str, words)]
            streams = {"stdin": subprocess.DEVNULL, "stdout": file, "stderr": file}
            process = subprocess.Popen(command, cwd=self._directory, env=environment, **streams)
        self._started.append(Command(process, output))
        return self._started[-1]

    def run(self, *words, application="Bank", **options):
        """Start ``rpcnet run`` on any port."""
        return self.start("run", f"_bank_app:{application}", *words, RPCNET_BIND="127.0.0.1:0", **options)
