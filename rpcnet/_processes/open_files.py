"""Raises and checks the limit of open files of this process.

A node needs several descriptors for each worker process, and a gateway needs one for each connection. The usual soft
limit is 1,024, and 256 on macOS. It is only raised as far as needed, because child processes inherit it, and ``select``
fails with descriptors above 1,024.
"""

from __future__ import annotations

import os
import sys
from contextlib import suppress

from rpcnet.errors import ConfigError

ADVICE = "raise the limit of open files (`ulimit -n`), or start fewer workers"
_WHILE_RUNNING = 7
"""The descriptors that the node has for one running worker process."""
_WHILE_SPAWNED = 14
"""The descriptors that the node has for one worker process while it starts that process."""
_FOR_NODE = 20
"""The descriptors of the node itself, including the three of its event loop."""
_SPARE = 256


def raise_limit(n_processes: int) -> None:
    """Raise the soft limit for worker processes that are about to start, as far as the hard limit allows."""
    make_room(_WHILE_SPAWNED * n_processes)


def make_room(n_files: int) -> int | None:
    """Raise the soft limit for further files and some spare ones, as far as the hard limit allows.

    Returns:
        The limit, if it is still too low for the further files; otherwise None.
    """
    if sys.platform != "win32":  # pragma: no branch: for mypy
        import resource  # noqa: PLC0415 - not on Windows

        soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        needed = _count_open() + n_files
        wanted = needed + _SPARE
        if 0 <= soft < wanted:  # on Linux, -1 means unlimited
            with suppress(ValueError, OSError):
                resource.setrlimit(resource.RLIMIT_NOFILE, (wanted if hard < 0 else min(wanted, hard), hard))
        limit = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
        if 0 <= limit < needed:
            return limit
    return None


def check_limit(n_processes: int, further: int = 0) -> None:
    """Raise ConfigError if the limit is too low for worker processes that are about to start one after another.

    Args:
        n_processes: the number of worker processes.
        further: the number of additional descriptors that all of them need together.
    """
    if sys.platform != "win32":  # pragma: no branch: for mypy
        limit = os.sysconf("SC_OPEN_MAX")
        needed = _count_open() + _WHILE_RUNNING * n_processes + further + _FOR_NODE
        if 0 <= limit < needed:
            raise ConfigError(f"{n_processes} workers need {needed} open files, but {limit} are allowed: {ADVICE}")


def _count_open() -> int:
    try:
        return len(os.listdir("/dev/fd"))  # noqa: PTH208 - only counted
    except OSError:
        return 0
