"""Datetimes keep their zones through the whole stack."""

from __future__ import annotations

import datetime as dt

import pytest

import rpcnet
from _calendars import MOMENTS, Calendar, check_that_zones_arrive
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


@pytest.mark.slow
@pytest.mark.parametrize("size", [0, pytest.param(2 << 20, marks=pytest.mark.slow)])
def test_zones_arrive_in_each_attempt_of_a_call(size: int) -> None:
    arrived = []

    @rpcnet.service
    class Flaky:
        @rpcnet.rpc(idempotent=True)
        async def note(self, attachment: bytearray, moments: list[dt.datetime]) -> None:
            arrived.append(moments)
            if len(arrived) == 1:
                raise rpcnet.Unavailable("not yet")

    async def scenario(cluster: SimulatedCluster) -> None:
        caller, *_ = await cluster.start(3, services=lambda name: [] if name == "n0" else [Flaky()])
        await cluster.converged()
        await caller.node.stub(Flaky).note(bytearray(size), MOMENTS)

    run(scenario)
    assert repr(arrived) == repr([MOMENTS] * 2)
