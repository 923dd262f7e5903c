"""The ledger: one file in which every process notes what it does. It shares no code with rpcnet.

A line is appended with one system call before the work goes on. So the file has the true order of events, and survives
``kill -9``. The test also gives its orders through the ledger.
"""

import functools
import itertools
import json
import logging
import os
import threading
import time
from collections import defaultdict
from types import SimpleNamespace

VARIABLE = "COMBINATIONS_LEDGER"
POLL_INTERVAL = 0.005
MAX_POLL_INTERVAL = 0.05


def pause(since, interval=POLL_INTERVAL):
    """Sleep between two polls, the longer the more time has passed: polling takes CPU time from what it waits for."""
    time.sleep(max(interval, min((time.monotonic() - since) / 8, MAX_POLL_INTERVAL)))


class Ledger:
    def __init__(self, path):
        self.path = path
        self._file = os.open(path, os.O_RDWR | os.O_APPEND | os.O_CREAT, 0o600)
        self._lock = threading.RLock()
        self._read_bytes = 0
        self._index = defaultdict(dict)

    def close(self):
        os.close(self._file)

    def note(self, event, group=None, **fields):
        """Append an entry. `group` is the number of the plan that it belongs to."""
        os.write(
            self._file, json.dumps({"event": event, "group": group, "pid": os.getpid(), **fields}).encode() + b"\n"
        )

    def find(self, event, group=None, **fields):
        """Return the entries that have these fields, in order. The attribute `at` is the position of each."""
        with self._lock:
            self._read()
            entries = list(self._index[event, group].values())
        return [each for each in entries if fields.items() <= vars(each).items()]

    def follow(self, event, **fields):
        """Yield the entries that have these fields, and wait for more, forever."""
        seen, since = 0, time.monotonic()
        while True:
            with self._lock:
                self._read()
                entries = self._index[event, None]
                new = list(itertools.islice(reversed(entries.values()), len(entries) - seen))
            seen += len(new)
            yield from (each for each in reversed(new) if fields.items() <= vars(each).items())
            if new:
                since = time.monotonic()
            pause(since)

    def _read(self):
        """Read the new lines. If Ctrl-C interrupts this, reading a line again does no harm."""
        size = os.fstat(self._file).st_size - self._read_bytes
        if not size:
            return
        for line in os.pread(self._file, size, self._read_bytes).split(b"\n")[:-1]:
            entry = SimpleNamespace(at=self._read_bytes, **json.loads(line))
            self._index[entry.event, None][entry.at] = self._index[entry.event, entry.group][entry.at] = entry
            self._read_bytes += len(line) + 1


@functools.cache
def shared():
    """Return the ledger of a process that the test has started."""
    return Ledger(os.environ[VARIABLE])


class LogToLedger(logging.Handler):
    def emit(self, record):
        shared().note("log", logger=record.name, level=record.levelname, text=self.format(record))
