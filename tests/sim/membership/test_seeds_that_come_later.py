"""Seeds that are still starting, or that DNS does not know yet."""

from __future__ import annotations

import pytest
import trio

import rpcnet
from rpcnet.testing import run

pytestmark = [pytest.mark.medium, pytest.mark.traced]
ADDRESS = "127.0.0.1:7001"


@rpcnet.service
class Model:
    async def __aenter__(self):
        await trio.sleep(100)

    async def __aexit__(self, *error): ...

    @rpcnet.rpc
    async def predict(self) -> None: ...


async def serve(node):
    async with node:
        await trio.sleep_forever()


def command(cluster, *seeds):
    """Return a node as ``rpcnet run`` has it."""
    node = rpcnet.Node("late", seeds=seeds, security=cluster.security)
    node._assembly.is_command = True
    return node


@pytest.mark.slow
def test_callers_hear_that_a_node_is_starting_and_a_command_waits_for_it():
    async def scenario(cluster):
        security = cluster.security
        async with trio.open_nursery() as nursery:
            nursery.start_soon(serve, rpcnet.Node("seed", bind=ADDRESS, services=[Model()], security=security))
            await trio.sleep(1)
            for block in (
                rpcnet.connect(ADDRESS, security=security),
                rpcnet.connect_cluster([ADDRESS], security=security),
                rpcnet.Node(seeds=[ADDRESS], security=security),
            ):
                with pytest.raises((rpcnet.Unavailable, rpcnet.JoinError), match="it is starting") as caught:
                    await block.__aenter__()
                assert "firewall" not in str(caught.value)
            async with command(cluster, ADDRESS) as node:
                assert len(node.registry.alive()) == 2
            nursery.cancel_scope.cancel()

    run(scenario)


@pytest.mark.parametrize("seed", ["dns://nodes.example:7001", "nodes.example:7001"])
def test_a_command_keeps_trying_while_dns_does_not_know_its_seed(seed, caplog):
    async def scenario(cluster):
        async def publish():
            await trio.sleep(45)
            cluster.set_name("nodes.example", ["127.0.0.1"])

        async with rpcnet.Node("seed", bind=ADDRESS, security=cluster.security), trio.open_nursery() as nursery:
            nursery.start_soon(publish)
            with pytest.raises(rpcnet.JoinError):
                await rpcnet.Node(seeds=[seed], security=cluster.security).__aenter__()
            async with command(cluster, seed) as node:
                assert len(node.registry.alive()) == 2

    run(scenario)
    assert "late cannot join yet: no seed could be joined within 10.0 s" in caplog.text


@pytest.mark.slow
def test_a_command_gives_up_if_its_seed_is_silent_or_refuses_it():
    async def scenario(cluster):
        with pytest.raises(rpcnet.JoinError, match="firewall"):
            await command(cluster, "127.0.0.1:7002").__aenter__()
        foreign = rpcnet.Security.shared_secret("kh2OhM8AnJ0b7vIfVxyDzqEEJ3n5pJ5C")
        async with rpcnet.Node("seed", bind=ADDRESS, security=foreign):
            with pytest.raises(rpcnet.JoinError):
                await command(cluster, ADDRESS, "unknown.example:1").__aenter__()

    run(scenario)
