"""Nodes that share an overloaded machine answer late, but are not declared dead."""

from __future__ import annotations

import pytest

from rpcnet._simulator.membership.world import World

pytestmark = pytest.mark.medium


def test_no_living_node_is_declared_dead_on_an_overloaded_machine() -> None:
    world = World(1, 10, converged=True)
    world.run(5)
    world.overload([0.002, *[0.01] * 9])  # the first node has more to do than the others, like a seed
    world.run(15)
    assert world.suspicions
    world.end_overload()
    world.run(1)
    assert not world.false_deaths
    assert all(node.is_usable for host in world.live() for node in host.machines.swim.members())
