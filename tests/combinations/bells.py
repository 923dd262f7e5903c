"""Alarms and watchers in handlers: a handler sets the alarm of a new key, and watches for its commit."""

import contextlib
import dataclasses
import itertools
import os
from datetime import UTC, datetime

import rpcnet

from .ledger import shared
from .memory import watch
from .runtimes import Thread

PREFIX = "bells."
"""The beginning of the stored names."""
_numbers = itertools.count()


@dataclasses.dataclass
class Bell:
    due_at: datetime | None = None
    """The alarm leaves this time alone, so only the row prevents a second run."""
    rings: int = 0


def bell_members(name, runtime):
    """Return the stored method and the alarm for a service."""

    @rpcnet.stored(PREFIX + name)
    def bell(self, key: str) -> Bell:
        return Bell()

    def in_thread(self, key, value):
        _ring(value)

    async def in_task(self, key, value):
        _ring(value)

    ring = in_thread if runtime is Thread else in_task
    return {"bell": bell, "ring": rpcnet.alarm(bell, at=lambda value: value.due_at)(ring)}


def _ring(value):
    if datetime.now(UTC) < value.due_at:
        shared().note("violation", text="an alarm has run before its time")
    watch(value).rings += 1


def _new_key():
    return f"bell-{os.getpid()}-{next(_numbers)}"


@contextlib.contextmanager
def heard_in_thread(service):
    """Enter when a watcher has seen the commit of a new alarm. The watcher stays open until the end."""
    key = _new_key()
    with service.bell(key) as value:
        value.due_at = datetime.now(UTC)
    for value in service.bell(key).watch():
        if watch(value).rings:
            shared().note("heard", key=key)
            yield
            return
    shared().note("violation", text="a watcher has ended, although its row exists")


@contextlib.asynccontextmanager
async def heard_in_task(service):
    """Be like :func:`heard_in_thread`."""
    key = _new_key()
    async with service.bell(key) as value:
        value.due_at = datetime.now(UTC)
    async for value in service.bell(key).watch():
        if watch(value).rings:
            shared().note("heard", key=key)
            yield
            return
    shared().note("violation", text="a watcher has ended, although its row exists")
