"""The carts in a simulated cluster, and on a real server with a SQLite file: no acknowledged item is lost."""

import itertools
import random
from contextlib import suppress

import pytest
import trio

import rpcnet
from examples.carts import Carts
from rpcnet.testing import random_schedule, run

USERS = [f"user {number}" for number in range(8)]


async def test_a_cart_outlives_its_server_until_the_user_checks_out(tmp_path):
    async def call(method, *arguments):
        async with (
            rpcnet.Server(bind="127.0.0.1:0", services=[Carts()], store=tmp_path / "carts.db") as server,
            rpcnet.connect(server.address) as connection,
        ):
            return await getattr(connection.stub(Carts), method)("ann", *arguments)

    assert await call("add", "tea") == ["tea"]
    assert await call("check_out") == ["tea"]
    assert await call("add", "jam") == ["jam"]


def test_a_rolling_restart_keeps_every_item():
    async def scenario(cluster):
        nodes = await cluster.start(2, services=lambda _: [Carts()])
        async with rpcnet.connect_cluster([node.address for node in nodes], security=cluster.security) as client:
            for node in nodes:
                for user in USERS:
                    await client.stub(Carts).add(user, node.name)
                await cluster.stop(node)
                await cluster.bounce(node)
                await cluster.converged()
            for user in USERS:
                assert await client.stub(Carts, wait_for_worker=10).check_out(user) == ["n0", "n1"]

    run(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, 1, *(pytest.param(seed, marks=pytest.mark.exhaustive) for seed in range(2, 50))])
def test_under_random_faults_no_item_is_lost_and_every_cart_works_again(seed):
    rng = random.Random(seed)
    acknowledged = {user: [] for user in USERS}

    async def shop(nodes):
        for item in map(str, itertools.count()):
            # A node that is down raises RuntimeError. Half of the calls go to a node that is not the owner.
            with suppress(rpcnet.RpcNetError, RuntimeError), trio.move_on_after(2):
                node = rng.choice(nodes).node
                user = rng.choice(USERS)
                await node.stub(Carts, node=rng.choice([None, node.id])).add(user, item)
                acknowledged[user].append(item)
            await trio.sleep(0.2)

    async def scenario(cluster):
        nodes = await cluster.start(3, services=lambda _: [Carts()])
        async with trio.open_nursery() as nursery:
            nursery.start_soon(shop, nodes)
            await cluster.play(random_schedule(seed, nodes=3, seconds=60, overlap=True))
            nursery.cancel_scope.cancel()
        await cluster.converged(within=120)
        for user in USERS:
            for node in nodes:
                items = await node.node.stub(Carts, node=node.node.id).add(user, node.name)
            assert items[-3:] == ["n0", "n1", "n2"]
            assert [item for item in items if item in acknowledged[user]] == acknowledged[user]

    run(scenario, seed=seed)
    assert any(acknowledged.values())
