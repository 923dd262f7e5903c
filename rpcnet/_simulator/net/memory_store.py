"""The stores of a simulation, which have the values of ``@rpcnet.stored``.

Each store is a SQLite database in memory, so the real statements run, but in no thread. Nodes use their real
connections too, with the real timeout. This file only simulates the way between a host and the store::

    host --- latency ---> waits while "hung" ---> fails if "down" ---> the statement runs
    host <-- latency ---- a commit fails if "lossy" <------------------'

The rules of this file:

* A store belongs to no host, and survives all crashes.
* A request that has been sent travels in a task that belongs to no host either. So a commit arrives even if its node
  has given up, is paused, or has crashed.
* Requests that have hung arrive in any order, and may be overtaken by later requests, as on separate TCP connections
  that wait for their next retransmission.
* Random numbers are only drawn for requests, so a simulation without stored values is not affected.
"""

from __future__ import annotations

import weakref
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from random import Random
from typing import TYPE_CHECKING, Any, Literal, TypeAlias, get_args

import outcome
import trio

from rpcnet._store.database import Database
from rpcnet._store.rows import AlarmQueue, Row, StoreError, Write
from rpcnet._util.hidden import Hidden
from rpcnet.errors import ConfigError

from .latency import AnyLatency, Latency

if TYPE_CHECKING:
    from rpcnet._store.connections import Connection

StoreState: TypeAlias = Literal["up", "lossy", "hung", "down"]
"""How the stores appear to one host."""
STORE_STATES: tuple[StoreState, ...] = get_args(StoreState)
"""All states, the mildest first."""
_SHOWN = "of the simulation"
_LONGEST_RETRANSMISSION = 1.0
"""A request that has hung arrives at most this many seconds after the end of the outage."""


class SimulatedStores:
    """The stores of a simulation: one for each value of ``store=``, and one for the nodes without that setting.

    Args:
        rng: the generator of the simulation.
    """

    def __init__(self, rng: Random) -> None:
        self.rng = rng
        self.latency: AnyLatency = Latency(0.001, 0.7, "lognormal")
        """The time that a request takes to the store, and the time that its answer takes."""
        self._databases: dict[str | None, Database] = {}

    def database(self, setting: Hidden[str] | None) -> Database:
        """Return the store that a setting names."""
        from rpcnet._store.sqlite import SQLite  # noqa: PLC0415 - most simulations have no stored values

        name = None if setting is None else setting.reveal()
        if name not in self._databases:
            self._databases[name] = SQLite(None, may_create=True)
            weakref.finalize(self, self._databases[name].close)
        return self._databases[name]


class StoreAccess:
    """The way from one host to the stores. It outlives the processes of its host."""

    def __init__(self, stores: SimulatedStores, state: StoreState = "up") -> None:
        self.shared = stores
        self.state = state
        self._hanging = trio.lowlevel.ParkingLot()

    def set_state(self, state: StoreState) -> None:
        """Begin or end an outage."""
        self.state = state
        self._hanging.unpark_all()

    def connect(self, setting: Hidden[str] | None) -> Connection:
        """Return a connection to the store that a setting names."""
        from rpcnet._store.connections import RealConnection  # noqa: PLC0415 - as above

        return RealConnection(_SHOWN, partial(_RemoteDatabase, self, self.shared.database(setting)))

    async def send[T](self, request: Callable[[], Awaitable[T]], *, is_commit: bool = False) -> T:
        """Let the store run a request, and return its answer. A checkpoint. Cancelling does not recall the request."""
        answered = trio.Event()
        answers: list[outcome.Outcome[T]] = []

        async def travel() -> None:
            try:
                answers.append(outcome.Value(await self._round_trip(request, is_commit=is_commit)))
            except Exception as error:  # noqa: BLE001 - raised in the task that has sent the request
                answers.append(outcome.Error(error))
            answered.set()

        trio.lowlevel.spawn_system_task(travel, name="request to the simulated store")
        await answered.wait()
        return answers.pop().unwrap()

    async def _round_trip[T](self, request: Callable[[], Awaitable[T]], *, is_commit: bool) -> T:
        rng = self.shared.rng
        await trio.sleep(self.shared.latency.draw(rng))
        while self.state == "hung":
            began_at = trio.current_time()
            await self._hanging.park()
            hung_for = trio.current_time() - began_at
            await trio.sleep(rng.uniform(0.0, min(hung_for, _LONGEST_RETRANSMISSION)))
        if self.state == "down":
            raise StoreError("connection refused")
        loses_answer = is_commit and self.state == "lossy"
        result = await request()
        await trio.sleep(self.shared.latency.draw(rng))
        if loses_answer:
            raise StoreError("the connection was lost")
        return result


class _RemoteDatabase(Database):
    """The connection of a host to a store. Each statement is one request."""

    def __init__(self, access: StoreAccess, database: Database) -> None:
        self._access = access
        self._database = database

    async def execute(self, statement: str, *parameters: object) -> list[Any]:
        return await self._access.send(partial(self._database.execute, statement, *parameters))

    async def create_tables(self) -> bool:
        return await self._access.send(self._database.create_tables)

    async def read(self, keys: Sequence[tuple[str, bytes]]) -> list[Row]:
        return await self._access.send(partial(self._database.read, keys))

    async def versions(self, keys: Sequence[tuple[str, bytes]]) -> list[int]:
        return await self._access.send(partial(self._database.versions, keys))

    async def claim(self, name: str, queue: AlarmQueue, now: int, limit: int) -> list[tuple[bytes, int]]:
        return await self._access.send(partial(self._database.claim, name, queue, now, limit))

    async def commit(self, units: Sequence[Sequence[Write]]) -> set[int]:
        return await self._access.send(partial(self._database.commit, units), is_commit=True)

    def is_broken(self) -> bool:
        return False

    def close(self) -> None:
        """Do nothing, because the store outlives its connections."""


def is_failure_of_store(error: BaseException) -> bool:
    """Return whether an error says that a node has not started because a request to a simulated store has failed."""
    return isinstance(error, ConfigError) and str(error).startswith(f"the store {_SHOWN} cannot be used")
