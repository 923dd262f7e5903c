"""Nodes that start at the same time compare their stores. In a simulation, each setting is a SQLite database."""

import pytest
import trio
from _one_name import service_with

import rpcnet
from rpcnet.testing import run


def start_concurrently(stores, seed):
    """Start a node for each store, with all nodes as its seeds. Return the started addresses, and the errors."""
    addresses = [f"127.0.0.1:{7000 + number}" for number in range(len(stores))]
    started = []
    errors = []

    async def serve(address, store):
        try:
            async with rpcnet.Node(services=[service_with(list)], bind=address, seeds=addresses, store=store):
                started.append(address)
                await trio.sleep(10)
        except rpcnet.ConfigError as error:
            errors.append(str(error))

    async def scenario(_):
        async with trio.open_nursery() as nursery:
            for address, store in zip(addresses, stores, strict=True):
                nursery.start_soon(serve, address, store)

    run(scenario, seed=seed)
    return started, errors


@pytest.mark.medium
def test_nodes_that_start_concurrently_with_different_stores_do_not_both_start():
    for seed in range(6):  # In about half of all runs, neither node has started when the other looks for peers.
        started, errors = start_concurrently(["a.db", "b.db"], seed)
        assert len(started) <= 1
        assert all("serves the stored name 'values' from another store" in error for error in errors)


@pytest.mark.medium
@pytest.mark.parametrize("seed", range(2))
def test_all_nodes_that_start_concurrently_with_the_same_store_start(seed):
    started, errors = start_concurrently(["a.db"] * 3, seed)
    assert (len(started), errors) == (3, [])
