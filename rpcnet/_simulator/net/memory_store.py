"""The stores of a simulation. Each is a SQLite database in memory, so the real statements run, but in no thread.

A store belongs to no host, and survives all crashes.
"""

from __future__ import annotations

import weakref
from collections.abc import Awaitable, Callable
from random import Random
from typing import TYPE_CHECKING

import trio

from rpcnet._util.hidden import Hidden

from .latency import AnyLatency, Latency

if TYPE_CHECKING:
    from rpcnet._store.database import Database


class SimulatedStores:
    """One store for each value of ``store=``, and one for the nodes without that setting.

    Args:
        rng: the generator of the simulation. It is only used by nodes with stored values.
    """

    def __init__(self, rng: Random) -> None:
        self.rng = rng
        self.latency: AnyLatency = Latency(0.001, 0.7, "lognormal")
        """The time that a request takes to the store, and the time that its answer takes."""
        self._databases: dict[str | None, Database] = {}

    def connect(self, setting: Hidden[str] | None) -> SimulatedConnection:
        """Return a connection to the store that a setting names."""
        from rpcnet._store.sqlite import SQLite  # noqa: PLC0415 - most simulations have no stored values

        name = None if setting is None else setting.reveal()
        if name not in self._databases:
            self._databases[name] = SQLite(None, may_create=True)
            weakref.finalize(self, self._databases[name].close)
        return SimulatedConnection(self, self._databases[name])


class SimulatedConnection:
    """A connection to a simulated store; see ``Connection``."""

    shown = "of the simulation"

    def __init__(self, stores: SimulatedStores, database: Database) -> None:
        self._stores = stores
        self._database = database

    async def run[T](self, request: Callable[[Database], Awaitable[T]], time_limit: float = 10.0) -> T:
        """Call a function with the database, between two delays, and return its result. A checkpoint."""
        stores = self._stores
        await trio.sleep(stores.latency.draw(stores.rng))
        result = await request(self._database)
        await trio.sleep(stores.latency.draw(stores.rng))
        return result

    def close(self) -> None:
        """Do nothing, because the store outlives its connections."""
