"""The parts of the blocking client that differ in a simulation.

A simulation has virtual time and must be reproducible. So a thread never runs at the same time as the event loop: it
has a *turn*, which ends when it waits. Outside a simulation, a blocking client starts a thread for its async client.
Here, the async client runs in the simulation's own loop instead.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from queue import SimpleQueue
from typing import Any

import trio

from rpcnet._clients.timeouts import CallTimeout
from rpcnet._net.environment import clean_context
from rpcnet._util.concurrency.threads import current_turn
from rpcnet._util.observers import background_nursery
from rpcnet.errors import JoinError, Unavailable


class TurnMailbox(SimpleQueue[Any]):
    """The queue on which a simulated thread sleeps. Waiting ends the thread's turn, and takes virtual time."""

    def __init__(self) -> None:
        self._readers = trio.lowlevel.ParkingLot()

    def put(self, item: Any, block: bool = True, timeout: float | None = None) -> None:  # noqa: FBT001, FBT002
        super().put(item)
        self._readers.unpark_all()

    def get(self, block: bool = True, timeout: float | None = None) -> Any:  # noqa: FBT001, FBT002
        """Return the next item, or raise ``Empty``. Unlike ``SimpleQueue.get``, this only waits with a timeout."""
        if self.empty() and timeout and (turn := current_turn()) is not None:
            turn.run(self._wait, timeout)  # The event loop runs `_wait`, and this thread sleeps meanwhile.
        return self.get_nowait()

    async def _wait(self, seconds: float) -> None:
        with trio.move_on_after(seconds):
            await self._readers.park()


class SimulatedClients:
    """The async clients behind one blocking client: one in each simulated process that uses it.

    ``opener`` returns the async context manager that opens such a client.
    """

    def __init__(self, opener: Callable[[], AbstractAsyncContextManager[Any]]) -> None:
        self._opener = opener
        self._clients: dict[trio.Nursery, Any] = {}
        """By the background nursery of a simulated process, which stands for that process."""
        self._scopes: dict[trio.CancelScope, None] = {}
        """Cancelling these closes the clients."""

    async def opened(self, until: float) -> Any:
        """Return the client of the current process. Connect if necessary, up to the deadline ``until``."""
        nursery = background_nursery()
        with trio.move_on_at(until):
            try:
                return self._clients.get(nursery) or await nursery.start(self._stay, nursery)
            except JoinError as error:
                raise Unavailable(str(error), never_ran=True) from error
        raise CallTimeout("the deadline passed before the client had connected", never_ran=True)

    async def _stay(self, nursery: trio.Nursery, *, task_status: trio.TaskStatus[Any]) -> None:
        """Be the task that keeps the client of one process open."""
        trio.lowlevel.current_task().context = clean_context()  # the client outlives the call that opens it
        await trio.lowlevel.checkpoint()  # the new context only applies from the next step
        with trio.CancelScope() as scope:
            self._scopes[scope] = None
            try:
                async with self._opener() as client:
                    # If two threads of the process have connected concurrently, both use the client that was first.
                    task_status.started(self._clients.setdefault(nursery, client))
                    await trio.sleep_forever()
            finally:
                del self._scopes[scope]
                self._clients.pop(nursery, None)

    def close(self) -> None:
        """Close the clients of all simulated processes."""
        for scope in self._scopes:
            scope.cancel()
