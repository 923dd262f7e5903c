"""Reads single keys from a terminal, on POSIX systems and on Windows, so that ``q`` can end a live view.

The parameter ``terminal`` is a file descriptor.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager

import trio

if sys.platform == "win32":
    import msvcrt

    _POLL_INTERVAL = 0.1

    @contextmanager
    def unbuffered_keys(terminal: int) -> Iterator[None]:  # noqa: ARG001 - a process has only one console
        """Do nothing: a console delivers single keys anyway."""
        yield

    async def read_keys(terminal: int) -> bytes:  # noqa: ARG001
        """Wait for a key. A checkpoint."""
        await trio.lowlevel.checkpoint()
        # This polls, because the handle of the console also signals mouse and focus events.
        while not msvcrt.kbhit():  # noqa: ASYNC110 - see above
            await trio.sleep(_POLL_INTERVAL)
        return msvcrt.getch()

else:
    import termios
    import tty

    @contextmanager
    def unbuffered_keys(terminal: int) -> Iterator[None]:
        """Make a terminal deliver keys without Enter. Ctrl-C still sends a signal."""
        before = termios.tcgetattr(terminal)
        tty.setcbreak(terminal, termios.TCSADRAIN)
        try:
            yield
        finally:
            termios.tcsetattr(terminal, termios.TCSADRAIN, before)

    async def read_keys(terminal: int) -> bytes:
        """Wait for keys, and return them; empty if the terminal is closed. A checkpoint."""
        await trio.lowlevel.wait_readable(terminal)
        return os.read(terminal, 64)
