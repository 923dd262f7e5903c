"""Healing: which addresses a node keeps trying while nodes are missing."""

from __future__ import annotations

import itertools
import math
import random

from _swim_bench import (
    FAILED,
    LEFT,
    SUSPECT,
    A,
    B,
    C,
    exchange,
    machine,
    quiet,
    record,
    sent,
    state_of,
    synced,
    tell,
    wait,
)

from rpcnet._core.membership.healing import Healing
from rpcnet._core.membership.members import MemberRecord
from rpcnet._core.membership.messages import Accusation
from rpcnet._core.membership.roster import Roster
from rpcnet._core.membership.swim import OpenSync, SwimMachine
from rpcnet._core.signals import Suspicion


def many(number: int, address: str = "n:1") -> list[MemberRecord]:
    return [MemberRecord(id=f"{i:032x}", name=f"n{i}", address=address, boot_id=1) for i in range(number)]


def tries(swim: SwimMachine, until: float) -> list[tuple[float, str]]:
    """Return what is tried until a time, and when, without the exchanges that happen anyway."""
    swim._syncs.at = math.inf
    return [(at, effect.address) for at, effect in wait(swim, until) if isinstance(effect, OpenSync)]


def alone(heal_interval: float = 10.0) -> SwimMachine:
    return machine(
        A,
        record("b", state=FAILED),
        seeds=["s:1", "a:1"],
        sync_interval=3600,
        refresh_interval=86400,
        heal_interval=heal_interval,
    )


def test_failed_nodes_and_seeds_are_retried_indefinitely() -> None:
    tried = tries(alone(), 2000.0)
    assert {address for _, address in tried} == {"s:1", "b:1"}
    assert len(tried) > 300
    assert tried[-1][0] > 1980.0


def test_retries_are_jittered_around_the_interval() -> None:
    times = sorted({at for at, _ in tries(alone(heal_interval=10), 1000.0)})
    gaps = [b - a for a, b in itertools.pairwise(times)]
    assert all(8 <= gap <= 12 for gap in gaps)
    assert max(gaps) - min(gaps) > 1


def test_a_healthy_cluster_does_not_contact_seeds_that_are_members() -> None:
    swim = machine(A, B, C, seeds=["b:1", "c:1"], sync_interval=3600, refresh_interval=86400)
    quiet(swim)
    assert tries(swim, 3000.0) == []


def test_all_nodes_together_try_an_unknown_seed_about_once_per_interval() -> None:
    swim = machine(
        A, *many(9), seeds=["n:1", "elsewhere:1"], heal_interval=10, sync_interval=3600, refresh_interval=86400
    )
    quiet(swim)
    tried = tries(swim, 10_000.0)
    assert {address for _, address in tried} == {"elsewhere:1"}
    assert 60 < len(tried) < 150


def test_one_failed_node_among_many_is_rarely_retried() -> None:
    swim = machine(
        A, *many(40), record("b", state=FAILED), heal_interval=10, sync_interval=3600, refresh_interval=86400
    )
    quiet(swim)
    assert 5 <= len(tries(swim, 10_000.0)) <= 60


def test_retries_are_more_likely_the_more_nodes_have_failed() -> None:
    def share(n_failed: int) -> int:
        failed = [
            MemberRecord(id=f"f{i:031x}", name=f"f{i}", address="f:1", boot_id=1, state=FAILED) for i in range(n_failed)
        ]
        swim = machine(A, *many(19), *failed, heal_interval=10, sync_interval=3600, refresh_interval=86400)
        quiet(swim)
        return len(tries(swim, 3000.0))

    assert share(0) == 0
    assert share(2) < share(10) < share(40)


def test_a_node_always_retries_if_most_nodes_have_failed() -> None:
    swim = machine(
        A, *many(8), seeds=["s:1"], heal_interval=10, dead_reap_after=1e6, sync_interval=3600, refresh_interval=86400
    )
    quiet(swim)
    for item in many(5):
        tell(swim, record("1", id=item.id, name=item.name, address=item.address, state=FAILED), now=3.0)
    tried = tries(swim, 500.0)
    assert len([address for _, address in tried if address == "s:1"]) > 38


def test_departed_members_are_not_retried() -> None:
    swim = machine(A, *many(8), seeds=["n:1"], heal_interval=10, sync_interval=3600, refresh_interval=86400)
    quiet(swim)
    for item in many(7):
        tell(swim, record("1", id=item.id, name=item.name, address=item.address, state=LEFT), now=3.0)
    assert [address for _, address in tries(swim, 500.0) if address == "n:1"] == []


def test_an_isolated_node_retries_immediately() -> None:
    swim = machine(A, *many(20), seeds=["n:1"], heal_interval=3600, sync_interval=3600, refresh_interval=86400)
    quiet(swim)
    swim.isolated(5.0)
    assert swim.next_timer() == 5.0
    assert synced(swim.on_timer(5.0)) == ["n:1"]
    assert tries(swim, 2000.0) == []


def test_a_node_that_left_retries_nobody() -> None:
    swim = alone()
    swim.leave(3.0)
    assert tries(swim, 500.0) == []


def test_new_seed_addresses_replace_the_old_ones() -> None:
    swim = machine(A, seeds=["first:1"], sync_interval=3600, refresh_interval=86400)
    assert {address for _, address in tries(swim, 100.0)} == {"first:1"}
    swim.seeds_resolved(["now:1", "too:1"])
    assert {address for _, address in tries(swim, 500.0)} == {"now:1", "too:1"}


def test_the_number_of_seeds_is_bounded() -> None:
    healing = Healing([], 10.0, random.Random(1), 0.0)
    healing.resolve([f"r:{i}" for i in range(1, 200)])
    roster = Roster(A, [], max_members=10, now=0.0)
    assert len({address for _ in range(5000) for address in healing.choose(roster, 0.0)}) == 64


def test_one_successful_attempt_heals_both_sides() -> None:
    left, right = (
        machine(A, B, record("c", state=FAILED)),
        machine(C, record("a", state=FAILED), record("b", state=FAILED)),
    )
    assert "c:1" in {address for _, address in tries(left, 60.0)}
    exchange(left, right, 61.0)
    exchange(left, right, 62.0)
    assert state_of(left, "c") is state_of(right, "a")
    assert state_of(right, "a") is left.local.state


def test_an_isolated_node_withdraws_accusations_that_only_it_made() -> None:
    swim = machine(A, B, C)
    quiet(swim)
    tell(swim, record("c", state=SUSPECT), by=[Accusation(B.id, 2.0)], now=3.0)
    swim.suspicion(Suspicion(node_id=B.id, boot_id=1, incarnation=0, phi=2.0, at=3.0), 3.0)
    swim.isolated(4.0)
    told = [update for datagram in sent(swim._gossip_round(5.0)).values() for update in datagram.updates]
    assert {update.record.name for update in told} == {"c"}
