"""Notice that the terminal of this process has closed, as when an SSH connection drops."""

from __future__ import annotations

import errno
import os
import stat


def detach_closed_terminal() -> bool:
    """Redirect stdout and stderr to the null device if their terminal has closed, because each ``print`` would fail.

    Returns:
        Whether any of them was redirected.
    """
    closed = [descriptor for descriptor in (1, 2) if _is_closed_terminal(descriptor)]
    for descriptor in closed:
        with open(os.devnull, "wb") as nowhere:  # noqa: PTH123 - this is imported before anything heavy
            os.dup2(nowhere.fileno(), descriptor)
    return bool(closed)


def _is_closed_terminal(descriptor: int) -> bool:
    try:
        # A closed terminal is a character device that is no tty any more, and that fails even an empty write with EIO.
        if stat.S_ISCHR(os.fstat(descriptor).st_mode) and not os.isatty(descriptor):
            os.write(descriptor, b"")
    except OSError as error:
        return error.errno == errno.EIO
    return False
