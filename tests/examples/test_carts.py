"""The carts in a simulated cluster, with a real SQLite file: no save overwrites what another node has saved."""

import itertools
import json
import random
import sqlite3
from contextlib import closing, suppress

import pytest
import trio

import rpcnet
from examples.carts import Cart, Carts
from rpcnet.testing import random_schedule, run

USERS = [f"user {number}" for number in range(8)]
FIXED_QUORUM = rpcnet.NodeConfig(partition=rpcnet.PartitionConfig(strategy=rpcnet.StaticQuorum(2)))
"""With the default strategy, restarts during partitions can halt all nodes until an operator steps in."""


@pytest.fixture
def path(tmp_path):
    """Return the path of a database that keeps every version of every cart."""
    path = str(tmp_path / "carts.db")
    Carts(path)
    with closing(sqlite3.connect(path)) as database:
        database.executescript("""
            CREATE TABLE history (old TEXT, new TEXT);
            CREATE TRIGGER keep AFTER UPDATE ON carts BEGIN INSERT INTO history VALUES (old.items, new.items); END
        """)
    return path


def rows(path, query):
    with closing(sqlite3.connect(path)) as database:
        return database.execute(query).fetchall()


async def test_a_stale_cart_is_not_saved(path, caplog):
    carts = Carts(path)
    assert [await carts.add("ann", item) for item in "ab"] == [["a"], ["a", "b"]]
    carts.save("ann", Cart(["stale"], version=1))
    assert rows(path, "SELECT items, version FROM carts") == [('["a", "b"]', 2)]
    assert "the cart of ann was stale" in caplog.text


def test_a_rolling_restart_keeps_every_item(path):
    async def scenario(cluster):
        nodes = await cluster.start(2, services=lambda _: [Carts(path)])
        async with rpcnet.connect_cluster([node.address for node in nodes], security=cluster.security) as client:
            for node in nodes:
                for user in USERS:
                    await client.stub(Carts).add(user, node.name)
                await cluster.stop(node)
                await cluster.bounce(node)
                await cluster.converged()
            for user in USERS:
                assert await client.stub(Carts, wait_for_worker=10).add(user, "last") == ["n0", "n1", "last"]

    run(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, 1, *(pytest.param(seed, marks=pytest.mark.exhaustive) for seed in range(2, 50))])
def test_under_random_faults_nothing_is_overwritten_and_every_cart_works_again(path, seed):
    rng = random.Random(seed)

    async def shop(nodes):
        for number in itertools.count():
            # A node that is down raises RuntimeError. Half of the calls go to a node that is not the owner.
            with suppress(rpcnet.RpcNetError, RuntimeError), trio.move_on_after(2):
                node = rng.choice(nodes).node
                await node.stub(Carts, node=rng.choice([None, node.id])).add(rng.choice(USERS), str(number))
            await trio.sleep(0.2)

    async def scenario(cluster):
        nodes = await cluster.start(3, services=lambda _: [Carts(path)], config=FIXED_QUORUM)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(shop, nodes)
            await cluster.play(random_schedule(seed, nodes=3, seconds=60, overlap=True))
            nursery.cancel_scope.cancel()
        await cluster.converged(within=120)
        for user in USERS:
            for node in nodes:
                items = await node.node.stub(Carts, node=node.node.id).add(user, node.name)
            assert items[-3:] == ["n0", "n1", "n2"]

    run(scenario, seed=seed)
    history = [(json.loads(old), json.loads(new)) for old, new in rows(path, "SELECT * FROM history")]
    assert history
    assert [(old, new) for old, new in history if new[: len(old)] != old] == []
