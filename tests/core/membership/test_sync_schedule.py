"""How often a new node asks its seed for the table."""

from __future__ import annotations

import random

import pytest
from _swim_bench import A, B, record

from rpcnet._core.membership.roster import Roster
from rpcnet._core.membership.sync_schedule import SyncSchedule


@pytest.mark.parametrize(("size", "waited", "pause"), [(150, 0.01, 2), (150, 0.75, 6), (150, 5, 10), (50, 5, 2)])
def test_a_slow_seed_of_a_large_cluster_is_asked_less_often(size: int, waited: float, pause: float) -> None:
    others = [record("c", id=f"{number:032x}") for number in range(size)]
    schedule = SyncSchedule(Roster(A, [B, *others], max_members=1000, now=0.0), 30.0, random.Random(1), 0.0)
    schedule.joined(B.address, 0.0)
    assert schedule.next(5.0) == schedule.next(5.0 + waited / 2) == B.address
    schedule.answered(B.address, 5.0 + waited)
    schedule.hasten(10.0)
    assert schedule.at - 10.0 == pytest.approx(pause, rel=0.2)
