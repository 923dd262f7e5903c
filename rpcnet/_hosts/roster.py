"""The *roster* publishes the state of each host from the client's thread to other threads, such as an executor's."""

from __future__ import annotations

import enum
from collections.abc import Callable, Mapping
from typing import NamedTuple

NAME_TAG = "rpcnet.host"
"""A client with a roster sees this tag on each node, so that a selector can name the hosts to avoid."""


class HostState(enum.StrEnum):
    """The life of a host.

    ::

        STARTING --> RUNNING <--> RESTARTING
            |           ^             |
            v           |             v
        LEFT_OUT        +---------- LOST
    """

    STARTING = "starting"
    RUNNING = "running"
    RESTARTING = "restarting"
    LOST = "lost"
    """It is still being started again, but has been away for so long that no job waits for it."""
    LEFT_OUT = "left out"

    @property
    def is_expected(self) -> bool:
        """Whether jobs may wait for it."""
        return self not in (HostState.LOST, HostState.LEFT_OUT)


class Entry(NamedTuple):
    """One host."""

    state: HostState
    boot_id: int | None
    """The boot id of its latest node; None if it has never started."""


class Roster:
    """Any thread may read ``hosts``, which is replaced rather than changed. It is empty for local workers."""

    def __init__(self) -> None:
        self.hosts: Mapping[str, Entry] = {}
        self.on_change: Callable[[], object] = bool

    def update(self, name: str, entry: Entry) -> None:
        if self.hosts.get(name) != entry:
            self.hosts = {**self.hosts, name: entry}
            self.on_change()
