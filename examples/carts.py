"""Shopping carts in memory, which are saved to SQLite before their keys move: ``rpcnet run examples.carts:Carts``.

A node only opens carts while it is writable. With three nodes, give all of them the strategy ``StaticQuorum(2)``, so
that they become writable again without an operator when a partition has ended.
"""

import json
import logging
import sqlite3
from contextlib import closing
from dataclasses import dataclass

import rpcnet


@dataclass
class Cart:
    """The items of a user, and the version of the row that they were loaded from."""

    items: list[str]
    version: int


@rpcnet.service
class Carts:
    """Keeps the cart of each user in one process of the cluster."""

    def __init__(self, path: str = "carts.db") -> None:
        self._path = path
        self._execute("CREATE TABLE IF NOT EXISTS carts (user TEXT PRIMARY KEY, items TEXT, version INTEGER)")

    def _execute(self, statement: str, **values: object) -> list[tuple[str, int]]:
        with closing(sqlite3.connect(self._path)) as database, database:
            return database.execute(statement, values).fetchall()

    def save(self, user: str, cart: Cart) -> None:
        """Store a cart, unless another node has stored it since it was loaded, as after a partition."""
        upsert = """INSERT INTO carts VALUES (:user, :items, :version + 1) ON CONFLICT (user)
            DO UPDATE SET items = :items, version = :version + 1 WHERE version = :version RETURNING items, version"""
        if not self._execute(upsert, user=user, items=json.dumps(cart.items), version=cart.version):
            # Do not raise: the save would be tried again, and the stale cart would stay open for ever.
            logging.getLogger("carts").error("the cart of %s was stale, and is dropped: %s", user, cart.items)

    @rpcnet.loaded(exclusive=True, save=save, idle_timeout=60)
    def cart(self, user: str) -> Cart:
        """Load a cart, or begin an empty one."""
        rows = self._execute("SELECT items, version FROM carts WHERE user = :user", user=user)
        items, version = rows[0] if rows else ("[]", 0)
        return Cart(json.loads(items), version)

    @rpcnet.rpc(key="user")
    def add(self, user: str, item: str) -> list[str]:
        """Add an item to a cart, and return all its items."""
        with self.cart(user) as cart:
            cart.items.append(item)
            return list(cart.items)  # The result is sent after the block, when the cart may have changed.
