"""A store in a PostgreSQL database, through psycopg's interface to libpq.

psycopg's own connections either block or need asyncio. Through a thread, a commit would take twice the CPU time. So
psycopg only connects, and Trio waits for the answers of the server.

The rules of this file:

* Each transaction is one request. If a process froze between two requests of a transaction, its locks would block the
  commits of all other processes.
* A commit locks its rows in the order of their keys, so two commits cannot deadlock.
* Behind a pooler, a connection has no settings and no prepared statements. Its session may serve other clients too.
* No message has the password, or data of a row.
"""

from __future__ import annotations

import itertools
import re
import socket
import struct
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any

import psycopg
import trio
from psycopg.adapt import Transformer
from psycopg.conninfo import conninfo_to_dict
from psycopg.pq import DiagnosticField, ExecStatus, Format
from psycopg.pq.abc import PGresult

from rpcnet._util.hidden import Hidden, hides_variables

from .database import FORMAT, LOCK_TIMEOUT, Database
from .rows import ABSENT, NO_VERSION, Row, StoreError, Write

_DEFAULTS = {
    "connect_timeout": 5,
    "fallback_application_name": "rpcnet",
    "keepalives_idle": 60,  # Otherwise a firewall may forget an idle connection, and fail the next commit.
    "target_session_attrs": "read-write",  # A standby would answer reads and confirmations with stale rows.
}
_CREATION_LOCK = 0x7270636E6574
"""The number of the advisory lock under which the tables are created: "rpcnet" in ASCII."""
_SESSION = f"""
    SET lock_timeout = '{LOCK_TIMEOUT}s';
    SET default_transaction_isolation = 'read committed';
    SET enable_seqscan = off;
    SET jit = off;
    SET plan_cache_mode = force_generic_plan
"""
"""At a stricter level of isolation, the conflict of one row would fail the whole commit. The remaining settings let a
statement be planned once, and make it use the index even if the table was small at that time."""

# The first loop of the function compares the version of each row. If the row is `alone` in its unit, and is updated,
# that is all. Otherwise the loop locks the row. A row that must not exist cannot be locked, so the loop inserts it with
# the version 0. The second loop writes the units in which all versions have matched, and removes the remaining rows
# with the version 0. `versions` has NULL for a confirmation, and 0 for a delete.
#
# An alarm whose time stays the same keeps its backoff.
_UPDATE = """UPDATE rpcnet_values SET
    version = versions[i], schema = schemas[i], value = encoded[i],
    alarm_at = alarms_at[i], alarm_fired = alarms_fired[i],
    alarm_retry = CASE WHEN alarm_at = alarms_at[i] THEN alarm_retry END,
    alarm_attempts = CASE WHEN alarm_at = alarms_at[i] THEN alarm_attempts ELSE 0 END
    WHERE name = names[i] AND key = keys[i] AND version = expected[i]"""
_TABLES = f"""
    SELECT pg_advisory_xact_lock({_CREATION_LOCK});
    CREATE TABLE IF NOT EXISTS rpcnet_format (version integer PRIMARY KEY);
    CREATE TABLE IF NOT EXISTS rpcnet_schemas (
        name text NOT NULL, number integer NOT NULL, description text NOT NULL, migration text NOT NULL,
        PRIMARY KEY (name, number)
    );
    CREATE TABLE IF NOT EXISTS rpcnet_values (
        name text COLLATE "C" NOT NULL, key bytea NOT NULL, version bigint NOT NULL, schema integer NOT NULL,
        alarm_at bigint, alarm_fired bigint, alarm_retry bigint, alarm_attempts integer NOT NULL, value bytea NOT NULL,
        PRIMARY KEY (name, key)
    ) WITH (fillfactor = 80);
    CREATE INDEX IF NOT EXISTS rpcnet_alarms ON rpcnet_values (name, alarm_at)
        WHERE alarm_retry IS NULL AND alarm_at IS NOT NULL;
    CREATE INDEX IF NOT EXISTS rpcnet_retries ON rpcnet_values (name, alarm_retry) WHERE alarm_retry IS NOT NULL;
    CREATE TABLE IF NOT EXISTS rpcnet_tokens (token bigint PRIMARY KEY, written_at bigint NOT NULL);
    CREATE OR REPLACE FUNCTION rpcnet_commit_1(
        units bigint[], alone boolean[], names text[], keys bytea[], expected bigint[], versions bigint[],
        schemas bigint[], alarms_at bigint[], alarms_fired bigint[], encoded bytea[]
    ) RETURNS bigint[] LANGUAGE plpgsql AS $$
    DECLARE
        refused bigint[] := '{{}}';
        locked integer[] := '{{}}';
        i integer;
    BEGIN
        FOR i IN 1 .. cardinality(units) LOOP
            IF versions[i] IS NULL AND alone[i] THEN
                PERFORM WHERE expected[i] = coalesce(
                    (SELECT version FROM rpcnet_values WHERE name = names[i] AND key = keys[i]), 0
                );
            ELSIF expected[i] = 0 THEN
                INSERT INTO rpcnet_values VALUES (names[i], keys[i], 0, 0, NULL, NULL, NULL, 0, '')
                    ON CONFLICT DO NOTHING;
                locked := locked || i;
            ELSIF alone[i] AND versions[i] <> 0 THEN
                {_UPDATE};
            ELSE
                PERFORM FROM rpcnet_values WHERE name = names[i] AND key = keys[i] AND version = expected[i] FOR UPDATE;
                locked := locked || i;
            END IF;
            IF NOT FOUND THEN
                refused := refused || units[i];
            END IF;
        END LOOP;
        FOREACH i IN ARRAY locked LOOP
            IF units[i] = ANY (refused) OR versions[i] IS NULL THEN
                DELETE FROM rpcnet_values WHERE name = names[i] AND key = keys[i] AND version = 0;
            ELSIF versions[i] = 0 THEN
                DELETE FROM rpcnet_values WHERE name = names[i] AND key = keys[i];
            ELSE
                {_UPDATE};
            END IF;
        END LOOP;
        RETURN refused;
    END $$;
    INSERT INTO rpcnet_format SELECT {FORMAT} WHERE NOT EXISTS (SELECT FROM rpcnet_format)
"""  # noqa: S608 - constants
_COMMIT = "SELECT unnest(rpcnet_commit_1($1, $2, $3, $4, $5, $6, $7, $8, $9, $10))"
# With `LIMIT`, each key is looked up by itself, even if the plan was made while the table was small.
_LOOKUP = """SELECT position, {}
    FROM unnest($1::text[], $2::bytea[]) WITH ORDINALITY AS wanted (name, key, position),
    LATERAL (SELECT * FROM rpcnet_values WHERE name = wanted.name AND key = wanted.key LIMIT 1) AS found"""
_READ = _LOOKUP.format("version, schema, value, alarm_at, alarm_fired")
_VERSIONS = _LOOKUP.format("version")
_OIDS = {bool: 16, bytes: 17, int: 20, str: 25}
"""PostgreSQL's numbers for ``boolean``, ``bytea``, ``bigint`` and ``text``."""
_COMMIT_TYPES = (int, bool, str, bytes, int, int, int, int, int, bytes)
_NULL = b"\xff\xff\xff\xff"
_BIGINT = struct.Struct("!iq")
_ARRAY_HEAD = struct.Struct("!iiIii")


def _store_error(error: Exception) -> StoreError:
    """Return an error with the first line of psycopg's message. Further lines may quote a row."""
    return StoreError(str(error).partition("\n")[0] or type(error).__name__)


@hides_variables
def _settings_in(url: Hidden[str]) -> dict[str, Any]:
    """Return the settings in a URL, with rpcnet's defaults."""
    # libpq would read the rest of a password with one of these characters as the host, and quote it in its errors.
    credentials, _, _ = url.reveal().partition("://")[2].partition("?")[0].rpartition("@")
    after_question_mark = url.reveal().partition("?")[2]
    is_ambiguous = "@" in credentials or "/" in credentials or "@" in after_question_mark
    with suppress(psycopg.Error, UnicodeError):
        settings = conninfo_to_dict(url.reveal())
        # After `&` instead of `?`, a password would be a part of the database's name, which messages show.
        is_ambiguous |= any("password=" in str(value) for name, value in settings.items() if name != "password")
        if not is_ambiguous and all(port.isdigit() for port in str(settings.get("port", 0)).split(",") if port):
            return {**_DEFAULTS, **settings, "client_encoding": "utf8"}
    raise StoreError(
        "the URL is not valid. It has the form postgresql://user:password@host:port/database, in which special "
        "characters are percent-encoded, such as @ as %40 and / as %2F"
    )


def name_in_messages(url: Hidden[str]) -> str:
    """Return a URL without its user, its password and its options."""
    try:
        settings = Hidden(_settings_in(url))
    except StoreError:
        return "in PostgreSQL"
    host, port, database = (settings.reveal().get(name, "") for name in ("host", "port", "dbname"))
    return f"postgresql://{host}{f':{port}' if port else ''}/{database}"


@hides_variables
def _connect(url: Hidden[str]) -> psycopg.Connection[Any]:
    try:
        return psycopg.connect(**_settings_in(url), autocommit=True)
    except (psycopg.Error, OSError) as error:
        failure = _store_error(error)
    raise failure  # Outside of the `except`, because psycopg's error refers to the settings.


class PostgreSQL(Database):
    """A connection to a server, which is opened at its first request."""

    among_claimed = "key = ANY (ARRAY({} FOR UPDATE SKIP LOCKED))"

    def __init__(self, url: Hidden[str]) -> None:
        self._url = url
        self._session: _Session | None = None

    async def _open(self) -> _Session:
        if self._session is None:
            limiter = trio.CapacityLimiter(1)  # The application may have filled the default limiter.
            try:
                connection = await trio.to_thread.run_sync(_connect, self._url, abandon_on_cancel=True, limiter=limiter)
            except RuntimeError as error:  # The operating system has refused another thread.
                raise _store_error(error) from None
            try:
                self._session = _Session(connection)
            except OSError as error:  # The process has no descriptor left.
                connection.close()
                raise _store_error(error) from None
            await self._session.configure()
        return self._session

    async def execute(self, statement: str, *parameters: object) -> list[Any]:
        """Run one statement, and return its rows."""
        numbers = itertools.count(1)
        numbered = re.sub(r"\?", lambda _: f"${next(numbers)}", statement)
        return await (await self._open()).query(numbered, parameters)

    async def create_tables(self) -> bool:
        """Create the tables unless they exist, and return whether they are new."""
        # A dump of only the tables lacks the function.
        [(exists,)] = await self.execute(
            "SELECT (to_regclass('rpcnet_format'), to_regproc('rpcnet_commit_1')) IS NOT NULL"
        )
        return not exists and await (await self._open()).run_script(_TABLES) == 1

    async def read(self, keys: Sequence[tuple[str, bytes]]) -> list[Row]:
        """Return the row for each pair of a name and a key."""
        rows = [ABSENT] * len(keys)
        for position, *fields in await (await self._open()).query_arrays(_READ, (str, bytes), keys):
            rows[position - 1] = Row(*fields)
        return rows

    async def versions(self, keys: Sequence[tuple[str, bytes]]) -> list[int]:
        """Return the version for each pair of a name and a key."""
        versions = [NO_VERSION] * len(keys)
        for position, version in await (await self._open()).query_arrays(_VERSIONS, (str, bytes), keys):
            versions[position - 1] = version
        return versions

    async def commit(self, units: Sequence[Sequence[Write]]) -> set[int]:
        """Apply writes in one transaction, and return the indexes of the units that were refused."""
        arguments = [(index, len(unit) == 1, *_columns_of(write)) for index, unit in enumerate(units) for write in unit]
        arguments.sort(key=lambda columns: columns[2:4])  # By name and key.
        session = await self._open()
        statement = _COMMIT
        if not session.is_direct:
            # The server would go on waiting after the client has left. This setting ends with the transaction.
            statement += f" FROM set_config('lock_timeout', '{LOCK_TIMEOUT}s', true)"
        refused = await session.query_arrays(statement, _COMMIT_TYPES, arguments)
        return {index for (index,) in refused}

    def is_broken(self) -> bool:
        """Return whether the server has sent something unasked, as it does before it closes a connection."""
        return self._session is not None and self._session.is_readable()

    def close(self) -> None:
        """Close the connection."""
        if self._session is not None:
            self._session.close()
            self._session = None


def _columns_of(write: Write) -> tuple[object, ...]:
    row = write.row or ABSENT
    version = None if write.row is None else row.version
    return write.name, write.key, write.expected, version, row.schema, row.alarm_at, row.alarm_fired, row.value


class _Session:
    """Sends requests on an open connection, and waits for their answers in Trio."""

    def __init__(self, connection: psycopg.Connection[Any]) -> None:
        self._connection = connection
        self._libpq = connection.pgconn  # psycopg has made it non-blocking.
        self._transformer = Transformer(connection)
        self._prepared: dict[str, bytes] = {}
        """The name of each statement that the server has prepared."""
        self.is_direct = False
        """Whether the connection has its own process in the server, which it does not have behind a pooler."""
        # libpq closes its descriptor when the connection fails, which must not happen while Trio watches it.
        self._socket = socket.socket(fileno=socket.dup(connection.fileno()))
        self._socket.setblocking(False)  # noqa: FBT003 - it takes no keywords

    async def configure(self) -> None:
        """Apply rpcnet's settings, unless they could reach other clients."""
        [(process_id,)] = await self.query("SELECT pg_backend_pid()", ())
        self.is_direct = process_id == self._libpq.backend_pid  # A pooler announces an id of its own.
        if self.is_direct:
            await self.run_script(_SESSION)

    async def run_script(self, script: str) -> int | None:
        """Run several statements as one transaction, and return how many rows the last one has changed."""
        return (await self._request(self._libpq.send_query, script.encode())).command_tuples

    async def query(self, statement: str, parameters: Sequence[Any]) -> list[Any]:
        """Run a statement whose parameters are bytes, integers or strings, and return its rows."""
        values = [_element(type(parameter), parameter)[4:] for parameter in parameters]
        types = [_OIDS[type(parameter)] for parameter in parameters]
        formats = [Format.BINARY] * len(values)
        send = self._libpq.send_query_params
        return self._rows_of(await self._request(send, statement.encode(), values, types, formats, Format.BINARY))

    async def query_arrays(self, statement: str, kinds: Sequence[type], rows: Sequence[Sequence[Any]]) -> list[Any]:
        """Run a frequent statement that takes an array for each column of some rows, and return its rows."""
        arrays = list(map(_array, kinds, zip(*rows, strict=True)))
        formats = [Format.BINARY] * len(arrays)
        if not self.is_direct:
            send = self._libpq.send_query_params
            return self._rows_of(await self._request(send, statement.encode(), arrays, None, formats, Format.BINARY))
        if statement not in self._prepared:
            name = f"rpcnet_{len(self._prepared)}".encode()
            await self._request(self._libpq.send_prepare, name, statement.encode())
            self._prepared[statement] = name
        name = self._prepared[statement]
        return self._rows_of(await self._request(self._libpq.send_query_prepared, name, arrays, formats, Format.BINARY))

    def _rows_of(self, result: PGresult) -> list[Any]:
        if not result.ntuples:
            return []
        self._transformer.set_pgresult(result)
        rows = self._transformer.load_rows(0, result.ntuples, tuple)
        self._transformer.set_pgresult(None)
        return rows

    async def _request(self, send: Callable[..., None], *arguments: Any) -> PGresult:
        """Send a request with a function of libpq, and return its last result once the server has committed it."""
        libpq = self._libpq
        results = []
        try:
            send(*arguments)
            while libpq.flush():
                await trio.lowlevel.wait_writable(self._socket)
            while True:
                while libpq.is_busy():
                    await trio.lowlevel.wait_readable(self._socket)
                    libpq.consume_input()
                if (result := libpq.get_result()) is None:
                    break
                results.append(result)
        except psycopg.Error as error:
            raise _store_error(error) from None
        for result in results:
            if result.status not in (ExecStatus.COMMAND_OK, ExecStatus.TUPLES_OK):
                # The other fields of an error may quote a row.
                message = result.error_field(DiagnosticField.MESSAGE_PRIMARY) or result.error_message
                raise StoreError(message.decode(errors="replace").partition("\n")[0])
        return results[-1]

    def is_readable(self) -> bool:
        """Return whether the server has sent something, or has closed the connection."""
        try:
            self._socket.recv(1, socket.MSG_PEEK)
        except BlockingIOError:
            return False
        except OSError:
            pass
        return True

    def close(self) -> None:
        """Close the connection, without waiting for the server."""
        self._connection.close()
        self._socket.close()


def _element(kind: type, value: Any) -> bytes:
    """Return a value in PostgreSQL's binary format, after its length."""
    if value is None:
        return _NULL
    if kind is int:
        return _BIGINT.pack(8, value)
    if kind is bool:
        return b"\0\0\0\1\1" if value else b"\0\0\0\1\0"
    data: bytes = value.encode() if kind is str else value
    return len(data).to_bytes(4) + data


def _array(kind: type, values: Sequence[Any]) -> bytes:
    """Return an array in PostgreSQL's binary format. psycopg's own conversion is several times slower."""
    head = _ARRAY_HEAD.pack(1, 1, _OIDS[kind], len(values), 1)  # One dimension, which may have NULLs, from index 1.
    return head + b"".join([_element(kind, value) for value in values])
