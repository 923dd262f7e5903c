"""Clusters whose nodes use different QUIC engines."""

from __future__ import annotations

import pytest
from _world import World, stub

from rpcnet.testing import SimulatedCluster, SimulatedNode, run

pytest.importorskip("rpcnet._net.quic._native", exc_type=ImportError)


async def start_mixed(world: World, monkeypatch: pytest.MonkeyPatch, count: int) -> list[SimulatedNode]:
    """Start nodes that use both engines in turn."""
    nodes = []
    for number in range(count):
        engine = ("aioquic", "native")[number % 2]
        monkeypatch.setenv("RPCNET_ENGINE", engine)
        nodes += await world.start(1)
        assert nodes[-1].node.statistics().quic.engine == engine
    return nodes


@pytest.mark.slow
def test_a_mixed_cluster_works_and_is_deterministic(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        world = World(cluster)
        nodes = await start_mixed(world, monkeypatch, 4)
        await cluster.converged()
        for caller in nodes:
            for other in nodes:
                if other is not caller:
                    assert await stub(caller, other).who() == other.node.name
                    assert len(await stub(caller, other).produce(100_000, 0.0)) == 100_000
        await cluster.crash(nodes[0])
        await cluster.converged()
        assert await stub(nodes[1], nodes[2]).who() == "n2"

    run(scenario, check_determinism=True)
