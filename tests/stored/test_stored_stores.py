"""The stores that earlier versions have written still give the same values, and take new ones."""

import shutil
import sqlite3
from contextlib import closing
from pathlib import Path

import psycopg
import pytest
from write_stores import VALUES, Shop

import rpcnet
from _postgresql import PostgreSQLServer

STORES = sorted((Path(__file__).parent / "stores").iterdir())
each_version = pytest.mark.parametrize("directory", STORES, ids=lambda directory: directory.name)


async def values_in(shop):
    methods = {name: getattr(shop, name) for name in VALUES}
    return {name: {key: await method(key).get() async for key in method.keys()} for name, method in methods.items()}  # noqa: SIM118 - not a dict


def reprs_of(values):
    """Equality alone would miss a changed time zone, or the trailing zero of a decimal."""
    return {name: {key: repr(value) for key, value in by_key.items()} for name, by_key in values.items()}


async def read_and_write(store):
    shop = Shop()
    async with rpcnet.Node(services=[shop], store=store):
        assert reprs_of(await values_in(shop)) == reprs_of(VALUES)
        async with rpcnet.together(shop.cart("old"), shop.cart("new")) as (old, new):
            new.lines.append(old.lines.pop())
            old.coupon = "moved"
        await shop.invoice(-7).delete()
    async with rpcnet.Node(services=[shop], store=store):
        values = await values_in(shop)
    assert (values["cart"]["old"].lines, values["cart"]["old"].coupon) == ([], "moved")
    assert values["cart"]["new"].lines == VALUES["cart"]["old"].lines
    assert values["invoice"].keys() == {0, 2**70}


@each_version
async def test_a_sqlite_store_is_read_completely_and_written(directory, tmp_path):
    copy = shutil.copy(directory / "shop.db", tmp_path)
    with closing(sqlite3.connect(copy)) as connection:
        schemas = connection.execute("SELECT DISTINCT schema FROM rpcnet_values WHERE name = 'carts' ORDER BY schema")
        assert schemas.fetchall() == [(1,), (2,)]
    await read_and_write(copy)


@pytest.mark.slow
@each_version
async def test_a_postgresql_store_is_read_completely_and_written(directory):
    with PostgreSQLServer() as server:
        with psycopg.connect(server.url()) as connection:
            connection.execute((directory / "shop.sql").read_bytes())
        await read_and_write(server.url())
