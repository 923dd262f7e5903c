"""Write a SQLite store and the dump of a PostgreSQL store with the imported rpcnet; see README.md.

Usage: PYTHONPATH=tests python tests/stored/write_stores.py DIRECTORY

The tests read the stores of all releases with the classes and values of this file. So add to them, and change none.
"""

import datetime as dt
import enum
import sqlite3
import sys
import uuid
from contextlib import closing
from dataclasses import dataclass, field, replace
from decimal import Decimal
from pathlib import Path
from zoneinfo import ZoneInfo

import pydantic
import trio

import rpcnet
from _postgresql import PostgreSQLServer


class Shelf(enum.Enum):
    TOP = "top"
    BOTTOM = "bottom"


@dataclass
class Line:
    item: str
    price: Decimal


@dataclass
class Cart:
    lines: list[Line] = field(default_factory=list)
    opened_at: dt.datetime | None = None
    coupon: str = "none"


class Customer(pydantic.BaseModel):
    name: str = ""
    born: dt.date | None = None
    seen_at: dt.datetime | None = None
    shelf: Shelf = Shelf.TOP
    tags: set[str] = set()


@rpcnet.service
class Shop:
    @rpcnet.stored("carts")
    def cart(self, user: str) -> Cart:
        return Cart()

    @rpcnet.stored("customers")
    def customer(self, number: uuid.UUID) -> Customer:
        return Customer()

    @rpcnet.stored("invoices")
    def invoice(self, number: int) -> dict[str, float]:
        return {}

    @rpcnet.stored("scans")
    def scan(self, digest: bytes) -> list[bytes]:
        return []

    @rpcnet.stored("shelves")
    def shelf(self, shelf: Shelf) -> list[tuple[int, dt.timedelta]]:
        return []

    @rpcnet.rpc
    async def hour(self) -> int:
        return 12


def older_shop():
    """Return the shop as it was before carts had coupons. Its rows have the first schema of their name."""

    @dataclass
    class Cart:
        lines: list[Line] = field(default_factory=list)
        opened_at: dt.datetime | None = None

    @rpcnet.service
    class Shop:
        @rpcnet.stored("carts")
        def cart(self, user: str) -> Cart:
            return Cart()

        @rpcnet.rpc
        async def hour(self) -> int:
            return 12

    return Shop()


# This time occurs twice on that day, and `fold` chooses the second.
IN_BERLIN = dt.datetime(2026, 10, 25, 2, 30, 0, 5, tzinfo=ZoneInfo("Europe/Berlin"), fold=1)
WITH_OFFSET = dt.datetime(2026, 1, 2, 3, 4, tzinfo=dt.timezone(dt.timedelta(hours=5, minutes=30)))
OLD_CART = Cart([Line("tea", Decimal("2.50"))], dt.datetime(2025, 6, 1, tzinfo=dt.UTC))
VALUES = {
    "cart": {
        "old": OLD_CART,
        "": Cart(),
        "zoë\0's": replace(OLD_CART, opened_at=IN_BERLIN, coupon="spring"),
    },
    "customer": {
        uuid.UUID(int=1): Customer(),
        uuid.UUID(int=2**127): Customer(
            name="Ann", born=dt.date(1990, 2, 3), seen_at=WITH_OFFSET, shelf=Shelf.BOTTOM, tags={"new"}
        ),
    },
    "invoice": {-7: {"net": 0.1}, 0: {}, 2**70: {"net": 1e300}},
    "scan": {b"\0\xff": [b"", bytes(range(256))]},
    "shelf": {Shelf.BOTTOM: [(3, dt.timedelta(days=2, microseconds=1))]},
}
"""The values in a store, by the name of the method and the key."""


def overwrite(value, wanted):
    """Change a value in place, so that it equals another."""
    if isinstance(value, list):
        value[:] = wanted
    elif isinstance(value, dict):
        value.update(wanted)
    else:
        for name in list(vars(value)):
            setattr(value, name, getattr(wanted, name))


async def write(store):
    shop = older_shop()
    async with rpcnet.Node(services=[shop], store=store), shop.cart("old") as cart:
        overwrite(cart, OLD_CART)
    shop = Shop()
    async with rpcnet.Node(services=[shop], store=store):
        for method, values in VALUES.items():
            for key in [key for key in values if key != "old"]:
                async with getattr(shop, method)(key) as value:
                    overwrite(value, values[key])


def main():
    directory = Path(sys.argv[1]).resolve()
    directory.mkdir(parents=True)
    trio.run(write, directory / "shop.db")
    with closing(sqlite3.connect(directory / "shop.db")) as connection:
        connection.execute("PRAGMA wal_checkpoint(TRUNCATE)")
    with PostgreSQLServer() as server:
        trio.run(write, server.url())
        (directory / "shop.sql").write_text(server.dump(), "utf-8")


if __name__ == "__main__":
    main()
