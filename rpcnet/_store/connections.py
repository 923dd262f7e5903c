"""Connects to the store of a node, and sends requests to it: one at a time, and with a timeout.

The rules of this file:

* A request is never sent again, because the store may have applied a request whose answer is lost.
* After a failure, a timeout or a cancellation, the next request opens a new connection.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Protocol

import trio

from rpcnet._net.environment import current_environment, environment_of_run
from rpcnet._util.hidden import Hidden
from rpcnet.errors import ConfigError

from .database import Database
from .location import BOTH_FORMS, location_of
from .rows import StoreError
from .sqlite import SQLite

log = logging.getLogger("rpcnet.node")
STORE_TIMEOUT = 10.0
"""Seconds for which a request waits for the store."""


class Connection(Protocol):
    """A connection to a store, which is opened when it is needed."""

    shown: str
    """How messages name the store."""

    async def run[T](self, request: Callable[[Database], Awaitable[T]], time_limit: float = STORE_TIMEOUT) -> T:
        """Call a function with the database, after the earlier requests, and return its result. A checkpoint.

        Raises:
            StoreError: the store has failed, or has not answered in time.
        """

    def close(self) -> None:
        """Close the connection."""


class RealConnection:
    """A connection to a real database.

    Args:
        shown: how messages name the store.
        new_database: returns a new connection.
    """

    def __init__(self, shown: str, new_database: Callable[[], Database]) -> None:
        self.shown = shown
        self._new_database = new_database
        self._database = new_database()
        self._one_at_a_time = trio.Lock()

    async def run[T](self, request: Callable[[Database], Awaitable[T]], time_limit: float = STORE_TIMEOUT) -> T:
        """Call a function with the database, and return its result; see :class:`Connection`."""
        with trio.move_on_after(time_limit):
            try:
                self._one_at_a_time.acquire_nowait()  # This saves an iteration of the scheduler.
            except trio.WouldBlock:
                await self._one_at_a_time.acquire()
            try:
                if self._database.is_broken():
                    self.close()
                return await request(self._database)
            except BaseException:
                self.close()
                raise
            finally:
                self._one_at_a_time.release()
        raise StoreError(f"no answer within {time_limit:g} s")

    def close(self) -> None:
        """Close the connection. A later request would open it again."""
        self._database.close()
        self._database = self._new_database()


class Store:
    """Creates the connections to the store of a node.

    Args:
        setting: the value of ``store=``; None if the node has none.
        directory: the working directory of the node.
        user: names a stored value, for the error if there is no store.

    Raises:
        ConfigError: the setting is missing or invalid, or psycopg is not installed.
    """

    def __init__(self, setting: Hidden[str] | None, directory: str, user: str) -> None:
        self._connect: Callable[..., Connection]
        self._path: str | None = None
        # A simulation has stores of its own, one for each setting.
        simulated = getattr(current_environment(), "stores", None)
        if simulated is None:  # The application may have installed an environment of its own in a simulation.
            simulated = getattr(environment_of_run(), "stores", None)
        if simulated is not None:
            self._connect = lambda may_create: simulated.connect(setting)  # noqa: ARG005 - it always exists
            return
        if setting is None:
            raise ConfigError(
                f"{user} needs a store: pass store= to the node, use the option --store, or set RPCNET_STORE. "
                f"Its value is {BOTH_FORMS}"
            )
        location = location_of(setting.reveal(), directory)
        if location.url is None:
            self._path = location.path
            self._connect = partial(_connect_to_file, location.path)
        else:
            self._connect = partial(_connect_to_server, location.url)

    def connect(self) -> Connection:
        """Return a new connection, which is opened at its first request."""
        return self._connect(may_create=False)

    async def prepare(self) -> None:
        """Create the store unless it exists, and check its format. A checkpoint.

        Raises:
            ConfigError: the store cannot be used.
        """
        # A mistyped path must not go unnoticed. With a mistyped URL, the start fails.
        is_missing = self._path is not None and not os.path.exists(self._path)  # noqa: ASYNC240, PTH110 - never raises
        connection = self._connect(may_create=True)
        try:
            if await connection.run(lambda database: database.prepare()):
                log.log(
                    logging.WARNING if is_missing else logging.INFO, "created a new, empty store: %s", connection.shown
                )
        except StoreError as error:
            raise unusable(connection, error) from None
        finally:
            connection.close()


def unusable(connection: Connection, error: StoreError) -> ConfigError:
    """Return the error of a start that has failed because of its store."""
    return ConfigError(f"the store {connection.shown} cannot be used: {error}")


def _connect_to_file(path: str, *, may_create: bool) -> Connection:
    return RealConnection(path, partial(SQLite, path, may_create=may_create))


def _connect_to_server(url: Hidden[str], *, may_create: bool) -> Connection:  # noqa: ARG001 - the database must exist
    try:
        from .postgresql import PostgreSQL, name_in_messages  # noqa: PLC0415 - psycopg is optional
    except ImportError as error:
        raise ConfigError(f"a store in PostgreSQL needs the extra [postgresql]: {error}") from None
    return RealConnection(name_in_messages(url), partial(PostgreSQL, url))
