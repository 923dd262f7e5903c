"""Namespaces for the programs of a test. Their processes, mounts and networks end with the sandbox, or with pytest."""

from __future__ import annotations

import os
import shlex
import shutil
import subprocess
import sys
import time
from contextlib import contextmanager
from pathlib import Path

import pytest

PATIENCE = 1800
"""Seconds for any one step, which may be a build, or run in an emulator on a busy machine."""
ADDRESS = "10.77.0.1"
"""The sandbox's own address in the network of its pods or its machine."""


def require(*programs):
    """Skip the test unless it can make sandboxes and has these programs."""
    if sys.platform != "linux" or os.geteuid() != 0:
        pytest.skip("needs root on Linux")
    if missing := [name for name in ("unshare", "nsenter", "bash", "ip", *programs) if shutil.which(name) is None]:
        pytest.skip(f"needs {', '.join(missing)}")
    tried = subprocess.run(["unshare", "--net", "--pid", "--fork", "--mount-proc", "true"], check=False)
    if tried.returncode != 0:
        pytest.skip("needs the permission to make namespaces")


def wait_for(condition, what, seconds=PATIENCE, interval=1):
    """Return the first true result of a function."""
    deadline = time.monotonic() + seconds
    while not (result := condition()):
        assert time.monotonic() < deadline, f"waited in vain for {what}"
        time.sleep(interval)
    return result


class Sandbox:
    def __init__(self, pid, folder, environment):
        self.folder = folder
        self.environment = environment
        self.started = []
        spaces = f"/proc/{pid}/ns"
        self._enter = ["nsenter", f"--net={spaces}/net", f"--mount={spaces}/mnt", f"--pid={spaces}/pid_for_children"]

    def _command(self, command):
        words = ["sh", "-ec", command] if isinstance(command, str) else [str(word) for word in command]
        return [*self._enter, "env", "--chdir", str(self.folder), *words]

    def attempt(self, command, stdin=""):
        """Run a shell command or a list of arguments to its end."""
        options = {"env": self.environment, "input": stdin, "timeout": PATIENCE, "errors": "replace"}
        return subprocess.run(self._command(command), capture_output=True, check=False, **options)

    def run(self, command, stdin=""):
        """Return the output of a command that must succeed."""
        done = self.attempt(command, stdin)
        shown = command if isinstance(command, str) else shlex.join(map(str, command))
        assert done.returncode == 0, f"{shown}\n{done.stdout[-4000:]}\n{done.stderr[-4000:]}"
        return done.stdout.strip()

    def start(self, name, command):
        """Start a program that writes to the file NAME.log, and whose input stays open."""
        with (self.folder / f"{name}.log").open("w") as log:
            options = {"env": self.environment, "stdin": subprocess.PIPE, "stdout": log, "stderr": log}
            self.started.append(subprocess.Popen(self._command(command), **options))
        return self.started[-1]

    def log(self, name):
        return (self.folder / f"{name}.log").read_text(errors="replace")


@contextmanager
def sandbox(folder: Path, environment, *, is_offline=True):
    """Make a sandbox that works in a folder. If it is offline, it has a network of its own, without a way out."""
    command = ["unshare", *["--net"] * is_offline, "--pid", "--fork", "--kill-child", "--mount-proc"]
    command += ["bash", "-c", "echo; read"]  # when process 1 ends, the kernel kills all others
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as first:
        assert first.stdout.readline()
        made = Sandbox(first.pid, folder, os.environ | environment)
        try:
            if is_offline:
                made.environment |= {"no_proxy": "*", "NO_PROXY": "*"}
                made.run("mount -t tmpfs none /run; ip link set lo up")
            yield made
        finally:
            first.stdin.close()
            for process in made.started:
                process.stdin.close()
                process.wait()
