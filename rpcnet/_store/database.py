"""One open connection to a store, with the statements that are the same in SQLite and PostgreSQL."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import Any, ClassVar

from .rows import AlarmQueue, Row, SchemaRecord, StoreError, Write

FORMAT = 1
"""The version of the tables."""
LOCK_TIMEOUT = 5
"""Seconds for which a statement waits for the lock of another process."""
_TOKEN_LIFETIME = 86400
"""Seconds after which a token is removed whose node has crashed before it could do so itself."""
_FIRST_ALARM = "(SELECT {0} FROM rpcnet_values WHERE name = ? AND {1} ORDER BY {0} LIMIT 1)"
_DUE_KEYS = "SELECT key FROM rpcnet_values WHERE name = ? AND {1} AND {0} <= ? ORDER BY {0} LIMIT ?"
# The backoff is one second, and doubles with each attempt up to 256 seconds. A claim leaves the version as it is.
_CLAIM = """UPDATE rpcnet_values SET
        alarm_retry = ? + 1000000 * (1 << CASE WHEN alarm_attempts < 8 THEN alarm_attempts ELSE 8 END),
        alarm_attempts = alarm_attempts + 1
    WHERE name = ? AND {} RETURNING key, alarm_at"""


class Database(ABC):
    """A connection, for one request at a time. A request raises ``StoreError`` if the database fails.

    After a failure or a cancellation, the connection can only be closed.
    """

    among_claimed: ClassVar[str]
    """The condition that a key is a result of the query in ``{}``. It must not wait for the lock of a row."""

    @abstractmethod
    async def execute(self, statement: str, *parameters: object) -> list[Any]:
        """Run one statement, with ``?`` for each parameter, as a transaction of its own. Return its rows."""

    @abstractmethod
    async def create_tables(self) -> bool:
        """Create the tables unless they exist, and return whether they are new. Many nodes may do this concurrently."""

    @abstractmethod
    async def read(self, keys: Sequence[tuple[str, bytes]]) -> list[Row]:
        """Return the row for each pair of a name and a key."""

    @abstractmethod
    async def versions(self, keys: Sequence[tuple[str, bytes]]) -> list[int]:
        """Return the version for each pair of a name and a key."""

    @abstractmethod
    async def commit(self, units: Sequence[Sequence[Write]]) -> set[int]:
        """Apply writes in one durable transaction, and return the indexes of the units that were refused.

        A *unit* is applied as a whole if each of its rows has the expected version, and otherwise not at all. No two
        writes have the same key.
        """

    @abstractmethod
    def is_broken(self) -> bool:
        """Return whether the connection has ended while it was idle, as far as that can be told without a request."""

    @abstractmethod
    def close(self) -> None:
        """Close the connection, without waiting for a request that was cancelled."""

    async def prepare(self) -> bool:
        """Make the store ready for use, and return whether it is new."""
        is_new = await self.create_tables()
        [(version,)] = await self.execute("SELECT max(version) FROM rpcnet_format")
        if version != FORMAT:
            raise StoreError(f"its tables have the format {version}, and this release of rpcnet only reads {FORMAT}")
        return is_new

    async def keys(self, name: str, after: bytes | None, limit: int) -> list[bytes]:
        """Return a page of the keys of a name, in the order of their bytes. ``after`` is None for the first page."""
        # In that order, the next possible key has one more byte, which is 0.
        least = b"" if after is None else after + b"\0"
        statement = "SELECT key FROM rpcnet_values WHERE name = ? AND key >= ? ORDER BY key LIMIT ?"
        return [key for (key,) in await self.execute(statement, name, least, limit)]

    # --- alarms

    async def first_alarms(self, names: Sequence[str]) -> dict[tuple[str, AlarmQueue], int]:
        """Return the earliest time in each queue of some names, with one query. Empty queues are left out."""
        queues = [(name, queue) for name in names for queue in AlarmQueue]
        searches = [_FIRST_ALARM.format(*queue.value) for _, queue in queues]
        [times] = await self.execute(f"SELECT {', '.join(searches)}", *[name for name, _ in queues])
        return {queue: time for queue, time in zip(queues, times, strict=True) if time is not None}

    async def claim(self, name: str, queue: AlarmQueue, now: int, limit: int) -> list[tuple[bytes, int]]:
        """Give the first due rows of a queue a time for their next attempt. Return each key, and its alarm's time."""
        statement = _CLAIM.format(self.among_claimed.format(_DUE_KEYS.format(*queue.value)))
        return await self.execute(statement, now, name, name, now, limit)

    # --- schemas

    async def schemas(self, name: str) -> list[SchemaRecord]:
        """Return the schemas of a name, the oldest first."""
        statement = "SELECT number, description, migration FROM rpcnet_schemas WHERE name = ? ORDER BY number"
        return [SchemaRecord(*fields) for fields in await self.execute(statement, name)]

    async def add_schema(self, name: str, record: SchemaRecord) -> None:
        """Add a schema, unless another node has taken its number."""
        statement = "INSERT INTO rpcnet_schemas VALUES (?, ?, ?, ?) ON CONFLICT DO NOTHING"
        await self.execute(statement, name, record.number, record.description, record.migration)

    async def has_rows(self, name: str, schema: int) -> bool:
        """Return whether a name has a row with a schema. This may read all rows of the name."""
        return bool(
            await self.execute("SELECT 1 FROM rpcnet_values WHERE name = ? AND schema = ? LIMIT 1", name, schema)
        )

    # --- tokens, with which nodes find out whether they have the same store

    async def add_token(self, token: int, now: float) -> None:
        """Write a token, given the Unix time."""
        await self.execute("DELETE FROM rpcnet_tokens WHERE written_at < ?", int(now) - _TOKEN_LIFETIME)
        await self.execute("INSERT INTO rpcnet_tokens VALUES (?, ?)", token, int(now))

    async def has_token(self, token: int) -> bool:
        """Return whether a token was written to this store."""
        return bool(await self.execute("SELECT 1 FROM rpcnet_tokens WHERE token = ?", token))

    async def remove_token(self, token: int) -> None:
        """Remove a token."""
        await self.execute("DELETE FROM rpcnet_tokens WHERE token = ?", token)
