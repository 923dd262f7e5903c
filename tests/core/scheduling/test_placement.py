"""How a call without an offer gets its slot."""

import pytest
from _farm_model import remote_slots

from rpcnet._core.calls.bodies import SlotKind, SlotRule
from rpcnet._core.scheduling.backlog import Placement


@pytest.mark.parametrize("is_large", [False, True])
def test_a_call_takes_room_until_it_ends(is_large):
    slots = remote_slots(SlotRule(SlotKind.SHARED, 1), pytest.fail)
    assert [slots.take(is_large=is_large) for _ in "12"] == [Placement.TAKEN, Placement.FULL]
    slots.release()
    assert slots.has_room


def test_a_large_job_needs_an_offer():
    slots = remote_slots(SlotRule(SlotKind.CONCURRENCY, 1), pytest.fail)
    assert slots.take(is_large=True) is Placement.NEEDS_OFFER
    assert slots.has_room
