"""A count of which each thread has its own."""

from __future__ import annotations

import threading


class Tally(threading.local):
    """A count that starts at 0 in each thread."""

    count = 0
