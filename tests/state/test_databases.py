"""What the blocks rely on in SQLite and in PostgreSQL."""

import itertools
import random
import shutil
import sqlite3
import stat
from contextlib import closing, contextmanager, suppress

import psycopg
import pytest
import trio

import rpcnet
from rpcnet._store import postgresql as postgresql_module
from rpcnet._store import sqlite as sqlite_module
from rpcnet._store.connections import Store
from rpcnet._store.database import FORMAT, LOCK_TIMEOUT
from rpcnet._store.rows import ABSENT, NO_VERSION, Row, SchemaRecord, StoreError, Write
from rpcnet._util.hidden import Hidden

PATIENT = 120
"""The time limit of a request, which a loaded machine does not reach either."""


class Client:
    """A connection with a method for each request."""

    def __init__(self, connection):
        self.connection = connection

    def __getattr__(self, name):
        return lambda *arguments: self.connection.run(lambda database: getattr(database, name)(*arguments), PATIENT)

    async def versions(self, *keys):
        return [row.version for row in await self.read([("values", key) for key in keys])]


@pytest.fixture
def connect():
    """A function that prepares a store and connects to it."""
    connections = []

    async def connect(setting):
        store = Store(Hidden(setting), ".", "the test")
        await store.prepare()
        connections.append(store.connect())
        return Client(connections[-1])

    yield connect
    for connection in connections:
        connection.close()


@contextmanager
def operator(store):
    """Yield a blocking connection that is not rpcnet's."""
    is_url = store.startswith("postgresql:")
    with closing((psycopg if is_url else sqlite3).connect(store, autocommit=True)) as connection:
        yield connection


def put(key, expected, version, value=b"v"):
    return Write("values", key, expected, Row(version, 1, value))


def delete(key, expected):
    return Write("values", key, expected, ABSENT)


def confirm(key, expected):
    return Write("values", key, expected, None)


# --- commit


async def test_a_write_needs_the_version_that_was_read(store, connect):
    database = await connect(store)
    assert await database.commit([[put(b"a", NO_VERSION, 5)]]) == set()
    for stale in (put(b"a", NO_VERSION, 6), put(b"a", 4, 6), delete(b"a", 4), delete(b"a", NO_VERSION)):
        assert await database.commit([[stale]]) == {0}
    assert await database.versions(b"a") == [5]
    assert await database.commit([[put(b"a", 5, 2**63 - 1, b"new")]]) == set()
    assert await database.read([("values", b"a"), ("others", b"a")]) == [Row(2**63 - 1, 1, b"new"), ABSENT]


async def test_a_stale_writer_cannot_bring_a_deleted_key_back(store, connect):
    database = await connect(store)
    await database.commit([[put(b"a", NO_VERSION, 5)]])
    await database.commit([[delete(b"a", 5)]])
    assert await database.commit([[put(b"a", 5, 6)]]) == {0}
    assert await database.commit([[put(b"a", 5, 6), put(b"b", NO_VERSION, 7)]]) == {0}
    assert await database.keys("values", None, 10) == []


async def test_a_confirmation_compares_the_version_and_writes_nothing(store, connect):
    database = await connect(store)
    await database.commit([[put(key, NO_VERSION, 5)] for key in (b"a", b"b", b"c")])
    units = [confirm(b"a", 5), confirm(b"b", 4), confirm(b"c", NO_VERSION), confirm(b"d", NO_VERSION), confirm(b"e", 5)]
    assert await database.commit([[write] for write in units]) == {1, 2, 4}
    assert await database.versions(b"a", b"b", b"c", b"d", b"e") == [5, 5, 5, NO_VERSION, NO_VERSION]


async def test_sqlite_confirms_the_rows_of_a_unit_in_one_state(tmp_path, connect, monkeypatch):
    path = tmp_path / "state.db"
    database = await connect(str(path))
    await database.commit([[put(b"a", NO_VERSION, 1)]])
    read_version = sqlite_module._File.version

    def move_the_row_away_and_read(file, name, key):
        with closing(sqlite3.connect(path, timeout=0, autocommit=True)) as mover, suppress(sqlite3.OperationalError):
            mover.execute("UPDATE rpcnet_values SET key = ?", (b"z" if key == b"a" else b"a",))
        return read_version(file, name, key)

    monkeypatch.setattr(sqlite_module._File, "version", move_the_row_away_and_read)
    # One of the two keys always has the row.
    assert await database.commit([[confirm(b"a", NO_VERSION), confirm(b"z", NO_VERSION)]]) == {0}


@pytest.mark.medium
async def test_postgresql_confirms_the_rows_of_a_unit_in_one_state(postgresql, connect):
    url = postgresql.new_database()
    database = await connect(url)
    mover = await connect(url)
    await database.commit([[put(b"m", NO_VERSION, 1)], [put(b"z", NO_VERSION, 1)]])
    await database.execute("SET lock_timeout = 0")
    await mover.execute("SET lock_timeout = '10ms'")
    [(backend,)] = await database.execute("SELECT pg_backend_pid()")

    async def move_the_row_while_the_commit_waits():
        while not await mover.execute("SELECT 1 FROM pg_locks WHERE pid = ? AND NOT granted", backend):
            pass
        with suppress(StoreError):
            await mover.execute("UPDATE rpcnet_values SET key = 'a' WHERE key = 'z'")
        holder.execute("COMMIT")

    with operator(url) as holder:
        # The lock of another unit's row stops the commit between the two keys, one of which always has a row.
        holder.execute("BEGIN")
        holder.execute("SELECT FROM rpcnet_values WHERE key = 'm' FOR UPDATE")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(move_the_row_while_the_commit_waits)
            units = [[confirm(b"a", NO_VERSION), confirm(b"z", NO_VERSION)], [put(b"m", 1, 2)]]
            refused = await database.commit(units)
    assert refused == {0}


async def test_deleting_an_absent_row_leaves_no_row(store, connect):
    database = await connect(store)
    units = [[delete(b"a", NO_VERSION)], [delete(b"b", NO_VERSION), put(b"c", NO_VERSION, 1)]]
    assert await database.commit(units) == set()
    assert await database.keys("values", None, 10) == [b"c"]


async def test_a_unit_is_refused_as_a_whole_and_the_others_are_applied(store, connect):
    database = await connect(store)
    await database.commit([[put(key, NO_VERSION, 1)] for key in (b"b", b"c", b"d", b"e")])
    stale = [put(b"a", NO_VERSION, 2), put(b"b", 1, 2), delete(b"c", 1), put(b"d", 9, 2)]
    assert await database.commit([[put(b"e", 1, 2), put(b"f", NO_VERSION, 2)], stale, [put(b"g", NO_VERSION, 2)]]) == {
        1
    }
    assert await database.versions(b"a", b"b", b"c", b"d", b"e", b"f", b"g") == [NO_VERSION, 1, 1, 1, 2, 2, 2]
    assert b"a" not in await database.keys("values", None, 10)


def random_batch(rng, rows, versions):
    """Return units, and the indexes of those that must be refused. Apply the others to the model `rows`."""
    keys = rng.sample(sorted(rows), rng.randrange(1, len(rows)))
    units = []
    refused = set()
    while keys:
        size = min(len(keys), rng.choice([1, 1, 2, 3]))
        unit = []
        for name, key in (keys.pop() for _ in range(size)):
            expected = rng.choice([*[rows[name, key].version] * 6, NO_VERSION, -1])
            row = Row(next(versions), rng.randrange(1, 4), rng.randbytes(rng.randrange(1, 9)))
            unit.append(Write(name, key, expected, rng.choice([row, row, ABSENT, None])))
        if all(write.expected == rows[write.name, write.key].version for write in unit):
            rows.update({(write.name, write.key): write.row for write in unit if write.row is not None})
        else:
            refused.add(len(units))
        units.append(unit)
    return units, refused


@pytest.mark.medium
async def test_both_databases_agree_with_a_model_on_random_batches(tmp_path, postgresql, connect):
    databases = [await connect(str(tmp_path / "state.db")), await connect(postgresql.new_database())]
    rng = random.Random(1)
    versions = itertools.count(1)
    rows = dict.fromkeys(itertools.product(["a", "B"], [b"", b"\0", b"\0\0", b"k", b"\xff"]), ABSENT)
    for _ in range(150):
        units, refused = random_batch(rng, rows, versions)
        for database in databases:
            assert await database.commit(units) == refused
            assert await database.read(list(rows)) == list(rows.values())
            present = [key for (name, key), row in rows.items() if name == "a" and row is not ABSENT]
            assert await database.keys("a", None, 10) == present


@pytest.mark.medium
@pytest.mark.parametrize("as_one_unit", [False, True])
async def test_commits_in_opposite_orders_neither_deadlock_nor_lose_an_update(store, connect, as_one_unit):
    keys = [bytes([number]) for number in range(8)]
    versions = itertools.count(1)
    applied = dict.fromkeys(keys, 0)

    async def count(database, order):
        for _ in range(25):
            rows = await database.read([("values", key) for key in order])
            writes = [
                put(key, row.version, next(versions), row.value + b"x") for key, row in zip(order, rows, strict=True)
            ]
            units = [writes] if as_one_unit else [[write] for write in writes]
            refused = await database.commit(units)
            for write in (write for index, unit in enumerate(units) if index not in refused for write in unit):
                applied[write.key] += 1

    databases = [await connect(store) for _ in range(4)]
    async with trio.open_nursery() as nursery:
        for database, order in zip(databases, itertools.cycle([keys, keys[::-1]])):
            nursery.start_soon(count, database, order)
    rows = await databases[0].read([("values", key) for key in keys])
    assert [len(row.value) for row in rows] == list(applied.values())
    assert min(applied.values()) >= 25


async def test_a_value_of_4_mib_under_the_longest_key_comes_back(store, connect):
    database = await connect(store)
    rng = random.Random(1)
    key = rng.randbytes(1024)
    value = rng.randbytes(4 << 20)
    await database.commit([[put(key, NO_VERSION, 1, value)]])
    [row] = await database.read([("values", key)])
    assert row.value == value


async def test_pages_of_keys_have_the_order_of_bytes_and_skip_none(store, connect):
    database = await connect(store)
    keys = [b"", b"\0", b"\0\0", b"B", b"a", b"a\0", b"\xff"]
    await database.commit([[put(key, NO_VERSION, 1)] for key in keys[::-1]])
    assert [await database.keys("values", after, 1) for after in (None, *keys)] == [*([key] for key in keys), []]


async def test_the_first_schema_with_a_number_stays(store, connect):
    database = await connect(store)
    for description in ("first", "second"):
        await database.add_schema("values", SchemaRecord(1, description, ""))
    assert await database.schemas("values") == [SchemaRecord(1, "first", "")]


# --- the tables


async def test_many_connections_can_create_the_tables_at_once(store, caplog):
    caplog.set_level("INFO", "rpcnet.node")
    async with trio.open_nursery() as nursery:
        for _ in range(8):
            nursery.start_soon(Store(Hidden(store), ".", "the test").prepare)
    assert caplog.text.count("created a new, empty store") == 1
    with operator(store) as connection:
        assert connection.execute("SELECT version FROM rpcnet_format").fetchall() == [(FORMAT,)]


async def test_an_unknown_format_is_refused(store, connect):
    database = await connect(store)
    await database.execute("UPDATE rpcnet_format SET version = 999")
    with pytest.raises(rpcnet.ConfigError, match="its tables have the format 999"):
        await connect(store)


async def test_a_file_that_is_not_a_database_is_refused_and_left_alone(tmp_path, connect):
    notes = tmp_path / "notes.txt"
    notes.write_text("important\n" * 100)
    with pytest.raises(rpcnet.ConfigError, match=r"notes\.txt cannot be used: file is not a database"):
        await connect(str(notes))
    assert notes.read_text() == "important\n" * 100


async def test_sqlite_syncs_each_commit_to_a_write_ahead_log_that_only_its_user_can_read(tmp_path, connect):
    database = await connect(str(tmp_path / "a b?#%.db"))
    await database.commit([[put(b"a", NO_VERSION, 1)]])
    assert await database.execute("PRAGMA journal_mode") == [("wal",)]
    assert await database.execute("PRAGMA synchronous") == [(2,)]  # FULL
    for suffix in ("", "-wal"):
        assert stat.S_IMODE((tmp_path / f"a b?#%.db{suffix}").stat().st_mode) == 0o600


async def test_a_file_that_has_vanished_is_not_replaced_by_an_empty_one(tmp_path, connect):
    path = tmp_path / "state.db"
    database = await connect(str(path))
    path.unlink()
    with pytest.raises(StoreError, match="unable to open"):
        await database.versions(b"a")
    assert not path.exists()


@pytest.mark.parametrize("is_replaced", [False, True], ids=["removed", "replaced"])
async def test_a_commit_to_an_open_file_that_has_lost_its_path_is_not_acknowledged(tmp_path, connect, is_replaced):
    path = tmp_path / "state.db"
    database = await connect(str(path))
    backup = shutil.copy(path, tmp_path / "backup.db")
    await database.commit([[put(b"a", NO_VERSION, 1)]])
    for file in tmp_path.glob("state.db*"):
        file.unlink()
    if is_replaced:
        backup.rename(path)
    with pytest.raises(StoreError, match="the file was replaced" if is_replaced else "No such file"):
        await database.commit([[put(b"a", 1, 2)]])


# --- failures


async def test_a_commit_does_not_wait_forever_for_the_lock_of_a_frozen_process(store, connect, monkeypatch):
    monkeypatch.setattr(sqlite_module, "LOCK_TIMEOUT", 0.05)
    monkeypatch.setattr(postgresql_module, "_SESSION", postgresql_module._SESSION.replace(f"{LOCK_TIMEOUT}s", "50ms"))
    database = await connect(store)
    await database.commit([[put(b"b", NO_VERSION, 1)]])
    batch = [[put(b"a", NO_VERSION, 2)], [put(b"b", 1, 2)]]
    with operator(store) as frozen:
        frozen.execute("BEGIN")
        frozen.execute("UPDATE rpcnet_values SET version = 9")
        with pytest.raises(StoreError, match=r"database is locked|lock timeout"):
            await database.commit(batch)
        assert await database.versions(b"a", b"b") == [NO_VERSION, 1]
    monkeypatch.undo()
    database.connection.close()
    assert await database.commit(batch) == set()


async def test_a_commit_whose_answer_is_lost_is_not_sent_again(store, connect):
    database = await connect(store)
    attempts = []

    async def commit_and_lose_the_answer(opened):
        attempts.append(await opened.commit([[put(b"a", NO_VERSION, 1)]]))
        raise StoreError("the connection has ended")

    with pytest.raises(StoreError, match="the connection has ended"):
        await database.connection.run(commit_and_lose_the_answer, PATIENT)
    assert attempts == [set()]
    assert await database.versions(b"a") == [1]


@pytest.mark.medium
async def test_a_request_that_times_out_does_not_leave_its_answer_to_the_next(postgresql, connect):
    database = await connect(postgresql.new_database())
    await database.versions(b"a")
    with pytest.raises(StoreError, match=r"no answer within 0\.05 s"):
        await database.connection.run(lambda opened: opened.execute("SELECT 1 FROM pg_sleep(2)"), 0.05)
    assert await database.execute("SELECT 2") == [(2,)]


@pytest.mark.medium
async def test_a_connection_that_the_server_has_ended_while_idle_fails_no_request(postgresql, connect):
    url = postgresql.new_database()
    database = await connect(url)
    await database.commit([[put(b"a", NO_VERSION, 1)]])
    [(backend,)] = await database.execute("SELECT pg_backend_pid()")
    with operator(url) as connection:
        ended = connection.execute("SELECT pg_terminate_backend(%s, %s)", (backend, PATIENT * 1000)).fetchall()
    assert ended == [(True,)]
    assert await database.commit([[put(b"a", 1, 2)]]) == set()


@pytest.mark.medium
async def test_a_connection_that_ends_during_a_commit_fails_it_and_is_opened_again(postgresql, connect):
    url = postgresql.new_database()
    database = await connect(url)
    observer = await connect(url)
    await database.commit([[put(b"a", NO_VERSION, 1)]])
    await database.execute("SET lock_timeout = 0")
    [(backend,)] = await database.execute("SELECT pg_backend_pid()")

    async def end_the_waiting_backend():
        while not await observer.execute("SELECT 1 FROM pg_locks WHERE pid = ? AND NOT granted", backend):
            pass
        await observer.execute("SELECT pg_terminate_backend(?::integer)", backend)

    with operator(url) as holder:
        holder.execute("BEGIN")
        holder.execute("SELECT FROM rpcnet_values FOR UPDATE")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(end_the_waiting_backend)
            with pytest.raises(StoreError, match=r"terminating connection|closed the connection"):
                await database.commit([[put(b"a", 1, 2)]])
    assert await database.versions(b"a") == [1]
