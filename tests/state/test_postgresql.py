"""What only a store in PostgreSQL meets: standbys, poolers, options in its URL, and failures while connecting."""

import errno
import os
import shutil
import socket
import subprocess
import time
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime

import psycopg
import pytest
import trio
from _one_name import assign, served

import rpcnet
from _ports import free_port
from _postgresql import PASSWORD, PostgreSQLServer
from rpcnet._store import postgresql as postgresql_module

pytestmark = pytest.mark.medium


@dataclass
class Order:
    price: int = 0
    due_at: datetime | None = None
    is_paid: bool = False


def execute(url, statement):
    """Run a statement as another client, and return its rows."""
    with psycopg.connect(url, autocommit=True) as connection:
        cursor = connection.execute(statement)
        return cursor.fetchall() if cursor.description else []


# --- connecting


@pytest.mark.parametrize("encoding", ["utf8", "latin1"])
async def test_a_url_may_have_a_client_encoding(postgresql, encoding):
    async with served(f"{postgresql.new_database()}?client_encoding={encoding}", Order) as value:
        await assign(value("café"), price=1)
        assert await value("café").get() == Order(1)


@pytest.mark.parametrize(
    ("module", "function", "error"),
    [
        (psycopg, "connect", OSError(errno.EMFILE, "Too many open files")),
        (socket, "dup", OSError(errno.EMFILE, "Too many open files")),
        (trio.to_thread, "run_sync", RuntimeError("can't start new thread")),
    ],
    ids=["no descriptor for psycopg", "no descriptor for Trio", "no thread"],
)
async def test_a_lack_of_resources_for_a_connection_fails_the_block_and_not_the_node(
    postgresql, monkeypatch, caplog, module, function, error
):
    def refuse(*_, **__):
        raise error

    async with served(postgresql.new_database(), Order) as value:
        with monkeypatch.context() as patch:
            patch.setattr(module, function, refuse)  # The first commit opens a connection.
            with pytest.raises(rpcnet.Unavailable, match="the store has failed"):
                await assign(value("k"), price=1)
        await assign(value("k"), price=2)
        assert await value("k").get() == Order(2)
    assert str(error) in caplog.text


@pytest.mark.slow
async def test_a_standby_is_not_used_even_if_the_url_lists_it_first(postgresql):
    primary_url = postgresql.new_database()
    database = primary_url.rpartition("/")[2]
    with PostgreSQLServer() as standby:
        execute(standby.url(), f"CREATE DATABASE {database}")
        for url, price in [(standby.url(database), 1), (primary_url, 2)]:
            async with served(url, Order) as value:
                await assign(value("k"), price=price)
        # The server comes back as a standby that has not received the last commit.
        standby.stop()
        (standby.directory / "data" / "standby.signal").touch()
        standby.start()

        async with served(primary_url.replace("@", f"@127.0.0.1:{standby.port},"), Order) as value:
            assert await value("k").get() == Order(2)
            await assign(value("k"), price=3)
        with pytest.raises(rpcnet.ConfigError, match="read-only"):
            async with served(standby.url(database), Order):
                pass


async def test_a_missing_function_is_created_again_and_the_store_is_not_reported_as_new(postgresql, caplog):
    caplog.set_level("INFO", "rpcnet.node")
    url = postgresql.new_database()
    async with served(url, Order) as value:
        await assign(value("k"), price=1)
    execute(url, "DROP FUNCTION rpcnet_commit_1")
    async with served(url, Order) as value:
        await assign(value("k"), is_paid=True)
        assert await value("k").get() == Order(1, is_paid=True)
    assert caplog.text.count("created a new, empty store") == 1


# --- behind PgBouncer

PGBOUNCER = shutil.which("pgbouncer") or shutil.which("pgbouncer", path="/usr/sbin")
needs_pgbouncer = pytest.mark.skipif(PGBOUNCER is None, reason="PgBouncer is not installed: pgbouncer is missing")


@contextmanager
def behind_pgbouncer(server, mode, pool_size):
    """Start a PgBouncer on loopback, and yield its URL for a new database."""
    port = free_port()
    url = server.new_database().replace(f":{server.port}/", f":{port}/")
    users = server.directory / "users.txt"
    users.write_text(f'"rpcnet" "{PASSWORD}"\n')
    settings = server.directory / "pgbouncer.ini"
    # Without a reset query, whatever a client leaves in a session reaches the next client, in both modes.
    settings.write_text(
        f"[databases]\n* = host=127.0.0.1 port={server.port}\n"
        f"[pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {port}\nunix_socket_dir =\n"
        f"auth_type = plain\nauth_file = {users}\n"
        f"pool_mode = {mode}\ndefault_pool_size = {pool_size}\nserver_reset_query =\n"
    )
    owner = server.directory.stat()
    # Like PostgreSQL, PgBouncer refuses to run as root.
    user = {"user": owner.st_uid, "group": owner.st_gid, "extra_groups": []} if os.geteuid() == 0 else {}
    with subprocess.Popen([PGBOUNCER, settings], **user) as process:
        try:
            while not accepts_connections(port):
                assert process.poll() is None, "PgBouncer has not started"
                time.sleep(0.01)
            yield url
        finally:
            process.kill()


def accepts_connections(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


@rpcnet.service
class Shop:
    @rpcnet.stored("orders")
    def order(self, name: str) -> Order:
        return Order()

    @rpcnet.alarm(order, at=lambda order: order.due_at)
    async def charge(self, name: str, order: Order) -> None:
        order.is_paid = True

    @rpcnet.rpc
    async def ping(self) -> None:
        pass


async def use_every_feature(url):
    shop = Shop()
    async with rpcnet.Node(services=[shop], store=url), served(url, Order) as unrelated:
        await assign(shop.order("a"), price=3)
        async with rpcnet.together(shop.order("a"), shop.order("b")) as (first, second):
            first.price -= 1
            second.price += 1
        assert [await shop.order(name).get() for name in "abc"] == [Order(2), Order(1), None]
        assert [name async for name in shop.order.keys()] == ["a", "b"]  # noqa: SIM118

        changes = shop.order("a").watch()
        assert await anext(changes) == Order(2)
        await assign(shop.order("a"), due_at=datetime.now(UTC))
        while not (await anext(changes)).is_paid:
            pass

        # A watcher only learns of another process's commit by asking the store for the version.
        await assign(unrelated("k"), price=1)
        changes = unrelated("k").watch()
        assert await anext(changes) == Order(1)
        async with served(url, Order) as same_name:
            await assign(same_name("k"), price=2)
        assert await anext(changes) == Order(2)


@needs_pgbouncer
@pytest.mark.slow
@pytest.mark.parametrize(("mode", "pool_size"), [("transaction", 1), ("session", 20)])  # With 1, all share a session.
async def test_every_feature_works_behind_pgbouncer_and_no_setting_reaches_another_client(postgresql, mode, pool_size):
    with behind_pgbouncer(postgresql, mode, pool_size) as url:
        with trio.fail_after(120):
            await use_every_feature(url)
        # PgBouncer itself sets the name of the application.
        settings = "SELECT name FROM pg_settings WHERE source = 'session' AND name <> 'application_name'"
        assert execute(url, settings) == []
        assert execute(url, "SELECT name FROM pg_prepared_statements") == []


@needs_pgbouncer
async def test_behind_pgbouncer_a_commit_does_not_wait_forever_for_the_lock_of_another_program(
    postgresql, monkeypatch, caplog
):
    monkeypatch.setattr(postgresql_module, "LOCK_TIMEOUT", 0.05)
    with behind_pgbouncer(postgresql, "transaction", 5) as url:
        async with served(url, Order) as value:
            await assign(value("k"), price=1)
            with psycopg.connect(url) as holder:
                holder.execute("SELECT FROM rpcnet_values FOR UPDATE")
                with pytest.raises(rpcnet.Unavailable, match="the store has failed"):
                    await assign(value("k"), price=2)
                # A commit that still waited would keep its other rows locked, and a connection of the server.
                assert execute(url, "SELECT pid FROM pg_locks WHERE NOT granted AND locktype = 'transactionid'") == []
                assert execute(url, "SHOW lock_timeout") == [("0",)]
    assert "lock timeout" in caplog.text
