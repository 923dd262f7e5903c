"""Seeded runs of the handover protocol, whose messages are lost, repeated and reordered.

``World`` checks at every step that no value is used or saved after its key has been opened elsewhere.
"""

from __future__ import annotations

import pytest
from _handover_world import World

TEXTS = [f"key {number}" for number in range(4)]
SEEDS = [*range(6), *(pytest.param(seed, marks=pytest.mark.exhaustive) for seed in range(6, 500))]


def spread(world, members):
    """Let the running nodes learn of a change one after the other, while everything else goes on."""
    for node in world.rng.sample(world.running(), len(world.running())):
        world.show(node, members)
        world.churn(world.rng.randrange(40), TEXTS)


def join(world):
    old = world.running()
    new = [world.add() for _ in range(world.rng.randint(1, 2))]
    for node in new:  # Each new node only knows the old nodes at first.
        world.show(node, old)
    for node in old:
        world.show(node, [*old, world.rng.choice(new)])
        world.churn(40, TEXTS)
    spread(world, world.running())


def leave(world):
    node = world.rng.choice(world.running())
    for process in node.processes:
        for key in list(process.claims):
            world.release(node, process, key)
    world.settle()
    for process in node.processes:
        for key in list(process.values):
            world.close(node, process, key)
    node.machine.leave(world.now)
    world.perform(node)
    world.settle()
    assert node.machine.may_exit
    world.end(node)


def pause_briefly(world):
    node = world.rng.choice(world.running())
    node.is_paused = True
    world.churn(50, TEXTS)
    for _ in range(12):
        world.tick()
    node.is_paused = False


def pause_and_fail(world, meanwhile):
    node = world.rng.choice(world.running())
    node.is_paused = True
    for _ in range(24):
        world.tick()
    spread(world, world.running())
    world.churn(world.rng.randrange(400), TEXTS)
    meanwhile(world)
    spread(world, world.running())
    world.churn(world.rng.randrange(200), TEXTS)
    node.is_paused = False
    world.churn(30, TEXTS)
    spread(world, world.running())
    return node


def check_every_claim_is_served(world):
    world.settle(2)
    assert not [process.claims for node in world.running() for process in node.processes if process.claims]
    for text in TEXTS:
        world.open(world.rng.choice(world.running()), text)


@pytest.mark.parametrize("seed", SEEDS)
def test_joins_stops_and_short_pauses_never_give_a_key_two_holders_and_discard_nothing(seed):
    world = World(seed)
    everybody = world.start(3)
    for _ in range(5):
        world.churn(300, TEXTS)
        changes = [join, pause_briefly] + [leave] * (len(world.nodes) > 2) * 2
        world.rng.choice(changes)(world)
        spread(world, world.running())
        everybody += world.running()
    check_every_claim_is_served(world)
    assert sum(world.openings.values()) > 20
    assert not [node.discarded for node in everybody if node.discarded]


@pytest.mark.parametrize("seed", SEEDS)
def test_a_node_that_was_declared_failed_never_uses_a_stale_value(seed):
    world = World(seed)
    world.start(4)

    def crash(world):
        world.end(world.rng.choice(world.running()))

    for _ in range(3):
        world.churn(300, TEXTS)
        meanwhile = [join, lambda _: None] + [leave, crash] * (len(world.nodes) > 3)
        pause_and_fail(world, world.rng.choice(meanwhile))
        world.churn(200, TEXTS)
        check_every_claim_is_served(world)
