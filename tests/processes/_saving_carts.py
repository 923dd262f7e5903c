"""Carts with ``save=`` in a SQLite file. This is valid for the last release too, which keeps them in memory."""

import json
import os
import sqlite3
import time
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

import rpcnet


@dataclass
class Cart:
    items: list[str]
    version: int


def execute(path, statement, **values):
    with closing(sqlite3.connect(path, timeout=120)) as database, database:
        database.execute("PRAGMA synchronous = OFF")
        return database.execute(statement, values).fetchall()


def create(path):
    execute(path, "CREATE TABLE carts (user TEXT PRIMARY KEY, items TEXT, version INTEGER)")


def stored(path):
    """Return the items of all carts in the file."""
    return sorted(item for (items,) in execute(path, "SELECT items FROM carts") for item in json.loads(items))


@rpcnet.service
class Carts:
    def __init__(self, path: str) -> None:
        self._path = path

    def save(self, user: str, cart: Cart) -> None:
        if Path(f"{self._path}.outage").exists():
            raise rpcnet.DataLoss("the database takes no writes")
        upsert = """INSERT INTO carts VALUES (:user, :items, :version + 1) ON CONFLICT (user)
            DO UPDATE SET items = :items, version = :version + 1 WHERE version = :version RETURNING version"""
        if not execute(self._path, upsert, user=user, items=json.dumps(cart.items), version=cart.version):
            raise rpcnet.Aborted(f"the cart of {user} was stale")

    @rpcnet.loaded(exclusive=True, save=save)
    def cart(self, user: str) -> Cart:
        rows = execute(self._path, "SELECT items, version FROM carts WHERE user = :user", user=user)
        items, version = rows[0] if rows else ("[]", 0)
        return Cart(json.loads(items), version)

    @rpcnet.rpc(key="user")
    def add(self, user: str, item: str) -> list[str]:
        with self.cart(user) as cart:
            cart.items.append(item)
            return list(cart.items)

    @rpcnet.rpc
    def hang(self) -> None:
        Path(f"{self._path}.hangs").touch()
        time.sleep(600)

    @rpcnet.rpc
    def process(self) -> tuple[int, str]:
        """Return the id of the process, and the directory of its rpcnet."""
        return os.getpid(), str(Path(rpcnet.__file__).parents[1])
