"""A store in a SQLite file, which the processes of one machine can share.

The file has a write-ahead log, so that reads do not wait for commits. With ``synchronous=FULL``, a commit also survives
a loss of power.
"""

from __future__ import annotations

import os
import sqlite3
import threading
import time
from collections.abc import Callable, Generator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any

import outcome
import trio

from rpcnet._util.concurrency.threads import current_run_soon

from .database import FORMAT, LOCK_TIMEOUT, Database
from .rows import ABSENT, NO_VERSION, Row, StoreError, Write

_RETRY_INTERVAL = 0.01
_TABLES = (
    "CREATE TABLE rpcnet_format (version INTEGER NOT NULL) STRICT",
    f"INSERT INTO rpcnet_format VALUES ({FORMAT})",  # noqa: S608 - a constant
    """CREATE TABLE rpcnet_schemas (
        name TEXT NOT NULL, number INTEGER NOT NULL, description TEXT NOT NULL, migration TEXT NOT NULL,
        PRIMARY KEY (name, number)
    ) STRICT""",
    # The value comes last, so that the other columns of a large row can be read without it.
    """CREATE TABLE rpcnet_values (
        name TEXT NOT NULL, key BLOB NOT NULL, version INTEGER NOT NULL, schema INTEGER NOT NULL,
        alarm_at INTEGER, alarm_fired INTEGER, alarm_retry INTEGER, alarm_attempts INTEGER NOT NULL,
        value BLOB NOT NULL, PRIMARY KEY (name, key)
    ) STRICT""",
    "CREATE INDEX rpcnet_alarms ON rpcnet_values (name, alarm_at) WHERE alarm_retry IS NULL AND alarm_at IS NOT NULL",
    "CREATE INDEX rpcnet_retries ON rpcnet_values (name, alarm_retry) WHERE alarm_retry IS NOT NULL",
    "CREATE TABLE rpcnet_tokens (token INTEGER PRIMARY KEY, written_at INTEGER NOT NULL) STRICT",
)
_READ = "SELECT version, schema, value, alarm_at, alarm_fired FROM rpcnet_values WHERE name = ? AND key = ?"
_VERSION = "SELECT version FROM rpcnet_values WHERE name = ? AND key = ?"
_DELETE = "DELETE FROM rpcnet_values WHERE name = ? AND key = ? AND version = ?"
_INSERT = "INSERT INTO rpcnet_values VALUES (?1, ?2, ?3, ?4, ?5, ?6, NULL, 0, ?7) ON CONFLICT DO NOTHING"
_UPDATE = """UPDATE rpcnet_values SET version = ?3, schema = ?4, alarm_fired = ?6, value = ?7{}
    WHERE name = ?1 AND key = ?2 AND version = ?8{}"""
# An alarm whose time stays the same keeps its backoff. SQLite rewrites an index if a statement sets its columns.
_UPDATE_WITH_SAME_ALARM = _UPDATE.format("", " AND (alarm_at = ?5 OR coalesce(alarm_at, alarm_retry, ?5) IS NULL)")
_UPDATE_WITH_NEW_ALARM = _UPDATE.format(", alarm_at = ?5, alarm_retry = NULL, alarm_attempts = 0", "")


class SQLite(Database):
    """A connection to a file, whose requests run in a thread.

    Args:
        path: the absolute path; None for a database in memory, which a simulation uses without a thread.
        may_create: whether a missing file is created. A node only does that at its start.
    """

    among_claimed = "key IN ({})"

    def __init__(self, path: str | None, *, may_create: bool) -> None:
        self._path = path
        self._may_create = may_create
        self._file: _File | None = None
        self._lock = threading.Lock()
        """Is held while a request runs."""
        self._is_closed = False

    async def execute(self, statement: str, *parameters: object) -> list[Any]:
        """Run one statement, and return its rows."""
        return await self._run(lambda file: file.connection.execute(statement, parameters).fetchall())

    async def create_tables(self) -> bool:
        """Create the tables unless they exist, and return whether they are new."""
        return await self._run(_File.create_tables)

    async def read(self, keys: Sequence[tuple[str, bytes]]) -> list[Row]:
        """Return the row for each pair of a name and a key."""
        return await self._run(lambda file: file.read(keys))

    async def versions(self, keys: Sequence[tuple[str, bytes]]) -> list[int]:
        """Return the version for each pair of a name and a key."""
        return await self._run(lambda file: [file.version(*key) for key in keys])

    async def commit(self, units: Sequence[Sequence[Write]]) -> set[int]:
        """Apply writes in one transaction, and return the indexes of the units that were refused."""
        return await self._run(lambda file: file.commit(units))

    async def _run[T](self, request: Callable[[_File], T]) -> T:
        if self._path is None:
            return self._run_here(request)
        # Unlike `trio.to_thread`, this does not wait for a limiter that the application may have filled.
        done = trio.Event()
        outcomes: list[outcome.Outcome[T]] = []
        run_soon = current_run_soon()

        def deliver(result: outcome.Outcome[T]) -> None:
            outcomes.append(result)
            with suppress(trio.RunFinishedError):
                run_soon(done.set)

        try:
            trio.lowlevel.start_thread_soon(partial(self._run_here, request), deliver)
        except RuntimeError as error:  # The operating system has refused another thread.
            raise StoreError(str(error)) from None
        await done.wait()
        return outcomes.pop().unwrap()

    def _run_here[T](self, request: Callable[[_File], T]) -> T:
        try:
            with self._lock:
                if self._is_closed:
                    raise StoreError("the connection is closed")
                if self._file is None:
                    self._file = _File(self._path, may_create=self._may_create)
                result = request(self._file)
                self._file.check_path()
                return result
        except (sqlite3.Error, OSError) as error:
            raise StoreError(str(error)) from None
        finally:
            if self._is_closed:
                self.close()

    def is_broken(self) -> bool:
        """Return False, because a file stays open."""
        return False

    def close(self) -> None:
        """Close the connection. If a request is still running, its thread does that afterwards."""
        self._is_closed = True
        if self._lock.acquire(blocking=False):
            try:
                if self._file is not None:
                    self._file.connection.close()
            finally:
                self._lock.release()


def _check_place(path: Path) -> None:
    """Raise ``StoreError`` with the reason why a file cannot be a store. SQLite would only fail to open it."""
    if path.is_dir():
        raise StoreError("it is a directory; name a file in it")
    if not path.parent.is_dir():
        raise StoreError("its directory does not exist")
    # SQLite opens such a file for reading, so the node would start, and then fail every commit.
    if path.exists() and not os.access(path, os.W_OK, effective_ids=os.access in os.supports_effective_ids):
        raise StoreError("the file is read-only")


class _File:
    """The blocking side of a connection. Its methods raise the errors of ``sqlite3``."""

    def __init__(self, path: str | None, *, may_create: bool) -> None:
        is_missing = path is not None and not Path(path).exists()
        if path is not None and may_create:
            _check_place(Path(path))
        uri = ":memory:" if path is None else f"{Path(path).as_uri()}?mode={'rwc' if may_create else 'rw'}"
        self.connection = sqlite3.connect(uri, timeout=LOCK_TIMEOUT, autocommit=True, check_same_thread=False, uri=True)
        try:
            self._path = path
            self._inode = None if path is None else Path(path).stat().st_ino
            if path is not None and is_missing:
                Path(path).chmod(0o600)  # SQLite gives its log the same permissions.
            self.connection.execute("PRAGMA synchronous = FULL")
            self.connection.execute("PRAGMA fullfsync = ON")  # On macOS, `fsync` alone does not reach the disk.
        except BaseException:
            self.connection.close()
            raise

    def check_path(self) -> None:
        """Raise if the file was removed or replaced. SQLite would go on with the old file, which nobody can open."""
        if self._path is not None and os.stat(self._path).st_ino != self._inode:  # noqa: PTH116 - faster
            raise StoreError("the file was replaced")

    @contextmanager
    def _transaction(self) -> Generator[None]:
        self.connection.execute("BEGIN IMMEDIATE")
        try:
            yield
            self.connection.execute("COMMIT")
        finally:
            if self.connection.in_transaction:
                self.connection.execute("ROLLBACK")

    def create_tables(self) -> bool:
        self._use_write_ahead_log()
        if self._has_tables():
            return False
        with self._transaction():
            if self._has_tables():  # Another process was quicker.
                return False
            for statement in _TABLES:
                self.connection.execute(statement)
        return True

    def _has_tables(self) -> bool:
        return bool(self.connection.execute("SELECT 1 FROM sqlite_schema WHERE name = 'rpcnet_format'").fetchall())

    def _use_write_ahead_log(self) -> None:
        # If several processes switch at the same moment, SQLite refuses some of them without waiting for the lock.
        for _ in range(int(LOCK_TIMEOUT / _RETRY_INTERVAL)):
            try:
                self.connection.execute("PRAGMA journal_mode = WAL").fetchall()
            except sqlite3.OperationalError as error:
                if error.sqlite_errorcode != sqlite3.SQLITE_BUSY:
                    raise
                time.sleep(_RETRY_INTERVAL)
            else:
                return
        raise StoreError("database is locked")

    def read(self, keys: Sequence[tuple[str, bytes]]) -> list[Row]:
        found = [self.connection.execute(_READ, key).fetchall() for key in keys]
        return [Row(*rows[0]) if rows else ABSENT for rows in found]

    def commit(self, units: Sequence[Sequence[Write]]) -> set[int]:
        writes = [write for unit in units for write in unit]
        # Confirmations of single keys need no lock, and a single statement is a transaction by itself.
        if len(writes) == 1 or (len(writes) == len(units) and all(write.row is None for write in writes)):
            return self._apply_all(units)
        with self._transaction():
            return self._apply_all(units)

    def _apply_all(self, units: Sequence[Sequence[Write]]) -> set[int]:
        refused = set()
        for index, unit in enumerate(units):
            # No other process can write during the transaction. So once all versions match, no write is refused.
            may_apply = len(unit) == 1 or all(map(self._has_version, unit))
            if not (may_apply and all(map(self._apply, unit))):
                refused.add(index)
        return refused

    def version(self, name: str, key: bytes) -> int:
        rows = self.connection.execute(_VERSION, (name, key)).fetchall()
        return rows[0][0] if rows else NO_VERSION

    def _has_version(self, write: Write) -> bool:
        return self.version(write.name, write.key) == write.expected

    def _apply(self, write: Write) -> bool:
        """Apply one write, and return whether its row had the expected version."""
        row = write.row
        if row is None or row.version == write.expected == NO_VERSION:
            return self._has_version(write)
        columns = (write.name, write.key, row.version, row.schema, row.alarm_at, row.alarm_fired, row.value)
        if row.version == NO_VERSION:
            cursor = self.connection.execute(_DELETE, (write.name, write.key, write.expected))
        elif write.expected == NO_VERSION:
            cursor = self.connection.execute(_INSERT, columns)
        else:
            cursor = self.connection.execute(_UPDATE_WITH_SAME_ALARM, (*columns, write.expected))
            if not cursor.rowcount:
                cursor = self.connection.execute(_UPDATE_WITH_NEW_ALARM, (*columns, write.expected))
        return cursor.rowcount == 1
