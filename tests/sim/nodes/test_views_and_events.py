"""Event streams are checkpoints, and the view of the membership takes names as well as ids."""

from __future__ import annotations

import math

import pytest
import trio
from trio.testing import assert_checkpoints

import rpcnet
from rpcnet.testing import SimulatedCluster, run


def test_reading_a_waiting_event_is_a_checkpoint_that_loses_nothing() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        a, _ = await cluster.start(2)
        await cluster.converged()
        async with a.node.events(rpcnet.NodeJoined) as events:
            with trio.move_on_after(0) as scope:
                await anext(events)
            assert scope.cancelled_caught
            with assert_checkpoints(), trio.fail_after(0.001):
                await anext(events)

    run(scenario)


@pytest.mark.medium
def test_phi_and_rtt_take_a_name_or_an_id() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        a, b = await cluster.start(2)
        await trio.sleep(5)
        membership, other = a.node.membership, b.node.id
        assert membership.rtt(b.name) == membership.rtt(other) > 0
        await cluster.stop(b)
        await trio.sleep(1)
        assert membership.phi(b.name) == membership.phi(other) == math.inf
        assert membership.phi(a.name) == membership.phi("unknown") == membership.rtt(a.name) == 0
        assert membership.rtt("unknown") is None

    run(scenario)
