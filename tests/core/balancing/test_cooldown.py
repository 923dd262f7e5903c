"""When retries wait because all places fail."""

import pytest

from rpcnet._core.balancing.cooldown import Cooldown


def until(cooldown, now, failing_since, retries=4, job_seconds=1):
    cooldown.review(failing_since, retries, job_seconds, now)
    return cooldown.until


@pytest.mark.parametrize(
    ("failing_since", "retries", "job_seconds", "expected"),
    [(9, 4, 1, 13), (9, 4, 60, 15), (9, 3, 1, None), (None, 4, 1, None)],
)
def test_several_retries_wait_for_a_few_jobs_or_seconds(failing_since, retries, job_seconds, expected):
    assert until(Cooldown(), 10, failing_since, retries, job_seconds) == expected


def test_the_same_failures_cause_only_one():
    cooldown = Cooldown()
    assert [until(cooldown, now, 0) for now in (0, 2, 3, 1000)] == [3, 3, None, None]


def test_a_recovery_ends_it_and_it_takes_at_most_a_tenth_of_the_time():
    cooldown = Cooldown()
    assert [until(cooldown, *each) for each in ((0, 0), (2, None), (19, 18), (20, 18))] == [3, None, None, 23]
