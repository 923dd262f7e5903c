"""What the protocols share: three hosts, each with a node and a disk, and the model of a register."""

from __future__ import annotations

import random

import trio

import rpcnet
from rpcnet.testing import on_disk_loss

HOSTS = ("a", "b", "c")
MAJORITY = 2


def open_replica(name: str, *services: object) -> rpcnet.Node:
    """Return a node that also starts while it reaches no other node."""
    seeds = [f"{host}:7946" for host in HOSTS]
    return rpcnet.Node(name, seeds=seeds, services=services, config=rpcnet.NodeConfig(join="background"))


class FakeLog:
    """An append-only file. A crash of its host loses a random part of the records that were not synced."""

    def __init__(self) -> None:
        self._records: list = []
        self._n_synced = 0

    def open(self) -> list:
        """Return the records. After a kill, some of them may not be synced yet."""
        on_disk_loss(self._lose)
        return list(self._records)

    def append(self, record: object) -> None:
        self._records.append(record)

    async def sync(self) -> None:
        n_written = len(self._records)
        if n_written > self._n_synced:
            await trio.sleep(random.uniform(0.002, 0.02))
            self._n_synced = max(self._n_synced, n_written)

    def _lose(self, loss: str) -> None:
        self._n_synced = 0 if loss == "everything" else random.randint(self._n_synced, len(self._records))
        del self._records[self._n_synced :]


def register_model(state: str | None, name: str, value: str | None = None) -> tuple[str | None, str | None]:
    """Return the next state of a sequential register, and the result of the operation."""
    if name == "write":
        return value, None
    return state, state
