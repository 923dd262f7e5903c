"""Builds the peers that are written in other languages."""

from __future__ import annotations

import shutil
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

__all__ = ["NotBuilt", "run_compiler"]


class NotBuilt(Exception):
    """The program cannot be built here; the message says why."""


def run_compiler(command: list[str], source: Path, name: str, is_error: Callable[[str], bool]) -> None:
    """Build a program.

    Args:
        command: the compiler and its arguments.
        source: the folder of the program.
        name: the name of the program in messages.
        is_error: returns whether a line of the compiler's output is an error.

    Raises:
        NotBuilt: the compiler is missing, or the build failed.
    """
    if shutil.which(command[0]) is None:
        raise NotBuilt(f"{command[0]} is not installed")
    print(f"building {name}, which may take several minutes the first time", file=sys.stderr, flush=True)
    done = subprocess.run(command, cwd=source, stderr=subprocess.PIPE, text=True, check=False)
    if done.returncode:
        raise NotBuilt(f"the build failed: {next(filter(is_error, done.stderr.splitlines()), 'no error message')}")
