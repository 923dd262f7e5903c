"""The file in which the processes of one case of ``lost_peers.py`` record what happens to their calls."""

from __future__ import annotations

import contextlib
import json
import os
import time
from collections.abc import Iterator
from pathlib import Path

SHAPES = ("unary", "download", "upload", "both")
"""The methods: unary, server streaming, client streaming and bidirectional."""
INTERVAL = 0.5
"""Seconds between two values of a stream."""
VARIABLE = "LOST_PEERS_JOURNAL"


def record(side: str, shape: str, event: str) -> None:
    """Append an event. All processes of a machine share the monotonic clock."""
    entry = {"side": side, "shape": shape, "event": event, "at": time.monotonic(), "pid": os.getpid()}
    with Path(os.environ[VARIABLE]).open("a", encoding="ascii") as journal:
        journal.write(json.dumps(entry) + "\n")


@contextlib.contextmanager
def recorded(side: str, shape: str) -> Iterator[None]:
    """Record the start and the end of a call."""
    record(side, shape, "started")
    try:
        yield
    finally:
        record(side, shape, "ended")
