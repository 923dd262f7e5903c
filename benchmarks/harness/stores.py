"""Empty stores, nodes that use them, and writers, for the benchmarks in ``state/``."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import random
import sqlite3
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import psycopg

import rpcnet.ext.asyncio
from harness import CHECKOUT
from harness.launcher import Child, Launcher
from harness.measure import process_cpu_seconds

sys.path.insert(0, str(CHECKOUT / "tests"))  # for the server that the tests start

from _postgresql import PostgreSQLServer

DATABASES = ("SQLite", "PostgreSQL")
type Call = Callable[[str], Awaitable[object]]


@contextlib.contextmanager
def new_stores(database: str) -> Iterator[Callable[[], str]]:
    """Give a function that returns the location of an empty store."""
    if database == "PostgreSQL":
        with PostgreSQLServer() as server:
            yield server.new_database
    else:
        numbers = itertools.count()
        with tempfile.TemporaryDirectory() as directory:
            yield lambda: str(Path(directory, f"{next(numbers)}.db"))


def query(store: str, statement: str) -> list[Any]:
    """Run a statement in a store, and return its rows."""
    connect = psycopg.connect if "://" in store else sqlite3.connect
    with contextlib.closing(connect(store, autocommit=True)) as connection:
        cursor = connection.execute(statement)
        return cursor.fetchall() if cursor.description else []


def copy_row(store: str, name: str, copies: int) -> None:
    """Copy the only row of a name to the keys "key 0", "key 1" and so on, which is faster than calls."""
    key = "convert_to('key ' || number, 'UTF8')" if "://" in store else "CAST('key ' || number AS BLOB)"
    query(
        store,
        f"""WITH RECURSIVE numbers (number) AS (
            SELECT 0 UNION ALL SELECT number + 1 FROM numbers WHERE number < {copies - 1}
        )
        INSERT INTO rpcnet_values
        SELECT name, {key}, version, schema, alarm_at, alarm_fired, alarm_retry, alarm_attempts, value
        FROM numbers, (SELECT * FROM rpcnet_values WHERE name = '{name}' LIMIT 1) AS original""",
    )


def keys(count: int) -> list[str]:
    """Return the keys that ``copy_row`` makes."""
    return [f"key {number}" for number in range(count)]


class Nodes(NamedTuple):
    """Running nodes, and a client of them."""

    children: list[Child]
    client: Any
    connect: Callable[[], Any] | None = None
    """Returns the block of a further client."""

    def cpu_seconds(self) -> float:
        """Return the CPU time that the nodes have used."""
        return sum(process_cpu_seconds(child.process.pid) for child in self.children)


@contextlib.asynccontextmanager
async def rpcnet_nodes(store: str, count: int = 3) -> AsyncIterator[Nodes]:
    """Start nodes with ``rpcnet run``, and connect to them."""
    with Launcher() as launcher:
        command = [sys.executable, "-m", "rpcnet", "run", "peers.state_rpcnet:services"]
        children = []
        addresses: list[str] = []
        for number in range(count):
            options = [
                f"--name=node{number}",
                "--bind=127.0.0.1:0",
                "--json",
                *(f"--seed={seed}" for seed in addresses),
            ]
            children.append(launcher.start([*command, *options], RPCNET_STORE=store))
            addresses.append(await asyncio.to_thread(children[-1].address))
        security = rpcnet.Security.shared_secret(launcher.secret)
        connect = partial(rpcnet.ext.asyncio.connect_cluster, addresses, security=security)
        async with connect() as cluster:
            await cluster.registry.wait_for(count)
            yield Nodes(children, cluster, connect)


async def call_for(
    seconds: float, nodes: Nodes, call: Call, among: Sequence[str], in_flight: int
) -> tuple[float, float]:
    """Make calls with random keys. Return the calls per second, and the nodes' CPU time for each in microseconds."""
    count = 0

    async def keep_calling() -> None:
        nonlocal count
        while time.monotonic() < began_at + seconds:
            await call(random.choice(among))
            count += 1

    cpu_before = nodes.cpu_seconds()
    began_at = time.monotonic()
    await asyncio.gather(*(keep_calling() for _ in range(in_flight)))
    return count / (time.monotonic() - began_at), (nodes.cpu_seconds() - cpu_before) / count * 1e6


def peak_megabytes(child: Child) -> float:
    """Return the most memory that a process has had so far."""
    status = Path(f"/proc/{child.process.pid}/status").read_text()
    return int(status.partition("VmHWM:")[2].split()[0]) / 1000
