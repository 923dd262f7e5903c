"""Notice that the terminal of this process has closed, as when an SSH connection drops."""

from __future__ import annotations

import errno
import os
import stat


def detach_closed_terminal() -> bool:
    """Return whether output went to a closed terminal, and discard it from now on: each ``print`` would fail."""
    closed = [descriptor for descriptor in (1, 2) if _is_closed_terminal(descriptor)]
    for descriptor in closed:
        with open(os.devnull, "wb") as nowhere:  # noqa: PTH123 - this is imported before anything heavy
            os.dup2(nowhere.fileno(), descriptor)
    return bool(closed)


def _is_closed_terminal(descriptor: int) -> bool:
    try:
        if stat.S_ISCHR(os.fstat(descriptor).st_mode) and not os.isatty(descriptor):
            os.write(descriptor, b"")
    except OSError as error:
        return error.errno == errno.EIO
    return False
