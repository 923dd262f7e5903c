"""The *roster* publishes the state of each host from the client's thread to other threads, such as an executor's.

A *host* is a machine on which the user's script starts a node with worker processes, usually through ssh.
"""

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
    """Its first start has failed, so it is not tried again."""

    @property
    def is_expected(self) -> bool:
        """Whether jobs may wait for it."""
        return self not in (HostState.LOST, HostState.LEFT_OUT)


class Entry(NamedTuple):
    """One host."""

    state: HostState
    boot_id: int | None
    """The boot id of its latest node, which differs after each restart; None if it has never started."""


class Roster:
    """The states of all hosts. Any thread may read ``hosts``, because it is replaced rather than changed."""

    def __init__(self) -> None:
        self.hosts: Mapping[str, Entry] = {}
        """By name; empty if the executor only has local workers."""
        self.on_change: Callable[[], object] = bool
        """Is called in the client's thread after each change. By default it does nothing."""

    def update(self, name: str, entry: Entry) -> None:
        if self.hosts.get(name) != entry:
            self.hosts = {**self.hosts, name: entry}
            self.on_change()
