"""A small program that kills the worker processes of a node that has died, even of ``kill -9``.

The worker processes cannot notice that themselves while a handler holds the GIL. ``PR_SET_PDEATHSIG`` is no solution
either: it exists only on Linux, fires when the spawning thread ends, and misses the processes that a handler has
started.

The program's argument is the node's process id. Each line of its input is the id of a process group to kill when the
node dies, or the negated id of a group to forget. It runs without ``site``, so it imports only the standard library.
"""

import contextlib
import os
import select
import signal
import sys


def main(node: int) -> None:
    """Wait for the end of the node, and kill the process groups that it has left behind."""
    if sys.platform == "win32":
        raise NotImplementedError
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):  # systemd signals every process of a service
        signal.signal(number, signal.SIG_IGN)
    groups: set[int] = set()
    rest = b""  # the incomplete last line of the input
    while True:
        has_input, _, _ = select.select([0], [], [], 1.0)
        if not has_input:
            if os.getppid() == node:
                continue
            break  # The node has died, but a fork of the node keeps the pipe open.
        data = os.read(0, 4096)
        if not data:
            break  # The node has died, which has closed the pipe.
        *lines, rest = (rest + data).split(b"\n")
        for group in map(int, lines):
            if group > 0:
                groups.add(group)
            else:
                groups.discard(-group)
    for group in groups:
        with contextlib.suppress(OSError):
            os.killpg(group, signal.SIGKILL)


if __name__ == "__main__":
    main(int(sys.argv[1]))
