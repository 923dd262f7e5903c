"""How a call without an offer gets its slot."""

import pytest
from _farm_model import record, remote_slots

from rpcnet._core.calls.bodies import SlotKind, SlotRule
from rpcnet._core.scheduling.job import JobState


@pytest.mark.parametrize("is_large", [False, True])
def test_a_call_takes_room_until_it_ends(is_large):
    slots = remote_slots(SlotRule(SlotKind.SHARED, 1), pytest.fail)
    jobs = record(0), record(1)
    assert [slots.take(job, is_large=is_large) for job in jobs] == [True, False]
    assert [job.state for job in jobs] == [JobState.RUNNING, JobState.NEW]
    jobs[0].move(JobState.DONE)
    assert slots.has_room


def test_a_large_job_needs_an_offer():
    slots = remote_slots(SlotRule(SlotKind.CONCURRENCY, 1), pytest.fail)
    assert not slots.take(record(0), is_large=True)
    assert slots.has_room
