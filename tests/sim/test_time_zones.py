"""Datetimes keep their zones through the whole stack."""

from __future__ import annotations

import pytest

from _calendars import Calendar, check_that_zones_arrive
from rpcnet.testing import SimulatedCluster, run


@pytest.mark.parametrize("engine", [pytest.param("aioquic", marks=pytest.mark.slow), "native"])
def test_zones_arrive_in_arguments_results_items_and_errors(engine: str, monkeypatch: pytest.MonkeyPatch) -> None:
    if engine == "native":
        pytest.importorskip("rpcnet._net.quic._native", exc_type=ImportError)
    monkeypatch.setenv("RPCNET_ENGINE", engine)

    async def scenario(cluster: SimulatedCluster) -> None:
        nodes = await cluster.start(2, services=lambda name: [Calendar()] if name == "n1" else [])
        await cluster.converged()
        for caller in nodes:
            await check_that_zones_arrive(caller.node.stub(Calendar))

    run(scenario)
